"""Requests for advisory flock(2) and fcntl(2) locks."""

from __future__ import annotations

from curve_storage.fs.protocol.model import FileLock, Number
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, InodeReply, Reply


class LockReply(Reply):
    """The reply to `GetLock`: a lock that conflicts with the requested one, or None."""

    lock: FileLock | None = None


class ListLocksReply(Reply):
    """The locks that live sessions hold on a file."""

    locks: list[FileLock] = []


class SetLock(BaseCommand[InodeReply], tag=15):
    """Acquire a lock, or unlock its range if `release` is set. Fails with EAGAIN if another owner holds it."""

    ino: Number
    lock: FileLock
    release: bool = False


class CloseLocks(BaseCommand[Reply], tag=16):
    """Release all locks of these owners on a file. `last` means that the mount no longer has the file open."""

    ino: Number
    owners: list[int]
    last: bool


class GetLock(BaseQuery[LockReply], tag=70):
    """Return a lock that conflicts with the given one, if there is any."""

    ino: Number
    lock: FileLock


class ListLocks(BaseQuery[ListLocksReply], tag=80):
    """Return all locks that are held on a file."""

    ino: Number
