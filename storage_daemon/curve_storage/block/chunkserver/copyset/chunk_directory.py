"""The chunk files of one copyset: which exist, which are open, which have changed since the last checkpoint.

`hollow` chunks exist in the replicated state but have no file here (there was no space, and the other replicas have
their content, or the file is lost): it is fetched from another replica as soon as there is a file for it. Which blocks
of a file are still to be fetched, and since when they have not changed, is kept when it is closed, and by checkpoints.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Collection, Iterable, Sequence, Set
from concurrent.futures import Executor
from pathlib import Path
from typing import Final

from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.disk import block_bitmap
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile, fetch_head
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.released_files import CHUNK_PREFIX
from curve_storage.errors import NoSpace, Unavailable
from curve_storage.replica_server.disk.errors import NO_SPACE, disk_failed
from curve_storage.telemetry import logs
from curve_storage.units import BLOCK_SIZE

PREFIX: Final = CHUNK_PREFIX
_SCAN: Final = 32

log: Final = logs.get("chunks")


def chunk_file_name(chunk: int) -> str:
    return f"{PREFIX}{chunk:016x}"


_NAME_LENGTH: Final = len(chunk_file_name(0))


def chunk_of(name: str) -> int | None:
    """The chunk of a file that begins with PREFIX: -1 when its name has rotted (a flipped bit leaves the length), None
    when it is none of this version's."""
    if len(name) != _NAME_LENGTH:
        return None
    try:
        chunk = int(name[len(PREFIX) :], 16)
    except ValueError:
        return -1
    return chunk if name == chunk_file_name(chunk) else -1


