"""The layout of the keys in a metaserver's key-value store.

Every key of a partition starts with the file system ID and the partition number, each a u32. File system 0 is reserved
for the copyset's own keys. After this prefix come a letter for the kind of key, and its fields. Numbers are big-endian
u64, so that keys sort numerically.

Each kind below is described as "fields: value". `ino` is an inode number, `parent` that of a directory, and `dir` that
of a quota directory, or 0 for the files outside all of them. Times are on the partition's clock.
"""

from struct import Struct
from typing import Final

KeyRange = tuple[bytes, bytes]
"""A key range that includes its start and excludes its end."""

APPLIED: Final = bytes(8) + b"applied"
FORMAT: Final = bytes(8) + b"format"
"""The copyset's own keys: the index of the last applied Raft entry, and the version of the format."""

_PREFIX: Final = Struct(">II")
_NUMBERS: Final = tuple(Struct(">" + "Q" * count) for count in range(6))

# ---- The partition as a whole

STATE: Final = b"p"
"""No fields: the partition's settings, counters and write leases."""
READ_LEASES: Final = b"R"
"""No fields: all read leases."""
SESSION: Final = b"s"
"""session: the record of a mount or maintenance process, with its cached replies."""
OPEN_SESSION: Final = b"m"
"""session: when it last reported its open files, and its exclusive access. Exists until the session ends."""
KEY_RECORD: Final = b"E"
"""No fields: the record of the encryption key. Only in partition 0 of an encrypted file system."""
IMPORT: Final = b"b"
"""No fields: the ID of the import that fills, or has filled, the partition from a dump."""

# ---- Files and directories

INODE: Final = b"i"
"""ino: the inode."""
ENTRY: Final = b"e"
"""parent, name: the directory entry."""
POSITION: Final = b"c"
"""parent, position: the inode number and name of the entry at that position in the directory's listing."""
XATTR: Final = b"x"
"""ino, name: the value of an extended attribute."""
LOCKS: Final = b"k"
"""ino: the locks of the file."""
WRITE_ERROR: Final = b"L"
"""dir, ino: an index of the files that have `Inode.write_error`."""
SLICE: Final = b"r"
"""ino, chunk, sequence number: a slice. A chunk is 64 MiB of the file, and newer slices have higher numbers."""

# ---- Compaction, which replaces the slices of a chunk with fewer ones

CHANGED_CHUNK: Final = b"f"
"""dir, ino, chunk: the file's version and the time at the last change of a chunk that may need compaction."""
CHUNK_LAYOUT: Final = b"y"
"""ino, chunk: the file's count of compactions, `Inode.layout`, just after the last one of this chunk."""

# ---- Garbage collection

UNLINKED: Final = b"u"
"""time when last open, ino: a deleted inode that awaits removal. The value is its UNLINKED_INDEX key, if any."""
UNLINKED_INDEX: Final = b"W"
"""dir, time when last open, ino: the sessions that have a deleted file open.

It finds the files whose removal frees space in the object store, so it omits those that are small enough to have their
data in the metadata.
"""
GARBAGE: Final = b"g"
"""time, ino, sequence number, `Inode.layout`, dir: a removed slice whose objects await deletion."""
DELETED_DIR: Final = b"z"
"""ino: the listing position up to which a directory within a deleted quota directory has been emptied."""

# ---- Quota directories and space

QUOTA_DIR: Final = b"q"
"""dir: the quota directory's name, limits and usage."""
REMOVED_QUOTA_DIR: Final = b"O"
"""dir: the last record of a permanently deleted quota directory, while stored data counts as its usage."""
SPACE: Final = b"w"
"""dir: the bytes that it stores, by the reason for which they are kept. Without `dir`, the sum for the partition."""
STORE: Final = b"o"
"""No fields: the size and the free space of the object store."""
STORE_TABLE: Final = b"T"
"""No fields: the list of object stores. Absent if the file system has only ever had one."""

