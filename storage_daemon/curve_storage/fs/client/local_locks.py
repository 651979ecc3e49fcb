"""Grant the locks of a busy file inside the mount that has its delegation, as in NFSv4.

A file's *delegation* lets one mount keep changes to the file on its own node. Another mount must *recall* it
before it can read the file. `fs.client.locks` calls this module, and `fs.metadata.ops.locks` is the server side.

SQLite changes its locks nine times in each transaction, and each change at the metaservers is a Raft command. A mount
that makes many lock requests on a file therefore acquires its delegation, and then (see `_manage_locks`):

1. It takes over the file's table of locks with `TakeLocks`. Lock requests wait meanwhile.
2. It grants and releases these *local* locks by itself. The metaserver refuses its lock requests with EALREADY.
3. It sends the table back with `ReturnLocks`, and requests wait again. That happens after LOCAL_SECONDS, or earlier
   if `table.end()` is called. The locks are always returned before the delegation.

Each table of local locks has a file in the mount's state directory, from which the next data process returns it after a
crash. It is empty until a lock has changed, and then has the length (u32) and the CRC32C (u32) of the encoded table,
and the table. The file is shorter than a page, so a crash of the process cannot tear a write to it.

If that table cannot be read, the locks are returned as *lost*. The metaserver then revokes the mount's locks on the
file, and refuses its writes until the file has been closed. `calls.fatal_error` is set once this data process can no
longer use the metaservers, and ends all waits and retries here.
"""

import asyncio
import errno
import os
from collections import deque
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final, cast

import msgspec
from crc32c import crc32c
from msgspec.structs import replace

from curve_storage.errors import CurveError
from curve_storage.fs.client.delegation import LocalLockTable
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.open_file import OpenFile
from curve_storage.fs.metadata.ops import locks
from curve_storage.fs.protocol import database_locks
from curve_storage.fs.protocol.model import FileLock, Inode
from curve_storage.fs.protocol.requests.base import BaseCommand, InodeReply, Reply, encode
from curve_storage.fs.protocol.requests.leases import LEASE_VALID_SECONDS
from curve_storage.fs.protocol.requests.locks import (
    MAX_LOCAL_LOCKS,
    CloseLocks,
    GetLock,
    ReturnLocks,
    SetLock,
    TakeLocks,
)
from curve_storage.telemetry import logs

LOCAL_SECONDS = LEASE_VALID_SECONDS
"""How long a mount keeps a file's locks. Neither they nor the delegation can be revoked for silence in that time."""
MIN_REQUESTS = 16
"""The number of lock requests on one file within LOCAL_SECONDS from which taking over its locks is worthwhile."""
CONTENDED_SECONDS = 30.0
"""Seconds for which a file's locks stay at the metaserver after they were needed there, for example for a waiter."""
_RETRY_SECONDS: Final = 1.0
_TAKEN: Final = (errno.EALREADY,)
_HEADER: Final = Struct("<II")

_decode: Final = msgspec.msgpack.Decoder(list[FileLock]).decode
_log = logs.get("files")


class _Activity:
    """Tracks how often an open file is locked, to decide when to take over its locks. Times are monotonic.

    Attributes:
        is_taking: Whether `_manage_locks` is running, from before the locks are taken over until after their return.
        is_sqlite: Whether any request was for an SQLite lock. See `TakeLocks`.
    """

    def __init__(self) -> None:
        self.requests: deque[float] = deque(maxlen=MIN_REQUESTS)
        self.paused_until = float("-inf")
        self.is_taking = False
        self.is_sqlite = False


