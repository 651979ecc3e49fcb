"""Structures and constants of the kernel's FUSE protocol, versions 7.31 to 7.44 (uapi linux/fuse.h).

The protocol uses native byte order. The layouts here are little-endian, because Curve supports only such machines. The
comment on each layout lists its fields.
"""

from enum import IntEnum, IntFlag
from struct import Struct
from typing import Final

MAJOR: Final = 7
MINOR: Final = 41
"""The highest minor version that is implemented. With an older kernel, the kernel's version is used."""
MIN_MINOR: Final = 31

ROOT_INODE: Final = 1
MIN_READ_BUFFER: Final = 8192
INVALID_UID: Final = 0xFFFF_FFFF
"""With `Init.ALLOW_IDMAP`, the user and group ID of every request that does not create an inode."""


class Opcode(IntEnum):
    """Request types (enum fuse_opcode)."""

    LOOKUP = 1
    FORGET = 2
    GETATTR = 3
    SETATTR = 4
    READLINK = 5
    SYMLINK = 6
    MKNOD = 8
    MKDIR = 9
    UNLINK = 10
    RMDIR = 11
    RENAME = 12
    LINK = 13
    OPEN = 14
    READ = 15
    WRITE = 16
    STATFS = 17
    RELEASE = 18
    FSYNC = 20
    SETXATTR = 21
    GETXATTR = 22
    LISTXATTR = 23
    REMOVEXATTR = 24
    FLUSH = 25
    INIT = 26
    OPENDIR = 27
    READDIR = 28
    RELEASEDIR = 29
    FSYNCDIR = 30
    GETLK = 31
    SETLK = 32
    SETLKW = 33
    ACCESS = 34
    CREATE = 35
    INTERRUPT = 36
    DESTROY = 38
    IOCTL = 39
    BATCH_FORGET = 42
    FALLOCATE = 43
    READDIRPLUS = 44
    RENAME2 = 45
    LSEEK = 46
    TMPFILE = 51
    STATX = 52


class Notify(IntEnum):
    """Notifications that the server sends to the kernel (enum fuse_notify_code)."""

    INVAL_INODE = 2
    INVAL_ENTRY = 3
    STORE = 4
    RESEND = 7


class Init(IntFlag):
    """Capability flags negotiated by INIT. Bits 32 and above are sent in the second word, `flags2`."""

    ASYNC_READ = 1 << 0
    POSIX_LOCKS = 1 << 1
    ATOMIC_O_TRUNC = 1 << 3
    BIG_WRITES = 1 << 5
    DONT_MASK = 1 << 6
    FLOCK_LOCKS = 1 << 10
    AUTO_INVAL_DATA = 1 << 12
    DO_READDIRPLUS = 1 << 13
    READDIRPLUS_AUTO = 1 << 14
    ASYNC_DIO = 1 << 15
    WRITEBACK_CACHE = 1 << 16
    PARALLEL_DIROPS = 1 << 18
    POSIX_ACL = 1 << 20
    MAX_PAGES = 1 << 22
    CACHE_SYMLINKS = 1 << 23
    EXPLICIT_INVAL_DATA = 1 << 25
    HANDLE_KILLPRIV_V2 = 1 << 28
    SETXATTR_EXT = 1 << 29
    INIT_EXT = 1 << 30
    HAS_EXPIRE_ONLY = 1 << 35
    DIRECT_IO_ALLOW_MMAP = 1 << 36
    NO_EXPORT_SUPPORT = 1 << 38
    HAS_RESEND = 1 << 39
    ALLOW_IDMAP = 1 << 40


class Open(IntFlag):
    """The `open_flags` of an OPEN reply."""

    DIRECT_IO = 1 << 0
    KEEP_CACHE = 1 << 1
    NONSEEKABLE = 1 << 2
    NOFLUSH = 1 << 5
    """Do not send FLUSH when a file descriptor is closed. Requires Linux 5.16."""
    PARALLEL_DIRECT_WRITES = 1 << 6


class SetAttr(IntFlag):
    """The `valid` mask of a SETATTR request, which selects the attributes to change."""

    MODE = 1 << 0
    UID = 1 << 1
    GID = 1 << 2
    SIZE = 1 << 3
    ATIME = 1 << 4
    MTIME = 1 << 5
    FH = 1 << 6
    ATIME_NOW = 1 << 7
    MTIME_NOW = 1 << 8
    LOCKOWNER = 1 << 9
    CTIME = 1 << 10
    KILL_SUIDGID = 1 << 11


class Fallocate(IntFlag):
    """The `mode` flags of a FALLOCATE request, as in fallocate(2)."""

    KEEP_SIZE = 0x01
    PUNCH_HOLE = 0x02
    ZERO_RANGE = 0x10


# In the write flags of WRITE: the data is writeback from the page cache, such as pages of a memory mapping.
WRITE_CACHE: Final = 1 << 0
# In the write flags of WRITE: clear the setuid and setgid bits.
WRITE_KILL_SUIDGID: Final = 1 << 2
# In the open flags of CREATE: clear the setuid and setgid bits.
OPEN_KILL_SUIDGID: Final = 1 << 0
# In the flags of LK_IN: the lock is a flock(2) lock, not a POSIX record lock.
LK_FLOCK: Final = 1 << 0
SETXATTR_ACL_KILL_SGID: Final = 1 << 0
RENAME_NOREPLACE: Final = 1 << 0
RENAME_EXCHANGE: Final = 1 << 1
# Set in `unique` when the kernel resends a request. The reply must carry it too.
RESEND_BIT: Final = 1 << 63
# The ID of an INTERRUPT is that of the interrupted request with this bit set.
INTERRUPT_BIT: Final = 1

