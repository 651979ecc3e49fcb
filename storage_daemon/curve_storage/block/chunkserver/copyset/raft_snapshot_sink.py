"""Receive the Raft snapshot of a copyset: a copy of another replica, because this one cannot catch up from the log.

It is unrelated to the snapshots of a volume. These files arrive in order, in pieces:

1. The checkpoint file, `meta`, which lists the chunks and holds all other replicated state.
2. The *delta*, if the snapshot is incremental. It lists the *unchanged* chunks, which keep their local files, and the
   *partial* ones, which arrive with only their changed blocks. Their other blocks are copied from the old files.
3. Each chunk file: its *head*, a header page and a table with the checksum of each block, and its written blocks.

The chunk files are collected in the directory `<group>.incoming`. Once everything is durable, renaming it to
`<group>.ready` commits the snapshot, and that directory then takes the place of the replica's. After a crash, the
startup installs a `ready` directory and discards an `incoming` one.

If the disk is full, `ReceiverSpace` may *replace* a chunk's old file *early*, before the commit, or *skip* a chunk of
which this replica had no file anyway. A skipped chunk stays *missing*, and is fetched from a peer later.

A *deferred* write is committed, but is in no chunk file yet, because the disk had no space for it.
"""

import asyncio
from contextlib import suppress
from pathlib import Path

from crc32c import crc32c

from curve_storage.block.chunkserver.copyset import change_index, checkpoint, raft_snapshot_delta
from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.chunk_directory import (
    PREFIXES,
    chunk_file_name,
    parse_chunk_file_name,
)
from curve_storage.block.chunkserver.copyset.raft_snapshot_delta import ReceiverState
from curve_storage.block.chunkserver.copyset.raft_snapshot_incoming import IncomingDirectory, chunk_id_of
from curve_storage.block.chunkserver.copyset.raft_snapshot_merge import ChunkMerger, keep_local_blocks, read_local
from curve_storage.block.chunkserver.copyset.raft_snapshot_space import ReceiverSpace
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.chunk_file import (
    DATA_START,
    FILE_SIZE,
    HEADER_SIZE,
    FileHandle,
    write_all,
)
from curve_storage.block.chunkserver.disk.crc_combine import combine_checksums
from curve_storage.consensus.api import Buffer, SnapshotPiece
from curve_storage.errors import Aborted, Corruption, InvalidArgument, NewerVersion
from curve_storage.replica_server.disk.errors import data_lost, disk_failed
from curve_storage.replica_server.snapshot_install import UNCHANGED, complete, make_ready, retry_until_space
from curve_storage.units import BLOCK_SIZE


