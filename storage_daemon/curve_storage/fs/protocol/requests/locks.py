"""Requests for advisory flock(2) and fcntl(2) locks.

Under a *delegation*, the only mount that locks a file grants those locks itself, without asking the metaserver. In the
`traits`, `under_lease` says what a mount with a write lease on the file does: send its journal and give up the lease
before the command (RELEASE_FIRST), or send the command at once (KEEP_LEASE). `when_full` refers to a metaserver's disk.
`attributes` explains the other traits.
"""

from __future__ import annotations

import errno
from typing import Annotated, Final

from msgspec import Meta, Struct

from curve_storage.fs.protocol.model import FileLock, Number
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, InodeReply, Reply
from curve_storage.fs.protocol.requests.leases import RecallReply
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    QueryTraits,
    Sender,
    UnderLease,
    WhenFull,
)

MAX_DELEGATED_LOCKS: Final = 16
"""The most locks that a file may have under a delegation."""
DATABASE_IN_USE: Final = errno.ETXTBSY
"""The errno with which `SetLock` and `GetLock` refuse a database lock that another mount has. See `database_locks`."""
WAITER_FIRST: Final = errno.EINPROGRESS
"""The errno with which `SetLock` refuses a free lock, because it is a waiter's turn. Like EAGAIN, it is raised as
BlockingIOError."""
WAITER_TTL: Final = 1.0
"""Seconds after its last `WatchLocks` for which the waiters of a mount keep others from getting their locks."""
MAX_WAITERS_AHEAD: Final = 16


class LockWaiter(Struct, array_like=True):
    """A blocking request for a lock, which began `waited_ms` ago.

    Attributes:
        id: A number above 0 that is unique within the mount's data process.
        is_acquiring: Whether the mount already knows that it is this waiter's turn.
    """

    id: Number
    ino: Number
    lock: FileLock
    waited_ms: Number
    is_acquiring: bool


class LockTurnsReply(Reply):
    """The reply to `WatchLocks`: the IDs of the waiters that should request their locks now."""

    turns: list[int] = []


class LockReply(Reply):
    """The reply to `GetLock`: a lock that conflicts with the requested one, or None."""

    lock: FileLock | None = None


class ListLocksReply(Reply):
    """The locks on a file that are in force, and the session for which others get DATABASE_IN_USE, or 0."""

    locks: list[FileLock] = []
    database_holder: int = 0


class DelegationReply(Reply):
    """The reply to `DelegateLocks`: the file's locks, or None if they cannot be delegated."""

    held: list[FileLock] | None = None


class ReturnReply(Reply):
    """The reply to `ReturnLocks`: whether another mount has been waiting for the delegation."""

    recalled: bool = False


class SetLock(BaseCommand[InodeReply], tag=15):
    """Acquire a lock, or unlock its range if `release` is set. Fails with EAGAIN if another owner holds it.

    Like `CloseLocks` and `GetLock`, it fails with EALREADY if the file's locks are delegated to the calling mount. If
    another mount has them, acquiring a lock and `GetLock` fail with EBUSY.

    Attributes:
        waiter: The ID of the `LockWaiter` whose turn it is, or 0 for a new request.
        ahead: The conflicting requests of earlier waiters, which the leader fills in. If one of them could be granted,
            the command fails with WAITER_FIRST.
    """

    ino: Number
    lock: FileLock
    release: bool = False
    waiter: Number = 0
    ahead: Annotated[list[FileLock], Meta(max_length=MAX_WAITERS_AHEAD)] = []

    traits = CommandTraits(
        sender=Sender.ANY_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class CloseLocks(BaseCommand[Reply], tag=16):
    """Release all locks of these owners on a file. `last` means that the mount no longer has the file open."""

    ino: Number
    owners: list[int]
    last: bool

    traits = CommandTraits(
        sender=Sender.ANY_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.KEEP_LEASE,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class DelegateLocks(BaseCommand[DelegationReply], tag=55):
    """Let the mount manage a file's locks by itself until `ReturnLocks`, provided that no other mount has any.

    The leader sets `has_waiters`, and so refuses the delegation, while requests for the file's locks are queued.
    `is_sqlite` says that the mount has taken SQLite locks on the file (see `database_locks`).
    """

    ino: Number
    has_waiters: bool = False
    is_sqlite: bool = False

    traits = CommandTraits(
        sender=Sender.ANY_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class ReturnLocks(BaseCommand[ReturnReply], tag=56):
    """End the mount's delegation of a file's locks, if it has one.

    `held` replaces the locks, unless it is None. `lost` means that the mount no longer knows them, so they are revoked.
    """

    ino: Number
    held: Annotated[list[FileLock], Meta(max_length=MAX_DELEGATED_LOCKS)] | None = None
    lost: bool = False

    traits = CommandTraits(
        sender=Sender.ANY_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.KEEP_LEASE,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class RecallLocks(BaseCommand[RecallReply], tag=57):
    """Ask another mount to give up managing a file's locks locally, and revoke its locks if it is too late."""

    ino: Number

    traits = CommandTraits(
        sender=Sender.ANY_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.KEEP_LEASE,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class GetLock(BaseQuery[LockReply], tag=70):
    """Return a lock that conflicts with the given one, if there is any."""

    ino: Number
    lock: FileLock

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class ListLocks(BaseQuery[ListLocksReply], tag=80):
    """Return all locks that are held on a file."""

    ino: Number

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class WatchLocks(BaseQuery[LockTurnsReply], tag=97):
    """List all lock waiters of the mount in this partition, and wait briefly for the turn of one of them.

    See `fs.metaserver.lock_queues`.
    """

    waiters: list[LockWaiter]

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