class LocalLocks:
    """Runs a mount's file lock requests, either locally or at the metaserver. Methods raise OSError or CurveError."""

    def __init__(self, filesystem: Filesystem) -> None:
        """Start to return the local locks of earlier data processes."""
        self._filesystem = filesystem
        self._metadata = filesystem.metadata
        self._now = filesystem.clock.monotonic
        self._directory = filesystem.directory / "locks"
        self._activities: dict[int, _Activity] = {}
        self._directory.mkdir(mode=0o700, exist_ok=True)
        for ino in sorted(map(int, os.listdir(self._directory))):
            self._start_return(_read_inherited(self._directory / str(ino), ino))

    async def execute(self, command: SetLock | CloseLocks) -> Inode | None:
        """Change a file's locks, and return its inode if a metaserver has sent it.

        Raises EAGAIN if another owner has a conflicting lock.
        """
        ino = command.ino
        while True:
            if (table := await self._find(ino)) is not None:
                if self._apply(table, command):
                    self._filesystem.delegated_lock_requests += 1
                    self._count_request(command)
                    return None
                # The command cannot run locally. Return the locks, and then send it to the metaserver.
                self._pause(ino)
                table.end()
                continue
            reply = await self._metadata.execute(ino, cast("BaseCommand[Reply]", command), expected=_TAKEN)
            if not reply.errno:
                self._count_request(command)
                return reply.inode if isinstance(reply, InodeReply) else None
            self._on_already_taken(ino)

    async def find_conflict(self, ino: int, requested: FileLock) -> FileLock | None:
        """Return a lock that conflicts with the requested one, or None."""
        requested = replace(requested, session=self._metadata.session)
        while (table := await self._find(ino)) is None:
            reply = await self._metadata.query(ino, GetLock(ino, requested), expected=_TAKEN)
            if not reply.errno:
                return reply.lock
            self._on_already_taken(ino)
        return locks.first_conflict(table.held, requested)

    def end_for_waiter(self, ino: int) -> None:
        """Start to give the locks of a file back to the metaserver, because only that can queue a blocking request."""
        self._pause(ino)
        if (table := self._table_of(ino)) is not None:
            table.end()

    def on_closed(self, ino: int) -> None:
        """Record that the mount no longer has a file open."""
        self._activities.pop(ino, None)

    def _table_of(self, ino: int) -> LocalLockTable | None:
        file = self._filesystem.files.get(ino)
        return None if file is None else file.delegation.locks

    async def _find(self, ino: int) -> LocalLockTable | None:
        """Return a file's local locks if they are valid, or None. Waits while they are being taken or returned."""
        while self._metadata.calls.fatal_error is None:
            table = self._table_of(ino)
            if table is None or self._now() < table.valid_until:
                return table
            await table.changed.wait()
        raise self._metadata.calls.fatal_error

    def _apply(self, table: LocalLockTable, command: SetLock | CloseLocks) -> bool:
        """Run a command on the local locks, and return whether that is possible."""
        if isinstance(command, CloseLocks):
            # The last close returns the locks, so that other mounts need not recall a file that is no longer used.
            owners = command.owners
            return not command.last and _save(table, [each for each in table.held if each.owner not in owners])
        lock = replace(command.lock, session=self._metadata.session)
        if command.release:
            return _save(table, locks.remove_range(table.held, lock))
        if locks.first_conflict(table.held, lock) is not None:
            raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        return _save(table, locks.add_lock(table.held, lock))

    def _count_request(self, command: SetLock | CloseLocks) -> None:
        """Record a successful request, and take over the locks if the file has become busy enough."""
        ino = command.ino
        now = self._now()
        activity = self._activity_of(ino)
        if activity is None or isinstance(command, CloseLocks) or self._filesystem.is_read_only:
            return
        activity.requests.append(now)
        activity.is_sqlite = activity.is_sqlite or database_locks.is_sqlite_lock(command.lock)
        if activity.is_taking or now < activity.paused_until:
            return
        is_busy = len(activity.requests) == MIN_REQUESTS and now - activity.requests[0] <= LOCAL_SECONDS
        with self._filesystem.using(ino) as file:
            if is_busy and not file.delegation.is_paused(now):
                activity.is_taking = True
                self._filesystem.start(self._manage_locks(ino, activity))

    def _activity_of(self, ino: int) -> _Activity | None:
        """Return a file's record, or None if the file has been closed, because nothing would remove it then."""
        # `ever_locked` has the open files on which a lock has been requested since they were opened.
        if ino not in self._activities and ino in self._filesystem.handles.ever_locked:
            self._activities[ino] = _Activity()
        return self._activities.get(ino)

    def _pause(self, ino: int) -> None:
        """Do not take over the locks of this file for CONTENDED_SECONDS."""
        if (activity := self._activity_of(ino)) is not None:
            activity.paused_until = self._now() + CONTENDED_SECONDS

    def _on_already_taken(self, ino: int) -> None:
        """Prepare the retry of a request that the metaserver has refused, because this mount has the file's locks."""
        # Usually it took them while the request was in flight, and the retry uses them. If there is no record of them,
        # either they have been returned since, and returning them again does nothing, or they must be revoked as lost.
        if self._table_of(ino) is None:
            self._start_return(ReturnLocks(ino, lost=True))

    async def _manage_locks(self, ino: int, activity: _Activity) -> None:
        """Acquire a file's delegation, take over its locks, keep them for their time, and return them."""
        with self._filesystem.using(ino) as file:
            # The file may have been deleted, or the mount may have ended.
            with suppress(OSError, CurveError):
                await file.acquire_delegation()
            is_wanted = self._activities.get(ino) is activity and self._now() >= activity.paused_until
            # `may_stage` means that this mount has a valid delegation.
            if is_wanted and file.may_stage and file.delegation.locks is None:
                table = file.delegation.locks = LocalLockTable()
                try:
                    await self._take_and_return(TakeLocks(ino, is_sqlite=activity.is_sqlite), table)
                finally:
                    _forget(file, table)
            await self._filesystem.return_unless_writable(ino)
        activity.is_taking = False

    async def _take_and_return(self, request: TakeLocks, table: LocalLockTable) -> None:
        ino = request.ino
        requested_at = self._now()
        reply = None
        with suppress(OSError, CurveError):
            # The file is created first, so that no local locks exist without one if the process crashes.
            flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
            table.descriptor = os.open(self._directory / str(ino), flags, 0o600)
            reply = await self._metadata.execute(ino, request)
        if reply is None:
            # The request may have taken effect. Returning no table leaves the metaserver's as it is.
            self._pause(ino)
            await self._send_return(ReturnLocks(ino))
        elif reply.held is None:
            # The metaserver keeps the locks, for example because another mount holds one or a request waits for one.
            self._pause(ino)
            self._remove_file(ino)
        else:
            table.held = reply.held
            await self._serve(table, requested_at + LOCAL_SECONDS)
            await self._send_return(ReturnLocks(ino, table.held))

    async def _serve(self, table: LocalLockTable, until: float) -> None:
        """Let lock requests use a table until a monotonic time, or until it is ended."""
        if table.ending.is_set():
            return
        # `_find` checks this time for each request. The timeout below is not enough: a process that was frozen could
        # serve a request before the timeout fires, although the locks have been revoked.
        table.valid_until = until
        # Wake the requests that wait for the table. Later ones wait on the same event for the return.
        table.changed.set()
        table.changed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(until - self._now()):
                await table.ending.wait()
        table.end()

    def _start_return(self, command: ReturnLocks) -> None:
        """Return a file's locks in the background. Lock requests for the file wait until that is done."""
        # This placeholder is never valid, so `_find` waits until it is removed.
        table = LocalLockTable()
        with self._filesystem.using(command.ino) as file:
            file.delegation.locks = table
        self._filesystem.start(self._return_and_forget(command, table))

    async def _return_and_forget(self, command: ReturnLocks, table: LocalLockTable) -> None:
        with self._filesystem.using(command.ino) as file:
            try:
                await self._send_return(command)
            finally:
                _forget(file, table)
            await self._filesystem.return_unless_writable(command.ino)

    async def _send_return(self, command: ReturnLocks) -> None:
        while self._metadata.calls.fatal_error is None:
            with suppress(OSError, CurveError):
                await self._metadata.execute(command.ino, command)
                self._remove_file(command.ino)
                return
            await asyncio.sleep(_RETRY_SECONDS)

    def _remove_file(self, ino: int) -> None:
        # If the mount has stopped, the file belongs to the next data process.
        if self._metadata.calls.fatal_error is None:
            with suppress(OSError):
                (self._directory / str(ino)).unlink()


