"""Writes that the store does not have yet, in files of the mount's folder: there they outlive their data process.

`<node>.<number>` is a sequence of writes: offset u64, length u32, time i64, CRC32C of the data, CRC32C of all that
(little-endian), the data. The second checksum begins with the place and the first record's, so that no write counts
anywhere else. Nothing is synced: close and fsync go through to the store. For a machine that has stopped see `salvage`.

Two offsets stand for notes to a successor. `_STORED`: the writes so far are in the store below the offset (u64) in
its data. `_BASIS`: a `Basis`; that is the first record, and the last such counts.
"""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

from crc32c import crc32c

from curve_storage.fs.client.data.base_version import Basis
from curve_storage.fs.client.data.extents import Extents

_FIELDS: Final = Struct("<QIqI")
_HEAD: Final = _FIELDS.size + 4
_STORED: Final = (1 << 64) - 1
_BASIS: Final = _STORED - 1


class Stage:
    """extents: of the file, each with what has to be added to an offset in it to find its data here. size: bytes of
    this, written: of its data; time: of the last write; answered: it was committed or dropped.
    stored_in_part: see `note_stored`. basis: set before the first write.
    All methods raise OSError."""

    def __init__(self, folder: Path, node: int, number: int) -> None:
        """What is there already is read; a write that was cut short was never answered, and goes."""
        self.number = number
        self.extents: Extents[int] = Extents()
        self.size = self.written = self.time = 0
        self.answered = False
        self.basis: Basis | None = None
        self.stored_in_part = False
        self._seed = 0
        self._path = folder / f"{node}.{number}"
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        there = os.fstat(self._file).st_size
        while self.size + _HEAD <= there:
            fields = self._fields(self.size)
            if fields is not None and not self.size:
                self._seed = fields[3]
            if fields is None:
                self.size = there  # `check` meets it, too
            elif self.size + _HEAD + fields[1] > there:
                break
            elif fields[0] >= _BASIS:
                data = os.pread(self._file, fields[1], self.size + _HEAD)
                self._take_note(fields[0] if crc32c(data) == fields[3] else 0, data)
            else:
                self._note(*fields[:3])
        if self.size != there:
            os.ftruncate(self._file, self.size)

    @property
    def path(self) -> Path:
        return self._path

    def _fields(self, at: int) -> tuple[int, ...] | None:
        """None: damaged."""
        return self._unsealed(os.pread(self._file, _HEAD, at), at)

    def _unsealed(self, head: bytes, at: int) -> tuple[int, ...] | None:
        sealed = len(head) == _HEAD and self._sealed(head[: _FIELDS.size], at) == head
        return _FIELDS.unpack_from(head) if sealed else None

    def _sealed(self, fields: bytes, at: int) -> bytes:
        return fields + int(crc32c(fields, at and (self._seed + at) & 0xFFFFFFFF)).to_bytes(4, "little")

    def check(self) -> Iterator[int]:
        """Compares one write after the other with its checksums: how many bytes that was. EIO for a damaged one."""
        at = 0
        while at < self.size:
            fields = self._fields(at)
            if fields is None or crc32c(os.pread(self._file, fields[1], at + _HEAD)) != fields[3]:
                raise OSError(errno.EIO, "staged data are damaged", str(self._path))
            at += _HEAD + fields[1]
            yield _HEAD + fields[1]

    def gather(self, ranges: list[tuple[int, int]]) -> list[bytes]:
        """`check`, and `read` of each (start, end), with one system call: for a small one."""
        whole, at = os.pread(self._file, self.size, 0), 0
        view = memoryview(whole)
        while at < self.size:
            fields = self._unsealed(whole[at : at + _HEAD], at)
            if (
                fields is None
                or len(whole) < self.size
                or crc32c(view[at + _HEAD : at + _HEAD + fields[1]]) != fields[3]
            ):
                raise OSError(errno.EIO, "staged data are damaged", str(self._path))
            at += _HEAD + fields[1]
        return [
            b"".join([view[low + shift : high + shift] for low, high, shift in self.extents.within(start, end)])
            for start, end in ranges
        ]

    def write(self, offset: int, data: memoryview, time: int) -> None:
        """All of it or nothing."""
        if not self.size and self.basis is not None:
            self._append(_BASIS, memoryview(note := self.basis.pack()), 0)
            self.size += _HEAD + len(note)
        self._append(offset, data, time)
        self._note(offset, len(data), time)

    def _append(self, offset: int, data: memoryview, time: int) -> None:
        checksum = crc32c(data)
        if not self.size:
            self._seed = checksum
        head = self._sealed(_FIELDS.pack(offset, len(data), time, checksum), self.size)
        written = os.pwritev(self._file, (head, data), self.size)
        if written != _HEAD + len(data):
            os.ftruncate(self._file, self.size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._path))

    def note_stored(self, end: int) -> None:
        """What was written before this offset is not stored again. Only this process knows that if the disk is full."""
        self.extents.forget(end)
        self._leave_note(_STORED, end.to_bytes(8, "little"))

    def note_basis(self, basis: Basis) -> None:
        """When the stage before it is stored."""
        self._leave_note(_BASIS, basis.pack())

    def _leave_note(self, kind: int, data: bytes) -> None:
        time = os.fstat(self._file).st_mtime_ns
        with suppress(OSError):
            self._append(kind, memoryview(data), 0)
            self._take_note(kind, data)
        os.utime(self._file, ns=(time, time))  # it keeps its names

    def _take_note(self, kind: int, data: bytes) -> None:
        number = int.from_bytes(data[:8], "little")
        if kind == _STORED:
            self.extents.forget(number)
            self.stored_in_part = True
        elif kind == _BASIS:
            self.basis = Basis.unpack(data)
        self.size += _HEAD + len(data)

    def _note(self, offset: int, length: int, time: int) -> None:
        self.extents.cover(offset, offset + length, self.size + _HEAD - offset)
        self.size += _HEAD + length
        self.written += length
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
        found = self.extents.within(offset, offset + length)
        places = [(low + shift, high + shift) for low, high, shift in found]
        first, last = min(low for low, _ in places), max(high for _, high in places)
        if len(found) > 1 and last - first <= 2 * length:  # written in a row: one system call does
            data = memoryview(os.pread(self._file, last - first, first))
            if len(data) == last - first:
                return b"".join(data[low - first : high - first] for low, high in places)
        return b"".join(data for _, data in self.parts(offset, offset + length))

    def name(self, ranges: list[tuple[int, int]]) -> int:
        """For the command that commits this part of it: the same in a successor, and far above the kernel's names."""
        facts = f"{self._path.name} {self.time} {self.written} {os.fstat(self._file).st_mtime_ns} {ranges}"
        return 1 << 62 | int.from_bytes(hashlib.blake2b(facts.encode(), digest_size=8).digest()) >> 2

    def remove(self) -> None:
        self.answered = True
        self._path.unlink(missing_ok=True)
        self.close()

    def close(self) -> None:
        file, self._file = self._file, -1
        if file >= 0:
            os.close(file)


def forget_for_good(folder: Path) -> None:
    """After stages were removed that must never be stored: no loss of power brings them back."""
    with suppress(OSError):
        directory = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def left_in(folder: Path) -> dict[int, list[Stage]]:
    """What a process before this one has left: by node, the oldest first."""
    found: dict[int, list[Stage]] = {}
    for node, number in sorted(tuple(map(int, name.split("."))) for name in os.listdir(folder)):
        found.setdefault(node, []).append(Stage(folder, node, number))
    return found
