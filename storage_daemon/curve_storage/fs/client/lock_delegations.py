"""Grant the locks of a busy file inside the mount, like a delegation in NFSv4.

SQLite changes its locks nine times in each transaction, and each change at the metaservers is a Raft command. A mount
that makes many lock requests on a file, while no other mount has a lock on it, therefore takes over the file's lock
table for DELEGATION_SECONDS, and then sends it back. Another mount's request waits for that, and keeps both mounts from
asking for the next delegation for a while. `fs.metadata.ops.locks` is the server side.

Each delegation has a file in the mount's state directory, from which the next data process returns it after a crash. It
is empty until a lock has changed, and then has the length (u32) and the CRC32C (u32) of the encoded table, and the
table. The file is shorter than a page, so a crash of the process cannot tear a write to it.

If that table cannot be read, the delegation is returned as *lost*. The metaserver then revokes the mount's locks on the
file, and refuses its writes until the file has been closed. `calls.fatal_error` is set once this data process can no
longer use the metaservers, and ends all waits and retries here.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections import deque
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from struct import Struct
from typing import Final, cast

import msgspec
from crc32c import crc32c
from msgspec.structs import replace

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.tasks import ignore_exception
from curve_storage.errors import CurveError
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.metadata.ops import locks
from curve_storage.fs.protocol import database_locks
from curve_storage.fs.protocol.model import MAX_INT64, FileLock, Inode
from curve_storage.fs.protocol.requests.base import BaseCommand, InodeReply, Reply, encode
from curve_storage.fs.protocol.requests.leases import LEASE_VALID_SECONDS
from curve_storage.fs.protocol.requests.locks import (
    MAX_DELEGATED_LOCKS,
    CloseLocks,
    DelegateLocks,
    GetLock,
    RecallLocks,
    ReturnLocks,
    SetLock,
)
from curve_storage.telemetry import logs

DELEGATION_SECONDS = 0.1
"""How long a mount keeps a delegation, and so how long another mount may have to wait for it."""
MIN_REQUESTS_PER_SECOND = 16
"""The number of lock requests on one file within a second from which a delegation is worthwhile."""
CONTENDED_SECONDS = 30.0
"""Seconds without a delegation after another mount has needed the file's locks."""
_RECALL_WAIT_SECONDS: Final = 2.0
"""Seconds that lock requests wait for a recall, counted from its start. The file then counts as locked."""
_RETRY_SECONDS: Final = 1.0
_DELEGATED: Final = (errno.EBUSY, errno.EALREADY)
"""The metaserver's refusals while a file's locks are delegated: to another mount, or to this one."""
_HEADER: Final = Struct("<II")
_WHOLE_FILE: Final = FileLock(0, 0, 0, MAX_INT64, exclusive=True)

_decode: Final = msgspec.msgpack.Decoder(list[FileLock]).decode
_log = logs.get("files")


class _Outcome(Enum):
    """The outcome of a request for a delegation."""

    GRANTED = auto()
    REFUSED = auto()
    UNKNOWN = auto()


class _Delegation:
    """A delegation, from the request for it until it has been returned.

    Attributes:
        table: The file's locks. They may be used and changed only before the monotonic time `valid_until`.
        changed: Wakes up the requests that wait for the grant or the return.
        ending: Set to return the delegation early.
    """

    def __init__(self) -> None:
        self.table: list[FileLock] = []
        self.valid_until = float("-inf")
        self.descriptor = -1
        self.changed = asyncio.Event()
        self.ending = asyncio.Event()

    async def serve(self) -> None:
        """Let lock requests use a granted delegation for DELEGATION_SECONDS, or until `end` is called."""
        # Wake the requests that wait for the grant. Later ones wait on the same event for the return.
        self.changed.set()
        self.changed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(DELEGATION_SECONDS):
                await self.ending.wait()
        self.end()

    def end(self) -> None:
        self.valid_until = float("-inf")
        self.ending.set()

    def store(self, table: list[FileLock]) -> bool:
        """Replace the locks, and return whether that worked. It does not if they are too many or the disk fails."""
        if len(table) > MAX_DELEGATED_LOCKS:
            return False
        encoded = encode(table)
        record = _HEADER.pack(len(encoded), crc32c(encoded)) + encoded
        with suppress(OSError):
            if os.pwrite(self.descriptor, record, 0) == len(record):
                self.table = table
                return True
        return False


class _Activity:
    """Tracks how often an open file is locked, to decide when to request a delegation. Times are monotonic."""

    def __init__(self) -> None:
        self.requests: deque[float] = deque(maxlen=MIN_REQUESTS_PER_SECOND)
        self.paused_until = float("-inf")
        self.is_sqlite = False


