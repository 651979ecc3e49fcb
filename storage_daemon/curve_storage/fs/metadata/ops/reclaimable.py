"""Estimate how many bytes the maintenance worker can free in the object store.

Besides the `live` data that applications can read, `SpaceUsage` counts three kinds of data that can be freed:

- `hidden` data has been overwritten or truncated. *Compaction* frees it by rewriting the rest of the file's data.
- `pending` data belongs to deleted files and removed slices. *Garbage collection* frees it by deleting their objects.
- `trash` can still be restored. It is freed by purging it.

Hidden and pending data are *reclaimable*: nobody loses anything when they are freed. The *recoverable* space adds the
trash that may be purged early. That is the trash of each tenant, usually a namespace, beyond its protected *share*.

All partitions of a file system use the same store. Each knows the figures of the others from the worker's reports.
"""

from collections.abc import Collection

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import other_partitions, store_space, trash_shares
from curve_storage.fs.metadata.partition import Partition, decode_space
from curve_storage.fs.protocol.model import (
    OBJECT_SIZE,
    TOLERATED_HIDDEN_PERCENT,
    SpaceUsage,
)


def reclaimable_bytes(usage: SpaceUsage) -> int:
    """Return the bytes that compaction and garbage collection will free."""
    # Compaction leaves alone the slices that snapshots or clones refer to (`shared`, `borrowed`). Assume that as many
    # hidden bytes as possible lie in those.
    unshared_hidden = usage.hidden - usage.shared - usage.borrowed
    not_worth_compacting = (usage.live + usage.trash) * TOLERATED_HIDDEN_PERCENT // 100
    return usage.pending + max(0, unshared_hidden - not_worth_compacting)


def reclaimable_now(usage: SpaceUsage, free: int | None) -> int:
    """Return the bytes that can be reclaimed while the store has `free` bytes, or an unknown number if it is None."""
    # Compaction writes a new object, of up to OBJECT_SIZE bytes, before the old ones can be deleted.
    can_compact = free is None or free >= OBJECT_SIZE
    return reclaimable_bytes(usage) if can_compact else usage.pending


def reclaimable_elsewhere(partition: Partition) -> int:
    """Return the reclaimable bytes of the other partitions."""
    return sum(each.reclaimable for each in other_partitions.load(partition).values())


def purgeable_trash(partition: Partition, unprotected: Collection[str] = ()) -> list[trash_shares.Excess]:
    """Return each tenant's trash beyond its share, and all trash of the `unprotected` tenants, in all partitions."""
    others = other_partitions.load(partition).values()
    # A store of unknown size is short of space only when it is full, so its contents stand in for its size.
    size = store_space.load(partition).limit or partition.space().total + sum(each.stored for each in others)
    return trash_shares.find_excess(partition, size, unprotected)


def recoverable_bytes(partition: Partition) -> int:
    """Return the bytes that the worker can free in all partitions, without purging any tenant's protected share."""
    here = reclaimable_now(partition.space(), store_space.free_bytes(partition))
    trash = sum(each.bytes for each in purgeable_trash(partition))
    return here + reclaimable_elsewhere(partition) + trash


def is_removing_quota_dir(partition: Partition) -> bool:
    """Return whether garbage collection is still working through a permanently deleted quota directory."""
    return bool(partition.scan_prefix(keys.DELETED_DIR, 1))


def bytes_in_deleted_quota_dirs(partition: Partition) -> int:
    """Return the bytes that count as live only because garbage collection has not reached them yet."""
    if not is_removing_quota_dir(partition):
        return 0
    # The scan starts at 1, because the number 0 stands for the files outside all quota directories.
    return sum(
        decode_space(value).live
        for key, value in partition.scan(keys.key(keys.SPACE, 1), keys.prefix_end(keys.SPACE))
        if partition.get_quota_dir(keys.first_number(key)) is None
    )
