"""Keep the files of a disk cache within its space limits, by evicting the least recently used ones.

The directory has two files for each cached inode: `<ino>` with the data, and `<ino>.sums` with the checksums. This
module only passes on the `ContentStamp`, which identifies the version of the content, and the `CacheOwner`, which has
the file system, the mount and the encryption key.

One thread, the cache's, makes all changes on the disk. The event loop only looks up files and reads the totals.
"""

import itertools
import os
import threading
from collections import OrderedDict, deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from curve_storage.fs.client.cache.cached_file import CHECKSUM_SUFFIX, CachedFile, CacheOwner, ContentStamp
from curve_storage.fs.client.cache.encrypted_file import EncryptedCachedFile
from curve_storage.system.headroom import KEEP_FREE, MIN_FREE

MAX_FILES: Final = 50_000
NO_INO: Final = 0
"""The value of `spared_ino` with which any file may be evicted."""
_MAX_RECENT_FILES: Final = 32
"""How many recently opened cache files are kept open."""
_SCAN_BATCH_SIZE: Final = 500
_TRIM_BATCH_SIZE: Final = 8
"""How many files are evicted at a time from a cache that exceeds its limits. An fsync may have to wait for them."""


@dataclass(frozen=True)
class CacheLimits:
    """The space limits of a cache.

    Attributes:
        size: The maximum size in bytes. 0 disables the cache.
        free: The fraction of the disk's bytes and inodes that the cache leaves free.
    """

    size: int
    free: float


class _Excess(NamedTuple):
    """How many bytes and how many cached files must be evicted. A value of 0 or less means none."""

    bytes: int
    files: int


