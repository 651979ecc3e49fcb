"""Decide for each claim whether its data would survive the loss of the cluster.

Only a backup or a copy at a standby site protects a claim, because a snapshot is stored on the same disks. All times
are those of the data, not of the objects that describe it.

A *claim* is a PVC. It gets the first of these verdicts that applies:

- UNKNOWN if something that the verdict depends on could not be read. Such a part of the state is called a *gap*.
- OPTED_OUT if it needs no backups, and has neither a backup schedule nor a replication.
- UNPROTECTED if it has neither a usable backup nor a complete copy at a standby site.
- AT_RISK if it has one, but its backups or its replication have a problem, such as a failure or too great an age.
- PROTECTED otherwise.

Backups are known from two sources. The backup target (the *store*) lists those that exist, each with the *series* that
identifies its volume. Only they count as protection. A VolumeSnapshot of a backup class is a *request* for one, which
also reveals attempts that are pending, or that failed before they reached the store.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from curve_storage.diagnosis.catalog import threshold
from curve_storage.diagnosis.kube import BACKUP, SNAPSHOT, Kubernetes, Schedule
from curve_storage.diagnosis.model import FILE, NO_BACKUP_STORE, Backup, ClusterState, StandbyCopy, Volume
from curve_storage.diagnosis.restore_points import RestorePoint, to_restore_point

UNPROTECTED: Final = "unprotected"
AT_RISK: Final = "at risk"
UNKNOWN: Final = "unknown"
PROTECTED: Final = "protected"
OPTED_OUT: Final = "opted out"
VERDICTS: Final = (UNPROTECTED, AT_RISK, UNKNOWN, PROTECTED, OPTED_OUT)
"""The verdicts in the order in which claims are listed."""

MAX_UNSCHEDULED_DAYS: Final = 7
"""The age from which a backup is too old if the PVC has no schedule that has run."""
_GRACE_SECONDS: Final = 3600
"""How long a schedule may take to start a backup that is due."""
_LAGGING_INTERVALS: Final = threshold("replication_lagging", "intervals")
_SOURCES: Final = {
    "claims": "the PVCs",
    "volumes": "the volumes",
    "backups": "the backups",
    "standby_copies": "the replications",
    "schedules": "the schedules",
    "volume_snapshots": "the VolumeSnapshots",
    "snapshot_classes": "the VolumeSnapshotClasses",
}
"""The parts of the state without which there is no verdict."""


class Latest(Struct, frozen=True, gc=False):
    """The latest snapshot, backup, verification or replication of a claim.

    Attributes:
        state: "ok", "warning", "none" or "unknown".
        time: In the state "unknown", the last time that is known, if any.
        note: A few words on what is wrong or in progress.
    """

    state: str
    time: float | None = None
    note: str = ""


class Protection(Struct, kw_only=True):
    """The verdict on whether one PVC is protected, with its latest snapshot, backup, verification and standby copy.

    If it is not protected, `reason` says why, and `error` may quote the underlying message.
    """

    name: str
    verdict: str
    reason: str = ""
    error: str = ""
    snapshot: Latest
    backup: Latest
    verification: Latest
    replication: Latest
    schedules: list[Schedule] = []


class _Problem(NamedTuple):
    reason: str
    note: str = ""
    error: str = ""


_NONE: Final = Latest("none")


def assess_protection(state: ClusterState, *, is_stale: bool = False) -> list[Protection]:
    """Return the protection of each bound claim or, outside Kubernetes, of each volume, with the worst first.

    With `is_stale`, the state is too old for a verdict, and only provides the last known times.
    """
    assessor = _Assessor(state, is_stale)
    rows = [assessor.assess(volume) for volume in state.volumes if assessor.is_listed(volume)]
    return sorted(rows, key=lambda row: (VERDICTS.index(row.verdict), row.name))


def find_listing_gap(state: ClusterState) -> str:
    """Return why the list of PVCs (or of volumes, outside Kubernetes) could not be read completely, or ""."""
    if state.kubernetes:
        return state.kubernetes.unknown.get("claims", "")
    return state.unknown.get("volumes") or state.unknown.get("filesystems", "")


def _group[T](items: Iterable[T], key: Callable[[T], object]) -> dict[object, list[T]]:
    groups: dict[object, list[T]] = defaultdict(list)
    for each in items:
        groups[key(each)].append(each)
    return groups


class _Assessor:
    """Judges the volumes of one state, with indexes that keep the time for all of them proportional to its size."""

    def __init__(self, state: ClusterState, is_stale: bool) -> None:
        objects = state.kubernetes or Kubernetes()
        self._state = state
        self._is_stale = is_stale
        self._has_store = state.unknown.get("backups") != NO_BACKUP_STORE
        # The parts of the state that could not be read. Kubernetes and the MDS both have a part "snapshots".
        self._gaps = {part for part, reason in state.unknown.items() if reason != NO_BACKUP_STORE}
        self._gaps |= {"volume_snapshots" if part == "snapshots" else part for part in objects.unknown}
        self._schedules = {claim.key: claim.schedules for claim in objects.claims}
        self._opt_outs = {claim.key: claim.opt_out for claim in objects.claims}
        self._volume_snapshots = _group(objects.snapshots, lambda each: (each.namespace, each.claim))
        self._snapshots = _group(state.snapshots, lambda each: each.path)
        self._backups = _group(state.backups, lambda each: each.series)
        self._copies = {each.volume_id: each for each in state.standby_copies}

    def is_listed(self, volume: Volume) -> bool:
        """Return whether a volume gets a verdict. The volumes of object servers and unbound PVCs do not."""
        if self._state.kubernetes is None:
            return not volume.store
        # A PVC is bound if its volume is known. If the PVCs could not be read, it may be bound, and is listed as
        # unknown.
        return bool(volume.claim and (volume.path or volume.persistent_volume or "claims" in self._gaps))

    def assess(self, volume: Volume) -> Protection:
        """Return the verdict on one volume."""
        points = [to_restore_point(each, volume) for each in self._volume_snapshots[volume.namespace, volume.claim]]
        # The VolumeSnapshots of an earlier claim with the same name do not have this claim's data.
        points = [each for each in points if not each.is_inherited]
        requests = [each for each in points if each.kind == BACKUP]
        backups = self._backups[volume.backup_series]
        schedules = self._schedules.get(volume.name, [])
        backup, backup_problem = self._assess_backup(backups, requests, schedules)
        replication, replication_problem = _assess_replication(self._copies.get(volume.id))
        verification = _assess_verification(backups)
        problem = backup_problem or replication_problem
        has_copy = backup.time is not None or replication.time is not None
        if has_copy:
            verdict = AT_RISK if problem else PROTECTED
        else:
            verdict = UNPROTECTED
            no_backup = "it has no backup" if self._has_store else "the cluster has no backup target"
            problem = problem or _Problem(no_backup)
        is_scheduled = any(each.kind == BACKUP and not each.suspended for each in schedules)
        if (opt_out := self._opt_outs.get(volume.name)) and not is_scheduled and volume.id not in self._copies:
            verdict = OPTED_OUT
            problem = _Problem(opt_out)

        # The above trusts the state. Now override whatever rests on a gap: it is unknown, never missing.
        can_look_up = self._can_look_up_backups(volume)
        if not can_look_up or _has_only_unreadable(backups):
            # The newest ready request provides a last known time.
            ready = [each.time for each in requests if each.state == "ready"]
            backup = Latest("unknown", backup.time or max(ready, default=None))
            verification = Latest("unknown", verification.time)
        if not can_look_up or "standby_copies" in self._gaps:
            replication = Latest("unknown", replication.time)
        if doubt := self._find_doubt(volume, backups):
            verdict = UNKNOWN
            problem = doubt
        return Protection(
            name=volume.name,
            verdict=verdict,
            reason=problem.reason if problem else "",
            error=problem.error if problem else "",
            snapshot=self._assess_snapshot(volume, points),
            backup=backup,
            verification=verification,
            replication=replication,
            schedules=schedules,
        )

    def _can_look_up_backups(self, volume: Volume) -> bool:
        """Return whether `_backups` is current and complete for a volume. Without a store, it is rightly empty."""
        lacks_series = self._has_store and not volume.backup_series
        return not (self._is_stale or "backups" in self._gaps or lacks_series)

    def _find_doubt(self, volume: Volume, backups: Sequence[Backup]) -> _Problem | None:
        """Return why no verdict can be given on a volume, or None if one can."""
        if self._is_stale:
            return _Problem("the cluster does not answer")
        if missing := next((text for part, text in _SOURCES.items() if part in self._gaps), None):
            return _Problem(f"{missing} could not be read")
        if self._has_store and not volume.backup_series:
            return _Problem("the cluster has not listed its volume")
        if _has_only_unreadable(backups):
            return _Problem("its backups cannot be read", error=next(each.error for each in backups if not each.name))
        return None

    def _assess_snapshot(self, volume: Volume, points: Sequence[RestorePoint]) -> Latest:
        """Return the newest snapshot among a volume's VolumeSnapshots (`points`) and those that the MDS lists."""
        times = [each.time for each in points if each.kind == SNAPSHOT and each.state == "ready"]
        newest = max(times + [each.created for each in self._snapshots[volume.path]], default=None)
        if self._is_stale or (newest is None and not self._knows_all_snapshots(volume, points)):
            return Latest("unknown", newest)
        if any(each.kind == SNAPSHOT and each.state == "failed" and each.time > (newest or 0) for each in points):
            return Latest("warning", newest, "last attempt failed")
        return _NONE if newest is None else Latest("ok", newest)

    def _knows_all_snapshots(self, volume: Volume, points: Sequence[RestorePoint]) -> bool:
        """Return whether finding no snapshot of a volume proves that it has none."""
        # A VolumeSnapshot without a kind, whose class is missing, may be a snapshot too.
        if "volume_snapshots" in self._gaps or not all(each.kind for each in points):
            return False
        if volume.kind == FILE:
            # The MDS does not know the snapshots of shared files, so only their VolumeSnapshots reveal them.
            return bool(self._state.kubernetes)
        return "snapshots" not in self._gaps

    def _assess_backup(
        self, backups: Sequence[Backup], requests: Sequence[RestorePoint], schedules: Sequence[Schedule]
    ) -> tuple[Latest, _Problem | None]:
        """Judge the backups in the store. `requests` are the VolumeSnapshots of backup classes."""
        usable = max((each for each in backups if each.is_usable), key=lambda each: each.created, default=None)
        time = usable.created if usable else None
        # A usable backup supersedes all earlier requests, including those that failed.
        requests = [each for each in requests if time is None or each.time > time]
        running = _describe_next_backup(backups, requests)
        schedule = next((each for each in schedules if each.kind == BACKUP and not each.suspended), None)
        problems = [*_find_failures(backups, usable, requests), *_check_schedule(schedule, self._state.time)]
        if time is not None:
            problems += _check_age(self._state.time - time, schedule)
        if problems:
            return Latest("warning", time, problems[0].note), problems[0]
        if time is not None:
            return Latest("ok", time, running), None
        if running:
            return Latest("none", note="in progress"), _Problem("its first backup has not finished")
        return _NONE, None


