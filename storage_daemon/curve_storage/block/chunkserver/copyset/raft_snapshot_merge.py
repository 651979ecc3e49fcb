"""A chunk of which a copy brings only the changed blocks: its receiver takes the others from its old file.

That they have not changed is known from the log; their checksums tell only whether they have rotted here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from crc32c import crc32c

from curve_storage.block.chunkserver.disk.chunk_file import (
    BLOCKS,
    DATA_START,
    HEADER_SIZE,
    ChunkFile,
    Handle,
    write_all,
)
from curve_storage.block.chunkserver.disk.crc_combine import joined
from curve_storage.errors import Aborted
from curve_storage.replica_server.disk.errors import disk_failed
from curve_storage.units import BLOCK_SIZE, MiB

if TYPE_CHECKING:
    from curve_storage.block.chunkserver.copyset.state_machine import Copyset

_RUN = MiB // BLOCK_SIZE


class KeptBlocks:
    """handle: the new file. head: its header page and table, as they come. refuse_overtaken: raises Aborted when the
    old file may be newer than the copy."""

    def __init__(
        self, copyset: Copyset, number: int, handle: Handle, head: bytearray, refuse_overtaken: Callable[[], None]
    ) -> None:
        self._copyset = copyset
        self._number = number
        self._handle = handle
        self._head = head
        self._refuse_overtaken = refuse_overtaken
        self._came = 0

    def came(self, offset: int, length: int) -> None:
        """A piece of the file."""
        first, end = (offset - DATA_START) // BLOCK_SIZE, -(-(offset + length - DATA_START) // BLOCK_SIZE)
        self._came |= (1 << end) - (1 << first)

    def _missing(self) -> list[tuple[int, int]]:
        """(first block, count) of stretches that have a checksum and did not come."""
        table, runs = memoryview(self._head)[HEADER_SIZE:].cast("I"), list[tuple[int, int]]()
        for block in range(BLOCKS):
            if table[block] and not self._came >> block & 1:
                if runs and sum(runs[-1]) == block and runs[-1][1] < _RUN:
                    runs[-1] = (runs[-1][0], runs[-1][1] + 1)
                else:
                    runs.append((block, 1))
        return runs

    async def fill(self) -> None:
        """Everything that was sent has come. Raises Aborted when a block is not there or has rotted, DiskFailed."""
        missing, chunks, io = self._missing(), self._copyset.chunks, self._copyset.around.io
        if not missing:
            return
        await chunks.ready(self._number, io)
        own, loop = chunks.get(self._number), asyncio.get_running_loop()
        table = memoryview(bytes(self._head))[HEADER_SIZE:].cast("I")
        for first, count in missing:
            bad = [first]
            if own is not None:
                bad = await loop.run_in_executor(io, _copy, own, self._handle, first, table[first : first + count])
            if bad:
                self._refuse_overtaken()
                if own is not None:  # so that the next copy brings the whole chunk
                    own.mark_bad(bad)
                    chunks.changed(own)
                raise Aborted(
                    f"blocks {bad[:8]} of chunk {self._number} were to stay and have gone bad",
                    where=self._copyset.path.name,
                    todo="It is repeated",
                )


def _copy(own: ChunkFile, handle: Handle, first: int, table: memoryview) -> list[int]:
    """Blocks from `first` on, as many as `table` has checksums; returns those that do not match. Raises DiskFailed."""
    data = memoryview(own.read_blocking(first * BLOCK_SIZE, len(table) * BLOCK_SIZE))
    if crc32c(data) != joined(table):
        blocks = [data[start : start + BLOCK_SIZE] for start in range(0, len(data), BLOCK_SIZE)]
        if bad := [first + at for at, entry in enumerate(table) if (crc32c(blocks[at]) or 1) != entry]:
            return bad
    try:
        write_all(handle, data, DATA_START + first * BLOCK_SIZE)
    except OSError as error:
        raise disk_failed(error, own.path) from error
    return []
