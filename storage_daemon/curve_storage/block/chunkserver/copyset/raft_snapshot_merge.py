"""Complete a chunk of a Raft snapshot with blocks that the receiver has already.

A Raft snapshot is a copy of a replica for a member that cannot catch up from the log. For a chunk
of which the receiver has an older version, the sender may send the checksums of all blocks, but the data of only the
changed ones. It knows from the log that the others have not changed. Their checksums are compared only to detect local
corruption.

A chunk that has not changed at all is sent only if the receiver has *bad* (corrupt or absent) blocks in it. Other
blocks may be bad on the sender, so `keep_local_blocks` takes those from the receiver's old copy.

`raft_snapshot_sink` calls `ChunkMerger.fill` and `keep_local_blocks` after the last piece of a chunk. A *deferred*
write is committed but waits in memory for disk space, so it is newer than the chunk file.

A chunk file consists of a header page, a table with the checksum of each block, and the data from `DATA_START` on. An
entry of 0 means that the block has no checksum, so a checksum that happens to be 0 is stored as 1.
"""

import asyncio
import errno
import os
from collections.abc import Callable, Collection
from pathlib import Path

from crc32c import crc32c

from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.block_bitmap import block_runs
from curve_storage.block.chunkserver.disk.checked_read import read_checked
from curve_storage.block.chunkserver.disk.chunk_file import (
    BLOCKS,
    DATA_START,
    HEADER_SIZE,
    ChunkFile,
    FileHandle,
    write_all,
)
from curve_storage.block.chunkserver.disk.crc_combine import combine_checksums
from curve_storage.errors import Aborted
from curve_storage.replica_server.disk.errors import disk_failed
from curve_storage.units import BLOCK_SIZE, MiB

_MAX_RUN_BLOCKS = MiB // BLOCK_SIZE