def _save(table: LocalLockTable, held: list[FileLock]) -> bool:
    """Replace the local locks, and return whether that worked. It does not if they are too many or the disk fails."""
    if len(held) > MAX_LOCAL_LOCKS:
        return False
    encoded = encode(held)
    record = _HEADER.pack(len(encoded), crc32c(encoded)) + encoded
    with suppress(OSError):
        if os.pwrite(table.descriptor, record, 0) == len(record):
            table.held = held
            return True
    return False


def _forget(file: OpenFile, table: LocalLockTable) -> None:
    file.delegation.locks = None
    table.changed.set()
    if table.descriptor >= 0:
        os.close(table.descriptor)


def _read_inherited(path: Path, ino: int) -> ReturnLocks:
    """Return the command that gives back the locks in an earlier data process's file."""
    with suppress(OSError):
        record = path.read_bytes()
        # No lock has changed locally, so the metaserver's table is still correct.
        if not record:
            return ReturnLocks(ino)
        length, checksum = _HEADER.unpack_from(record.ljust(_HEADER.size))
        table = record[_HEADER.size : _HEADER.size + length]
        if table and crc32c(table) == checksum:
            return ReturnLocks(ino, _decode(table))
    _log.error(
        "cannot read the saved locks of a file; they are released, and writes to it fail until it is closed",
        ino=ino,
        path=str(path),
    )
    return ReturnLocks(ino, lost=True)
