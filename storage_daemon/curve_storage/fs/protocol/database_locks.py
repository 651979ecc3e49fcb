"""Recognize the locks of databases that only one mount at a time can use.

The processes of SQLite in WAL mode and of LMDB coordinate through a shared memory mapping of a *lock file*. A mapping
connects processes only within one mount, so two mounts would overwrite each other's transactions. FUSE does not report
mappings, but every such process also holds a *database lock*: an fcntl(2) lock on one byte of the lock file, for as
long as it has the database open.

    Program  Lock file                      Byte
    SQLite   DATABASE-shm                   128
    LMDB     lock.mdb, or DATABASE-lock     0

The first process locks that byte exclusively, initializes the lock file, and converts its lock to a shared one. The
others take only the shared lock. Curve grants database locks to one mount at a time (see `fs.metadata.ops.locks`).

In every mode, SQLite also locks 512 bytes at an offset of 1 GiB in the database itself. With a rollback journal, or in
WAL mode with `locking_mode=EXCLUSIVE`, there is no lock file, and these *SQLite locks* alone protect the journal.
"""

from typing import Final

from curve_storage.fs.protocol.model import FileLock, Inode

_SQLITE_SUFFIX: Final = b"-shm"
_SQLITE_BYTE: Final = 128
_SQLITE_LOCKS_START: Final = 0x4000_0000
_SQLITE_LOCKS_LAST: Final = _SQLITE_LOCKS_START + 511
_LMDB_NAME: Final = b"lock.mdb"
_LMDB_SUFFIX: Final = b"-lock"
_LMDB_BYTE: Final = 0
_LMDB_MIN_SIZE: Final = 192
"""The size of the smallest lock file of LMDB. Other programs use such names too, for files with at most a PID."""


def is_lock_file_name(name: bytes) -> bool:
    """Return whether `name` has the form that SQLite in WAL mode or LMDB gives to its lock file."""
    return name == _LMDB_NAME or name.endswith((_SQLITE_SUFFIX, _LMDB_SUFFIX))


def locked_byte(inode: Inode | None) -> int | None:
    """Return the offset of the database lock in a file, or None if that is not the lock file of a database."""
    if inode is None or inode.lock_file_name is None:
        return None
    if inode.lock_file_name.name.endswith(_SQLITE_SUFFIX):
        return _SQLITE_BYTE
    return _LMDB_BYTE if inode.size >= _LMDB_MIN_SIZE else None


def is_database_lock(inode: Inode | None, lock: FileLock) -> bool:
    """Return whether a lock on this file is a database lock.

    Only its end is compared, because a held lock may have been merged with SQLite's locks on the preceding bytes.
    """
    return not lock.is_flock and lock.last == locked_byte(inode)


def is_sqlite_lock(lock: FileLock) -> bool:
    """Return whether a lock is one that SQLite takes on the database itself."""
    return not lock.is_flock and lock.start >= _SQLITE_LOCKS_START and lock.last <= _SQLITE_LOCKS_LAST
