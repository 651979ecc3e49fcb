"""Serve one FUSE connection on the event loop: read requests, run them and write the replies.

The file descriptor can outlive this process, and the process that reads from it is responsible for the replies. To take
a connection over, a process asks the kernel to resend the requests that were read but never answered (RESEND). To hand
one over, it stops reading and finishes the requests in flight. Each reply is a single system call, so a crash never
leaves a partial reply.

Kernels before Linux 6.9 cannot resend. On those, the session remembers each request until it is answered, so that a
process that exits in an orderly way can pass the rest to its successor (`give_up_unanswered`, `start`). The kernel
accepts a reply from any process that has the descriptor. After a crash, the successor fails the lost requests. It tries
all recent request IDs, and the older ones that its predecessor has reported (`on_long_running`).

Start reading at `_read_requests`. A read or write takes the *fast path* if the file system accepts it there, and then
completes through a callback. Every other request runs as a coroutine. Two terms concern old kernels only: a request
is *kept* while this process holds a copy of it, and *inherited* if it came from the previous process's copies. On any
kernel, a request is *withheld* if it is deliberately left unanswered for the next process.

A coroutine runs *eagerly* if it starts at once and gets a task only when it has to wait. A write's payload stays in the
buffer into which it was read, which is *leased* until the write ends, and reading pauses while no buffer is free.
"""

from __future__ import annotations

import asyncio
import errno
import mmap
import os
from collections import deque
from collections.abc import Callable, Coroutine
from itertools import chain
from typing import Any, Final

from curve_storage.aio import eager
from curve_storage.clock import Clock
from curve_storage.fuse import abi
from curve_storage.fuse.buffers import BufferLease, SlabPool
from curve_storage.fuse.dispatch import HANDLERS, INTERRUPTIBLE, errno_for
from curve_storage.fuse.handshake import MAX_WRITE, SessionParameters, negotiate
from curve_storage.fuse.ops import Buffer, Operations
from curve_storage.fuse.request import Request
from curve_storage.fuse.statistics import SessionStatistics
from curve_storage.telemetry import logs

_READ: Final = int(abi.Opcode.READ)
_WRITE: Final = int(abi.Opcode.WRITE)
_OUT_OF_ORDER: Final = {int(abi.Opcode.FORGET), int(abi.Opcode.BATCH_FORGET), int(abi.Opcode.INTERRUPT)}
"""Requests whose IDs and order of arrival say nothing about the progress of ordinary requests."""
# How many of the most recent requests are checked for having been lost with a previous process. Request IDs increase by
# two, so the window spans twice as many IDs.
_LOST_REQUEST_WINDOW: Final = 1 << 17
# A request is long-running when the IDs have advanced by this much, a quarter of the window's span. The session
# checks that at the same interval, so it reports each request before it has passed half of the window.
_LONG_RUNNING_IDS: Final = _LOST_REQUEST_WINDOW // 2
# How many requests are read before other work on the event loop gets to run.
_MAX_BATCH: Final = 32
# How many empty reads are tried before the session goes back to waiting on the event loop.
_MAX_BUSY_POLLS: Final = 60
# How many times busy polling is skipped after it found no request.
_BUSY_POLL_COOLDOWN: Final = 2
_OUT_HEADER_SIZE: Final = 16
_WRITE_REPLY_SIZE: Final = 24
_IN_HEADER_SIZE: Final = 40
"""The sizes of `abi.OUT_HEADER`, `abi.WRITE_REPLY` and `abi.IN_HEADER`, as literals, which compiled code inlines."""
_in_header: Final = abi.IN_HEADER_START.unpack_from
_caller: Final = abi.IN_HEADER_CALLER.unpack_from
_io_in: Final = abi.IO_IN_START.unpack_from
_out_header: Final = abi.OUT_HEADER.pack
_write_reply: Final = abi.WRITE_REPLY.pack

_STARVED_SECONDS: Final = 0.25
"""How long reading stays paused for lack of request buffers before one is added."""
DEFAULT_SLABS: Final = 8
"""Enough for 16 writes of 1 MiB in flight, or about 2,000 of 4 KiB. Every data process locks this memory."""


