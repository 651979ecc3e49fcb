"""The pool of preallocated files in which the write-ahead log (WAL) stores its segments.

A file goes through a cycle: `prepare` creates it, `take` hands it to the WAL for a new segment, and `recycle` makes it
*free* again when that segment is no longer needed. A file is written in full when it is created, so syncing it later
needs no metadata update. A free file has no valid first header, so it is never mistaken for a live segment.

One file may be kept in *reserve*. Freeing space in a full WAL requires writing to it, namely copies of the entries that
keep old segments in use, and a full file system cannot provide a new file for that. After the reserve has been used,
the next file that is created or recycled replaces it.
"""

import re
import threading
from typing import Final

from curve_storage.consensus.config import MIN_SEGMENTS, LogConfig
from curve_storage.consensus.wal.disk import Disk, DiskFile
from curve_storage.consensus.wal.segment import erase

_NAME: Final = re.compile(r"^segment-(\d{4,})\.log$")


class SegmentPool:
    """Creates, recycles and hands out the numbered segment files.

    `prepare` and `recycle` perform I/O and may run in another thread. Once the WAL is open, no other method blocks.
    """

    def __init__(self, disk: Disk, config: LogConfig) -> None:
        self._disk = disk
        self._config = config
        self._lock = threading.Lock()
        self._free: list[DiskFile] = []
        # The numbers in the names of all existing files. They are unrelated to the segments' sequence numbers.
        self._numbers: set[int] = set()
        self.max_files = config.max_size // config.segment_size
        self._creation_failed = False
        self._keeps_reserve = False
        self._reserve: DiskFile | None = None

    def keep_reserve(self) -> None:
        """Set one preallocated segment file aside as an emergency reserve for when the WAL is full.

        Only `prepare(beyond_limit=True)` uses it. The reserve counts towards `max_size`, unless that allows only the
        minimum of three segments. Other versions see it as an ordinary free file.
        """
        self._keeps_reserve = True
        # `max_files` does not count the reserve, so one file fewer keeps the total within `max_size`.
        self.max_files = max(MIN_SEGMENTS, self.max_files - 1)
        self._reserve = self.take()

    @property
    def _lacks_reserve(self) -> bool:
        return self._keeps_reserve and self._reserve is None

    def existing(self) -> list[DiskFile]:
        """Open and return all segment files. The caller reports the free ones with `add_free`."""
        files = []
        for name in self._disk.names():
            match = _NAME.match(name)
            if match is not None:
                self._numbers.add(int(match.group(1)))
                files.append(self._disk.open(name))
        return files

    def add_free(self, file: DiskFile) -> None:
        with self._lock:
            self._free.append(file)

    def take(self) -> DiskFile | None:
        with self._lock:
            return self._free.pop() if self._free else None

    @property
    def free(self) -> int:
        return len(self._free)

    @property
    def files(self) -> int:
        """The number of WAL segment files, in use or free, not counting the emergency reserve."""
        return len(self._numbers) - (self._reserve is not None)

    @property
    def creation_failed(self) -> bool:
        """Whether the last attempt to create a file failed, usually because the disk is full."""
        return self._creation_failed

    @property
    def limit(self) -> int:
        """The number of files that the WAL can count on: `max_files`, or the current number if creation fails."""
        return self.files if self._creation_failed else self.max_files

    @property
    def _allowed_files(self) -> int:
        """How many files may exist: `max_files`, and one more while the reserve has to be replaced."""
        return self.max_files + 1 if self._lacks_reserve else self.max_files

    @property
    def _may_grow(self) -> bool:
        return self.files < self._allowed_files

    def needs_more_files(self) -> bool:
        return (len(self._free) < self._config.ready_segments or self._lacks_reserve) and self._may_grow

    def prepare(self, beyond_limit: bool = False) -> bool:
        """Preallocate one more WAL segment file, or return False if the WAL is at its size limit. Raises DiskFailed.

        With `beyond_limit`, the limit is ignored, and the emergency reserve is used if there is one.
        """
        with self._lock:
            if beyond_limit and self._reserve is not None:
                self._free.append(self._reserve)
                self._reserve = None
                return True
            if not self._may_grow and not beyond_limit:
                return False
            number = next(n for n in range(1, len(self._numbers) + 2) if n not in self._numbers)
            self._numbers.add(number)
        try:
            file = self._disk.create(f"segment-{number:04d}.log", self._config.segment_size)
        except BaseException:
            with self._lock:
                self._numbers.discard(number)
                self._creation_failed = True
            raise
        self._creation_failed = False
        if beyond_limit:
            # The caller needs this file at once, so it must not become the reserve.
            self.add_free(file)
        else:
            self._add_reserve_or_free(file)
        return True

    def _add_reserve_or_free(self, file: DiskFile) -> None:
        """Make a file the reserve if that is missing, and otherwise a free file."""
        with self._lock:
            if self._lacks_reserve:
                self._reserve = file
            else:
                self._free.append(file)

    def recycle(self, file: DiskFile) -> None:
        """Erase a WAL segment file for reuse, or delete it if there are too many files. Raises DiskFailed."""
        if self._forget_if_surplus(file):
            file.close()
            self._disk.remove(file.name)
            return
        erase(file)
        file.sync()
        self._add_reserve_or_free(file)

    def _forget_if_surplus(self, file: DiskFile) -> bool:
        """Stop counting a file if there are too many, as after `prepare(beyond_limit=True)`. Return whether it did."""
        match = _NAME.match(file.name)
        with self._lock:
            if match is None or self.files <= self._allowed_files:
                return False
            self._numbers.discard(int(match.group(1)))
            return True

    def close(self) -> None:
        with self._lock:
            for file in self._free:
                file.close()
            self._free.clear()
            if self._reserve is not None:
                self._reserve.close()
