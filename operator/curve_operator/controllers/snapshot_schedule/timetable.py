"""Find the runs of a cron schedule around a point in time."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from curve_storage.errors import InvalidArgument

_NAMED = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


def runs_around(schedule: str, time_zone: str, now: datetime) -> tuple[datetime, datetime]:
    """Return the last run at or before `now` and the first one after it, both in UTC.

    Raises:
        InvalidArgument: The time zone is unknown, or the schedule is invalid or never due.
    """
    try:
        zone = ZoneInfo(time_zone)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise InvalidArgument(
            f"the time zone {time_zone!r} is unknown", where="spec.timeZone", todo="Use a name such as Europe/Berlin"
        ) from error
    expression = _NAMED.get(schedule, schedule).replace("?", "*")
    # Both searches exclude their starting point, and no run is due in the middle of a minute.
    start = (now.replace(second=0, microsecond=0) + timedelta(seconds=30)).astimezone(zone)
    try:
        last, following = (next(CronSim(expression, start, reverse=reverse), None) for reverse in (True, False))
        reason = "it is never due"
    except CronSimError as error:
        last = following = None
        reason = str(error).lower()
    if last is None or following is None:
        raise InvalidArgument(
            f"the schedule {schedule!r} is invalid: {reason}",
            where="spec.schedule",
            todo="Give the minute, hour, day of the month, month and day of the week, as in '0 2 * * *'",
        )
    return last.astimezone(UTC), following.astimezone(UTC)
