"""Hold committed writes for which this disk has no space yet.

These writes have already been acknowledged. Reads overlay them on the chunk file, and checkpoints and Raft snapshots
include them. Leaders stop admitting writes when too much is deferred (see `space.peer_space`), so that it all fits in
memory and in the disk space that is reserved for checkpoints.

A write is *dropped* from here when it has reached the chunk file, when its chunk is deleted, or when every other
replica has proved that it holds the data. In the last case, this replica fetches the data back once it has space.

A *checkpoint* saves a replica's state so that the Raft log before it can be discarded, and a *Raft snapshot* copies
that state to another member. Both must therefore carry the writes that are in no chunk file yet.
"""

import operator
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile
from curve_storage.consensus.api import Buffer
from curve_storage.units import BLOCK_SIZE


class ChunkChange(NamedTuple):
    """A write to whole blocks of a chunk, or a discard if `data` is None.

    If `data` is empty, this replica never received the new contents, and must fetch them from another one.
    `sn` is the volume's snapshot sequence number, and `offset` and `length` are in bytes within the chunk.
    """

    volume: int
    sn: int
    offset: int
    length: int
    data: Buffer | None

    @property
    def blocks(self) -> range:
        return range(self.offset // BLOCK_SIZE, (self.offset + self.length) // BLOCK_SIZE)

    @property
    def is_unknown(self) -> bool:
        """Whether this is a write whose data this replica never received."""
        return self.data is not None and not self.data

    @property
    def cost(self) -> int:
        """The approximate memory that the change occupies, in bytes."""
        return len(self.data) if self.data else _DISCARD_COST


_DISCARD_COST: Final = 256
"""The bytes of memory that a discard, which carries no data, is assumed to occupy while it waits for disk space."""


class DeferredWrites:
    """The committed writes and discards of one copyset that wait in memory for disk space, per chunk in log order."""

    def __init__(self) -> None:
        self._changes: dict[int, list[ChunkChange]] = {}
        self.size = 0
        """The total bytes of memory that the waiting writes occupy."""

    def __len__(self) -> int:
        return len(self._changes)

    def __contains__(self, chunk: int) -> bool:
        return chunk in self._changes

    def chunks(self) -> list[int]:
        return list(self._changes)

    def changes_of(self, chunk: int) -> Sequence[ChunkChange]:
        return tuple(self._changes.get(chunk, ()))

    def has_exactly(self, chunk: int, changes: Sequence[ChunkChange]) -> bool:
        """Return whether a chunk's waiting writes are still those that `changes_of` has returned.

        Equal writes do not count, because they may come from later log entries or from a Raft snapshot.
        """
        waiting = self._changes.get(chunk, [])
        return len(waiting) == len(changes) and all(map(operator.is_, waiting, changes, strict=True))

    def add(self, chunk: int, change: ChunkChange) -> None:
        self._changes.setdefault(chunk, []).append(change)
        self.size += change.cost

    def drop(self, chunk: int, count: int | None = None) -> None:
        """Forget the oldest `count` writes to a chunk that were waiting for disk space, or all if `count` is None."""
        changes = self._changes.get(chunk, [])
        done = changes[:count]
        self.size -= sum(change.cost for change in done)
        del changes[: len(done)]
        if not changes:
            self._changes.pop(chunk, None)

    def dump(self) -> list[tuple[int, ChunkChange]]:
        """Return all writes that wait for disk space as (chunk ID, change) pairs, for a checkpoint. See `restore`."""
        return [(chunk, change) for chunk, changes in self._changes.items() for change in changes]

    def restore(self, dumped: Sequence[tuple[int, ChunkChange]]) -> None:
        self._changes.clear()
        self.size = 0
        for chunk, change in dumped:
            self.add(chunk, change)

    def covers(self, chunk: int, block: int) -> bool:
        """Return whether a write or discard that is waiting for disk space affects this block of the chunk."""
        return any(block in change.blocks for change in self._changes.get(chunk, ()))

    def overlay(
        self, chunk: int, offset: int, stored: Buffer, bad: Sequence[int], earlier: Sequence[ChunkChange] = ()
    ) -> tuple[bytearray, list[int]]:
        """Bring data read from a chunk at `offset` up to date with the writes that are still waiting for disk space.

        `earlier` holds the writes that were waiting when the read began, which may have been dropped since.

        Returns:
            The resulting data, and those of the unreadable blocks in `bad` that no write has replaced.
        """
        data = bytearray(stored)
        unknown = set(bad)
        first = offset // BLOCK_SIZE
        end = (offset + len(data)) // BLOCK_SIZE
        for change in (*earlier, *self._changes.get(chunk, ())):
            for block in range(max(first, change.blocks.start), min(end, change.blocks.stop)):
                if change.is_unknown:
                    unknown.add(block)
                    continue
                start = block * BLOCK_SIZE - change.offset
                piece = change.data[start : start + BLOCK_SIZE] if change.data is not None else bytes(BLOCK_SIZE)
                data[(block - first) * BLOCK_SIZE : (block - first + 1) * BLOCK_SIZE] = piece
                unknown.discard(block)
        return data, sorted(unknown)

    def write_to_file(self, path: Path, group: int, chunk: int) -> bool:
        """Write a chunk's changes that were waiting for disk space to the chunk file at `path`.

        The file must not be open, and the caller syncs it.

        Returns:
            False if there is still no space.

        Raises:
            OSError, DiskFailed: The file cannot be read or written.
        """
        opened = ChunkFile.open(path, group, chunk)
        for change in self.changes_of(chunk):
            opened.volume = opened.volume or change.volume
            if change.data is None:
                opened.discard(change.offset, change.length)
            elif change.is_unknown:
                opened.mark_bad(change.blocks)
            elif not opened.write(change.offset, change.data):
                return False
        opened.flush()
        self.drop(chunk)
        return True
