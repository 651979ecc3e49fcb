"""Read changed blocks from a snapshot and write them to a volume, in batches of bounded size.

A replication uses this to send the difference between two snapshots to the other site, where each batch travels as one
object, and to revert a standby volume to a snapshot. A `ChunkChange` has a bitmap of the changed blocks of one chunk.
An `Extent` is a range with its new data, and stands for a discard if the data is empty.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from curve_storage.aio.pacing import pause
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.block.client.corruption import salvage
from curve_storage.block.client.snapshot_reader import ChunkChange, SnapshotReader
from curve_storage.block.client.split import split_range
from curve_storage.block.client.volume import BlockVolume
from curve_storage.model.lost_ranges import LostRanges
from curve_storage.snapshotclone.replication.format import BATCH_BYTES, MAX_EXTENTS, Changes, Extent
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, KiB, MiB

_MAX_GAP_BYTES = 32 * KiB
"""Changed ranges that are at most this far apart are read with one request."""
_CONCURRENT_READS = 8
_CONCURRENT_WRITES = 64


class Range(NamedTuple):
    """A range of a volume, in bytes."""

    offset: int
    length: int

    @property
    def end(self) -> int:
        return self.offset + self.length


class _ChangedRange(NamedTuple):
    """A range that has changed. If the snapshot has no data in it, it was discarded."""

    range: Range
    has_data: bool


@dataclass
class Batch:
    """The changes from `start` to `end` of a volume. `size` is the total length of `written`."""

    start: int
    end: int
    written: list[Range] = field(default_factory=list)
    discarded: list[Range] = field(default_factory=list)
    size: int = 0


async def divide(reader: SnapshotReader, changes: AsyncIterable[ChunkChange], start: int = 0) -> AsyncGenerator[Batch]:
    """Split the changed blocks of a snapshot, from offset `start` on, into batches of bounded size.

    At least one batch is yielded. Changed blocks that have no data are listed as discards.
    """
    batch = Batch(start, reader.size)
    async for change in changes:
        await pause()
        for changed, has_data in _list_ranges(change, start):
            data_bytes = changed.length if has_data else 0
            if batch.size + data_bytes > BATCH_BYTES or len(batch.written) + len(batch.discarded) == MAX_EXTENTS:
                # Each batch starts where the previous one ends, so that together they cover the volume.
                yield replace(batch, end=changed.offset)
                batch = Batch(changed.offset, reader.size)
            if has_data:
                batch.written.append(changed)
            else:
                batch.discarded.append(changed)
            batch.size += data_bytes
    yield batch


def _list_ranges(change: ChunkChange, start: int) -> list[_ChangedRange]:
    """Return the changed ranges of a chunk from the volume's offset `start` on, in order.

    Ranges with data are cut so that any fits a batch.
    """
    skipped_blocks = max(0, start - change.index * CHUNK_SIZE) // BLOCK_SIZE
    # Clear the bits of the blocks before `start`.
    changed = (change.bitmap >> skipped_blocks) << skipped_blocks
    discarded = replace(change, bitmap=changed & change.discarded)
    written = replace(change, bitmap=changed & ~change.discarded)
    ranges = [_ChangedRange(Range(offset, length), has_data=False) for offset, length in discarded.extents()]
    for offset, length in written.extents():
        ranges += [_ChangedRange(Range(*part), has_data=True) for part in split_range(offset, length, MiB)]
    return sorted(ranges)


async def read(reader: SnapshotReader, batch: Batch) -> Changes:
    """Read the changed ranges of a batch from the snapshot, and return them with its discards, sorted by offset."""
    extents = [Extent(offset, length, b"") for offset, length in batch.discarded]
    groups = _group_nearby(batch.written)
    lost: list[range] = []

    async def read_groups() -> None:
        while groups:
            group = groups.pop()
            first = group[0].offset
            data, bad_blocks = await salvage(reader.read, first, group[-1].end - first)
            for each in group:
                # A bad block between two ranges has not changed, so the other site has it.
                lost.extend(block for block in bad_blocks if each.offset <= block.start < each.end)
                extents.append(Extent(each.offset, each.length, data[each.offset - first : each.end - first]))

    await gather_or_cancel(read_groups() for _ in range(min(len(groups), _CONCURRENT_READS)))
    return Changes(batch.end, sorted(extents, key=lambda each: each.offset), str(LostRanges.of(lost)))


def _group_nearby(ranges: Sequence[Range]) -> list[list[Range]]:
    """Group ordered ranges so that one read of at most 1 MiB covers each group, with the gaps in it."""
    groups: list[list[Range]] = []
    for each in ranges:
        last = groups[-1] if groups else None
        if last and each.offset - last[-1].end <= _MAX_GAP_BYTES and each.end - last[0].offset <= MiB:
            last.append(each)
        else:
            groups.append([each])
    return groups


async def write(volume: BlockVolume, extents: Sequence[Extent]) -> None:
    """Write or discard these ranges of a volume durably. They are sent concurrently, so small ones share requests."""
    for first in range(0, len(extents), _CONCURRENT_WRITES):
        await gather_or_cancel(_write_one(volume, each) for each in extents[first : first + _CONCURRENT_WRITES])


def find_gaps(extents: Sequence[Extent], start: int, end: int) -> list[Extent]:
    """Return discards for the parts from `start` to `end` that the ordered `extents` do not cover.

    A full copy lists only the blocks with data. If it is written over an old volume, these discards clear the rest.
    """
    starts = [start, *(each.offset + each.length for each in extents)]
    ends = [*(each.offset for each in extents), end]
    return [Extent(first, last - first, b"") for first, last in zip(starts, ends, strict=True) if first < last]


async def _write_one(volume: BlockVolume, extent: Extent) -> None:
    """Write or discard one range. A write takes the batched path of the block client if that accepts it."""
    loop = asyncio.get_running_loop()
    outcome: asyncio.Future[BaseException | None] = loop.create_future()

    def finish(_result: object, error: BaseException | None) -> None:
        if not outcome.done():
            outcome.set_result(error)

    if not extent.data:
        await volume.discard(extent.offset, extent.length)
    elif volume.start_write(extent.offset, extent.data, finish):
        # By then, the other writes of this round have been started too, so they are sent together.
        loop.call_soon(volume.submit)
        if (error := await outcome) is not None:
            raise error
    else:
        await volume.write(extent.offset, extent.data)
