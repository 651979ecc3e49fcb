"""Bring back the backups that a versioned bucket had at an earlier time, for `curve backup recover`.

Objects that were deleted or overwritten since then get their former content as a new version. Nothing is deleted, so
later backups stay, and the recovery can be repeated with another time. It needs neither a cluster nor the keyring.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

import aiohttp

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import FailedPrecondition
from curve_storage.objectstore.s3_versions import Version, VersionedBucket

_INDEXES = "volume-backups/index/"
_STARTS = (_INDEXES, "volume-backups/data-", "metadata-backups/")
"""The indexes come first, because a running collector would take data without them for unused."""
_BACKUP_OBJECT = re.compile(
    r"volume-backups/(index/.*|data-.*/(pack|list|checkpoint|restore)-[0-9a-f]+)|metadata-backups/.*"
)
"""The objects that hold backups. The state of a replication or of the collector must not go back in time."""
_PARALLEL_COPIES = 32


@dataclass
class Recovery:
    """The objects of backups that existed at the chosen time, and those of them that had been deleted or changed."""

    objects: int = 0
    recovered_objects: int = 0
    recovered_indexes: int = 0
    undated_objects: int = 0
    """The objects for whose versions the server reports impossible times. They may not have been recovered."""


def version_at(versions: Sequence[Version], time: datetime) -> Version | None:
    """Return the version that an object had at `time` if it existed. The server lists the newest first."""
    earlier = [each for each in versions if each.written <= time]
    # Times have a resolution of a second. Of equal ones, `max` returns the first.
    newest = max(earlier, key=lambda each: (each.written, each.is_current), default=None)
    return newest if newest and newest.content else None


def has_wrong_times(versions: Sequence[Version]) -> bool:
    """Return whether an object's current version claims to be older than another. Some servers report such times."""
    newest = max(each.written for each in versions)
    return any(each.is_current and (newest - each.written).total_seconds() > 1 for each in versions)


async def recover(
    location: str, options: Mapping[str, str], time: datetime, *, dry_run: bool, report: Callable[[Recovery], None]
) -> Recovery:
    """Make the versions that the objects had at `time` current again, and `report` the progress."""
    result = Recovery()
    has_versions = False
    pending: list[Version] = []

    async def copy_pending() -> None:
        await gather_or_cancel(bucket.make_current(each) for each in pending if not dry_run)
        result.recovered_objects += len(pending)
        result.recovered_indexes += sum(each.name.startswith(_INDEXES) for each in pending)
        pending.clear()
        report(result)

    async with aiohttp.ClientSession(trust_env=True) as session:
        bucket = VersionedBucket(session, location, options)
        for start in _STARTS:
            async for versions in bucket.list_objects(start):
                has_versions |= any(each.id != "null" for each in versions)
                result.undated_objects += has_wrong_times(versions)
                if (wanted := version_at(versions, time)) and _BACKUP_OBJECT.fullmatch(wanted.name):
                    result.objects += 1
                    if not any(each.is_current and each.content == wanted.content for each in versions):
                        pending.append(wanted)
                if len(pending) == _PARALLEL_COPIES:
                    await copy_pending()
            await copy_pending()
    if not (has_versions and result.objects):
        raise FailedPrecondition(
            f"cannot recover the backups: the bucket keeps no versions of backups from before {time.isoformat()}",
            where=location,
            todo="Check the path and the time. Versioning must have been on, and must have kept the old versions",
        )
    return result
