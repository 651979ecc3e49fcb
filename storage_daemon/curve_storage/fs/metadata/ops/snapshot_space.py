"""Add up the cost of a quota directory's snapshots, from which a client decides whether it may have another one.

Snapshots cost space when the files overwrite or delete data that a snapshot still refers to. Three limits apply:

1. The directory's own limit, a multiple of its size.
2. A limit for the snapshots of deleted directories, which outlive their sources. It applies to each *tenant*, which is
   usually a namespace.
3. The space that is left in the object store.

These counters of a directory's `SpaceUsage` are used:

    live                The data that applications can read in its files.
    borrowed            The data of its files that another directory owns, because this one is a clone.
    shared              Its own data that both its files and snapshots or clones refer to.
    held                Its own data that snapshots refer to, and its files no longer do.
    snapshot_metadata   The snapshots' own records.
"""

import errno

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import reclaimable, store_space, successors, trash_entries
from curve_storage.fs.metadata.ops.tenant_trash import tenant_of
from curve_storage.fs.metadata.partition import Partition, decode_quota_dir, fail
from curve_storage.fs.protocol.model import QuotaDirectory, SpaceUsage
from curve_storage.fs.protocol.requests.snapshots import SnapshotSpaceReply
from curve_storage.model.snapshot_space import limit_of


def describe(partition: Partition, ino: int) -> SnapshotSpaceReply:
    """Return what the snapshots of a quota directory cost and may cost. Fails with ENOENT if it is gone."""
    directory = partition.get_quota_dir(ino) or fail(errno.ENOENT)
    usage = partition.space(ino)
    # `held_bytes` is the whole cost of the snapshots, of which `held` and `snapshot_metadata` are parts.
    cost = usage.held_bytes
    reply = SnapshotSpaceReply(
        directory=directory,
        held=cost,
        # This is the data that no snapshot has yet, and so the most that another snapshot can add to the cost.
        unshared=max(0, usage.live - usage.shared - usage.borrowed),
        inherited=_inherited_cost(partition, directory, usage),
        store_room=_available_in_store(partition, cost),
    )
    # A directory without a size has no limit on its snapshots.
    if directory.usage.max_bytes:
        tenant = tenant_of(ino, directory)
        reply.held_by_deleted = _cost_of_deleted(partition, tenant)
        # The tenant's limit includes that of this directory, and computing it reads every quota directory. So it is
        # left at None, which skips the check, while this directory's limit alone is enough.
        if reply.held_by_deleted > _limit_of(directory):
            reply.deleted_limit = _limit_of_tenant(partition, tenant)
    return reply


def _inherited_cost(partition: Partition, clone: QuotaDirectory, usage: SpaceUsage) -> int:
    """Return what the snapshots of a clone's deleted sources cost, which counts towards the clone's own limit.

    For example, they keep 10 GiB, of which the clone still borrows 7 GiB. Its quota covers those, so 3 GiB remain. The
    result is too low if the clone also borrows from a source that still exists, because `borrowed` is a single sum.
    """
    return max(0, successors.inherited_bytes(partition, clone) - usage.borrowed)


def _available_in_store(partition: Partition, cost: int) -> int | None:
    """Return the bytes that the store can still accept, or None if that is unknown."""
    if (room := store_space.room(partition)) is None:
        return None
    # The client demands room for the cost plus its expected growth, which is at most the cost again. Adding what the
    # maintenance worker could free reads every quota directory, so that is skipped if the room suffices anyway.
    return room if room >= 2 * cost else room + reclaimable.recoverable_bytes(partition)


def _cost_of_deleted(partition: Partition, tenant: str) -> int:
    """Return what the snapshots of a tenant's deleted quota directories cost."""
    usages = [partition.space(each.ino) for each in _deleted(partition) if tenant_of(each.ino, each) == tenant]
    # A directory in the trash still has its files. Their `shared` data will become `held` when it is purged.
    return sum(usage.held + usage.shared + usage.snapshot_metadata for usage in usages)


def _limit_of_tenant(partition: Partition, tenant: str) -> int:
    """Return the limit for a tenant's deleted quota directories: the sum of the limits of its existing ones."""
    directories = (decode_quota_dir(value) for _, value in partition.scan_prefix(keys.QUOTA_DIR))
    # A directory is *attached* if it has a name in the root, which it lacks in the trash and during a restore.
    return sum(_limit_of(each) for each in directories if each.is_attached and tenant_of(each.ino, each) == tenant)


def _limit_of(directory: QuotaDirectory) -> int:
    return limit_of(directory.usage.max_bytes, directory.labels)


def _deleted(partition: Partition) -> list[QuotaDirectory]:
    """Return the deleted quota directories: those in the trash, and those that are purged but still own data."""
    trashed = [partition.get_quota_dir(each.ino) for each in trash_entries.oldest(partition, keys.TRASHED_QUOTA_DIR)]
    removed = [decode_quota_dir(value) for _, value in partition.scan_prefix(keys.REMOVED_QUOTA_DIR)]
    return [each for each in trashed if each is not None] + removed
