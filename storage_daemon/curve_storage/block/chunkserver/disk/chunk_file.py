"""The on-disk format of a chunk: a header page, a table of block checksums and 16 MiB of data.

All integers are little-endian. The file offsets are:

    0      header page: magic, version, block count, group, chunk, volume, sn; a bitmap of the written blocks
           (512 bytes); the CRC32C of all that
    1024   the header's backup: two sectors, each with the same fields, half of the bitmap, and its own CRC32C
    4096   table: the CRC32C (u32) of each of the 4096 blocks. 0 means none, so a checksum of 0 is stored as 1.
    20480  data

A block is *unwritten*, and reads as zeros, if its bit is clear and its table entry is 0. It is *written* if its bit is
set and the entry matches its data. In every other case it is *bad* and must be fetched from another replica. A single
corrupt sector in the header, the table or the data can therefore never turn data into zeros. A file whose contents all
have to be fetched simply has every bit set and every entry 0.

Data is written to the page cache immediately, but the header and the table (together, the *head*) only at
*checkpoints*, when the replica syncs its files, and only the pages that have changed. A crash can leave any mixture of
old and new pages, which the replay of the Raft log since the last checkpoint repairs before any request is served. A
large write to unwritten blocks is synced before its log entry instead (see `payload_write`), and the replay sets its
checksums.

A disk writes only single sectors of 512 bytes atomically, and the header takes two. A power failure can therefore tear
it, on all replicas at once, and nothing would then prove which blocks are unwritten. The backup is read in that case.
Each of its sectors is valid by itself, whether it is old or new.
"""

import errno
import os
from array import array
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from crc32c import crc32c

from curve_storage.block.chunkserver.disk.crc_combine import combine_checksums
from curve_storage.consensus.api import Buffer
from curve_storage.errors import NewerVersion
from curve_storage.replica_server.disk.errors import NO_SPACE, disk_failed
from curve_storage.system import syscalls
from curve_storage.system.buffers import BufferPool
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, KiB

BLOCKS: Final = CHUNK_SIZE // BLOCK_SIZE
HEADER_SIZE: Final = 4096
TABLE_SIZE: Final = 4 * BLOCKS
DATA_START: Final = HEADER_SIZE + TABLE_SIZE
FILE_SIZE: Final = DATA_START + CHUNK_SIZE

MAGIC: Final = b"CURVECHK"
VERSION: Final = 1
_HEADER: Final = Struct("<8sHHIQQQQ")  # magic, version, reserved, block count, group, chunk, volume, sn
_BITMAP_SIZE: Final = BLOCKS // 8
_CRC: Final = Struct("<I")
_CRC_AT: Final = _HEADER.size + _BITMAP_SIZE
_SECTOR_SIZE: Final = 512
_STAT_BLOCK_SIZE: Final = 512
_BACKUP_AT: Final = 2 * _SECTOR_SIZE
_HALF_BITMAP_SIZE: Final = _BITMAP_SIZE // 2
_BLANK_TABLE: Final = bytes(TABLE_SIZE)
_BLANK_BITMAP: Final = bytes(_BITMAP_SIZE)
_IS_SET: Final = b"\0" + b"\1" * 255
"""A table for `bytes.translate` that maps every byte except 0 to 1."""
_DIGITS: Final = b"0" + b"1" * 255
"""The same, but to the characters of a binary number."""
_FULL_BITMAP: Final = b"\xff" * _BITMAP_SIZE
ZERO_BLOCK: Final = bytes(BLOCK_SIZE)
_SHIFT: Final = BLOCK_SIZE.bit_length() - 1
"""Shifting a number of bytes right by this many bits gives a number of blocks."""
_TABLE_PAGE_SHIFT: Final = 10
"""Shifting a block's number right by this many bits gives the page of the table that has its checksum."""
_TABLE_PAGES: Final = BLOCKS >> _TABLE_PAGE_SHIFT
_ALL_TABLE_PAGES: Final = (1 << _TABLE_PAGES) - 1
_REGION_SHIFT: Final = 6
_REGION_BLOCKS: Final = 1 << _REGION_SHIFT
REGION_SIZE: Final = _REGION_BLOCKS * BLOCK_SIZE
"""The size of the parts of a chunk for which the blocks written since the last checkpoint are counted."""
_REGIONS: Final = BLOCKS >> _REGION_SHIFT
MAX_WRITE_PIECE: Final = 128 * KiB
"""The maximum length of one write to the page cache, in bytes.

Larger writes create large folios, which make later small writes to the same range slower.
`python -m bench.micro.folios` measures this.
"""
# Reads of at least this many bytes use recycled buffers.
_MIN_POOLED_LENGTH: Final = 64 * KiB

