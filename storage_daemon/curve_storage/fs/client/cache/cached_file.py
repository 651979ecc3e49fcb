"""The on-disk format of one cached file, which may be complete or partial.

A *piece* is PIECE_SIZE bytes of the file. The *stamp* identifies the version of the file's content. The *digest* is a
hash of the file's identity, the stamp and all checksums, which shows that they belong together.

`<ino>` is a sparse file with the data at its real offsets. `<ino>.sums` starts with a header of u64 values: the
`ContentStamp`, the digest and the mount ID. The CRC32C of each zero-padded piece follows as a little-endian u32, where
0 means that the piece is absent.

Data is written before its checksums, and checksums before the header. If the process is killed while it updates the
file to a new version, the mixed content therefore has the old stamp. That is harmless, because the new version
already exists, and this mount never requests an outdated one.

Nothing is synced, so after a power loss a later mount may find any mixture of old and new pages. It trusts the stamp
only if the digest of the stamp and all checksums matches. It trusts data only where the checksums match.
"""

import errno
import hashlib
import os
import struct
from array import array
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from crc32c import crc32c

from curve_storage.fs.client.cipher import FileCipher
from curve_storage.fs.protocol.checksums import compute_checksums
from curve_storage.fs.protocol.model import PIECE_SIZE, Inode
from curve_storage.fuse.ops import Buffer
from curve_storage.units import MiB

CHECKSUM_SUFFIX: Final = ".sums"
_HEADER: Final = struct.Struct("<7Q")
_PAGE: Final = 4096
"""The size in bytes of one page of the checksum file.

Each page has its own digest, so that updating the digest of the whole file costs no more for a large file.
"""
_RWF_NOWAIT: Final = 8
"""A flag of preadv2(2). `os` lacks it if Python was built with an old C library."""
_ZEROS: Final = memoryview(bytes(PIECE_SIZE))
_ABSENT: Final = bytes(4)
"""The stored checksum of a piece that is not cached."""
_MAX_MERGED_RANGES: Final = 16
"""If a write has more ranges than this, the 64 KiB pieces that it covers only partly are dropped from the cache."""

ReadRange = Callable[[int, int], bytes]
"""A function that takes a file offset and a length, and returns those bytes."""


class ContentStamp(NamedTuple):
    """Identifies one version of a file's content. The fields are those of `Inode`."""

    version: int
    last_slice_seq: int
    truncations: int
    size: int
    version_lease: int = 0

    @classmethod
    def of(cls, inode: Inode) -> ContentStamp:
        return cls(inode.version, inode.last_slice_seq, inode.truncations, inode.size, inode.version_lease)


class CacheOwner(NamedTuple):
    """Identifies a disk cache's file system (see `retained.filesystem_identity`), mount and encryption key."""

    filesystem: str = ""
    mount: int = 0
    cipher: FileCipher | None = None


def align_down(offset: int) -> int:
    """Round an offset down to a multiple of PIECE_SIZE."""
    return offset - offset % PIECE_SIZE


def align_up(offset: int) -> int:
    """Round an offset up to a multiple of PIECE_SIZE."""
    return offset + -offset % PIECE_SIZE


def estimate_disk_usage(size: int) -> int:
    """Return the bytes that a completely cached file of `size` bytes and its checksums occupy in blocks of 4 KiB."""
    return sum(length + -length % _PAGE for length in (size, _checksum_offset(align_up(size))))


