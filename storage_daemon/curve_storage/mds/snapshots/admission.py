"""Decide whether a clone may share its source's data, or must be a full copy. This module performs no I/O.

A clone's chunks must be in the same copysets as those of its source. It is therefore *admitted* only if those
particular disks have room for it, however much the pool has. Its *chain* of clones must not be too long either.

The source may be a deleted volume, because snapshots outlive their volume and can still be cloned.
"""

from collections import Counter
from collections.abc import Collection

from curve_storage.errors import FullCopyRequired
from curve_storage.mds.context import MdsContext
from curve_storage.mds.snapshots import chains
from curve_storage.mds.state.records import TRASH_ID, EntryRecord
from curve_storage.mds.state.segment_table import VolumeSegments
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.units import CHUNK_SIZE, format_size
from curve_storage.untrusted import shell_word


def check_chain(tables: Tables, source: EntryRecord, where: str) -> None:
    """Raise FullCopyRequired if a clone of `source` would read through too many snapshots."""
    if chains.is_at_maximum(tables, source):
        raise _refusal(f"its source is at the end of a chain of {chains.MAX_CHAIN} clones", source, where)


def bytes_by_disk(tables: Tables, segments: VolumeSegments) -> Counter[int]:
    """Return the bytes that these segments take on each disk when they are completely written."""
    sizes = Counter[int]()
    for key, chunks in segments.count_chunks().items():
        for member in tables.copysets[key].members if key in tables.copysets else ():
            sizes[tables.disk_of(member)] += chunks * CHUNK_SIZE
    return sizes


def check_disks(
    context: MdsContext,
    pools: OpenPools,
    source: EntryRecord,
    needed: Counter[int],
    admitted: Collection[Counter[int]],
    where: str,
) -> None:
    """Raise FullCopyRequired if one of the source's disks cannot hold its part of a clone.

    Args:
        needed: The bytes that the clone would take on each disk if it overwrote all segments that it shares.
        admitted: The same for other clones that have been admitted, but have no segments yet.
    """
    tables = context.tables
    pool = pools.require_pool(source.pool).id
    replaces_source = source.parent == TRASH_ID and not tables.has_live_clones(source.id)
    for disk, size in sorted(needed.items()):
        # A full copy could not avoid a disk that is in every copyset.
        # `members_in` counts the pool's copysets on each chunkserver.
        copysets = sum(tables.members_in[pool][each.id] for each in tables.processes_of(disk))
        if copysets == len(tables.pool_copysets[pool]):
            continue
        reserved = sum(each[disk] for each in admitted)
        room = max(0, _room_on(context, disk, replaces_source=replaces_source) - reserved)
        if size > room:
            reason = f"it needs {format_size(size)} on chunkserver {disk}, which has room for {format_size(room)}"
            raise _refusal(reason, source, where)


def _room_on(context: MdsContext, disk: int, *, replaces_source: bool) -> int:
    """Return the bytes that a clone may take on a disk. `replaces_source` is for the only clone of a deleted volume."""
    # The multiple of its capacity that a disk may promise to volumes.
    factor = context.config.over_provisioning
    processes = context.tables.processes_of(disk)
    capacity, used = context.disk_usage(processes)
    # Other volumes may still write all that they have allocated.
    unallocated = int(capacity * factor) - sum(context.tables.allocated_on(each.id) for each in processes)
    if replaces_source:
        # The clone takes over data that is on the disk already, which must not count against it as used space.
        return unallocated
    # Snapshots and the trash use space that does not count as allocated.
    return min(unallocated, int((capacity - used) * factor))


def _refusal(reason: str, source: EntryRecord, where: str) -> FullCopyRequired:
    return FullCopyRequired(
        f"the clone cannot share the data of its source: {reason}",
        where=where,
        todo=f"Make a full copy instead: curve volume clone SOURCE PATH --pool {shell_word(source.pool)}",
    )
