"""Cache file content on the node's disk, and decide which data is worth caching.

The cache holds all or part of the last seen version of each file. It contains only committed data, so any failure can
be treated as a cache miss. A single thread makes all changes, in the order in which they were submitted.

A *stamp* (`ContentStamp`) identifies one version of a file's content, and a cached file is used only for exactly its
stamp. Version numbers grow by one with each change, so the write that creates version 8 can update a cached version 7
in place. A file that an earlier mount has left is *foreign*. It is *adopted* when exactly its version is requested,
which verifies that a power loss has not left it inconsistent, and dropped when another version is.

Reads and writes add files to the cache, with three exceptions:

- Bulk writes, such as a large copy. Their data is rarely read on the same node once it has left the page cache.
- Writes of up to INLINE_LIMIT bytes, which are stored in the metadata. Caching them would slow down a database.
- Large files, if all object stores are inside the cluster. Their disks are as fast as the node's, so writing the data
  to the cache would cost more than reading it again. Only a user's explicit warm-up adds such a file.

The mount reports committed writes with `on_written`. A mount that holds a file's *write lease* records its changes in a
local journal, and sends them to the metaserver later. It reports a small write whose data goes into that journal with
`on_journaled` instead.
"""

import asyncio
import errno
import itertools
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final

from curve_storage.aio.repeat import note_progress, repeat
from curve_storage.fs.client.cache.cache_directory import CacheDirectory, CacheLimits
from curve_storage.fs.client.cache.cached_file import CachedFile, CacheOwner, ContentStamp, ReadRange
from curve_storage.fs.protocol.model import INLINE_LIMIT, Inode
from curve_storage.fuse.ops import Buffer
from curve_storage.telemetry import logs
from curve_storage.units import KiB, MiB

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

_log = logs.get("cache")


