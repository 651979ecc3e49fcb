"""One chunk on the disk: header page, table of block checksums, 16 MiB of data. All integers little-endian.

    0      header page: magic, version, block count, group, chunk, volume, sn; bitmap of written blocks (512 bytes);
           CRC32C of all that; zeros
    4096   table: CRC32C of each of the 4096 blocks (u32); 0 = none (a checksum of 0 is stored as 1)
    20480  data

A block is *unwritten* (reads as zeros) when its bit is clear and its entry 0; *written* when its bit is set and the
entry is its checksum. Everything else is *bad*: its content must come from another replica. So no single rotten sector
in header, table or data can turn data into zeros, and a file whose content is still to be fetched is simply one with
all bits set and all entries 0.

Data goes to the page cache at once, header and table with `flush` at checkpoints: a crash may leave any mixture, which
the replay of the log repairs before anything is served.
"""

from __future__ import annotations

import errno
import os
from array import array
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

from crc32c import crc32c

from curve_storage.block.chunkserver.disk.crc_combine import joined
from curve_storage.consensus.api import Buffer
from curve_storage.errors import NewerVersion
from curve_storage.replica_server.disk.errors import NO_SPACE, disk_failed
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, KiB
from curve_storage.wire.buffers import BufferPool

BLOCKS: Final = CHUNK_SIZE // BLOCK_SIZE
HEADER_SIZE: Final = 4096
TABLE_SIZE: Final = 4 * BLOCKS
DATA_START: Final = HEADER_SIZE + TABLE_SIZE
FILE_SIZE: Final = DATA_START + CHUNK_SIZE

MAGIC: Final = b"CURVECHK"
VERSION: Final = 1
_HEADER: Final = Struct("<8sHHIQQQQ")
_BITMAP_SIZE: Final = BLOCKS // 8
_CRC: Final = Struct("<I")
_CRC_AT: Final = _HEADER.size + _BITMAP_SIZE
_PADDING: Final = bytes(HEADER_SIZE - _CRC_AT - _CRC.size)
_BLANK_TABLE: Final = bytes(TABLE_SIZE)
_BLANK_BITMAP: Final = bytes(_BITMAP_SIZE)
_IS_SET: Final = b"\0" + b"\1" * 255
_BITS: Final = [bytes(byte >> bit & 1 for bit in range(8)) for byte in range(256)]
"""For each byte of the bitmap, one byte per block."""
_FULL: Final = b"\1" * BLOCKS
_FULL_BITMAP: Final = b"\xff" * _BITMAP_SIZE
ZERO_BLOCK: Final = bytes(BLOCK_SIZE)
_SHIFT: Final = BLOCK_SIZE.bit_length() - 1
PIECE: Final = 128 * KiB
"""Larger writes go to the page cache in such pieces: small ones into the same place cost less later, see
`python -m bench.micro.folios`."""
_POOLED: Final = 64 * KiB  # from here on reads use recycled buffers

_buffers: Final = BufferPool()
_nowait = os.RWF_NOWAIT


class Handle:
    """A file descriptor closed with its last reference: a read or fsync under way in a thread keeps it open."""

    __slots__ = ("fd",)

    def __init__(self, path: Path) -> None:
        self.fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)

    def __del__(self) -> None:
        fd = getattr(self, "fd", -1)
        if fd >= 0:
            os.close(fd)


def write_all(handle: Handle, data: Buffer, offset: int) -> None:
    """All of it. Raises OSError."""
    view, start = memoryview(data), offset
    while view:
        done = os.pwrite(handle.fd, view, offset)
        view, offset = view[done:], offset + done
    # On its way to the disk now: a whole copy at once would hold up the log's syncs. The sync still tells errors.
    os.posix_fadvise(handle.fd, start, offset - start, os.POSIX_FADV_DONTNEED)


