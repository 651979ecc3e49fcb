"""Track the chunk files of one copyset: which exist, which are open and which changed since the last checkpoint.

A *checkpoint* syncs the files that have changed (the *dirty* ones) and records the list of chunks. After a crash, the
Raft log is replayed from there. The *pool* is the disk's stock of preallocated chunk files.

A chunk ID is in one of these states:

    State      The chunk exists   It has a file here
    present    yes                yes
    missing    yes                no; the data must be fetched from a peer
    spare      no                 yes; the file becomes the chunk's when the chunk is created

Spare files exist because a large write can store its data in the chunk file instead of the log, before its entry is
applied. That file then has this replica's only copy of the data, so it is *pinned*: whether present or spare, it is
neither recycled nor replaced.

A *bad* block of a present chunk is corrupt or absent, and must be fetched from a peer too. A *layer* is a sparse file
with a chunk's writes after a snapshot. It is treated like any other chunk here, under an ID of its own.

A replica whose disk is full may *drop* a write that its peers have, which makes those blocks bad or the chunk missing.

A `ChunkFile` is the object for an open file, and keeps its header and checksums in memory. `OpenFiles` limits their
number for the whole chunkserver. A file that is removed from there is *stale*, and closes with its last user.
"""

import asyncio
import os
from collections.abc import Callable, Iterable
from concurrent.futures import Executor
from pathlib import Path
from typing import Final

from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.layer_stack import is_layer
from curve_storage.block.chunkserver.copyset.missing_data import MissingData, open_file
from curve_storage.block.chunkserver.copyset.open_files import OpenFiles
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile, UnsyncedFile
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.released_files import CHUNK_PREFIX, LAYER_PREFIX
from curve_storage.errors import CurveError, NoSpace, Unavailable
from curve_storage.replica_server.disk.errors import NO_SPACE, disk_failed
from curve_storage.telemetry import logs
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE

PREFIX: Final = CHUNK_PREFIX
PREFIXES: Final = (CHUNK_PREFIX, LAYER_PREFIX)
_MIN_FREE_FILES: Final = 4
"""How many free files the pool must have to give one to a log entry that may never be committed."""

log: Final = logs.get("chunks")


def chunk_file_name(chunk: int) -> str:
    return f"{LAYER_PREFIX if is_layer(chunk) else PREFIX}{chunk:016x}"


_NAME_LENGTH: Final = len(chunk_file_name(0))


def parse_chunk_file_name(name: str) -> int | None:
    """Return the chunk ID in a file name that starts with one of PREFIXES.

    Return -1 if the name has the right length but is corrupt, as after a bit flip. Return None if the name has a
    different length, which means that a newer version created the file.
    """
    if len(name) != _NAME_LENGTH:
        return None
    try:
        chunk = int(name[len(PREFIX) :], 16)
    except ValueError:
        return -1
    return chunk if name == chunk_file_name(chunk) else -1


def _open_ahead(path: Path, group: int, chunk: int, dropped_mask: int) -> ChunkFile | None:
    """Open a chunk file in a thread. Return None on failure, which `ChunkDirectory.get` meets again and reports."""
    try:
        return open_file(path, group, chunk, dropped_mask)
    except OSError, CurveError:
        return None


