"""Carry out committed writes, discards and deletions in the chunk files of one replica.

Nothing here decides whether a command is allowed, and nothing may fail for lack of space, because the command is
already committed. Everything goes only to the page cache, until a *checkpoint* syncs the files.

A write normally takes two steps. `write_file` queues it, and after the clients have their replies, `flush_applied`
writes the queue to the files. All other changes take effect at once, so their callers flush the queue first.

A replica can lack data. A *repair* then *fetches* it from a peer, and stores it with `install`:

    State            Meaning                                                Contents
    never written    The chunk does not exist, or the block is unwritten.   zeros; nothing is lacking
    missing chunk    The chunk exists, but has no file here.                must be fetched
    bad block        The file does not have the block's current contents.   must be fetched

`missing_data` decides which peers' copies are current. Every change that reaches a file must be reported to it.

If the disk has no space for a change, it waits in memory as a *deferred write*, and so do all later changes to the same
chunk. The blocks that it covers are marked as bad, which keeps reads away from their old contents. A deferred write
ends when space appears (`retry_deferred`), or is dropped when the peers have proved that they have it
(`drop_deferred`).

A *file* is a chunk's ordinary, preallocated file, or a *layer*: a sparse file with a chunk's writes after a snapshot.
`sn` is the volume's snapshot sequence number, which is stored in the file's header.

An *external payload* is the data of a large write that was put into unwritten blocks of the chunk file, instead of the
log, before its entry was applied. Discarded blocks look unwritten, but must not take a payload yet:

1. Entry 10 writes a block, and entry 11 discards it.
2. The payload of entry 12 is put into that block, which is its only copy on this replica.
3. After a crash, the replay of entry 10 overwrites the payload.

Every discard is therefore reported to `payloads`, which keeps payloads out of the range until a checkpoint covers it.
"""

from collections.abc import Collection, Sequence

from curve_storage.block.chunkserver.copyset import change_index
from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.chunk_directory import ChunkDirectory
from curve_storage.block.chunkserver.copyset.commands import BlockRange
from curve_storage.block.chunkserver.copyset.deferred_writes import ChunkChange, DeferredWrites
from curve_storage.block.chunkserver.copyset.external_payloads import ExternalPayloads
from curve_storage.block.chunkserver.copyset.layer_stack import is_layer
from curve_storage.block.chunkserver.copyset.layer_table import LayerTable
from curve_storage.block.chunkserver.disk.block_bitmap import extents as extents_of
from curve_storage.block.chunkserver.disk.block_bitmap import mask_of
from curve_storage.consensus.api import Buffer
from curve_storage.errors import (
    StoreReadOnly,
)
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE


class _AcceptedWrite:
    """A write that `apply` has accepted, but has not yet written to its chunk or layer file."""

    __slots__ = ("data", "file", "offset", "sn", "volume")

    def __init__(self, file: int, volume: int, sn: int, offset: int, data: Buffer) -> None:
        self.file = file
        self.volume = volume
        self.sn = sn
        self.offset = offset
        self.data = data


