"""The limits on snapshots and on the trash that block volumes and quota directories have in common."""

from __future__ import annotations

import re
from collections.abc import Mapping

from curve_storage.errors import InvalidArgument, SnapshotSpaceFull
from curve_storage.units import format_size

PARAMETER = "snapshotSpacePercent"
"""The StorageClass parameter that sets the limit, as a percentage of the size. It is stored as a label of this name."""
DEFAULT_PERCENT = 200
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


def check_limit(name: str, held: int, size: int, labels: Mapping[str, str], *, for_backup: bool = False) -> None:
    """Raise SnapshotSpaceFull if the snapshots of the PVC, volume or directory `name` have reached their limit.

    With `for_backup`, the limit is higher by `size`, which is the most by which overwriting can exceed it. A backup
    deletes its snapshot when it ends, so it is refused only if unfinished backups accumulate.
    """
    limit = limit_of(size, labels)
    if held >= limit + (size if for_backup else 0):
        raise SnapshotSpaceFull(
            f"cannot take a snapshot or clone: the snapshots of {name} hold {format_size(held)}, and {PARAMETER} "
            f"allows {format_size(limit)} for its size of {format_size(size)}",
            where=name,
            todo="Delete some of its snapshots and the clones that were made from them, or expand it. "
            "Their space returns in the background",
        )
