"""Writes that the store does not have yet, in files of the mount's folder: there they outlive their data process.

`<node>.<number>` is a sequence of writes: offset u64, length u32, time i64 (little-endian), the data. Nothing is
synced: close and fsync go through to the store, and what a machine that has stopped left here is never read.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path
from struct import Struct
from typing import Final

from curve_storage.client.files.extents import Extents

_WRITE: Final = Struct("<QIq")


class Stage:
    """extents: of the file, each with what has to be added to an offset in it to find its data here. size: bytes of
    this; time: of the last write. All methods raise OSError."""

    def __init__(self, folder: Path, node: int, number: int) -> None:
        """What is there already is read; a write that was cut short was never answered, and goes."""
        self.number = number
        self.extents: Extents[int] = Extents()
        self.size = self.time = 0
        self._path = folder / f"{node}.{number}"
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        there = os.fstat(self._file).st_size
        while self.size + _WRITE.size <= there:
            offset, length, time = _WRITE.unpack(os.pread(self._file, _WRITE.size, self.size))
            if self.size + _WRITE.size + length > there:
                break
            self._note(offset, length, time)
        if self.size != there:
            os.ftruncate(self._file, self.size)

    def write(self, offset: int, data: memoryview, time: int) -> None:
        """All of it or nothing."""
        written = os.pwritev(self._file, (_WRITE.pack(offset, len(data), time), data), self.size)
        if written != _WRITE.size + len(data):
            os.ftruncate(self._file, self.size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._path))
        self._note(offset, len(data), time)

    def _note(self, offset: int, length: int, time: int) -> None:
        self.extents.cover(offset, offset + length, self.size + _WRITE.size - offset)
        self.size += _WRITE.size + length
        self.time = time

    def parts(self, start: int, end: int) -> list[tuple[int, bytes]]:
        """What was written in this range of the file, each with its offset."""
        found = []
        for low, high, shift in self.extents.within(start, end):
            found.append((low, os.pread(self._file, high - low, low + shift)))
            if len(found[-1][1]) != high - low:
                raise OSError(errno.EIO, "staged data were cut short", str(self._path))
        return found

    def read(self, offset: int, length: int) -> bytes:
        """Of a range without gaps."""
        return b"".join(data for _, data in self.parts(offset, offset + length))

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)
        self.close()

    def close(self) -> None:
        file, self._file = self._file, -1
        if file >= 0:
            os.close(file)


def left_in(folder: Path) -> dict[int, list[Stage]]:
    """What a process before this one has left: by node, the oldest first."""
    found: dict[int, list[Stage]] = {}
    for node, number in sorted(tuple(map(int, name.split("."))) for name in os.listdir(folder)):
        found.setdefault(node, []).append(Stage(folder, node, number))
    return found
