"""Track the chunk files of one copyset: which exist, which are open and which changed since the last checkpoint.

A *checkpoint* syncs the files that have changed (the *dirty* ones) and records the list of chunks. After a crash, the
Raft log is replayed from there. The *pool* is the disk's stock of preallocated chunk files.

A replica can lack data in three ways, and then fetches it from a peer. The peer must have applied the last change to
that data, so each way has its own rule for the log index that the peer must have reached:

    State             Meaning                                        Peer must have applied
    missing chunk     The chunk exists, but has no file here.        the index in `_unchanged_since`
    missing block     Its contents were never stored in this file.   the index in `_unchanged_since`
    corrupted block   It may have changed at any time.               as much as this replica

Data is usually missing because the disk was full and this replica dropped it. Method names call such data *held by
peers*. If no index was recorded, as for a lost file, the rule for corrupted blocks applies. Metrics call a missing
chunk "hollow".

A *bad* block is missing or corrupted, and a chunk with bad blocks is *incomplete*. The missing blocks of an open file
are therefore `bad - corrupted`. Those of a closed file are in `missing_blocks`.

A large write can be stored in its chunk file before its log entry is applied (see `external_payloads`). The file then
has this replica's only copy of the payload, and is pinned by the set `held`, which has nothing to do with peers. If the
chunk does not exist yet or any more, the file is *spare*. It becomes the chunk's file when the chunk is created.

A *layer* is a sparse file with the blocks of a chunk that were written after a snapshot or to a clone (see
`layer_table`). It is treated like any other chunk here, under an ID of its own.
"""

from __future__ import annotations

import asyncio
import os
from collections import OrderedDict
from collections.abc import Collection, Iterable, Sequence, Set
from concurrent.futures import Executor
from pathlib import Path
from typing import Final

from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.layer_stack import is_layer
from curve_storage.block.chunkserver.disk import block_bitmap
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile, prefetch_head
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.released_files import CHUNK_PREFIX, LAYER_PREFIX
from curve_storage.errors import NoSpace, Unavailable
from curve_storage.replica_server.disk.errors import NO_SPACE, disk_failed
from curve_storage.telemetry import logs
from curve_storage.units import BLOCK_SIZE

PREFIX: Final = CHUNK_PREFIX
PREFIXES: Final = (CHUNK_PREFIX, LAYER_PREFIX)
_MAX_TRIM_SCAN: Final = 32
"""How many open chunk files one call to `OpenFiles.trim` considers for closing."""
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


