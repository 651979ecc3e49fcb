"""Encode the members of a tar file, without I/O.

The format is pax (POSIX.1-2001), with the extensions that GNU tar, bsdtar and Python all read: `SCHILY.xattr` records
for extended attributes, and version 1.0 of GNU's sparse files. Python's `tarfile` cannot write the latter.

A member is a header of one block, followed by its content, padded to whole blocks. What does not fit into the header
precedes it as *records*, in a member of its own. The content of a sparse file is a *map* of the *regions* that have
data, followed by those regions.
"""

import stat
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from curve_storage.fs.protocol.snapshots import TreeInode
from curve_storage.units import KiB

BLOCK_BYTES: Final = 512
END_BYTES: Final = 2 * BLOCK_BYTES
"""The zeros that end an archive."""
TYPE_FLAGS: Final = {
    stat.S_IFREG: b"0",
    stat.S_IFLNK: b"2",
    stat.S_IFCHR: b"3",
    stat.S_IFBLK: b"4",
    stat.S_IFDIR: b"5",
    stat.S_IFIFO: b"6",
}
"""The types of file that tar can store, which are all but sockets."""
_HARD_LINK: Final = b"1"
_RECORDS: Final = b"x"
_NAME_BYTES: Final = 100
_MAX_ID: Final = 8**7 - 1
_MAX_SECONDS: Final = 8**11 - 1
_REGION_UNIT: Final = 4 * KiB
"""Regions are rounded to this, because the programs disagree on where one begins that follows a partial block."""
# The fields are name, mode, uid, gid, size, mtime, checksum, type flag, link target, magic with version, and the major
# and minor device numbers. The user name, group name and name prefix stay empty.
_HEADER: Final = struct.Struct("100s8s8s8s12s12s8sc100s8s64x8s8s167x")
_CHECKSUM_OFFSET: Final = 148
_MAGIC: Final = b"ustar\x0000"

Record = tuple[bytes, bytes]
"""A keyword and its value."""


@dataclass(frozen=True)
class FileContent:
    """The content of a member: the map of a sparse file, if it is one, and `data_bytes` of data."""

    sparse_map: bytes = b""
    data_bytes: int = 0


class RegionPlanner:
    """Decides where the data of a regular file with `size` bytes goes within its member, leaving out the holes.

    For example, take a file of 20,000 bytes with data only from 9,000 to 9,100. Its region is the 4,096 bytes from
    8,192, so `add` returns 808. The map has one number on each line: 2 (the number of regions), then 8192 and 4096,
    and then 20000 and 0 for an empty region at the end.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._map = bytearray()
        self._regions = 0
        self._earlier_bytes = 0
        """The length of the regions in `_map`, which does not have the last one yet."""
        self._last = range(0)

    def add(self, start: int, end: int) -> int:
        """Add the next range that has data, which must be within the file, and return its offset in the data."""
        region_start = start - start % _REGION_UNIT
        region_end = min(end + -end % _REGION_UNIT, self._size)
        if region_start > self._last.stop:
            self._begin_region(region_start)
        self._last = range(self._last.start, region_end)
        return self._earlier_bytes + start - self._last.start

    def finish(self) -> FileContent:
        """Return the member's content after all ranges have been added. A file without holes gets no map."""
        if len(self._last) == self._size:
            return FileContent(data_bytes=self._size)
        # If the file ends with a hole, an empty region tells GNU tar its size.
        if self._last.stop < self._size:
            self._begin_region(self._size)
        self._store_last()
        return FileContent(_pad(b"%d\n" % self._regions + self._map), self._earlier_bytes)

    def _begin_region(self, start: int) -> None:
        if self._last:
            self._store_last()
        self._last = range(start, start)

    def _store_last(self) -> None:
        self._map += b"%d\n%d\n" % (self._last.start, len(self._last))
        self._regions += 1
        self._earlier_bytes += len(self._last)


def padded_length(length: int) -> int:
    return length + -length % BLOCK_BYTES


