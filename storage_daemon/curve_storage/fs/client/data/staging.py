"""Staging files, which hold uncommitted writes on the node's disk so that they survive a process crash.

A file named `<ino>.<number>` is a sequence of records. Each has an offset (u64), a length (u32), a time (i64), a *data
checksum* and a *header checksum*, all little-endian, followed by the data. The header checksum is the CRC32C of the
fields before it. It is seeded with the record's position and with the data checksum of the file's first record, so
stale data from another file or position is never accepted. The files are never synced, and are not read after a reboot;
close and fsync commit the data instead.

A record whose offset is `_COMMITTED_MARKER` tells the next data process the file offset (u64) below which all earlier
writes have been committed.

A staging file has either only appends (O_APPEND) or none. Each append follows a record whose offset is
`_APPEND_MARKER`, and whose data is the ID of its FUSE request (u64). If the kernel resends that request, the next data
process must not append the data again.

In an encrypted file system, the data of a write is what `FileCipher.seal` returns: a salt, followed by *units* of a
fixed size that each have an authentication tag and can be decrypted alone. The record has that length.

An *offset* is a place in the application's file, and a *position* is one in the staging file. A *piece* is the
PIECE_SIZE bytes that one checksum of an uploaded object covers. The commit marker is needed because a large staging
file is committed by several commands, in the order of offsets, and the process may crash between them.
"""

import errno
import hashlib
import os
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

from crc32c import crc32c

from curve_storage.fs.client.cipher import FileCipher, decrypted_size, enclosing_units
from curve_storage.fs.client.data.extents import ExtentMap
from curve_storage.fs.protocol.checksums import encode_checksums
from curve_storage.fs.protocol.model import PIECE_SIZE, SALT_BYTES, encrypted_size

_FIELDS: Final = Struct("<QIqI")
_HEADER_SIZE: Final = _FIELDS.size + 4
_COMMITTED_MARKER: Final = (1 << 64) - 1
_APPEND_MARKER: Final = (1 << 64) - 2
_MAX_VECTOR_LENGTH: Final = 1023
"""One less than IOV_MAX, the most buffers that one system call fills."""


def _checksum(data: bytes | memoryview) -> int:
    """Return the checksum of a record's data.

    For more than one piece it is the CRC32C of the checksums of the pieces. An upload needs those anyway, so it
    verifies a large write without another pass over the data.
    """
    return crc32c(data if len(data) <= PIECE_SIZE else encode_checksums(data))


