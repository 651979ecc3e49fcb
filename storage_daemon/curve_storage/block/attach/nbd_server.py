"""An NBD server that exports one device on a Unix socket.

Each client has a `_Connection`, in which a request passes through these steps:

1. The transport receives bytes into the *receive buffer* (`get_buffer`, `buffer_updated`).
2. `_parse` takes the requests out of it. The data of a *small* write is copied out. A *large* write gets a buffer of
   its own, into which the transport receives the rest of its data directly.
3. A read or write takes the device's *fast path* if the device accepts it there: `start_read` or `start_write` queues
   it, `submit` sends all queued requests together, and it completes in `on_fast_done`. Any other request gets a task.
4. `NbdReplyWriter` sends the reply. Replies may come in any order, because each repeats the *cookie* that the client
   chose for its request.

A connection is *saturated* while too much is in flight or the client does not read its replies. Steps 1 and 2 then
pause. The flag FUA (force unit access) asks for a change to be durable before it is acknowledged.
"""

import asyncio
import errno
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, cast

from curve_storage.block.attach import nbd_protocol as nbd
from curve_storage.block.attach.device import BlockDevice, Buffer
from curve_storage.block.attach.nbd_replies import NbdReplyWriter
from curve_storage.clock import Clock
from curve_storage.errors import InvalidArgument, NoSpace, OutOfRange, PermissionDenied
from curve_storage.fuse.statistics import SessionStatistics
from curve_storage.telemetry import logs
from curve_storage.units import KiB, MiB

# The size of each connection's receive buffer.
_RECEIVE_BUFFER_SIZE: Final = 256 * KiB
# The minimum free space in the receive buffer that is offered to the socket.
_MIN_RECEIVE_SPACE: Final = 128 * KiB
# A write of at least this many bytes is large. A smaller one always fits into the space that `get_buffer` keeps free.
_LARGE_WRITE: Final = _MIN_RECEIVE_SPACE // 2
# Per connection, reading pauses while this many requests or _MAX_BYTES bytes are in flight.
_MAX_REQUESTS: Final = 256
_MAX_BYTES: Final = 64 * MiB
# How many large write buffers are kept for reuse.
_MAX_POOLED_BUFFERS: Final = 16

_READ: Final = int(nbd.Command.READ)
_WRITE: Final = int(nbd.Command.WRITE)
_DISC: Final = int(nbd.Command.DISC)
_FLUSH: Final = int(nbd.Command.FLUSH)
_KNOWN_COMMANDS: Final = {int(command) for command in nbd.Command}
_MUTATING_COMMANDS: Final = {_WRITE, int(nbd.Command.TRIM), int(nbd.Command.WRITE_ZEROES)}
_REQUEST_SIZE: Final = nbd.REQUEST.size
_unpack_request: Final = nbd.REQUEST.unpack_from


