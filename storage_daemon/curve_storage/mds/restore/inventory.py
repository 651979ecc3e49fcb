"""Query the copysets for what a restored metadata backup lacks: chunks, writers and file system partitions."""

from __future__ import annotations

import asyncio
from array import array
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import groupby, repeat
from operator import floordiv

import msgspec

from curve_storage.aio.pacing import Turnstile, batches
from curve_storage.aio.sharded_dict import ShardedDict
from curve_storage.errors import CurveError
from curve_storage.mds.copyset_rpc import MAX_CONCURRENT_CALLS, CopysetCaller
from curve_storage.mds.state.records import FreedSegmentRecord, SegmentRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.units import CHUNKS_PER_SEGMENT
from curve_storage.wire.inventory import DELETED, CloneRange, Inventory, InventoryRequest, PartitionInventory, VolumeCut
from curve_storage.wire.messages import MessageType, group_id

_MAX_OWNER_LOOKUPS = 64
"""The maximum number of chunks whose volume is looked up in one request. Each lookup may need a disk read."""
_TIMEOUT = 5.0
_SEGMENTS_IN_FLIGHT = 4000
"""How many segments the replies to concurrent requests may list. More would queue up until their requests time out."""

Writer = tuple[int, int]
"""A writer of a volume, identified by (epoch, generation)."""


def _new_segment_set() -> ShardedDict[int, None]:
    return ShardedDict(lambda number: number % 1021)


@dataclass(slots=True)
class VolumeTraces:
    """What the copysets report about one volume during a metadata restore.

    Attributes:
        newest: The highest (epoch, generation) that has written to the volume or fenced it. No older writer may
            continue.
        chunks: The chunks that belong to no segment in the restored metadata, with their copysets.
        deleted: The permanent removal of the volume had begun.
        written: The (epoch, generation) of the newest writer that has written data.
        cuts: The volume's latest cut in each copyset that has one.
        clones: Its chunks that depend on a snapshot.
        cloned_snapshots: The numbers of its snapshots on which chunks depend.
        allocated: Like `chunks`, for all allocated chunks, whether written or not.
    """

    newest: Writer = (0, 0)
    chunks: dict[int, CopysetKey] = field(default_factory=dict)
    deleted: bool = False
    written: Writer = (0, 0)
    cuts: dict[CopysetKey, VolumeCut] = field(default_factory=dict)
    clones: list[CloneRange] = field(default_factory=list)
    cloned_snapshots: set[int] = field(default_factory=set)
    allocated: dict[int, CopysetKey] = field(default_factory=dict)

    def locate_segment(self, first_chunk: int) -> dict[int, CopysetKey]:
        """Return the copysets that store or have allocated the chunks of a segment, by position in the segment."""
        # An earlier restore may have allocated a chunk in a second copyset. The one that has its data counts.
        return {
            chunk - first_chunk: key
            for chunk in range(first_chunk, first_chunk + CHUNKS_PER_SEGMENT)
            if (key := self.chunks.get(chunk) or self.allocated.get(chunk))
        }


@dataclass(slots=True)
class ClusterInventory:
    """What all copysets together report about their contents during a metadata restore.

    Attributes:
        volumes: What is known about each volume, by ID. ID 0 collects the chunks whose volume is unknown.
        partitions: The file system partitions on the metaservers, each with its copyset.
        level: The highest feature level that any copyset has reached.
        allocated: The volume ID of each chunk that a copyset lists as allocated, but that belongs to no segment in the
            restored metadata. The key is (copyset, chunk ID).
        unreached: The error for each copyset that did not respond.
        occupied: The IDs of all written or cloned chunks, divided by the number of chunks in a segment.
        holders: The copysets in which any chunks are allocated to each volume. No other accepts its writes.
        owners: The volumes that have `VolumeTraces.chunks` in each segment, by its number as in `occupied`.
    """

    volumes: defaultdict[int, VolumeTraces] = field(default_factory=lambda: defaultdict(VolumeTraces))
    partitions: list[tuple[CopysetKey, PartitionInventory]] = field(default_factory=list)
    level: int = 0
    allocated: dict[tuple[CopysetKey, int], int] = field(default_factory=dict)
    unreached: dict[CopysetKey, str] = field(default_factory=dict)
    occupied: ShardedDict[int, None] = field(default_factory=_new_segment_set)
    holders: defaultdict[int, list[CopysetKey]] = field(default_factory=lambda: defaultdict(list))
    owners: defaultdict[int, set[int]] = field(default_factory=lambda: defaultdict(set))

    def is_empty(self, segment: SegmentRecord) -> bool:
        """Return whether a segment is known to have no data, either now or in a snapshot."""
        return not any(
            chunk // CHUNKS_PER_SEGMENT in self.occupied or (segment.pool, copyset) in self.unreached
            for chunk, copyset in segment.chunks()
        )


