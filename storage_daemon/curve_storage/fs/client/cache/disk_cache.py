"""A least-recently-used cache of file content on the node's disk.

The cache holds the last seen version of each file. It contains only committed data, so any failure can be treated as a
cache miss. A single thread makes all changes, in the order in which they were submitted. A file that an earlier mount
has left is adopted when exactly its version is requested, and dropped when another version is.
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
from functools import partial
from pathlib import Path
from typing import Final, TypeVar
from weakref import WeakValueDictionary

from curve_storage.fs.client.cache.cached_file import SUMS, CachedFile, Owner, Read, Stamp
from curve_storage.fs.protocol.model import INLINE, Inode, Record
from curve_storage.telemetry import logs
from curve_storage.units import MiB

T = TypeVar("T")
MOST_FILES: Final = 50_000
_KEPT_OPEN: Final = 32
"""How many recently opened cache files are kept open."""
_BACKLOG: Final = 16 * MiB
"""The most bytes that may wait to be written to the cache. If the disk is slower, further data is not cached."""
_SCANNED_AT_ONCE: Final = 500
_CHECKED_AT_ONCE: Final = 4 * MiB

_log = logs.get("cache")


@dataclass(frozen=True)
class Limits:
    """The space limits of a cache.

    Attributes:
        size: The maximum size in bytes. 0 disables the cache.
        free: The fraction of the disk's bytes and inodes that the cache leaves free.
    """

    size: int
    free: float


class Cache:
    """The disk cache of one mount, including the files that earlier processes and mounts left in its directory.

    Attributes:
        used: The bytes that the cache occupies on the disk.
    """

    def __init__(self, folder: Path, limits: Limits, owner: Owner) -> None:
        folder.mkdir(mode=0o700, exist_ok=True)
        self.used = 0
        self._folder = folder
        self._limits = limits
        self._owner = owner
        self._checks: dict[int, asyncio.Task[None]] = {}
        self._sizes: OrderedDict[int, int] = OrderedDict()
        """The bytes on disk for each inode number, least recently used first."""
        self._open: WeakValueDictionary[int, CachedFile] = WeakValueDictionary()
        self._recent: deque[CachedFile] = deque(maxlen=_KEPT_OPEN)
        self._pinned: set[int] = set()
        self._lock = threading.RLock()
        self._worker = ThreadPoolExecutor(1, thread_name_prefix="cache")
        self._backlog = 0
        self._stopped = False
        self._said = ""

    def takes(self, inode: Inode) -> bool:
        """Return whether a file is worth caching. A file that fits inline arrives with its metadata anyway."""
        return inode.size > INLINE and self._limits.size > 0

    async def read(self, inode: Inode, start: int, end: int) -> bytes | None:
        """Return a range of exactly this version of the file, or None on a cache miss."""
        stamp = Stamp.of(inode)
        with suppress(OSError):
            if (file := self.find(inode.node)) is not None and file.stamp == stamp and file.has(start, end):
                if file.foreign:
                    await self._beside(lambda: self._own(inode.node, stamp))
                if not file.foreign:
                    return await asyncio.to_thread(file.read, start, end)
        return None

    def fill(self, inode: Inode, offset: int, data: bytes | bytearray) -> None:
        """Cache data in the background, if there is space.

        `data` must consist of whole pieces of this version of the file, and must not be modified afterwards.
        """
        node, stamp, size = inode.node, Stamp.of(inode), len(data)

        def put() -> None:
            file = self._own(node, stamp)
            if (file is None or file.stamp.version <= stamp.version) and self._make_room(size, node):
                if file is None or file.stamp != stamp:
                    file = self._new(node, stamp)
                if file is not None:
                    file.put(offset, data)
                    file.seal()
                    self._count(node, file)

        self._soon(node, size, put)

    def _soon(self, node: int, size: int, work: Callable[[], None]) -> None:
        def done(_: object) -> None:
            self._backlog -= size

        if self._backlog < _BACKLOG and not self._stopped:
            self._backlog += size
            self._beside(lambda: self._attempt(node, work)).add_done_callback(done)

    async def written(self, before: Inode | None, after: Inode, ranges: Sequence[tuple[int, int]], read: Read) -> None:
        """Update the cache after one command has written these ranges.

        `before` is the inode as it was known when the command was sent, and `after` is the inode in its reply.
        """
        if self.takes(after) and not self._stopped:
            await self._beside(lambda: self._attempt(after.node, lambda: self._advance(before, after, ranges, read)))

    def carried(self, before: Inode | None, after: Inode, records: Sequence[Record]) -> None:
        """Like `on_written`, but in the background and for journaled slices that contain their data."""

        def read(offset: int, size: int) -> bytes:
            record = next(each for each in records if each.offset <= offset < each.end)
            return record.data[offset - record.offset : offset - record.offset + size]

        if self.takes(after):
            ranges = [(record.offset, record.end) for record in records]
            size = sum(record.length for record in records)
            self._soon(after.node, size, lambda: self._advance(before, after, ranges, read))

    async def clear(self) -> None:
        """Evict all unpinned files, to free the disk for data that cannot be fetched again."""
        await self._beside(lambda: self._evict(self.used, len(self._sizes), 0))

    async def keep(self) -> None:
        """Index the existing files, then evict whenever the disk runs short of space. Runs until cancelled."""
        with suppress(OSError), os.scandir(self._folder) as entries:
            while await self._beside(lambda: self._scan(entries)):
                pass
        while True:
            if self._sizes:
                with suppress(OSError):
                    await self._beside(lambda: self._make_room(0, 0))
            await asyncio.sleep(1.0)

    def stop(self) -> None:
        """Stop all changes to the cache directory, so that the next data process can take it over."""
        self._stopped = True
        self._worker.shutdown(cancel_futures=True)

    # ---- Files that the kernel reads directly (FUSE passthrough)

    def pin(self, node: int, stamp: Stamp | None) -> CachedFile | None:
        """Protect a cached file from eviction and return it, or return None if it is not usable.

        With a stamp, the file must be complete and have that version. A pinned file is changed only by `modify_pinned`.
        A file that an earlier mount wrote must be verified first; this call starts that in the background.
        """
        with self._lock, suppress(OSError):
            file = self.find(node)
            if file is not None and (stamp is None or (file.stamp == stamp and file.whole)):
                if file.checked:
                    self._pinned.add(node)
                    return file
                if stamp is not None and node not in self._checks:
                    self._checks[node] = asyncio.ensure_future(self._check(node, file, stamp))
        return None

    async def _check(self, node: int, file: CachedFile, stamp: Stamp) -> None:
        try:
            with suppress(OSError):
                at = 0
                if await self._beside(partial(self._own, node, stamp)) is file:
                    while not file.checked:
                        await self._beside(partial(file.check, at, at := at + _CHECKED_AT_ONCE))
        finally:
            del self._checks[node]

    def unpin(self, node: int) -> None:
        with self._lock:
            self._pinned.discard(node)

    async def change(self, node: int, file: CachedFile, size: int, work: Callable[[], T]) -> T:
        """Run `work`, which grows a pinned file by at most `size` bytes, in the cache's thread.

        The file may exceed the cache's size limit and use half of the space that is normally left free. Raises OSError.
        """

        def change() -> T:
            if size and not self._make_room(size, node) and self._lacking(size, self._limits.free / 2)[0] > 0:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._folder))
            try:
                return work()
            finally:
                self._count(node, file)

        return await self._beside(change)

    def find(self, node: int) -> CachedFile | None:
        """Return the cached file of an inode, or None, and mark it as recently used. Raises OSError."""
        with self._lock:
            file = self._open.get(node)
            if file is None:
                try:
                    file = self._open[node] = CachedFile(self._folder / str(node), self._owner)
                except FileNotFoundError:
                    return None
                self._recent.append(file)
            if node in self._sizes:
                self._sizes.move_to_end(node)
            return file

    def _beside(self, work: Callable[[], T]) -> asyncio.Future[T]:
        if self._stopped:
            # The cache has stopped, so the next data process will serve this request.
            raise asyncio.CancelledError
        return asyncio.get_running_loop().run_in_executor(self._worker, work)

    # ---- Methods that run in the cache's thread

    def _attempt(self, node: int, work: Callable[[], object]) -> None:
        try:
            if node not in self._pinned:
                work()
        except OSError as error:
            if self._said != (said := error.strerror or ""):
                self._said = said
                _log.warning(
                    "failed to write a file to the disk cache; reads will use the object store",
                    ino=node,
                    folder=str(self._folder),
                    reason=said,
                )
            with suppress(OSError):
                self._drop(node)

    def _own(self, node: int, stamp: Stamp | None) -> CachedFile | None:
        """Return the cached file, after adopting or dropping it if an earlier mount has left it.

        `stamp` must come from the metaservers or from this mount's journal.
        """
        file = self.find(node)
        if file is not None and file.foreign and (stamp is None or not file.adopt(stamp)):
            self._drop(node)
            return None
        return file

    def _advance(self, before: Inode | None, after: Inode, ranges: Sequence[tuple[int, int]], read: Read) -> None:
        node, stamp = after.node, Stamp.of(after)
        known = None if before is None else Stamp.of(before)
        file = self._own(node, known)
        if file is not None and file.stamp != known and file.stamp.origin not in (0, stamp.origin):
            # The cached content may come from a journal that was lost.
            file = None
        if file is not None and file.stamp.version >= stamp.version:
            return
        # Do not let one large stream of writes evict everything else.
        if after.used > self._limits.size // 2 or not self._make_room(sum(b - a for a, b in ranges), node):
            self._drop(node)
            return
        if file is None or file.stamp.version != stamp.version - 1:
            size = before.size if before is not None and before.version == stamp.version - 1 else stamp.size
            file = self._new(node, Stamp(0, 0, 0, size))
        if file is not None:
            file.advance(stamp, ranges, read)
            self._count(node, file)

    def _new(self, node: int, stamp: Stamp) -> CachedFile | None:
        """Replace an inode's cached file with an empty one. The old file is not reused, because it may be mapped."""
        if not self._drop(node):
            return None
        file = CachedFile(self._folder / str(node), self._owner, new=True)
        file.become(stamp)
        with self._lock:
            self._open[node] = file
            self._recent.append(file)
        return file

    def _drop(self, node: int) -> bool:
        """Delete a cached file. Return False if it is pinned."""
        path, held = self._folder / str(node), -1
        try:
            with self._lock:
                if node in self._pinned:
                    return False
                self.used -= self._sizes.pop(node, 0)
                if (file := self._open.pop(node, None)) is not None and file in self._recent:
                    self._recent.remove(file)
                Path(f"{path}{SUMS}").unlink(missing_ok=True)
                with suppress(FileNotFoundError):
                    # Keep the file open until the lock is released. Freeing its blocks is slow, and the event loop may
                    # need the lock.
                    held = os.open(path, os.O_PATH)
                    path.unlink()
        finally:
            if held >= 0:
                os.close(held)
        return True

    def _count(self, node: int, file: CachedFile) -> None:
        used = file.used
        with self._lock:
            self.used += used - self._sizes.pop(node, 0)
            self._sizes[node] = used

    def _lacking(self, size: int, share: float) -> tuple[int, int]:
        """Return by how many bytes and files the disk would miss the free fraction `share` after using `size` more."""
        disk = os.statvfs(self._folder)
        blocks, inodes = disk.f_blocks * share - disk.f_bavail, disk.f_files * share - disk.f_favail
        return int(blocks * disk.f_frsize) + size, int(inodes / 2)

    def _make_room(self, size: int, node: int) -> bool:
        short, files = self._lacking(size, self._limits.free)
        files = max(files, len(self._sizes) + (node not in self._sizes) - MOST_FILES)
        return self._evict(max(short, self.used + size - self._limits.size), files, node)

    def _evict(self, size: int, files: int, but: int) -> bool:
        """Evict files other than `exclude` until `size` bytes and `files` files are freed. Return whether they are."""
        while size > 0 or files > 0:
            with self._lock:
                oldest = next((node for node in self._sizes if node != but and node not in self._pinned), None)
            if oldest is None:
                return False
            had = self._sizes[oldest]
            if self._drop(oldest):
                size, files = size - had, files - 1
        return True

    def _scan(self, entries: Iterator[os.DirEntry[str]]) -> bool:
        """Index the next batch of existing cache files. Return False when there are no more."""
        some = list(itertools.islice(entries, _SCANNED_AT_ONCE))
        for entry in some:
            if entry.name.isdigit() and (node := int(entry.name)) not in self._sizes:
                with suppress(FileNotFoundError):
                    used = 512 * entry.stat().st_blocks
                    with suppress(FileNotFoundError):
                        used += 512 * os.stat(f"{entry.path}{SUMS}").st_blocks
                    with self._lock:
                        self.used += used
                        self._sizes[node] = used
                        self._sizes.move_to_end(node, last=False)
        return bool(some)
