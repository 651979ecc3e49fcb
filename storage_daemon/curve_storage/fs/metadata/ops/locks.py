"""Advisory flock(2) and fcntl(2) locks that are enforced across mounts.

Blocking requests are queued only in the leader's memory (see `fs.metaserver.lock_queues`). The lock of an expired
session stays until another mount requests it. After that, the old holder cannot change the file until it has closed it,
because its applications still believe that they hold the lock.

The mount that has a file's *delegation*, the exclusive right to delay writes to it, can take over its locks. They are
then *local*: the mount grants them itself (see `fs.client.local_locks`). The stored locks are out of date meanwhile, so
another mount's request first asks for the delegation back. If the delegation is revoked before the locks are returned,
the mount counts as holding exclusive locks on the whole file.

Two kinds of fcntl(2) locks get special treatment (see `fs.protocol.database_locks`):

- SQLite in WAL mode and LMDB coordinate through an mmap of a *lock file*, which works only within one mount. Each
  process holds a *database lock* on one byte of that file. It is granted to one mount at a time, even if it is shared.
- An *SQLite lock* is on a fixed range of the database file itself. A writer in WAL mode has only a shared one.

A session keeps its locks on a lock file, or on a file on which it may have an SQLite lock, until it has ended. Revoking
them at its expiry would not stop the old holder, which can write to the database's other files without a further lock.

A *session* is the record of one mount. It has *expired* if the mount has sent no command for SESSION_TTL, and it
becomes alive again with the next one. It has *ended*, which is final, after an unmount or an eviction.
"""

import errno
from typing import Final

import msgspec
from msgspec.structs import replace

from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.ops import delegations
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol import database_locks
from curve_storage.fs.protocol.model import MAX_INT64, FileLock
from curve_storage.fs.protocol.requests.base import InodeReply, Reply, encode
from curve_storage.fs.protocol.requests.locks import (
    DATABASE_IN_USE,
    MAX_LOCAL_LOCKS,
    WAITER_FIRST,
    CloseLocks,
    ListLocksReply,
    ReturnLocks,
    SetLock,
    TakeLocks,
    TakeLocksReply,
)

MAX_LOCKS_PER_FILE: Final = 4096
"""The maximum number of locks on one file."""
FREE_LOCKS: Final = MAX_LOCAL_LOCKS
"""Each file may have this many locks even when its quota directory has reached MAX_EXTRA_LOCKS.

Returning local locks therefore cannot fail.
"""
MAX_EXTRA_LOCKS: Final = 65536
"""The maximum number of locks in one quota directory, not counting the first FREE_LOCKS of each file."""


class LockTable(msgspec.Struct, array_like=True):
    """The locks that are held on one file, and the sessions whose locks on it were revoked after they expired.

    Attributes:
        taken_by: The session that has taken over the locks, or 0. No other session has any then.
        is_sqlite: Whether that session uses SQLite locks, and so may have an exclusive one.
    """

    held: list[FileLock] = []
    revoked_sessions: list[int] = []
    taken_by: int = 0
    is_sqlite: bool = False


_decode: Final = msgspec.msgpack.Decoder(LockTable).decode


def _load(partition: Partition, ino: int) -> LockTable:
    found = partition.get(keys.key(keys.LOCKS, ino))
    return LockTable() if found is None else _decode(found)


def _store(partition: Partition, ino: int, locks: LockTable) -> None:
    """Store a file's locks, and charge those beyond FREE_LOCKS to its quota directory. May raise ENOLCK."""
    # For example, with 16 free locks, going from 10 to 20 locks adds 4, and going from 20 to 10 subtracts 4.
    added_extra = max(FREE_LOCKS, len(locks.held)) - max(FREE_LOCKS, len(_load(partition, ino).held))
    inode = partition.peek(ino) if added_extra else None
    quota_dir = partition.get_quota_dir(inode.quota_dir) if inode is not None else None
    if quota_dir is not None:
        quota_dir.extra_locks += added_extra
        if added_extra > 0 and quota_dir.extra_locks > MAX_EXTRA_LOCKS:
            fail(errno.ENOLCK)
        partition.store_quota_dir(quota_dir)
    if locks.held or locks.revoked_sessions or locks.taken_by:
        partition.put(keys.key(keys.LOCKS, ino), encode(locks))
    else:
        partition.delete(keys.key(keys.LOCKS, ino))


