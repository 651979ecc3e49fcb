"""Decide whether a clone may share its source's data, or must be a full copy. This module performs no I/O.

A clone writes to the disks of its source, so the space of the pool says little about whether it fits. It also keeps
every snapshot in its chain alive, and reads through all of them.

A volume's *chain* is the snapshots that it reads through, each of which is a *link*. A clone of a clone has two links.
To *flatten* a volume is to copy the shared data into it, which ends the chain there.

The source of a clone may be a deleted volume, because snapshots outlive their volume and can still be cloned.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator

from curve_storage.errors import FullCopyRequired
from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import TRASH_ID, EntryRecord
from curve_storage.mds.state.segment_table import VolumeSegments
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.view.ledger import SpaceLedger, tenant_of
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.units import CHUNK_SIZE, format_size
from curve_storage.untrusted import shell_word

LONG_CHAIN = 4
"""A volume that reads through this many snapshots is flattened when it is cloned or rolled back."""
MAX_CHAIN = 32
"""The most snapshots that a clone reads through. Chains get this long only if flattening lacks space or time."""


def _links(tables: Tables, entry: EntryRecord | None) -> Iterator[EntryRecord]:
    """For each link of a volume's chain, nearest first, yield the volume that has this link.

    `entry.sources` lists the snapshots that a volume reads directly, as (volume ID, snapshot number):

    - A snapshot of another volume, from which it was cloned, is always a link.
    - A snapshot of its own, to which it was rolled back, is a link only if the user has deleted it (`hidden`).
      Switching between existing snapshots thus makes no chain.

    For example, C is a clone of B, which is a clone of A. B was rolled back to a snapshot that is now deleted. For C,
    this yields C, B, B.
    """
    while entry is not None:
        own = tables.snapshots.get(entry.id, {})
        source = None
        for volume, sn in entry.sources:
            if volume != entry.id:
                source = tables.entries.get(volume)
            if volume != entry.id or (sn in own and own[sn].hidden):
                yield entry
        entry = source


def needs_flattening(tables: Tables, entry: EntryRecord) -> bool:
    """Return whether a volume depends on so long a chain of clones that it should get its own copy of the data.

    A chain does not count as long if a volume in it is already getting such a copy (is being flattened).
    """
    # Only the nearest `LONG_CHAIN` links matter. One that is being flattened will cut the chain short by itself.
    for length, reader in enumerate(_links(tables, entry), start=1):
        if reader.flattening or length == LONG_CHAIN:
            return not reader.flattening
    return False


def may_grow(ledger: SpaceLedger, entry: EntryRecord) -> bool:
    """Return whether a clone may take the extra space that it needs to copy the data it shares (to be flattened).

    An existing volume always may, because it is charged its full size already.

    A deleted volume is flattened to shorten the chain of its clones. It is charged only what it stores, so the copy
    increases its charge. To bound that, a tenant's deleted volumes may together store as much (`kept`) as the snapshots
    of its existing volumes may (`limit`). Only the present amount is tested; the size of the copy is not estimated.
    """
    totals = ledger.totals(entry.pool, tenant_of(entry.owner, entry.labels))
    return entry.parent != TRASH_ID or totals.kept <= totals.limit


def check_chain(tables: Tables, source: EntryRecord, where: str) -> None:
    """Raise FullCopyRequired if a clone of `source` would read through too many snapshots."""
    if any(length == MAX_CHAIN for length, _ in enumerate(_links(tables, source), start=1)):
        raise _refusal(f"its source is at the end of a chain of {MAX_CHAIN} clones", source, where)


def bytes_by_disk(tables: Tables, segments: VolumeSegments) -> Counter[int]:
    """Return the bytes that these segments take on each chunkserver when they are completely written."""
    sizes = Counter[int]()
    for key, chunks in segments.count_chunks().items():
        for member in tables.copysets[key].members if key in tables.copysets else ():
            sizes[member] += chunks * CHUNK_SIZE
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
        needed: The bytes that the clone would take on each chunkserver if it overwrote all segments that it shares.
        admitted: The same for other clones that have been admitted, but have no segments yet.
    """
    tables = context.tables
    factor = context.config.over_provisioning
    pool = pools.require_pool(source.pool).id
    # A successor is the only live clone of a deleted volume. It takes over data that is on the disks already.
    is_successor = source.parent == TRASH_ID and not tables.has_live_clones(source.id)
    for disk, size in sorted(needed.items()):
        # A full copy could not avoid a disk that is in every copyset.
        if tables.members_in[pool][disk] == len(tables.pool_copysets[pool]):
            continue
        capacity, used = context.disk_usage(disk)
        # The clone must fit next to what other volumes have allocated, even if they have not written it yet. It must
        # also fit into the free space, which snapshots and the trash reduce without counting as allocated. A successor
        # is spared the second test, in which the data that it takes over would count against it.
        room = int(capacity * factor) - tables.allocated_on(disk)
        if not is_successor:
            room = min(room, int((capacity - used) * factor))
        room = max(0, room - sum(each[disk] for each in admitted))
        if size > room:
            reason = f"it needs {format_size(size)} on chunkserver {disk}, which has room for {format_size(room)}"
            raise _refusal(reason, source, where)


def _refusal(reason: str, source: EntryRecord, where: str) -> FullCopyRequired:
    return FullCopyRequired(
        f"the clone cannot share the data of its source: {reason}",
        where=where,
        todo=f"Make a full copy instead: curve volume clone SOURCE PATH --pool {shell_word(source.pool)}",
    )