_buffers: Final = BufferPool()
_HAS_RW_FLAGS: Final = syscalls.HAS_RW_FLAGS
# The flag that makes a read fail instead of waiting for the disk, or 0 if the file system lacks it.
_nowait = syscalls.RWF_NOWAIT


class FileHandle:
    """A file descriptor that is closed with its last reference, so a read or fsync in a thread keeps it open.

    Compiled code drops a local variable after its last use, which in `os.fsync(handle.fd)` is before the system call.
    Use a method instead, or pass the handle to a function, because arguments live until the call returns.
    """

    __slots__ = ("fd",)

    def __init__(self, path: Path, flags: int = 0) -> None:
        self.fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | flags)

    def sync(self) -> None:
        """Make the file's data durable. May raise OSError."""
        os.fdatasync(self.fd)

    def __del__(self) -> None:
        fd = getattr(self, "fd", -1)
        if fd >= 0:
            os.close(fd)


class UnsyncedFile:
    """A chunk file whose changes are all in the page cache, and wait for a sync.

    Attributes:
        dirty_blocks: For each region of REGION_SIZE bytes, about how many of its blocks are not on the disk yet.
    """

    __slots__ = ("dirty_blocks", "handle")

    def __init__(self, handle: FileHandle, dirty_blocks: bytes) -> None:
        self.handle = handle
        self.dirty_blocks = dirty_blocks


def write_all(handle: FileHandle, data: Buffer, offset: int) -> None:
    """Write all of `data` at `offset` and start its writeback. Raise OSError on failure."""
    view = memoryview(data)
    start = offset
    while view:
        done = os.pwrite(handle.fd, view, offset)
        view = view[done:]
        offset += done
    # Start writeback now, because flushing a whole Raft snapshot at once would delay the WAL's syncs. The final sync
    # still reports any errors.
    os.posix_fadvise(handle.fd, start, offset - start, os.POSIX_FADV_DONTNEED)


def write_buffered(fd: int, data: Buffer, position: int) -> None:
    """Write all of `data` to the page cache, in pieces of at most MAX_WRITE_PIECE. Raise OSError on failure."""
    length = len(data)
    done = os.pwrite(fd, data, position) if length <= MAX_WRITE_PIECE else 0
    while done < length:
        done += os.pwrite(fd, memoryview(data)[done : done + MAX_WRITE_PIECE], position + done)


def block_checksums(data: Buffer) -> bytes:
    """Return the checksum table of whole blocks, with 4 bytes for each."""
    view = memoryview(data)
    return array("I", [crc32c(view[at : at + BLOCK_SIZE]) or 1 for at in range(0, len(view), BLOCK_SIZE)]).tobytes()


def is_sparse(path: Path) -> bool:
    """Return whether a chunk file has holes. May raise OSError.

    Every layer has them. So does an ordinary chunk file if `chunk_files.sparse` was ever set, or if it was copied.
    """
    return path.stat().st_blocks * _STAT_BLOCK_SIZE < FILE_SIZE


