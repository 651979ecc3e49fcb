"""The limits on snapshots and on the trash that block volumes and quota directories have in common."""

import re
from collections.abc import Iterable, Mapping

from curve_storage.errors import InvalidArgument, SnapshotSpaceFull
from curve_storage.units import format_size

PARAMETER = "snapshotSpacePercent"
"""The StorageClass parameter that sets the limit, as a percentage of the size. It is stored as a label of this name."""
DEFAULT_PERCENT = 200
LIMIT_REACHED = "cannot take another snapshot or clone"
"""Begins each refusal that the deletion of older snapshots of the same source can end. Schedules recognize it."""
TASK_LABEL = "snapshotclone.task"
"""The label of a snapshot that a backup or a copy deletes when it ends. Its value is the ID of the task."""
RESERVED_LABEL = "snapshotclone.reserved"
"""The label of a snapshot that was taken for a backup that has yet to start. The service deletes it if none does."""
_EXEMPT_BACKUPS = 2
_TRASH_PERCENT = 10
_PERCENT = re.compile(r"[0-9]{1,6}")


def select_label(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the label that limits snapshot space (`snapshotSpacePercent`), if these parameters or labels set it.

    Raise InvalidArgument if its value is not valid.
    """
    if PARAMETER not in settings:
        return {}
    if not _PERCENT.fullmatch(value := settings[PARAMETER]):
        raise InvalidArgument(
            f"{value!r} is not a valid value for {PARAMETER}",
            todo=f'Use a whole number without a percent sign, such as "{DEFAULT_PERCENT}"',
        )
    return {PARAMETER: value}


def limit_of(size: int, labels: Mapping[str, str]) -> int:
    """Return the bytes that the snapshots of a volume or directory with this size and these labels may hold."""
    value = labels.get(PARAMETER, "")
    return size * (int(value) if _PERCENT.fullmatch(value) else DEFAULT_PERCENT) // 100


def trash_share(capacity: int, tenants: int) -> int:
    """Return the bytes of trash that each tenant with trash keeps in a pool or object store of this capacity."""
    return capacity * _TRASH_PERCENT // 100 // max(1, tenants)


def is_backup_exempt(snapshot_labels: Iterable[Mapping[str, str]]) -> bool:
    """Return whether a backup's snapshot is exempt from all limits, given the labels of its source's snapshots.

    Local snapshots must not prevent a backup. But each unfinished backup can hold as much as the size of its source, so
    a tenant who starts many of them gets only the first few for free.
    """
    return sum(TASK_LABEL in labels or RESERVED_LABEL in labels for labels in snapshot_labels) < _EXEMPT_BACKUPS


def check_limit(name: str, held: int, size: int, labels: Mapping[str, str]) -> None:
    """Raise SnapshotSpaceFull if the snapshots of the PVC, volume or directory `name` have reached their limit."""
    limit = limit_of(size, labels)
    if held >= limit:
        raise SnapshotSpaceFull(
            f"{LIMIT_REACHED}: the snapshots of {name} hold {format_size(held)}, and {PARAMETER} "
            f"allows {format_size(limit)} for its size of {format_size(size)}",
            where=name,
            todo="Delete some of its snapshots and the clones that were made from them, or expand it. "
            "Their space returns in the background",
        )
