"""Open a replica's chunk files in threads, before a request or a committed log entry needs them.

Opening a file reads its header and checksums from the disk. On the event loop, that would stop every other copyset.
An entry that creates a file waits too, if `FileSupply` says that creating it would take a sync.

All writes of a copyset can be waiting for one such read, while nothing is written to the write-ahead log, where a hung
disk is normally noticed. A leader whose read takes too long therefore passes its leadership to another member.

A file is identified by a number, which for a chunk's ordinary file is the chunk's ID. After a snapshot, and in a clone,
writes go to a sparse *layer* file instead. A chunk's files form its *stack*, which `LayerTable` records.

A file is open, *closed* (it exists, but has no descriptor), or yet to be created. A *dirty* file has changes that are
not synced, and must stay open until a *checkpoint* syncs it. With too many dirty files, entries wait for a checkpoint.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

from curve_storage.aio.tasks import gather_all
from curve_storage.block.chunkserver.copyset import commands, layer_commands
from curve_storage.block.chunkserver.copyset.chunk_directory import ChunkDirectory
from curve_storage.block.chunkserver.copyset.file_supply import FileSupply
from curve_storage.block.chunkserver.copyset.layer_table import LayerTable
from curve_storage.block.chunkserver.disk.threads import DiskThreads
from curve_storage.consensus.api import ConsensusHost
from curve_storage.consensus.entry import COMMAND, LogEntry
from curve_storage.consensus.payloads import EXTERNAL
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs

SLOW_OPEN_SECONDS: Final = 3.0
_POLL_SECONDS: Final = 0.1
_CHECKPOINT_TIMEOUT: Final = 30.0
"""Seconds for which one log entry waits for a checkpoint that lets it open a file."""
_MAX_FILES_AHEAD: Final = 16
"""How many files are opened for log entries at a time, unless a single entry needs more."""

log: Final = logs.get("chunks")


class FileOpener:
    """Opens the chunk files of one replica. It implements `consensus.prefetcher.Prefetcher`.

    Args:
        on_slow: Called every SLOW_OPEN_SECONDS while files are being opened, with the Raft group and the number of
            earlier such calls.
    """

    def __init__(
        self,
        chunks: ChunkDirectory,
        layers: LayerTable,
        supply: FileSupply,
        threads: DiskThreads,
        on_slow: Callable[[int, int], None],
    ) -> None:
        self._chunks = chunks
        self._layers = layers
        self._supply = supply
        self._threads = threads
        self._on_slow = on_slow

    async def open(self, files: Iterable[int]) -> None:
        """Open those of the chunk or layer files that exist and are closed. May raise DiskFailed."""
        closed = [file for file in files if self._chunks.is_closed(file)]
        if not closed:
            return
        await self._supply.wait_for_descriptors(len(closed))
        await self._watch(gather_all([self._chunks.prefetch(file, self._threads.opens) for file in closed]))

    async def _watch(self, work: Awaitable[object]) -> None:
        """Await work that needs the disk, and report it if it is slow."""
        timer = _SlowOpenTimer(self._chunks.group, self._on_slow)
        try:
            await self._threads.track_read(work)
        finally:
            timer.cancel()

    def count_ready(self, entries: Sequence[LogEntry]) -> int:
        """Return how many of the first committed entries can be applied without waiting for the disk."""
        count = 0
        new: set[int] = set()
        for entry in entries:
            for file in self._files_of(entry):
                if not self._chunks.is_open(file):
                    new.add(file)
                    if self._chunks.is_closed(file) or not self._supply.can_create(len(new)):
                        return count
            count += 1
        return count

    def prefetch(self, entries: Sequence[LogEntry]) -> tuple[int, Coroutine[Any, Any, None]]:
        """Return a number of the first entries, at least 1, and the work that prepares the files for applying them."""
        if self._chunks.must_wait_for_checkpoint:
            return 1, self._open_after_checkpoint(self._files_of(entries[0]))
        files: set[int] = set()
        count = 0
        for entry in entries:
            if len(files) >= _MAX_FILES_AHEAD:
                break
            files.update([file for file in self._files_of(entry) if not self._chunks.is_open(file)])
            count += 1
        return count, self._prepare(sorted(files))

    async def _open_after_checkpoint(self, files: list[int]) -> None:
        """Wait until a checkpoint has made room for more dirty files, and then open `files`.

        After a timeout, they are opened anyway, because a later entry may be the deletion that lets checkpoints succeed
        again. The next entry waits again, so the process's spare file descriptors are used up only slowly. Once none
        are left, the timeout no longer applies.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _CHECKPOINT_TIMEOUT
        timer = _SlowOpenTimer(self._chunks.group, self._on_slow)
        try:
            while self._chunks.must_wait_for_checkpoint and not self._chunks.removed:
                if loop.time() >= deadline and self._chunks.has_spare_descriptors:
                    log.warning(
                        "no checkpoint has made room for more open chunk files; exceeding the limit for one log entry",
                        group=self._chunks.group,
                        hint="Free space on this disk's file system",
                    )
                    break
                await asyncio.sleep(_POLL_SECONDS)
        finally:
            timer.cancel()
        await self.open(files)

    async def _prepare(self, files: list[int]) -> None:
        """Make sure that the files which do not exist can be created, and open the others."""
        if new := [file for file in files if self._chunks.lacks_file(file)]:
            await self._watch(self._supply.prepare_to_create(len(new)))
        await self.open(files)

    def _files_of(self, entry: LogEntry) -> list[int]:
        """Return the files that applying an entry would open or create. A file that is left out only costs time."""
        # An EXTERNAL entry is a large write whose data is stored in the chunk file instead of the log.
        if entry.kind != COMMAND and entry.kind != EXTERNAL:
            return []
        # A FILL writes blocks from a backup. An INCOMPLETE command omits data that the leader no longer has.
        header = entry.header
        op = commands.operation(header)
        if op == commands.WRITEV:
            vector, extents = commands.parse_vector(header)
            files = [self._file_for_write(chunk, vector.volume) for chunk, _seq, _offset, _length in extents]
        elif op == commands.WRITE or op == commands.DISCARD or op == commands.INCOMPLETE_WRITE:
            meta = commands.parse_chunk_meta(header)
            files = [self._file_for_write(meta.chunk, meta.volume)]
        elif op == commands.FILL or op == commands.INCOMPLETE_FILL:
            volume, chunk, _offset, _length = commands.parse_fill(header)
            files = [self._file_for_write(chunk, volume)]
        elif op == commands.MOVE:
            # This copies blocks between two of the files of a chunk with snapshots.
            stack = self._layers.stacks.get(layer_commands.parse_move(header).chunk)
            files = [] if stack is None else [layer.file for layer in stack.layers]
        else:
            return []
        return files

    def _file_for_write(self, chunk: int, volume: int) -> int:
        return self._layers.writable_file(chunk, volume) if volume in self._layers.volumes else chunk