class ChunkFile:
    """An open chunk file, with its header and checksum table in memory.

    Use it only on the event loop, except for `open`, `handle` and `read_blocking`.

    Attributes:
        volume: The ID of the volume that first wrote the chunk, or 0 if unknown.
        sn: The highest volume snapshot sequence number with which the chunk was written.
        table: The checksum of each block, or 0 for an unwritten or bad block.
        bad: The blocks that must be fetched from another replica.
        dirty: Whether the chunk has changed since the last checkpoint.
        used: Whether the chunk was accessed since `OpenFiles` last considered closing it.
        version: A number that rises whenever data, checksums or the head in the file change. It shows whether what a
            thread has read is still current.
    """

    __slots__ = (
        "_bitmap", "_changed_pages", "_dirty_blocks", "_flushed_header", "_is_sparse", "_raw_table", "bad",
        "dirty", "fd", "group", "handle", "id", "path", "sn", "stale", "table", "used", "version", "volume",
    )  # fmt: skip

    def __init__(self, path: Path, group: int, chunk: int, volume: int = 0, sn: int = 0) -> None:
        """Open an existing, blank file as a new chunk. Raise OSError on failure."""
        self.path = path
        self.handle = FileHandle(path)
        self.fd = self.handle.fd
        self._is_sparse = is_sparse(path)
        self.group = group
        self.id = chunk
        self.volume = volume
        self.sn = sn
        self._raw_table = bytearray(TABLE_SIZE)
        self.table = memoryview(self._raw_table).cast("I")
        self._bitmap = bytearray(_BITMAP_SIZE)
        # The header as `flush` last wrote it, and a bit for each page of the table that has changed since. The first
        # flush writes everything: after a failed write, what was read from the page cache may not be on the disk.
        self._flushed_header = b""
        self._changed_pages = _ALL_TABLE_PAGES
        # See `UnsyncedFile`.
        self._dirty_blocks = bytearray(_REGIONS)
        self.bad: set[int] = set()
        self.dirty = False
        # Set when the chunk is deleted or closed. Another object may then represent the same file.
        self.stale = False
        self.used = True
        self.version = 0

    @classmethod
    def open(cls, path: Path, group: int, chunk: int) -> ChunkFile:
        """Open a chunk file, and mark blocks for repair if its bitmap of written blocks and its checksums disagree.

        This waits for the disk, and is safe in a thread.

        Raises:
            NewerVersion: The file has a newer format.
            OSError: The file cannot be read.
        """
        self = cls(path, group, chunk)
        # Without this, the kernel would take a read at the start of a file for a sequential one, and read data ahead.
        os.posix_fadvise(self.fd, 0, DATA_START, os.POSIX_FADV_WILLNEED)
        raw = os.pread(self.fd, DATA_START, 0)
        raw += bytes(DATA_START - len(raw))
        self._raw_table[:] = raw[HEADER_SIZE:]
        header = _read_header(raw, group, chunk)
        if header:
            _magic, _version, _reserved, _blocks, _group, _chunk, volume, sn = _HEADER.unpack_from(header)
            self.volume = volume
            self.sn = sn
            self._bitmap[:] = header[_HEADER.size :]
            self.bad.update(self._inconsistent_blocks())
        elif not _is_blank_head(raw):
            # The header and its backup are corrupt. Checksums still verify their blocks, but nothing proves that the
            # other blocks are unwritten.
            self.bad.update(block for block in range(BLOCKS) if not self.table[block])
            self._bitmap[:] = _FULL_BITMAP
        for block in self.bad:
            self._set_bad(block)
        return self

    def _checksum_flags(self) -> bytes:
        """Return one byte per block, which is 1 if the block has a checksum and 0 otherwise."""
        raw = bytes(self._raw_table)
        # OR the four bytes of every entry together. Large integers do that for all blocks at once.
        found = 0
        for part in range(4):
            found |= int.from_bytes(raw[part::4], "little")
        return found.to_bytes(BLOCKS, "little").translate(_IS_SET)

    def _inconsistent_blocks(self) -> list[int]:
        """Return the blocks that are marked as written but have no checksum, or the reverse. They need repair.

        The comparison is done in bulk, because random reads open many chunks in quick succession.
        """
        # A shortcut for a fully written chunk: without four zero bytes in a row, no entry of the table can be 0.
        if self._bitmap == _FULL_BITMAP and bytes(4) not in self._raw_table:
            return []
        # Read the flags as a binary number. They are reversed so that block 0 becomes the lowest bit.
        checksum_mask = int(self._checksum_flags().translate(_DIGITS)[::-1], 2)
        differing = self.written_mask ^ checksum_mask
        return [block for block in range(differing.bit_length()) if differing >> block & 1]

    def _set_bad(self, block: int) -> None:
        """Record a bad block in the file's format: its bit is set, but it has no checksum."""
        self.table[block] = 0
        self.version += 1
        self._changed_pages |= 1 << (block >> _TABLE_PAGE_SHIFT)
        self._bitmap[block >> 3] |= 1 << (block & 7)

    @property
    def written_mask(self) -> int:
        """The bit mask of the chunk's written blocks, including those that are corrupt or absent on this replica."""
        return int.from_bytes(self._bitmap, "little")

    @property
    def is_blank(self) -> bool:
        return self._bitmap == _BLANK_BITMAP

    # ---- Mutations

    def write(self, offset: int, payload: Buffer) -> bool:
        """Write whole blocks to the page cache and update their checksums.

        Returns:
            False if the file system is full, in which case the blocks are marked as bad.

        Raises:
            DiskFailed: The write failed for another reason.
        """
        length = len(payload)
        block = offset >> _SHIFT
        if self._is_sparse and not all(self.table[block : block + (length >> _SHIFT)]):
            self._allocate(DATA_START + offset, length)
        try:
            write_buffered(self.fd, payload, DATA_START + offset)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise disk_failed(error, self.path) from error
            self.mark_bad(range(block, block + (length >> _SHIFT)))
            return False
        if length == BLOCK_SIZE:
            # This is `set_checksums` for a single block, the most common case.
            self.table[block] = crc32c(payload) or 1
            self.version += 1
            self._changed_pages |= 1 << (block >> _TABLE_PAGE_SHIFT)
            self._bitmap[block >> 3] |= 1 << (block & 7)
            self.bad.discard(block)
        else:
            self.set_checksums(offset, block_checksums(payload))
        self._count_dirty_blocks(block, block + (length >> _SHIFT))
        return True

    def _allocate(self, position: int, length: int) -> None:
        """Allocate exactly this range of a sparse file, before it is written.

        If the allocation is left to the writeback, ext4 sets up to 8 MiB aside around the range until the file is
        closed. `statvfs` does not show that space. Thousands of open files can thus exhaust a nearly empty disk, and a
        sync then fails with ENOSPC, which is fatal.
        """
        # The write reports a full or failed disk.
        with suppress(OSError):
            os.posix_fallocate(self.fd, position, length)

    def _count_dirty_blocks(self, block: int, end: int) -> None:
        while block < end:
            region = block >> _REGION_SHIFT
            stop = min(end, (region + 1) << _REGION_SHIFT)
            self._dirty_blocks[region] = min(_REGION_BLOCKS, self._dirty_blocks[region] + stop - block)
            block = stop

    def _set_entries(self, block: int, entries: bytes) -> None:
        """Replace the entries of the table from that of `block` on."""
        end = block + (len(entries) >> 2)
        self._raw_table[4 * block : 4 * end] = entries
        self.version += 1
        for page in range(block >> _TABLE_PAGE_SHIFT, ((end - 1) >> _TABLE_PAGE_SHIFT) + 1):
            self._changed_pages |= 1 << page

    def set_checksums(self, offset: int, checksums: bytes) -> None:
        """Mark the blocks from `offset` on as written. Their data is in the file, and has these `block_checksums`."""
        block = offset >> _SHIFT
        count = len(checksums) >> 2
        self._set_entries(block, checksums)
        self._fill_bits(block, count, True)
        if self.bad:
            self.bad.difference_update(range(block, block + count))

    def discard(self, offset: int, length: int) -> None:
        """Make whole blocks read as zeros. Their disk space stays allocated, so that later writes cannot run out."""
        block = offset >> _SHIFT
        count = length >> _SHIFT
        self._set_entries(block, bytes(4 * count))
        self._fill_bits(block, count, False)
        if self.bad:
            self.bad.difference_update(range(block, block + count))

    def _fill_bits(self, block: int, count: int, value: bool) -> None:
        """Set or clear the bits of `count` blocks: singly up to a byte boundary, then by whole bytes, then singly."""
        bitmap = self._bitmap
        end = block + count
        while block < end and block & 7:
            self._set_bit(block, value)
            block += 1
        whole = (end - block) >> 3
        if whole > 0:
            bitmap[block >> 3 : (block >> 3) + whole] = (b"\xff" if value else b"\0") * whole
            block += whole << 3
        while block < end:
            self._set_bit(block, value)
            block += 1

    def _set_bit(self, block: int, value: bool) -> None:
        if value:
            self._bitmap[block >> 3] |= 1 << (block & 7)
        else:
            self._bitmap[block >> 3] &= ~(1 << (block & 7)) & 0xFF

    def mark_bad(self, blocks: Sequence[int]) -> None:
        """Mark blocks as bad, so that reads fetch them from another replica."""
        self.bad.update(blocks)
        for block in blocks:
            self._set_bad(block)

    def mark_all_bad(self) -> None:
        self.bad.update(range(BLOCKS))
        self._set_entries(0, _BLANK_TABLE)
        self._bitmap[:] = _FULL_BITMAP

    def install(self, block: int, entry: int, data: Buffer) -> bool:
        """Overwrite a corrupt or absent block with a copy from another replica. Return False if there is no space.

        `entry` is the copy's checksum. If it is 0, the block was never written and reads as zeros from now on.
        """
        if entry:
            return self.write(block << _SHIFT, data)
        self.discard(block << _SHIFT, BLOCK_SIZE)
        return True

    def mark_head_changed(self) -> None:
        """Make the next `flush` write the whole head, because the copy in the file may be corrupt or incomplete."""
        self._flushed_header = b""
        self._changed_pages = _ALL_TABLE_PAGES

    def flush(self) -> UnsyncedFile:
        """Write the changed pages of the head to the page cache, for the caller to sync. May raise OSError."""
        self.version += 1
        header = _HEADER.pack(MAGIC, VERSION, 0, BLOCKS, self.group, self.id, self.volume, self.sn) + self._bitmap
        if self._is_sparse and not self._flushed_header:
            self._allocate(0, DATA_START)
        if header != self._flushed_header:
            self._write_head_part(_header_page(header), 0)
            self._flushed_header = header
        changed = self._changed_pages
        if changed:
            # One write from the first changed page to the last costs less than several.
            first = (changed & -changed).bit_length() - 1
            pages = memoryview(self._raw_table)[first * BLOCK_SIZE : changed.bit_length() * BLOCK_SIZE]
            self._write_head_part(pages, HEADER_SIZE + first * BLOCK_SIZE)
            self._changed_pages = 0
        unsynced = UnsyncedFile(self.handle, bytes(self._dirty_blocks))
        self._dirty_blocks = bytearray(_REGIONS)
        return unsynced

    def _write_head_part(self, pages: Buffer, position: int) -> None:
        if os.pwritev(self.fd, [pages], position) != len(pages):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self.path))

    # ---- Reads

    def read_cached(self, offset: int, length: int) -> Buffer | None:
        """Read chunk data from the page cache without verifying checksums, or return None if that would block.

        May raise DiskFailed.
        """
        if length == BLOCK_SIZE and not self.table[offset >> _SHIFT] and not self.bad:
            return ZERO_BLOCK
        buffer = read_buffer(length)
        return buffer if self.read_into(offset, buffer) else None

    def read_into(self, offset: int, target: Buffer) -> bool:
        """Fill `target` with unverified data from the page cache. Return False if the read would block."""
        return self._read_nowait(DATA_START + offset, target)

    def _read_nowait(self, position: int, target: Buffer) -> bool:
        global _nowait
        try:
            if _HAS_RW_FLAGS:
                return os.preadv(self.fd, [target], position, _nowait) == len(target)
            return syscalls.pread_with_flags(self.fd, target, position, _nowait) == len(target)
        except BlockingIOError:
            return False
        except OSError as error:
            if error.errno == errno.EOPNOTSUPP and _nowait:
                # This file system does not support RWF_NOWAIT, so use blocking reads from now on.
                _nowait = 0
                return self._read_nowait(position, target)
            raise disk_failed(error, self.path) from error

    def read_blocking(self, offset: int, length: int) -> bytearray:
        """Read chunk data without verifying checksums, waiting for the disk. Safe in a thread. May raise DiskFailed."""
        return read_blocking(self.handle, self.path, DATA_START + offset, length)

    def find_bad_blocks(self, offset: int, data: Buffer) -> list[int]:
        """Check data read at `offset` against the chunk's checksums, and return the numbers of the blocks that fail.

        Blocks that were never written are zeroed in `data`.
        """
        block = offset >> _SHIFT
        table = self.table
        bad = self.bad
        # In the table, 0 marks a block without data, so a checksum of 0 is stored as 1.
        if len(data) == BLOCK_SIZE:
            entry = table[block]
            if entry and (crc32c(data) or 1) == entry:
                return []
            if not entry and data is ZERO_BLOCK:
                return []
        else:
            # One checksum over all blocks is faster than one for each. Check them singly only if that fails.
            expected = combine_checksums(table[block : block + (len(data) >> _SHIFT)])
            # The result is negative if one of the blocks has no checksum.
            if expected >= 0 and expected == crc32c(data):
                return []
        failed = []
        view = memoryview(data)
        for number, position in enumerate(range(0, len(data), BLOCK_SIZE), block):
            entry = table[number]
            if entry:
                if (crc32c(view[position : position + BLOCK_SIZE]) or 1) != entry:
                    failed.append(number)
            elif number in bad:
                failed.append(number)
            else:
                view[position : position + BLOCK_SIZE] = ZERO_BLOCK
        return failed

    def entries(self, block: int, count: int) -> bytes:
        """Return the checksums of `count` blocks from `block` on, 4 bytes each. Unwritten and bad blocks have 0."""
        return bytes(self._raw_table[4 * block : 4 * (block + count)])

    def encode_head(self) -> bytes:
        """Return the chunk's header page and checksum table as they would be written to the start of its file."""
        return _head(self.group, self.id, self.volume, self.sn, self._bitmap, self._raw_table)

    def head_on_disk_differs(self) -> bool:
        """Return whether the chunk's header or checksum table on disk differs from the copy in memory.

        If the chunk has not changed since the last checkpoint, that means corruption. This call blocks and may raise
        DiskFailed.
        """
        return bytes(read_blocking(self.handle, self.path, 0, DATA_START)) != self.encode_head()

    def drop_page_cache(self) -> None:
        """Drop the file from the page cache, so that the next reads come from the disk."""
        os.posix_fadvise(self.fd, 0, FILE_SIZE, os.POSIX_FADV_DONTNEED)

    def written_runs(self, max_blocks: int) -> list[tuple[int, int]]:
        """Return the (first block, count) runs of blocks that have a checksum, each at most `max_blocks` long."""
        runs = []
        # The extra zero ends the last run.
        entries = self._checksum_flags() + b"\0"
        end = 0
        while (first := entries.find(1, end)) >= 0:
            end = min(entries.find(0, first), first + max_blocks)
            runs.append((first, end - first))
        return runs


