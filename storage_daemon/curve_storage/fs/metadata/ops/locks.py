"""Advisory flock(2) and fcntl(2) locks that are enforced across mounts.

The metaserver never queues a lock request; clients poll. The lock of an expired session stays until another mount
requests it. After that, the old holder cannot change the file until it has closed it, because its applications still
believe that they hold the lock.
"""

from __future__ import annotations

import errno
from typing import Final

import msgspec
from msgspec.structs import replace

from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.partition import Partition, refuse
from curve_storage.fs.protocol.model import Lock
from curve_storage.fs.protocol.requests import CloseLocks, InodeReply, Reply, SetLock, encode

MOST_LOCKS: Final = 4096
"""The maximum number of locks on one file."""
FREE_LOCKS: Final = 16
"""Each file may have this many locks even when its quota directory has reached MAX_EXTRA_LOCKS."""
MAX_EXTRA_LOCKS: Final = 65536
"""The limit of `QuotaDirectory.extra_locks`."""


class Locks(msgspec.Struct, array_like=True):
    """The locks that are held on one file, and the sessions whose locks on it were revoked after they expired."""

    held: list[Lock] = []
    losers: list[int] = []


_decode: Final = msgspec.msgpack.Decoder(Locks).decode


def _load(partition: Partition, node: int) -> Locks:
    found = partition.get(keys.key(keys.LOCKS, node))
    return Locks() if found is None else _decode(found)


def _store(partition: Partition, node: int, locks: Locks) -> None:
    more = max(FREE_LOCKS, len(locks.held)) - max(FREE_LOCKS, len(_load(partition, node).held))
    if more and (inode := partition.peek(node)) is not None and (tree := partition.tree(inode.tree)) is not None:
        tree.extra_locks += more
        if more > 0 and tree.extra_locks > MAX_EXTRA_LOCKS:
            refuse(errno.ENOLCK)
        partition.store_tree(tree)
    if locks.held or locks.losers:
        partition.put(keys.key(keys.LOCKS, node), encode(locks))
    else:
        partition.delete(keys.key(keys.LOCKS, node))


def remove_all(partition: Partition, node: int) -> None:
    """Remove the locks of an inode that is about to be deleted."""
    _store(partition, node, Locks())


def _same_owner(one: Lock, other: Lock) -> bool:
    return (one.session, one.owner, one.whole) == (other.session, other.owner, other.whole)


def _meet(one: Lock, other: Lock) -> bool:
    overlap = one.whole == other.whole and one.start <= other.last and other.start <= one.last
    return overlap and (one.exclusive or other.exclusive) and not _same_owner(one, other)


def held(partition: Partition, node: int) -> list[Lock]:
    """Return the locks of a file, except those of expired sessions, which block nobody."""
    return [lock for lock in _load(partition, node).held if sessions.alive(partition, lock.session)]


def in_the_way(partition: Partition, node: int, wanted: Lock) -> Lock | None:
    """Return a lock of a live session that conflicts with the requested one, or None."""
    meeting = (lock for lock in _load(partition, node).held if _meet(lock, wanted))
    return next((lock for lock in meeting if sessions.alive(partition, lock.session)), None)


def refuse_loser(partition: Partition, node: int, session: int) -> None:
    """Fail with EIO if a lock of this session on the file has been revoked."""
    if session in _load(partition, node).losers:
        refuse(errno.EIO)


def refuse_late(partition: Partition, node: int, session: int) -> None:
    """Fail unless a write recovered from a crashed mount may be applied to the file.

    In addition to `check_not_revoked`, this fails with EBUSY while another mount holds a lock. The crashed mount may
    have released its own lock and abandoned the write.
    """
    refuse_loser(partition, node, session)
    if any(lock.session != session and sessions.alive(partition, lock.session) for lock in _load(partition, node).held):
        refuse(errno.EBUSY)


def set_lock(partition: Partition, wanted: SetLock, session: int) -> InodeReply:
    """Acquire or release a lock. Acquiring revokes all locks on the file of expired sessions that conflict."""
    inode, lock = partition.inode(wanted.node), replace(wanted.lock, session=session)
    if lock.start > lock.last:
        refuse(errno.EINVAL)
    locks = _load(partition, inode.node)
    if not wanted.release:
        refuse_loser(partition, inode.node, session)
        if in_the_way(partition, inode.node, lock) is not None:
            refuse(errno.EAGAIN)
        silent = {other.session for other in locks.held if _meet(other, lock)}
        locks.held = [other for other in locks.held if other.session not in silent]
        locks.losers = [each for each in sorted({*locks.losers, *silent}) if not sessions.load(partition, each).left]
    locks.held = _without(locks.held, lock) if wanted.release else _with(locks.held, lock)
    if len(locks.held) > MOST_LOCKS:
        refuse(errno.ENOLCK)
    _store(partition, inode.node, locks)
    return InodeReply(inode=inode)


def close_locks(partition: Partition, wanted: CloseLocks, session: int) -> Reply:
    """Release the locks of the given owners, or all of the session's if it has closed the file."""
    locks = _load(partition, wanted.node)
    locks.held = [
        lock for lock in locks.held if lock.session != session or not (wanted.last or lock.owner in wanted.owners)
    ]
    if wanted.last:
        locks.losers = [each for each in locks.losers if each != session]
    _store(partition, wanted.node, locks)
    return Reply()


def _without(held: list[Lock], gone: Lock) -> list[Lock]:
    """Return the locks with the range of `removed` cut out of those that have the same owner."""
    left = []
    for lock in held:
        if not _same_owner(lock, gone) or lock.last < gone.start or gone.last < lock.start:
            left.append(lock)
            continue
        if lock.start < gone.start:
            left.append(replace(lock, last=gone.start - 1))
        if gone.last < lock.last:
            left.append(replace(lock, start=gone.last + 1))
    return left


def _with(held: list[Lock], new: Lock) -> list[Lock]:
    """Return the locks with `new` added. It replaces its owner's overlapping locks and merges with adjacent ones."""
    left = []
    for lock in _without(held, new):
        touches = lock.last + 1 == new.start or new.last + 1 == lock.start
        if touches and _same_owner(lock, new) and lock.exclusive == new.exclusive:
            new = replace(new, start=min(lock.start, new.start), last=max(lock.last, new.last))
        else:
            left.append(lock)
    return [*left, new]
