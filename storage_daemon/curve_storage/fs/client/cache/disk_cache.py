"""A least-recently-used cache of file content on the node's disk.

The cache holds the last seen version of each file. Reads and writes add files to it, except bulk writes such as a large
copy or the extraction of an archive. Their data is rarely read on the same node once it has left the page cache. Writes
of up to INLINE_LIMIT bytes, which are stored in the metadata instead of in objects, do not add a file either, because
that would slow down the commits of a database.

If all object stores are inside the cluster, only a warm-up adds a large file. Their disks are as fast as the node's, so
writing the data to the cache would cost more than reading it again.

The cache contains only committed data, so any failure can be treated as a cache miss. A single thread makes all
changes, in the order in which they were submitted. A file that an earlier mount has left is adopted when exactly its
version is requested, and dropped when another version is.

A *stamp* (`ContentStamp`) identifies one version of a file's content, and a cached file is used only for exactly its
stamp. Version numbers grow by one with each change, so a write can update a cached file in place if that has the
directly preceding version. A file of an earlier mount is *foreign* until it is adopted, which verifies that a power
loss has not left it inconsistent. A *warm-up* is a user's explicit request to cache files (see `warmer`). A file may be
cached only in part.

*Staged writes* wait on the same disk for their upload, but are not part of the cache. A mount with a *write lease* on a
file assigns its version numbers locally, and records the changes in a *journal* that the metaserver applies later.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar
from weakref import WeakValueDictionary

from curve_storage.aio.repeat import note_progress, repeat
from curve_storage.fs.client.cache.cached_file import CHECKSUM_SUFFIX, CachedFile, CacheOwner, ContentStamp, ReadRange
from curve_storage.fs.client.cache.encrypted_file import EncryptedCachedFile
from curve_storage.fs.protocol.model import INLINE_LIMIT, Inode
from curve_storage.fuse.ops import Buffer
from curve_storage.system.headroom import KEEP_FREE, MIN_FREE
from curve_storage.telemetry import logs
from curve_storage.units import KiB, MiB

T = TypeVar("T")
MAX_FILES: Final = 50_000
_MAX_RECENT_FILES: Final = 32
"""How many recently opened cache files are kept open."""
_KEEP_OPEN_SECONDS: Final = 60
"""The interval at which the disk cache closes its open files, so that unused ones hold no descriptors."""
_MAX_PENDING_BYTES: Final = 16 * MiB
"""The most bytes that may wait to be written to the cache. If the disk is slower, further data is not cached."""
_BULK_WRITE_BYTES: Final = 16 * MiB
"""Commits of at least this many bytes do not add a file to the cache."""
_LARGE_FILE_BYTES: Final = 4 * MiB
"""From this size, reads and writes do not add a file to the cache if all object stores are inside the cluster."""
_SMALL_READ_BYTES: Final = 256 * KiB
"""Up to this size, copying data from the page cache takes less time than switching to a thread."""
_SCAN_BATCH_SIZE: Final = 500
_TRIM_BATCH_SIZE: Final = 8
"""How many files are evicted at a time from a cache that exceeds its limits. A commit may have to wait for them."""

_log = logs.get("cache")


@dataclass(frozen=True)
class CacheLimits:
    """The space limits of a cache.

    Attributes:
        size: The maximum size in bytes. 0 disables the cache.
        free: The fraction of the disk's bytes and inodes that the cache leaves free.
    """

    size: int
    free: float


class DiskCache:
    """The disk cache of one mount, including the files that earlier processes and mounts left in its directory.

    Args:
        is_store_in_cluster: Returns whether all of the file system's data is on object servers.

    Attributes:
        used: The bytes that the cache occupies on the disk.
    """

    def __init__(
        self,
        directory: Path,
        limits: CacheLimits,
        owner: CacheOwner,
        is_store_in_cluster: Callable[[], bool] = lambda: False,
    ) -> None:
        directory.mkdir(mode=0o700, exist_ok=True)
        self.used = 0
        self.hits = self.misses = 0
        self._directory = directory
        self._limits = limits
        self._owner = owner
        self._file_class = CachedFile if owner.cipher is None else EncryptedCachedFile
        self._is_store_in_cluster = is_store_in_cluster
        self._sizes: OrderedDict[int, int] = OrderedDict()
        """The bytes on disk for each inode number, least recently used first."""
        self._is_indexed = False
        """Whether `_sizes` includes all files that earlier processes have left."""
        self._open: WeakValueDictionary[int, CachedFile] = WeakValueDictionary()
        """The files that are open. An entry disappears, and its file is closed, when nothing else refers to it."""
        self._recent: deque[CachedFile] = deque(maxlen=_MAX_RECENT_FILES)
        """Keeps the most recently opened files in `_open`."""
        self._lock = threading.RLock()
        """Protects `used`, `_sizes`, `_open` and `_recent`, which the event loop shares with the cache's thread."""
        self._worker = ThreadPoolExecutor(1, thread_name_prefix="cache")
        self._pending_bytes = 0
        self._stopped = False
        self._last_error = ""

    def __contains__(self, ino: int) -> bool:
        """Return whether any part of any version of a file is known to be cached. This does not access the disk."""
        return ino in self._sizes

    def is_cacheable(self, inode: Inode) -> bool:
        """Return whether a file is worth caching. A file that fits inline arrives with its metadata anyway."""
        return inode.size > INLINE_LIMIT and self._limits.size > 0

    def is_worth_adding(self, inode: Inode) -> bool:
        """Return whether reads and writes should add a cacheable file to the cache.

        A large file is not added if the file system's data is on the cluster's own object servers.
        """
        return inode.size < _LARGE_FILE_BYTES or not self._is_store_in_cluster()

    async def read(self, inode: Inode, start: int, end: int) -> bytes | None:
        """Return a range of exactly this version of the file, or None on a cache miss."""
        stamp = ContentStamp.of(inode)
        with suppress(OSError):
            if (file := self.find(inode.ino)) is not None and file.stamp == stamp and file.has(start, end):
                # Adopting a file changes its header, which only the cache's thread may do.
                if file.foreign:
                    await self._run_in_worker(lambda: self._find_or_adopt(inode.ino, stamp))
                if not file.foreign:
                    data = file.read_from_page_cache(start, end) if end - start <= _SMALL_READ_BYTES else None
                    return data or await asyncio.to_thread(file.read, start, end)
        return None

    def fill(self, inode: Inode, offset: int, data: Buffer) -> None:
        """Write data that was read from the object store into the cache in the background, if there is space.

        `data` must consist of whole pieces (PIECE_SIZE bytes) of this version of the file, and must not be modified
        afterwards.
        """
        ino = inode.ino
        stamp = ContentStamp.of(inode)
        # Copy views once the queue is half full, because each of them can keep a whole object in memory.
        if isinstance(data, memoryview) and _MAX_PENDING_BYTES // 2 <= self._pending_bytes < _MAX_PENDING_BYTES:
            data = bytes(data)

        def put() -> None:
            # `_trim` returns False if one batch of evictions may not have been enough. The data is then skipped,
            # because `_put` would evict all the rest at once.
            if self._trim(ino):
                self._put(ino, stamp, offset, data)

        self._submit_if_idle(ino, len(data), put)

    async def fill_and_wait(self, inode: Inode, offset: int, data: Buffer) -> None:
        """Write data from the object store into the cache, and wait until it is written, even if the disk is busy.

        The requirements for `data` are those of `fill`. Raises OSError, such as ENOSPC.
        """
        ino = inode.ino
        stamp = ContentStamp.of(inode)

        def put() -> bool:
            try:
                return self._put(ino, stamp, offset, data)
            except OSError:
                self._drop(ino)
                raise

        if not await self._run_in_worker(put):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._directory))

    async def count_cached(self, inode: Inode, start: int, end: int) -> int:
        """Return how many bytes of a range of exactly this version of the file are cached. Raises OSError."""
        ino = inode.ino
        stamp = ContentStamp.of(inode)

        def count() -> int:
            file = self._find_or_adopt(ino, stamp)
            return file.count_cached(start, end) if file is not None and file.stamp == stamp else 0

        return await self._run_in_worker(count)

    def capacity(self) -> int:
        """Return the bytes that the cache may occupy, given its limits and the disk's free space. Raises OSError."""
        missing_bytes, _ = self._shortfall(0, self._limits.free)
        return max(0, min(self._limits.size, self.used - missing_bytes))

    def has_room(self) -> bool:
        """Return whether the node's disk has room for more staged writes. Raises OSError.

        Unlike cached data, they may use a part of the space that the cache leaves free (see `system.headroom`).
        """
        # If the cache leaves KEEP_FREE of the disk free, staged writes leave MIN_FREE. Other limits scale likewise.
        missing_bytes, _ = self._shortfall(0, self._limits.free * MIN_FREE / KEEP_FREE)
        return missing_bytes <= 0

    def _submit_if_idle(self, ino: int, size: int, work: Callable[[], object]) -> None:
        """Queue a change of `size` bytes for the cache's thread, or skip it if too much is waiting already.

        Skipping is safe even for a write: the cached file keeps its old stamp, so it is not used for the new version.
        """

        def done(_: object) -> None:
            self._pending_bytes -= size

        if self._pending_bytes < _MAX_PENDING_BYTES and not self._stopped:
            self._pending_bytes += size
            self._run_in_worker(lambda: self._attempt(ino, work)).add_done_callback(done)

    async def on_written(
        self, before: Inode | None, after: Inode, ranges: Sequence[tuple[int, int]], read: ReadRange
    ) -> None:
        """Copy the data of a committed write into the cache. `read` supplies the bytes of the written `ranges`.

        `before` is the inode as it was known when the command was sent, and `after` is the inode in its reply. A bulk
        write or a small write only updates a file that is already cached.
        """
        adds_file = INLINE_LIMIT < sum(end - start for start, end in ranges) < _BULK_WRITE_BYTES
        if self._stopped or not self.is_cacheable(after):
            return
        if not self.is_worth_adding(after):
            adds_file = False
            if before is not None and self.is_worth_adding(before) and self._has_file(after.ino):
                # The file has just become large. If it stayed, all of its further writes would be cached.
                await self._run_in_worker(lambda: self._attempt(after.ino, lambda: self._drop(after.ino)))
        if adds_file or self._has_file(after.ino):
            await self._run_in_worker(
                lambda: self._attempt(after.ino, lambda: self._advance(before, after, ranges, read))
            )

    def _has_file(self, ino: int) -> bool:
        """Return whether a file is cached, even if an earlier mount has left it and it has not been indexed yet."""
        with suppress(OSError):
            return ino in self or self.find(ino) is not None
        return False

    def on_journaled(self, before: Inode | None, after: Inode, parts: Sequence[tuple[int, bytes]]) -> None:
        """Update a file in the background if it is cached, after a write has been appended to a write-behind journal.

        `parts` are its (offset, data) pairs. `before` and `after` are the inode before and after the write.
        """

        def read(offset: int, size: int) -> bytes:
            start, data = next((start, data) for start, data in parts if start <= offset < start + len(data))
            return data[offset - start : offset - start + size]

        if after.ino in self:
            ranges = [(start, start + len(data)) for start, data in parts]
            size = sum(len(data) for _, data in parts)
            self._submit_if_idle(after.ino, size, lambda: self._advance(before, after, ranges, read))

    async def clear(self) -> None:
        """Evict all files, to free the disk for uncommitted writes."""
        await self._run_in_worker(lambda: self._evict(self.used, len(self._sizes), 0))

    async def run(self) -> None:
        """Index the existing files, then evict whenever the disk runs short of space. Runs until cancelled."""
        with suppress(OSError), os.scandir(self._directory) as entries:
            while await self._run_in_worker(lambda: self._scan(entries)):
                pass
            self._is_indexed = True
        seconds = itertools.count(1)

        async def evict() -> None:
            if next(seconds) % _KEEP_OPEN_SECONDS == 0:
                with self._lock:
                    self._recent.clear()
            if self._sizes:
                with suppress(OSError):
                    # Evict batch by batch until no more is needed. 0 means that no inode is spared.
                    while not await self._run_in_worker(lambda: self._trim(0)):
                        note_progress()

        await repeat("cache eviction", evict, subject=str(self._directory), interval=1.0, log=_log)

    def stop(self) -> None:
        """Stop all changes to the cache directory, so that the next data process can take it over."""
        self._stopped = True
        self._worker.shutdown(cancel_futures=True)

    def find(self, ino: int) -> CachedFile | None:
        """Return the cached file of an inode, or None, and mark it as recently used. Raises OSError."""
        with self._lock:
            file = self._open.get(ino)
            if file is None:
                if not self._may_be_on_disk(ino):
                    return None
                try:
                    file = self._open[ino] = self._file_class(self._directory / str(ino), self._owner)
                except FileNotFoundError:
                    return None
                self._recent.append(file)
            if ino in self._sizes:
                self._sizes.move_to_end(ino)
            return file

    def _may_be_on_disk(self, ino: int) -> bool:
        return ino in self._sizes or not self._is_indexed

    def _run_in_worker(self, work: Callable[[], T]) -> asyncio.Future[T]:
        if self._stopped:
            # The cache has stopped, so the next data process will serve this request.
            raise asyncio.CancelledError
        return asyncio.get_running_loop().run_in_executor(self._worker, work)

    # ---- Methods that run in the cache's thread

    def _attempt(self, ino: int, work: Callable[[], object]) -> None:
        """Run a change of a cached file. If it fails, drop the file and log the error, unless that repeats."""
        try:
            work()
        except OSError as error:
            if self._last_error != (reason := error.strerror or ""):
                self._last_error = reason
                _log.warning(
                    "failed to write a file to the disk cache; reads will use the object store",
                    ino=ino,
                    folder=str(self._directory),
                    reason=reason,
                )
            with suppress(OSError):
                self._drop(ino)

    def _find_or_adopt(self, ino: int, stamp: ContentStamp | None) -> CachedFile | None:
        """Return the cached file of an inode, or None.

        A file that an earlier mount has left is taken over if it has the content version `stamp`, and is deleted
        otherwise. `stamp` must come from the metaservers or from this mount's journal.
        """
        file = self.find(ino)
        if file is not None and file.foreign and (stamp is None or not file.adopt(stamp)):
            self._drop(ino)
            return None
        return file

    def _put(self, ino: int, stamp: ContentStamp, offset: int, data: Buffer) -> bool:
        """Write file data to the cache, unless it has a newer version of the file. Return False if it is full."""
        file = self._find_or_adopt(ino, stamp)
        if file is not None and file.stamp.version > stamp.version:
            return True
        if file is not None and file.stamp != stamp:
            # The outdated version may occupy the space that this one needs.
            self._drop(ino)
            file = None
        present = file.count_cached(offset, offset + len(data)) if file is not None and data else 0
        if not self._make_space(len(data) - present, ino):
            return False
        file = file or self._create_file(ino, stamp)
        file.put(offset, data)
        file.update_digest()
        self._update_size(ino, file.used)
        return True

    def _advance(self, before: Inode | None, after: Inode, ranges: Sequence[tuple[int, int]], read: ReadRange) -> None:
        """Update a cached file to the version `after`, by copying the ranges that a write has changed.

        If the cache does not have the directly preceding version, the file starts again with only these ranges.
        """
        ino = after.ino
        stamp = ContentStamp.of(after)
        known = None if before is None else ContentStamp.of(before)
        # `known` is the content before this write. An earlier mount's file is useful only if it has exactly that.
        file = self._find_or_adopt(ino, known)
        # A version number that another lease has assigned may be void. For example, lease A reaches version 7, its
        # journal is lost, and another write creates a different version 7. The checks below compare only numbers, so
        # they may use the cached file only in three cases:
        #     - It has exactly the content before this write.
        #     - The metaserver has assigned its number (`version_lease` is 0), which is therefore final.
        #     - The lease of this write has assigned its number.
        if file is not None and file.stamp != known and file.stamp.version_lease not in (0, stamp.version_lease):
            file = None
        # A concurrent read may already have cached this version or a later one.
        if file is not None and file.stamp.version >= stamp.version:
            return
        # Do not let one large stream of writes evict everything else.
        too_large = after.used_bytes > self._limits.size // 2
        if too_large or not self._trim(ino) or not self._make_space(sum(b - a for a, b in ranges), ino):
            self._drop(ino)
            return
        if file is None or file.stamp.version != stamp.version - 1:
            # Start with an empty file, whose stamp has only a size. `advance` takes unwritten bytes beyond that size
            # for zeros, so it must be the size before the write. If that is unknown, the new size is a safe substitute.
            size = before.size if before is not None and before.version == stamp.version - 1 else stamp.size
            file = self._create_file(ino, ContentStamp(0, 0, 0, size))
        file.advance(stamp, ranges, read)
        self._update_size(ino, file.used)

    def _create_file(self, ino: int, stamp: ContentStamp) -> CachedFile:
        """Replace an inode's cached file with an empty one. The old file is not reused, because it may be in use."""
        if self._may_be_on_disk(ino):
            self._drop(ino)
        file = self._file_class(self._directory / str(ino), self._owner, new=True)
        file.set_stamp(stamp)
        with self._lock:
            self._open[ino] = file
            self._recent.append(file)
        return file

    def _drop(self, ino: int) -> None:
        """Delete a cached file."""
        path = self._directory / str(ino)
        descriptor = -1
        try:
            with self._lock:
                self.used -= self._sizes.pop(ino, 0)
                if (file := self._open.pop(ino, None)) is not None and file in self._recent:
                    self._recent.remove(file)
                Path(f"{path}{CHECKSUM_SUFFIX}").unlink(missing_ok=True)
                with suppress(FileNotFoundError):
                    # Keep the file open until the lock is released. Freeing its blocks is slow, and the event loop may
                    # need the lock.
                    descriptor = os.open(path, os.O_PATH)
                    path.unlink()
        finally:
            if descriptor >= 0:
                os.close(descriptor)

    def _update_size(self, ino: int, used: int) -> None:
        with self._lock:
            self.used += used - self._sizes.pop(ino, 0)
            self._sizes[ino] = used

    def _shortfall(self, size: int, share: float) -> tuple[int, int]:
        """Return how many bytes and cache files must be freed to store `size` more bytes on the disk.

        The fraction `share` of the disk's bytes and inodes must stay free. A result of 0 or less means that there is
        enough space.
        """
        disk = os.statvfs(self._directory)
        blocks = disk.f_blocks * share - disk.f_bavail
        inodes = disk.f_files * share - disk.f_favail
        # Each cached file takes two inodes: one for its data, and one for its checksums.
        return int(blocks * disk.f_frsize) + size, int(inodes / 2)

    def _excess(self, size: int, ino: int) -> tuple[int, int]:
        """Return how many bytes and files must be evicted to cache `size` more bytes of an inode within all limits."""
        short, files = self._shortfall(size, self._limits.free)
        files = max(files, len(self._sizes) + (ino not in self._sizes) - MAX_FILES)
        return max(short, self.used + size - self._limits.size), files

    def _make_space(self, size: int, ino: int) -> bool:
        """Evict as many other files as it takes to cache `size` more bytes of an inode. Return whether they fit."""
        excess_bytes, excess_files = self._excess(size, ino)
        return self._evict(excess_bytes, excess_files, ino)

    def _trim(self, exclude: int) -> bool:
        """Evict one batch of files if the cache exceeds its limits. Return False if there may be more to evict.

        The inode `exclude` is not evicted, and room is kept for it in the limit on the number of files. 0 is no inode.

        When another program fills the disk, thousands of files may have to go. Evicting them all at once would occupy
        the cache's thread, for which fsync and close wait, for many seconds.
        """
        for _ in range(_TRIM_BATCH_SIZE):
            if max(self._excess(0, exclude)) <= 0 or not self._evict(0, 1, exclude):
                return True
        return False

    def _evict(self, size: int, files: int, exclude: int) -> bool:
        """Evict files other than `exclude` until `size` bytes and `files` files are freed. Return whether they are."""
        while size > 0 or files > 0:
            with self._lock:
                oldest = next((ino for ino in self._sizes if ino != exclude), None)
            if oldest is None:
                return False
            size -= self._sizes[oldest]
            files -= 1
            self._drop(oldest)
        return True

    def _scan(self, entries: Iterator[os.DirEntry[str]]) -> bool:
        """Index the next batch of existing cache files. Return False when there are no more."""
        batch = list(itertools.islice(entries, _SCAN_BATCH_SIZE))
        for entry in batch:
            if entry.name.isdigit() and (ino := int(entry.name)) not in self._sizes:
                with suppress(FileNotFoundError):
                    used = 512 * entry.stat().st_blocks
                    with suppress(FileNotFoundError):
                        used += 512 * os.stat(f"{entry.path}{CHECKSUM_SUFFIX}").st_blocks
                    with self._lock:
                        self.used += used
                        self._sizes[ino] = used
                        # This process has not used the file yet, so it is the first to be evicted.
                        self._sizes.move_to_end(ino, last=False)
        return bool(batch)