def head_from_checksums(group: int, chunk: int, volume: int, table: Sequence[int], bad: Collection[int] = ()) -> bytes:
    """Build the header page and checksum table of a chunk file from the checksum of each block.

    A checksum of 0 means an unwritten block, or, if the block is in `bad`, one that must be fetched from a peer.
    """
    written = sum(1 << block for block, entry in enumerate(table) if entry or block in bad)
    return _head(group, chunk, volume, 0, written.to_bytes(_BITMAP_SIZE, "little"), array("I", table).tobytes())


def _head(group: int, chunk: int, volume: int, sn: int, bitmap: Buffer, table: Buffer) -> bytes:
    header = _HEADER.pack(MAGIC, VERSION, 0, BLOCKS, group, chunk, volume, sn) + bytes(bitmap)
    return _header_page(header) + bytes(table)


def _header_page(header: bytes) -> bytes:
    """Return the page that stores `header`, which consists of the fields and the bitmap, and its backup."""
    fields = header[: _HEADER.size]
    middle = _HEADER.size + _HALF_BITMAP_SIZE
    return (
        _with_checksum(header, _BACKUP_AT)
        + _with_checksum(header[:middle], _SECTOR_SIZE)
        + _with_checksum(fields + header[middle:], HEADER_SIZE - _BACKUP_AT - _SECTOR_SIZE)
    )