def remove_all(partition: Partition, ino: int) -> None:
    """Remove the locks of an inode that is about to be deleted."""
    _store(partition, ino, LockTable())


def _has_same_owner(one: FileLock, other: FileLock) -> bool:
    return (one.session, one.owner, one.is_flock) == (other.session, other.owner, other.is_flock)


def conflicts(one: FileLock, other: FileLock) -> bool:
    """Return whether two locks cannot be held at the same time."""
    overlap = one.is_flock == other.is_flock and one.start <= other.last and other.start <= one.last
    return overlap and (one.exclusive or other.exclusive) and not _has_same_owner(one, other)


def first_conflict(held: list[FileLock], requested: FileLock) -> FileLock | None:
    """Return the first of these locks that conflicts with the requested one, or None."""
    return next((lock for lock in held if conflicts(lock, requested)), None)


def _check_not_taken_by(locks: LockTable, session: int) -> None:
    """Fail with EALREADY if the mount that has sent a request manages the file's locks by itself."""
    if locks.taken_by and locks.taken_by == session:
        fail(errno.EALREADY)


def _possible_locks(locks: LockTable) -> list[FileLock]:
    """Return the locks of a file. Local ones are unknown here, so they count as locks of both kinds on all of it."""
    if not locks.taken_by:
        return locks.held
    return [FileLock(locks.taken_by, 0, 0, MAX_INT64, True, is_flock) for is_flock in (False, True)]


def _revoke(partition: Partition, locks: LockTable, revoked: set[int]) -> None:
    """Remove these sessions' locks from a table, and record the revocation for those that have not ended."""
    locks.held = [lock for lock in locks.held if lock.session not in revoked]
    if locks.taken_by in revoked:
        locks.taken_by = 0
    locks.revoked_sessions = [
        each for each in sorted({*locks.revoked_sessions, *revoked}) if not sessions.load(partition, each).ended
    ]


def _is_database_lock_file(partition: Partition, ino: int) -> bool:
    return database_locks.locked_byte(partition.peek(ino)) is not None


def _may_have_sqlite_lock(locks: LockTable, session: int, *, only_exclusive: bool = False) -> bool:
    if locks.taken_by and locks.taken_by == session and locks.is_sqlite:
        return True
    held = (lock for lock in locks.held if lock.session == session and (lock.exclusive or not only_exclusive))
    return any(database_locks.is_sqlite_lock(lock) for lock in held)


def _needs_fencing(partition: Partition, ino: int, session: int) -> bool:
    """Return whether a session's locks on a file protect other files too, so that they must never be revoked."""
    return _is_database_lock_file(partition, ino) or _may_have_sqlite_lock(_load(partition, ino), session)


def _keeps_locks(partition: Partition, ino: int, session: int) -> bool:
    """Return whether a session's locks on a file are in force. If not, they block nobody and can be revoked."""
    if sessions.is_alive(partition, session):
        return True
    return _needs_fencing(partition, ino, session) and not sessions.load(partition, session).ended


def _find_expired_sqlite_user(partition: Partition, ino: int, locks: LockTable, *, only_exclusive: bool) -> int:
    """Return the session that keeps its SQLite locks on a file although it has expired, or 0."""
    for session in sorted({locks.taken_by, *(lock.session for lock in locks.held)}):
        has_lock = _may_have_sqlite_lock(locks, session, only_exclusive=only_exclusive)
        if has_lock and not sessions.is_alive(partition, session) and _keeps_locks(partition, ino, session):
            return session
    return 0


