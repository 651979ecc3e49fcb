"""Serve one FUSE connection on the event loop: read requests, run them and write the replies.

The kernel puts each file system call of an application on /dev/fuse as a request with a unique ID. The application
waits until a reply with that ID is written there. Start reading at `_read_requests`, which starts a request in one of
two ways:

- A read or write takes the *fast path* if the file system accepts it there. It has no task, and ends in `on_fast_done`.
- Any other request is a coroutine: `_read`, `_write` or `_call`. It may run *eagerly*, which means that it starts at
  once, and gets a task only when it has to wait.

A write's payload stays in the buffer into which it was read, which is *leased* until the write ends. Reading pauses
while no buffer is free.

The connection can outlive this process. A request that is left for the next process is *withheld*: it deliberately
gets no reply. Suppose that this process has read the requests 10 and 12, and has answered only 10. What the next one
does about 12 when it *takes over* depends on the kernel:

- Since Linux 6.9, it asks the kernel to *resend* 12, which then arrives before any new request.
- Before that, each session keeps a *copy* of its unanswered requests. The next process *inherits* the copy of 12 from
  `give_up_unanswered`, and runs it before it reads from the kernel.
- If such a session crashes, its copies are *lost*, and the next process fails 12 with EIO (see `old_kernels`).
"""

import asyncio
import errno
import os
from collections.abc import Callable, Coroutine
from typing import Any, Final

from curve_storage.aio import eager
from curve_storage.clock import Clock
from curve_storage.fuse import abi, notifications
from curve_storage.fuse.buffers import BufferLease, SlabPool
from curve_storage.fuse.dispatch import HANDLERS, INTERRUPTIBLE, errno_for
from curve_storage.fuse.handshake import MAX_WRITE, SessionParameters, negotiate
from curve_storage.fuse.old_kernels import InheritedRequests, RequestCopies, fail_lost_requests
from curve_storage.fuse.ops import Buffer, Operations
from curve_storage.fuse.replies import ReplyWriter
from curve_storage.fuse.request import Request
from curve_storage.fuse.statistics import SessionStatistics
from curve_storage.telemetry import logs

_READ: Final = int(abi.Opcode.READ)
_WRITE: Final = int(abi.Opcode.WRITE)
_OUT_OF_ORDER: Final = {int(abi.Opcode.FORGET), int(abi.Opcode.BATCH_FORGET), int(abi.Opcode.INTERRUPT)}
"""Requests whose IDs and order of arrival say nothing about the progress of ordinary requests."""
# How many requests are read before other work on the event loop gets to run.
_MAX_BATCH: Final = 32
# How many empty reads are tried before the session goes back to waiting on the event loop.
_MAX_BUSY_POLLS: Final = 60
# How many times busy polling is skipped after it found no request.
_BUSY_POLL_COOLDOWN: Final = 2
_IN_HEADER_SIZE: Final = 40
"""The size of `abi.IN_HEADER`, as a literal, which compiled code inlines."""
_in_header: Final = abi.IN_HEADER_START.unpack_from
_caller: Final = abi.IN_HEADER_CALLER.unpack_from
_io_in: Final = abi.IO_IN_START.unpack_from

_STARVED_SECONDS: Final = 0.25
"""How long reading stays paused for lack of request buffers before one is added."""
DEFAULT_SLABS: Final = 8
"""Enough for 16 writes of 1 MiB in flight, or about 2,000 of 4 KiB. Every data process locks this memory."""


class _FastRequest:
    """A FUSE read or write that completes through a callback instead of an asyncio task.

    `lease` holds the buffer with a write's payload until then.
    """

    __slots__ = ("fuse_request_id", "lease", "length", "session")

    def __init__(self, session: FuseSession, fuse_request_id: int, length: int, lease: BufferLease | None) -> None:
        self.session = session
        self.fuse_request_id = fuse_request_id
        self.length = length
        self.lease = lease

    def done(self, data: Buffer, error: BaseException | None) -> None:
        self.session.on_fast_done(self, data, error)

    def cancel(self) -> None:
        self.session.on_fast_cancelled(self)