def _with_checksum(record: bytes, padded_size: int) -> bytes:
    return (record + _CRC.pack(crc32c(record))).ljust(padded_size, b"\0")


def prefetch_head(path: Path) -> None:
    """Read a chunk file's header and checksum table into the page cache, ignoring errors. Call this in a thread."""
    with suppress(OSError), path.open("rb") as file:
        os.pread(file.fileno(), DATA_START, 0)


def read_buffer(length: int) -> bytearray | memoryview:
    """Return a buffer of `length` bytes with unspecified contents."""
    return bytearray(length) if length < _MIN_POOLED_LENGTH else _buffers.take(length)


def read_blocking(handle: FileHandle, path: Path, position: int, length: int) -> bytearray:
    """Read `length` bytes at the file offset `position`, padding with zeros at the end. May raise DiskFailed."""
    buffer = bytearray(length)
    read_blocking_into(handle, path, position, buffer)
    return buffer


def read_blocking_into(handle: FileHandle, path: Path, position: int, target: bytearray | memoryview) -> None:
    """Fill `target` from the file offset `position`, padding with zeros at the end. May raise DiskFailed."""
    view = memoryview(target)
    done = 0
    length = len(view)
    try:
        while done < length:
            count = os.preadv(handle.fd, [view[done:]], position + done)
            if not count:
                view[done:] = bytes(length - done)
                break
            done += count
    except OSError as error:
        raise disk_failed(error, path) from error