class CopysetSink:
    """The receiving side of a Raft snapshot. It implements `consensus.api.SnapshotSink`."""

    def __init__(self, copyset: Copyset) -> None:
        self._copyset = copyset
        self._incoming = IncomingDirectory(copyset)
        self._space = ReceiverSpace(copyset, self._incoming)
        # The checkpoint file and the delta, which are collected in memory.
        self._small_files = {checkpoint.FILE: bytearray(), raft_snapshot_delta.FILE: bytearray()}
        self._partial_chunks: frozenset[int] | None = None
        # The head of the chunk that is being received.
        self._head = bytearray(DATA_START)
        # Copies the other blocks from the old file, if the chunk that is being received is partial.
        self._merger: ChunkMerger | None = None
        # The chunk that is being received, and those of its blocks that did not match their checksums.
        self._receiving: int | None = None
        self._corrupt: set[int] = set()
        self._held_index = copyset.applied
        # The chunks that have not changed since `_held_index`. Such a chunk is still sent if `_lacking` lists it.
        self._unchanged: set[int] = set()
        self.held = ReceiverState(copyset.applied, frozenset(self._lacking())).encode()
        """What this replica has already, from which the sender builds the delta."""

    def _lacking(self) -> set[int]:
        """Return the chunks of which this replica has no complete, current file."""
        chunks = self._copyset.chunks
        return {*chunks.missing_chunks, *chunks.with_bad_blocks(), *self._copyset.deferred.chunks()}

    # ---- Receiving

    async def piece(self, piece: SnapshotPiece) -> None:
        """Store one piece of the snapshot.

        Raises:
            NoSpace: There is no file for the chunk.
            InvalidArgument: The piece is malformed or out of order.
            NewerVersion: The snapshot has an unknown format.
            Aborted: The snapshot was aborted or must be restarted.
        """
        self._incoming.check_not_aborted()
        text = self._small_files.get(piece.name)
        if text is not None:
            if piece.offset != len(text):
                raise self._unexpected_piece_error(piece)
            text += piece.data
            return
        is_chunk_file = piece.name.startswith(PREFIXES) and "/" not in piece.name
        if not is_chunk_file or piece.offset + len(piece.data) > FILE_SIZE:
            raise self._unexpected_piece_error(piece)
        handle = self._incoming.handles.get(piece.name)
        if handle is None:
            handle = await self._begin_chunk(piece)
        if handle is not None:
            await self._write_piece(handle, piece)

    async def _begin_chunk(self, piece: SnapshotPiece) -> FileHandle | None:
        """Open a file for the chunk of which `piece` is the first. Return None for every piece of a skipped chunk."""
        incoming = self._incoming
        self._read_checkpoint_once()
        self._check_name_is_known(piece)
        # Files arrive one after another, so the previous one is complete, and a finished one must not reappear.
        await self._finish_chunk()
        chunk_id = chunk_id_of(piece.name)
        # These are the finished files that are no longer among the open `handles`.
        if chunk_id in self._space.replaced_early or piece.name in incoming.closed_layers:
            raise self._unexpected_piece_error(piece)
        if chunk_id in self._space.skipped:
            return None
        path = incoming.path / piece.name
        try:
            # A chunk can have a *layer* file for each snapshot of its volume, which may be too many to keep open.
            await incoming.close_layers_if_many()
            if not await self._space.take_file(path):
                return None
            handle = incoming.handles[piece.name] = FileHandle(path)
        except OSError as error:
            # The error may come from a sync. A retry would succeed although the pages were lost, so abort the snapshot.
            self.abort()
            raise disk_failed(error, path) from error
        self._head[:] = bytes(DATA_START)
        self._receiving = chunk_id
        self._corrupt = set()
        if chunk_id in self._load_partial_chunks():
            # The merger aborts if the log has meanwhile taken this replica, and its old file, past the snapshot.
            self._merger = ChunkMerger(self._copyset, chunk_id, handle, self._head, incoming.check_not_overtaken)
        return handle

    async def _write_piece(self, handle: FileHandle, piece: SnapshotPiece) -> None:
        """Write a piece to its chunk file. It has either blocks, or the head with which those are later verified."""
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
            raise disk_failed(error, self._incoming.path / piece.name) from error

    def _load_partial_chunks(self) -> frozenset[int]:
        """Return the chunks of which an incremental snapshot sends only the changed blocks.

        Raises:
            Corruption: The sender's list of omitted data is malformed.
        """
        if self._partial_chunks is None:
            text = bytes(self._small_files[raft_snapshot_delta.FILE])
            self._partial_chunks = (
                raft_snapshot_delta.decode_delta(text, where=self._incoming.path.name).partial if text else frozenset()
            )
        return self._partial_chunks

    async def _finish_chunk(self) -> None:
        """Complete the last chunk received in an incremental snapshot with the unchanged blocks of this replica.

        Raises:
            Aborted, DiskFailed, StoreReadOnly: The merge failed. It fails again if the sender repeats the next piece.
        """
        if self._merger is not None:
            await self._merger.fill()
            self._merger = None
        chunk_id = self._receiving
        if chunk_id is not None and chunk_id in self._unchanged:
            # The chunk was sent although it has not changed, so this replica's intact blocks of it are current. They
            # replace the blocks that are bad in the sender's copy.
            path = self._incoming.path / chunk_file_name(chunk_id)
            await keep_local_blocks(self._copyset, chunk_id, path, self._corrupt, self._incoming.check_not_aborted)
        self._receiving = None

    async def _verify_piece(self, piece: SnapshotPiece) -> Buffer:
        """Return a snapshot piece's data, with blocks that fail their checksum taken from this replica.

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
        # An entry of 0 means that the sender has no checksum for the block.
        wrong = [block for block, entry in enumerate(table) if entry and not _matches(data, block, entry)]
        if not wrong:
            return data
        return await self._repair_from_local_copy(piece, wrong, table)

    async def _repair_from_local_copy(self, piece: SnapshotPiece, wrong: list[int], table: memoryview) -> Buffer:
        """Return a piece's data, with each `wrong` block replaced by the local one if that has the checksum in `table`.

        Blocks are counted from the start of the piece. Those that stay wrong are added to `_corrupt`.
        """
        first = (piece.offset - DATA_START) // BLOCK_SIZE
        local, _bad = await read_local(self._copyset, chunk_id_of(piece.name), first, len(table))
        old = memoryview(local)
        repaired = bytearray(piece.data)
        for block in wrong:
            if _matches(old, block, table[block]):
                place = slice(block * BLOCK_SIZE, (block + 1) * BLOCK_SIZE)
                repaired[place] = old[place]
            else:
                self._corrupt.add(first + block)
        return repaired

    def _read_checkpoint_once(self) -> None:
        """Take the snapshot's log index, the sender's deferred writes and the unchanged chunks from the small files.

        If the checkpoint's format is unknown, this raises NewerVersion before gigabytes of chunks are transferred.
        """
        text = self._small_files[checkpoint.FILE]
        if not self._incoming.index and text:
            meta = checkpoint.decode(bytes(text), where=f"snapshot for {self._copyset.path.name}")
            self._incoming.index = meta.index
            self._space.sender_deferred.restore(meta.deferred)
            self._unchanged = self._find_unchanged(meta)

    def _find_unchanged(self, meta: CopysetMeta) -> set[int]:
        """Return the chunks that are known not to have changed between this replica's log index and the snapshot's."""
        where = self._incoming.path.name
        # A full snapshot has no delta, and a newer version may encode the changes differently.
        with suppress(Corruption):
            delta = raft_snapshot_delta.decode_delta(bytes(self._small_files[raft_snapshot_delta.FILE]), where=where)
            changes = change_index.decode(delta.changes, meta.group, meta.index, meta.term, where=where)
            return changes.unchanged(meta.chunks, self._held_index)
        return set()

    def _check_name_is_known(self, piece: SnapshotPiece) -> None:
        if parse_chunk_file_name(piece.name) is None:
            raise NewerVersion(
                f"the snapshot has a file {piece.name!r}, which is not known to this version",
                where=self._copyset.path.name,
                todo="Run a newer chunkserver here",
            )

    def _unexpected_piece_error(self, piece: SnapshotPiece) -> InvalidArgument:
        return InvalidArgument(
            f"unexpected piece {piece.name!r} at {piece.offset}",
            where=self._incoming.path.name,
            todo="Send the snapshot again",
        )

    # ---- Committing

    async def commit(self, index: int) -> None:
        """Make the received snapshot durable, replace the replica's directory with it, and load it."""
        self._incoming.check_not_aborted()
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
        # `meta` describes the sender's replica. Adapt it to the files that this replica will have.
        small_files: dict[str, bytes] = {}
        # The chunks whose file is in the replica's present directory, and not among the incoming ones.
        reused = set(self._space.replaced_early)
        if encoded_delta := bytes(self._small_files[raft_snapshot_delta.FILE]):
            delta = raft_snapshot_delta.decode_delta(encoded_delta, where=where)
            reused |= delta.unchanged & {*copyset.chunks.with_files()}
            # An unchanged chunk without a local file was emptied by discards on both replicas.
            meta.chunks = [chunk for chunk in meta.chunks if chunk in reused or chunk not in delta.unchanged]
            # Bad blocks of the sender do not matter in a chunk of which this replica keeps its own intact file.
            meta.incomplete_chunks = [each for each in meta.incomplete_chunks if each[0] not in delta.unchanged]
            small_files[change_index.FILE] = delta.changes
        self._list_skipped_as_missing(meta)
        if reused:
            # The installation moves the files in this list over. They become part of the new state, so they must be
            # durable.
            small_files[UNCHANGED] = "\n".join(map(chunk_file_name, sorted(reused))).encode()
            await copyset.checkpoint()
        small_files[checkpoint.FILE] = checkpoint.encode(meta)
        async with copyset.checkpoint_lock:
            copyset.chunks.check_not_removed()
            self._check_still_valid(reused)
            await self._install(small_files)

    def _list_skipped_as_missing(self, meta: CopysetMeta) -> None:
        """Record the skipped chunks as the missing ones.

        The sender's checkpoint lists no missing chunks, because the sender fetches those from its peers.
        """
        skipped = self._space.skipped
        meta.chunks = [chunk_id for chunk_id in meta.chunks if chunk_id not in skipped]
        meta.missing_chunks = sorted(skipped)
        # Any peer that has reached the snapshot's index can supply them.
        meta.since = [meta.index] * len(skipped)
        meta.owners = [self._copyset.owner(chunk_id) for chunk_id in meta.missing_chunks]

    def _check_still_valid(self, reused: set[int]) -> None:
        """Raise Aborted if a local file that becomes part of the snapshot was spoiled during the transfer."""
        if bad := reused & self._lacking():
            raise Aborted(
                f"cannot install the Raft snapshot: it reuses {len(bad)} local chunks that have gone bad",
                where=self._copyset.path.name,
                todo="The snapshot is retried automatically",
            )
        if overwritten := self._space.overwritten_chunks():
            raise Aborted(
                f"cannot install the Raft snapshot: {len(overwritten)} received chunks were written to by older "
                "log entries",
                where=self._copyset.path.name,
                todo="The snapshot is retried automatically",
            )

    async def _install(self, small_files: dict[str, bytes]) -> None:
        """Commit the incoming directory and switch the replica to it. The caller holds the checkpoint lock."""
        copyset = self._copyset
        incoming = self._incoming
        io = copyset.context.io
        loop = asyncio.get_running_loop()
        try:
            # This writes the small files, syncs everything, and renames the directory to `ready`.
            await loop.run_in_executor(io, make_ready, copyset.path, list(incoming.handles.values()), small_files)
            # Also sync the blocks of reused files that were repaired since the checkpoint.
            await copyset.save_chunks()
            # Block access to the files until the new state is loaded.
            copyset.chunks.remove()
            # `complete` puts the `ready` directory in place of the replica's, and returns the replaced one, if any.
            old = await retry_until_space(copyset.path, lambda: loop.run_in_executor(io, complete, copyset.path))
            copyset.load()
            if old is not None:
                await retry_until_space(copyset.path, lambda: self._discard(old))
        except OSError as error:
            if incoming.path.exists():
                raise disk_failed(error, incoming.path) from error
            # The snapshot is committed, so the old replica must not continue. The next startup installs it.
            raise data_lost(error, incoming.path) from error

    async def _discard(self, old: Path) -> None:
        self._copyset.context.pool.released.discard(old)

    def abort(self) -> None:
        if self._incoming.is_aborted:
            return
        self._incoming.is_aborted = True
        self._incoming.handles.clear()
        self._space.on_abort()
        self._incoming.discard()


def _matches(data: memoryview, block: int, entry: int) -> bool:
    """Return whether a block of `data` has the checksum `entry`. A checksum of 0 is stored as 1."""
    return (crc32c(data[block * BLOCK_SIZE : (block + 1) * BLOCK_SIZE]) or 1) == entry