def _checksum_within(buffer: memoryview, start: int, end: int, piece_checksums: bytes) -> int:
    """Return `_checksum(buffer[start:end])`, from the buffer's `piece_checksums` (4 bytes each) if they suffice."""
    is_aligned = start % PIECE_SIZE == 0 and end % PIECE_SIZE == 0
    if piece_checksums and is_aligned and end - start > PIECE_SIZE:
        return crc32c(piece_checksums[start // PIECE_SIZE * 4 : end // PIECE_SIZE * 4])
    return _checksum(buffer[start:end])


class _Record:
    """A staged write of `length` bytes at the file offset `offset`. Its data is at `position` in the staging file."""

    __slots__ = ("checksum", "length", "offset", "position")

    def __init__(self, offset: int, length: int, position: int, checksum: int) -> None:
        self.offset = offset
        self.length = length
        self.position = position
        self.checksum = checksum

    def locate(self, offset: int) -> int:
        """Return the position in the staging file of the data at a file offset."""
        return self.position + offset - self.offset


class StagingFile:
    """An append-only file of uncommitted writes to one inode. All methods raise OSError.

    Attributes:
        extents: The written ranges, each with the record that has its data.
        size: The size of the staging file in bytes.
        written: The bytes of data that it contains.
        preallocated: The part of `written` that needs no quota, because fallocate(2) has already counted it as used.
            `OpenFile` counts it.
        time: The time of the last write.
        resolved: Whether the writes have been committed or dropped.
        append_offset: If the writes are appends, the file size that the first one has assumed. Otherwise None.
        last_append_id: The ID of the FUSE request of the last append, or 0.
    """

    def __init__(self, directory: Path, ino: int, number: int) -> None:
        """Open or create a staging file."""
        self.number = number
        self.extents: ExtentMap[_Record] = ExtentMap()
        self.size = self.written = self.preallocated = self.time = 0
        self.resolved = self._is_corrupt = False
        self.append_offset: int | None = None
        self.last_append_id = 0
        self._marked_id: int | None = None
        """The request ID in the last append marker, which applies to the write that follows it."""
        self._seed = 0
        self._path = directory / f"{ino}.{number}"
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._index_existing_records()

    def _index_existing_records(self) -> None:
        """Read the records that an earlier data process has written. `size` advances to the position of each.

        A last write that is cut short (torn) was never acknowledged, and is removed. A complete header with a wrong
        checksum is different: acknowledged writes may follow it, so `check_recovered` makes the commit fail.
        """
        file_size = os.fstat(self._file).st_size
        while self.size + _HEADER_SIZE <= file_size:
            fields = self._read_header(self.size)
            if fields is None:
                # Keep the corrupt record in the file, so that the process after this one finds it too.
                self.size = file_size
                self._is_corrupt = True
                break
            offset, length, time, checksum = fields
            if not self.size:
                self._seed = checksum
            is_torn = self.size + _HEADER_SIZE + length > file_size
            if is_torn:
                break
            if offset in (_COMMITTED_MARKER, _APPEND_MARKER):
                self._index_marker(offset, length, checksum)
            else:
                self._index_write(offset, length, time, checksum)
        if self.size != file_size:
            os.ftruncate(self._file, self.size)

    def _read_header(self, at: int) -> tuple[int, ...] | None:
        """Return the offset, length, time and checksum in the record header at a position, or None if it is corrupt."""
        head = os.pread(self._file, _HEADER_SIZE, at)
        is_intact = len(head) == _HEADER_SIZE and self._with_checksum(head[: _FIELDS.size], at) == head
        return _FIELDS.unpack_from(head) if is_intact else None

    def _with_checksum(self, fields: bytes, at: int) -> bytes:
        """Return the complete header of the record at a position. The first record has no seed: it provides it."""
        seed = (self._seed + at) & 0xFFFFFFFF if at else 0
        return fields + int(crc32c(fields, seed)).to_bytes(4, "little")

    def check_recovered(self) -> None:
        """Raise EIO if an earlier data process left this staging file with a corrupt record header or commit marker."""
        if self._is_corrupt:
            raise self._corruption()

    def _corruption(self) -> OSError:
        return OSError(errno.EIO, "the staging file is corrupt", str(self._path))

    def read_verified(self, offset: int, length: int) -> bytes:
        """Return the data of a range that has been written without gaps. Raises EIO if it is corrupt."""
        data = bytearray(length)
        self._load(offset, memoryview(data), with_checksums=False)
        return bytes(data)

    def read_into(self, offset: int, buffer: memoryview) -> bytes:
        """Read and verify staged data into a buffer, and return the CRC32C checksums of its pieces.

        The range must have been written without gaps. Raises EIO if it is corrupt. Any thread may call this.
        """
        return self._load(offset, buffer, with_checksums=True)

    def _load(self, offset: int, buffer: memoryview, *, with_checksums: bool) -> bytes:
        """Fill a buffer with verified data from a file offset. With `with_checksums`, return its pieces' checksums."""
        whole_records: list[_Record] = []
        # A record can be verified only as a whole, so those of which only parts are needed take a second copy.
        copies: dict[int, memoryview] = {}
        for low, high, record in self.extents.within(offset, offset + len(buffer)):
            if high - low == record.length:
                whole_records.append(record)
                continue
            if record.position not in copies:
                copies[record.position] = self._read_record(record)
            buffer[low - offset : high - offset] = copies[record.position][low - record.offset : high - record.offset]
        self._scatter(whole_records, offset, buffer)
        piece_checksums = encode_checksums(buffer) if with_checksums else b""
        for record in whole_records:
            start = record.offset - offset
            if _checksum_within(buffer, start, start + record.length, piece_checksums) != record.checksum:
                raise self._corruption()
        return piece_checksums

    def _read_record(self, record: _Record) -> memoryview:
        """Return the verified data of one record."""
        data = memoryview(os.pread(self._file, record.length, record.position))
        if len(data) != record.length or _checksum(data) != record.checksum:
            raise self._corruption()
        return data

    def _scatter(self, records: list[_Record], offset: int, buffer: memoryview) -> None:
        """Read records into a buffer that begins at a file offset, with one system call for consecutive ones."""
        header = memoryview(bytearray(_HEADER_SIZE))
        vector: list[memoryview] = []
        start = end = 0
        for record in records:
            if vector and record.position == end + _HEADER_SIZE and len(vector) < _MAX_VECTOR_LENGTH:
                # The header between two consecutive records is read into a scratch buffer.
                vector.append(header)
            else:
                self._read_exactly(vector, start, end)
                vector = []
                start = record.position
            vector.append(buffer[record.offset - offset : record.offset - offset + record.length])
            end = record.position + record.length
        self._read_exactly(vector, start, end)

    def _read_exactly(self, vector: list[memoryview], start: int, end: int) -> None:
        if vector and os.preadv(self._file, vector, start) != end - start:
            raise self._corruption()

    def write(self, offset: int, data: memoryview, time: int) -> None:
        """Append a write, completely or not at all."""
        self._index_write(offset, len(data), time, self._append(offset, data, time))

    def mark_append(self, request_id: int) -> None:
        """Record that the next write is an append, and which FUSE request it serves."""
        data = request_id.to_bytes(8, "little")
        self._append(_APPEND_MARKER, memoryview(data), 0)
        self.size += _HEADER_SIZE + len(data)
        self._marked_id = request_id

    def accepts(self, offset: int, *, is_append: bool) -> bool:
        """Return whether a write can be added. Appends must be adjacent, because they are committed as one."""
        if self._marked_id is None:
            return not is_append or not self.size
        return is_append and (not self.written or offset == self.extents.end)

    def _append(self, offset: int, data: memoryview, time: int) -> int:
        """Write a record at the end of the file, and return the checksum of its data."""
        checksum = _checksum(data)
        if not self.size:
            self._seed = checksum
        head = self._with_checksum(_FIELDS.pack(offset, len(data), time, checksum), self.size)
        written = os.pwritev(self._file, (head, data), self.size)
        if written != _HEADER_SIZE + len(data):
            os.ftruncate(self._file, self.size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._path))
        return checksum

    def mark_committed(self, end: int) -> None:
        """Record that the staged writes below the file offset `end` are committed, so that they are not sent again.

        If the disk is full, the record is not written. After a crash, the next data process then sends those writes
        again.
        """
        self.extents.remove_before(end)
        time = os.fstat(self._file).st_mtime_ns
        data = end.to_bytes(8, "little")
        with suppress(OSError):
            self._append(_COMMITTED_MARKER, memoryview(data), 0)
            self.size += _HEADER_SIZE + len(data)
        # Restore the modification time, because `request_id` depends on it.
        os.utime(self._file, ns=(time, time))

    def _index_marker(self, kind: int, length: int, checksum: int) -> None:
        """Process the marker at the position `size`, which `mark_committed` or `mark_append` has written."""
        data = os.pread(self._file, length, self.size + _HEADER_SIZE)
        if crc32c(data) != checksum:
            self._is_corrupt = True
        elif kind == _COMMITTED_MARKER:
            self.extents.remove_before(int.from_bytes(data, "little"))
        else:
            self._marked_id = int.from_bytes(data, "little")
        self.size += _HEADER_SIZE + length

    def _index_write(self, offset: int, length: int, time: int, checksum: int) -> None:
        """Process the write whose record is at the position `size`, and has `length` bytes after its header."""
        data_bytes = self._data_length(length)
        self.extents.cover(offset, offset + data_bytes, _Record(offset, data_bytes, self.size + _HEADER_SIZE, checksum))
        self.size += _HEADER_SIZE + length
        if self._marked_id is not None:
            self.last_append_id = self._marked_id
            if self.append_offset is None:
                self.append_offset = offset
        self.written += data_bytes
        self.time = time

    def _data_length(self, stored_length: int) -> int:
        """Return the length of the application's data in a record that stores this many bytes."""
        return stored_length

    def unverified_parts(self, start: int, end: int) -> list[tuple[int, bytes]]:
        """Return the staged data within a range of the file, as (offset, data) pairs.

        This serves the application's reads. It verifies nothing, because a checksum covers only a whole record. The
        data is verified when it is committed.
        """
        found = []
        for low, high, record in self.extents.within(start, end):
            data = os.pread(self._file, high - low, record.locate(low))
            if len(data) != high - low:
                raise OSError(errno.EIO, "the staging file is truncated", str(self._path))
            found.append((low, data))
        return found

    def read_unverified(self, offset: int, length: int) -> bytes:
        """Return the data of a range that has been written without gaps, and do not verify it.

        This copies data that has just been verified and committed into the disk cache.
        """
        found = self.extents.within(offset, offset + length)
        places = [(record.locate(low), record.locate(high)) for low, high, record in found]
        first = min(low for low, _ in places)
        last = max(high for _, high in places)
        # The writes lie close together in the staging file, so one system call can read them all.
        if len(found) > 1 and last - first <= 2 * length:
            data = memoryview(os.pread(self._file, last - first, first))
            if len(data) == last - first:
                return b"".join(data[low - first : high - first] for low, high in places)
        return b"".join(data for _, data in self.unverified_parts(offset, offset + length))

    def request_id(self, ranges: list[tuple[int, int]]) -> int:
        """Return the request ID for the command that commits these byte ranges of the staged writes.

        The mount's next data process computes the same ID after a crash, so the commit is applied only once. The ID is
        therefore a digest of values that it can read back from the file, and that change with any further write. It is
        far above the IDs of the kernel's FUSE requests.
        """
        identity = f"{self._path.name} {self.time} {self.written} {os.fstat(self._file).st_mtime_ns} {ranges}"
        # The ID consists of bit 62 and 62 bits of the digest.
        return 1 << 62 | int.from_bytes(hashlib.blake2b(identity.encode(), digest_size=8).digest()) >> 2

    def remove(self) -> None:
        self.resolved = True
        self._path.unlink(missing_ok=True)
        self.close()

    def close(self) -> None:
        file = self._file
        self._file = -1
        if file >= 0:
            os.close(file)


class EncryptedStagingFile(StagingFile):
    """A staging file whose writes are encrypted. Every read authenticates them, and returns no checksums."""

    def __init__(self, directory: Path, ino: int, number: int, cipher: FileCipher) -> None:
        self._cipher = cipher
        self._ino = ino
        super().__init__(directory, ino, number)

    def _purpose(self, offset: int, length: int) -> bytes:
        """Return the text to which a write's encryption is bound, so that it decrypts only for this inode and range."""
        return b"curve staged write %d %d %d" % (self._ino, offset, length)

    def write(self, offset: int, data: memoryview, time: int) -> None:
        super().write(offset, self._cipher.seal(data, self._purpose(offset, len(data))), time)

    def _data_length(self, stored_length: int) -> int:
        return decrypted_size(stored_length - SALT_BYTES)

    def _load(self, offset: int, buffer: memoryview, *, with_checksums: bool) -> bytes:
        for low, high, record in self.extents.within(offset, offset + len(buffer)):
            self._decrypt(record, low - record.offset, buffer[low - offset : high - offset])
        return b""

    def _decrypt(self, record: _Record, start: int, output: memoryview) -> None:
        """Fill a buffer with the data of a write, from an offset within that write."""
        # `first` and `last` are offsets in the plaintext, widened to whole units.
        first, last = enclosing_units(start, start + len(output), record.length)
        size = encrypted_size(last - first)
        # The salt is at the start of the record's data, so one system call reads it too if the first unit is needed.
        if first:
            salt = os.pread(self._file, SALT_BYTES, record.position)
            units = memoryview(os.pread(self._file, size, record.position + SALT_BYTES + encrypted_size(first)))
        else:
            stored = os.pread(self._file, SALT_BYTES + size, record.position)
            salt = stored[:SALT_BYTES]
            units = memoryview(stored)[SALT_BYTES:]
        message = self._cipher.existing_message(salt, self._purpose(record.offset, record.length))
        plain = output if len(output) == last - first else memoryview(bytearray(last - first))
        if not message.decrypt_into(units, first, plain):
            raise self._corruption()
        if plain is not output:
            output[:] = plain[start - first : start - first + len(output)]

    def unverified_parts(self, start: int, end: int) -> list[tuple[int, bytes]]:
        return [(low, self.read_verified(low, high - low)) for low, high, _ in self.extents.within(start, end)]

    def read_unverified(self, offset: int, length: int) -> bytes:
        return self.read_verified(offset, length)


def open_staging_file(directory: Path, ino: int, number: int, cipher: FileCipher | None) -> StagingFile:
    """Open or create a staging file, which is encrypted if there is a cipher."""
    if cipher is None:
        return StagingFile(directory, ino, number)
    return EncryptedStagingFile(directory, ino, number, cipher)


def load_all(directory: Path, cipher: FileCipher | None = None) -> dict[int, list[StagingFile]]:
    """Return the staging files that an earlier data process has left, by inode number and oldest first."""
    found: dict[int, list[StagingFile]] = {}
    for ino, number in sorted(tuple(map(int, name.split("."))) for name in os.listdir(directory)):
        found.setdefault(ino, []).append(open_staging_file(directory, ino, number, cipher))
    return found