class _ChecksumDigest:
    """A digest of all checksums in a checksum file, which is updated by reading only the pages that have changed.

    It is the exclusive or of the digests of the file's pages.
    """

    def __init__(self, descriptor: int, *, is_empty: bool) -> None:
        self._descriptor = descriptor
        self._page_digests: dict[int, int] | None = {} if is_empty else None
        """The digest of each page, or None if the file has not been read yet."""
        self._changed_pages: set[int] = set()
        self._total = 0

    def on_written(self, position: int, length: int) -> None:
        """Record that `length` bytes are written at a position of the checksum file."""
        start = position - _HEADER.size
        self._changed_pages.update(range(start // _PAGE, (start + length - 1) // _PAGE + 1))

    def compute(self) -> int:
        if self._page_digests is None:
            checksum_bytes = os.fstat(self._descriptor).st_size - _HEADER.size
            self._page_digests = {}
            self._changed_pages = set(range((checksum_bytes + _PAGE - 1) // _PAGE))
        for page in self._changed_pages:
            self._total ^= self._page_digests.pop(page, 0)
            # Trailing zeros stand for absent pieces, and must not make the digest depend on the file's length.
            if significant := os.pread(self._descriptor, _PAGE, _HEADER.size + page * _PAGE).rstrip(b"\0"):
                self._page_digests[page] = _digest(page.to_bytes(8) + significant)
                self._total ^= self._page_digests[page]
        self._changed_pages.clear()
        return self._total


class CachedFile:
    """A cached file and its checksums. Methods raise OSError.

    One thread modifies the file while others read it. It is closed when the last reference is dropped.

    The data is stored as it is. `_position`, `_encode` and `_stored_size` exist for `EncryptedCachedFile` to override,
    because its pieces take more space.

    Attributes:
        foreign: Whether an earlier mount left the file. It must not be used before `adopt` succeeds. An earlier data
            process of the same mount does not count, because a mount does not survive a power loss.
    """

    # The descriptors of the data file and the checksum file. `__del__` needs these defaults if opening one fails.
    descriptor = _sums = -1

    def __init__(self, path: Path, owner: CacheOwner, *, new: bool = False) -> None:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if new else 0)
        self.descriptor = os.open(path, flags | (os.O_EXCL if new else 0), 0o600)
        # Truncate, because a power loss can leave stale checksums without a data file.
        self._sums = os.open(f"{path}{CHECKSUM_SUFFIX}", flags | (os.O_TRUNC if new else 0), 0o600)
        header = b"" if new else os.pread(self._sums, _HEADER.size, 0)
        *stamp, self._file_digest, mount = _HEADER.unpack(header.ljust(_HEADER.size, b"\0"))
        self.stamp = ContentStamp(*stamp)
        self.foreign = not new and mount != owner.mount
        self._mount = owner.mount
        self._name = f"{owner.filesystem} {path.name}"
        self._checksum_digest = _ChecksumDigest(self._sums, is_empty=new)

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        for file in (self.descriptor, self._sums):
            if file >= 0:
                close(file)

    @property
    def used(self) -> int:
        """The bytes that the data and the checksums occupy on the disk."""
        return 512 * (os.fstat(self.descriptor).st_blocks + os.fstat(self._sums).st_blocks)

    def has(self, start: int, end: int) -> bool:
        """Return whether the cache has all data between the file offsets `start` and `end`."""
        # Read the checksums of a long range in batches. A checksum of 0 means that the piece is absent.
        step = 16384 * PIECE_SIZE
        return all(0 not in self._read_checksums(at, min(at + step, end)) for at in range(align_down(start), end, step))

    def count_cached(self, start: int, end: int) -> int:
        """Return how many bytes of a nonempty range are cached. `start` must be a multiple of PIECE_SIZE."""
        sums = self._read_checksums(start, end)
        present = len(sums) - sums.count(0)
        # If the last piece is present, only its part before `end` counts.
        beyond_end = align_up(end) - end if sums[-1] else 0
        return present * PIECE_SIZE - beyond_end

    def _read_checksums(self, start: int, end: int) -> array[int]:
        length = (align_up(end) - start) // PIECE_SIZE * 4
        return array("I", os.pread(self._sums, length, _checksum_offset(start)).ljust(length, b"\0"))

    def read(self, start: int, end: int) -> bytes | None:
        """Return the cached bytes between two file offsets, or None if any of them are missing or corrupt."""
        first = self._position(align_down(start))
        return self._verified_range(os.pread(self.descriptor, self._position(align_up(end)) - first, first), start, end)

    def _position(self, offset: int) -> int:
        """Return the position in the data file of the piece that begins at a file offset."""
        return offset

    def read_from_page_cache(self, start: int, end: int) -> bytes | None:
        """Read as `read` does, but return None instead of waiting for data that is not in the page cache."""
        first = self._position(align_down(start))
        buffer = bytearray(self._position(align_up(end)) - first)
        try:
            length = os.preadv(self.descriptor, [buffer], first, _RWF_NOWAIT)
        # Besides EAGAIN, there are file systems and Python builds that do not support the flag.
        except OSError, NotImplementedError:
            return None
        return self._verified_range(memoryview(buffer)[:length], start, end)

    def _verified_range(self, data: bytes | memoryview, start: int, end: int) -> bytes | None:
        """Return a range of the file from the whole pieces around it, or None if their checksums do not match."""
        first = align_down(start)
        if len(data) < end - first or _padded_checksums(data) != self._read_checksums(first, end):
            return None
        return bytes(data[start - first : end - first])

    def put(self, offset: int, data: Buffer) -> None:
        """Write data and its checksums into the cached file at `offset`.

        The data must consist of whole, aligned pieces of PIECE_SIZE bytes. Only the file's last piece may be short.
        """
        stored, sums = self._encode(offset, data)
        _write(self.descriptor, stored, self._position(offset))
        self._write_checksums(offset, sums.tobytes())

    def _encode(self, offset: int, data: Buffer) -> tuple[Buffer, array[int]]:
        """Return what the data file and the checksum file store for these pieces."""
        return data, _padded_checksums(data)

    def _stored_size(self, size: int) -> int:
        """Return the size of the data file for a file of this size."""
        return size

    def _write_checksums(self, offset: int, sums: bytes) -> None:
        self._checksum_digest.on_written(_checksum_offset(offset), len(sums))
        _write(self._sums, sums, _checksum_offset(offset))

    def set_stamp(self, stamp: ContentStamp) -> None:
        """Record in the header which version of the file's content the cached data belongs to."""
        os.ftruncate(self.descriptor, self._stored_size(stamp.size))
        self._write_header(stamp)

    def update_digest(self) -> None:
        """Update the header's digest of the version and all checksums, after data of that version has been added.

        A later mount uses the cached file only if this digest matches.
        """
        self._write_header(self.stamp)

    def _write_header(self, stamp: ContentStamp) -> None:
        digest = self._file_digest_of(stamp)
        _write(self._sums, _HEADER.pack(*stamp, digest, self._mount), 0)
        self.stamp = stamp
        self._file_digest = digest

    def _file_digest_of(self, stamp: ContentStamp) -> int:
        """Return the digest of the file's identity, a stamp and all checksums."""
        return _digest(f"{self._name} {tuple(stamp)} {self._checksum_digest.compute()}".encode())

    def adopt(self, stamp: ContentStamp) -> bool:
        """Take over a cache file that an earlier mount has left, and return whether it is usable.

        It is usable if it holds the content version `stamp` and its header's digest matches its checksums.
        """
        if stamp == self.stamp and self._file_digest == self._file_digest_of(stamp):
            # Setting the stamp truncates the file, which may have data of a later version beyond its end.
            self.set_stamp(stamp)
            self.foreign = False
        return not self.foreign

    def advance(self, stamp: ContentStamp, ranges: Sequence[tuple[int, int]], read: ReadRange) -> None:
        """Update the cached file to the next content version, `stamp`, by copying the changed ranges from `read`.

        `ranges` must be everything that differs from the cached version, because all other pieces are kept as they are.
        This is therefore used only for a write. The stamp changes last, when all pieces match it.
        """
        may_read_back = len(ranges) <= _MAX_MERGED_RANGES
        for start, end in ranges:
            whole_start, whole_end = _whole_pieces(start, end, stamp.size)
            for at in range(whole_start, whole_end, MiB):
                self.put(at, read(at, min(MiB, whole_end - at)))
            if start < whole_start:
                self._merge(start, read(start, whole_start - start), stamp.size, may_read_back=may_read_back)
            if whole_end < end:
                self._merge(whole_end, read(whole_end, end - whole_end), stamp.size, may_read_back=may_read_back)
        self.set_stamp(stamp)

    def _merge(self, offset: int, data: bytes, new_size: int, *, may_read_back: bool) -> None:
        """Write data that covers only a part of one piece.

        The piece's new checksum needs its other bytes. If those are not cached intact, or reading them back is too
        costly because the write has many ranges, the piece is marked as absent instead.
        """
        piece_start = align_down(offset)
        length = min(PIECE_SIZE, new_size - piece_start)
        old = self._piece_before_write(piece_start, length) if may_read_back else None
        if old is None:
            self._write_checksums(piece_start, _ABSENT)
            return
        piece = bytearray(old)
        piece[offset - piece_start : offset - piece_start + len(data)] = data
        self.put(piece_start, piece)

    def _piece_before_write(self, offset: int, length: int) -> bytes | None:
        """Return the content of a piece that `advance` is about to change, or None if it is not known."""
        (checksum,) = self._read_checksums(offset, offset + 1)
        # `self.stamp` is still the old one. A piece beyond the old end of the file consists of zeros, unless an earlier
        # range of this write has already given it data and a checksum.
        if offset >= self.stamp.size and not checksum:
            return bytes(length)
        return self._read_piece(offset, length)

    def _read_piece(self, offset: int, length: int) -> bytes | None:
        """Return a cached piece, extended with zeros to `length` bytes, or None if it is missing or corrupt."""
        stored = os.pread(self.descriptor, self._stored_size(length), self._position(offset))
        return self._verified_range(stored.ljust(length, b"\0"), offset, offset + length)


def _whole_pieces(start: int, end: int, file_size: int) -> tuple[int, int]:
    """Return the part of a written range that replaces pieces completely. The rest at either end is within one piece.

    For example, in KiB, with pieces of 64 and a file of 400:

        Range     Before     Whole pieces   After
        100-300   100-128    128-256        256-300
        100-400   100-128    128-400                   The file's last piece is short.
        100-110   100-110    110-110                   There are none.
    """
    whole_start = min(align_up(start), end)
    whole_end = end if end == file_size else align_down(end)
    return whole_start, max(whole_start, whole_end)


def _checksum_offset(offset: int) -> int:
    return _HEADER.size + offset // PIECE_SIZE * 4


def _digest(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest())


def _padded_checksums(data: Buffer) -> array[int]:
    """Return the checksums of the data as the checksum file stores them: with the last piece padded, and never 0.

    The padding keeps the checksum of the last piece valid when the file grows and leaves zeros after its old end.
    """
    sums = compute_checksums(data)
    if missing := -len(data) % PIECE_SIZE:
        sums[-1] = crc32c(_ZEROS[:missing], sums[-1])
    return array("I", [each or 1 for each in sums])


def _write(file: int, data: Buffer, offset: int) -> None:
    if os.pwrite(file, data, offset) != len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
