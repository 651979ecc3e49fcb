"""Send and receive the Raft snapshot of a copyset: its `meta` file and the written blocks of its chunks.

The sender streams pieces of at most 1 MiB while writes continue. `meta` describes the snapshot's log index, but chunk
contents may be newer. The receiver replays the log from index + 1, which rewrites every block that changed in the
meantime and deletes every chunk that was removed.

A Raft snapshot is for a member that cannot catch up from the log, and is unrelated to the snapshots of a volume. `meta`
is the checkpoint file, which lists the chunks and holds all other replicated state. A chunk file begins with its
*head*, a header page and a table with the checksum of each block. A *layer* is a sparse file with the blocks that were
written after a volume's snapshot, and is sent like a chunk.

A *bad* block is corrupt or absent on a replica. A *missing* chunk has no file there. The *pool* is the disk's stock of
preallocated chunk files, and *deferred writes* are committed writes that wait in memory because the disk is full. A
full replica may *drop* such writes once its peers have the data, which leaves the blocks bad or the chunk missing.

Incremental snapshots. A receiver with an older state keeps its files for the chunks that have not changed since. Each
other chunk arrives in a new file from the pool, so the transfer needs free files only for those. Chunks that are
missing or bad on the receiver are always sent. A *partial* chunk arrives as its head and only the changed blocks, and
the receiver copies the other blocks from its old file. The *delta* file lists the unchanged and the partial chunks.

A full receiver. If the pool runs out, chunks that have already arrived replace their old files early, which frees
those. Until the snapshot completes, the replica then has its old state mixed with newer effects, as after a crash, and
either the log or another snapshot can complete it. Chunks that the receiver had dropped for lack of space may stay
missing, because otherwise it could never rejoin.

Bad blocks on the sender. Blocks that the sender dropped for lack of space are fetched from its peers, which may include
the receiver, so a good copy is never replaced by a missing one. The sender also repairs blocks that fail verification.
If no peer can help, the receiver takes such a block from its old file, provided that it matches the checksum.

Commit. The receiver fills `<group>.incoming` and, once everything is durable, commits by renaming it to
`<group>.ready`. At startup, a `ready` directory is installed and an `incoming` one is recycled (see
`replica_server.snapshot_install`).
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from crc32c import crc32c

from curve_storage.block.chunkserver.copyset import change_index, checkpoint, raft_snapshot_delta
from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.chunk_directory import (
    PREFIX,
    PREFIXES,
    chunk_file_name,
    parse_chunk_file_name,
)
from curve_storage.block.chunkserver.copyset.deferred_writes import DeferredWrites
from curve_storage.block.chunkserver.copyset.raft_snapshot_delta import ReceiverState, SnapshotDelta
from curve_storage.block.chunkserver.copyset.raft_snapshot_merge import ChunkMerger
from curve_storage.block.chunkserver.copyset.state_machine import Copyset, PeerReplicas
from curve_storage.block.chunkserver.disk.block_bitmap import extents
from curve_storage.block.chunkserver.disk.chunk_file import (
    BLOCKS,
    DATA_START,
    FILE_SIZE,
    HEADER_SIZE,
    ChunkFile,
    FileHandle,
    head_from_checksums,
    prefetch_head,
    write_all,
)
from curve_storage.block.chunkserver.disk.crc_combine import combine_checksums
from curve_storage.consensus.api import Buffer, SnapshotPiece
from curve_storage.errors import Aborted, Corruption, InvalidArgument, NewerVersion, NoSpace, Unavailable
from curve_storage.replica_server.disk.errors import data_lost, disk_failed
from curve_storage.replica_server.snapshot_install import INCOMING, UNCHANGED, complete, make_ready, retry_until_space
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, MiB

_MAX_RUN_BLOCKS = MiB // BLOCK_SIZE
_BLANK_PAGE = bytes(HEADER_SIZE)

_REPAIR_TIMEOUT = 10.0
"""Seconds that the sender of a Raft snapshot spends on repairing corrupt blocks of a chunk from its peers.

