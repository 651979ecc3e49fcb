"""What a file system consists of. Sizes and offsets are bytes, times nanoseconds since 1970.

Structures are stored and sent as MessagePack arrays: new fields go to the end, with a default.
"""

from __future__ import annotations

import stat
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from curve_storage.units import KiB, MiB

ROOT: Final = 1
NODE_BITS: Final = 44
"""A node's number is its partition's, shifted by this, and a count. It is never given again."""
LARGEST: Final = (1 << 63) - 1
"""Of a file's size, and of every other number."""
CHUNK: Final = 64 * MiB
"""No record reaches across a multiple of this."""
BLOCK: Final = 4 * MiB
"""A record's data are cut into objects of this size."""
PIECE: Final = 64 * KiB
"""So much has one checksum."""
INLINE: Final = 16 * KiB
"""Data that end before this offset are kept with the metadata."""
CARRIED: Final = 256 * KiB
"""Up to so much of other data may be in the records of one command, see `client.files.cargo`."""
LONGEST_NAME: Final = 255
LONGEST_TARGET: Final = 4095
LARGEST_XATTR: Final = 64 * KiB
"""Of one value, and of all names of a node together."""
MAX_XATTR_BYTES: Final = 128 * KiB
"""The limit of `Inode.xattr_bytes`."""
XATTR_OVERHEAD: Final = 32
"""Bytes that each extended attribute is charged in addition to its name and value."""
MOST_LINKS: Final = 65000
FIRST_POSITION: Final = 1 << 62
"""Entries of a directory count down from here and are listed upwards: a listing never meets what was made after it
began, so it ends."""

Number = Annotated[int, Meta(ge=0, le=LARGEST)]
Word = Annotated[int, Meta(ge=0, lt=1 << 32)]
Time = Annotated[int, Meta(ge=-LARGEST, le=LARGEST)]


class Inode(msgspec.Struct, array_like=True):
    """change: grows with every change of anything here, so that of two copies the newer is known."""

    node: int
    mode: int
    uid: int
    gid: int
    links: int
    atime: int
    mtime: int
    ctime: int
    size: int = 0
    device: int = 0
    change: int = 0
    version: int = 0
    """Grows with every change of the content."""
    cuts: int = 0
    """Grows when records go that no newer record covers."""
    records: int = 0
    """How many it ever had: the order of the newest."""
    stored: int = 0
    """Bytes of data in its records, hidden ones too."""
    parent: int = 0
    """Of a directory."""
    entries: int = 0
    position: int = FIRST_POSITION
    """Of the next entry."""
    xattr_names: int = 0
    """Bytes that a list of them takes."""
    held: int = 0
    """Without links: when it was last known to be open, on the partition's clock."""
    target: bytes = b""
    tree: int = 0
    """The root of the tree that it was made in, and never leaves; 0: none."""
    lease: int = 0
    """The last that it was under, see `metadata.leases`. In replies only one that lives."""
    origin: int = 0
    """The lease under which `version` was given; 0: none. The versions of a journal that is lost are given again, so
    only the two together name a content."""
    xattr_bytes: int = 0
    """The size of all extended attributes, including ACLs: names, values and XATTR_OVERHEAD for each."""
    open_unlinked: bool = False
    """It has no links but counts towards the quotas, because a mount is known to have it open."""
    write_error: int = 0
    """The errno with which acknowledged writes were dropped, until an fsync on any mount has reported it."""

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    @property
    def is_file(self) -> bool:
        return stat.S_ISREG(self.mode)

    @property
    def mode_without_setid(self) -> int:
        """As a write leaves it: without setuid, and without the setgid of a program. A directory keeps both."""
        if self.is_directory:
            return self.mode
        return self.mode & ~stat.S_ISUID & ~(stat.S_ISGID if self.mode & stat.S_IXGRP else 0)

    @property
    def used(self) -> int:
        """Bytes that count for `du` and the quota: holes do not."""
        return min(self.stored, self.size)

    @property
    def charged_bytes(self) -> int:
        """The bytes that the inode takes from a quota: its data and its extended attributes."""
        return self.used + self.xattr_bytes

    @property
    def charged_files(self) -> int:
        """The files that the inode takes from a quota. Each hard link counts as one, as on tmpfs."""
        return 1 if self.is_directory else max(1, self.links)


class Entry(msgspec.Struct, array_like=True):
    node: int
    position: int


class Objects(msgspec.Struct, array_like=True, frozen=True):
    """Those of one record, which no other record uses. session, number: who wrote them, and its own count.
    checksums: CRC32C of each PIECE, u32 little-endian."""

    session: Number
    number: Number
    checksums: bytes = b""
    compaction: Word = 0

    def name(self, node: int, block: int) -> str:
        """Below the file system's prefix."""
        return f"{self.session:016x}/{node}_{self.number}_{block}_{self.compaction}"

    def names(self, node: int, length: int) -> list[str]:
        return [self.name(node, block) for block in range(-(-length // BLOCK))]


class Record(msgspec.Struct, array_like=True, frozen=True):
    """A range of a file within one chunk; where records overlap the newer counts. Its data are in `objects`, or in
    `data`; with neither they are zeros."""

    offset: Number
    length: Annotated[int, Meta(gt=0, le=CHUNK)]
    objects: Objects | None = None
    data: bytes = b""

    @property
    def end(self) -> int:
        return self.offset + self.length

    @property
    def is_hole(self) -> bool:
        return self.objects is None and not self.data


class Lock(msgspec.Struct, array_like=True, frozen=True):
    """Of bytes `start` to `last`. owner: the kernel's name for who holds it within the session. whole: by flock(2),
    which never meets those of fcntl(2)."""

    session: Number
    owner: Annotated[int, Meta(ge=0)]
    start: Number
    last: Number
    exclusive: bool
    whole: bool = False
    pid: Word = 0


class Usage(msgspec.Struct, array_like=True):
    """Files count while they have a name or are known to be open. Limits of 0: none."""

    bytes: int = 0
    files: int = 0
    most_bytes: int = 0
    most_files: int = 0


class Tree(msgspec.Struct, array_like=True):
    """A directory directly below the root, with a quota of its own. It counts as one of its files."""

    node: int
    name: bytes
    usage: Usage
    extra_locks: int = 0
    """The locks on its files beyond `locks.FREE_LOCKS` for each file."""