class LockDelegations:
    """Runs a mount's file lock requests, either locally or at the metaserver. Methods raise OSError or CurveError.

    They run locally while the mount holds a delegation: the temporary, exclusive right to grant the locks of one file.
    """

    def __init__(self, filesystem: Filesystem) -> None:
        """Start to return the delegations of earlier data processes."""
        self._filesystem = filesystem
        self._metadata = filesystem.metadata
        self._now = filesystem.clock.monotonic
        self._directory = filesystem.directory / "locks"
        self._by_ino: dict[int, _Delegation] = {}
        self._activities: dict[int, _Activity] = {}
        self._recalls: dict[int, tuple[asyncio.Task[None], float]] = {}
        """The recalls in progress, each with the event loop's time until which requests wait for it."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        for ino in sorted(map(int, os.listdir(self._directory))):
            self._start_return(_read_inherited(self._directory / str(ino), ino))

    async def execute(self, command: SetLock | CloseLocks, *, wait: bool = True) -> Inode | None:
        """Change a file's locks, and return its inode if a metaserver has sent it.

        Raises EAGAIN if another owner has a conflicting lock, or if another mount has the delegation. With `wait`, that
        mount first gets a short time to return it.
        """
        ino = command.ino
        while True:
            if (delegation := await self._find(ino)) is not None:
                if self._apply(delegation, command):
                    self._filesystem.delegated_lock_requests += 1
                    self._count_request(command)
                    return None
                # The command cannot run locally. Return the delegation, and then send it to the metaserver.
                self._pause_delegating(ino)
                delegation.end()
                continue
            reply = await self._metadata.execute(ino, cast("BaseCommand[Reply]", command), expected=_DELEGATED)
            if not reply.errno:
                self._count_request(command)
                return reply.inode if isinstance(reply, InodeReply) else None
            if not await self._handle_refusal(ino, reply.errno, wait):
                raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    async def find_conflict(self, ino: int, requested: FileLock) -> FileLock | None:
        """Return a lock that conflicts with the requested one, or None.

        Another mount's delegation counts as a lock on the whole file, unless it is returned within a short time.
        """
        requested = replace(requested, session=self._metadata.session)
        while (delegation := await self._find(ino)) is None:
            reply = await self._metadata.query(ino, GetLock(ino, requested), expected=_DELEGATED)
            if not reply.errno:
                return reply.lock
            if not await self._handle_refusal(ino, reply.errno, wait=True):
                return _WHOLE_FILE
        return locks.first_conflict(delegation.table, requested)

    async def end_for_waiter(self, ino: int) -> None:
        """Give the locks of a file back to the metaserver, because only that can queue a blocking request.

        This mount's delegation ends in the background. If another mount's is being recalled, this waits for the recall.
        """
        self._pause_delegating(ino)
        if (delegation := self._by_ino.get(ino)) is not None:
            delegation.end()
        if ino in self._recalls:
            recall, _ = self._recalls[ino]
            await asyncio.wait([recall])
            if self._metadata.calls.fatal_error is None:
                # Raise the error of a failed recall.
                recall.result()

    def on_closed(self, ino: int) -> None:
        """Record that the mount no longer has a file open."""
        self._activities.pop(ino, None)

    async def _find(self, ino: int) -> _Delegation | None:
        """Return a file's delegation if it is valid, or None. Waits while it is being requested or returned."""
        while self._metadata.calls.fatal_error is None:
            delegation = self._by_ino.get(ino)
            if delegation is None or self._now() < delegation.valid_until:
                return delegation
            await delegation.changed.wait()
        raise self._metadata.calls.fatal_error

    def _apply(self, delegation: _Delegation, command: SetLock | CloseLocks) -> bool:
        """Run a command under a delegation, and return whether that is possible."""
        if isinstance(command, CloseLocks):
            # The last close ends the delegation, so that other mounts need not wait for a file that is no longer used.
            owners = command.owners
            return not command.last and delegation.store(
                [each for each in delegation.table if each.owner not in owners]
            )
        lock = replace(command.lock, session=self._metadata.session)
        if command.release:
            return delegation.store(locks.remove_range(delegation.table, lock))
        if locks.first_conflict(delegation.table, lock) is not None:
            raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        return delegation.store(locks.add_lock(delegation.table, lock))

    def _count_request(self, command: SetLock | CloseLocks) -> None:
        """Record a successful request, and ask for a delegation if the file has become busy enough."""
        ino = command.ino
        now = self._now()
        activity = self._activity_of(ino)
        if activity is None or isinstance(command, CloseLocks):
            return
        activity.requests.append(now)
        activity.is_sqlite = activity.is_sqlite or database_locks.is_sqlite_lock(command.lock)
        is_busy = len(activity.requests) == MIN_REQUESTS_PER_SECOND and now - activity.requests[0] <= 1.0
        if is_busy and now >= activity.paused_until and ino not in self._by_ino:
            delegation = self._by_ino[ino] = _Delegation()
            self._filesystem.start(self._run_delegation(DelegateLocks(ino, is_sqlite=activity.is_sqlite), delegation))

    def _activity_of(self, ino: int) -> _Activity | None:
        """Return a file's record, or None if the file has been closed, because nothing would remove it then."""
        # `ever_locked` has the open files on which a lock has been requested since they were opened.
        if ino not in self._activities and ino in self._filesystem.handles.ever_locked:
            self._activities[ino] = _Activity()
        return self._activities.get(ino)

    def _pause_delegating(self, ino: int) -> None:
        """Do not ask for a delegation of this file for CONTENDED_SECONDS."""
        if (activity := self._activity_of(ino)) is not None:
            activity.paused_until = self._now() + CONTENDED_SECONDS

    async def _handle_refusal(self, ino: int, refusal: int, wait: bool) -> bool:
        """Deal with the delegation that has made the metaserver refuse a request, and return whether to try again."""
        # EALREADY means that the locks are delegated to this mount. Usually the delegation was granted while the
        # request was in flight, and the retry uses it. If there is no record of it, either it has been returned since,
        # and returning it again does nothing, or its locks are unknown and must be revoked as lost.
        if refusal == errno.EALREADY:
            if ino not in self._by_ino:
                self._start_return(ReturnLocks(ino, lost=True))
            return True
        self._pause_delegating(ino)
        # Another mount has the delegation. All requests for the file share one recall, which asks it to return it.
        now = asyncio.get_running_loop().time()
        if ino not in self._recalls:
            recall = self._filesystem.start(self._recall(ino))
            recall.add_done_callback(ignore_exception)
            self._recalls[ino] = (recall, now + _RECALL_WAIT_SECONDS)
        recall, deadline = self._recalls[ino]
        if wait and now < deadline:
            await asyncio.wait([recall], timeout=deadline - now)
        if recall.done() and self._metadata.calls.fatal_error is None:
            # Raise the error of a failed recall.
            recall.result()
        return recall.done()

    async def _recall(self, ino: int) -> None:
        backoff = Backoff(0.01, 0.25)
        try:
            while (await self._metadata.execute(ino, RecallLocks(ino))).still_held:
                await asyncio.sleep(backoff.next())
        finally:
            del self._recalls[ino]

    async def _run_delegation(self, request: DelegateLocks, delegation: _Delegation) -> None:
        """Request a delegation, keep it for its time, and return it."""
        ino = request.ino
        try:
            outcome = await self._request(request, delegation)
            if outcome is _Outcome.GRANTED:
                await delegation.serve()
                await self._send_return(ReturnLocks(ino, delegation.table))
            elif outcome is _Outcome.REFUSED:
                self._pause_delegating(ino)
                self._remove_file(ino)
            else:
                # The request may have taken effect. Returning no table leaves the metaserver's as it is.
                self._pause_delegating(ino)
                await self._send_return(ReturnLocks(ino))
        finally:
            self._forget(ino)

    async def _request(self, request: DelegateLocks, delegation: _Delegation) -> _Outcome:
        """Ask the metaserver for a delegation, and make it valid if it is granted."""
        ino = request.ino
        try:
            # The file is created before the request, so that no delegation exists without one if the process crashes.
            flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
            delegation.descriptor = os.open(self._directory / str(ino), flags, 0o600)
            requested_at = self._now()
            table = (await self._metadata.execute(ino, request)).held
        except (OSError, CurveError):
            return _Outcome.UNKNOWN
        if table is None:
            return _Outcome.REFUSED
        delegation.table = table
        # `serve` normally ends the delegation much earlier. This limit stops a process that was frozen from using it
        # after the metaserver may have revoked it.
        delegation.valid_until = requested_at + LEASE_VALID_SECONDS
        return _Outcome.GRANTED

    def _start_return(self, command: ReturnLocks) -> None:
        """Return a delegation in the background. Lock requests for the file wait until that is done."""

        async def send() -> None:
            try:
                await self._send_return(command)
            finally:
                self._forget(command.ino)

        # This placeholder is never valid, so `_find` waits until it is removed.
        self._by_ino[command.ino] = _Delegation()
        self._filesystem.start(send())

    async def _send_return(self, command: ReturnLocks) -> None:
        while self._metadata.calls.fatal_error is None:
            with suppress(OSError, CurveError):
                # `recalled` says that another mount has asked for the locks during the delegation.
                if (await self._metadata.execute(command.ino, command)).recalled:
                    self._pause_delegating(command.ino)
                self._remove_file(command.ino)
                return
            await asyncio.sleep(_RETRY_SECONDS)

    def _remove_file(self, ino: int) -> None:
        # If the mount has stopped, the file belongs to the next data process.
        if self._metadata.calls.fatal_error is None:
            with suppress(OSError):
                (self._directory / str(ino)).unlink()

    def _forget(self, ino: int) -> None:
        delegation = self._by_ino.pop(ino)
        delegation.changed.set()
        if delegation.descriptor >= 0:
            os.close(delegation.descriptor)


def _read_inherited(path: Path, ino: int) -> ReturnLocks:
    """Return the command that gives back the delegation in an earlier data process's file."""
    with suppress(OSError):
        record = path.read_bytes()
        # No lock has changed under the delegation, so the metaserver's table is still correct.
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
