"""One file's content on the node's disk, or pieces of it.

`<node>` is a sparse file with the bytes at their own offsets, so that the kernel can read it by itself. `<node>.sums`
has a head (u64 each: the `Stamp`, the seal, the mount, checked), and for each PIECE its CRC32C (u32, little-endian;
filled up with zeros; 0: it is not there). Data are written before their sums, and those before the head. So where a
process was killed, the stamp is that of a version that the file has left behind, and which its mount never asks for.

Nothing is synced: a later mount may find any mixture of old and new pages. It believes the stamp only if the seal, a
digest of stamp and sums, shows them to be of one moment, and the data only as far as they have these sums.
"""

from __future__ import annotations

import errno
import hashlib
import os
import struct
from array import array
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from crc32c import crc32c

from curve_storage.fs.protocol.model import PIECE, Inode
from curve_storage.units import MiB

SUMS: Final = ".sums"
_HEAD: Final = struct.Struct("<8Q")
_PAGE: Final = 4096
"""Bytes of sums that have one digest: a change costs no more in a large file."""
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
    origin: int = 0

    @classmethod
    def of(cls, inode: Inode) -> Stamp:
        return cls(inode.version, inode.records, inode.cuts, inode.size, inode.origin)


class Owner(NamedTuple):
    """Of a cache. filesystem: see `shelf.identity`."""

    filesystem: str = ""
    mount: int = 0


def down(offset: int) -> int:
    return offset - offset % PIECE


def up(offset: int) -> int:
    return offset + -offset % PIECE


class CachedFile:
    """One thread changes it while others read; it is closed when none of them has it. foreign: an earlier mount has
    left it, and nothing of it counts before `adopt`. checked: its data are known to be as their sums say. Methods raise
    OSError."""

    descriptor = _sums = -1

    def __init__(self, path: Path, owner: Owner, *, new: bool = False) -> None:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_EXCL if new else 0)
        self.descriptor = os.open(path, flags, 0o600)
        self._sums = os.open(f"{path}{SUMS}", flags, 0o600)
        *stamp, self._seal, mount, checked = _HEAD.unpack(os.pread(self._sums, _HEAD.size, 0).ljust(_HEAD.size, b"\0"))
        self.stamp = Stamp(*stamp)
        self.foreign = not new and mount != owner.mount
        self.checked = new or (bool(checked) and not self.foreign)
        self._mount = owner.mount
        self._name = f"{owner.filesystem} {path.name}"
        self._digests: dict[int, int] | None = None
        """By page of the sums; None: not read yet."""
        self._changed: set[int] = set()
        self._total = 0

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
        self._note(offset, _sums(data).tobytes())

    def _note(self, offset: int, sums: bytes) -> None:
        at = _place(offset) - _HEAD.size
        self._changed.update(range(at // _PAGE, (at + len(sums) - 1) // _PAGE + 1))
        _write(self._sums, sums, _place(offset))

    def cut(self, size: int) -> None:
        """The piece in which it ends now has to be put again."""
        if size < os.fstat(self.descriptor).st_size:
            os.ftruncate(self.descriptor, size)
            self._digests = None
            os.ftruncate(self._sums, _place(up(size)))

    def become(self, stamp: Stamp, *, exactly: bool = True) -> None:
        """Every piece that it has is as in that content. Not exactly: or as in a later one."""
        os.ftruncate(self.descriptor, stamp.size)
        self._write_head(stamp, self._seal_of(stamp) if exactly else 0)

    def seal(self) -> None:
        """After pieces of its own content were put."""
        self._write_head(self.stamp, self._seal_of(self.stamp))

    def _write_head(self, stamp: Stamp, seal: int) -> None:
        _write(self._sums, _HEAD.pack(*stamp, seal, self._mount, self.checked), 0)
        self.stamp, self._seal = stamp, seal

    def _seal_of(self, stamp: Stamp) -> int:
        if self._digests is None:
            pages = -((_HEAD.size - os.fstat(self._sums).st_size) // _PAGE)
            self._digests, self._changed, self._total = {}, set(range(pages)), 0
        for page in self._changed:
            sums = os.pread(self._sums, _PAGE, _HEAD.size + page * _PAGE)
            self._total ^= self._digests.pop(page, 0)
            if sums != _ZEROS[: len(sums)]:
                self._digests[page] = _digest(page.to_bytes(8) + sums.rstrip(b"\0"))
                self._total ^= self._digests[page]
        self._changed.clear()
        return _digest(f"{self._name} {tuple(stamp)} {self._total}".encode())

    def adopt(self, stamp: Stamp) -> bool:
        """Of a foreign one: whether it is of this content, and this mount's from here on."""
        if stamp == self.stamp and self._seal == self._seal_of(stamp):
            self.become(stamp)  # behind its end there may be data of a later version
            self.foreign = False
        return not self.foreign

    def check(self, start: int, end: int) -> None:
        """Forgets the pieces that are not as they were written. It is `checked` when that has been done from its
        beginning to its end."""
        for at in range(start, min(end, self.stamp.size), PIECE):
            if self.read(at, min(at + PIECE, self.stamp.size)) is None:
                self._note(at, bytes(4))
        if end >= self.stamp.size:
            self.checked = True
            self._write_head(self.stamp, self._seal and self._seal_of(self.stamp))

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
        return self._note(first, bytes(4))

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
    return _HEAD.size + offset // PIECE * 4


def _digest(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest())


def _sums(data: bytes | bytearray | memoryview) -> array[int]:
    view = memoryview(data)
    sums = [crc32c(view[at : at + PIECE]) for at in range(0, len(view), PIECE)]
    if missing := -len(view) % PIECE:
        sums[-1] = crc32c(_ZEROS[:missing], sums[-1])
    return array("I", [each or 1 for each in sums])


def _write(file: int, data: bytes | bytearray | memoryview, offset: int) -> None:
    if os.pwrite(file, data, offset) != len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