def _find_database_holder(partition: Partition, ino: int, locks: LockTable, *, for_reader: bool = False) -> int:
    """Return the session that keeps other mounts from using a database until it closes that or is fenced, or 0.

    For a lock file, this is the session with the database lock, which may be among the local locks. With
    `for_reader`, shared SQLite locks do not count.
    """
    if not _is_database_lock_file(partition, ino):
        return _find_expired_sqlite_user(partition, ino, locks, only_exclusive=for_reader)
    inode = partition.peek(ino)
    holders = [locks.taken_by, *(lock.session for lock in locks.held if database_locks.is_database_lock(inode, lock))]
    return next((session for session in holders if session and _keeps_locks(partition, ino, session)), 0)


def _check_database_not_in_use(partition: Partition, ino: int, locks: LockTable, requested: FileLock) -> None:
    """Fail with DATABASE_IN_USE if a database lock or an SQLite lock is requested, and another mount is the holder."""
    inode = partition.peek(ino)
    is_for_database = database_locks.is_sqlite_lock(requested) or database_locks.is_database_lock(inode, requested)
    holder = _find_database_holder(partition, ino, locks, for_reader=not requested.exclusive) if is_for_database else 0
    if holder not in (0, requested.session):
        fail(DATABASE_IN_USE)


def _in_force(partition: Partition, ino: int, held: list[FileLock]) -> list[FileLock]:
    holders = {session for session in {lock.session for lock in held} if _keeps_locks(partition, ino, session)}
    return [lock for lock in held if lock.session in holders]


def locks_in_force(partition: Partition, ino: int) -> list[FileLock]:
    """Return the locks on a file that block other requests."""
    return _in_force(partition, ino, _possible_locks(_load(partition, ino)))


def _check_no_waiter_is_first(partition: Partition, request: SetLock, locks: LockTable) -> None:
    """Fail with WAITER_FIRST if an earlier, conflicting request could be granted now."""
    # The leader fills `ahead` with the conflicting requests that are queued before this one.
    if request.ahead:
        held = _in_force(partition, request.ino, locks.held)
        if any(first_conflict(held, waiter) is None for waiter in request.ahead):
            fail(WAITER_FIRST)


def list_locks(partition: Partition, ino: int) -> ListLocksReply:
    """Return the locks of a file that are in force."""
    locks = _load(partition, ino)
    holder = _find_database_holder(partition, ino, locks)
    return ListLocksReply(
        locks=_in_force(partition, ino, locks.held),
        database_holder=holder,
        holder_expired=holder != 0 and not sessions.is_alive(partition, holder),
    )


def find_conflict(partition: Partition, ino: int, requested: FileLock) -> FileLock | None:
    """Return a lock that is in force and conflicts with the requested one, or None."""
    locks = _load(partition, ino)
    _check_not_taken_by(locks, requested.session)
    if locks.taken_by:
        # Block the request while another mount has the delegation, so that the sender recalls it and the local locks.
        delegations.check_inode(partition.peek(ino), requested.session)
    _check_database_not_in_use(partition, ino, locks, requested)
    conflicting = (lock for lock in _possible_locks(locks) if conflicts(lock, requested))
    return next((lock for lock in conflicting if _keeps_locks(partition, ino, lock.session)), None)


def check_not_revoked(partition: Partition, ino: int, session: int) -> None:
    """Fail with EIO if a lock of this session on the file has been revoked."""
    if session in _load(partition, ino).revoked_sessions:
        fail(errno.EIO)