class DiskCache:
    """The disk cache of one mount, including the files that earlier processes and mounts left in its directory.

    Args:
        is_store_in_cluster: Returns whether all of the file system's data is on object servers.

    Attributes:
        files: The cached files on the disk, with their space accounting and eviction.
    """

    def __init__(
        self,
        directory: Path,
        limits: CacheLimits,
        owner: CacheOwner,
        is_store_in_cluster: Callable[[], bool] = lambda: False,
    ) -> None:
        self.hits = self.misses = 0
        self.files = CacheDirectory(directory, limits, owner)
        self._is_store_in_cluster = is_store_in_cluster
        self._worker = ThreadPoolExecutor(1, thread_name_prefix="cache")
        self._pending_bytes = 0
        self._stopped = False
        self._last_error = ""

    def __contains__(self, ino: int) -> bool:
        """Return whether any part of any version of a file is known to be cached. This does not access the disk."""
        return ino in self.files

    @property
    def used(self) -> int:
        """The bytes that the cache occupies on the disk."""
        return self.files.used

    def is_cacheable(self, inode: Inode) -> bool:
        """Return whether a file is worth caching. A file that fits inline arrives with its metadata anyway."""
        return inode.size > INLINE_LIMIT and self.files.limits.size > 0

    def is_worth_adding(self, inode: Inode) -> bool:
        """Return whether reads and writes should add a cacheable file to the cache.

        A large file is not added if the file system's data is on the cluster's own object servers.
        """
        return inode.size < _LARGE_FILE_BYTES or not self._is_store_in_cluster()

    async def read(self, inode: Inode, start: int, end: int) -> bytes | None:
        """Return a range of exactly this version of the file, or None on a cache miss."""
        stamp = ContentStamp.of(inode)
        with suppress(OSError):
            if (file := self.files.find(inode.ino)) is not None and file.stamp == stamp and file.has(start, end):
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
            # Skip the data if one batch of evictions is not enough, because `_put` would evict all the rest at once.
            must_evict_more = self.files.evict_batch(spared_ino=ino)
            if not must_evict_more:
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
                self.files.drop(ino)
                raise

        if not await self._run_in_worker(put):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self.files.path))

    async def count_cached(self, inode: Inode, start: int, end: int) -> int:
        """Return how many bytes of a range of exactly this version of the file are cached. Raises OSError."""
        ino = inode.ino
        stamp = ContentStamp.of(inode)

        def count() -> int:
            file = self._find_or_adopt(ino, stamp)
            return file.count_cached(start, end) if file is not None and file.stamp == stamp else 0

        return await self._run_in_worker(count)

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
        if self._stopped or not self.is_cacheable(after):
            return
        ino = after.ino
        is_worth_adding = self.is_worth_adding(after)
        has_become_large = not is_worth_adding and before is not None and self.is_worth_adding(before)
        # Drop a file that this write has made too large. If it stayed, all of its further writes would be cached.
        if has_become_large and self._has_file(ino):
            await self._run_in_worker(lambda: self._attempt(ino, lambda: self.files.drop(ino)))
        adds_file = is_worth_adding and INLINE_LIMIT < _total_length(ranges) < _BULK_WRITE_BYTES
        if adds_file or self._has_file(ino):
            await self._run_in_worker(lambda: self._attempt(ino, lambda: self._advance(before, after, ranges, read)))

    def _has_file(self, ino: int) -> bool:
        """Return whether a file is cached, even if an earlier mount has left it and it has not been indexed yet."""
        with suppress(OSError):
            return ino in self or self.files.find(ino) is not None
        return False

    def on_journaled(self, before: Inode | None, after: Inode, parts: Sequence[tuple[int, bytes]]) -> None:
        """Update a file in the background if it is cached, after a write that this mount has committed under a lease.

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
        await self._run_in_worker(self.files.evict_all)

    async def run(self) -> None:
        """Index the existing files, then evict whenever the disk runs short of space. Runs until cancelled."""
        with suppress(OSError), os.scandir(self.files.path) as entries:
            while await self._run_in_worker(lambda: self.files.index_batch(entries)):
                pass
            self.files.is_indexed = True
        seconds = itertools.count(1)

        async def evict() -> None:
            if next(seconds) % _KEEP_OPEN_SECONDS == 0:
                self.files.close_unused_files()
            if not self.files.is_empty:
                with suppress(OSError):
                    while await self._run_in_worker(self.files.evict_batch):
                        note_progress()

        await repeat("cache eviction", evict, subject=str(self.files.path), interval=1.0, log=_log)

    def stop(self) -> None:
        """Stop all changes to the cache directory, so that the next data process can take it over."""
        self._stopped = True
        self._worker.shutdown(cancel_futures=True)

    def _run_in_worker[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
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
                    folder=str(self.files.path),
                    reason=reason,
                )
            with suppress(OSError):
                self.files.drop(ino)

    def _find_or_adopt(self, ino: int, stamp: ContentStamp | None) -> CachedFile | None:
        """Return the cached file of an inode, or None.

        A file that an earlier mount has left is taken over if it has the content version `stamp`, and is deleted
        otherwise. `stamp` must come from the metaservers or from this mount's journal.
        """
        file = self.files.find(ino)
        if file is not None and file.foreign and (stamp is None or not file.adopt(stamp)):
            self.files.drop(ino)
            return None
        return file

    def _put(self, ino: int, stamp: ContentStamp, offset: int, data: Buffer) -> bool:
        """Write file data to the cache, unless it has a newer version of the file. Return False if it is full."""
        file = self._find_or_adopt(ino, stamp)
        if file is not None and file.stamp.version > stamp.version:
            return True
        if file is not None and file.stamp != stamp:
            # The outdated version may occupy the space that this one needs.
            self.files.drop(ino)
            file = None
        cached_bytes = file.count_cached(offset, offset + len(data)) if file is not None and data else 0
        if not self.files.make_space(ino, len(data) - cached_bytes):
            return False
        file = file or self.files.create(ino, stamp)
        file.put(offset, data)
        file.update_digest()
        self.files.set_size(ino, file.used)
        return True

    def _advance(self, before: Inode | None, after: Inode, ranges: Sequence[tuple[int, int]], read: ReadRange) -> None:
        """Update a cached file to the version `after`, by copying the ranges that a write has changed.

        If the cache does not have the directly preceding version, the file starts again with only these ranges.
        """
        ino = after.ino
        stamp = ContentStamp.of(after)
        stamp_before = None if before is None else ContentStamp.of(before)
        file = self._find_or_adopt(ino, stamp_before)
        if file is not None and not _has_comparable_version(file.stamp, before=stamp_before, after=stamp):
            file = None
        # A concurrent read may already have cached this version or a later one.
        if file is not None and file.stamp.version >= stamp.version:
            return
        if not self._make_space_for_write(after, _total_length(ranges)):
            self.files.drop(ino)
            return
        if file is None or file.stamp.version != stamp.version - 1:
            # Start with an empty cached file, whose placeholder stamp `advance` replaces. `advance` takes unwritten
            # bytes beyond the stamp's size for zeros, so the stamp needs the size before the write. If that is unknown,
            # the new size is a safe substitute.
            size = before.size if before is not None and before.version == stamp.version - 1 else stamp.size
            file = self.files.create(ino, ContentStamp(version=0, last_slice_seq=0, truncations=0, size=size))
        file.advance(stamp, ranges, read)
        self.files.set_size(ino, file.used)

    def _make_space_for_write(self, inode: Inode, length: int) -> bool:
        """Evict other files for `length` written bytes of an inode. Return False if the file should not be cached."""
        # Do not let one large stream of writes evict everything else.
        if inode.used_bytes > self.files.limits.size // 2:
            return False
        must_evict_more = self.files.evict_batch(spared_ino=inode.ino)
        return not must_evict_more and self.files.make_space(inode.ino, length)


def _has_comparable_version(cached: ContentStamp, *, before: ContentStamp | None, after: ContentStamp) -> bool:
    """Return whether a cached file's version number tells how its content relates to a write.

    A mount that holds a write lease on a file assigns version numbers by itself, and they become void if the metaserver
    rejects its changes. For example, lease A reaches version 7, its changes are lost, and another write creates a
    different version 7. `version_lease` is the lease that has assigned a number, or 0 if the metaserver has.
    """
    is_content_before_write = cached == before
    is_final = cached.version_lease == 0
    is_from_same_lease = cached.version_lease == after.version_lease
    return is_content_before_write or is_final or is_from_same_lease


def _total_length(ranges: Sequence[tuple[int, int]]) -> int:
    return sum(end - start for start, end in ranges)