def encode_member(path: bytes, inode: TreeInode, xattrs: Iterable[Record], content: FileContent) -> bytes:
    """Return all of a member that precedes the file's data. `xattrs` has names and values."""
    records = [(b"SCHILY.xattr." + name.replace(b"%", b"%25").replace(b"=", b"%3D"), value) for name, value in xattrs]
    if content.sparse_map:
        records += [(b"GNU.sparse.major", b"1"), (b"GNU.sparse.minor", b"0")]
        records += [(b"GNU.sparse.name", path), (b"GNU.sparse.realsize", b"%d" % inode.size)]
        # A program that does not know sparse files must not extract the map under the file's name.
        path = b"./GNUSparseFile.0/%d" % inode.index
    size = len(content.sparse_map) + content.data_bytes
    target = inode.target if stat.S_ISLNK(inode.mode) else b""
    flag = TYPE_FLAGS[stat.S_IFMT(inode.mode)]
    return _encode(path, inode, flag=flag, size=size, target=target, records=records) + content.sparse_map


def encode_hard_link(path: bytes, inode: TreeInode, first_path: bytes) -> bytes:
    """Return the member for a further name of the file that is stored as `first_path`."""
    return _encode(path, inode, flag=_HARD_LINK, size=0, target=first_path, records=[])


def _encode(path: bytes, inode: TreeInode, *, flag: bytes, size: int, target: bytes, records: list[Record]) -> bytes:
    records = [*records, (b"mtime", _format_time(inode.mtime)), (b"atime", _format_time(inode.atime))]
    records += [(key, name) for key, name in ((b"path", path), (b"linkpath", target)) if len(name) > _NAME_BYTES]
    records += [(key, b"%d" % each) for key, each in ((b"uid", inode.uid), (b"gid", inode.gid)) if each > _MAX_ID]
    # Without this record, bsdtar fails on such a name. GNU tar does not need it, and only warns about it.
    if not all(_is_utf8(value) for key, value in records if key in (b"path", b"linkpath", b"GNU.sparse.name")):
        records.insert(0, (b"hdrcharset", b"BINARY"))
    body = b"".join(_encode_record(key, value) for key, value in records)
    return (
        _encode_header(b"./PaxHeaders/%d" % inode.index, inode, flag=_RECORDS, size=len(body), target=b"")
        + _pad(body)
        + _encode_header(path, inode, flag=flag, size=size, target=target)
    )


def _encode_header(path: bytes, inode: TreeInode, *, flag: bytes, size: int, target: bytes) -> bytes:
    """Return a header block. Longer names and larger IDs and times are cut, because records replace them."""
    # This is how Linux encodes a device in 32 bits.
    major = (inode.device >> 8) & 0xFFF
    minor = (inode.device & 0xFF) | ((inode.device >> 12) & 0xFFF00)
    header = bytearray(
        _HEADER.pack(
            path,
            _encode_number(stat.S_IMODE(inode.mode), 8),
            _encode_number(min(inode.uid, _MAX_ID), 8),
            _encode_number(min(inode.gid, _MAX_ID), 8),
            _encode_number(size, 12),
            _encode_number(max(0, min(inode.mtime // 10**9, _MAX_SECONDS)), 12),
            b" " * 8,
            flag,
            target,
            _MAGIC,
            _encode_number(major, 8),
            _encode_number(minor, 8),
        )
    )
    # The checksum is the sum of all bytes, with spaces in its own field.
    header[_CHECKSUM_OFFSET : _CHECKSUM_OFFSET + 7] = _encode_number(sum(header), 7)
    return bytes(header)


def _encode_number(number: int, width: int) -> bytes:
    """Return a field in octal or, for a size of 8 GiB or more, in GNU's binary form.

    The standard has a record for such a size, but Python misreads a sparse file that uses it.
    """
    if number < 8 ** (width - 1):
        return b"%0*o\0" % (width - 1, number)
    return b"\x80" + number.to_bytes(width - 1)


def _encode_record(key: bytes, value: bytes) -> bytes:
    """Return a record, which begins with its own length in decimal."""
    rest = b" %b=%b\n" % (key, value)
    # The length counts its own digits, which can make it one digit longer: 9 bytes of `rest` give 11, not 10.
    digits = len(str(len(rest) + len(str(len(rest)))))
    return b"%d%b" % (len(rest) + digits, rest)


def _format_time(nanoseconds: int) -> bytes:
    return b"%b%d.%09d" % (b"-" if nanoseconds < 0 else b"", *divmod(abs(nanoseconds), 10**9))


def _pad(data: bytes) -> bytes:
    return data.ljust(padded_length(len(data)), b"\0")


def _is_utf8(text: bytes) -> bool:
    return text.decode(errors="ignore").encode() == text