def set_lock(partition: Partition, request: SetLock, session: int) -> InodeReply:
    """Acquire or release an advisory lock on a file. Fails as `SetLock` describes.

    If a session holds a conflicting lock that is no longer in force, all its locks on the file are revoked.
    """
    inode = partition.inode(request.ino)
    lock = replace(request.lock, session=session)
    if lock.start > lock.last:
        fail(errno.EINVAL)
    locks = _load(partition, inode.ino)
    if request.release:
        _check_not_taken_by(locks, session)
    else:
        check_not_revoked(partition, inode.ino, session)
        if find_conflict(partition, inode.ino, lock) is not None:
            fail(errno.EAGAIN)
        _check_no_waiter_is_first(partition, request, locks)
        # Any lock that still conflicts belongs to a session that has expired or ended.
        _revoke(partition, locks, {other.session for other in _possible_locks(locks) if conflicts(other, lock)})
    locks.held = remove_range(locks.held, lock) if request.release else add_lock(locks.held, lock)
    if len(locks.held) > MAX_LOCKS_PER_FILE:
        fail(errno.ENOLCK)
    _store(partition, inode.ino, locks)
    return InodeReply(inode=inode)


def close_locks(partition: Partition, request: CloseLocks, session: int) -> Reply:
    """Release the locks that the given owners hold on a file, or all of the mount's if it no longer has it open."""
    locks = _load(partition, request.ino)
    _check_not_taken_by(locks, session)
    locks.held = [
        lock for lock in locks.held if lock.session != session or not (request.last or lock.owner in request.owners)
    ]
    # The mount has closed the file, so none of its applications still believes that it holds a revoked lock.
    if request.last:
        locks.revoked_sessions = [each for each in locks.revoked_sessions if each != session]
    _store(partition, request.ino, locks)
    return Reply()


def take_locks(partition: Partition, request: TakeLocks, session: int) -> TakeLocksReply:
    """Hand the locks of a file to the holder of its delegation, unless another mount has any or they are too many."""
    inode = partition.inode(request.ino)
    locks = _load(partition, inode.ino)
    is_shared = request.has_waiters or locks.taken_by or any(lock.session != session for lock in locks.held)
    is_entitled = inode.delegated_to == session and session not in locks.revoked_sessions
    if is_shared or not is_entitled or len(locks.held) > MAX_LOCAL_LOCKS:
        return TakeLocksReply()
    locks.taken_by = session
    locks.is_sqlite = request.is_sqlite
    _store(partition, inode.ino, locks)
    return TakeLocksReply(held=locks.held)


def return_locks(partition: Partition, request: ReturnLocks, session: int) -> Reply:
    """Take back the locks of a file from the mount that has managed them, unless they have been revoked."""
    locks = _load(partition, request.ino)
    if locks.taken_by != session:
        return Reply()
    locks.taken_by = 0
    # Without `held`, the mount has changed no lock, or (with `lost`) cannot tell which it has granted, because its
    # record of them is missing or unreadable. A revocation then keeps its applications from writing under such locks.
    if request.held is not None:
        locks.held = [replace(lock, session=session) for lock in request.held]
    if request.lost:
        _revoke(partition, locks, {session})
    _store(partition, request.ino, locks)
    return Reply()


def remove_range(held: list[FileLock], removed: FileLock) -> list[FileLock]:
    """Return the locks with the range of `removed` cut out of those that have the same owner."""
    kept = []
    for lock in held:
        if not _has_same_owner(lock, removed) or lock.last < removed.start or removed.last < lock.start:
            kept.append(lock)
            continue
        if lock.start < removed.start:
            kept.append(replace(lock, last=removed.start - 1))
        if removed.last < lock.last:
            kept.append(replace(lock, start=removed.last + 1))
    return kept


def add_lock(held: list[FileLock], new: FileLock) -> list[FileLock]:
    """Return the locks with `new` added. It replaces its owner's overlapping locks and merges with adjacent ones."""
    kept = []
    for lock in remove_range(held, new):
        touches = lock.last + 1 == new.start or new.last + 1 == lock.start
        if touches and _has_same_owner(lock, new) and lock.exclusive == new.exclusive:
            new = replace(new, start=min(lock.start, new.start), last=max(lock.last, new.last))
        else:
            kept.append(lock)
    return [*kept, new]