class NbdServer:
    """Serves `device` as the export `name` on the socket `path`, which is replaced and given mode 0600."""

    def __init__(self, path: Path, device: BlockDevice, *, name: str, description: str, clock: Clock) -> None:
        self.path = path
        self.device = device
        self.clock = clock
        self.statistics = SessionStatistics()
        self._name = name
        self._description = description
        self._server: asyncio.AbstractServer | None = None
        self._connections: set[_Connection] = set()
        self._pool: list[bytearray] = []
        self._hung_up = False
        self.log = logs.get("nbd")

    def export(self) -> nbd.Export:
        return nbd.Export(self._name, self._description, self.device.size, self.device.read_only)

    async def start(self) -> None:
        with suppress(FileNotFoundError):
            self.path.unlink()
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        mask = os.umask(0o177)
        try:
            listener.bind(str(self.path))
        finally:
            os.umask(mask)
        listener.listen(64)
        loop = asyncio.get_running_loop()
        self._server = await loop.create_unix_server(lambda: _Connection(self), sock=listener)

    async def stop(self, timeout: float = 1.0) -> None:
        """Stop accepting requests, wait up to `timeout` seconds for those in flight, then close all connections."""
        if self._server is not None:
            self._server.close()
        for connection in list(self._connections):
            connection.stop_reading()
        deadline = self.clock.monotonic() + timeout
        while self.inflight and self.clock.monotonic() < deadline:
            await asyncio.sleep(0.005)
        self.hang_up()

    def hang_up(self) -> None:
        """Close all current and future connections.

        Requests in flight are not answered, so clients resend them after they reconnect.
        """
        self._hung_up = True
        for connection in list(self._connections):
            connection.hang_up()

    @property
    def connections(self) -> int:
        return len(self._connections)

    @property
    def inflight(self) -> int:
        return sum(len(connection.inflight) for connection in self._connections)

    def oldest_request_age(self) -> float:
        """Return the age in seconds of the oldest request in flight, or 0 if there is none."""
        # The first entry of each connection is its oldest.
        started = [start for connection in self._connections for start in list(connection.inflight.values())[:1]]
        return self.clock.monotonic() - min(started) if started else 0.0

    def acquire_buffer(self, size: int) -> bytearray:
        """Return a buffer of at least `size` bytes, from the pool if it has one of a similar size."""
        for index, buffer in enumerate(self._pool):
            if size <= len(buffer) <= 4 * size:
                return self._pool.pop(index)
        return bytearray(size)

    def release_buffer(self, buffer: bytearray) -> None:
        if len(self._pool) < _MAX_POOLED_BUFFERS:
            self._pool.append(buffer)

    def add(self, connection: _Connection) -> None:
        self._connections.add(connection)
        if self._hung_up:
            connection.hang_up()

    def remove(self, connection: _Connection) -> None:
        self._connections.discard(connection)


class _FastRequest:
    """An NBD read or write that completes through a callback instead of an asyncio task.

    `buffer`, if any, is returned to the server's pool when the request completes.
    """

    __slots__ = ("buffer", "connection", "cookie", "length", "offset", "started", "write")

    def __init__(
        self, connection: _Connection, write: bool, cookie: int, offset: int, length: int, buffer: bytearray | None
    ) -> None:
        self.connection = connection
        self.write = write
        self.cookie = cookie
        self.offset = offset
        self.length = length
        self.buffer = buffer
        self.started = 0.0

    def done(self, data: Buffer, error: BaseException | None) -> None:
        self.connection.on_fast_done(self, data, error)


