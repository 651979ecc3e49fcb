"""Merge the layers of deleted snapshots and flatten clones, in the copysets that this chunkserver leads.

The leader reads and verifies up to 1 MiB at a time and proposes it in a MOVE command, which replicas apply like a
write. All progress is replicated state, so the work continues under any leader and after any crash.

A *layer* is a file with the blocks of a chunk that were written after a snapshot (see `copyset.layer_stack`). Merging
moves them into the file below once that snapshot is deleted. Flattening copies the blocks that a clone still reads from
its source. Sets of blocks are masks: integers in which bit `b` stands for block `b`.

A `Move` is one step of this work. It transfers `blocks` to the file `target`, from the layer `source` or, if that is 0,
from the clone's *origin*, the chunk that it was cloned from. Only the blocks in `data` have contents to copy. A
copyset's `candidates` are the chunks that may have blocks to move.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from curve_storage.aio.repeat import note_progress, repeat
from curve_storage.block.chunkserver.copyset.layer_commands import move_header
from curve_storage.block.chunkserver.copyset.layer_moves import Move
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.block_bitmap import lowest
from curve_storage.block.chunkserver.integrity.layered_read import allocated_blocks, prefetch_bases, read_places
from curve_storage.block.chunkserver.integrity.repair import Repairer
from curve_storage.clock import Clock
from curve_storage.consensus.api import ConsensusHost
from curve_storage.errors import Aborted, Corruption, CurveError, DiskFailed, NoSpace, NotRestored, StoreReadOnly
from curve_storage.telemetry import logs, metrics
from curve_storage.units import BLOCK_SIZE, MiB

_MAX_BLOCKS: Final = MiB // BLOCK_SIZE
_POLL_INTERVAL: Final = 1.0
_RETRY_SECONDS: Final = 60.0

SpaceCheck = Callable[[Copyset, int], None]
"""Raises NoSpace or StoreReadOnly if some replica of the copyset cannot take blocks for the given file."""

log = logs.get("compaction")
_moved = metrics.counter(
    "curve_chunkserver_compacted_bytes",
    "Bytes that this leader has copied to merge layers or to flatten clones, by operation",
    ("operation",),
)


async def read_move(
    copyset: Copyset, move: Move, repairer: Repairer, check_space: SpaceCheck, max_blocks: int = _MAX_BLOCKS
) -> tuple[Move, bytearray]:
    """Read up to `max_blocks` of the blocks that must move to merge a chunk's layers or to flatten a clone.

    Return the part of `move` that they cover, and their data. The errors are those of `check_space` and
    `verified_read.read`, and NotRestored if a clone's source is still being restored from a backup.

    A client's write may take a block away from its source during the read. The data read for that block is arbitrary,
    but it no longer needs to move, so applying the command skips it. There is no such protection if the layers of a
    clone's origin are merged during the read, so the caller must not move those meanwhile. `Compactor` ensures that by
    making one move at a time.
    """
    places = _sources(copyset, move)
    # A chunk's ordinary file, its *base*, may have unwritten blocks, which need no copying. Only its header tells
    # which, so load that first instead of waiting for the disk on the event loop.
    await prefetch_bases(copyset, places)
    for file, mask in places:
        copyset.allocations.check_restored(file, mask)
    allocated = allocated_blocks(copyset, places)
    # This step copies the first `max_blocks` of the written blocks.
    data = lowest(allocated, max_blocks)
    if data:
        check_space(copyset, move.target)
    payload = await read_places(copyset, [(file, mask & data) for file, mask in places], data, repairer)
    # Blocks without data need no payload, so they all move at once. Those with data beyond `max_blocks` stay behind.
    return move._replace(blocks=(move.blocks & ~allocated) | data, data=data), payload


def _sources(copyset: Copyset, move: Move) -> list[tuple[int, int]]:
    """Return the (file, mask) pairs from which a move's data is read: one layer, or the files of a clone's source."""
    if move.source:
        return [(move.source, move.data)]
    origin = copyset.layers.stacks[move.chunk].origin
    assert origin is not None
    return copyset.layers.locate(origin.chunk, origin.volume, origin.snapshot, move.data)


class Compactor:
    """The background task that merges the data of deleted snapshots, and makes clones independent by copying blocks.

    It moves at most `bandwidth` bytes per second.
    """

    def __init__(
        self,
        host: ConsensusHost,
        copysets: Mapping[int, Copyset],
        repairer: Repairer,
        check_space: SpaceCheck,
        clock: Clock,
        bandwidth: int,
    ) -> None:
        self._host = host
        self._copysets = copysets
        self._repairer = repairer
        self._check_space = check_space
        self._clock = clock
        self._bandwidth = bandwidth
        # The monotonic time until which each (Raft group, chunk) with unrepairable or unrestored blocks is skipped.
        self._retry_at: dict[tuple[int, int], float] = {}

    async def run(self) -> None:
        """Merge the data of deleted snapshots and flatten clones in this server's copysets, until cancelled."""
        await repeat("chunk compaction", self._compact_all, interval=_POLL_INTERVAL, aligned=True, log=log)

    async def _compact_all(self) -> None:
        while await self.compact_once():
            note_progress()

    async def compact_once(self) -> bool:
        """Merge or flatten one chunk in each copyset that this server leads, and return whether there was progress."""
        progressed = False
        now = self._clock.monotonic()
        self._retry_at = {key: at for key, at in self._retry_at.items() if at > now}
        for copyset in [each for each in self._copysets.values() if each.leader and each.layers.candidates]:
            try:
                progressed |= await self._compact_copyset(copyset)
            except DiskFailed as error:
                copyset.context.on_failed(error)
            except CurveError as error:
                log.info("compaction was interrupted and will be retried", group=copyset.group, error=str(error))
        return progressed

    async def _compact_copyset(self, copyset: Copyset) -> bool:
        term = copyset.term
        # Wait until this leader has applied all committed entries, so that moves are planned from the current layers.
        await self._host.read_barrier(copyset.group)
        # Merging comes first. It frees what the last flattened chunk has left behind before the next one takes space.
        for chunk in sorted(copyset.layers.candidates, key=copyset.layers.is_flattening):
            try:
                if (copyset.group, chunk) not in self._retry_at and await self._compact_chunk(copyset, chunk, term):
                    return True
            except NoSpace, StoreReadOnly:
                # Merging another chunk may free the space that this one needs.
                await asyncio.sleep(0)
            except NotRestored:
                self._retry_at[copyset.group, chunk] = self._clock.monotonic() + _RETRY_SECONDS
            except Corruption as error:
                self._retry_at[copyset.group, chunk] = self._clock.monotonic() + _RETRY_SECONDS
                log.error(
                    "cannot merge or flatten a chunk that has bad blocks; will retry",
                    group=copyset.group, chunk=chunk, error=str(error),
                )  # fmt: skip
        return False

    async def _compact_chunk(self, copyset: Copyset, chunk: int, term: int) -> bool:
        """Propose moves for a chunk until none is left, within the bandwidth. Return whether there were any."""
        moved = False
        while (move := copyset.layers.next_move(chunk)) is not None:
            started = self._clock.monotonic()
            move, payload = await read_move(copyset, move, self._repairer, self._check_space)
            if copyset.term != term or self._copysets.get(copyset.group) is not copyset:
                # Another leader may have moved the blocks during the read.
                raise Aborted("compaction was interrupted by a change of leader", where=f"chunk {chunk}")
            await self._host.propose(copyset.group, move_header(move), payload)
            moved = True
            note_progress()
            _moved.labels("merge" if move.source else "flatten").inc(len(payload))
            await asyncio.sleep(max(0.0, started + len(payload) / self._bandwidth - self._clock.monotonic()))
        copyset.layers.candidates.pop(chunk, None)
        return moved
