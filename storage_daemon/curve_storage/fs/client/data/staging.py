"""Staging files, which hold uncommitted writes on the node's disk so that they survive a process crash.

A file named `<ino>.<number>` is a sequence of records. Each has an offset (u64), a length (u32), a time (i64), the
CRC32C of the data and the CRC32C of these fields, all little-endian, followed by the data. The second checksum is
seeded with the record's position and the first record's checksum, so stale data from another file or position is never
accepted. The files are never synced, and are not read after a reboot; close and fsync commit the data instead.

A record whose offset is `_COMMITTED_MARKER` tells the next data process the file offset (u64) below which all earlier
writes have been committed.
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

from curve_storage.fs.client.data.extents import ExtentMap

_FIELDS: Final = Struct("<QIqI")
_HEADER_SIZE: Final = _FIELDS.size + 4
_COMMITTED_MARKER: Final = (1 << 64) - 1


class StagingFile:
    """An append-only file of uncommitted writes to one inode. All methods raise OSError.

    Attributes:
        extents: The written ranges. Adding a range's value to a file offset gives the position of its data here.
        size: The size of the staging file in bytes.
        written: The bytes of data that it contains.
        preallocated: The part of `written` that is known to need no quota. The writer counts it.
        time: The time of the last write.
        resolved: Whether the writes have been committed or dropped.
    """

    def __init__(self, directory: Path, ino: int, number: int) -> None:
        """Open or create a staging file and index its records.

        A torn last write was never acknowledged and is removed.
        """
        self.number = number
        self.extents: ExtentMap[int] = ExtentMap()
        self.size = self.written = self.preallocated = self.time = 0
        self.resolved = False
        self._seed = 0
        self._path = directory / f"{ino}.{number}"
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        file_size = os.fstat(self._file).st_size
        while self.size + _HEADER_SIZE <= file_size:
            fields = self._read_header(self.size)
            if fields is not None and not self.size:
                self._seed = fields[3]
            if fields is None:
                # Keep the corrupt record in the file, so that `verify` reports it.
                self.size = file_size
            elif self.size + _HEADER_SIZE + fields[1] > file_size:
                break
            elif fields[0] == _COMMITTED_MARKER:
                data = os.pread(self._file, fields[1], self.size + _HEADER_SIZE)
                if crc32c(data) == fields[3]:
                    self.extents.remove_before(int.from_bytes(data, "little"))
                self.size += _HEADER_SIZE + fields[1]
            else:
                self._index_write(*fields[:3])
        if self.size != file_size:
            os.ftruncate(self._file, self.size)

    def _read_header(self, at: int) -> tuple[int, ...] | None:
        """Return the fields of the record header at a position, or None if it is corrupt."""
        return self._parse_header(os.pread(self._file, _HEADER_SIZE, at), at)

    def _parse_header(self, head: bytes, at: int) -> tuple[int, ...] | None:
        sealed = len(head) == _HEADER_SIZE and self._with_checksum(head[: _FIELDS.size], at) == head
        return _FIELDS.unpack_from(head) if sealed else None

    def _with_checksum(self, fields: bytes, at: int) -> bytes:
        return fields + int(crc32c(fields, at and (self._seed + at) & 0xFFFFFFFF)).to_bytes(4, "little")

    def verify(self) -> Iterator[int]:
        """Verify the records one by one, yielding the size of each. Raises EIO at a corrupt record."""
        at = 0
        while at < self.size:
            fields = self._read_header(at)
            if fields is None or crc32c(os.pread(self._file, fields[1], at + _HEADER_SIZE)) != fields[3]:
                raise OSError(errno.EIO, "the staging file is corrupt", str(self._path))
            at += _HEADER_SIZE + fields[1]
            yield _HEADER_SIZE + fields[1]

    def read_verified(self, ranges: list[tuple[int, int]]) -> list[bytes]:
        """Verify a small staging file and return the data of each (start, end) range, with a single system call."""
        whole, at = os.pread(self._file, self.size, 0), 0
        view = memoryview(whole)
        while at < self.size:
            fields = self._parse_header(whole[at : at + _HEADER_SIZE], at)
            if (
                fields is None
                or len(whole) < self.size
                or crc32c(view[at + _HEADER_SIZE : at + _HEADER_SIZE + fields[1]]) != fields[3]
            ):
                raise OSError(errno.EIO, "the staging file is corrupt", str(self._path))
            at += _HEADER_SIZE + fields[1]
        return [
            b"".join([view[low + shift : high + shift] for low, high, shift in self.extents.within(start, end)])
            for start, end in ranges
        ]

    def write(self, offset: int, data: memoryview, time: int) -> None:
        """Append a write, completely or not at all."""
        self._append(offset, data, time)
        self._index_write(offset, len(data), time)

    def _append(self, offset: int, data: memoryview, time: int) -> None:
        checksum = crc32c(data)
        if not self.size:
            self._seed = checksum
        head = self._with_checksum(_FIELDS.pack(offset, len(data), time, checksum), self.size)
        written = os.pwritev(self._file, (head, data), self.size)
        if written != _HEADER_SIZE + len(data):
            os.ftruncate(self._file, self.size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._path))

    def mark_committed(self, end: int) -> None:
        """Record that the staged writes below the file offset `end` are committed, so that they are not sent again.

        If the disk is full, the record is not written, and a later data process will not know it.
        """
        self.extents.remove_before(end)
        time, data = os.fstat(self._file).st_mtime_ns, end.to_bytes(8, "little")
        with suppress(OSError):
            self._append(_COMMITTED_MARKER, memoryview(data), 0)
            self.size += _HEADER_SIZE + len(data)
        # Restore the modification time, because `request_id` depends on it.
        os.utime(self._file, ns=(time, time))

    def _index_write(self, offset: int, length: int, time: int) -> None:
        self.extents.cover(offset, offset + length, self.size + _HEADER_SIZE - offset)
        self.size += _HEADER_SIZE + length
        self.written += length
        self.time = time

    def parts(self, start: int, end: int) -> list[tuple[int, bytes]]:
        """Return the staged data within a range of the file, as (offset, data) pairs."""
        found = []
        for low, high, shift in self.extents.within(start, end):
            found.append((low, os.pread(self._file, high - low, low + shift)))
            if len(found[-1][1]) != high - low:
                raise OSError(errno.EIO, "the staging file is truncated", str(self._path))
        return found

    def read(self, offset: int, length: int) -> bytes:
        """Return the data of a range that has been written without gaps."""
        found = self.extents.within(offset, offset + length)
        places = [(low + shift, high + shift) for low, high, shift in found]
        first, last = min(low for low, _ in places), max(high for _, high in places)
        # The writes lie close together in the staging file, so one system call can read them all.
        if len(found) > 1 and last - first <= 2 * length:
            data = memoryview(os.pread(self._file, last - first, first))
            if len(data) == last - first:
                return b"".join(data[low - first : high - first] for low, high in places)
        return b"".join(data for _, data in self.parts(offset, offset + length))

    def request_id(self, ranges: list[tuple[int, int]]) -> int:
        """Return the request ID for the command that commits these byte ranges of the staged writes.

        The mount's next data process computes the same ID after a crash, so the commit is applied only once. The ID is
        far above those of the kernel's FUSE requests.
        """
        facts = f"{self._path.name} {self.time} {self.written} {os.fstat(self._file).st_mtime_ns} {ranges}"
        return 1 << 62 | int.from_bytes(hashlib.blake2b(facts.encode(), digest_size=8).digest()) >> 2

    def remove(self) -> None:
        self.resolved = True
        self._path.unlink(missing_ok=True)
        self.close()

    def close(self) -> None:
        file, self._file = self._file, -1
        if file >= 0:
            os.close(file)


def load_all(directory: Path) -> dict[int, list[StagingFile]]:
    """Return the staging files that an earlier data process has left, by inode number and oldest first."""
    found: dict[int, list[StagingFile]] = {}
    for ino, number in sorted(tuple(map(int, name.split("."))) for name in os.listdir(directory)):
        found.setdefault(ino, []).append(StagingFile(directory, ino, number))
    return found