class _Connection(asyncio.BufferedProtocol):
    """One client connection: negotiation, parsing and running of requests, and flow control."""

    def __init__(self, server: NbdServer) -> None:
        # The monotonic start time of each unanswered request (a `_FastRequest` or a task), oldest first.
        self.inflight: dict[object, float] = {}
        self._server = server
        self._device = server.device
        self._negotiation = nbd.Negotiation(server.export())
        self._export_size = 0
        self._read_only = server.device.read_only
        self._receive_buffer = memoryview(bytearray(_RECEIVE_BUFFER_SIZE))
        # The range of the receive buffer that has not been parsed yet.
        self._unparsed_start = self._unparsed_end = 0
        # The part of a large write's buffer that has not been received yet, and what to call once it has.
        self._large_write_rest: memoryview | None = None
        self._begin_large_write: Callable[[], None] | None = None
        self._inflight_bytes = 0
        # The start time of the fast-path requests that are being parsed. The clock is read once for all of them.
        self._parsed_at = 0.0
        # Whether parsing has ended permanently. The requests in flight still finish.
        self._stopped = False
        # Whether reading from the transport is paused.
        self._reading_paused = False
        # False while the transport holds too many replies that the client has not read.
        self._writable = True
        # Whether the client has sent NBD_CMD_DISC.
        self._disconnecting = False
        self._transport: asyncio.Transport
        self._replies: NbdReplyWriter
        self._loop = asyncio.get_running_loop()

    # -- Transport callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports are not subclasses of asyncio.Transport.
        self._transport = cast(asyncio.Transport, transport)
        self._replies = NbdReplyWriter(self._transport, self._negotiation)
        self._transport.set_write_buffer_limits(high=_MAX_BYTES)
        self._transport.write(self._negotiation.greeting)
        self._server.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Handle a closed NBD connection: parse no more requests, but let those in flight finish.

        Cancelling them would leave writes with an unknown outcome.
        """
        self._stopped = True
        self._server.remove(self)

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self._resume_reading()

    def eof_received(self) -> bool:
        # This tells the transport to close the connection.
        return False

    def stop_reading(self) -> None:
        self._stopped = True
        self._pause_reading()

    def hang_up(self) -> None:
        self._replies.flush()
        self._transport.close()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the memory into which the transport receives next: a large write's buffer or the usual one."""
        if self._large_write_rest is not None:
            return self._large_write_rest
        if self._unparsed_start == self._unparsed_end:
            self._unparsed_start = self._unparsed_end = 0
            return self._receive_buffer
        if _RECEIVE_BUFFER_SIZE - self._unparsed_end < _MIN_RECEIVE_SPACE:
            # Make room by moving the unparsed bytes to the front.
            rest = bytes(self._receive_buffer[self._unparsed_start : self._unparsed_end])
            self._receive_buffer[: len(rest)] = rest
            self._unparsed_start = 0
            self._unparsed_end = len(rest)
        return self._receive_buffer[self._unparsed_end :]

    def buffer_updated(self, nbytes: int) -> None:
        if self._large_write_rest is not None:
            self._large_write_rest = self._large_write_rest[nbytes:]
            if len(self._large_write_rest):
                return
            self._large_write_rest = None
            begin = self._begin_large_write
            self._begin_large_write = None
            assert begin is not None
            self._parsed_at = self._server.clock.monotonic()
            begin()
        else:
            self._unparsed_end += nbytes
        self._parse()

    # -- Parsing requests

    def _parse(self) -> None:
        """Start the requests in the receive buffer, until one is incomplete or too many are in flight."""
        self._parsed_at = self._server.clock.monotonic()
        try:
            if self._negotiation.transmission is None and not self._negotiate():
                return
            while not self._stopped and self._large_write_rest is None and not self._is_saturated():
                if not self._parse_request():
                    break
        except InvalidArgument as error:
            self._server.log.warning(
                "closing an NBD connection after a protocol error by the client", reason=str(error)
            )
            self._stopped = True
            self._transport.close()
        self._device.submit()
        if self._is_saturated():
            self._pause_reading()

    def _negotiate(self) -> bool:
        """Advance the negotiation, and return whether the transmission phase has begun."""
        used, reply = self._negotiation.feed(self._receive_buffer[self._unparsed_start : self._unparsed_end])
        self._unparsed_start += used
        if reply:
            self._transport.write(reply)
        export = self._negotiation.transmission
        if export is not None:
            self._export_size = export.size
        if self._negotiation.closed:
            self._stopped = True
            self._transport.close()
        elif self._unparsed_end - self._unparsed_start >= _RECEIVE_BUFFER_SIZE - _MIN_RECEIVE_SPACE:
            raise InvalidArgument("the NBD option is too large")
        return export is not None

    def _parse_request(self) -> bool:
        """Start the next request in the receive buffer. Return False if it is incomplete or is a disconnect."""
        available = self._unparsed_end - self._unparsed_start
        if available < _REQUEST_SIZE:
            return False
        magic, flags, command, cookie, offset, length = _unpack_request(self._receive_buffer, self._unparsed_start)
        if magic != nbd.REQUEST_MAGIC:
            raise InvalidArgument("invalid magic number in the NBD request")
        data_start = self._unparsed_start + _REQUEST_SIZE
        if command == _WRITE:
            return self._parse_write(flags, cookie, offset, length, data_start)
        self._unparsed_start = data_start
        if command == _DISC:
            self._disconnect()
            return False
        error = self._validate(command, offset, length)
        if error:
            self._replies.add_error(command, cookie, error)
            return True
        if command == _READ:
            fast_request = _FastRequest(self, False, cookie, offset, length, None)
            if self._device.start_read(offset, length, fast_request.done):
                self._track_fast_request(fast_request)
                return True
        elif command == _FLUSH and self._device.flushed:
            self._replies.add_success(cookie)
            return True
        self._start_task(self._run(command, flags, cookie, offset, length), length if command == _READ else 0)
        return True

    def _parse_write(self, flags: int, cookie: int, offset: int, length: int, data_start: int) -> bool:
        """Start a write whose data begins at the position `data_start` of the receive buffer.

        A small write is copied out once it has arrived completely, and the result is False until then. A large write
        gets its own buffer, into which the rest of its data is received. Even an invalid write is answered only after
        all its data has been received, because the next request follows that data.
        """
        if length > nbd.MAX_PAYLOAD:
            raise InvalidArgument(f"the NBD write of {length} bytes exceeds the maximum of {nbd.MAX_PAYLOAD}")
        error = self._validate(_WRITE, offset, length)
        arrived = min(self._unparsed_end - data_start, length)
        if length < _LARGE_WRITE:
            if arrived < length:
                return False
            self._unparsed_start = data_start + length
            if error:
                self._replies.add_error(_WRITE, cookie, error)
            else:
                data = memoryview(bytes(self._receive_buffer[data_start : data_start + length]))
                self._begin_write(flags, cookie, offset, data, None)
        else:
            self._receive_large_write(flags, cookie, offset, length, data_start, arrived, error)
        return True

    def _receive_large_write(
        self, flags: int, cookie: int, offset: int, length: int, data_start: int, arrived: int, error: int
    ) -> None:
        """Move the first `arrived` bytes of a write to its own buffer, and start it once that buffer is full.

        Unless `error` is 0, the write is then rejected with it instead.
        """
        buffer = self._server.acquire_buffer(length)
        view = memoryview(buffer)[:length]
        view[:arrived] = self._receive_buffer[data_start : data_start + arrived]
        self._unparsed_start = data_start + arrived

        def begin() -> None:
            if error:
                self._replies.add_error(_WRITE, cookie, error)
            else:
                self._begin_write(flags, cookie, offset, view, buffer)

        if arrived == length:
            begin()
        else:
            self._large_write_rest = view[arrived:]
            self._begin_large_write = begin

    def _validate(self, command: int, offset: int, length: int) -> int:
        """Return the NBD error number with which to reject a request, or 0 if the request is valid."""
        if command not in _KNOWN_COMMANDS:
            return int(nbd.ErrorNumber.EINVAL)
        if command in _MUTATING_COMMANDS and self._read_only:
            return int(nbd.ErrorNumber.EPERM)
        if command == _READ and length > nbd.MAX_PAYLOAD:
            return int(nbd.ErrorNumber.EOVERFLOW)
        if command != _FLUSH and offset + length > self._export_size:
            return int(nbd.ErrorNumber.ENOSPC if command in _MUTATING_COMMANDS else nbd.ErrorNumber.EINVAL)
        return 0

    def _begin_write(self, flags: int, cookie: int, offset: int, data: memoryview, buffer: bytearray | None) -> None:
        fast_request = _FastRequest(self, True, cookie, offset, len(data), buffer)
        if self._device.start_write(offset, data, fast_request.done):
            # Fast-path writes are durable on completion, so the FUA flag needs no handling.
            self._track_fast_request(fast_request)
        else:
            self._start_task(self._write(flags, cookie, offset, data, buffer), len(data))

    def _track_fast_request(self, fast_request: _FastRequest) -> None:
        self.inflight[fast_request] = fast_request.started = self._parsed_at
        self._inflight_bytes += fast_request.length

    def on_fast_done(self, fast_request: _FastRequest, data: Buffer, error: BaseException | None) -> None:
        server = self._server
        del self.inflight[fast_request]
        # With nothing else in flight, no further reply could join this one, so it is sent at once.
        is_last = not self.inflight
        if is_last:
            self._replies.promise_flush()
        if error is not None:
            self._handle_failure(_WRITE if fast_request.write else _READ, fast_request.cookie, error)
        elif fast_request.write:
            self._replies.add_success(fast_request.cookie)
        else:
            self._replies.add_data(fast_request.cookie, fast_request.offset, data)
        if is_last:
            self._replies.flush()
        if fast_request.buffer is not None:
            server.release_buffer(fast_request.buffer)
        statistics = server.statistics.writes if fast_request.write else server.statistics.reads
        statistics.record(server.clock.monotonic() - fast_request.started, fast_request.length)
        self._on_request_ended(fast_request.length)

    def _start_task(self, coroutine: object, size: int) -> None:
        task: asyncio.Task[None] = self._loop.create_task(coroutine)  # type: ignore[arg-type]
        self.inflight[task] = self._server.clock.monotonic()
        self._inflight_bytes += size
        task.add_done_callback(lambda done: self._on_task_done(done, size))

    def _on_task_done(self, task: asyncio.Task[None], size: int) -> None:
        if not task.cancelled() and task.exception() is not None:
            self._server.log.error(
                "an NBD request raised an unexpected exception and was not answered", reason=repr(task.exception())
            )
        del self.inflight[task]
        self._on_request_ended(size)

    def _on_request_ended(self, size: int) -> None:
        self._inflight_bytes -= size
        if self._disconnecting and not self.inflight:
            self.hang_up()
        elif self._reading_paused:
            self._resume_reading()

    # -- Running requests

    async def _write(self, flags: int, cookie: int, offset: int, data: memoryview, buffer: bytearray | None) -> None:
        clock = self._server.clock
        length = len(data)
        started = clock.monotonic()
        try:
            await self._device.write(offset, data)
            if flags & nbd.CommandFlag.FUA:
                await self._device.flush()
            self._replies.add_success(cookie)
        except Exception as error:
            self._handle_failure(_WRITE, cookie, error)
        finally:
            if buffer is not None:
                self._server.release_buffer(buffer)
            self._server.statistics.writes.record(clock.monotonic() - started, length)

    async def _run(self, command: int, flags: int, cookie: int, offset: int, length: int) -> None:
        """Run and answer a request other than a write, in a task."""
        started = self._server.clock.monotonic()
        statistics = self._server.statistics
        try:
            if command == _READ:
                self._replies.add_data(cookie, offset, await self._device.read(offset, length))
                statistics.reads.record(self._server.clock.monotonic() - started, length)
                return
            if command == nbd.Command.FLUSH:
                await self._device.flush()
            elif command != nbd.Command.CACHE:
                # This is TRIM or WRITE_ZEROES. A discarded range reads as zeros, so they are the same.
                await self._device.discard(offset, length)
                if flags & nbd.CommandFlag.FUA:
                    await self._device.flush()
            self._replies.add_success(cookie)
            statistics.others.record(self._server.clock.monotonic() - started, 0)
        except Exception as error:
            self._handle_failure(command, cookie, error)

    def _handle_failure(self, command: int, cookie: int, error: BaseException) -> None:
        self._server.statistics.errors += 1
        self._server.log.warning("NBD request failed", reason=repr(error))
        self._replies.add_error(command, cookie, nbd_error_for(error))

    # -- Flow control

    def _is_saturated(self) -> bool:
        return len(self.inflight) >= _MAX_REQUESTS or self._inflight_bytes >= _MAX_BYTES or not self._writable

    def _pause_reading(self) -> None:
        if not self._reading_paused and not self._transport.is_closing():
            self._reading_paused = True
            self._transport.pause_reading()

    def _resume_reading(self) -> None:
        if self._reading_paused and not self._is_saturated() and not self._stopped:
            self._reading_paused = False
            self._transport.resume_reading()
            # Complete requests may be waiting in the receive buffer, and no further data may arrive.
            if self._large_write_rest is None:
                self._parse()

    def _disconnect(self) -> None:
        """Handle NBD_CMD_DISC: close the connection once the requests in flight have been answered."""
        self._stopped = self._disconnecting = True
        if not self.inflight:
            self._loop.call_soon(self.hang_up)


def nbd_error_for(error: BaseException) -> int:
    """Return the NBD error number to report for an exception."""
    if isinstance(error, NoSpace) or (isinstance(error, OSError) and error.errno == errno.ENOSPC):
        return int(nbd.ErrorNumber.ENOSPC)
    if isinstance(error, PermissionDenied):
        return int(nbd.ErrorNumber.EPERM)
    if isinstance(error, OutOfRange):
        return int(nbd.ErrorNumber.EINVAL)
    return int(nbd.ErrorNumber.EIO)