# ---- Several partitions
# A referral is an entry of the root directory, in partition 0, that leads to a quota directory in another partition.

REFERRAL: Final = b"A"
"""partition, position: the name of a referral to that partition. Only in partition 0."""
ACCEPTED_NAME: Final = b"B"
"""name: the ticket, or serial number, of the referral by which this partition may use the name."""
OTHER_PARTITIONS: Final = b"C"
"""No fields: the last reported usage of the other partitions."""

# ---- Snapshots and clones

SNAPSHOT: Final = b"S"
"""name: a snapshot."""
UNNAMED_SNAPSHOT: Final = b"U"
"""snapshot ID: a snapshot that is incomplete, temporary or deleted."""
DROPPED_SNAPSHOT: Final = b"X"
"""snapshot ID: marks a snapshot that has been removed."""
SNAPSHOT_PAGE: Final = b"G"
"""snapshot ID, page number: a part of the snapshot's inodes, names and slices."""
SHARED: Final = b"H"
"""ino, three numbers that identify a slice's data: how many files and snapshots refer to that data."""
CAPTURED: Final = b"V"
"""snapshot ID, a SHARED key: marks a slice that was removed or written while the snapshot was being taken."""
RESTORE: Final = b"F"
"""dir: marks a quota directory that is being filled from a snapshot or a backup."""
CLONE: Final = b"K"
"""source dir, clone dir: marks an existing quota directory that was cloned or restored from the source."""

# ---- The trash

TRASH: Final = b"t"
"""entry ID: the trash entry for a removed name."""
TRASHED_QUOTA_DIR: Final = b"d"
"""entry ID: the trash entry for a whole quota directory."""
TRASH_INDEX: Final = b"n"
"""dir, entry ID: an index of the TRASH entries by quota directory."""
TRASH_NAME: Final = b"j"
"""parent, name: the ID of the newest entry for a file that had this name."""
OLD_VERSION: Final = b"v"
"""dir, entry ID: an index of the files in the trash whose name was used and removed again later."""
PURGED: Final = b"P"
"""parent: the newest entry that was permanently deleted from the trash, among those of this directory."""


def prefix(filesystem: int, partition: int) -> bytes:
    """Return the bytes with which all keys of a partition start."""
    return _PREFIX.pack(filesystem, partition)


def key(kind: bytes, *numbers: int) -> bytes:
    """Build a key, without the partition prefix, from the letter for its kind and numbers such as the inode number."""
    return kind + _NUMBERS[len(numbers)].pack(*numbers)


def unpack(found: bytes, count: int) -> tuple[int, ...]:
    """Return the first `count` 64-bit numbers after the kind letter of a key that has no partition prefix."""
    return _NUMBERS[count].unpack_from(found, 1)


def first_number(found: bytes) -> int:
    """Return the first number of a key, which for most kinds is an inode number."""
    return unpack(found, 1)[0]


def position_of(found: bytes) -> int:
    """Return the listing position in a POSITION or REFERRAL key."""
    _parent, position = unpack(found, 2)
    return position


def listed_entry(value: bytes) -> tuple[int, bytes]:
    """Return the inode number and the name in the value of a POSITION key."""
    return int.from_bytes(value[:8]), value[8:]


def chunk_of(found: bytes) -> int:
    """Return the chunk number in a SLICE key."""
    _ino, chunk = unpack(found, 2)
    return chunk


def seq_of(found: bytes) -> int:
    """Return the slice's sequence number in a SLICE or GARBAGE key."""
    _, _, seq = unpack(found, 3)
    return seq


def queued_ino_of(found: bytes) -> int:
    """Return the inode number in an UNLINKED or GARBAGE key, which are sorted by time."""
    _time, ino = unpack(found, 2)
    return ino


def prefix_end(start: bytes) -> bytes:
    """Return the smallest key that is greater than all keys that begin with `start`."""
    start = start.rstrip(b"\xff")
    return start[:-1] + bytes((start[-1] + 1,))