class CacheDirectory:
    """The cached files of one mount, including those that earlier processes and mounts left in its directory.

    Attributes:
        used: The bytes that the files occupy on the disk.
        is_indexed: Whether `index_batch` has seen all files that earlier processes have left.
    """

    def __init__(self, path: Path, limits: CacheLimits, owner: CacheOwner) -> None:
        path.mkdir(mode=0o700, exist_ok=True)
        self.path = path
        self.limits = limits
        self.used = 0
        self.is_indexed = False
        self._owner = owner
        self._file_class = CachedFile if owner.cipher is None else EncryptedCachedFile
        self._sizes: OrderedDict[int, int] = OrderedDict()
        """The bytes on disk for each inode number, least recently used first."""
        self._open: WeakValueDictionary[int, CachedFile] = WeakValueDictionary()
        """The files that are open. An entry disappears, and its file is closed, when nothing else refers to it."""
        self._recent: deque[CachedFile] = deque(maxlen=_MAX_RECENT_FILES)
        """References to the most recently opened files, which keep them from being dropped from `_open`."""
        self._lock = threading.RLock()
        """Protects `used`, `_sizes`, `_open` and `_recent`, which the event loop shares with the cache's thread."""

    def __contains__(self, ino: int) -> bool:
        """Return whether an inode is known to have a cached file. This does not access the disk."""
        return ino in self._sizes

    @property
    def is_empty(self) -> bool:
        return not self._sizes

    def find(self, ino: int) -> CachedFile | None:
        """Return the cached file of an inode, or None, and mark it as recently used. Raises OSError."""
        with self._lock:
            file = self._open.get(ino)
            if file is None:
                if not self._may_be_on_disk(ino):
                    return None
                try:
                    file = self._open[ino] = self._file_class(self.path / str(ino), self._owner)
                except FileNotFoundError:
                    return None
                self._recent.append(file)
            if ino in self._sizes:
                self._sizes.move_to_end(ino)
            return file

    def _may_be_on_disk(self, ino: int) -> bool:
        return ino in self._sizes or not self.is_indexed

    def close_unused_files(self) -> None:
        with self._lock:
            self._recent.clear()

    def capacity(self) -> int:
        """Return the bytes that the cache may occupy, given its limits and the disk's free space. Raises OSError."""
        missing_bytes = self._disk_excess(self.limits.free).bytes
        return max(0, min(self.limits.size, self.used - missing_bytes))

    def has_room(self) -> bool:
        """Return whether the node's disk has room for more writes that await their upload. Raises OSError.

        Unlike cached data, they may use a part of the space that the cache leaves free.
        """
        # If the cache leaves KEEP_FREE of the disk free, such writes leave MIN_FREE. Other limits scale likewise.
        return self._disk_excess(self.limits.free * MIN_FREE / KEEP_FREE).bytes <= 0

    def _disk_excess(self, free_fraction: float) -> _Excess:
        """Return what must be evicted for this fraction of the disk's bytes and inodes to be free."""
        disk = os.statvfs(self.path)
        blocks = disk.f_blocks * free_fraction - disk.f_bavail
        inodes = disk.f_files * free_fraction - disk.f_favail
        # Each cached file takes two inodes: one for its data, and one for its checksums.
        return _Excess(bytes=int(blocks * disk.f_frsize), files=int(inodes / 2))

    def _excess(self, ino: int, added_bytes: int) -> _Excess:
        """Return what must be evicted to cache more bytes of an inode within all limits.

        For example, the cache uses 90 of at most 100 MiB, and the disk has 5 MiB more free space than it must keep. To
        add 20 MiB, the size limit requires evicting 10 MiB and the disk 15 MiB, so the result is 15 MiB.
        """
        disk = self._disk_excess(self.limits.free)
        file_count = len(self._sizes) + (0 if ino in self._sizes else 1)
        return _Excess(
            bytes=max(disk.bytes, self.used - self.limits.size) + added_bytes,
            files=max(disk.files, file_count - MAX_FILES),
        )

    # ---- Methods that run in the cache's thread

    def create(self, ino: int, stamp: ContentStamp) -> CachedFile:
        """Replace an inode's cached file with an empty one. The old file is not reused, because it may be in use."""
        if self._may_be_on_disk(ino):
            self.drop(ino)
        file = self._file_class(self.path / str(ino), self._owner, new=True)
        file.set_stamp(stamp)
        with self._lock:
            self._open[ino] = file
            self._recent.append(file)
        return file

    def drop(self, ino: int) -> None:
        """Delete a cached file."""
        path = self.path / str(ino)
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

    def set_size(self, ino: int, used: int) -> None:
        """Record the bytes that a cached file now occupies, and mark it as the most recently used."""
        with self._lock:
            self.used += used - self._sizes.pop(ino, 0)
            self._sizes[ino] = used

    def make_space(self, ino: int, added_bytes: int) -> bool:
        """Evict as many other files as it takes to cache more bytes of an inode. Return whether they fit."""
        return self._evict(self._excess(ino, added_bytes), spared_ino=ino)

    def evict_batch(self, *, spared_ino: int = NO_INO) -> bool:
        """Evict a few files if the cache exceeds its limits, and return whether more may have to be evicted.

        When another program fills the disk, thousands of files may have to go. Evicting them all at once would occupy
        the cache's thread, for which fsync and close wait, for many seconds.
        """
        for _ in range(_TRIM_BATCH_SIZE):
            excess = self._excess(spared_ino, added_bytes=0)
            if excess.bytes <= 0 and excess.files <= 0:
                return False
            if not self._evict(_Excess(bytes=0, files=1), spared_ino=spared_ino):
                return False
        return True

    def evict_all(self) -> None:
        self._evict(_Excess(bytes=self.used, files=len(self._sizes)), spared_ino=NO_INO)

    def _evict(self, excess: _Excess, *, spared_ino: int) -> bool:
        """Evict the least recently used files until `excess` is freed. Return False if there are too few."""
        bytes_left, files_left = excess
        while bytes_left > 0 or files_left > 0:
            with self._lock:
                oldest = next((ino for ino in self._sizes if ino != spared_ino), None)
            if oldest is None:
                return False
            bytes_left -= self._sizes[oldest]
            files_left -= 1
            self.drop(oldest)
        return True

    def index_batch(self, entries: Iterator[os.DirEntry[str]]) -> bool:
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