class ChunkFile:
    """An open chunk. Used from the event loop only, except `handle` and `read_blocking`."""

    __slots__ = (
        "_bitmap", "_raw_table", "bad", "damaged", "dirty", "fd", "group", "handle", "id", "path", "sn", "stale",
        "table", "used", "volume",
    )  # fmt: skip

    def __init__(self, path: Path, group: int, chunk: int, volume: int = 0, sn: int = 0) -> None:
        self.path = path
        self.handle = Handle(path)
        self.fd = self.handle.fd
        self.group = group
        self.id = chunk
        self.volume = volume
        self.sn = sn
        self._raw_table = bytearray(TABLE_SIZE)
        self.table = memoryview(self._raw_table).cast("I")
        self._bitmap = bytearray(_BITMAP_SIZE)
        self.bad: set[int] = set()
        self.damaged: set[int] = set()
        """Those of the bad blocks that were here before the file was opened, and are not any more."""
        self.dirty = False
        self.stale = False  # deleted or closed: another object may stand for the file now
        self.used = True

    @classmethod
    def create(cls, path: Path, group: int, chunk: int, volume: int, sn: int) -> ChunkFile:
        """A blank file of the pool becomes this chunk. Raises OSError."""
        return cls(path, group, chunk, volume, sn)

    @classmethod
    def open(cls, path: Path, group: int, chunk: int, wait: bool = True) -> ChunkFile:
        """Reads header and table; whatever contradicts itself there is marked bad. Raises OSError, NewerVersion, and
        without `wait` BlockingIOError when they are not in the page cache."""
        self = cls(path, group, chunk)
        if not wait and not self._cached(0, bytearray(DATA_START)):
            raise BlockingIOError
        raw = os.pread(self.fd, DATA_START, 0)
        raw += bytes(DATA_START - len(raw))
        self._raw_table[:] = raw[HEADER_SIZE:]
        if _header_intact(raw, group, chunk):
            self.volume, self.sn = _HEADER.unpack_from(raw)[6:8]
            self._bitmap[:] = raw[_HEADER.size : _CRC_AT]
            self.bad.update(self._contradictions())
        elif self._raw_table != _BLANK_TABLE or raw.count(0, 0, HEADER_SIZE) < HEADER_SIZE - 1:
            # The header is lost: entries still prove their blocks, but "unwritten" is proven by nothing. (A blank page
            # is that of an emptied chunk, also with one flipped bit.)
            self.bad.update(block for block in range(BLOCKS) if not self.table[block])
            self._bitmap[:] = _FULL_BITMAP
        for block in self.bad:
            self._set_bad(block)
        return self

    def _with_checksum(self) -> bytes:
        """One byte per block, 1 where the table has an entry."""
        raw = bytes(self._raw_table)
        found = 0
        for part in range(4):
            found |= int.from_bytes(raw[part::4], "little")
        return found.to_bytes(BLOCKS, "little").translate(_IS_SET)

    def _contradictions(self) -> list[int]:
        """Blocks whose bit and entry differ. All at once: random reads of many chunks open one after the other."""
        entries = self._with_checksum()
        bits = _FULL if self._bitmap == _FULL_BITMAP else b"".join([_BITS[each] for each in bytes(self._bitmap)])
        if bits == entries:
            return []
        return [block for block in range(BLOCKS) if bits[block] != entries[block]]

    def _set_bad(self, block: int) -> None:
        self.table[block] = 0
        self._bitmap[block >> 3] |= 1 << (block & 7)

    @property
    def written_blocks(self) -> int:
        return int.from_bytes(self._bitmap, "little").bit_count()

    @property
    def blank(self) -> bool:
        return self._bitmap == _BLANK_BITMAP

    # ---- changes

    def write(self, offset: int, payload: Buffer) -> bool:
        """Whole blocks into the page cache. False: there is no space, and the blocks are bad now. Raises DiskFailed."""
        length = len(payload)
        block = offset >> _SHIFT
        try:
            done = os.pwrite(self.fd, payload, DATA_START + offset) if length <= PIECE else 0
            while done < length:
                done += os.pwrite(self.fd, memoryview(payload)[done : done + PIECE], DATA_START + offset + done)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise disk_failed(error, self.path) from error
            self.mark_bad(range(block, block + (length >> _SHIFT)))
            return False
        if length == BLOCK_SIZE:
            self.table[block] = crc32c(payload) or 1
            self._bitmap[block >> 3] |= 1 << (block & 7)
        else:
            view = memoryview(payload)
            table = self.table
            for number, position in enumerate(range(0, length, BLOCK_SIZE), block):
                table[number] = crc32c(view[position : position + BLOCK_SIZE]) or 1
            self._fill_bits(block, length >> _SHIFT, True)
        if self.bad:
            self.bad.difference_update(range(block, block + (length >> _SHIFT)))
        return True

    def discard(self, offset: int, length: int) -> None:
        """The blocks read as zeros from now on. Their bytes stay allocated, so that later writes need no space."""
        block, count = offset >> _SHIFT, length >> _SHIFT
        self._raw_table[4 * block : 4 * (block + count)] = bytes(4 * count)
        self._fill_bits(block, count, False)
        if self.bad:
            self.bad.difference_update(range(block, block + count))

    def _fill_bits(self, block: int, count: int, value: bool) -> None:
        bitmap, end = self._bitmap, block + count
        while block < end and block & 7:
            self._bit(block, value)
            block += 1
        whole = (end - block) >> 3
        if whole > 0:
            bitmap[block >> 3 : (block >> 3) + whole] = (b"\xff" if value else b"\0") * whole
            block += whole << 3
        while block < end:
            self._bit(block, value)
            block += 1

    def _bit(self, block: int, value: bool) -> None:
        if value:
            self._bitmap[block >> 3] |= 1 << (block & 7)
        else:
            self._bitmap[block >> 3] &= ~(1 << (block & 7)) & 0xFF

    def mark_bad(self, blocks: Sequence[int]) -> None:
        """Their content is unknown here: reads fetch it from another replica."""
        self.bad.update(blocks)
        self.damaged.difference_update(blocks)
        for block in blocks:
            self._set_bad(block)

    def mark_all_bad(self) -> None:
        self.bad.update(range(BLOCKS))
        self._raw_table[:] = _BLANK_TABLE
        self._bitmap[:] = _FULL_BITMAP

    def install(self, block: int, entry: int, data: Buffer) -> bool:
        """Replaces a bad block by a good copy; entry 0: it is unwritten. False: there is no space."""
        if entry:
            return self.write(block << _SHIFT, data)
        self.discard(block << _SHIFT, BLOCK_SIZE)
        return True

    def flush(self) -> None:
        """Header and table into the page cache; the caller syncs afterwards. Raises OSError."""
        header = _HEADER.pack(MAGIC, VERSION, 0, BLOCKS, self.group, self.id, self.volume, self.sn) + self._bitmap
        page = header + _CRC.pack(crc32c(header)) + _PADDING
        done = os.pwritev(self.fd, [page, self._raw_table], 0)
        if done != DATA_START:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self.path))

    # ---- reads

    def read_now(self, offset: int, length: int) -> Buffer | None:
        """Unchecked bytes when they are in the page cache, None when reading would block. Raises DiskFailed."""
        if length == BLOCK_SIZE and not self.table[offset >> _SHIFT] and not self.bad:
            return ZERO_BLOCK
        buffer = read_buffer(length)
        return buffer if self.read_into(offset, buffer) else None

    def read_into(self, offset: int, target: Buffer) -> bool:
        """The same into `target`; False when reading would block."""
        return self._cached(DATA_START + offset, target)

    def _cached(self, position: int, target: Buffer) -> bool:
        global _nowait
        try:
            return os.preadv(self.fd, [target], position, _nowait) == len(target)
        except BlockingIOError:
            return False
        except OSError as error:
            if error.errno == errno.EOPNOTSUPP and _nowait:
                _nowait = 0  # this file system cannot say: read in place from now on
                return self._cached(position, target)
            raise disk_failed(error, self.path) from error

    def read_blocking(self, offset: int, length: int) -> bytearray:
        """Unchecked bytes; may be called in a thread. Raises DiskFailed."""
        return read_blocking(self.handle, self.path, DATA_START + offset, length)

    def check(self, offset: int, data: Buffer) -> list[int]:
        """Verifies what was read, in place: unwritten blocks become zeros. Returns the numbers of the bad blocks."""
        block = offset >> _SHIFT
        table, bad = self.table, self.bad
        if len(data) == BLOCK_SIZE:
            entry = table[block]
            if entry and (crc32c(data) or 1) == entry:
                return []
            if not entry and data is ZERO_BLOCK:
                return []
        elif (whole := joined(table[block : block + (len(data) >> _SHIFT)])) >= 0 and whole == crc32c(data):
            return []
        found = []
        view = memoryview(data)
        for number, position in enumerate(range(0, len(data), BLOCK_SIZE), block):
            entry = table[number]
            if entry:
                if (crc32c(view[position : position + BLOCK_SIZE]) or 1) != entry:
                    found.append(number)
            elif number in bad:
                found.append(number)
            else:
                view[position : position + BLOCK_SIZE] = ZERO_BLOCK
        return found

    def entries(self, block: int, count: int) -> bytes:
        """The table's entries as they are on the disk: 4 bytes per block, 0 for unwritten (and bad) ones."""
        return bytes(self._raw_table[4 * block : 4 * (block + count)])

    def head(self) -> bytes:
        """Header page and table as `flush` would write them, for a snapshot."""
        return _head(self.group, self.id, self.volume, self.sn, self._bitmap, self._raw_table)

    def head_on_disk_differs(self) -> bool:
        """Whether header or table have rotted since they were read or written; only for an unchanged chunk. Blocking.
        Raises DiskFailed."""
        return bytes(read_blocking(self.handle, self.path, 0, DATA_START)) != self.head()

    def forget_cached(self) -> None:
        """The next reads come from the disk itself."""
        os.posix_fadvise(self.fd, 0, FILE_SIZE, os.POSIX_FADV_DONTNEED)

    def written_runs(self, longest: int) -> list[tuple[int, int]]:
        """(first block, count) of the stretches that have a checksum, each of at most `longest` blocks."""
        runs = []
        entries = self._with_checksum() + b"\0"
        end = 0
        while (first := entries.find(1, end)) >= 0:
            end = min(entries.find(0, first), first + longest)
            runs.append((first, end - first))
        return runs