def _describe_next_backup(backups: Sequence[Backup], requests: Sequence[RestorePoint]) -> str:
    """Return a note on the backup that is running or pending, or "" if there is none."""
    for each in backups:
        if each.state == "running":
            return f"the next is at {each.percent}%"
    return "the next is pending" if any(each.state == "pending" for each in requests) else ""


def _has_only_unreadable(backups: Sequence[Backup]) -> bool:
    """Return whether a backup exists, but none can be read. A wrong keyring has this effect on intact backups."""
    # A backup without a name is one that could not be read.
    return any(not each.name for each in backups) and not any(each.is_usable for each in backups)


def _find_failures(
    backups: Sequence[Backup], usable: Backup | None, requests: Sequence[RestorePoint]
) -> Iterator[_Problem]:
    """Yield what has gone wrong since the newest usable backup."""
    for each in backups:
        is_later = usable is None or each.created > usable.created
        # Backups share data, so damage in an older one may also affect `usable`. That is ruled out only if `usable` was
        # made or verified after the damage was found.
        was_found_later = usable is not None and each.verified > max(usable.created, usable.verified)
        if each.lost_ranges:
            if is_later:
                yield _Problem(
                    f"its latest backup lacks bytes {each.lost_ranges}, which cannot be read", "has bad blocks"
                )
        elif each.damaged and (is_later or was_found_later):
            yield _Problem(
                "a verification has found damage. A new backup uploads that data again", "needs a new backup"
            )
        elif not each.name:
            yield _Problem("one of its backups cannot be read, and may be the latest", "one is unreadable", each.error)
        elif each.state == "failed" and is_later:
            yield _Problem("the last backup has failed", "last attempt failed", each.error)
        elif each.state == "running" and each.error:
            yield _Problem("the next backup is waiting after an error", "the next is stalled", each.error)
    for request in requests:
        if request.state == "failed":
            yield _Problem("the last backup has failed", "last attempt failed", request.error)