def chunk_predicate(records: list[SegmentRecord | FreedSegmentRecord]) -> Callable[[int], bool]:
    """Return a predicate that tests whether a chunk ID belongs to one of these segments."""
    spans = sorted((each.first_chunk, each.first_chunk + len(each.copysets) // 4) for each in records)
    firsts = [first for first, _ in spans]
    return lambda chunk: (at := bisect_right(firsts, chunk)) > 0 and chunk < spans[at - 1][1]


async def collect(tables: Tables, caller: CopysetCaller, keys: list[CopysetKey], inventory: ClusterInventory) -> None:
    """Query the given copysets for their chunks, writers and partitions, and add the results to `inventory`.

    A copyset that does not respond is listed in `inventory.unreached` instead.
    """
    known = await _recorded_segments(tables)
    # Only the replies that are being processed are in memory. All replies for a PiB would take 1.5 GiB.
    remaining, turnstile = iter(keys), Turnstile()

    async def work() -> None:
        for key in remaining:
            await one(key)

    def unknown(numbers: set[int]) -> set[int]:
        return {number for number in numbers if number not in known}

    async def one(key: CopysetKey) -> None:
        try:
            held = await _request_inventory(caller, key, [], turnstile)
            written = array("Q", held.chunks)
            occupied = _segments_of(written)
            chunks = [written[at] for at in positions_in(written, unknown(occupied))]
            owners: list[int] = []
            for start in range(0, len(chunks), _MAX_OWNER_LOOKUPS):
                lookups = chunks[start : start + _MAX_OWNER_LOOKUPS]
                owners += (await _request_inventory(caller, key, lookups, turnstile)).owners
        except CurveError as error:
            inventory.unreached[key] = error.what
            return
        # The allocated chunks take as long again as the written ones.
        await turnstile.wait()
        inventory.unreached.pop(key, None)
        inventory.occupied.update(dict.fromkeys(occupied))
        inventory.level = max(inventory.level, held.level)
        allocated, volumes = array("Q", held.allocated_chunks), array("Q", held.allocated_volumes)
        for at in positions_in(allocated, unknown(_segments_of(allocated))):
            inventory.allocated[key, allocated[at]] = volumes[at]
        for volume in {volume for volume, _ in groupby(volumes)}:
            inventory.holders[volume].append(key)
        inventory.partitions += [(key, partition) for partition in held.partitions]
        for chunk, owner in zip(chunks, owners, strict=True):
            inventory.volumes[owner].chunks[chunk] = key
            inventory.owners[chunk // CHUNKS_PER_SEGMENT].add(owner)
        for cut in held.cuts:
            cuts = inventory.volumes[cut.volume].cuts
            # Most copysets report the same cut. Sharing it saves the garbage collector a million objects.
            first = next(iter(cuts.values()), cut)
            cuts[key] = first if first == cut else cut
        for clone in held.clones:
            inventory.volumes[clone.volume].clones.append(clone)
            inventory.volumes[clone.source_volume].cloned_snapshots.add(clone.snapshot)
        for writer in held.writers:
            traces = inventory.volumes[writer.volume]
            if writer.fence == DELETED:
                traces.deleted = True
            else:
                traces.written = max(traces.written, (writer.epoch, writer.generation))
                traces.newest = max(traces.newest, (writer.fence, 0), traces.written)

    segments_per_copyset = max(1, len(known) // max(1, len(tables.copysets)))
    workers = min(len(keys), MAX_CONCURRENT_CALLS, max(2, _SEGMENTS_IN_FLIGHT // segments_per_copyset))
    await asyncio.gather(*(work() for _ in range(workers)))
    await known.clear_in_steps()
    _find_owners(inventory)
    async for batch in batches(inventory.allocated.items(), 5000):
        for (key, chunk), volume in batch:
            if volume in inventory.volumes:
                inventory.volumes[volume].allocated[chunk] = key


async def _recorded_segments(tables: Tables) -> ShardedDict[int, None]:
    """Return the numbers of all segments in the metadata. A segment's number is any of its chunk IDs divided by 64."""
    known = _new_segment_set()
    known.update(dict.fromkeys(_segments_of(each.first_chunk for each in tables.freed.values())))
    async for volumes in batches(list({*tables.segments, *tables.held}), 10):
        for volume in volumes:
            chunks = [*tables.segments_of(volume).first_chunks(), *tables.held.get(volume, ())]
            known.update(dict.fromkeys(_segments_of(chunks)))
    return known


def _segments_of(chunks: Iterable[int]) -> set[int]:
    # A PiB has 67 million chunks, so this must not run Python code for each. Those of a segment are mostly adjacent.
    return {number for number, _ in groupby(map(floordiv, chunks, repeat(CHUNKS_PER_SEGMENT)))}


def positions_in(chunks: Sequence[int], segments: set[int]) -> list[int]:
    """Return the positions of the chunks that belong to the segments with these numbers."""
    return [at for at, chunk in enumerate(chunks) if chunk // CHUNKS_PER_SEGMENT in segments] if segments else []


async def _request_inventory(
    caller: CopysetCaller, key: CopysetKey, owners: list[int], turnstile: Turnstile
) -> Inventory:
    request = msgspec.msgpack.encode(InventoryRequest(group_id(*key), owners))
    reply = await caller.request(key, MessageType.INVENTORY, request, _TIMEOUT)
    await turnstile.wait()
    return msgspec.msgpack.decode(reply, type=Inventory)


def _find_owners(inventory: ClusterInventory) -> None:
    """Assign each chunk with a corrupt header to the volume that owns the other chunks of its segment."""
    if 0 not in inventory.volumes:
        return
    owners = {
        chunk // CHUNKS_PER_SEGMENT: volume
        for volume, traces in inventory.volumes.items()
        for chunk in traces.chunks
        if volume
    }
    nameless = inventory.volumes[0].chunks
    for chunk in list(nameless):
        if owner := owners.get(chunk // CHUNKS_PER_SEGMENT):
            inventory.volumes[owner].chunks[chunk] = nameless.pop(chunk)