def _id_of(request: bytes) -> int:
    _length, _opcode, fuse_request_id, _ino = _in_header(request)
    return int(fuse_request_id)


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
        on_long_running: Called with the IDs of all requests that many later ones have overtaken, such as waits for a
            lock, if the kernel cannot resend. The last list must survive a crash, for the successor's `start`.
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
        # If set, failed requests are left unanswered, so that the kernel resends them to the next process.
        self.withhold_errors = False
        self.withheld = 0
        """The number of failed requests that were left unanswered. Abandoned requests are not counted."""
        self._fd = descriptor
        # This becomes invalid when the unanswered requests are given up, because only the successor may answer them.
        self._reply_fd = descriptor
        self._keeps_requests = parameters is not None and not parameters.supports_resend
        self._kept: dict[int, tuple[bytes, Buffer]] = {}
        """The two parts of each request in progress as they were read. Filled only if the kernel cannot resend."""
        self._kept_withheld: dict[int, bytes] = {}
        """Copies of the kept requests that have ended without a reply."""
        self._inherited: deque[bytes] = deque()
        """The requests from the previous process that have not been started yet. They precede the kernel's queue."""
        # Whether the request that was read last came from the previous process.
        self._is_inherited = False
        self._ops = ops
        self._handlers = {**HANDLERS, **ops.handlers}
        # The opcodes of the requests that can remain in progress, and so must be kept. All others are answered or
        # dropped as soon as they are read.
        self._answered_later = {_READ, _WRITE, *self._handlers}
        self._now = clock.monotonic
        self._on_negotiated = on_negotiated
        self._on_end = on_end
        self._on_long_running = on_long_running
        self._next_long_running_check = 0
        self._earlier_long_running: list[int] = []
        self._pool = SlabPool(max(MAX_WRITE, abi.MIN_READ_BUFFER), slabs)
        self._header = bytearray(abi.HEADERS_SIZE)
        self._inflight: dict[int, _RunningRequest] = {}
        """The requests in progress, by ID, with the oldest first."""
        self._run_eagerly = ops.run_eagerly
        # How often reading has paused for lack of buffers. It tells `_grow_if_starved` whether the pause is the same.
        self._pauses = 0
        self._polls_to_skip = 0
        # Whether several requests were in progress when the last batch had been read.
        self._is_concurrent = False
        # The requests that are being cancelled because of an INTERRUPT, and must be answered with EINTR.
        self._interrupted: set[int] = set()
        # The requests of a previous process that were still running when the first new one arrived.
        self._pending_resent: set[int] = set()
        # Whether a request has arrived that was not resent.
        self._seen_new_request = False
        self._idle: asyncio.Future[None] | None = None
        self._reading = False
        self._paused = False
        self._ended = False
        # Whether to fail the requests that a previous process lost, as soon as the next request ID is known.
        self._must_fail_lost = False
        self._loop = asyncio.get_running_loop()
        self._log = logs.get("fuse")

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
            # Keep the order in which the kernel sent them.
            self._inherited.extend(each for each in sorted(inherited, key=_id_of) if self._is_awaited(_id_of(each)))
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
            self._idle = self._loop.create_future()
            await asyncio.wait([self._idle], timeout=timeout)
            self._idle = None
        return len(self._inflight)

    def abandon(self) -> None:
        """Cancel the requests in flight without answering them, so that the next process receives them again."""
        self.withhold_errors = True
        for running in list(self._inflight.values()):
            task = running.runner
            if task is not None:
                task.cancel()

    def give_up_unanswered(self) -> list[bytes]:
        """Stop replying, and return the unanswered requests that the kernel cannot resend, for the next process.

        Call `stop_reading` first. The result is empty on Linux 6.9 and later, and on every call after the first.
        """
        if not self._keeps_requests:
            return []
        self._keeps_requests = False
        self._reply_fd = -1
        for fuse_request_id in list(self._kept):
            self._keep_withheld(fuse_request_id)
        return [*self._kept_withheld.values(), *self._inherited]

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
        self._invalidate(inode, -1)

    def invalidate_pages(self, inode: int) -> None:
        """Invalidate the kernel's cached attributes and data of an inode.

        Call this only from another thread: it blocks on reads and writes that the event loop has to answer.
        """
        self._invalidate(inode, 0)

    def extend_size(self, inode: int, size: int) -> None:
        """Raise the file size that the kernel has cached to at least `size` bytes, without changing any page.

        The kernel discards a reply with attributes if the inode was invalidated while the request was in progress, and
        then goes on with the old size. FUSE_NOTIFY_STORE sets the size unconditionally, before it copies its data into
        the page cache. The one byte that is passed here is unreadable, so the copy fails with EFAULT and cannot
        overwrite a concurrent write. Call it only from another thread, because it locks the last page.
        """
        body = abi.NOTIFY_STORE.pack(inode, size - 1, 1, 0)
        head = _out_header(abi.OUT_HEADER.size + len(body) + 1, abi.Notify.STORE, 0)
        with mmap.mmap(-1, 1, prot=0) as unreadable:
            try:
                os.writev(self._fd, (head, body, unreadable))
            except OSError as error:
                if error.errno not in (errno.EFAULT, errno.ENOENT):
                    raise

    def expire_names(self, names: list[tuple[int, bytes]]) -> None:
        """Make the kernel look up these (parent inode, name) entries again before it uses them.

        The kernel must have granted HAS_EXPIRE_ONLY. Call this only from another thread: it waits for directory locks,
        whose holders wait for replies.
        """
        for parent, name in names:
            body = abi.EXPIRE_ENTRY.pack(parent, len(name), abi.EXPIRE_ONLY) + name + b"\0"
            head = _out_header(abi.OUT_HEADER.size + len(body), abi.Notify.INVAL_ENTRY, 0)
            try:
                os.writev(self._fd, (head, body))
            # The kernel has already dropped the name.
            except FileNotFoundError:
                continue

    @property
    def is_takeover_complete(self) -> bool:
        """Whether all requests that a previous process left unanswered have been answered.

        The kernel resends those first, so the set is complete once a new request arrives. Until then a mount may repeat
        commands of that process, and the metaservers must keep their replies.
        """
        return self._seen_new_request and not self._pending_resent

    def _invalidate(self, inode: int, offset: int) -> None:
        """Invalidate an inode's attributes, and its pages from `offset` on. A negative offset leaves all pages."""
        body = abi.NOTIFY_INVAL_INODE.pack(inode, offset, 0)
        head = _out_header(abi.OUT_HEADER.size + len(body), abi.Notify.INVAL_INODE, 0)
        try:
            os.writev(self._fd, (head, body))
        # The inode is not in the kernel's cache.
        except FileNotFoundError:
            return

    # -- Reading requests

    def _on_readable(self) -> None:
        self._read_requests()
        self._is_concurrent = len(self._inflight) > 1
        # The fast path only queues reads and writes, so that those of one batch are sent together.
        self._ops.submit()
        if self._inherited and not self._paused:
            self._loop.call_soon(self._continue_inherited)

    def _continue_inherited(self) -> None:
        """Start more inherited requests. They do not make the descriptor readable, so nothing else would."""
        if self._reading and self._inherited:
            self._on_readable()

    def _read_inherited(self, space: memoryview) -> None:
        """Fill the buffers with the next inherited request, as a read from the kernel would."""
        request = self._inherited.popleft()
        size = len(self._header)
        head = request[:size]
        rest = request[size:]
        self._header[: len(head)] = head
        space[: len(rest)] = rest

    def _is_awaited(self, fuse_request_id: int) -> bool:
        """Return whether the kernel still waits for the reply to a request that an earlier process has read.

        Running a request that was already answered could undo a later write. FUSE has no query for this, so the test is
        an EAGAIN reply to an INTERRUPT for the request, which leaves the request itself unanswered. The results are:

        - ENOENT: the kernel does not know the request, so it is not awaited.
        - EINVAL: the request is awaited, and was not interrupted.
        - Success: it is awaited and was interrupted. The kernel sends the INTERRUPT again, which this process needs.
        """
        try:
            os.write(self._fd, _out_header(_OUT_HEADER_SIZE, -errno.EAGAIN, fuse_request_id | abi.INTERRUPT_BIT))
        except OSError as error:
            return error.errno == errno.EINVAL
        return True

    def _grow_if_starved(self, pause: int) -> None:
        """Add a request buffer if reading is still paused, and no write has finished since pause number `pause`.

        Blocked writes may hold all buffers for a long time, and would keep all other requests out meanwhile.
        """
        if self._paused and pause == self._pauses:
            self._pool.grow()
            self._resume_reading()

    def _read_requests(self) -> None:
        """Read and start up to one batch of requests. Pause reading if no buffer is free."""
        header = self._header
        pool = self._pool
        read = os.readv
        now = self._now
        inflight = self._inflight
        ops = self._ops
        # `taken` counts the requests of this batch, and `tries` the empty reads since the last one.
        taken = tries = 0
        while taken < _MAX_BATCH:
            space = pool.next_buffer()
            if space is None:
                self._paused = True
                self._loop.remove_reader(self._fd)
                self._pauses += 1
                if pool.extra_slabs < ops.max_extra_slabs:
                    self._loop.call_later(_STARVED_SECONDS, self._grow_if_starved, self._pauses)
                return
            self._is_inherited = is_inherited = bool(self._inherited)
            try:
                if is_inherited:
                    self._read_inherited(space)
                else:
                    read(self._fd, (header, space))
            except BlockingIOError:
                if not self._should_poll_again(tries):
                    return
                tries += 1
                continue
            except OSError as error:
                # ENOENT means that the request was aborted while the kernel was copying it.
                if error.errno in (errno.EINTR, errno.ENOENT):
                    continue
                self._end(error)
                return
            taken += 1
            tries = 0
            fields: tuple[int, int, int, int] = _in_header(header)
            length, opcode, fuse_request_id, ino = fields
            if is_inherited or fuse_request_id & abi.RESEND_BIT:
                self.statistics.resent += 1
            elif not self._seen_new_request and opcode not in _OUT_OF_ORDER:
                # The kernel resends old requests first, so all that it will resend have now been read.
                self._seen_new_request = True
                self._pending_resent = set(inflight)
                if self._must_fail_lost:
                    self._fail_lost(fuse_request_id)
            if self._keeps_requests and opcode in self._answered_later:
                self._keep(fuse_request_id, length, opcode, space)
            if opcode == _READ:
                handle, offset, size = _io_in(header, _IN_HEADER_SIZE)
                started = now()
                fast_request = _FastRequest(self, fuse_request_id, size, None)
                if ops.start_read(ino, handle, offset, size, fast_request.done):
                    inflight[fuse_request_id] = _RunningRequest(started, opcode, fast_request)
                    if self._is_alone():
                        return
                else:
                    request = self._io_request(fuse_request_id)
                    work = self._read(request, fuse_request_id, ino, handle, offset, size, started)
                    self._start_request(fuse_request_id, opcode, started, work)
            elif opcode == _WRITE:
                handle, offset, size = _io_in(header, _IN_HEADER_SIZE)
                started = now()
                lease = pool.take(size)
                fast_request = _FastRequest(self, fuse_request_id, size, lease)
                if ops.start_write(ino, handle, offset, lease.data, fast_request.done):
                    inflight[fuse_request_id] = _RunningRequest(started, opcode, fast_request)
                    if self._is_alone():
                        return
                else:
                    request = self._io_request(fuse_request_id)
                    work = self._write(request, fuse_request_id, ino, handle, offset, lease, started)
                    self._start_request(fuse_request_id, opcode, started, work)
            else:
                # The body starts in the header buffer and, if it is long, continues in the data buffer.
                inside = length - len(header)
                body = bytes(header[_IN_HEADER_SIZE:length]) + (bytes(space[:inside]) if inside > 0 else b"")
                self._dispatch(opcode, fuse_request_id, ino, memoryview(body))
            if not self._reading:
                return

    def _is_alone(self) -> bool:
        """Return whether requests arrive one at a time, so that another read would only delay the one just started.

        If more are waiting after all, the event loop reports that in its next iteration.
        """
        return len(self._inflight) == 1 and not self._is_concurrent

    def _keep(self, fuse_request_id: int, length: int, opcode: int, space: memoryview) -> None:
        """Remember the request that was read last. A write's payload needs no copy, because its buffer is leased."""
        rest = space[: max(0, length - len(self._header))]
        self._kept[fuse_request_id] = (bytes(self._header[:length]), rest if opcode == _WRITE else bytes(rest))
        # A report replaces that of the previous process, which `_fail_lost` needs until the first new request arrives.
        if fuse_request_id >= self._next_long_running_check and self._seen_new_request:
            self._report_long_running(fuse_request_id)

    def _report_long_running(self, newest_id: int) -> None:
        self._next_long_running_check = newest_id + _LONG_RUNNING_IDS
        found = [each for each in [*self._kept, *self._kept_withheld] if each < newest_id - _LONG_RUNNING_IDS]
        if found and self._on_long_running is not None:
            self._on_long_running(found)

    def _keep_withheld(self, fuse_request_id: int) -> None:
        """Copy a request that this process will not answer, before its buffer is reused."""
        kept = self._kept.pop(fuse_request_id, None)
        if kept is not None:
            head, rest = kept
            self._kept_withheld[fuse_request_id] = head + bytes(rest)

    def _should_poll_again(self, tries: int) -> bool:
        """Return whether to retry an empty read immediately instead of waiting on the event loop.

        A program that has just received a reply usually sends its next request within microseconds, and a wake-up takes
        longer than serving a small request. After polling has failed, it is skipped for a while.
        """
        if not self._run_eagerly or self._inflight:
            return False
        if self._polls_to_skip:
            self._polls_to_skip -= 1
            return False
        if tries == _MAX_BUSY_POLLS:
            self._polls_to_skip = _BUSY_POLL_COOLDOWN
        return tries < _MAX_BUSY_POLLS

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
        resent = self._is_inherited or fuse_request_id & abi.RESEND_BIT != 0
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
            self._send_error(fuse_request_id, errno.ENOSYS)

    def _init(self, fuse_request_id: int, body: memoryview) -> None:
        try:
            parameters, reply = negotiate(body, self._ops.init_flags)
        except OSError as error:
            self._log.error("rejected the kernel's FUSE INIT request; the mount is unusable", reason=str(error))
            self._send_error(fuse_request_id, errno.EPROTO)
            return
        self.parameters = parameters
        self._keeps_requests = not parameters.supports_resend
        self._send(fuse_request_id, reply)
        if self._on_negotiated is not None:
            self._on_negotiated(parameters)

    def _interrupt(self, fuse_request_id: int, target: int) -> None:
        """Handle an INTERRUPT for the request `target` by scheduling its cancellation, if it is interruptible."""
        entry = self._inflight.get(target)
        if entry is None:
            # The target has not been read yet or was just answered. EAGAIN makes the kernel requeue the interrupt if
            # needed.
            self._send_error(fuse_request_id, errno.EAGAIN)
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

    # -- Running requests

    def on_fast_done(self, fast_request: _FastRequest, data: Buffer, error: BaseException | None) -> None:
        """Send the kernel the result of a read or write that ran without an asyncio task (the fast path)."""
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
            self._send(fuse_request_id, data)
        else:
            self._send_write_reply(fuse_request_id, fast_request.length)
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
        done = 0
        try:
            data = await self._ops.read(request, ino, handle, offset, size)
            done = len(data)
            self._send(fuse_request_id, data)
        except BaseException as error:
            self._handle_failure(fuse_request_id, error)
        finally:
            self._finish(fuse_request_id)
            seconds = self._now() - started
            self.statistics.reads.record(seconds, done)
            if (subtree := self._ops.statistics_for(ino)) is not None:
                subtree.reads.record(seconds, done)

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
        done = 0
        try:
            done = await self._ops.write(request, ino, handle, offset, lease.data)
            self._send_write_reply(fuse_request_id, done)
        except BaseException as error:
            self._handle_failure(fuse_request_id, error)
        finally:
            self._release(lease)
            self._finish(fuse_request_id)
            seconds = self._now() - started
            self.statistics.writes.record(seconds, done)
            if (subtree := self._ops.statistics_for(ino)) is not None:
                subtree.writes.record(seconds, done)

    def _release(self, lease: BufferLease) -> None:
        lease.release()
        if self._paused:
            self._resume_reading()

    def _resume_reading(self) -> None:
        if self._reading:
            self._paused = False
            self._loop.add_reader(self._fd, self._on_readable)
            if self._inherited:
                self._loop.call_soon(self._continue_inherited)

    async def _call(self, operation: Any, fuse_request_id: int, opcode: int, ino: int, started: float) -> None:
        try:
            reply = await operation
            if isinstance(reply, int):
                self._send_error(fuse_request_id, reply)
            else:
                self._send(fuse_request_id, reply)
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
        if self._kept:
            self._kept.pop(fuse_request_id, None)
        if self._pending_resent:
            self._pending_resent.discard(fuse_request_id)
        if self._idle is not None and not self._inflight and not self._idle.done():
            self._idle.set_result(None)

    def _handle_failure(self, fuse_request_id: int, error: BaseException) -> None:
        """Answer a failed or interrupted request with an error, unless it must be left to the next process."""
        if isinstance(error, asyncio.CancelledError):
            if fuse_request_id not in self._interrupted:
                # The request was abandoned. It stays unanswered, so that the next process receives it again.
                self._keep_withheld(fuse_request_id)
                return
            self._interrupted.discard(fuse_request_id)
            self._send_error(fuse_request_id, errno.EINTR)
            return
        if self.withhold_errors:
            self.withheld += 1
            self._keep_withheld(fuse_request_id)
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
        self._send_error(fuse_request_id, number)

    # -- Sending replies

    def _send(self, fuse_request_id: int, body: bytes | bytearray | memoryview) -> None:
        try:
            os.writev(self._reply_fd, (_out_header(_OUT_HEADER_SIZE + len(body), 0, fuse_request_id), body))
        except OSError as error:
            self._on_reply_rejected(error)

    def _send_write_reply(self, fuse_request_id: int, size: int) -> None:
        try:
            os.write(self._reply_fd, _write_reply(_WRITE_REPLY_SIZE, 0, fuse_request_id, size, 0))
        except OSError as error:
            self._on_reply_rejected(error)

    def _send_error(self, fuse_request_id: int, number: int) -> None:
        try:
            os.write(self._reply_fd, _out_header(_OUT_HEADER_SIZE, -number, fuse_request_id))
        except OSError as error:
            self._on_reply_rejected(error)

    def _on_reply_rejected(self, error: OSError) -> None:
        # ENOENT means that the request was aborted, and ENODEV that the file system was unmounted. Neither needs any
        # action.
        if self._reply_fd >= 0 and error.errno not in (errno.ENOENT, errno.ENODEV):
            self._log.error("the kernel rejected a FUSE reply", reason=str(error))

    def _request_resend(self) -> None:
        """Ask the kernel to resend the unanswered requests, or, if it cannot, arrange for them to be failed."""
        if self.parameters is not None and not self.parameters.supports_resend:
            self._must_fail_lost = True
            return
        try:
            os.write(self._fd, _out_header(_OUT_HEADER_SIZE, abi.Notify.RESEND, 0))
        except OSError as error:
            self._log.warning(
                "the kernel refused to resend unanswered FUSE requests",
                reason=str(error),
                hint="Use Linux 6.9 or newer",
            )

    def _fail_lost(self, next_request_id: int) -> None:
        """Reply with EIO to the requests that a previous process read, but neither answered nor passed on.

        This is the fallback for kernels without RESEND. Request IDs increase by two and are read in order, so all lost
        requests have IDs below that of the next one. The kernel harmlessly rejects replies to IDs that it is not
        waiting for.
        """
        failed = 0
        window_start = max(0, next_request_id - 2 * _LOST_REQUEST_WINDOW)
        # The window covers the last _LOST_REQUEST_WINDOW requests. An older one is known only if it was reported.
        older = [each for each in self._earlier_long_running if 0 < each <= window_start]
        for fuse_request_id in chain(older, range(next_request_id - 2, window_start, -2)):
            if fuse_request_id in self._inflight or fuse_request_id in self._kept_withheld:
                continue
            try:
                os.write(self._fd, _out_header(_OUT_HEADER_SIZE, -errno.EIO, fuse_request_id))
                failed += 1
            except OSError:
                continue
        self.statistics.errors += failed
        if failed:
            self._log.error(
                "returned EIO for FUSE requests that were lost with the previous process",
                requests=failed,
                hint="Use Linux 6.9 or newer, which resends them",
            )

    def _end(self, error: OSError) -> None:
        if self._ended:
            return
        self._ended = True
        self.stop_reading()
        if error.errno != errno.ENODEV:
            self._log.error("cannot read from /dev/fuse; ending the FUSE session", reason=str(error))
        if self._on_end is not None:
            self._on_end()