class ChunkHeader(NamedTuple):
    """The fields of a header page. `written` is a mask of blocks, and `is_intact` says whether `checksum` matches."""

    version: int
    group: int
    chunk: int
    volume: int
    sn: int
    written: int
    checksum: int
    is_intact: bool


def decode_header(page: bytes) -> ChunkHeader:
    """Decode a header page for display, even if it is corrupt."""
    _, version, _, _, group, chunk, volume, sn = _HEADER.unpack_from(page)
    (checksum,) = _CRC.unpack_from(page, _CRC_AT)
    written = int.from_bytes(page[_HEADER.size : _CRC_AT], "little")
    return ChunkHeader(version, group, chunk, volume, sn, written, checksum, checksum == crc32c(page[:_CRC_AT]))


def _is_blank_head(raw: bytes) -> bool:
    """Return whether a head is that of a file without written blocks: zeros, except for at most one damaged byte."""
    # A header that was ever written has at least the 8 bytes of MAGIC, so a single byte is damage to a blank one.
    nonzero_header_bytes = HEADER_SIZE - raw.count(0, 0, HEADER_SIZE)
    return nonzero_header_bytes <= 1 and raw[HEADER_SIZE:] == _BLANK_TABLE


def _read_header(raw: bytes, group: int, chunk: int) -> bytes:
    """Return the fields and the bitmap from a head's header or else from its backup, or no bytes if both are invalid.

    Raises:
        NewerVersion: The file has a newer format.
    """
    if _is_record_intact(raw, 0, _CRC_AT, group, chunk):
        return raw[:_CRC_AT]
    size = _HEADER.size + _HALF_BITMAP_SIZE
    first = _BACKUP_AT
    second = first + _SECTOR_SIZE
    if _is_record_intact(raw, first, size, group, chunk) and _is_record_intact(raw, second, size, group, chunk):
        return raw[first : first + size] + raw[second + _HEADER.size : second + size]
    return b""


def _is_record_intact(raw: bytes, start: int, size: int, group: int, chunk: int) -> bool:
    """Return whether `size` bytes at `start` match the checksum that follows them, and have this chunk's fields."""
    (checksum,) = _CRC.unpack_from(raw, start + size)
    if checksum != crc32c(raw[start : start + size]):
        return False
    magic, version, _, blocks, its_group, its_chunk, _, _ = _HEADER.unpack_from(raw, start)
    if magic == MAGIC and version > VERSION:
        raise NewerVersion(
            f"chunk {chunk:016x} has format {version}, which is not known to this version",
            where=f"copyset {group:016x}",
            todo="Run a newer chunkserver here",
        )
    return bool((magic, version, blocks, its_group, its_chunk) == (MAGIC, VERSION, BLOCKS, group, chunk))
