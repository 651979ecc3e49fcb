"""Changes of applied commands whose data has found no space on this disk yet.

Their writers were answered. Reads take the data from here, checkpoints and snapshots carry them, and what this disk
cannot take is let go only when every other replica shows that it has it. Leaders admit no writes when it gets much
(`space_notice`), so that it fits into memory and into the room that the file system keeps for checkpoints.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile
from curve_storage.consensus.api import Buffer
from curve_storage.units import BLOCK_SIZE


class Change(NamedTuple):
    """A write, or with `data` None a discard. offset, length: whole blocks of the chunk."""

    volume: int
    sn: int
    offset: int
    length: int
    data: Buffer | None

    @property
    def blocks(self) -> range:
        return range(self.offset // BLOCK_SIZE, (self.offset + self.length) // BLOCK_SIZE)

    @property
    def cost(self) -> int:
        return len(self.data) if self.data is not None else _COST


_COST: Final = 256
"""Bytes of memory of a discard."""


class Deferred:
    """Per chunk, in the order of the log."""

    def __init__(self) -> None:
        self._changes: dict[int, list[Change]] = {}
        self.size = 0
        """Bytes held in memory."""

    def __len__(self) -> int:
        return len(self._changes)

    def __contains__(self, chunk: int) -> bool:
        return chunk in self._changes

    def chunks(self) -> list[int]:
        return list(self._changes)

    def of(self, chunk: int) -> Sequence[Change]:
        return tuple(self._changes.get(chunk, ()))

    def add(self, chunk: int, change: Change) -> None:
        self._changes.setdefault(chunk, []).append(change)
        self.size += change.cost

    def drop(self, chunk: int, count: int | None = None) -> None:
        """The first `count` changes of the chunk, or all."""
        changes = self._changes.get(chunk, [])
        done = changes[:count]
        self.size -= sum(change.cost for change in done)
        del changes[: len(done)]
        if not changes:
            self._changes.pop(chunk, None)

    def dump(self) -> list[tuple[int, Change]]:
        """For `restore`, with the chunks' numbers."""
        return [(chunk, change) for chunk, changes in self._changes.items() for change in changes]

    def restore(self, dumped: Sequence[tuple[int, Change]]) -> None:
        self._changes.clear()
        self.size = 0
        for chunk, change in dumped:
            self.add(chunk, change)

    def covers(self, chunk: int, block: int) -> bool:
        return any(block in change.blocks for change in self._changes.get(chunk, ()))

    def overlay(
        self, chunk: int, offset: int, found: Buffer, bad: Sequence[int], earlier: Sequence[Change] = ()
    ) -> tuple[bytearray, list[int]]:
        """What the bytes read at `offset` are with the changes, and which of the `bad` blocks are still unknown.
        earlier: changes that were deferred when the reading began."""
        data, unknown = bytearray(found), set(bad)
        first, end = offset // BLOCK_SIZE, (offset + len(data)) // BLOCK_SIZE
        for change in (*earlier, *self._changes.get(chunk, ())):
            for block in range(max(first, change.blocks.start), min(end, change.blocks.stop)):
                start = block * BLOCK_SIZE - change.offset
                piece = change.data[start : start + BLOCK_SIZE] if change.data is not None else bytes(BLOCK_SIZE)
                data[(block - first) * BLOCK_SIZE : (block - first + 1) * BLOCK_SIZE] = piece
                unknown.discard(block)
        return data, sorted(unknown)

    def put_into(self, path: Path, group: int, chunk: int) -> bool:
        """The chunk's changes go to a file of it that nobody has open; the caller syncs. False: there is no space.
        Raises OSError, DiskFailed."""
        opened = ChunkFile.open(path, group, chunk)
        for change in self.of(chunk):
            opened.volume = opened.volume or change.volume
            if change.data is None:
                opened.discard(change.offset, change.length)
            elif not opened.write(change.offset, change.data):
                return False
        opened.flush()
        self.drop(chunk)
        return True