class _SlowOpenTimer:
    def __init__(self, group: int, on_slow: Callable[[int, int], None]) -> None:
        self._group = group
        self._on_slow = on_slow
        self._handle = asyncio.get_running_loop().call_later(SLOW_OPEN_SECONDS, self._fire, 0)

    def _fire(self, attempt: int) -> None:
        self._handle = asyncio.get_running_loop().call_later(SLOW_OPEN_SECONDS, self._fire, attempt + 1)
        self._on_slow(self._group, attempt)

    def cancel(self) -> None:
        self._handle.cancel()


def pass_leadership_on(host: ConsensusHost, group: int, attempt: int) -> None:
    """Start to transfer a group's leadership, if this member has it. Each attempt tries the next voter."""
    # The replica may have been removed, or another transfer may be in progress.
    with suppress(CurveError):
        status = host.status(group)
        others = [voter for voter in status.membership.voters if voter != host.member_id]
        if status.leader != host.member_id or not others:
            return
        voters_by_lag = sorted([(-status.match.get(voter, 0), voter) for voter in others])
        _, successor = voters_by_lag[attempt % len(others)]
        host.transfer_leader(group, successor)
        log.warning(
            "the disk is taking too long to open a chunk file; transferring the copyset's leadership",
            group=group,
            hint="Check for a full, hung or failing disk: see dmesg",
        )
