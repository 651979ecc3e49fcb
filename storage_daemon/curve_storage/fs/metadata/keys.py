"""The layout of the keys in a metaserver's key-value store.

Every key of a partition starts with the file system ID and the partition number, each a u32. File system 0 is reserved
for the copyset's own keys. Numbers are big-endian, so that keys sort numerically. After the prefix come a letter and
its arguments:

    p                          the partition's state
    i ino                      an inode
    e parent name              a directory entry
    c parent position          the listing index: the inode number and name of an entry
    r ino chunk seq            a slice
    x ino name                 an extended attribute
    k ino                      the locks of a file
    s session                  a mount's session and its cached replies
    R                          the read leases, and the ranges of inode numbers that are not leased for now
    u last_open_time ino       the queue of unlinked inodes that await removal: the inode's W key, or nothing
    W dir last_open_time ino   an unlinked file by quota directory: the sessions that have it open (note 1)
    m session                  a session that has not ended: its reports of open files
    g time ino seq layout dir  a removed slice of the quota directory `dir` whose objects await deletion
    f dir ino chunk            a chunk that may need compaction: the version and time of its last change
    y ino chunk                the inode's `layout` after the chunk's last compaction
    w                          the space usage of the partition
    w dir                      the space usage of a quota directory, or with 0 of all other files
    o                          what is known about the object store
    T                          the store table, unless the file system has only ever had one store
    E                          in partition 0 of an encrypted file system, the key record
    q ino                      a quota directory
    O ino                      a quota directory that is gone, for as long as space is charged to it
    K source clone             the index of the existing quota directories that were cloned or restored from another
    A partition position       in partition 0, the index of the referrals (note 2): the name
    B name                     in another partition, the ticket of a referral that it has accepted (note 2)
    C                          the totals of the other partitions
    z ino                      a directory below a deleted quota directory: the position up to which it is emptied
    S name                     a snapshot
    U id                       a snapshot that is incomplete, temporary or deleted
    G id page                  one page of a snapshot's items
    H ino session number ver   the reference counts of a shared slice that has objects (note 3)
    H ino chunk seq digest     the reference counts of a shared inline slice (note 3)
    V id H-key                 a slice that was removed or written while the snapshot was being taken
    X id                       a snapshot that has been removed
    F ino                      a quota directory that a restore is filling
    t id                       a removed name in the trash
    n dir id                   the index of those names by quota directory
    j parent name              the ID of the newest file in the trash that had this name
    v dir id                   the index of old versions: files in the trash whose name was removed again
    P parent                   the newest entry that was purged from a directory
    d id                       a deleted quota directory in the trash
    b                          the ID of the import that fills, or has filled, the partition

Notes:
1. W finds the files whose removal frees objects. Small files may be inline and have none, so they are left out.
2. A *referral* is an entry of the root directory that leads to another partition. Its *ticket* is a number that is
   higher than that of every earlier referral, so that a delayed command can be recognized.
3. `session`, `number` and the compaction count `ver` identify the objects. `digest` is a hash of the offset and the
   data. The highest bit of `chunk` is set, which tells the two forms apart, because no session ID is that high.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

KeyRange = tuple[bytes, bytes]
"""A key range that includes its start and excludes its end."""

APPLIED: Final = bytes(8) + b"applied"
FORMAT: Final = bytes(8) + b"format"

_PREFIX: Final = Struct(">II")
_NUMBERS: Final = tuple(Struct(">" + "Q" * count) for count in range(6))

STATE: Final = b"p"
INODE: Final = b"i"
ENTRY: Final = b"e"
POSITION: Final = b"c"
SLICE: Final = b"r"
XATTR: Final = b"x"
LOCKS: Final = b"k"
SESSION: Final = b"s"
READ_LEASES: Final = b"R"
UNLINKED: Final = b"u"
UNLINKED_INDEX: Final = b"W"
GARBAGE: Final = b"g"
QUOTA_DIR: Final = b"q"
REMOVED_QUOTA_DIR: Final = b"O"
CLONE: Final = b"K"
REFERRAL: Final = b"A"
ACCEPTED_NAME: Final = b"B"
OTHER_PARTITIONS: Final = b"C"
DELETED_DIR: Final = b"z"
IMPORT: Final = b"b"
OPEN_SESSION: Final = b"m"
CHANGED_CHUNK: Final = b"f"
CHUNK_LAYOUT: Final = b"y"
SPACE: Final = b"w"
STORE: Final = b"o"
SNAPSHOT: Final = b"S"
UNNAMED_SNAPSHOT: Final = b"U"
SNAPSHOT_PAGE: Final = b"G"
SHARED: Final = b"H"
CAPTURED: Final = b"V"
DROPPED_SNAPSHOT: Final = b"X"
RESTORE: Final = b"F"
STORE_TABLE: Final = b"T"
KEY_RECORD: Final = b"E"
TRASH: Final = b"t"
TRASH_INDEX: Final = b"n"
TRASH_NAME: Final = b"j"
OLD_VERSION: Final = b"v"
PURGED: Final = b"P"
TRASHED_QUOTA_DIR: Final = b"d"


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