class _RunningRequest:
    """A request that has been read but not finished.

    Attributes:
        started: When it was read, in monotonic seconds.
        runner: The task or callback that completes it. It is None while the request runs eagerly, without a task.
    """

    __slots__ = ("opcode", "runner", "started")

    def __init__(self, started: float, opcode: int, runner: asyncio.Task[None] | _FastRequest | None) -> None:
        self.started = started
        self.opcode = opcode
        self.runner = runner


class FuseSession:
    """The server side of one FUSE connection.

    Args:
        descriptor: A mounted, non-blocking descriptor of /dev/fuse. The caller remains responsible for closing it.
        ops: The file system to serve.
        parameters: The parameters that a previous process negotiated, or None if INIT is still to come.
        on_negotiated: Called when INIT has been negotiated.
        on_end: Called once when the kernel ends the connection, after an unmount or an abort.
        on_long_running: Used only if the kernel cannot resend. It is called with the IDs of requests that are too old
            for the next process to guess, such as waits for a lock. Store the last list for that process's `start`.
        slabs: The number of 2 MiB request buffers. While all are in use, requests stay queued in the kernel.
    """

    def __init__(
        self,
        descriptor: int,
        ops: Operations,
        *,
        clock: Clock,
        parameters: SessionParameters | None = None,
        on_negotiated: Callable[[SessionParameters], None] | None = None,
        on_end: Callable[[], None] | None = None,
        on_long_running: Callable[[list[int]], None] | None = None,
        slabs: int = DEFAULT_SLABS,
    ) -> None:
        self.parameters = parameters
        self.statistics = SessionStatistics()
        self._fd = descriptor
        self._replies = ReplyWriter(descriptor)
        self._ops = ops
        self._handlers = {**HANDLERS, **ops.handlers}
        self._run_eagerly = ops.run_eagerly
        self._now = clock.monotonic
        self._on_negotiated = on_negotiated
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._log = logs.get("fuse")

        # Reading. Each request is read into `_header` and, if it is longer, into a buffer from `_pool`.
        self._header = bytearray(abi.HEADERS_SIZE)
        self._pool = SlabPool(max(MAX_WRITE, abi.MIN_READ_BUFFER), slabs)
        self._reading = False
        self._ended = False
        # Whether reading waits for a free buffer. Pauses are numbered, so that a timer can recognize its own.
        self._paused = False
        self._pause_number = 0
        # How many of the next opportunities for busy polling are skipped. See `_should_poll_again`.
        self._polls_to_skip = 0
        # Whether several requests were in progress when the last batch had been read.
        self._was_last_batch_concurrent = False

        # The requests in progress, by ID, with the oldest first.
        self._inflight: dict[int, _RunningRequest] = {}
        # Those that are being cancelled because of an INTERRUPT, and must be answered with EINTR.
        self._interrupted: set[int] = set()
        # While `drain` waits, this completes when the last of them has finished.
        self._drained: asyncio.Future[None] | None = None

        # Handing over.
        self.withhold_errors = False
        """If set, a request that fails is withheld, so that the next process tries it again."""
        self.withheld = 0
        """The number of requests that were withheld because of `withhold_errors`."""

        # Taking over. A request is new if it is neither resent nor inherited. All others arrive before the first one.
        self._seen_new_request = False
        # The previous process's requests that are still running. This is filled when the first new request arrives.
        self._pending_resent: set[int] = set()

        # Old kernels.
        self._keeps_copies = parameters is not None and not parameters.supports_resend
        self._copies = RequestCopies(on_long_running)
        # All other requests are answered or dropped as soon as they are read.
        self._opcodes_to_copy = {_READ, _WRITE, *self._handlers}
        self._inherited = InheritedRequests()
        # Whether the request that was read last is an inherited one.
        self._is_current_inherited = False
        # Whether the first new request triggers `fail_lost_requests`, and the IDs that it cannot guess.
        self._must_fail_lost = False
        self._earlier_long_running: list[int] = []

    # -- Lifecycle

    def start(
        self, *, takeover: bool = False, inherited: list[bytes] | None = None, long_running: list[int] | None = None
    ) -> None:
        """Start reading requests. With `takeover`, first recover those that a previous process left unanswered.

        `inherited` is what `give_up_unanswered` returned in that process. Those requests are run again.
        `long_running` is the last list that any earlier process passed to `on_long_running`.
        """
        self._earlier_long_running = long_running or []
        if takeover:
            self._request_resend()
        if takeover and inherited:
            self._inherited.load(self._fd, inherited)
            self._loop.call_soon(self._continue_inherited)
        self._reading = True
        self._loop.add_reader(self._fd, self._on_readable)

    def stop_reading(self) -> None:
        """Stop accepting requests. Requests in flight continue."""
        self._reading = False
        self._paused = False
        self._loop.remove_reader(self._fd)

    async def drain(self, timeout: float) -> int:
        """Wait up to `timeout` seconds for the requests in flight, and return how many are still unanswered."""
        if self._inflight:
            self._drained = self._loop.create_future()
            await asyncio.wait([self._drained], timeout=timeout)
            self._drained = None
        return len(self._inflight)

    def abandon(self) -> None:
        """Cancel the requests in flight without answering them, so that the next process receives them again."""
        self.withhold_errors = True
        for running in list(self._inflight.values()):
            runner = running.runner
            if runner is not None:
                runner.cancel()

    def give_up_unanswered(self) -> list[bytes]:
        """Stop replying, and return the unanswered requests that the kernel cannot resend, for the next process.

        Call `stop_reading` first. The result is empty on Linux 6.9 and later, and on every call after the first.
        """
        if not self._keeps_copies:
            return []
        self._keeps_copies = False
        self._replies.stop()
        return [*self._copies.withhold_all(), *self._inherited.queue]

    @property
    def inflight(self) -> int:
        return len(self._inflight)

    def oldest_request_age(self) -> float:
        """Return the age in seconds of the oldest request in flight, or 0 if there is none."""
        for oldest in self._inflight.values():
            return self._now() - oldest.started
        return 0.0

    def invalidate_attributes(self, inode: int) -> None:
        """Invalidate the kernel's cached attributes of an inode, but keep its cached data. Raise OSError on failure."""
        notifications.invalidate_inode(self._fd, inode, offset=-1, length=0)

    def invalidate_pages(self, inode: int) -> None:
        """Invalidate the kernel's cached attributes and data of an inode.

        Call this only from another thread: it blocks on reads and writes that the event loop has to answer.
        """
        notifications.invalidate_inode(self._fd, inode, offset=0, length=0)

    def invalidate_range(self, inode: int, start: int, end: int) -> None:
        """Do the same as `invalidate_pages`, but only for the pages that have bytes between two offsets."""
        notifications.invalidate_inode(self._fd, inode, offset=start, length=end - start)

    def extend_size(self, inode: int, size: int) -> None:
        """Raise the kernel's cached size of a file to at least `size` bytes. Call this only from another thread."""
        notifications.extend_size(self._fd, inode, size)

    def expire_names(self, names: list[tuple[int, bytes]]) -> None:
        """Make the kernel look up these (parent inode, name) entries again. Call this only from another thread."""
        notifications.expire_names(self._fd, names)

    # -- Reading requests

    def _on_readable(self) -> None:
        self._read_requests()
        self._was_last_batch_concurrent = len(self._inflight) > 1
        # The fast path only queues reads and writes, so that those of one batch are sent together.
        self._ops.submit()
        if self._inherited.queue and not self._paused:
            self._loop.call_soon(self._continue_inherited)

    def _read_requests(self) -> None:
        """Read and start up to one batch of requests. Pause reading if no buffer is free."""
        header = self._header
        pool = self._pool
        read = os.readv
        batch_size = empty_reads = 0
        while batch_size < _MAX_BATCH:
            space = pool.next_buffer()
            if space is None:
                self._pause_reading()
                return
            self._is_current_inherited = is_inherited = bool(self._inherited.queue)
            try:
                if is_inherited:
                    self._inherited.read_into(header, space)
                else:
                    read(self._fd, (header, space))
            except BlockingIOError:
                if not self._should_poll_again(empty_reads):
                    return
                empty_reads += 1
                continue
            except OSError as error:
                # ENOENT means that the request was aborted while the kernel was copying it.
                if error.errno in (errno.EINTR, errno.ENOENT):
                    continue
                self._end(error)
                return
            batch_size += 1
            empty_reads = 0
            fields: tuple[int, int, int, int] = _in_header(header)
            length, opcode, fuse_request_id, ino = fields
            if is_inherited or fuse_request_id & abi.RESEND_BIT:
                self.statistics.resent += 1
            elif not self._seen_new_request and opcode not in _OUT_OF_ORDER:
                self._on_first_new_request(fuse_request_id)
            if self._keeps_copies and opcode in self._opcodes_to_copy:
                self._copy_request(fuse_request_id, length, opcode, space)
            # The fast path sends nothing until this batch ends, so a lone request ends it at once.
            if opcode == _READ:
                if self._start_read(fuse_request_id, ino) and self._is_alone():
                    return
            elif opcode == _WRITE:
                if self._start_write(fuse_request_id, ino) and self._is_alone():
                    return
            else:
                # The body starts in `header` and, if it is long, overflows into `space`.
                overflow = length - len(header)
                body = bytes(header[_IN_HEADER_SIZE:length]) + (bytes(space[:overflow]) if overflow > 0 else b"")
                self._dispatch(opcode, fuse_request_id, ino, memoryview(body))
            if not self._reading:
                return

    def _start_read(self, fuse_request_id: int, ino: int) -> bool:
        """Start the READ request that was read last, and return whether it took the fast path."""
        handle, offset, size = _io_in(self._header, _IN_HEADER_SIZE)
        started = self._now()
        fast_request = _FastRequest(self, fuse_request_id, size, None)
        if self._ops.start_read(ino, handle, offset, size, fast_request.done):
            self._inflight[fuse_request_id] = _RunningRequest(started, _READ, fast_request)
            return True
        work = self._read(self._io_request(fuse_request_id), fuse_request_id, ino, handle, offset, size, started)
        self._start_request(fuse_request_id, _READ, started, work)
        return False

    def _start_write(self, fuse_request_id: int, ino: int) -> bool:
        """Start the WRITE request that was read last, and return whether it took the fast path."""
        handle, offset, size = _io_in(self._header, _IN_HEADER_SIZE)
        started = self._now()
        lease = self._pool.take(size)
        fast_request = _FastRequest(self, fuse_request_id, size, lease)
        if self._ops.start_write(ino, handle, offset, lease.data, fast_request.done):
            self._inflight[fuse_request_id] = _RunningRequest(started, _WRITE, fast_request)
            return True
        work = self._write(self._io_request(fuse_request_id), fuse_request_id, ino, handle, offset, lease, started)
        self._start_request(fuse_request_id, _WRITE, started, work)
        return False

    def _is_alone(self) -> bool:
        """Return whether requests arrive one at a time, so that another read would only delay the one just started.

        If more are waiting after all, the event loop reports that in its next iteration.
        """
        return len(self._inflight) == 1 and not self._was_last_batch_concurrent

    def _should_poll_again(self, empty_reads: int) -> bool:
        """Return whether to retry an empty read immediately instead of waiting on the event loop.

        This is *busy polling*. A program that has just received a reply usually sends its next request within
        microseconds, and a wake-up takes longer than serving a small request. `empty_reads` counts the retries since
        the last request. If it reaches the limit, polling is skipped for a while.
        """
        if not self._run_eagerly or self._inflight:
            return False
        if self._polls_to_skip:
            self._polls_to_skip -= 1
            return False
        if empty_reads == _MAX_BUSY_POLLS:
            self._polls_to_skip = _BUSY_POLL_COOLDOWN
        return empty_reads < _MAX_BUSY_POLLS

    def _start_request(
        self, fuse_request_id: int, opcode: int, started: float, work: Coroutine[Any, Any, None]
    ) -> None:
        # Register the request first, because it can finish before `eager.start` returns.
        running = _RunningRequest(started, opcode, None)
        self._inflight[fuse_request_id] = running
        running.runner = eager.start(work) if self._run_eagerly else self._loop.create_task(work)

    def _request(self, fuse_request_id: int) -> Request:
        """Build the `Request` for the header that was read last."""
        uid, gid, pid = _caller(self._header, abi.IN_HEADER_START.size)
        resent = self._is_current_inherited or fuse_request_id & abi.RESEND_BIT != 0
        return Request(fuse_request_id & ~abi.RESEND_BIT, resent, uid, gid, pid)

    def _io_request(self, fuse_request_id: int) -> Request:
        _handle, _offset, _size, write_flags, _lock_owner, flags, _ = abi.IO_IN.unpack_from(
            self._header, abi.IN_HEADER.size
        )
        request = self._request(fuse_request_id)
        request.flags = flags
        request.write_flags = write_flags
        return request

    def _dispatch(self, opcode: int, fuse_request_id: int, ino: int, body: memoryview) -> None:
        """Start or answer a request other than READ and WRITE."""
        handler = self._handlers.get(opcode)
        if handler is not None:
            started = self._now()
            operation = handler(self._ops, self._request(fuse_request_id), ino, body)
            self._start_request(
                fuse_request_id, opcode, started, self._call(operation, fuse_request_id, opcode, ino, started)
            )
        elif opcode == abi.Opcode.INIT:
            self._init(fuse_request_id, body)
        elif opcode == abi.Opcode.INTERRUPT:
            self._interrupt(fuse_request_id, abi.INTERRUPT_IN.unpack_from(body)[0])
        elif opcode == abi.Opcode.FORGET:
            self._ops.forget(ino, abi.FORGET_IN.unpack_from(body)[0])
        elif opcode == abi.Opcode.BATCH_FORGET:
            count, _ = abi.BATCH_FORGET_IN.unpack_from(body)
            for number in range(count):
                at = abi.BATCH_FORGET_IN.size + number * abi.FORGET_ONE.size
                self._ops.forget(*abi.FORGET_ONE.unpack_from(body, at))
        else:
            self._replies.send_error(fuse_request_id, errno.ENOSYS)

    def _init(self, fuse_request_id: int, body: memoryview) -> None:
        try:
            parameters, reply = negotiate(body, self._ops.init_flags)
        except OSError as error:
            self._log.error("rejected the kernel's FUSE INIT request; the mount is unusable", reason=str(error))
            self._replies.send_error(fuse_request_id, errno.EPROTO)
            return
        self.parameters = parameters
        self._keeps_copies = not parameters.supports_resend
        self._replies.send(fuse_request_id, reply)
        if self._on_negotiated is not None:
            self._on_negotiated(parameters)

    def _interrupt(self, fuse_request_id: int, target: int) -> None:
        """Handle an INTERRUPT for the request `target` by scheduling its cancellation, if it is interruptible."""
        entry = self._inflight.get(target)
        if entry is None:
            # The target has not been read yet or was just answered. EAGAIN makes the kernel requeue the interrupt if
            # needed.
            self._replies.send_error(fuse_request_id, errno.EAGAIN)
        elif entry.opcode in INTERRUPTIBLE:
            # A wait for a lock ends at once. Any other request first gets `interrupt_delay` to finish, because most
            # applications do not expect EINTR from it.
            is_lock_wait = entry.opcode == abi.Opcode.SETLKW
            left = 0.0 if is_lock_wait else entry.started + self._ops.interrupt_delay - self._now()
            # Always defer the cancellation: a task that is cancelled before it starts would never send a reply.
            self._loop.call_later(max(0.0, left), self._cancel, target)

    def _cancel(self, fuse_request_id: int) -> None:
        entry = self._inflight.get(fuse_request_id)
        if entry is not None and entry.runner is not None:
            self._interrupted.add(fuse_request_id)
            entry.runner.cancel()

    def _end(self, error: OSError) -> None:
        if self._ended:
            return
        self._ended = True
        self.stop_reading()
        if error.errno != errno.ENODEV:
            self._log.error("cannot read from /dev/fuse; ending the FUSE session", reason=str(error))
        if self._on_end is not None:
            self._on_end()

    # -- Pausing while no buffer is free

    def _pause_reading(self) -> None:
        self._paused = True
        self._loop.remove_reader(self._fd)
        self._pause_number += 1
        if self._pool.extra_slabs < self._ops.max_extra_slabs:
            self._loop.call_later(_STARVED_SECONDS, self._grow_if_starved, self._pause_number)

    def _grow_if_starved(self, pause: int) -> None:
        """Add a request buffer if reading is still paused, and no write has finished since pause number `pause`.

        Blocked writes may hold all buffers for a long time, and would keep all other requests out meanwhile.
        """
        if self._paused and pause == self._pause_number:
            self._pool.grow()
            self._resume_reading()

    def _release(self, lease: BufferLease) -> None:
        lease.release()
        if self._paused:
            self._resume_reading()

    def _resume_reading(self) -> None:
        if self._reading:
            self._paused = False
            self._loop.add_reader(self._fd, self._on_readable)
            if self._inherited.queue:
                self._loop.call_soon(self._continue_inherited)

    # -- Running requests

    def on_fast_done(self, fast_request: _FastRequest, data: Buffer, error: BaseException | None) -> None:
        """Send the kernel the result of a read or write that ran without an asyncio task (the fast path)."""
        # A write has a lease, and a read has none.
        lease = fast_request.lease
        fuse_request_id = fast_request.fuse_request_id
        if lease is not None:
            self._release(lease)
        entry = self._inflight.get(fuse_request_id)
        if entry is None or entry.runner is not fast_request:
            # The request was cancelled in the meantime.
            return
        if error is not None:
            self._handle_failure(fuse_request_id, error)
        elif lease is None:
            self._replies.send(fuse_request_id, data)
        else:
            self._replies.send_write_reply(fuse_request_id, fast_request.length)
        self._finish(fuse_request_id)
        statistics = self.statistics.reads if lease is None else self.statistics.writes
        statistics.record(self._now() - entry.started, fast_request.length if error is None else 0)

    def on_fast_cancelled(self, fast_request: _FastRequest) -> None:
        """Cancel a read or write that runs without an asyncio task. I/O that was already submitted continues.

        The kernel gets EINTR if it has interrupted the request, and otherwise no reply.
        """
        self._handle_failure(fast_request.fuse_request_id, asyncio.CancelledError())
        self._finish(fast_request.fuse_request_id)

    async def _read(
        self, request: Request, fuse_request_id: int, ino: int, handle: int, offset: int, size: int, started: float
    ) -> None:
        transferred = 0
        try:
            data = await self._ops.read(request, ino, handle, offset, size)
            transferred = len(data)
            self._replies.send(fuse_request_id, data)
        except BaseException as error:
            self._handle_failure(fuse_request_id, error)
        finally:
            self._finish(fuse_request_id)
            seconds = self._now() - started
            self.statistics.reads.record(seconds, transferred)
            if (subtree := self._ops.statistics_for(ino)) is not None:
                subtree.reads.record(seconds, transferred)

    async def _write(
        self,
        request: Request,
        fuse_request_id: int,
        ino: int,
        handle: int,
        offset: int,
        lease: BufferLease,
        started: float,
    ) -> None:
        transferred = 0
        try:
            transferred = await self._ops.write(request, ino, handle, offset, lease.data)
            self._replies.send_write_reply(fuse_request_id, transferred)
        except BaseException as error:
            self._handle_failure(fuse_request_id, error)
        finally:
            self._release(lease)
            self._finish(fuse_request_id)
            seconds = self._now() - started
            self.statistics.writes.record(seconds, transferred)
            if (subtree := self._ops.statistics_for(ino)) is not None:
                subtree.writes.record(seconds, transferred)

    async def _call(self, operation: Any, fuse_request_id: int, opcode: int, ino: int, started: float) -> None:
        """Await a request other than READ and WRITE, and send its result, which is an errno or the reply's body."""
        try:
            reply = await operation
            if isinstance(reply, int):
                self._replies.send_error(fuse_request_id, reply)
            else:
                self._replies.send(fuse_request_id, reply)
            # The request may have completed despite an interrupt.
            self._interrupted.discard(fuse_request_id)
        except BaseException as error:
            self._handle_failure(fuse_request_id, error)
        finally:
            self._finish(fuse_request_id)
            seconds = self._now() - started
            self.statistics.others.record(seconds, 0)
            self.statistics.by_opcode[opcode] = self.statistics.by_opcode.get(opcode, 0) + 1
            if (subtree := self._ops.statistics_for(ino)) is not None:
                subtree.others.record(seconds, 0)

    def _finish(self, fuse_request_id: int) -> None:
        del self._inflight[fuse_request_id]
        if self._copies.running:
            self._copies.running.pop(fuse_request_id, None)
        if self._pending_resent:
            self._pending_resent.discard(fuse_request_id)
        if self._drained is not None and not self._inflight and not self._drained.done():
            self._drained.set_result(None)

    def _handle_failure(self, fuse_request_id: int, error: BaseException) -> None:
        """Answer a failed or interrupted request with an error, unless it must be left to the next process."""
        if isinstance(error, asyncio.CancelledError):
            if fuse_request_id not in self._interrupted:
                # The request was abandoned. It stays unanswered, so that the next process receives it again.
                self._copies.withhold(fuse_request_id)
                return
            self._interrupted.discard(fuse_request_id)
            self._replies.send_error(fuse_request_id, errno.EINTR)
            return
        if self.withhold_errors:
            self.withheld += 1
            self._copies.withhold(fuse_request_id)
            return
        number = errno_for(error)
        if number not in self._ops.expected_errnos:
            self.statistics.errors += 1
            reason = f"{type(error).__name__}: {error}"
            self._log.warning(
                "FUSE request failed; returning an error to the application",
                errno=errno.errorcode.get(number, number),
                reason=reason,
            )
        self._replies.send_error(fuse_request_id, number)

    # -- Taking over

    def _request_resend(self) -> None:
        """Ask the kernel to resend the unanswered requests, or, if it cannot, arrange for them to be failed."""
        if self.parameters is not None and not self.parameters.supports_resend:
            self._must_fail_lost = True
            return
        try:
            os.write(self._fd, abi.OUT_HEADER.pack(abi.OUT_HEADER.size, abi.Notify.RESEND, 0))
        except OSError as error:
            self._log.warning(
                "the kernel refused to resend unanswered FUSE requests",
                reason=str(error),
                hint="Use Linux 6.9 or newer",
            )

    @property
    def is_takeover_complete(self) -> bool:
        """Whether all requests that a previous process left unanswered have been answered.

        They all arrive before the first new request, so this is false until one has arrived. While it is false, a mount
        may repeat commands of that process, and the metaservers must keep their replies.
        """
        return self._seen_new_request and not self._pending_resent

    def _on_first_new_request(self, fuse_request_id: int) -> None:
        self._seen_new_request = True
        self._pending_resent = set(self._inflight)
        if self._must_fail_lost:
            known = {*self._inflight, *self._copies.withheld}
            self.statistics.errors += fail_lost_requests(self._fd, fuse_request_id, self._earlier_long_running, known)

    def _continue_inherited(self) -> None:
        """Start more inherited requests. They do not make the descriptor readable, so nothing else would."""
        if self._reading and self._inherited.queue:
            self._on_readable()

    def _copy_request(self, fuse_request_id: int, length: int, opcode: int, space: memoryview) -> None:
        self._copies.add(fuse_request_id, self._header, space, length, is_write=opcode == _WRITE)
        # `on_long_running` overwrites the list of the previous process. That list is needed until its lost requests
        # have been failed, which happens at the first new request.
        if self._seen_new_request:
            self._copies.report_long_running(fuse_request_id)