class OpenFiles:
    """Limits the number of open chunk files of all copysets, using second-chance eviction.

    Dirty chunks stay open until their checkpoint, so the limit can be exceeded temporarily.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._queue: OrderedDict[ChunkFile, ChunkDirectory] = OrderedDict()

    def __len__(self) -> int:
        return len(self._queue)

    def groups_with_bad_blocks(self) -> set[int]:
        """Return the Raft groups with an open chunk whose corrupt or missing blocks need repair from a peer."""
        return {directory.group for chunk, directory in self._queue.items() if chunk.bad}

    def add(self, directory: ChunkDirectory, chunk: ChunkFile) -> None:
        self.trim()
        # Append after trimming, so that the chunk is not closed before the caller has used it.
        self._queue[chunk] = directory

    def remove(self, chunk: ChunkFile) -> None:
        """Mark a chunk file as stale and forget it, so that its descriptor is closed when its last user is done.

        A deleted file keeps its disk space for as long as it is open.
        """
        chunk.stale = True
        self._queue.pop(chunk, None)

    def trim(self) -> None:
        """Close some idle chunk files if too many are open.

        Changed files cannot be closed before their checkpoint, so this also runs after each checkpoint.
        """
        for _ in range(min(_MAX_TRIM_SCAN, len(self._queue))):
            if len(self._queue) < self._limit:
                break
            oldest, owner = self._queue.popitem(last=False)
            if oldest.dirty or oldest.used:
                oldest.used = False
                self._queue[oldest] = owner
            else:
                owner.close(oldest)


class ChunkDirectory:
    """The chunks of one copyset replica, whose files are opened on demand."""

    def __init__(self, path: Path, group: int, pool: ChunkPool, files: OpenFiles) -> None:
        self.path = path
        self.group = group
        self._pool = pool
        self._files = files
        # The chunks that have a file on this disk. The value is None while the file is closed.
        self._chunks: dict[int, ChunkFile | None] = {}
        self.missing_chunks: set[int] = set()
        """The chunks that exist in the replicated state but have no file on this disk."""
        self._unchanged_since: dict[int, int] = {}
        """For each chunk with data that only other replicas hold, the log index after which that data has not changed.
        """
        self.missing_blocks: dict[int, bytes] = {}
        """For each closed chunk file that needs repair, a bitmap of its blocks that were never stored on this disk.

        Blocks that were stored and then corrupted are not included.
        """
        self.replacements = 0
        """A counter of the events after which the data that a running repair has fetched may be outdated.

        A repair discards its data if the counter has changed during the fetch. It is raised by `load`, by
        `replace_file`, and by a write whose data this replica never received, because the leader no longer had it.
        """
        self._snapshot_indexes: dict[int, int] = {}
        """For each chunk replaced from a Raft snapshot, that snapshot's log index, which this replica may not have
        reached.
        """
        self.removed = False
        """Whether the replica was removed. Its files are then in the trash, and a new replica may be using the path."""
        self._dirty: list[ChunkFile] = []
        self.fetched: set[int] = set()
        """The chunks with blocks that were fetched from other replicas since the last checkpoint.

        A power failure would lose those blocks, and replaying the log would not restore them. A peer that needs a
        durable copy of such a chunk therefore causes a checkpoint first.
        """
        self._owners: dict[int, int] = {}
        """The ID of the volume that first wrote each chunk, if the chunk has no local file or its header has been read.
        """
        self.held: set[int] = set()
        """The chunks whose file must not be recycled or replaced, because it has payloads of log entries."""
        # The chunks that have a spare file, as the module's docstring defines it.
        self._spare: set[int] = set()
        self.has_unsynced_names = True
        """Whether a file may have been renamed into the directory since it was last synced for a payload.

        If so, the next payload write also syncs the directory, or a power failure could lose a held file's name.
        """

    def load(self, meta: CopysetMeta) -> None:
        """Reconcile a copyset's chunk files with the list in its last checkpoint. Raise OSError on failure.

        - A chunk file that is not listed becomes a spare file until `release_spare_files`.
        - A layer file that is not listed is recycled.
        - A listed chunk without a file is marked as missing, although the replay may delete it.
        - A file that a newer version created is left alone.
        """
        self.removed = False
        self.replacements += 1
        self._snapshot_indexes = {}
        self.held = set()
        self._spare = set()
        self.has_unsynced_names = True
        listed = set(meta.chunks)
        missing_chunks = set(meta.missing_chunks)
        present = set()
        newer = []
        for name in os.listdir(self.path):
            if not name.startswith(PREFIXES):
                continue
            chunk = parse_chunk_file_name(name)
            if chunk is None:
                newer.append(name)
            elif chunk in listed and chunk not in missing_chunks:
                present.add(chunk)
            elif chunk >= 0 and not is_layer(chunk):
                # The file may hold the only copy of a payload that the replay of the log needs.
                self._spare.add(chunk)
            else:
                # The name is corrupt, or this is a layer, which never holds such payloads.
                self._pool.recycle(self.path / name)
        if newer:
            log.warning(
                "ignoring chunk files that a newer version created", path=str(self.path), count=len(newer), one=newer[0]
            )
        self._chunks = dict.fromkeys(sorted(present))
        self.missing_chunks = (listed | missing_chunks) - present
        # In `meta`, a log index or an owner of 0 means unknown.
        self._unchanged_since = {
            chunk: since for chunk, since in zip(meta.missing_chunks, meta.since, strict=False) if since
        }
        self.missing_blocks = {}
        for chunk, since, blocks in meta.incomplete_chunks:
            if chunk in present:
                self.missing_blocks[chunk] = blocks
                if since:
                    self._unchanged_since[chunk] = since
        self._dirty = []
        self.fetched.clear()
        self._owners = {chunk: owner for chunk, owner in zip(meta.missing_chunks, meta.owners, strict=False) if owner}

    def __len__(self) -> int:
        return len(self._chunks) + len(self.missing_chunks)

    def ids(self) -> list[int]:
        """Return the IDs of all chunks of the copyset, including those that have no file on this disk."""
        return sorted({*self._chunks, *self.missing_chunks})

    def with_files(self) -> list[int]:
        """Return the IDs of the chunks that have a file on this disk."""
        return sorted(self._chunks)

    def with_bad_blocks(self) -> list[int]:
        """Return the IDs of the chunks whose file has blocks that are known to be corrupt or absent."""
        return [
            *self.missing_blocks,
            *[number for number, chunk in self._chunks.items() if chunk is not None and chunk.bad],
        ]

    def incomplete_chunks(self) -> list[tuple[int, int, bytes]]:
        """Describe, for a checkpoint, each chunk file with blocks that must be fetched from another replica.

        Each item is (chunk ID, log index after which those blocks have not changed, bitmap of the blocks).
        """
        incomplete = [
            (number, self._unchanged_since.get(number, 0), blocks) for number, blocks in self.missing_blocks.items()
        ]
        for number, chunk in self._chunks.items():
            if chunk is not None and chunk.bad:
                incomplete.append(
                    (number, self._unchanged_since.get(number, 0), block_bitmap.pack(chunk.bad - chunk.corrupted))
                )
        return incomplete

    def exists(self, chunk: int) -> bool:
        return chunk in self._chunks or chunk in self.missing_chunks

    def get(self, chunk: int, wait: bool = True) -> ChunkFile | None:
        """Return the open chunk, opening it if necessary, or None if it has no file on this disk.

        Raises:
            BlockingIOError: `wait` is false and the header is not in the page cache. Use `prefetch`, then retry.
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
        path = self.path / chunk_file_name(chunk)
        try:
            chunk_file = ChunkFile.open(path, self.group, chunk, wait)
        except BlockingIOError:
            raise
        except OSError as error:
            raise disk_failed(error, path) from error
        _classify_bad_blocks(chunk_file, block_bitmap.unpack(self.missing_blocks.pop(chunk, b"")))
        self._chunks[chunk] = chunk_file
        self._files.add(self, chunk_file)
        # Opening has recorded the bad blocks only in the header in memory, so the next checkpoint must write it.
        if chunk_file.bad:
            self.mark_dirty(chunk_file)
        return chunk_file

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
        """Read the chunk's header into the page cache in a thread, so that `get` does not block the event loop."""
        if chunk in self._chunks and self._chunks[chunk] is None:
            path = self.path / chunk_file_name(chunk)
            await asyncio.get_running_loop().run_in_executor(io, prefetch_head, path)

    def is_open(self, chunk: int) -> bool:
        return self._chunks.get(chunk) is not None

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
            elif chunk in self.missing_chunks:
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
        if chunk in self.missing_chunks:
            # The new file is empty although the chunk has data, so every block must be fetched.
            self.missing_chunks.discard(chunk)
            chunk_file.mark_all_bad()
        self._chunks[chunk] = chunk_file
        self._files.add(self, chunk_file)
        return chunk_file

    def hold_file(self, chunk: int) -> bool:
        """Reserve a file under a chunk's name until `release_file`, to store a write's data before it is applied.

        This does not create the chunk. Return False if the pool has too few free files. May raise NoSpace, Unavailable
        or OSError.
        """
        self.check_not_removed()
        if chunk not in self._chunks and chunk not in self._spare:
            # Taking the file early must not make the leader refuse writes that fit. Suppose that 2 files are free, and
            # 1 admitted write still needs a file, so there is room for 1 more. If that write takes its file here, only
            # 1 is free, but the write counts as needing one until it is applied. With few files left, the payload
            # therefore stays in the log.
            if not self._pool.accepts_new_chunk(_MIN_FREE_FILES):
                return False
            self._pool.take(self.path / chunk_file_name(chunk))
            self._spare.add(chunk)
            self.has_unsynced_names = True
        self.held.add(chunk)
        return True

    def release_file(self, chunk: int) -> None:
        """End the reservation of a chunk's file, and recycle it in the background if the chunk does not exist."""
        self.held.discard(chunk)
        if chunk in self._spare:
            self._spare.remove(chunk)
            self._pool.released.release(self.path, [chunk_file_name(chunk)])

    def release_spare_files(self) -> None:
        """Recycle the chunk files found at startup that neither the checkpoint nor an unapplied log entry needs.

        May raise OSError.
        """
        for chunk in sorted(self._spare - self.held):
            self._pool.recycle(self.path / chunk_file_name(chunk))
            self._spare.remove(chunk)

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

    def materialize(self, chunk: int) -> bool:
        """Create a file for a chunk that only other replicas hold, with all blocks still to be fetched from them.

        Return False if there is still no space.
        """
        return self.for_write(chunk, 0, 0) is not None

    def lacks_file(self, chunk: int) -> bool:
        return chunk not in self._chunks

    def mark_held_by_peers(self, chunk: int, since: int, owner: int) -> None:
        """Record that this replica has dropped some of a chunk's data for lack of space, because its peers hold it.

        Every other replica that has reached the log index `since` has that data. `owner` is the chunk's volume ID.
        """
        if chunk not in self._chunks:
            self.missing_chunks.add(chunk)
            self._owners.setdefault(chunk, owner)
        self._unchanged_since[chunk] = since

    def blocks_held_by_peers(self, chunk: ChunkFile) -> list[int]:
        """Return the blocks that were dropped for lack of space and have not been fetched back yet."""
        if chunk.id in self._unchanged_since:
            blocks = chunk.bad - chunk.corrupted
            if blocks:
                return sorted(blocks)
            # All of them have been fetched or overwritten, so the index no longer describes any block.
            del self._unchanged_since[chunk.id]
        return []

    def unchanged_since(self, chunk: int, blocks: Collection[int], now: int) -> int:
        """Return the Raft log index after which the given blocks, which this replica lacks, have not changed.

        A peer that has applied that index has current copies. If it is unknown, the result is at least `now`, the log
        index that this replica has applied.
        """
        chunk_file = self._chunks.get(chunk)
        # A file from a Raft snapshot can be newer than what this replica has applied.
        unknown = max(now, self._snapshot_indexes.get(chunk, 0))
        # The recorded index applies only to blocks that were never stored here. A corrupted block may be newer.
        if chunk in self.missing_chunks or (
            chunk_file is not None and chunk_file.bad.issuperset(blocks) and chunk_file.corrupted.isdisjoint(blocks)
        ):
            return self._unchanged_since.get(chunk, unknown)
        return unknown

    def unchanged_since_indexes(self, chunks: Sequence[int]) -> list[int]:
        """Return, for each chunk, the log index after which the data that this replica lacks has not changed.

        The value is 0 if it is unknown.
        """
        return [self._unchanged_since.get(chunk, 0) for chunk in chunks]

    def mark_dirty(self, chunk: ChunkFile) -> None:
        """Include the chunk in the next checkpoint."""
        if not chunk.dirty:
            chunk.dirty = True
            self._dirty.append(chunk)

    def mark_fetched(self, chunk: ChunkFile) -> None:
        """Record that blocks from another replica were written to the chunk and are not durable yet."""
        self.fetched.add(chunk.id)
        self.mark_dirty(chunk)

    def on_checkpoint(self) -> None:
        """Note that a checkpoint has made blocks fetched from peers durable, except in chunks changed since."""
        self.fetched &= {chunk.id for chunk in self._dirty}

    def delete(self, chunks: Iterable[int]) -> None:
        """Delete chunks, ignoring those that do not exist. Their files are returned to the pool in the background."""
        names = []
        for chunk in chunks:
            self.missing_chunks.discard(chunk)
            self._unchanged_since.pop(chunk, None)
            self.missing_blocks.pop(chunk, None)
            self._owners.pop(chunk, None)
            if chunk in self._chunks:
                chunk_file = self._chunks.pop(chunk)
                if chunk_file is not None:
                    self._files.remove(chunk_file)
                # The file has payloads of log entries, so it stays as a spare file until `release_file`.
                if chunk in self.held:
                    self._spare.add(chunk)
                else:
                    names.append(chunk_file_name(chunk))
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
        # link still refers to the live file, which must not be recycled. The name prevents that: when the directory of
        # an unfinished transfer is emptied, only names that begin with CHUNK_PREFIX are recycled, and others are
        # unlinked. The rest of the name tells the pool whether the file is a layer.
        old_path = received.with_name(f"replaced_{received.name}")
        try:
            os.link(path, old_path)
            os.rename(received, path)
        except OSError as error:
            raise disk_failed(error, received) from error
        if chunk_file is not None:
            self._files.remove(chunk_file)
        self._chunks[chunk] = None
        self.has_unsynced_names = True
        self._unchanged_since.pop(chunk, None)
        self.missing_blocks.pop(chunk, None)
        self._owners.pop(chunk, None)
        self._snapshot_indexes[chunk] = snapshot_index
        self.replacements += 1
        return old_path

    def close(self, chunk: ChunkFile) -> None:
        """Close a chunk's file, which must have no changes since the last checkpoint. Its next use reopens it."""
        if self._chunks.get(chunk.id) is chunk:
            self._chunks[chunk.id] = None
            if chunk.bad:
                # The file records which blocks are bad, but not why. When it is reopened, those that are not in this
                # bitmap count as corrupted again.
                self.missing_blocks[chunk.id] = block_bitmap.pack(chunk.bad - chunk.corrupted)
            else:
                self._unchanged_since.pop(chunk.id, None)
            self._files.remove(chunk)

    def close_all(self) -> None:
        """Close all chunks, because the directory is about to be replaced or removed."""
        self._pool.released.cancel(self.path)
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

    @property
    def has_dirty(self) -> bool:
        return bool(self._dirty)

    def take_dirty(self) -> list[ChunkFile]:
        """Return and clear the list of chunks changed since the last call. The caller must `flush` and sync each."""
        taken = self._dirty
        self._dirty = []
        return taken

    def flush(self, chunk: ChunkFile) -> bool:
        """Write the chunk's header and checksums to the page cache. Return False if it has been deleted or closed.

        Raises:
            OSError: The write failed.
        """
        if chunk.stale:
            return False
        # Any change from here on belongs to the next checkpoint.
        chunk.dirty = False
        chunk.flush()
        return True

    def put_back_dirty(self, chunks: list[ChunkFile]) -> None:
        """Include these changed chunks in the next checkpoint again, because the current one has failed."""
        # `mark_dirty` would skip the chunks that were taken but not flushed, because their flag is still set.
        waiting = set(map(id, self._dirty))
        for chunk in chunks:
            # The chunk may have been deleted, closed or replaced since it was taken, so look up its present file.
            current = self.get(chunk.id)
            if current is not None and id(current) not in waiting:
                current.dirty = True
                self._dirty.append(current)


def _classify_bad_blocks(chunk: ChunkFile, missing: Set[int]) -> None:
    """Determine which unusable blocks of a newly opened chunk were corrupted, rather than never stored on this disk.

    `missing` holds the blocks that the checkpoint lists as never stored. The others go into `chunk.corrupted`.

    Raises:
        DiskFailed: A block cannot be read.
    """
    for block in missing - chunk.bad:
        # The block was fetched after the checkpoint, but a power failure may have preserved its checksum without its
        # data. `verify` returns the blocks that fail.
        if chunk.verify(block * BLOCK_SIZE, chunk.read_blocking(block * BLOCK_SIZE, BLOCK_SIZE)):
            chunk.mark_bad([block])
    chunk.corrupted = chunk.bad - missing