class OpenFiles:
    """Bounds the open chunks of all copysets (second chance); changed ones stay open until their checkpoint."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._queue: deque[tuple[ChunkDirectory, ChunkFile]] = deque()

    def __len__(self) -> int:
        return len(self._queue)

    def suspect(self) -> set[int]:
        return {directory.group for directory, chunk in self._queue if chunk.bad and not chunk.stale}

    def opened(self, directory: ChunkDirectory, chunk: ChunkFile) -> None:
        self.trim()
        # Only now: the caller is about to use (and perhaps change) it.
        self._queue.append((directory, chunk))

    def trim(self) -> None:
        """Closes some of what is beyond the limit; also called after checkpoints, when nothing is changed any more."""
        for _ in range(min(_SCAN, len(self._queue))):
            if len(self._queue) < self._limit:
                break
            owner, oldest = self._queue.popleft()
            if oldest.stale:
                continue
            if oldest.dirty or oldest.used:
                oldest.used = False
                self._queue.append((owner, oldest))
            else:
                owner.close(oldest)


class ChunkDirectory:
    def __init__(self, path: Path, group: int, pool: ChunkPool, files: OpenFiles) -> None:
        self.path = path
        self.group = group
        self._pool = pool
        self._files = files
        self._chunks: dict[int, ChunkFile | None] = {}
        self.hollow: set[int] = set()
        self._since: dict[int, int] = {}
        """Chunk → log index: what is missing of it here has not changed after that."""
        self.missing: dict[int, bytes] = {}
        """Of files with bad blocks that are not open: those that are still to be fetched, without damaged ones, as
        `block_set` packs them."""
        self.renewals = 0
        """Times that another replica's state, or a chunk of it, took the place of what was here."""
        self._reached: dict[int, int] = {}
        """Of such chunks the log index that the other replica had reached, when this one is not there yet."""
        self.removed = False
        """The replica was removed: the files are in the trash, and the path may be another replica's by now."""
        self._dirty: list[ChunkFile] = []
        self.fetched: set[int] = set()
        """Chunks with blocks of other replicas that no checkpoint holds yet. A loss of power takes them away, and the
        log does not bring them back."""
        self._owners: dict[int, int] = {}
        """Volumes of the chunks that were open once, and of hollow ones."""

    def load(self, meta: CopysetMeta) -> None:
        """Takes over what the last checkpoint lists. Files made after it are recycled (the log makes them again);
        listed chunks without a file become hollow (unless the log deletes them); what a newer version has made stays.
        Raises OSError."""
        self.removed = False
        self.renewals += 1
        self._reached = {}
        listed = set(meta.chunks)
        hollow = set(meta.hollow)
        present, newer = set(), []
        for name in os.listdir(self.path):
            if not name.startswith(PREFIX):
                continue
            chunk = chunk_of(name)
            if chunk is None:
                newer.append(name)
            elif chunk in listed and chunk not in hollow:
                present.add(chunk)
            else:
                self._pool.give_back(self.path / name)
        if newer:
            log.warning(
                "chunk files of a newer version, left alone", path=str(self.path), count=len(newer), one=newer[0]
            )
        self._chunks = dict.fromkeys(sorted(present))
        self.hollow = (listed | hollow) - present
        self._since = {chunk: since for chunk, since in zip(meta.hollow, meta.since, strict=False) if since}
        self.missing = {}
        for chunk, since, blocks in meta.unfilled:
            if chunk in present:
                self.missing[chunk] = blocks
                if since:
                    self._since[chunk] = since
        self._dirty = []
        self.fetched.clear()
        self._owners = {chunk: owner for chunk, owner in zip(meta.hollow, meta.owners, strict=False) if owner}

    def __len__(self) -> int:
        return len(self._chunks) + len(self.hollow)

    def ids(self) -> list[int]:
        """Every chunk of the replicated state, hollow ones included."""
        return sorted({*self._chunks, *self.hollow})

    def with_files(self) -> list[int]:
        return sorted(self._chunks)

    def suspect(self) -> list[int]:
        """Chunks with a file, and blocks that are known to be bad."""
        return [*self.missing, *[number for number, chunk in self._chunks.items() if chunk is not None and chunk.bad]]

    def unfilled(self) -> list[tuple[int, int, bytes]]:
        """Of each of them what `missing` and `since_of` say, for the checkpoint."""
        found = [(number, self._since.get(number, 0), blocks) for number, blocks in self.missing.items()]
        for number, chunk in self._chunks.items():
            if chunk is not None and chunk.bad:
                found.append((number, self._since.get(number, 0), block_bitmap.pack(chunk.bad - chunk.damaged)))
        return found

    def exists(self, chunk: int) -> bool:
        return chunk in self._chunks or chunk in self.hollow

    def get(self, chunk: int, wait: bool = True) -> ChunkFile | None:
        """The open chunk, None when it has no file here (it may be hollow). Raises DiskFailed, Unavailable; without
        `wait` BlockingIOError when opening it takes the disk: see `ready`."""
        found = self._chunks.get(chunk)
        if found is not None:
            found.used = True
            return found
        if chunk not in self._chunks:
            return None
        self.refuse_removed()
        path = self.path / chunk_file_name(chunk)
        try:
            found = ChunkFile.open(path, self.group, chunk, wait)
        except BlockingIOError:
            raise
        except OSError as error:
            raise disk_failed(error, path) from error
        _recall(found, block_bitmap.unpack(self.missing.pop(chunk, b"")))
        self._chunks[chunk] = found
        self._files.opened(self, found)
        if found.bad:
            self.changed(found)
        return found

    def owner(self, chunk: int, wait: bool = True) -> int:
        """The volume that wrote the chunk first; 0: not known here. Raises as `get`."""
        found = self._owners.get(chunk)
        if found is None:
            opened = self.get(chunk, wait)
            found = opened.volume if opened is not None else 0
            if found:
                self._owners[chunk] = found
        return found

    async def ready(self, chunk: int, io: Executor) -> None:
        """What `get` reads is in the page cache afterwards."""
        if chunk in self._chunks and self._chunks[chunk] is None:
            path = self.path / chunk_file_name(chunk)
            await asyncio.get_running_loop().run_in_executor(io, fetch_head, path)

    def is_open(self, chunk: int) -> bool:
        return self._chunks.get(chunk) is not None

    def for_write(self, chunk: int, volume: int, sn: int) -> ChunkFile | None:
        """The chunk, created when absent and marked as changed. None: there is no space for a file."""
        found = self._chunks.get(chunk)
        if found is None:
            found = self.get(chunk) or self._create(chunk, volume, sn)
            if found is None:
                return None
        if sn > found.sn:
            found.sn = sn
        if not found.dirty:
            found.dirty = True
            self._dirty.append(found)
            found.volume = found.volume or volume  # lost with a damaged header
        return found

    def _create(self, chunk: int, volume: int, sn: int) -> ChunkFile | None:
        self.refuse_removed()
        path = self.path / chunk_file_name(chunk)
        try:
            if chunk in self.hollow:
                self._pool.take(path)  # others have its content: no need to go beyond the pool
            else:
                self._pool.take_beyond(path)
        except NoSpace:
            return None
        except OSError as error:
            if error.errno in NO_SPACE:
                return None
            raise disk_failed(error, path) from error
        found = ChunkFile.create(path, self.group, chunk, self._owners.get(chunk, volume), sn)
        if chunk in self.hollow:
            self.hollow.discard(chunk)
            found.mark_all_bad()
        self._chunks[chunk] = found
        self._files.opened(self, found)
        return found

    def materialize(self, chunk: int) -> bool:
        """Gives a hollow chunk a file whose blocks are all to be fetched. False: still no space."""
        return self.for_write(chunk, 0, 0) is not None

    def lacks_file(self, chunk: int) -> bool:
        return chunk not in self._chunks

    def leave_to_others(self, chunk: int, since: int, owner: int) -> None:
        """Every other replica that has reached `since` has what is missing here."""
        if chunk not in self._chunks:
            self.hollow.add(chunk)
            self._owners.setdefault(chunk, owner)
        self._since[chunk] = since

    def left_to_others(self, chunk: ChunkFile) -> list[int]:
        """The blocks that are still missing for that reason."""
        if chunk.id in self._since:
            blocks = chunk.bad - chunk.damaged
            if blocks:
                return sorted(blocks)
            del self._since[chunk.id]
        return []

    def unchanged_since(self, chunk: int, blocks: Collection[int], now: int) -> int:
        """Since when these blocks, missing here, have not changed; `now` or later when that is not known."""
        found, unknown = self._chunks.get(chunk), max(now, self._reached.get(chunk, 0))
        if chunk in self.hollow or (
            found is not None and found.bad.issuperset(blocks) and found.damaged.isdisjoint(blocks)
        ):
            return self._since.get(chunk, unknown)
        return unknown

    def since_of(self, chunks: Sequence[int]) -> list[int]:
        """0 where that is not known."""
        return [self._since.get(chunk, 0) for chunk in chunks]

    def changed(self, chunk: ChunkFile) -> None:
        if not chunk.dirty:
            chunk.dirty = True
            self._dirty.append(chunk)

    def has_fetched(self, chunk: ChunkFile) -> None:
        """Some blocks of another replica are in it now."""
        self.fetched.add(chunk.id)
        self.changed(chunk)

    def checkpointed(self) -> None:
        """The chunks last taken as dirty are durable, and so is what is known of them. Some were changed since."""
        self.fetched &= {chunk.id for chunk in self._dirty}

    def delete(self, chunks: Iterable[int]) -> None:
        """Absent ones are fine. Their files leave the disk by and by."""
        names = []
        for chunk in chunks:
            self.hollow.discard(chunk)
            self._since.pop(chunk, None)
            self.missing.pop(chunk, None)
            self._owners.pop(chunk, None)
            if chunk in self._chunks:
                found = self._chunks.pop(chunk)
                if found is not None:
                    found.stale = True
                names.append(chunk_file_name(chunk))
        if names:
            self._pool.left.leave(self.path, names)

    def exchange(self, chunk: int, received: Path, reached: int) -> Path:
        """A durable file of another replica, at log index `reached`, takes the place of this chunk's. Returns where
        that is: it goes to the pool when the directory is synced. A crash leaves one of them. Raises DiskFailed."""
        found, path = self._chunks[chunk], self.path / received.name
        aside = received.with_name(f"replaced_{chunk:016x}")  # whoever clears up after a crash only takes the name away
        try:
            os.link(path, aside)
            os.rename(received, path)
        except OSError as error:
            raise disk_failed(error, received) from error
        if found is not None:
            found.stale = True
        self._chunks[chunk] = None
        self._since.pop(chunk, None)
        self.missing.pop(chunk, None)
        self._owners.pop(chunk, None)
        self._reached[chunk] = reached
        self.renewals += 1
        return aside

    def close(self, chunk: ChunkFile) -> None:
        """Forgets the open file (never a changed one); the next use opens it again."""
        if self._chunks.get(chunk.id) is chunk:
            self._chunks[chunk.id] = None
            if chunk.bad:
                self.missing[chunk.id] = block_bitmap.pack(chunk.bad - chunk.damaged)
            else:
                self._since.pop(chunk.id, None)
            chunk.stale = True

    def close_all(self) -> None:
        """The directory is about to be another one."""
        self._pool.left.replaced(self.path)
        for chunk, found in self._chunks.items():
            if found is not None:
                found.stale = True
                self._chunks[chunk] = None
        self._dirty = []

    def remove(self) -> None:
        """For those who still hold this replica: nothing is opened or made under its path any more."""
        self.close_all()
        self.removed = True

    def refuse_removed(self) -> None:
        """Raises Unavailable."""
        if self.removed:
            raise Unavailable(
                "this replica was removed", where=str(self.path), todo="Ask the copyset's other chunkservers"
            )

    @property
    def has_dirty(self) -> bool:
        return bool(self._dirty)

    def take_dirty(self) -> list[ChunkFile]:
        """The chunks changed since the last call. The caller calls `flush` on each and syncs them."""
        taken, self._dirty = self._dirty, []
        return taken

    def flush(self, chunk: ChunkFile) -> bool:
        """Header and table into the page cache; False when the chunk was deleted meanwhile. Raises OSError."""
        if chunk.stale:
            return False
        chunk.dirty = False  # from here on a change belongs to the next checkpoint
        chunk.flush()
        return True

    def put_back_dirty(self, chunks: list[ChunkFile]) -> None:
        """The checkpoint did not succeed: these are still to be synced."""
        waiting = set(map(id, self._dirty))
        for chunk in chunks:
            current = self.get(chunk.id)
            if current is not None and id(current) not in waiting:
                current.dirty = True
                self._dirty.append(current)


def _recall(chunk: ChunkFile, missing: Set[int]) -> None:
    """Tells what the file, just opened, was known to lack from what has gone bad by itself. Raises DiskFailed."""
    for block in missing - chunk.bad:
        # Fetched, but a loss of power may have kept the checksum and not the data.
        if chunk.check(block * BLOCK_SIZE, chunk.read_blocking(block * BLOCK_SIZE, BLOCK_SIZE)):
            chunk.mark_bad([block])
    chunk.damaged = chunk.bad - missing
