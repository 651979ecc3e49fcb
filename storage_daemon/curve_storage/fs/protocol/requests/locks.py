"""Requests for advisory flock(2) and fcntl(2) locks.

A mount that has a file's delegation can take over its locks, which are then *local*: it grants them without asking the
metaserver. See `fs.metadata.ops.locks` for the rules, and `traits` for how mounts and metaservers treat each request.

A *delegation* is one mount's exclusive right to a file, which other mounts can recall. A *database* here is a file by
whose locks SQLite in WAL mode or LMDB coordinates its processes. They also share memory, which works only within one
mount, so only one mount at a time gets those locks (see `database_locks`).

A blocking request does not wait in `SetLock`. The mount lists it as a *waiter* in `WatchLocks`, whose reply says when
it is that waiter's turn. The mount then sends `SetLock` with the waiter's ID.
"""

import errno
from typing import Annotated, Final

from msgspec import Meta, Struct

from curve_storage.fs.protocol.model import FileLock, Number
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, InodeReply, Reply
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    QueryTraits,
    Sender,
    UnderLease,
    WhenFull,
)

MAX_LOCAL_LOCKS: Final = 16
"""The most locks that a file may have while they are local."""
DATABASE_IN_USE: Final = errno.ETXTBSY
"""The errno with which `SetLock` and `GetLock` refuse a lock on a database that another mount is using."""
WAITER_FIRST: Final = errno.EINPROGRESS
"""The errno with which `SetLock` refuses a free lock, because it is a waiter's turn. Like EAGAIN, it is raised as
BlockingIOError."""
WAITER_TTL: Final = 1.0
"""Seconds after its last `WatchLocks` for which the waiters of a mount keep others from getting their locks."""
MAX_WAITERS_AHEAD: Final = 16
"""The most earlier waiters that the leader adds to one `SetLock`."""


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
    """The locks on a file that are in force.

    Attributes:
        database_holder: The session because of which others get DATABASE_IN_USE, or 0.
        holder_expired: Whether that session has expired, and so keeps the database until it returns or is fenced.
    """

    locks: list[FileLock] = []
    database_holder: int = 0
    holder_expired: bool = False


class TakeLocksReply(Reply):
    """The reply to `TakeLocks`: the file's locks, or None if the mount may not take them over."""

    held: list[FileLock] | None = None


class SetLock(BaseCommand[InodeReply], tag=15):
    """Acquire a lock, or unlock its range if `release` is set. Fails with EAGAIN if another owner holds it.

    Like `CloseLocks` and `GetLock`, it fails with EALREADY if the calling mount has taken over the file's locks.
    Acquiring can also fail with DATABASE_IN_USE, with ENOLCK, or with EIO if a lock of the mount has been revoked.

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


class TakeLocks(BaseCommand[TakeLocksReply], tag=55):
    """Let the holder of a file's delegation manage its locks until `ReturnLocks`, unless another mount has any.

    The leader sets `has_waiters`, and so refuses the command, while requests for the file's locks are queued.
    `is_sqlite` says that the mount has used SQLite locks on the file (see `database_locks`).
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


class ReturnLocks(BaseCommand[Reply], tag=56):
    """Give the locks of a file back to the metaserver, if the mount has taken them over.

    `held` replaces the locks, unless it is None. `lost` means that the mount no longer knows them, so they are revoked.
    """

    ino: Number
    held: Annotated[list[FileLock], Meta(max_length=MAX_LOCAL_LOCKS)] | None = None
    lost: bool = False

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
