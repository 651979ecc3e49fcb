"""A sparse file on the node's disk into which the kernel writes by itself, and tells nobody.

That it was written shows in its mtime, which `mark` sets to a time that no write gives it. What was written shows only
in the sums of its pieces. They have a keyed hash, for a block that ends with its own CRC32C always has the same one.
"""

from __future__ import annotations

import errno
import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from crc32c import crc32c

from curve_storage.client.files.cached_file import down
from curve_storage.files.model import BLOCK, PIECE

_MOST_FOUND: Final = 4 * BLOCK // PIECE
_MOST_READ: Final = 4 * _MOST_FOUND
"""Pieces, by one call of `changed`."""
_NOT_ZERO: Final = re.compile(rb"[^\0]+")
_MASK: Final = b"\0" + b"\xff" * 255


class Piece(NamedTuple):
    """extents: (start, end) in the file of what is no hole."""

    offset: int
    data: bytes
    sum: int
    extents: list[tuple[int, int]]

    @property
    def end(self) -> int:
        return self.offset + len(self.data)


def sum_of(piece: bytes) -> int:
    """Filled up with zeros. The lowest 32 bits are its CRC32C, the others hold only in this process."""
    piece = piece.ljust(PIECE, b"\0")
    return hash(piece) << 32 | int(crc32c(piece))


def only_theirs(old: bytes, mine: bytes, theirs: bytes) -> list[tuple[int, int]]:
    """(start, end) of the bytes that differ from `old` in `theirs`, and not in `mine`. All three have one length."""

    def differing(data: bytes) -> int:
        return int.from_bytes((int.from_bytes(old) ^ int.from_bytes(data)).to_bytes(len(old)).translate(_MASK))

    if theirs == old:
        return []
    return [run.span() for run in _NOT_ZERO.finditer((differing(theirs) & ~differing(mine)).to_bytes(len(old)))]


class BackingFile:
    """It is closed when no thread has it. Methods raise OSError; all but `stat` may wait for a long write."""

    descriptor = -1

    def __init__(self, path: Path, *, new: bool) -> None:
        self.descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_EXCL if new else 0), 0o600)
        self._lock = threading.Lock()
        self._stopped = False

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        if self.descriptor >= 0:
            close(self.descriptor)

    def stat(self) -> os.stat_result:
        return os.fstat(self.descriptor)

    def read(self, offset: int, size: int) -> bytes:
        """With zeros beyond its end."""
        return os.pread(self.descriptor, size, offset).ljust(size, b"\0")

    def changed(self, start: int, size: int, sums: Mapping[int, int], stored: int) -> tuple[list[Piece], int]:
        """Some of the pieces from `start` to before `size` that have another sum, or end beyond `stored`; and where to
        go on. Holes are none."""
        found: list[Piece] = []
        at, low, high = start, 0, 0
        for _ in range(_MOST_READ):
            if at >= high:
                low, high = next(self._extents(at, size), (size, size))
                at = down(low) if low < size else size
            if at >= size or len(found) == _MOST_FOUND:
                break
            data = self.read(at, min(PIECE, size - at))
            end, summed = at + len(data), sum_of(data)
            if sums.get(at) != summed or end > stored:  # holes are looked for after the read: they only get smaller
                extents = [(at, end)] if low <= at and end <= high else list(self._extents(at, end))
                found.append(Piece(at, data, summed, extents))
            at += PIECE
        return found, at

    def _extents(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        try:
            while start < end and (low := os.lseek(self.descriptor, start, os.SEEK_DATA)) < end:
                start = min(end, os.lseek(self.descriptor, low, os.SEEK_HOLE))
                yield low, start
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise

    def mark(self, mtime: int) -> None:
        """Nanoseconds. It takes the lock that a write holds: each has ended by then, or sets the time anew."""
        with self._changing():
            os.utime(self.descriptor, ns=(mtime, mtime))

    def merge(self, offset: int, old: bytes, theirs: bytes) -> None:
        """Takes their changes but for bytes that were changed here. No other is touched: programs go on writing."""
        for at in range(0, len(old), PIECE):
            before, after = old[at : at + PIECE], theirs[at : at + PIECE]
            with self._changing():
                for low, high in only_theirs(before, self.read(offset + at, len(before)), after):
                    while low < high:
                        low += os.pwrite(self.descriptor, after[low:high], offset + at + low)

    def cut(self, size: int) -> None:
        with self._changing():
            os.ftruncate(self.descriptor, min(size, self.stat().st_size))

    def trim(self, size: int, most: int) -> None:
        """Cuts off the zeros at its end, down to `size`, unless it is longer than `most`."""
        end, spans = size, reversed(list(self._extents(size, most)))
        for at in (at for low, high in spans for at in range(down(high - 1), down(low) - 1, -PIECE)):
            if data := self.read(at, PIECE).rstrip(b"\0"):
                end = max(size, at + len(data))
                break
        if self.stat().st_size <= most:
            self.cut(end)

    def extend(self, size: int) -> None:
        """If its disk allows; only mappings need it. Not by ftruncate, which would cut off a write of that moment."""
        if self.stat().st_size < size:
            with self._changing(), suppress(OSError):
                os.posix_fallocate(self.descriptor, size - 1, 1)

    def stop(self) -> None:
        """When it returns this process does not change the file any more."""
        self._stopped = True
        with self._lock:
            pass

    @contextmanager
    def _changing(self) -> Iterator[None]:
        with self._lock:
            if self._stopped:
                raise OSError(errno.ECANCELED, os.strerror(errno.ECANCELED))
            yield