It is limited because the receiver times out when idle.
"""
MAX_OPEN_LAYERS = 512
"""The most received layer files that are open at a time."""
_CLEANING_TIMEOUT = 5.0
"""Seconds that a snapshot receiver on a full disk waits for the chunk files it has freed to become reusable."""
_POLL_INTERVAL = 0.05


class CopysetSource:
    """Streams a copyset's Raft snapshot to another replica. It implements `consensus.api.SnapshotSource`.

    It sends the checkpoint file, then the list of omitted data if the snapshot is incremental, then each chunk under
    the name of its file.
    """

    def __init__(self, copyset: Copyset, meta: CopysetMeta) -> None:
        self.index = meta.index
        self._copyset = copyset
        self._meta = meta
        # Two records keep the snapshot incremental. `_changes` tells which chunks to send. It is a frozen copy of the
        # log index of each chunk's last change.
        self._changes = copyset.changes.copy()
        copyset.changes.on_snapshot_started(copyset.applied)
        # `_recent` tells which blocks of those chunks to send. It is the copyset's own record, shared by all transfers,
        # and continues to grow.
        self._recent = copyset.changes.recent
        # The chunks of which only the changed blocks are sent.
        self._partial_chunks: frozenset[int] = frozenset()
        self._receiver: ReceiverState | None = None
        self._closed = False
        self._peer_unavailable = False
        """Set once a peer has failed to respond to a repair, so that later bad blocks do not wait for it again."""

    def exclude_existing(self, held: bytes) -> None:
        """Make the snapshot incremental, given the receiver's encoded `ReceiverState`."""
        self._receiver = raft_snapshot_delta.decode_receiver_state(held)

    async def pieces(self) -> AsyncIterator[SnapshotPiece]:
        missing_chunks = set(self._meta.missing_chunks)
        # `meta` lists the data that this replica lacks. The transfer fetches that data from peers, so the lists do not
        # apply to the receiver.
        #
        # An incomplete chunk may still arrive with bad blocks. Its entry stays, so that the receiver repairs it. The 0
        # and the empty bitmap say that nothing is known about those blocks, so they count as corrupted.
        incomplete_chunks = [(chunk_id, 0, b"") for chunk_id, _, _ in self._meta.incomplete_chunks]
        # A missing chunk becomes an ordinary one. `since` and `owners` have one item per missing chunk, so they go too.
        chunks = sorted({*self._meta.chunks, *missing_chunks})
        meta = replace(
            self._meta, chunks=chunks, missing_chunks=[], since=[], owners=[], incomplete_chunks=incomplete_chunks
        )
        encoded = checkpoint.encode(meta)
        for offset in range(0, len(encoded), MiB):
            yield SnapshotPiece(checkpoint.FILE, offset, encoded[offset : offset + MiB])
        unchanged: set[int] = set()
        if self._receiver is not None:
            unchanged = self._changes.unchanged(chunks, self._receiver.index) - self._receiver.lacking
            # Of a changed chunk that the receiver has intact, the changed blocks are enough, if they are known.
            if self._recent is not None and self._recent.covers(self._receiver.index):
                self._partial_chunks = frozenset(chunks) - unchanged - self._receiver.lacking
            # The receiver stores this record of when each chunk changed, to send incremental snapshots itself later.
            changes = self._changes.encode(meta.group, meta.index, meta.term)
            encoded = SnapshotDelta(frozenset(unchanged), self._partial_chunks, changes).encode()
            for offset in range(0, len(encoded), MiB):
                yield SnapshotPiece(raft_snapshot_delta.FILE, offset, encoded[offset : offset + MiB])
        for chunk_id in meta.chunks:
            if chunk_id in unchanged:
                continue
            chunk = self._copyset.chunks.get(chunk_id)
            name = chunk_file_name(chunk_id)
            if chunk is None and chunk_id in self._copyset.chunks.missing_chunks:
                async for piece in self._pieces_from_peers(name, chunk_id):
                    yield piece
                continue
            if chunk is not None and chunk.bad:
                # The receiver may hold one of the few copies of a dropped block, which this snapshot would replace with
                # a bad one. It therefore fails if no peer answers. Other bad blocks get only a brief attempt.
                dropped = self._copyset.chunks.blocks_held_by_peers(chunk)
                await self._repair_blocks(chunk_id, dropped)
                # With deferred writes, the bad blocks are merely outdated, and `meta` carries their new contents.
                if chunk_id not in self._copyset.deferred:
                    await self._try_repair(chunk_id, sorted(chunk.bad.difference(dropped)))
                # The chunk may have been deleted during the repairs.
                chunk = self._copyset.chunks.get(chunk_id)
            if chunk is None:
                # The chunk was deleted or emptied after the snapshot's index. Send a blank file, which the receiver's
                # replay of the log deletes in the same way.
                yield SnapshotPiece(name, 0, _BLANK_PAGE)
                continue
            # A run is a range of written blocks. Nothing is awaited between listing the runs and encoding the head, so
            # the runs cover every block to which the head gives a checksum, even if it is discarded in the meantime.
            runs = chunk.written_runs(_MAX_RUN_BLOCKS)
            yield SnapshotPiece(name, 0, chunk.encode_head())
            async for piece in self._data_pieces(name, chunk, runs):
                yield piece

    def _peers(self) -> PeerReplicas:
        peers = self._copyset.context.peers
        if peers is None:
            raise Unavailable(
                "cannot send a Raft snapshot yet: this replica lacks data, and its connections to peers are not ready",
                where=self._copyset.path.name,
            )
        return peers

    async def _pieces_from_peers(self, name: str, chunk_id: int) -> AsyncIterator[SnapshotPiece]:
        """Yield the pieces of a chunk that has no local file, fetching them from peers.

        Unresponsive peers are not waited for. Such a peer may be the failed replica that this snapshot replaces, or the
        receiver itself, which has no better data.

        Raises:
            Unavailable: No peer that has the data can be reached.
        """
        peers = self._peers()
        table = list[int]()
        lost = set[int]()
        for first in range(0, BLOCKS, _MAX_RUN_BLOCKS):
            entries: Sequence[int]
            try:
                entries, data = await peers.fetch(self._copyset, chunk_id, first, _MAX_RUN_BLOCKS, wait_for_peers=False)
            except Corruption:
                entries, data = await self._fetch_individually(chunk_id, first, lost)
            table += entries
            # Send only written blocks, so that a layer file stays sparse.
            for offset, length in extents(sum(1 << block for block, entry in enumerate(entries) if entry)):
                yield SnapshotPiece(name, DATA_START + first * BLOCK_SIZE + offset, data[offset : offset + length])
        # The head comes last here, because the checksums are known only now.
        owner = self._copyset.owner(chunk_id)
        yield SnapshotPiece(name, 0, head_from_checksums(self._copyset.group, chunk_id, owner, table, lost))

    async def _fetch_individually(self, chunk_id: int, first: int, lost: set[int]) -> tuple[list[int], bytearray]:
        """Fetch 1 MiB of a chunk from peers one block at a time, starting at block `first`. Return checksums and data.

        Blocks that no peer has are added to `lost`.
        """
        peers = self._peers()
        entries = [0] * _MAX_RUN_BLOCKS
        data = bytearray(_MAX_RUN_BLOCKS * BLOCK_SIZE)
        for block in range(_MAX_RUN_BLOCKS):
            try:
                (entries[block],), found = await peers.fetch(
                    self._copyset, chunk_id, first + block, 1, wait_for_peers=False
                )
                data[block * BLOCK_SIZE : (block + 1) * BLOCK_SIZE] = found
            except Corruption:
                lost.add(first + block)
        return entries, data

    async def _repair_blocks(self, chunk_id: int, blocks: list[int]) -> None:
        """Repair the given blocks from peers, skipping those that no peer has."""
        if not blocks:
            return
        peers = self._peers()
        try:
            await peers.repair(self._copyset, chunk_id, blocks, wait_for_peers=False)
        except Corruption:
            for block in blocks:
                # No peer has a good copy of this block.
                with suppress(Corruption):
                    await peers.repair(self._copyset, chunk_id, [block], wait_for_peers=False)

    async def _try_repair(self, chunk_id: int, blocks: list[int]) -> None:
        """Try to repair a chunk's corrupt blocks from peers before sending them in a Raft snapshot.

        The attempt has a short timeout, because the group's quorum may depend on the receiver.
        """
        if not self._peer_unavailable:
            try:
                await asyncio.wait_for(self._repair_blocks(chunk_id, blocks), _REPAIR_TIMEOUT)
            except (Unavailable, TimeoutError):
                self._peer_unavailable = True

    async def _data_pieces(
        self, name: str, chunk: ChunkFile, runs: list[tuple[int, int]]
    ) -> AsyncIterator[SnapshotPiece]:
        """Yield the data of a chunk's (first block, count) runs, trying to repair blocks that fail verification."""
        loop = asyncio.get_running_loop()
        for first, count in self._runs_to_send(chunk, runs):
            if self._closed:
                raise Aborted(
                    "cannot send the remaining chunks: the Raft snapshot was closed",
                    where=self._copyset.path.name,
                    todo="Start it again",
                )
            offset, length = first * BLOCK_SIZE, count * BLOCK_SIZE
            data = chunk.read_cached(offset, length)
            if data is None:
                data = await loop.run_in_executor(self._copyset.context.io, chunk.read_blocking, offset, length)
            if bad := chunk.verify(offset, data):
                await self._try_repair(chunk.id, bad)
                data = await loop.run_in_executor(self._copyset.context.io, chunk.read_blocking, offset, length)
            yield SnapshotPiece(name, DATA_START + offset, data)

    def _runs_to_send(self, chunk: ChunkFile, runs: list[tuple[int, int]]) -> Iterator[tuple[int, int]]:
        """Yield the (first block, count) runs of a chunk that the snapshot's receiver needs: all, or only changed ones.

        Each run is evaluated just before it is sent, so that it includes the latest writes.
        """
        for first, count in runs:
            recent = self._copyset.changes.recent
            receiver = self._receiver
            # `recent` is another object, or None, if this replica has reloaded its state since the transfer began.
            # Sending too much is always safe.
            if chunk.id not in self._partial_chunks or receiver is None or recent is None or recent is not self._recent:
                yield first, count
            elif recent.covers(receiver.index):
                yield from recent.changed_runs(chunk.id, receiver.index, first, count)
            else:
                # Each transfer starts a new interval in `recent`, which keeps only the last few. Later transfers have
                # pushed out the interval with the receiver's index.
                yield first, count

    def close(self) -> None:
        # The receiver may need another snapshot soon, so the copyset records changed blocks for some more checkpoints.
        # `idle_checkpoints` counts those from the end of this transfer.
        if not self._closed and self._recent is not None:
            self._recent.active_snapshots -= 1
            self._recent.idle_checkpoints = 0
        self._closed = True