def head_of_copy(group: int, chunk: int, volume: int, table: Sequence[int], bad: Collection[int] = ()) -> bytes:
    """Header page and table of a chunk known by its blocks' checksums only, 0 for unwritten and bad ones."""
    written = sum(1 << block for block, entry in enumerate(table) if entry or block in bad)
    return _head(group, chunk, volume, 0, written.to_bytes(_BITMAP_SIZE, "little"), array("I", table).tobytes())


def _head(group: int, chunk: int, volume: int, sn: int, bitmap: Buffer, table: Buffer) -> bytes:
    header = _HEADER.pack(MAGIC, VERSION, 0, BLOCKS, group, chunk, volume, sn) + bytes(bitmap)
    return header + _CRC.pack(crc32c(header)) + _PADDING + bytes(table)


def fetch_head(path: Path) -> None:
    """Brings what `ChunkFile.open` reads into the page cache; for a thread. A file that is gone is fine."""
    with suppress(OSError):
        handle = Handle(path)
        os.pread(handle.fd, DATA_START, 0)


def read_buffer(length: int) -> bytearray | memoryview:
    """`length` bytes of unspecified content."""
    return bytearray(length) if length < _POOLED else _buffers.take(length)


def read_blocking(handle: Handle, path: Path, position: int, length: int) -> bytearray:
    """`length` bytes of the file from `position`; bytes past its end are zeros. Raises DiskFailed."""
    buffer = bytearray(length)
    view = memoryview(buffer)
    done = 0
    try:
        while done < length:
            count = os.preadv(handle.fd, [view[done:]], position + done)
            if not count:
                break
            done += count
    except OSError as error:
        raise disk_failed(error, path) from error
    return buffer


def _header_intact(raw: bytes, group: int, chunk: int) -> bool:
    (checksum,) = _CRC.unpack_from(raw, _CRC_AT)
    if checksum != crc32c(raw[:_CRC_AT]):
        return False
    magic, version, _, blocks, its_group, its_chunk, _, _ = _HEADER.unpack_from(raw)
    if magic == MAGIC and version > VERSION:
        raise NewerVersion(
            f"chunk {chunk:016x} has format {version}, which is not known to this version",
            where=f"copyset {group:016x}",
            todo="Run a newer chunkserver here",
        )
    return bool((magic, version, blocks, its_group, its_chunk) == (MAGIC, VERSION, BLOCKS, group, chunk))