# len, opcode, unique (the request's ID), nodeid, uid, gid, pid, total_extlen (in units of 8 bytes), padding
IN_HEADER: Final = Struct("<IIQQIIIHH")
IN_HEADER_START: Final = Struct("<IIQQ")  # len, opcode, unique, nodeid: all that most requests need
IN_HEADER_CALLER: Final = Struct("<III")  # uid, gid, pid: after IN_HEADER_START
OUT_HEADER: Final[Struct] = Struct("<IiQ")  # len, error (negative errno), unique
ATTR: Final = Struct("<3Q3q10I")  # ino size blocks a/m/ctime, a/m/ctimensec mode nlink uid gid rdev blksize flags
ATTR_OUT_HEAD: Final = Struct("<QII")  # attr_valid, attr_valid_nsec, dummy; an ATTR follows
ENTRY_OUT_HEAD: Final = Struct("<QQQQII")  # nodeid generation entry_valid attr_valid and their nsecs; an ATTR follows
INIT_IN: Final = Struct("<IIII")  # major, minor, max_readahead, flags
INIT_IN_FLAGS2: Final = Struct("<I")  # follows INIT_IN when flags has INIT_EXT
INIT_OUT: Final = Struct(
    "<IIIIHHIIHHII24x"
)  # The fields of INIT_IN, then max_background congestion max_write time_gran max_pages map_align flags2 depth
IO_IN: Final = Struct("<QQIIQII")  # READ and WRITE: fh, offset, size, read/write flags, lock_owner, flags, padding
IO_IN_START: Final = Struct("<QQI")  # fh, offset, size
WRITE_REPLY: Final[Struct] = Struct("<IiQII")  # OUT_HEADER, size written, padding
SETATTR_IN: Final = Struct("<IIQQQqqqIIIIIIII")  # valid pad fh size lock_owner a/m/ctime a/m/cnsec mode - uid gid -
OPEN_IN: Final = Struct("<II")  # flags, open_flags
OPEN_OUT: Final = Struct("<QIi")  # fh, open_flags, backing_id
RELEASE_IN: Final = Struct("<QIIQ")  # fh, flags, release_flags, lock_owner
FSYNC_IN: Final = Struct("<QII")  # fh, flags (1: data only), padding
FLUSH_IN: Final = Struct("<QIIQ")  # fh, unused, padding, lock_owner
FALLOCATE_IN: Final = Struct("<QQQII")  # fh, offset, length, mode, padding
STATFS_OUT: Final = Struct("<5Q4I24x")  # blocks bfree bavail files ffree, bsize namelen frsize padding
FORGET_IN: Final = Struct("<Q")  # lookups
BATCH_FORGET_IN: Final = Struct("<II")  # count, padding; as many FORGET_ONE follow
FORGET_ONE: Final = Struct("<QQ")  # nodeid, lookups
INTERRUPT_IN: Final = Struct("<Q")  # unique of the request to interrupt
# mode, rdev, umask, padding. A name follows this structure and each of the next four.
MKNOD_IN: Final = Struct("<IIII")
MKDIR_IN: Final = Struct("<II")  # mode, umask
CREATE_IN: Final = Struct("<IIII")  # flags, mode, umask, open_flags
# The inode to link. RENAME uses the same layout for the destination directory.
LINK_IN: Final = Struct("<Q")
RENAME2_IN: Final = Struct("<QII")  # new directory, flags, padding; the old name and the new one
SETXATTR_IN: Final = Struct("<II")  # size, flags; then SETXATTR_IN_EXT where that was negotiated, name, value
SETXATTR_IN_EXT: Final = Struct("<II")  # setxattr_flags, padding
# size, padding. Used in GETXATTR and LISTXATTR requests, and as the reply if the requested size is 0.
XATTR_SIZE: Final = Struct("<II")
LK_IN: Final = Struct("<QQQQIIII")  # fh, owner, start, end, type, pid, flags, padding
LK_OUT: Final = Struct("<QQII")  # start, end, type, pid
LSEEK_IN: Final = Struct("<QqII")  # fh, offset, whence, padding
LSEEK_OUT: Final = Struct("<Q")
DIRENT: Final = Struct("<QQII")  # ino, offset of the next entry, name length, type; the name, padded to 8 bytes
# In the flags of EXPIRE_ENTRY: make the kernel look the name up again, without detaching what is mounted on it.
EXPIRE_ONLY: Final = 1
EXPIRE_ENTRY: Final = Struct("<QII")  # The body of Notify.INVAL_ENTRY: parent, length of the name, flags
NOTIFY_INVAL_INODE: Final = Struct("<Qqq")  # ino, offset (negative: attributes only), length
NOTIFY_STORE: Final = Struct("<QQII")  # ino, offset, size, padding

# The number of bytes that precede the payload of a WRITE request.
HEADERS_SIZE: Final = IN_HEADER.size + IO_IN.size