class CopysetSink:
    """The receiving side of a Raft snapshot. It implements `consensus.api.SnapshotSink`.

    The replica keeps running during the transfer, and may still receive and apply log entries, for example from a new
    leader. `_check_not_overtaken` and `_overwritten` detect the cases in which that invalidates the snapshot.
    """

    def __init__(self, copyset: Copyset) -> None:
        self._copyset = copyset
        self._pool = copyset.context.pool
        self._path = copyset.path.with_name(copyset.path.name + INCOMING)
        # Remove the directory of an earlier, unfinished transfer. Its chunk files return to the pool.
        self._pool.released.discard(self._path)
        self._path.mkdir(parents=True)
        # The files that precede the chunks. They are collected in memory, and used or written by `commit`.
        self._small_files = {checkpoint.FILE: bytearray(), raft_snapshot_delta.FILE: bytearray()}
        self._handles: dict[str, FileHandle] = {}
        self._closed_layers: set[str] = set()
        """The names of the received layer files that have been synced and closed."""
        self._head = bytearray(DATA_START)
        """The header page and the checksum table of the chunk that is being received."""
        self._merger: ChunkMerger | None = None
        """Copies the unchanged blocks from the old file if only the changed blocks of the current chunk are sent."""
        self._partial_chunks: frozenset[int] | None = None
        self._replaced_early: dict[int, int] = {}
        """The received chunks that have replaced their old files before the snapshot's commit, to free disk space.

        Each maps to the log index that this replica had applied at that time.
        """
        self._old_files: list[Path] = []
        """The former files of the chunks in `_replaced_early`. They are recycled once the replacement is durable."""
        self._skipped: set[int] = set()
        """The chunks that had no file on this replica and are not stored now either, because there is no space."""
        self._aborted = False
        # The snapshot's log index, which is known once the first piece of a chunk has arrived.
        self._index = 0
        self._sender_deferred = DeferredWrites()
        """The committed writes for which the sender had no disk space.

        The chunk files that arrive do not include them.
        """
        self.held = ReceiverState(copyset.applied, frozenset(self._lacking())).encode()
        """What this replica has already. The sender gets it in `exclude_existing`."""

    def _lacking(self) -> set[int]:
        """Return the chunks of which this replica has no complete, current file."""
        chunks = self._copyset.chunks
        return {*chunks.missing_chunks, *chunks.with_bad_blocks(), *self._copyset.deferred.chunks()}

    async def piece(self, piece: SnapshotPiece) -> None:
        """Store one piece of the snapshot.

        Raises:
            NoSpace: The pool has no file for the chunk.
            InvalidArgument: The piece is malformed or out of order.
            NewerVersion: The snapshot has an unknown format.
            Aborted: The snapshot was aborted or must be restarted.
        """
        self._check_not_aborted()
        text = self._small_files.get(piece.name)
        if text is not None:
            if piece.offset != len(text):
                raise self._unexpected_piece_error(piece)
            text += piece.data
            return
        if not piece.name.startswith(PREFIXES) or "/" in piece.name or piece.offset + len(piece.data) > FILE_SIZE:
            raise self._unexpected_piece_error(piece)
        path = self._path / piece.name
        handle = self._handles.get(piece.name)
        if handle is None:
            # This is the first piece of a file, or any piece of a skipped one. Files arrive one after another, so the
            # previous one is complete, and a file that was closed must not reappear.
            self._check_format(piece)
            await self._finish_chunk()
            if _parse_chunk_id(piece.name) in self._replaced_early or piece.name in self._closed_layers:
                raise self._unexpected_piece_error(piece)
            if _parse_chunk_id(piece.name) in self._skipped:
                return
            try:
                await self._close_layers()
                if not await self._take_file(path):
                    return
                handle = self._handles[piece.name] = FileHandle(path)
            except OSError as error:
                # The error may come from a sync. A retry would succeed although the pages were lost, so abort the
                # snapshot.
                self.abort()
                raise disk_failed(error, path) from error
            self._head[:] = bytes(DATA_START)
            if _parse_chunk_id(piece.name) in self._load_partial_chunks():
                self._merger = ChunkMerger(
                    self._copyset, _parse_chunk_id(piece.name), handle, self._head, self._check_not_overtaken
                )
        data: Buffer = piece.data
        if piece.offset >= DATA_START:
            data = await self._verify_piece(piece)
            if self._merger is not None:
                self._merger.mark_received(piece.offset, len(data))
        elif piece.offset + len(data) <= DATA_START:
            self._head[piece.offset : piece.offset + len(data)] = data
        loop = asyncio.get_running_loop()
        try:
            await loop.run_in_executor(self._copyset.context.io, write_all, handle, data, piece.offset)
        except OSError as error:
            raise disk_failed(error, path) from error

    async def _close_layers(self) -> None:
        """Sync and close the received layer files if many are open. Raises OSError.

        Every chunk can have a layer for each snapshot, so a copyset may have more of them than a process can open.
        """
        # PREFIX is the prefix of ordinary chunk files.
        layers = {name: handle for name, handle in self._handles.items() if not name.startswith(PREFIX)}
        if len(layers) >= MAX_OPEN_LAYERS:
            for name, handle in layers.items():
                await asyncio.get_running_loop().run_in_executor(self._copyset.context.io, os.fsync, handle.fd)
                self._check_not_aborted()
                del self._handles[name]
                self._closed_layers.add(name)

    def _load_partial_chunks(self) -> frozenset[int]:
        """Return the chunks of which an incremental snapshot sends only the changed blocks.

        Raises:
            Corruption: The sender's list of omitted data is malformed.
        """
        if self._partial_chunks is None:
            text = bytes(self._small_files[raft_snapshot_delta.FILE])
            self._partial_chunks = (
                raft_snapshot_delta.decode_delta(text, where=self._path.name).partial if text else frozenset()
            )
        return self._partial_chunks

    async def _finish_chunk(self) -> None:
        """Complete the last chunk received in an incremental snapshot with the unchanged blocks from its old file.

        Raises:
            Aborted, DiskFailed: The merge failed. It fails again if the sender repeats the next piece.
        """
        if self._merger is not None:
            await self._merger.fill()
            self._merger = None

    async def _verify_piece(self, piece: SnapshotPiece) -> Buffer:
        """Return a snapshot piece's data, with blocks that fail their checksum taken from the local file.

        A local block is used only if it matches the sender's checksum. A block that differs from the checksum table
        that was sent before it is either corrupt on the sender or was rewritten since. In the second case, the log
        brings the new contents anyway.
        """
        start = piece.offset - DATA_START
        data = memoryview(piece.data)
        if (start | len(data)) % BLOCK_SIZE:
            # The piece is not aligned to blocks, so it cannot be verified.
            return data
        first = start // BLOCK_SIZE
        table = memoryview(self._head)[HEADER_SIZE:].cast("I")[first : first + len(data) // BLOCK_SIZE]
        if combine_checksums(table) == crc32c(data):
            return data
        wrong = [block for block, entry in enumerate(table) if entry and not _matches(data, block, entry)]
        if not wrong:
            return data
        io = self._copyset.context.io
        chunk_id = _parse_chunk_id(piece.name)
        await self._copyset.chunks.prefetch(chunk_id, io)
        old_file = self._copyset.chunks.get(chunk_id)
        if old_file is None:
            return data
        old = memoryview(await asyncio.get_running_loop().run_in_executor(io, old_file.read_blocking, start, len(data)))
        repaired = bytearray(data)
        for block in wrong:
            if _matches(old, block, table[block]):
                place = slice(block * BLOCK_SIZE, (block + 1) * BLOCK_SIZE)
                repaired[place] = old[place]
        return repaired

    def _check_format(self, piece: SnapshotPiece) -> None:
        """Raise NewerVersion if the snapshot has an unknown format, before gigabytes of it are transferred."""
        text = self._small_files[checkpoint.FILE]
        if not self._index and text:
            meta = checkpoint.decode(bytes(text), where=f"snapshot for {self._copyset.path.name}")
            self._index = meta.index
            self._sender_deferred.restore(meta.deferred)
        if parse_chunk_file_name(piece.name) is None:
            raise NewerVersion(
                f"the snapshot has a file {piece.name!r}, which is not known to this version",
                where=self._copyset.path.name,
                todo="Run a newer chunkserver here",
            )

    async def _take_file(self, path: Path) -> bool:
        """Move a blank file from the pool to `path` for an incoming chunk, freeing old files if the pool is empty.

        If the pool is empty, the chunks that have arrived replace their old files, and the pool starts to clean those.
        If that yields no file, the outcome depends on what this replica has of the incoming chunk:

        - It has an old file: allocate a file beyond the pool's size, or else raise NoSpace.
        - It exists, but is missing: skip it and return False. It stays missing, and is fetched later.
        - It is new to this replica: raise NoSpace.

        Raises:
            NoSpace: The pool is empty and this snapshot cannot free any file.
            Aborted: The snapshot was aborted.
        """
        # This is positive while files that this call has freed may still arrive. The loop gives up only after that.
        wait_seconds = 0.0
        chunk_id = _parse_chunk_id(path.name)
        chunks = self._copyset.chunks
        while True:
            self._check_not_aborted()
            try:
                self._pool.take(path)
                return True
            except NoSpace:
                if await self._replace_early():
                    wait_seconds = _CLEANING_TIMEOUT
                expects_free_file = wait_seconds > 0 and self._pool.is_recycling
                if not chunks.lacks_file(chunk_id) and not expects_free_file:
                    with suppress(NoSpace):
                        # The excess is temporary, because this file will replace the old one. It is therefore enough if
                        # 1/4 of the space for checkpoints stays free, instead of the usual 1/2.
                        self._pool.take_or_allocate(path, share=4)
                        return True
                if wait_seconds <= 0 and chunk_id in chunks.missing_chunks:
                    self._skipped.add(chunk_id)
                    return False
                if wait_seconds <= 0:
                    raise
            wait_seconds -= _POLL_INTERVAL
            await asyncio.sleep(_POLL_INTERVAL)

    async def _replace_early(self) -> bool:
        """Free disk space during a snapshot transfer by replacing old chunk files with those already received.

        Return whether any were replaced. A new file is synced before it takes the old one's name, and the directory
        before the old file is reused, so that a crash leaves one complete file or the other.
        """
        copyset = self._copyset
        replaced_before = len(self._replaced_early)
        loop = asyncio.get_running_loop()
        for name, handle in list(self._handles.items()):
            chunk_id = _parse_chunk_id(name)
            if self._can_replace_early(chunk_id) and await self._apply_sender_deferred(chunk_id, self._path / name):
                await loop.run_in_executor(copyset.context.io, os.fsync, handle.fd)
                self._check_not_aborted()
                self._check_not_overtaken()
                # Check again, because log entries may have been appended or applied during the sync.
                if not self._can_replace_early(chunk_id):
                    continue
                del self._handles[name]
                self._old_files.append(copyset.chunks.replace_file(chunk_id, self._path / name, self._index))
                self._replaced_early[chunk_id] = copyset.applied
                # Leave a marker for `_overwritten`. If 100 entries have been applied, the chunk's last change is set to
                # 100. Should entry 101 write to the chunk, the record becomes 101 and no longer matches.
                copyset.changes.record(chunk_id, copyset.applied, 0, CHUNK_SIZE)
        if self._old_files:
            await loop.run_in_executor(copyset.context.io, fsync_directory, copyset.path)
            self._check_not_aborted()
            self._recycle_old_files()
        return len(self._replaced_early) > replaced_before

    async def _apply_sender_deferred(self, chunk_id: int, path: Path) -> bool:
        """Write into a received chunk file the committed changes for which the sender had no disk space.

        Return False if there is no space here either. This must happen before the file replaces the old one ahead of
        the commit: the old file may contain these changes, and the snapshot may never complete.
        """
        if chunk_id in self._sender_deferred:
            await asyncio.get_running_loop().run_in_executor(self._copyset.context.io, prefetch_head, path)
            self._check_not_aborted()
            return self._sender_deferred.write_to_file(path, self._copyset.group, chunk_id)
        return True

    def _recycle_old_files(self) -> None:
        """Return the chunk files that received ones have replaced to the pool. Sync their directory first.

        May raise OSError.
        """
        while self._old_files:
            self._pool.recycle(self._old_files.pop())

    def _can_replace_early(self, chunk_id: int) -> bool:
        """Return whether a received chunk may replace its old local file before the whole snapshot is committed.

        It may not if the chunk has local deferred writes, which are older than the received data and would overwrite
        it. Nor may it if the old file is *held*: a large write can be stored in its chunk file instead of in the log,
        and the file then has this replica's only copy of that entry's data. Without an old file, nothing is freed.
        """
        chunks = self._copyset.chunks
        return not (chunk_id in self._copyset.deferred or chunk_id in chunks.held or chunks.lacks_file(chunk_id))

    def _overwritten(self) -> set[int]:
        """Return the chunks installed ahead of the snapshot's commit that older log entries then overwrote.

        Such an entry has put old data into a newer file. The replay after the commit would not correct that, because it
        begins after the snapshot's index.
        """
        return {
            each for each, applied in self._replaced_early.items() if self._copyset.changes.last.get(each) != applied
        }

    def _unexpected_piece_error(self, piece: SnapshotPiece) -> InvalidArgument:
        return InvalidArgument(
            f"unexpected piece {piece.name!r} at {piece.offset}", where=self._path.name, todo="Send the snapshot again"
        )

    async def commit(self, index: int) -> None:
        """Make the received snapshot durable, replace the replica's directory with it, and load it."""
        self._check_not_aborted()
        await self._finish_chunk()
        copyset = self._copyset
        where = f"snapshot for {copyset.path.name}"
        meta = checkpoint.decode(bytes(self._small_files[checkpoint.FILE]), where=where)
        if meta.group != copyset.group or meta.index != index:
            raise InvalidArgument(
                f"the snapshot is for group {meta.group} at index {meta.index}, but group {copyset.group} at index "
                f"{index} was expected",
                where=copyset.path.name,
                todo="Send the snapshot again",
            )
        files: dict[str, bytes] = {}
        # These chunks keep the file that they have in the replica's directory now.
        kept = set(self._replaced_early)
        if sent := bytes(self._small_files[raft_snapshot_delta.FILE]):
            delta = raft_snapshot_delta.decode_delta(sent, where=where)
            kept |= delta.unchanged & {*copyset.chunks.with_files()}
            # An unchanged chunk without a local file was emptied by discards on both replicas.
            meta.chunks = [chunk_id for chunk_id in meta.chunks if chunk_id in kept or chunk_id not in delta.unchanged]
            # Bad blocks of the sender do not matter in a chunk of which this replica keeps its own intact file.
            meta.incomplete_chunks = [each for each in meta.incomplete_chunks if each[0] not in delta.unchanged]
            files[change_index.FILE] = delta.changes
        # The skipped chunks become missing ones, which any peer that has reached the snapshot's index can supply.
        meta.chunks = [chunk_id for chunk_id in meta.chunks if chunk_id not in self._skipped]
        meta.missing_chunks = sorted(self._skipped)
        meta.since = [index] * len(self._skipped)
        meta.owners = [copyset.owner(chunk_id) for chunk_id in meta.missing_chunks]
        if kept:
            # `complete` takes the files in this list over from the old directory.
            files[UNCHANGED] = "\n".join(map(chunk_file_name, sorted(kept))).encode()
            # The files that are kept become part of the new state, so they must be durable.
            await copyset.checkpoint()
        files[checkpoint.FILE] = checkpoint.encode(meta)
        io = copyset.context.io
        loop = asyncio.get_running_loop()
        async with copyset.checkpoint_lock:
            copyset.chunks.check_not_removed()
            # The sender will not send the kept chunks, so they must still be intact here.
            if bad := kept & self._lacking():
                raise Aborted(
                    f"cannot install the Raft snapshot: it reuses {len(bad)} local chunks that have gone bad",
                    where=copyset.path.name,
                    todo="The snapshot is retried automatically",
                )
            if old_writes := self._overwritten():
                raise Aborted(
                    f"cannot install the Raft snapshot: {len(old_writes)} received chunks were written to by older "
                    "log entries",
                    where=copyset.path.name,
                    todo="The snapshot is retried automatically",
                )
            try:
                handles = list(self._handles.values())
                await loop.run_in_executor(io, make_ready, copyset.path, handles, files)
                # Also sync the blocks that were repaired since the checkpoint.
                await copyset.save_chunks()
                # Block access to the files until the new state is loaded.
                copyset.chunks.remove()
                # `complete` puts the `ready` directory in place of the replica's, and returns the replaced one, if any.
                old = await retry_until_space(copyset.path, lambda: loop.run_in_executor(io, complete, copyset.path))
                copyset.load()
                if old is not None:
                    await retry_until_space(copyset.path, lambda: self._discard(old))
            except OSError as error:
                # If the `incoming` directory is gone, `make_ready` has committed the snapshot, and the old replica must
                # not continue. The next startup completes the installation.
                raise (disk_failed if self._path.exists() else data_lost)(error, self._path) from error

    async def _discard(self, old: Path) -> None:
        self._pool.released.discard(old)

    def _check_not_aborted(self) -> None:
        """Raise Aborted if this snapshot was aborted, since a new one may already be using the same directory."""
        if self._aborted:
            raise Aborted("the Raft snapshot was aborted", where=self._path.name, todo="Send the snapshot again")

    def _check_not_overtaken(self) -> None:
        """Raise Aborted if the replica has applied entries beyond the snapshot's index.

        A new leader with a longer log may have sent the missing entries. The local chunks are then newer than the
        incoming ones.
        """
        if self._copyset.applied > self._index:
            raise Aborted(
                "the Raft snapshot is obsolete: log replication has overtaken it",
                where=self._path.name,
                todo="No action is required",
            )

    def abort(self) -> None:
        if self._aborted:
            return
        self._aborted = True
        self._handles.clear()
        if self._old_files:
            fsync_directory(self._copyset.path)
            self._recycle_old_files()
        self._pool.released.discard(self._path)


def _parse_chunk_id(name: str) -> int:
    """Return the chunk ID in a chunk file's name."""
    return int(name[len(PREFIX) :], 16)


def _matches(data: memoryview, block: int, entry: int) -> bool:
    """Return whether a block of `data` has the checksum `entry`. A checksum of 0 is stored as 1."""
    return (crc32c(data[block * BLOCK_SIZE : (block + 1) * BLOCK_SIZE]) or 1) == entry
