"""Measure each tenant's trash in a partition, by the bytes that purging it would free.

A *tenant* is a namespace. A quota directory that belongs to no PVC is a tenant of its own, and so are the files outside
all quota directories. The trash has two kinds of entries: single files and whole quota directories.

Purging frees no data that a snapshot or a clone still needs. Such data has one *owner* among the quota directories, and
three counters describe it:

    shared     This directory owns it and has it in its files. Snapshots or clones refer to it too.
    lent       This directory owns it, but only clones still refer to it.
    borrowed   This directory is a clone and has it in its files. Another one owns it.

The counters do not say which files the data is in, or who shares with whom. This module therefore deducts only what is
certain to remain when all trash is purged, so each size is an upper bound.
"""

from collections import defaultdict
from dataclasses import dataclass, field

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import trash_entries
from curve_storage.fs.metadata.partition import Partition, decode_space
from curve_storage.fs.protocol.model import QuotaDirectory, SpaceUsage, TenantTrash, TrashEntry
from curve_storage.telemetry import claims


@dataclass
class LocalTrash:
    """One tenant's trash in this partition.

    Attributes:
        with_files: The quota directories from which it has files.
        quota_dirs: Its deleted quota directories that have data, oldest first.
    """

    bytes: int = 0
    with_files: list[int] = field(default_factory=list)
    quota_dirs: list[TrashEntry] = field(default_factory=list)

    @property
    def summary(self) -> TenantTrash:
        """The size, and the deletion time of the entry to purge first. Files count as time 0, so that they go first."""
        return TenantTrash(self.bytes, 0 if self.with_files else self.quota_dirs[0].time)


def tenant_of(ino: int, quota_dir: QuotaDirectory | None) -> str:
    """Return the name of the tenant that owns the quota directory with this inode number and record."""
    if quota_dir is not None:
        namespace, _claim, _volume = claims.claim_of(quota_dir.labels)
        if namespace:
            return namespace
    # No namespace has a slash in its name.
    return f"/{ino}"


def measure(partition: Partition) -> dict[str, LocalTrash]:
    """Return the trash of each tenant that has any."""
    total = partition.space()
    trashed_dirs = [
        (entry, partition.space(entry.ino)) for entry in trash_entries.oldest(partition, keys.TRASHED_QUOTA_DIR)
    ]
    usage_by_dir = _usage_by_quota_dir(partition) if total.trash else {}
    # A clone in the trash has all its borrowed data there. Any other has at most the size of its trashed files there.
    borrowed_by_trash = sum(usage.borrowed for _, usage in trashed_dirs)
    borrowed_by_trash += sum(min(usage.borrowed, usage.trash) for usage in usage_by_dir.values())

    found: defaultdict[str, LocalTrash] = defaultdict(LocalTrash)
    for ino, usage in usage_by_dir.items():
        if size := min(usage.trash, _freeable_in_files(usage, borrowed_by_trash)):
            trash = found[tenant_of(ino, partition.get_quota_dir(ino))]
            trash.bytes += size
            trash.with_files.append(ino)
    for entry, usage in trashed_dirs:
        size = min(entry.size, _freeable_in_files(usage, borrowed_by_trash)) - _kept_by_owners(usage, total.lent)
        if size > 0:
            trash = found[tenant_of(entry.ino, partition.get_quota_dir(entry.ino))]
            trash.bytes += size
            trash.quota_dirs.append(msgspec.structs.replace(entry, size=size))
    return dict(found)


def _usage_by_quota_dir(partition: Partition) -> dict[int, SpaceUsage]:
    """Return the space usage of each quota directory. The number 0 stands for the files outside all of them."""
    pairs = partition.scan(keys.key(keys.SPACE, 0), keys.prefix_end(keys.SPACE))
    return {keys.first_number(key): decode_space(value) for key, value in pairs}


def _freeable_in_files(usage: SpaceUsage, borrowed_by_trash: int) -> int:
    """Return the bytes in a quota directory's files, less the `shared` ones that others are certain to keep.

    Shared data is freed after all if the clone that borrows it is in the trash too. At best, everything that the trash
    of the whole partition borrows comes from this one directory.

    For example, the files have 100 bytes, 80 are shared, and the trash borrows 30. At least 50 bytes stay shared, so
    at most 50 can be freed.
    """
    # The files refer to readable data (`live`), overwritten data (`hidden`) and deleted data (`trash`, `unlinked`).
    in_files = usage.live + usage.hidden + usage.trash + usage.unlinked
    stays_shared = max(0, usage.shared - borrowed_by_trash)
    return max(0, in_files - stays_shared)


def _kept_by_owners(clone: SpaceUsage, lent_in_partition: int) -> int:
    """Return how many of a clone's `borrowed` bytes their owners are certain to keep.

    Borrowed data can be freed only if its owner no longer needs it, and then the owner counts it as `lent`. At best,
    everything that is lent in the whole partition is lent to this one clone.

    For example, the clone borrows 50 bytes, and all owners together lend 20. They keep at least 30.
    """
    return max(0, clone.borrowed - lent_in_partition)
