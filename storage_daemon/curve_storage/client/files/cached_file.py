"""One file's content on the node's disk, or pieces of it.

`<node>` is a sparse file with the bytes at their own offsets, so that the kernel can read it by itself. `<node>.sums`
has the `Stamp` (4 u64) and for each PIECE its CRC32C (u32, little-endian; filled up with zeros; 0: it is not there).
Data are written before their sums, and those before the stamp. So where a process was killed, the stamp is that of a
version that the file has left behind, and which nobody asks for any more. Nothing is synced: what a machine that has
stopped left here is never read.
"""

from __future__ import annotations

import errno
import os
import struct
from array import array
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from crc32c import crc32c

from curve_storage.files.model import PIECE, Inode
from curve_storage.units import MiB

SUMS: Final = ".sums"
_STAMP: Final = struct.Struct("<4Q")
_ZEROS: Final = memoryview(bytes(PIECE))
_MOST_MERGED: Final = 16
"""Of more ranges at once, pieces that are written in part are forgotten, not read and written again."""

Read = Callable[[int, int], bytes]
"""The bytes at an offset of the file, so many."""


class Stamp(NamedTuple):
    """Which content: as in `Inode`."""

    version: int
    records: int
    cuts: int
    size: int

    @classmethod
    def of(cls, inode: Inode) -> Stamp:
        return cls(inode.version, inode.records, inode.cuts, inode.size)


def down(offset: int) -> int:
    return offset - offset % PIECE


def up(offset: int) -> int:
    return offset + -offset % PIECE


class CachedFile:
    """One thread changes it while others read; it is closed when none of them has it. Methods raise OSError."""

    descriptor = _sums = -1

    def __init__(self, path: Path, *, new: bool = False) -> None:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_EXCL if new else 0)
        self.descriptor = os.open(path, flags, 0o600)
        self._sums = os.open(f"{path}{SUMS}", flags, 0o600)
        self.stamp = Stamp(*_STAMP.unpack(os.pread(self._sums, _STAMP.size, 0).ljust(_STAMP.size, b"\0")))

    @classmethod
    def around(cls, path: Path, stamp: Stamp, sums: array[int]) -> CachedFile:
        """Of data that are there already."""
        os.close(os.open(f"{path}{SUMS}", os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
        file = cls(path)
        _write(file._sums, sums.tobytes(), _place(0))
        file.become(stamp)
        return file

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        for file in (self.descriptor, self._sums):
            if file >= 0:
                close(file)

    @property
    def used(self) -> int:
        """Bytes of the disk."""
        return 512 * (os.fstat(self.descriptor).st_blocks + os.fstat(self._sums).st_blocks)

    @property
    def whole(self) -> bool:
        size = self.stamp.size
        return self.has(0, size) and os.fstat(self.descriptor).st_size == size

    def has(self, start: int, end: int) -> bool:
        step = 16384 * PIECE
        return all(0 not in self._noted(at, min(at + step, end)) for at in range(down(start), end, step))

    def _noted(self, start: int, end: int) -> array[int]:
        length = (up(end) - start) // PIECE * 4
        return array("I", os.pread(self._sums, length, _place(start)).ljust(length, b"\0"))

    def read(self, start: int, end: int) -> bytes | None:
        """None where a piece is missing, or not as it was written."""
        first = down(start)
        data = os.pread(self.descriptor, up(end) - first, first)
        if len(data) < end - first or _sums(data) != self._noted(first, end):
            return None
        return data[start - first : end - first]

    def put(self, offset: int, data: bytes | bytearray | memoryview) -> None:
        """Whole pieces; one in which the file ends may be short."""
        _write(self.descriptor, data, offset)
        _write(self._sums, _sums(data).tobytes(), _place(offset))

    def cut(self, size: int) -> None:
        """The piece in which it ends now has to be put again."""
        if size < os.fstat(self.descriptor).st_size:
            os.ftruncate(self.descriptor, size)
            os.ftruncate(self._sums, _place(up(size)))

    def become(self, stamp: Stamp) -> None:
        """Every piece that it has is as in that content."""
        os.ftruncate(self.descriptor, stamp.size)
        _write(self._sums, _STAMP.pack(*stamp), 0)
        self.stamp = stamp

    def advance(self, stamp: Stamp, ranges: Sequence[tuple[int, int]], read: Read) -> None:
        """To the next version, in which these ranges were written."""
        for start, end in ranges:
            low, high = min(up(start), end), max(start, end if end == stamp.size else down(end))
            for at in range(low, high, MiB):
                self.put(at, read(at, min(MiB, high - at)))
            for first, last in {(start, low), (max(low, high), end)}:
                if first < last:
                    self._merge(first, read(first, last - first), stamp.size, len(ranges) <= _MOST_MERGED)
        self.become(stamp)

    def _merge(self, offset: int, data: bytes, size: int, worth_it: bool) -> None:
        """Into one piece."""
        first = down(offset)
        if worth_it:
            length, (noted,) = min(PIECE, size - first), self._noted(first, first + 1)
            piece = bytearray(os.pread(self.descriptor, length, first).ljust(length, b"\0"))
            if noted == _sums(piece)[0] or (not noted and first >= self.stamp.size):
                piece[offset - first : offset - first + len(data)] = data
                return self.put(first, piece)
        return _write(self._sums, bytes(4), _place(first))

    def extents(self) -> list[tuple[int, int]]:
        """(start, end) of all that may be other than zeros."""
        found: list[tuple[int, int]] = []
        at = 0
        while True:
            try:
                start = os.lseek(self.descriptor, at, os.SEEK_DATA)
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
                return found
            at = os.lseek(self.descriptor, start, os.SEEK_HOLE)
            found.append((start, at))


def _place(offset: int) -> int:
    return _STAMP.size + offset // PIECE * 4


def _sums(data: bytes | bytearray | memoryview) -> array[int]:
    view = memoryview(data)
    sums = [crc32c(view[at : at + PIECE]) for at in range(0, len(view), PIECE)]
    if missing := -len(view) % PIECE:
        sums[-1] = crc32c(_ZEROS[:missing], sums[-1])
    return array("I", [each or 1 for each in sums])


def _write(file: int, data: bytes | bytearray | memoryview, offset: int) -> None:
    if os.pwrite(file, data, offset) != len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