class ChunkMerger:
    """Completes a chunk of an incremental Raft snapshot by copying the unsent blocks from the receiver's old file.

    Args:
        handle: The new file.
        head: The new file's header page and checksum table, which are filled in as they arrive.
        check_not_overtaken: Raises Aborted if the old file may be newer than the snapshot. That happens if a new leader
            with a longer log has sent the missing entries during the transfer.
    """

    def __init__(
        self,
        copyset: Copyset,
        chunk_id: int,
        handle: FileHandle,
        head: bytearray,
        check_not_overtaken: Callable[[], None],
    ) -> None:
        self._copyset = copyset
        self._chunk_id = chunk_id
        self._handle = handle
        self._head = head
        self._check_not_overtaken = check_not_overtaken
        # The blocks that have arrived, as a mask in which bit `b` stands for block `b`.
        self._received = 0

    def mark_received(self, offset: int, length: int) -> None:
        """Record that this byte range of the chunk file has arrived in the snapshot and need not be copied locally."""
        first = (offset - DATA_START) // BLOCK_SIZE
        end = -(-(offset + length - DATA_START) // BLOCK_SIZE)
        self._received |= (1 << end) - (1 << first)

    def _missing(self) -> list[tuple[int, int]]:
        """Return the (first block, count) runs of data that the incremental snapshot omitted as unchanged."""
        table = memoryview(self._head)[HEADER_SIZE:].cast("I")
        # A block with a checksum has data on the sender.
        omitted = [block for block in range(BLOCKS) if table[block] and not self._received >> block & 1]
        return block_runs(omitted, _MAX_RUN_BLOCKS)

    async def fill(self) -> None:
        """Copy the blocks that the snapshot omitted as unchanged from the chunk's old file into its new one.

        Call this after all pieces of the chunk have arrived.

        Raises:
            Aborted: A block is missing from the old file or is corrupt.
            DiskFailed: A read or write failed.
        """
        missing = self._missing()
        chunks = self._copyset.chunks
        io = self._copyset.context.io
        if not missing:
            return
        await chunks.prefetch(self._chunk_id, io)
        old_file = chunks.get(self._chunk_id)
        loop = asyncio.get_running_loop()
        table = memoryview(bytes(self._head))[HEADER_SIZE:].cast("I")
        for first, count in missing:
            # Without an old file, the run cannot be copied, which counts as a failure of its first block.
            bad = [first]
            if old_file is not None:
                bad = await loop.run_in_executor(io, _copy, old_file, self._handle, first, table[first : first + count])
            if bad:
                # A block that newer log entries have overwritten differs too, but must not be marked as bad.
                self._check_not_overtaken()
                # Marking the blocks as bad makes the next snapshot send the whole chunk. The file may have been closed
                # during the copy, so look it up again.
                old_file = chunks.get(self._chunk_id)
                if old_file is not None:
                    old_file.mark_bad(bad)
                    chunks.mark_dirty(old_file)
                raise Aborted(
                    "cannot complete the Raft snapshot: "
                    f"local blocks {bad[:8]} of chunk {self._chunk_id} have gone bad",
                    where=self._copyset.path.name,
                    todo="The snapshot is retried automatically",
                )


async def read_local(copyset: Copyset, chunk_id: int, first: int, count: int) -> tuple[bytearray, list[int]]:
    """Read blocks of this replica, including its deferred writes. Return the data and the blocks that are bad.

    Raises:
        DiskFailed: The read failed.
        Unavailable: The replica was removed.
    """
    offset, length = first * BLOCK_SIZE, count * BLOCK_SIZE
    while True:
        await copyset.chunks.prefetch(chunk_id, copyset.context.io)
        file = copyset.chunks.get(chunk_id)
        if file is None:
            unknown = range(first, first + count) if chunk_id in copyset.chunks.missing_chunks else ()
            return copyset.deferred.overlay(chunk_id, offset, bytes(length), unknown)
        data, bad = await read_checked(copyset.context.threads, file, offset, length)
        # The data is None if the file was closed or kept changing during the read, which is then repeated.
        if data is not None:
            return copyset.deferred.overlay(chunk_id, offset, data, bad)


async def keep_local_blocks(
    copyset: Copyset, chunk_id: int, path: Path, corrupt: Collection[int], check_not_aborted: Callable[[], None]
) -> None:
    """Replace the bad blocks of the received file at `path` with this replica's intact ones, which must be current.

    `corrupt` has the blocks that did not match their checksums when they arrived. The caller syncs the file.

    Raises:
        Aborted: The snapshot was aborted.
        DiskFailed, StoreReadOnly: A read or write failed.
    """
    loop = asyncio.get_running_loop()
    try:
        received = await loop.run_in_executor(copyset.context.io, ChunkFile.open, path, copyset.group, chunk_id)
        for first, count in block_runs(received.bad.union(corrupt), _MAX_RUN_BLOCKS):
            data, bad = await read_local(copyset, chunk_id, first, count)
            # If the snapshot was aborted during the read, its file may belong to another chunk now, so stop writing.
            check_not_aborted()
            for block in sorted(set(range(first, first + count)).difference(bad)):
                start = (block - first) * BLOCK_SIZE
                if not _is_written(copyset, chunk_id, block):
                    received.discard(block * BLOCK_SIZE, BLOCK_SIZE)
                elif not received.write(block * BLOCK_SIZE, data[start : start + BLOCK_SIZE]):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            received.flush()
    except OSError as error:
        check_not_aborted()
        raise disk_failed(error, path) from error


def _is_written(copyset: Copyset, chunk_id: int, block: int) -> bool:
    """Return whether an intact block of this replica has data, as opposed to being unwritten or discarded."""
    for change in reversed(copyset.deferred.changes_of(chunk_id)):
        if block in change.blocks:
            return change.data is not None
    file = copyset.chunks.get(chunk_id)
    return file is not None and bool(file.table[block])


def _copy(old_file: ChunkFile, handle: FileHandle, first: int, table: memoryview) -> list[int]:
    """Copy blocks from a chunk's old file to its new one, and return the blocks that fail verification.

    `table` has the expected checksum of each block from `first` on. An empty result means success; otherwise nothing is
    copied.

    Raises:
        DiskFailed: A read or write failed.
    """
    data = memoryview(old_file.read_blocking(first * BLOCK_SIZE, len(table) * BLOCK_SIZE))
    # One checksum of the whole run is enough if it matches. Otherwise find out which blocks differ, if any.
    if crc32c(data) != combine_checksums(table):
        blocks = [data[start : start + BLOCK_SIZE] for start in range(0, len(data), BLOCK_SIZE)]
        if bad := [first + at for at, entry in enumerate(table) if (crc32c(blocks[at]) or 1) != entry]:
            return bad
    try:
        write_all(handle, data, DATA_START + first * BLOCK_SIZE)
    except OSError as error:
        raise disk_failed(error, old_file.path) from error
    return []