class ChunkDirectory:
    """The chunks of one copyset replica, whose files are opened on demand.

    Args:
        request_checkpoint: Called with the Raft group when a file has changed, possibly without a log entry.
    """

    def __init__(
        self, path: Path, group: int, pool: ChunkPool, files: OpenFiles, request_checkpoint: Callable[[int], None]
    ) -> None:
        self.path = path
        self.group = group
        self._pool = pool
        self._files = files
        self._request_checkpoint = request_checkpoint
        # The chunks that have a file on this disk. The value is None while the file is closed.
        self._chunks: dict[int, ChunkFile | None] = {}
        # The closed files that a thread is opening. If a file is opened otherwise, deleted or replaced meanwhile, what
        # the thread has read may be outdated. Its entry is then removed, so that the result is dropped.
        self._opening: dict[int, asyncio.Future[ChunkFile | None]] = {}
        self.sync_error: OSError | None = None
        """The error of a failed sync. The kernel reports it only once, so every later checkpoint must raise it."""
        # The files that a checkpoint has flushed, until their sync has succeeded.
        self._syncing: set[ChunkFile] = set()
        # Those of them that would have been closed otherwise.
        self._close_after_sync: list[ChunkFile] = []
        self._spare: set[int] = set()
        # The missing chunks that the checkpoint on disk may still list as having a file.
        self._lost: set[int] = set()
        self.pinned: set[int] = set()
        self.missing = MissingData()
        """The missing chunks, and what is known about the bad blocks of the others."""
        self._dirty: list[ChunkFile] = []
        # Whether `sync_now` has taken a chunk out of `_dirty` since the last checkpoint. A change such as a repair has
        # no log entry, and is complete only when a checkpoint has recorded it.
        self._has_synced_early = False
        # The volume that first wrote each chunk. For a present chunk, this only caches the file's header.
        self._owners: dict[int, int] = {}
        self.removed = False
        """Whether the replica was removed. Its files have then been moved away, and a new replica may use the path."""
        self.unlogged: dict[int, int] = {}
        """The chunks that may have data which the log cannot restore after a power failure, such as repaired blocks.

        Each has a number that changes with every such write. Only `ensure_durable` removes a chunk that still exists.
        """
        self._unlogged_count = 0
        self.has_unsynced_names = True
        """Whether a file may have been renamed into the directory since it was last synced for a pinned file."""

    def load(self, meta: CopysetMeta) -> None:
        """Reconcile the files with the list in the last checkpoint. Raise OSError on failure.

        A listed chunk without a file becomes missing, although the replay may delete it.
        """
        self.removed = False
        self.pinned = set()
        self._spare = set()
        self.has_unsynced_names = True
        present = self._scan_files(expected=set(meta.chunks) - set(meta.missing_chunks))
        self._chunks = dict.fromkeys(sorted(present))
        self.missing.load(meta, present)
        self._lost = self.missing.chunks - set(meta.missing_chunks)
        self._dirty = []
        # A killed process may have left its repairs only in the page cache, and nothing records which ones.
        self.unlogged = {}
        for chunk in present:
            self._mark_unlogged(chunk)
        # In `meta`, the owner 0 means unknown.
        self._owners = {chunk: owner for chunk, owner in zip(meta.missing_chunks, meta.owners, strict=False) if owner}

    def _scan_files(self, expected: set[int]) -> set[int]:
        """Return the expected chunks whose files exist. Make other chunk files spare, and recycle other layers."""
        present = set()
        newer = []
        for name in os.listdir(self.path):
            if not name.startswith(PREFIXES):
                continue
            chunk = parse_chunk_file_name(name)
            if chunk is None:
                newer.append(name)
            elif chunk in expected:
                present.add(chunk)
            elif chunk >= 0 and not is_layer(chunk):
                # The replay of the log may need to pin the file. `release_spare_files` recycles it otherwise.
                self._spare.add(chunk)
            else:
                # The name is corrupt, or this is a layer, which is never pinned.
                self._pool.recycle(self.path / name)
        if newer:
            log.warning(
                "ignoring chunk files that a newer version created", path=str(self.path), count=len(newer), one=newer[0]
            )
        return present

    # ---- Looking up and opening chunks

    @property
    def missing_chunks(self) -> set[int]:
        return self.missing.chunks

    def __len__(self) -> int:
        return len(self._chunks) + len(self.missing.chunks)

    def ids(self) -> list[int]:
        """Return the IDs of all chunks of the copyset, including those that have no file on this disk."""
        return sorted({*self._chunks, *self.missing.chunks})

    def with_files(self) -> list[int]:
        """Return the IDs of the chunks that have a file on this disk."""
        return sorted(self._chunks)

    def exists(self, chunk: int) -> bool:
        return chunk in self._chunks or chunk in self.missing.chunks

    def lacks_file(self, chunk: int) -> bool:
        return chunk not in self._chunks

    def get(self, chunk: int, wait: bool = True) -> ChunkFile | None:
        """Return the open chunk, opening it if necessary, or None if it has no file on this disk.

        Raises:
            BlockingIOError: `wait` is false and the file is closed. Use `prefetch`, then retry.
            DiskFailed: The file cannot be opened.
            Unavailable: The replica was removed.
        """
        chunk_file = self._chunks.get(chunk)
        if chunk_file is not None:
            chunk_file.used = True
            return chunk_file
        if chunk not in self._chunks:
            return None
        self.check_not_removed()
        if not wait:
            raise BlockingIOError
        path = self.path / chunk_file_name(chunk)
        try:
            chunk_file = open_file(path, self.group, chunk, self.missing.dropped_mask(chunk))
        except OSError as error:
            raise disk_failed(error, path) from error
        self._on_opened(chunk_file)
        return chunk_file

    def _on_opened(self, chunk_file: ChunkFile) -> None:
        self._opening.pop(chunk_file.id, None)
        self.missing.on_opened(chunk_file.id)
        self._chunks[chunk_file.id] = chunk_file
        self._files.add(self, chunk_file)
        if chunk_file.bad or self.missing.dropped_mask(chunk_file.id):
            # The next checkpoint must sync this file for two reasons. Opening has recorded the bad blocks only in the
            # header in memory. And a killed process may have fetched dropped blocks, which are then only in the page
            # cache, although that checkpoint will no longer list them as dropped.
            self.mark_dirty(chunk_file)

    def owner(self, chunk: int, wait: bool = True) -> int:
        """Return the ID of the volume that first wrote the chunk, or 0 if unknown.

        This may open the chunk's file; see `get` for `wait` and the errors.
        """
        volume = self._owners.get(chunk)
        if volume is None:
            opened = self.get(chunk, wait)
            volume = opened.volume if opened is not None else 0
            if volume:
                self._owners[chunk] = volume
        return volume

    async def prefetch(self, chunk: int, io: Executor) -> None:
        """Open the chunk's file in a thread, so that `get` does not block the event loop. May raise DiskFailed."""
        if not self.is_closed(chunk) or self.removed:
            return
        opening = self._opening.get(chunk)
        if opening is None:
            path = self.path / chunk_file_name(chunk)
            dropped = self.missing.dropped_mask(chunk)
            opening = asyncio.get_running_loop().run_in_executor(io, _open_ahead, path, self.group, chunk, dropped)
            self._opening[chunk] = opening
        # Other tasks may be waiting for the same file, so cancelling this one must not cancel the future.
        try:
            chunk_file = await asyncio.shield(opening)
        except asyncio.CancelledError:
            # The result may never be collected, and would keep its descriptor. Other tasks open the file with `get`.
            if self._opening.get(chunk) is opening:
                del self._opening[chunk]
            raise
        if self._opening.get(chunk) is opening:
            del self._opening[chunk]
            if chunk_file is not None:
                self._on_opened(chunk_file)

    def is_closed(self, chunk: int) -> bool:
        """Return whether the chunk has a file here that must be opened before it can be used."""
        return self._chunks.get(chunk) is None and chunk in self._chunks

    @property
    def must_wait_for_checkpoint(self) -> bool:
        """Whether the chunkserver has so many dirty files that log entries may open no more. See `OpenFiles`."""
        return self._files.is_exhausted

    @property
    def has_spare_descriptors(self) -> bool:
        """Whether a log entry that has waited for a checkpoint in vain may open its files anyway."""
        return not self._files.is_at_maximum

    def is_open(self, chunk: int) -> bool:
        return self._chunks.get(chunk) is not None

    # ---- Writing

    def for_write(self, chunk: int, volume: int, sn: int) -> ChunkFile | None:
        """Return the chunk's open file for a write, creating it if necessary, or None if the disk has no space for it.

        The chunk is included in the next checkpoint. `sn` is the writer's volume snapshot sequence number.
        """
        chunk_file = self._chunks.get(chunk)
        if chunk_file is None:
            chunk_file = self.get(chunk) or self._create(chunk, volume, sn)
            if chunk_file is None:
                return None
        if sn > chunk_file.sn:
            chunk_file.sn = sn
        if not chunk_file.dirty:
            chunk_file.dirty = True
            self._dirty.append(chunk_file)
            # Ask for a checkpoint explicitly, because this change may have no log entry. It may be the retry of a write
            # that has waited for disk space, or the new file of a missing chunk.
            self._request_checkpoint(self.group)
            # The owner is 0 if the header was corrupt.
            chunk_file.volume = chunk_file.volume or volume
        return chunk_file

    def _create(self, chunk: int, volume: int, sn: int) -> ChunkFile | None:
        """Give a chunk a file and open it, or return None if there is no space."""
        self.check_not_removed()
        path = self.path / chunk_file_name(chunk)
        try:
            if chunk in self._spare:
                self._spare.remove(chunk)
            elif chunk in self._lost:
                self.has_unsynced_names = True
                self._replace_lost_file(chunk, path)
            elif chunk in self.missing.chunks:
                self.has_unsynced_names = True
                # Other replicas hold this chunk's data, so it does not justify exceeding the pool's size.
                self._pool.take(path)
            else:
                self.has_unsynced_names = True
                # The write is committed and may be stored nowhere else yet, so it may exceed the pool's size.
                self._pool.take_or_allocate(path)
        except NoSpace:
            return None
        except OSError as error:
            if error.errno in NO_SPACE:
                return None
            raise disk_failed(error, path) from error
        chunk_file = ChunkFile(path, self.group, chunk, self._owners.get(chunk, volume), sn)
        if chunk in self.missing.chunks:
            # The new file is empty although the chunk has data, so every block must be fetched.
            self.missing.chunks.discard(chunk)
            chunk_file.mark_all_bad()
        self._chunks[chunk] = chunk_file
        self._files.add(self, chunk_file)
        return chunk_file

    def _replace_lost_file(self, chunk: int, path: Path) -> None:
        """Put a file at `path` in which all blocks are durably marked as bad. May raise NoSpace or OSError.

        A restart trusts any file that the checkpoint lists, so a blank one would turn the chunk's data into zeros.
        """
        # After a crash, `_scan_files` takes this name for a corrupt one, and recycles the file.
        temporary = path.with_name(f"{path.name[:-1]}~")
        self._pool.take(temporary)
        try:
            chunk_file = ChunkFile(temporary, self.group, chunk)
            chunk_file.mark_all_bad()
            chunk_file.flush()
            chunk_file.handle.sync()
            os.rename(temporary, path)
        except OSError:
            self._pool.recycle(temporary)
            raise
        self._lost.remove(chunk)

    def has_space(self, chunk: ChunkFile, offset: int, length: int) -> bool:
        """Return whether the disk has space for a write to a range of a chunk file or layer file.

        Chunk files are preallocated. Only new blocks of a layer, the sparse file for writes after a snapshot, need
        space.
        """
        return (
            not is_layer(chunk.id)
            # A block that has a checksum takes space already.
            or all(chunk.table[offset // BLOCK_SIZE : (offset + length) // BLOCK_SIZE])
            or self._pool.reserve_for_layer(length)
        )

    # ---- Pinned and spare files

    def pin_file(self, chunk: int) -> bool:
        """Pin a chunk's file until `unpin_file`, taking a spare one from the pool if the chunk has none.

        This does not create the chunk. Return False if the pool has too few free files. May raise NoSpace, Unavailable
        or OSError.
        """
        self.check_not_removed()
        if chunk not in self._chunks and chunk not in self._spare:
            # The leader counts an admitted write as needing a free file until it is applied. A file that is taken early
            # is thus counted twice, which on a nearly empty pool would make the leader refuse writes that fit.
            if not self._pool.accepts_new_chunk(_MIN_FREE_FILES):
                return False
            self._pool.take(self.path / chunk_file_name(chunk))
            self._spare.add(chunk)
            self.has_unsynced_names = True
        self.pinned.add(chunk)
        return True

    def unpin_file(self, chunk: int) -> None:
        """Unpin a chunk's file, and recycle it in the background if it is spare."""
        self.pinned.discard(chunk)
        if chunk in self._spare:
            self._spare.remove(chunk)
            self._pool.released.release(self.path, [chunk_file_name(chunk)])

    def release_spare_files(self) -> None:
        """Recycle the chunk files found at startup that neither the checkpoint nor an unapplied log entry needs.

        May raise OSError.
        """
        for chunk in sorted(self._spare - self.pinned):
            self._pool.recycle(self.path / chunk_file_name(chunk))
            self._spare.remove(chunk)

    # ---- Data that must be fetched from peers

    def with_bad_blocks(self) -> list[int]:
        """Return the IDs of the chunks whose file has blocks that are known to be corrupt or absent."""
        return [
            *sorted(self.missing.in_closed_files),
            *[number for number, chunk in self._chunks.items() if chunk is not None and chunk.bad],
        ]

    def materialize(self, chunk: int) -> bool:
        """Create a file for a missing chunk, in which all blocks are bad.

        Return False if there is still no space.
        """
        return self.for_write(chunk, 0, 0) is not None

    def incomplete_chunks(self) -> list[tuple[int, int, bytes]]:
        """Describe the files with bad blocks for a checkpoint."""
        return self.missing.describe_files([chunk for chunk in self._chunks.values() if chunk is not None])

    def mark_dropped(self, chunk: int, offset: int, length: int, peer_index: int, owner: int) -> None:
        """Record that this replica has dropped a change to a range of a chunk, because its disk is full.

        Every peer that has reached the log index `peer_index` has that data. `owner` is the chunk's volume ID. See
        `get` for the errors.
        """
        chunk_file = self.get(chunk)
        if chunk_file is None:
            self.missing.chunks.add(chunk)
            self._owners.setdefault(chunk, owner)
            self.missing.on_dropped(chunk, 0, CHUNK_SIZE, peer_index)
        else:
            chunk_file.mark_bad(range(offset // BLOCK_SIZE, (offset + length) // BLOCK_SIZE))
            self.mark_dirty(chunk_file)
            self.missing.on_dropped(chunk, offset, length, peer_index)

    def mark_repaired(self, chunk: ChunkFile) -> None:
        """Record that blocks from another replica were written to the chunk and are not durable yet."""
        self._mark_unlogged(chunk.id)
        self.mark_dirty(chunk)

    def _mark_unlogged(self, chunk: int) -> None:
        self._unlogged_count += 1
        self.unlogged[chunk] = self._unlogged_count

    # ---- Deleting, replacing and closing

    def delete(self, chunks: Iterable[int]) -> None:
        """Delete chunks, ignoring those that do not exist. Their files are returned to the pool in the background."""
        names = []
        was_any_dirty = False
        for chunk in chunks:
            self.missing.on_deleted(chunk)
            self._lost.discard(chunk)
            self._opening.pop(chunk, None)
            self._owners.pop(chunk, None)
            self.unlogged.pop(chunk, None)
            if chunk in self._chunks:
                chunk_file = self._chunks.pop(chunk)
                if chunk_file is not None:
                    self._files.remove(chunk_file)
                    was_any_dirty = was_any_dirty or chunk_file.dirty
                if chunk in self.pinned:
                    self._spare.add(chunk)
                else:
                    names.append(chunk_file_name(chunk))
        if was_any_dirty:
            # The list would keep the descriptors open, although the limit of open files no longer counts them.
            self._dirty = [each for each in self._dirty if not each.stale]
        if names:
            self._pool.released.release(self.path, names)

    def replace_file(self, chunk: int, received: Path, snapshot_index: int) -> Path:
        """Atomically replace a chunk's file with the durable file `received` from a Raft snapshot.

        `snapshot_index` is the log index of that snapshot. A crash leaves either the old file or the new one.

        Returns:
            The new path of the old file. The caller returns it to the pool after syncing the directory.

        Raises:
            DiskFailed: The link or the rename failed.
        """
        chunk_file = self._chunks[chunk]
        path = self.path / received.name
        # The hard link keeps the old file for the pool when the rename replaces it. After a crash between the two, the
        # link still refers to the live file, which must not be recycled. Its name prevents that: the cleanup of an
        # unfinished transfer recycles only names that begin with PREFIX, and unlinks all others.
        old_path = received.with_name(f"replaced_{received.name}")
        try:
            os.link(path, old_path)
            os.rename(received, path)
        except OSError as error:
            raise disk_failed(error, received) from error
        if chunk_file is not None:
            self._files.remove(chunk_file)
        self._chunks[chunk] = None
        self._opening.pop(chunk, None)
        self.has_unsynced_names = True
        self.missing.on_replaced(chunk, snapshot_index)
        self._owners.pop(chunk, None)
        # The new file's name is not durable yet.
        self._mark_unlogged(chunk)
        return old_path

    def close(self, chunk: ChunkFile) -> None:
        """Close a chunk's file, which must not be dirty, as soon as it is synced. Its next use reopens it."""
        if chunk in self._syncing:
            # If the sync fails, the file may have its old data and its old checksums. Only those in memory reveal that.
            self._files.exempt(chunk)
            self._close_after_sync.append(chunk)
        elif self._chunks.get(chunk.id) is chunk:
            self._chunks[chunk.id] = None
            self.missing.on_closed(chunk)
            self._files.remove(chunk)

    def close_all(self) -> None:
        """Close all chunks, because the directory is about to be replaced or removed."""
        self._pool.released.cancel(self.path)
        self._opening.clear()
        for chunk, chunk_file in self._chunks.items():
            if chunk_file is not None:
                self._files.remove(chunk_file)
                self._chunks[chunk] = None
        self._dirty = []

    def remove(self) -> None:
        """Close all chunks, and prevent tasks that still hold this replica from opening or creating files."""
        self.close_all()
        self.removed = True

    def check_not_removed(self) -> None:
        """Raise Unavailable if the replica was removed."""
        if self.removed:
            raise Unavailable(
                "cannot access the chunk files: this replica was removed",
                where=str(self.path),
                todo="Ask the copyset's other chunkservers",
            )

    # ---- Checkpoints

    def mark_dirty(self, chunk: ChunkFile) -> None:
        """Make a checkpoint sync the chunk and rewrite its header and checksums, even if the copyset is idle."""
        chunk.mark_head_changed()
        self._request_checkpoint(self.group)
        if not chunk.dirty:
            chunk.dirty = True
            self._dirty.append(chunk)

    @property
    def has_dirty(self) -> bool:
        return bool(self._dirty) or self._has_synced_early

    def take_dirty(self) -> list[ChunkFile]:
        """Return and clear the list of chunks changed since the last call.

        The caller must `flush` and sync each, and then call either `end_sync` or `put_back_dirty`.
        """
        taken = self._dirty
        self._has_synced_early = False
        self._dirty = []
        return taken

    def flush(self, chunk: ChunkFile) -> UnsyncedFile | None:
        """Write the chunk's header and checksums to the page cache. Return None if it has been deleted or closed.

        Raises:
            OSError: The write failed.
        """
        if chunk.stale:
            return None
        # Any change from here on belongs to the next checkpoint.
        chunk.dirty = False
        self._syncing.add(chunk)
        return chunk.flush()

    def end_sync(self) -> None:
        """Allow the files that `flush` has returned to be closed again, unless a sync has failed."""
        if self.sync_error is not None:
            return
        postponed = self._close_after_sync
        self._close_after_sync = []
        self._syncing.clear()
        for chunk in postponed:
            # A file that was written during the sync stays open, and counts towards the limit again.
            if chunk.dirty and not chunk.stale:
                self._files.add(self, chunk)
            else:
                self.close(chunk)

    def sync_now(self, chunk: ChunkFile) -> bool:
        """Sync a dirty chunk ahead of its checkpoint, blocking the event loop, and return whether that worked."""
        if self.sync_error is not None:
            # A second sync would wrongly succeed. The file must stay open, because only its checksums in memory show
            # that the disk has old data.
            return False
        try:
            chunk.flush()
        except OSError:
            # The checkpoint repeats the write, and handles its error.
            return False
        try:
            chunk.handle.sync()
        except OSError as error:
            self.sync_error = error
            return False
        chunk.dirty = False
        # The list would keep the descriptor open. A checkpoint in progress may have taken the chunk from it already.
        if chunk in self._dirty:
            self._dirty.remove(chunk)
            self._has_synced_early = True
        return True

    def put_back_dirty(self, chunks: list[ChunkFile]) -> None:
        """Include these changed chunks in the next checkpoint again, because the current one has failed."""
        # `mark_dirty` would skip the chunks that were taken but not flushed, because their flag is still set.
        waiting = set(self._dirty)
        for chunk in chunks:
            # A stale file has been deleted, replaced, or synced and closed.
            if not chunk.stale and chunk not in waiting:
                chunk.dirty = True
                self._dirty.append(chunk)
        self.end_sync()