class ReplicaFiles:
    """The local data of a copyset replica. `Copyset` extends it with the replicated state and with checkpoints.

    Attributes:
        applied: The log index of the last applied entry. While an entry is being applied, its index is `applied + 1`.
        changes: When each chunk last changed, so that a Raft snapshot can omit what its receiver has.
        deferred: The deferred writes. The `data` of such a `ChunkChange` is None for a discard, and empty for a write
            whose contents this replica never received (`is_unknown`).
    """

    def __init__(self, chunks: ChunkDirectory, layers: LayerTable, payloads: ExternalPayloads) -> None:
        self.path = chunks.path
        self.chunks = chunks
        self.layers = layers
        self.payloads = payloads
        self.applied = 0
        self.changes = change_index.ChangeIndex()
        self.deferred = DeferredWrites()
        self.has_deferred_writes = False
        # The writes that wait for `flush_applied`.
        self._unwritten: list[_AcceptedWrite] = []
        # The chunks in which a discard has left no written block. A checkpoint frees their files.
        self._emptied: set[int] = set()

    def _load_files(self, meta: CopysetMeta) -> None:
        """Reset the files and the deferred writes to the checkpoint `meta`."""
        self.chunks.close_all()
        self.chunks.load(meta)
        self._emptied.clear()
        self._unwritten.clear()
        self.deferred.restore(meta.deferred)
        self.payloads.reset()
        self._reserve_deferred(meta)
        self._update_deferred_state()

    # ---- Changing files

    def write_file(self, file: int, volume: int, sn: int, offset: int, data: Buffer) -> None:
        """Queue a committed write to a chunk file or layer file. `flush_applied` performs the queued writes later."""
        self._unwritten.append(_AcceptedWrite(file, volume, sn, offset, data))

    def flush_applied(self) -> None:
        """Write the data of the applied commands to their chunk files.

        Clients do not wait for this step, because the data is already durable in the WAL.

        Raises:
            DiskFailed: A write failed.
            Unavailable: The replica was removed.
        """
        unwritten = self._unwritten
        self._unwritten = []
        if self.has_deferred_writes:
            return self._write_or_defer_all(unwritten)
        for_write = self.chunks.for_write
        applied = self.applied
        changed = self.changes.last
        # `recent` also records which blocks have changed. It exists only around the transfer of a Raft snapshot.
        recent = self.changes.recent
        has_layers = self.layers.file_count > 0
        missing = self.chunks.missing
        is_tracking_changes = missing.is_tracking_changes
        for position, write in enumerate(unwritten):
            # This is `changes.record`, inlined. `applied` is an upper bound on the write's log index.
            changed[write.file] = applied
            if recent is not None:
                recent.record(write.file, write.offset, len(write.data))
            # Chunk files are preallocated, so only a write to a sparse layer needs the check for space.
            chunk = for_write(write.file, write.volume, write.sn)
            if (
                chunk is None
                or (has_layers and not self.chunks.has_space(chunk, write.offset, len(write.data)))
                or not chunk.write(write.offset, write.data)
            ):
                # The disk is full, so this write and the later ones may have to wait for space.
                return self._write_or_defer_all(unwritten[position:])
            if is_tracking_changes:
                missing.on_changed(write.file, write.offset, len(write.data))

    def discard_in_file(self, file: int, volume: int, sn: int, offset: int, length: int) -> None:
        """Make a range of a chunk file read as zeros, or delete the file if the range covers it."""
        if length == CHUNK_SIZE:
            self.delete_files((file,))
        elif self.chunks.exists(file) or file in self.deferred:
            self.payloads.on_discard(file, self.applied + 1, offset, length)
            self._write_or_defer(file, ChunkChange(volume, sn, offset, length, None))

    def delete_files(self, files: Sequence[int]) -> None:
        """Delete the chunk or layer files with these IDs, and any writes to them that are still waiting."""
        for chunk_id in files:
            if not is_layer(chunk_id) and (self.chunks.exists(chunk_id) or chunk_id in self.deferred):
                self.payloads.on_discard(chunk_id, self.applied + 1)
        # The queue is not always flushed here: a write that leaves a layer without data deletes that layer. An earlier,
        # queued write to the layer would create its file again.
        self._unwritten[:] = [write for write in self._unwritten if write.file not in files]
        if self.has_deferred_writes:
            for chunk_id in files:
                self.deferred.drop(chunk_id)
            self._update_deferred_state()
        self.chunks.delete(files)
        self.changes.remove(files)

    def write_external(self, write: BlockRange, sn: int, checksums: bytes) -> None:
        """Make the blocks of an external payload visible, which are already in the chunk's ordinary file.

        That only takes storing their checksums. The queued writes go first, because they precede this one in the log.
        """
        self.flush_applied()
        chunk = self.chunks.for_write(write.chunk, write.volume, sn)
        if chunk is None:
            # This is a replay on a full disk, and a later entry had already deleted the file. The payload went with it,
            # so the write is deferred as one whose contents are unknown.
            self._write_or_defer(write.chunk, ChunkChange(write.volume, sn, write.offset, write.length, b""))
            return
        self.changes.record(write.chunk, self.applied + 1, write.offset, write.length)
        chunk.set_checksums(write.offset, checksums)
        self.chunks.missing.on_changed(write.chunk, write.offset, write.length)

    def write_incomplete(self, write: BlockRange, sn: int, missing: int, payload: memoryview) -> None:
        """Apply a write of which the leader no longer had all blocks. `missing` has a bit for each one that it omitted.

        Those are marked as bad. Either a later entry overwrites them, or they are repaired from a third replica.
        """
        for offset, length in extents_of(mask_of(write.offset, write.length) ^ missing):
            self._write_or_defer(write.chunk, ChunkChange(write.volume, sn, offset, length, payload[:length]))
            payload = payload[length:]
        for offset, length in extents_of(missing):
            self._write_or_defer(write.chunk, ChunkChange(write.volume, sn, offset, length, b""))

    def _still_empty(self) -> set[int]:
        """Return the chunks that were emptied by discards and have not been written since."""
        empty = set()
        for chunk_id in self._emptied:
            chunk = self.chunks.get(chunk_id)
            if chunk is not None and chunk.is_blank:
                empty.add(chunk_id)
        return empty

    # ---- Deferred writes

    def _write_or_defer_all(self, unwritten: list[_AcceptedWrite]) -> None:
        for write in unwritten:
            change = ChunkChange(write.volume, write.sn, write.offset, len(write.data), write.data)
            self._write_or_defer(write.file, change)

    def _write_or_defer(self, chunk_id: int, change: ChunkChange) -> None:
        """Apply a write or discard to its chunk file, or keep it in memory if there is no disk space.

        It is also kept if earlier changes to the chunk are still waiting, so that their order is preserved.
        """
        self.changes.record(chunk_id, self.applied + 1, change.offset, change.length)
        if chunk_id in self.deferred or not self._try_write(chunk_id, change):
            # Copy the data, because it may be a view that keeps a larger buffer alive.
            self.deferred.add(chunk_id, change._replace(data=change.data and bytes(change.data)))
            self._mark_outdated(chunk_id, change)
            self._update_deferred_state()
            self._on_write_deferred()

    def _try_write(self, chunk_id: int, change: ChunkChange) -> bool:
        """Apply a write or discard to its chunk file, and return False if there is no disk space.

        A missing chunk needs a new file first, so this also fails if none is free. The change must then stay deferred:
        the peers have the chunk's older data, but may not have stored this change either.
        """
        chunk = self.chunks.for_write(chunk_id, change.volume, change.sn)
        if chunk is None:
            return False
        if change.data is None:
            chunk.discard(change.offset, change.length)
            if chunk.is_blank:
                # The next checkpoint frees the file. If it were freed here and the chunk recreated before that
                # checkpoint, the two files could not be told apart after a crash.
                self._emptied.add(chunk_id)
        elif change.is_unknown:
            chunk.mark_bad(change.blocks)
        elif not (
            self.chunks.has_space(chunk, change.offset, change.length) and chunk.write(change.offset, change.data)
        ):
            return False
        self.chunks.missing.on_changed(chunk_id, change.offset, change.length)
        return True

    def _mark_outdated(self, chunk_id: int, change: ChunkChange) -> None:
        """Mark the blocks of a write that waits for disk space as unreadable, since the file has stale data."""
        chunk = self.chunks.get(chunk_id)
        if chunk is not None:
            chunk.mark_bad(change.blocks)
            self.chunks.mark_dirty(chunk)

    def retry_deferred(self) -> bool:
        """Retry the committed writes that were waiting for disk space, oldest first.

        Return whether all are now written.

        Raises:
            DiskFailed: A write failed.
            Unavailable: The replica was removed.
        """
        # Once a chunk has failed to get a file, skip the other chunks that need one.
        is_out_of_files = False
        for chunk_id in self.deferred.chunks():
            needs_file = self.chunks.lacks_file(chunk_id)
            if needs_file and is_out_of_files:
                continue
            if not self._retry_chunk(chunk_id) and needs_file:
                is_out_of_files = True
        self._update_deferred_state()
        return not self.has_deferred_writes

    def _retry_chunk(self, chunk_id: int) -> bool:
        """Write a chunk's deferred changes in order until one finds no space, and return whether all were written."""
        changes = self.deferred.changes_of(chunk_id)
        for done, change in enumerate(changes):
            if not self._try_write(chunk_id, change):
                self.deferred.drop(chunk_id, done)
                # The changes that were just written may have made blocks readable again that later ones still have to
                # replace.
                for waiting in changes[done:]:
                    self._mark_outdated(chunk_id, waiting)
                return False
        self.deferred.drop(chunk_id)
        return True

    def drop_deferred(self, chunk_id: int, changes: Sequence[ChunkChange], peer_index: int) -> None:
        """Discard writes for which this disk has no space, because every other replica has proved that it holds them.

        The data is fetched back when there is space. This does nothing unless `changes` are exactly the chunk's
        deferred changes. `peer_index` is the log index that the other replicas had reached.

        Raises:
            DiskFailed: The chunk's file cannot be opened.
            Unavailable: The replica was removed.
        """
        if not self.deferred.has_exactly(chunk_id, changes):
            # In the meantime more changes were deferred, these were written, the chunk was deleted, or a Raft snapshot
            # was installed.
            return
        for change in changes:
            self.chunks.mark_dropped(chunk_id, change.offset, change.length, peer_index, change.volume)
        self.deferred.drop(chunk_id)
        self._update_deferred_state()

    def _reserve_deferred(self, meta: CopysetMeta) -> None:
        """Keep external payloads out of the chunks for which a checkpoint has changes that a restart would repeat.

        A restart writes the checkpoint's deferred changes again, which would destroy a payload in their place. Nothing
        is discarded here, but `on_discard(chunk, index)` keeps payloads out until a checkpoint includes entry `index`.
        The protection must last until a checkpoint later than `meta`, so the index is one that `meta` does not include.
        """
        for chunk_id in sorted({chunk_id for chunk_id, _ in meta.deferred}):
            self.payloads.on_discard(chunk_id, meta.index + 1)

    def _update_deferred_state(self) -> None:
        """Run after every change of `deferred`. `Copyset` extends this to inform the rest of the chunkserver."""
        self.has_deferred_writes = len(self.deferred) > 0

    def _on_write_deferred(self) -> None:
        """Run when a write has been deferred. `Copyset` overrides this to start the search for space."""

    # ---- Repair

    def install(
        self, chunk_id: int, first: int, checksums: Sequence[int], data: Buffer, blocks: Collection[int]
    ) -> int:
        """Replace `blocks` with another replica's copies, and return how many were replaced.

        `checksums` and `data` start at the block `first`, and the checksum of an unwritten block is 0. `blocks` must
        be bad at this moment, and their copies must be current (see `missing_data`).

        Raises:
            DiskFailed: A write failed.
            StoreReadOnly: There is no space for the blocks.
        """
        # `materialize` gives a missing chunk a file in which all blocks are bad. It fails if there is no space.
        if chunk_id in self.chunks.missing_chunks and not self.chunks.materialize(chunk_id):
            return 0
        chunk = self.chunks.get(chunk_id)
        if chunk is None:
            return 0
        view = memoryview(data)
        repaired = 0
        for position, checksum in enumerate(checksums):
            block = first + position
            if block not in blocks:
                continue
            if self.has_deferred_writes and self.deferred.covers(chunk_id, block):
                # The deferred change will replace the block when there is space.
                continue
            contents = view[position * BLOCK_SIZE : (position + 1) * BLOCK_SIZE]
            has_space = not checksum or self.chunks.has_space(chunk, block * BLOCK_SIZE, BLOCK_SIZE)
            if not has_space or not chunk.install(block, checksum, contents):
                raise StoreReadOnly(
                    "cannot repair a bad block: there is no space for the good copy",
                    where=str(self.path),
                    todo="Free space on this disk",
                )
            # Record each block at once, because the next one may fail.
            self.chunks.mark_repaired(chunk)
            repaired += 1
        return repaired
