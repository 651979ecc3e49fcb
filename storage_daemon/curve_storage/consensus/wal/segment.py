"""Segment files: live ones in order of their sequence numbers, and a pool of files ready to be written.

A file in the pool is written out, so that a sync has no metadata to store, and its first record has no header, so that
it is never taken for a live segment. Recycling erases the header durably before the file returns, and nothing else:
torn, it leaves either the whole old segment or none.

One file may be kept in reserve. To make room in a full log takes room, and a full file system has none to give then.
"""

from __future__ import annotations

import re
import threading
from typing import Final

from curve_storage.consensus.config import FEWEST_SEGMENTS, LogConfig
from curve_storage.consensus.wal.disk import Disk, DiskFile
from curve_storage.consensus.wal.record import HEADER_SIZE, MAGIC_BYTES

_NAME: Final = re.compile(r"^segment-(\d{4,})\.log$")
PAGE: Final = 4096
ZERO_PAGE: Final = bytes(PAGE)
_NO_MAGIC: Final = bytes(len(MAGIC_BYTES))


def erase(file: DiskFile) -> None:
    """Makes the file a free one, once it is synced: no magic, and every other bit of the first header turned round.

    A crash may cut this write short, and later the one that starts a new segment here. What either leaves differs from
    the old header in more than one bit wherever it was cut, so that the old segment comes back neither as a whole one
    nor as one of whose header a bit has rotted. Of zeros and of a header like the old one that would not be true.
    Raises DiskFailed."""
    rest = file.read(len(MAGIC_BYTES), HEADER_SIZE - len(MAGIC_BYTES))
    file.write(0, [_NO_MAGIC + bytes(byte ^ 0xFF for byte in rest)])


class Segment:
    """`last`: the highest index of each group with entries in it; `tail`: where the next record goes."""

    __slots__ = ("file", "last", "salt", "sequence", "tail")

    def __init__(self, sequence: int, salt: int, file: DiskFile) -> None:
        self.sequence = sequence
        self.salt = salt
        self.file = file
        self.tail = 0
        self.last: dict[int, int] = {}


def release_copied(segments: list[Segment], group: int, first: int, last: int, sequence: int) -> None:
    """Entries first…last count in the copies that begin in segment `sequence`. What came before is not needed for them,
    but for newer ones that it has, too."""
    for segment in segments:
        if segment.sequence < sequence and first <= segment.last.get(group, 0) <= last:
            segment.last[group] = first - 1


class SegmentPool:
    """Files by number. `prepare` and `recycle` do I/O and may run in another thread; the rest never blocks."""

    def __init__(self, disk: Disk, config: LogConfig) -> None:
        self._disk = disk
        self._config = config
        self._lock = threading.Lock()
        self._free: list[DiskFile] = []
        self._numbers: set[int] = set()
        self.max_files = config.max_size // config.segment_size
        self._refused = False
        self._keeps_reserve = False
        self._reserve: DiskFile | None = None

    def keep_reserve(self) -> None:
        """From now on one file is set aside for `prepare(beyond_limit=True)`: one of those that `max_size` holds, or a
        fourth one. To other versions it is a free file."""
        self._keeps_reserve = True
        self.max_files = max(FEWEST_SEGMENTS, self.max_files - 1)
        self._reserve = self.take()

    @property
    def _lacks_reserve(self) -> bool:
        return self._keeps_reserve and self._reserve is None

    def existing(self) -> list[DiskFile]:
        """Opens every segment file found; the caller says which of them are free."""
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
        """Live and free ones, without the reserve."""
        return len(self._numbers) - (self._reserve is not None)

    @property
    def refused(self) -> bool:
        """The disk had no room for the last file that was begun."""
        return self._refused

    @property
    def limit(self) -> int:
        """How many files there can be: `max_files`, or those there are while the disk has no room for another."""
        return self.files if self._refused else self.max_files

    @property
    def _may_grow(self) -> bool:
        return self.files < self.max_files + self._lacks_reserve

    def wants_more(self) -> bool:
        return (len(self._free) < self._config.ready_segments or self._lacks_reserve) and self._may_grow

    def prepare(self, beyond_limit: bool = False) -> bool:
        """Writes one more file out; False when the limit is reached. beyond_limit: the reserve becomes a free file, or
        else a new one. Raises DiskFailed."""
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
                self._refused = True
            raise
        self._refused = False
        if beyond_limit:
            self.add_free(file)
        else:
            self._put(file)
        return True

    def _put(self, file: DiskFile) -> None:
        with self._lock:
            if self._lacks_reserve:
                self._reserve = file
            else:
                self._free.append(file)

    def recycle(self, file: DiskFile) -> None:
        """Makes the file ready again, or removes it when there are more than the limit. Raises DiskFailed."""
        match = _NAME.match(file.name)
        with self._lock:
            surplus = match is not None and self.files > self.max_files + self._lacks_reserve
            if match is not None and surplus:
                self._numbers.discard(int(match.group(1)))
        if surplus:
            file.close()
            self._disk.remove(file.name)
            return
        erase(file)
        file.sync()
        self._put(file)

    def close(self) -> None:
        with self._lock:
            for file in self._free:
                file.close()
            self._free.clear()
            if self._reserve is not None:
                self._reserve.close()