def _check_schedule(schedule: Schedule | None, now: float) -> Iterator[_Problem]:
    if schedule and schedule.error:
        yield _Problem(f"the schedule {schedule.name} is failing", "schedule is failing", schedule.error)
    # The next run lies in the past while the operator is down.
    if schedule and 0 < schedule.next_run < now - _GRACE_SECONDS:
        yield _Problem(f"it has missed a run of the schedule {schedule.name}", "overdue")


def _check_age(age: float, schedule: Schedule | None) -> Iterator[_Problem]:
    """Yield a problem if the newest usable backup is too old. One that is in progress protects nothing yet."""
    # A time of 0 means that there is no such run, and the period is then unknown.
    if schedule and 0 < schedule.last_run < schedule.next_run:
        # The limit is two periods of the schedule: one passes until the next run, whose upload may take another.
        limit = 2 * (schedule.next_run - schedule.last_run) + _GRACE_SECONDS
        reason = f"its backup is older than two periods of the schedule {schedule.name}"
    else:
        limit = MAX_UNSCHEDULED_DAYS * 86400
        reason = f"its backup is over {MAX_UNSCHEDULED_DAYS} days old"
    if age > limit:
        yield _Problem(reason, "outdated")


def _assess_verification(backups: Sequence[Backup]) -> Latest:
    """Return the result for the newest of the backups that were verified last."""
    last = max(backups, key=lambda each: (each.verified, each.created), default=None)
    if last is None or not last.verified:
        return _NONE
    return Latest("warning", last.verified, "found damage") if last.damaged else Latest("ok", last.verified)


def _assess_replication(copy: StandbyCopy | None) -> tuple[Latest, _Problem | None]:
    if copy is None:
        return _NONE, None
    # `taken` is the instant whose data the standby has, and `interval` the seconds between two copies.
    time = copy.taken or None
    if copy.is_failing:
        return Latest("warning", time, "failing"), _Problem("its replication is failing", error=copy.error)
    if time is None:
        return Latest("none", note="in progress"), _Problem("its first copy has not reached the standby site")
    if copy.age > _LAGGING_INTERVALS * copy.interval:
        return Latest("warning", time, "lagging"), _Problem("its copy at the standby site is lagging", error=copy.error)
    return Latest("ok", time), None
