"""Report how a partition uses the object store, to the maintenance worker and through it to the other partitions.

The store has the size `capacity` and can grow to `limit`. Its *free* bytes are what it accepts now, and its *room* is
what it accepts if it grows: with 3 GiB free of 10 GiB and a limit of 15 GiB, the room is 8 GiB.

*Reclaimable* bytes are those that compaction and garbage collection can free. A quota directory is *urgent* if they
must be freed now, *throttled* if its writes already wait for that, and *refused* if its writes fail.
"""

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import (
    other_partitions,
    reclaimable,
    store_shortage,
    store_space,
    trash_entries,
    trash_shares,
)
from curve_storage.fs.metadata.ops.snapshot_overuse import OveruseCheck, Restriction
from curve_storage.fs.metadata.ops.write_budgets import Backlog
from curve_storage.fs.metadata.partition import Partition, decode_space
from curve_storage.fs.protocol.model import (
    PartitionTotals,
    SpaceUsage,
)
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS
from curve_storage.fs.protocol.requests.space import (
    DirectorySpace,
    GetSpace,
    SpaceReply,
)


def totals(partition: Partition, *, with_trash: bool) -> PartitionTotals:
    """Return this partition's quota usage, stored and reclaimable bytes and trash, for the other partitions.

    The size of the trash is costly to read, so it is included only `with_trash`.
    """
    own = other_partitions.own_usage(partition)
    usage = partition.space()
    reclaimable_now = reclaimable.reclaimable_now(usage, store_space.free_bytes(partition))
    return PartitionTotals(
        bytes=own.bytes,
        files=own.files,
        reclaimable=reclaimable_now + reclaimable.bytes_in_deleted_quota_dirs(partition),
        trash=trash_shares.report(partition) if with_trash else {},
        # The tenants whose objects the full store has just refused. All their trash may be purged.
        refused_tenants=store_shortage.refused_tenants(partition),
        stored=usage.total,
    )


def describe(partition: Partition, query: GetSpace, *, trash_due: bool) -> SpaceReply:
    """Return the space usage of the partition, and of one page of its quota directories.

    The page starts at the inode number `query.first`, which is 0 for the first page. `trash_due` tells the worker that
    the trash has entries to purge.
    """
    store = store_space.load(partition)
    directories = _describe_directories(partition, query.first)
    return SpaceReply(
        # The total is expensive to compute, so only the first page has it.
        usage=SpaceUsage() if query.first else _total_usage(partition),
        capacity=store.capacity,
        limit=store.limit,
        free=store_space.free_bytes(partition),
        nearly_full=store_space.is_nearly_full(partition),
        # When the worker last reported on the store, and how long ago it last collected orphaned objects.
        reported_wall=store.reported_wall,
        orphan_scan_age_ms=partition.state.clock - store.last_orphan_scan,
        trash_due=trash_due,
        directories=directories,
        has_more=len(directories) == MAX_PAGE_ITEMS,
    )


def _describe_directories(partition: Partition, first_ino: int) -> list[DirectorySpace]:
    """Return one page of quota directories, each with whether its space must be freed and its writes wait or fail."""
    free = store_space.free_bytes(partition)
    room = store_space.room(partition)
    store_is_full = store_space.has_just_refused(partition)
    overuse = OveruseCheck(partition, room)
    directories = []
    for key, value in partition.scan(keys.key(keys.SPACE, first_ino), keys.prefix_end(keys.SPACE), MAX_PAGE_ITEMS):
        ino = keys.first_number(key)
        usage = decode_space(value)
        backlog = Backlog(partition, ino, usage, free=free, room=room)
        directories.append(
            DirectorySpace(
                ino,
                usage,
                urgent=backlog.is_urgent(store_is_full=store_is_full),
                throttled=backlog.is_throttled,
                refused=overuse.restriction_of(ino, usage) is Restriction.REFUSED,
            )
        )
    return directories


def _total_usage(partition: Partition) -> SpaceUsage:
    """Return the partition's usage, in which the files of deleted quota directories count as trash."""
    usage = partition.space()
    for entry in trash_entries.oldest(partition, keys.TRASHED_QUOTA_DIR):
        live = partition.space(entry.ino).live
        usage.add(SpaceUsage(live=-live, trash=live, trash_entries=1))
    return usage
