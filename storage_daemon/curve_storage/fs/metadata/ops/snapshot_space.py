"""Add up what the snapshots of a quota directory hold. `fs.snapshots.admission` compares that with the limits.

Snapshots cost space when the files overwrite or delete data that a snapshot still refers to. That cost remains after
the quota directory has been deleted. It then counts for the clone that inherits it (see `successors`), and for the
directory's tenant, which is usually a namespace (see `trash_shares`).

A quota directory's `SpaceUsage` has these figures:

    live                What applications can read in its files.
    borrowed            The data of its files that another directory owns, because this one is a clone.
    shared              Its own slices that both its files and snapshots or clones refer to.
    held                Its own slices that snapshots refer to, and its files no longer do.
    snapshot_metadata   The snapshots' own records.
    held_bytes          The cost of its snapshots: `held + snapshot_metadata + max(0, shared - live)`.

The last term covers partly overwritten or truncated slices, to which the files still refer. If a file of 10 MiB is
truncated to 4 MiB after a snapshot, `held` is 0, `shared` is 10 MiB and `live` is 4 MiB, so the term is 6 MiB.

The admission check refuses another snapshot in three cases. `reply` is the result of `describe`, and `reply.held` is
the directory's `held_bytes`, not its `held`.

- `reply.held` plus `inherited`, the cost of the clone's deleted sources, exceeds the directory's limit.
- `held_by_deleted`, the total for the tenant's deleted directories, exceeds `deleted_limit`. That limit is left at
  None, which skips the check, if the directory has no size or its own limit already covers the total.
- `reply.held + min(reply.held, unshared)` exceeds `store_room`, the store's free space plus the space by which it can
  grow. The next snapshot is expected to cost as much again, but it can only come to hold the `unshared` data, to which
  no snapshot or clone refers yet.
"""

from __future__ import annotations

import errno

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import reclaimable, store_space, successors, trash_entries
from curve_storage.fs.metadata.ops.trash_shares import tenant_of
from curve_storage.fs.metadata.partition import Partition, decode_quota_dir, fail
from curve_storage.fs.protocol.model import QuotaDirectory
from curve_storage.fs.protocol.requests.snapshots import SnapshotSpaceReply
from curve_storage.model.snapshot_space import limit_of


def describe(partition: Partition, ino: int) -> SnapshotSpaceReply:
    """Return how much space the snapshots of a quota directory hold and may hold. Fails with ENOENT if it is gone."""
    directory = partition.get_quota_dir(ino) or fail(errno.ENOENT)
    own = partition.space(ino)
    unshared = max(0, own.live - own.shared - own.borrowed)
    reply = SnapshotSpaceReply(directory=directory, held=own.held_bytes, unshared=unshared)
    # Subtract what the directory still reads from its deleted sources, because its quota already covers that.
    # `borrowed` also includes data of sources that still exist, in which case `inherited` comes out too low.
    reply.inherited = max(0, successors.inherited_bytes(partition, directory) - own.borrowed)
    if (room := store_space.room(partition)) is not None:
        # Adding up the space that the worker could free reads every quota directory, so it is done only if it can
        # matter. The admission check never asks for more room than twice the held bytes.
        reply.store_room = room if 2 * reply.held <= room else room + reclaimable.recoverable_bytes(partition)
    # A directory without a size has no limit on its snapshots.
    if not directory.usage.max_bytes:
        return reply
    tenant = tenant_of(ino, directory)
    for each in _deleted(partition):
        if tenant_of(each.ino, each) == tenant:
            usage = partition.space(each.ino)
            # `shared` counts too for a directory in the trash, because it becomes held when the directory is purged.
            # `held_bytes` is not used here, because it already includes a part of `shared`.
            reply.held_by_deleted += usage.held + usage.shared + usage.snapshot_metadata
    # The tenant's limit is the sum of the limits of its existing directories, including this one. Computing it reads
    # every quota directory, and is unnecessary while this directory's limit alone is enough.
    if reply.held_by_deleted > _limit_of(directory):
        existing = (decode_quota_dir(value) for _, value in partition.scan_prefix(keys.QUOTA_DIR))
        reply.deleted_limit = sum(
            _limit_of(each) for each in existing if each.is_attached and tenant_of(each.ino, each) == tenant
        )
    return reply


def _limit_of(directory: QuotaDirectory) -> int:
    return limit_of(directory.usage.max_bytes, directory.labels)


def _deleted(partition: Partition) -> list[QuotaDirectory]:
    """Return the deleted quota directories: those in the trash, and those that are purged but still own data."""
    trashed = [partition.get_quota_dir(each.ino) for each in trash_entries.oldest(partition, keys.TRASHED_QUOTA_DIR)]
    removed = [decode_quota_dir(value) for _, value in partition.scan_prefix(keys.REMOVED_QUOTA_DIR)]
    return [each for each in trashed if each is not None] + removed
