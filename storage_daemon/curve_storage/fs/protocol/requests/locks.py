"""Requests for advisory flock(2) and fcntl(2) locks.

Under a *delegation*, the only mount that locks a file grants those locks itself, without asking the metaserver. In the
`traits`, `under_lease` says what a mount with a write lease on the file does: send its journal and give up the lease
before the command (RELEASE_FIRST), or send the command at once (KEEP_LEASE). `when_full` refers to a metaserver's disk.
`attributes` explains the other traits.
"""

from __future__ import annotations

import errno
from typing import Annotated, Final

from msgspec import Meta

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


class LockReply(Reply):
    """The reply to `GetLock`: a lock that conflicts with the requested one, or None."""

    lock: FileLock | None = None


class ListLocksReply(Reply):
    """The locks on a file that are in force, and the session that has its database lock, or 0."""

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
    """

    ino: Number
    lock: FileLock
    release: bool = False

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
    """Let the mount manage a file's locks by itself until `ReturnLocks`, provided that no other mount has any."""

    ino: Number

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
