"""One FUSE connection served on the event loop: requests are read, run as tasks, answered on the same descriptor.

The descriptor outlives the process: whoever holds it owes the answers. A process takes over a connection by asking
the kernel to repeat what was read but never answered (RESEND); it hands one over by reading no more and
answering what it has. Replies are single system calls, so a request is answered whole or not at all.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Coroutine
from typing import Any, Final

from curve_storage.aio import eager
from curve_storage.clock import Clock
from curve_storage.fuse import abi
from curve_storage.fuse.buffers import Lease, SlabPool
from curve_storage.fuse.dispatch import HANDLERS, INTERRUPTIBLE, error_number
from curve_storage.fuse.handshake import MAX_WRITE, SessionFacts, negotiate
from curve_storage.fuse.ops import Buffer, Operations
from curve_storage.fuse.request import Request
from curve_storage.fuse.statistics import Statistics
from curve_storage.telemetry import logs

_READ: Final = int(abi.Opcode.READ)
_WRITE: Final = int(abi.Opcode.WRITE)
_OUT_OF_ORDER: Final = {int(abi.Opcode.FORGET), int(abi.Opcode.BATCH_FORGET), int(abi.Opcode.INTERRUPT)}
_LOST_WINDOW: Final = 1 << 17  # how many numbers back a lost request is looked for
_BATCH: Final = 32  # requests read before other work of the loop gets its turn
_LINGER: Final = 20  # reads that find nothing, before the loop goes to sleep
_IMPATIENT: Final = 16  # times that it does so at once, after that was in vain
_in_header: Final = abi.IN_HEADER_START.unpack_from
_caller: Final = abi.IN_HEADER_CALLER.unpack_from
_io_in: Final = abi.IO_IN_START.unpack_from
_out_header: Final = abi.OUT_HEADER.pack
_write_reply: Final = abi.WRITE_REPLY.pack

DEFAULT_SLABS: Final = 24


class _Small:
    """A read or write without a task. lease: the data of a write, until it is done."""

    __slots__ = ("lease", "length", "session", "unique")

    def __init__(self, session: Session, unique: int, length: int, lease: Lease | None) -> None:
        self.session = session
        self.unique = unique
        self.length = length
        self.lease = lease

    def done(self, data: Buffer, error: BaseException | None) -> None:
        self.session.small_done(self, data, error)

    def cancel(self) -> None:
        self.session.small_cancelled(self)


class Session:
    """descriptor: of /dev/fuse, mounted, non-blocking; stays the caller's to close.

    facts: None until INIT was negotiated; on_facts is called when it is. on_end is called once when the kernel has
    ended the connection (unmounted or aborted). slabs: buffers of 2 MiB; when all are full the kernel keeps its
    requests until one is free.
    """

    def __init__(
        self,
        descriptor: int,
        ops: Operations,
        *,
        clock: Clock,
        facts: SessionFacts | None = None,
        on_facts: Callable[[SessionFacts], None] | None = None,
        on_end: Callable[[], None] | None = None,
        slabs: int = DEFAULT_SLABS,
    ) -> None:
        self.facts = facts
        self.statistics = Statistics()
        self.withhold_errors = False  # leave failing requests unanswered: a successor will get them again
        self.withheld = 0
        self._fd = descriptor
        self._ops = ops
        self._handlers = {**HANDLERS, **ops.handlers}
        self._now = clock.monotonic
        self._on_facts = on_facts
        self._on_end = on_end
        self._pool = SlabPool(max(MAX_WRITE, abi.MIN_READ_BUFFER), slabs)
        self._header = bytearray(abi.HEADERS_SIZE)
        self._inflight: dict[int, tuple[float, int, asyncio.Task[None] | _Small | None]] = {}
        """None: an errand that runs just now."""
        self._errands = ops.errands
        self._impatient = 0
        self._interrupted: set[int] = set()
        self._repeats: set[int] = set()
        self._fresh = False  # a request has come that is no repeat
        self._idle: asyncio.Future[None] | None = None
        self._reading = False
        self._paused = False
        self._ended = False
        self._lost_before_next = False  # fail what a predecessor left, once the next request's number is known
        self._loop = asyncio.get_running_loop()
        self._log = logs.get("fuse")

    # -- life

    def start(self, *, takeover: bool = False) -> None:
        """Begin to read. takeover: the descriptor was another process's; ask for what that one left unanswered."""
        if takeover:
            self._ask_resend()
        self._reading = True
        self._loop.add_reader(self._fd, self._readable)

    def stop_reading(self) -> None:
        """Take no more requests; what is in hand goes on."""
        self._reading = False
        self._paused = False
        self._loop.remove_reader(self._fd)

    async def drain(self, timeout: float) -> int:
        """Wait until everything in hand is answered; the number of requests that are not after `timeout` seconds."""
        if self._inflight:
            self._idle = self._loop.create_future()
            await asyncio.wait([self._idle], timeout=timeout)
            self._idle = None
        return len(self._inflight)

    def abandon(self) -> None:
        """Stop working on what is in hand without answering it."""
        self.withhold_errors = True
        for _, _, task in list(self._inflight.values()):
            if task is not None:
                task.cancel()

    @property
    def inflight(self) -> int:
        return len(self._inflight)

    def oldest(self) -> float:
        """Age in seconds of the oldest request in hand; 0 without any."""
        for started, _, _ in self._inflight.values():
            return self._now() - started
        return 0.0

    def invalidate_attributes(self, inode: int) -> None:
        """The kernel asks again for size and the rest; cached data stays. Raises OSError."""
        self._invalidate(inode, -1)

    def invalidate_pages(self, inode: int) -> None:
        """The data go, too. Only from another thread: it waits for reads and writes that this one has to answer."""
        self._invalidate(inode, 0)

    def expire_names(self, names: list[tuple[int, bytes]]) -> None:
        """Make the kernel look these names up again. Each is a directory and a name in it. Needs HAS_EXPIRE_ONLY.

        Call it only from another thread: it waits for directory locks, whose holders wait for replies.
        """
        for parent, name in names:
            body = abi.EXPIRE_ENTRY.pack(parent, len(name), abi.EXPIRE_ONLY) + name + b"\0"
            head = _out_header(abi.OUT_HEADER.size + len(body), abi.Notify.INVAL_ENTRY, 0)
            try:
                os.writev(self._fd, (head, body))
            except FileNotFoundError:  # the kernel has already dropped the name
                continue

    @property
    def settled(self) -> bool:
        """Nothing that a process before this one has read is unanswered: the kernel repeats those first."""
        return self._fresh and not self._repeats

    def _invalidate(self, inode: int, offset: int) -> None:
        body = abi.NOTIFY_INVAL_INODE.pack(inode, offset, 0)
        head = _out_header(abi.OUT_HEADER.size + len(body), abi.Notify.INVAL_INODE, 0)
        try:
            os.writev(self._fd, (head, body))
        except FileNotFoundError:  # the kernel has no such inode in its cache
            pass

    # -- reading

    def _readable(self) -> None:
        self._take_requests()
        self._ops.push()

    def _take_requests(self) -> None:
        header, pool, read = self._header, self._pool, os.readv
        now, inflight, ops = self._now, self._inflight, self._ops
        taken = tries = 0
        while taken < _BATCH:
            space = pool.space()
            if space is None:
                self._paused = True
                self._loop.remove_reader(self._fd)
                return
            try:
                read(self._fd, (header, space))
            except BlockingIOError:
                if not self._lingers(tries):
                    return
                tries += 1
                continue
            except OSError as error:
                if error.errno in (errno.EINTR, errno.ENOENT):  # ENOENT: given up while it was being copied to us
                    continue
                self._end(error)
                return
            taken, tries = taken + 1, 0
            length, opcode, unique, node = _in_header(header)
            if self._lost_before_next and opcode not in _OUT_OF_ORDER:
                self._lost_before_next = False
                self._fail_lost(unique)
            if unique & abi.RESEND_BIT:
                self.statistics.resent += 1
            elif not self._fresh and opcode not in _OUT_OF_ORDER:
                self._fresh = True
                self._repeats = {number for number in inflight if number & abi.RESEND_BIT}
            if opcode == _READ:
                handle, offset, size = _io_in(header, 40)
                started = now()
                small = _Small(self, unique, size, None)
                if ops.start_read(node, handle, offset, size, small.done):
                    inflight[unique] = (started, opcode, small)
                else:
                    request = self._io_request(unique)
                    work = self._read(request, unique, node, handle, offset, size, started)
                    self._begin(unique, opcode, started, work)
            elif opcode == _WRITE:
                handle, offset, size = _io_in(header, 40)
                started = now()
                lease = pool.take(size)
                small = _Small(self, unique, size, lease)
                if ops.start_write(node, handle, offset, lease.data, small.done):
                    inflight[unique] = (started, opcode, small)
                else:
                    request = self._io_request(unique)
                    work = self._write(request, unique, node, handle, offset, lease, started)
                    self._begin(unique, opcode, started, work)
            else:
                inside = length - len(header)
                body = bytes(header[40:length]) + (bytes(space[:inside]) if inside > 0 else b"")
                self._other(opcode, unique, node, memoryview(body))
            if not self._reading:
                return

    def _lingers(self, tries: int) -> bool:
        """Whether to read again at once. A program that has been answered mostly asks again within microseconds, and
        to be woken for that takes longer than a small request. Where it does not, that is tried only now and then."""
        if not self._errands or self._inflight:
            return False
        if self._impatient:
            self._impatient -= 1
            return False
        if tries == _LINGER:
            self._impatient = _IMPATIENT
        return tries < _LINGER

    def _begin(self, unique: int, opcode: int, started: float, work: Coroutine[Any, Any, None]) -> None:
        self._inflight[unique] = (started, opcode, None)
        task = eager.begin(work) if self._errands else self._loop.create_task(work)
        if task is not None:
            self._inflight[unique] = (started, opcode, task)

    def _request(self, unique: int) -> Request:
        """Of the request whose header was read last."""
        uid, gid, pid = _caller(self._header, abi.IN_HEADER_START.size)
        return Request(unique & ~abi.RESEND_BIT, unique & abi.RESEND_BIT != 0, uid, gid, pid)

    def _io_request(self, unique: int) -> Request:
        fields = abi.IO_IN.unpack_from(self._header, abi.IN_HEADER.size)
        request = self._request(unique)
        request.flags, request.write_flags = fields[5], fields[3]
        return request

    def _other(self, opcode: int, unique: int, node: int, body: memoryview) -> None:
        handler = self._handlers.get(opcode)
        if handler is not None:
            started = self._now()
            operation = handler(self._ops, self._request(unique), node, body)
            self._begin(unique, opcode, started, self._call(operation, unique, started))
        elif opcode == abi.Opcode.INIT:
            self._init(unique, body)
        elif opcode == abi.Opcode.INTERRUPT:
            self._interrupt(unique, abi.INTERRUPT_IN.unpack_from(body)[0])
        elif opcode == abi.Opcode.FORGET:
            self._ops.forget(node, abi.FORGET_IN.unpack_from(body)[0])
        elif opcode == abi.Opcode.BATCH_FORGET:
            count, _ = abi.BATCH_FORGET_IN.unpack_from(body)
            for number in range(count):
                at = abi.BATCH_FORGET_IN.size + number * abi.FORGET_ONE.size
                self._ops.forget(*abi.FORGET_ONE.unpack_from(body, at))
        else:
            self._send_error(unique, errno.ENOSYS)

    def _init(self, unique: int, body: memoryview) -> None:
        try:
            facts, reply = negotiate(body, self._ops.wanted)
        except OSError as error:
            self._log.error("FUSE handshake refused", reason=str(error))
            self._send_error(unique, errno.EPROTO)
            return
        self.facts = facts
        self._send(unique, reply)
        if self._on_facts is not None:
            self._on_facts(facts)

    def _interrupt(self, unique: int, target: int) -> None:
        found = self._inflight.get(target)
        if found is None:
            self._send_error(unique, errno.EAGAIN)  # not seen yet, or just answered: the kernel sorts it out
        elif found[1] in INTERRUPTIBLE:
            left = 0.0 if found[1] == abi.Opcode.SETLKW else found[0] + self._ops.patience - self._now()
            # Never at once: a task that has not begun would end without an answer.
            self._loop.call_later(max(0.0, left), self._cancel, target)

    def _cancel(self, unique: int) -> None:
        if (found := self._inflight.get(unique)) is not None and found[2] is not None:
            self._interrupted.add(unique)
            found[2].cancel()

    # -- running

    def small_done(self, small: _Small, data: Buffer, error: BaseException | None) -> None:
        lease, unique = small.lease, small.unique
        if lease is not None:
            self._release(lease)
        found = self._inflight.get(unique)
        if found is None or found[2] is not small:
            return  # given up meanwhile
        if error is not None:
            self._failed(unique, error)
        elif lease is None:
            self._send(unique, data)
        else:
            self._written(unique, small.length)
        self._finish(unique)
        statistics = self.statistics.reads if lease is None else self.statistics.writes
        statistics.answered(self._now() - found[0], small.length if error is None else 0)

    def small_cancelled(self, small: _Small) -> None:
        """As for a task: answered only if the kernel asked for it. What has been begun goes on."""
        self._failed(small.unique, asyncio.CancelledError())
        self._finish(small.unique)

    async def _read(
        self, request: Request, unique: int, node: int, handle: int, offset: int, size: int, started: float
    ) -> None:
        done = 0
        try:
            data = await self._ops.read(request, node, handle, offset, size)
            done = len(data)
            self._send(unique, data)
        except BaseException as error:
            self._failed(unique, error)
        finally:
            self._finish(unique)
            self.statistics.reads.answered(self._now() - started, done)

    async def _write(
        self, request: Request, unique: int, node: int, handle: int, offset: int, lease: Lease, started: float
    ) -> None:
        done = 0
        try:
            done = await self._ops.write(request, node, handle, offset, lease.data)
            self._written(unique, done)
        except BaseException as error:
            self._failed(unique, error)
        finally:
            self._release(lease)
            self._finish(unique)
            self.statistics.writes.answered(self._now() - started, done)

    def _release(self, lease: Lease) -> None:
        lease.release()
        if self._paused and self._reading:
            self._paused = False
            self._loop.add_reader(self._fd, self._readable)

    async def _call(self, operation: Any, unique: int, started: float) -> None:
        try:
            reply = await operation
            if isinstance(reply, int):
                self._send_error(unique, reply)
            else:
                self._send(unique, reply)
            self._interrupted.discard(unique)  # it has come to its end all the same
        except BaseException as error:
            self._failed(unique, error)
        finally:
            self._finish(unique)
            self.statistics.others.answered(self._now() - started, 0)

    def _finish(self, unique: int) -> None:
        del self._inflight[unique]
        if self._repeats:
            self._repeats.discard(unique)
        if self._idle is not None and not self._inflight and not self._idle.done():
            self._idle.set_result(None)

    def _failed(self, unique: int, error: BaseException) -> None:
        if isinstance(error, asyncio.CancelledError):
            if unique not in self._interrupted:
                return  # given up without an answer: a successor gets the request again
            self._interrupted.discard(unique)
            self._send_error(unique, errno.EINTR)
            return
        if self.withhold_errors:
            self.withheld += 1
            return
        number = error_number(error)
        if number not in self._ops.ordinary:
            self.statistics.errors += 1
            reason = f"{type(error).__name__}: {error}"
            self._log.warning("request failed", errno=errno.errorcode.get(number, number), reason=reason)
        self._send_error(unique, number)

    # -- answering

    def _send(self, unique: int, body: bytes | bytearray | memoryview) -> None:
        try:
            os.writev(self._fd, (_out_header(16 + len(body), 0, unique), body))
        except OSError as error:
            self._reply_refused(error)

    def _written(self, unique: int, size: int) -> None:
        try:
            os.write(self._fd, _write_reply(24, 0, unique, size, 0))
        except OSError as error:
            self._reply_refused(error)

    def _send_error(self, unique: int, number: int) -> None:
        try:
            os.write(self._fd, _out_header(16, -number, unique))
        except OSError as error:
            self._reply_refused(error)

    def _reply_refused(self, error: OSError) -> None:
        # ENOENT: the caller gave up and the kernel forgot the request; ENODEV: unmounted. Both end by themselves.
        if error.errno not in (errno.ENOENT, errno.ENODEV):
            self._log.error("the kernel refused a reply", reason=str(error))

    def _ask_resend(self) -> None:
        if self.facts is not None and not self.facts.resend:
            self._log.warning("requests in flight at the crash fail: this kernel does not repeat them")
            self._lost_before_next = True
            return
        try:
            os.write(self._fd, _out_header(16, abi.Notify.RESEND, 0))
        except OSError as error:
            self._log.warning("the kernel does not repeat requests", reason=str(error), todo="Linux 6.9 or newer")

    def _fail_lost(self, next_unique: int) -> None:
        """EIO for what a predecessor read and never answered: numbers grow by two and are read in order, so that is
        all below the next one. The kernel refuses answers to numbers it does not wait for, which does no harm."""
        failed = 0
        for unique in range(next_unique - 2, max(0, next_unique - 2 * _LOST_WINDOW), -2):
            if unique in self._inflight:
                continue
            try:
                os.write(self._fd, _out_header(16, -errno.EIO, unique))
                failed += 1
            except OSError:
                continue
        self.statistics.errors += failed
        self._log.error("requests lost with the process before this one were failed", requests=failed)

    def _end(self, error: OSError) -> None:
        if self._ended:
            return
        self._ended = True
        self.stop_reading()
        if error.errno != errno.ENODEV:
            self._log.error("reading requests failed", reason=str(error))
        if self._on_end is not None:
            self._on_end()
