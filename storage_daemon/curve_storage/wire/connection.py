"""Framing for both ends of a data-plane connection: parse frames from the stream and coalesce outgoing ones.

Small frames are parsed from one fixed receive buffer, and a payload of 32 KiB or more is received directly into its own
buffer. Lengths are checked against the limits of the message type before anything is allocated, and the header's
checksum is verified before a frame is acted on.

All frames queued during one iteration of the event loop are written together. Small pieces are joined, and large
payloads are passed to the transport without a copy.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final, cast

from crc32c import crc32c

from curve_storage.errors import CurveError, InvalidArgument, Unauthenticated, Unavailable, Unimplemented
from curve_storage.system.buffers import BufferPool
from curve_storage.system.network import join_address
from curve_storage.units import KiB, MiB
from curve_storage.wire.frame import (
    CRC,
    HEADER,
    HEADER_SIZE,
    KNOWN_LIMITS,
    MAGIC,
    PREFIX,
    PREFIX_SIZE,
    UNKNOWN_LIMITS,
    VERSION,
    Buffer,
    limits,
)
from curve_storage.wire.messages import DEFAULT_MAX_META

RECEIVE_BUFFER: Final = 128 * KiB
LARGE_PAYLOAD: Final = 32 * KiB
"""Payloads of at least this many bytes are received into, and sent from, their own buffer."""
_MIN_FREE_BYTES: Final = RECEIVE_BUFFER - HEADER_SIZE - DEFAULT_MAX_META - LARGE_PAYLOAD
"""The receive buffer is compacted when fewer bytes than this remain at its end."""
WRITE_HIGH: Final = 8 * MiB

SHARED_POOL: Final = BufferPool()
Header = tuple[int, int, int, int, int, int, int, int, int]
_unpack_header: Final = HEADER.unpack_from
_pack_prefix: Final = PREFIX.pack
_pack_crc: Final = CRC.pack


class FrameConnection(asyncio.BufferedProtocol):
    """The base protocol of a connection. Subclasses implement `admit`, `deliver`, `on_violation` and `closed`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # The buffer is allocated in `connection_made`, so that failed connection attempts cost no memory.
        self._buffer = bytearray()
        self._view = memoryview(self._buffer)
        self._start = 0
        self._end = 0
        # The unfilled part of the meta or payload of a frame that is too large for the buffer, if there is one.
        self._rest: memoryview | None = None
        self._body: memoryview | None = None
        self._discard = 0
        self._large: Header | None = None
        self._large_meta: Buffer | None = None
        self._prefix = b""
        self._out: list[Buffer] = []
        self._out_large = False
        self._flush_due = False
        self.limits: dict[int, tuple[int, int]] = KNOWN_LIMITS
        self.transport: asyncio.Transport | None = None
        self.paused = False
        self.broken = False
        self.received = 0

    # ---- for subclasses

    def admit(self, kind: int, flags: int, request_id: int, meta_length: int, payload_length: int) -> bool:
        """Return whether to accept a frame, before memory is allocated for its payload. If not, it is discarded."""
        raise NotImplementedError

    def may_allocate(self) -> bool:
        """Return whether this peer may send a frame with unusually large metadata, which needs extra memory."""
        return True

    def deliver(self, kind: int, flags: int, status: int, request_id: int, meta: Buffer, payload: memoryview) -> None:
        """Handle a complete frame that `admit` has accepted."""
        raise NotImplementedError

    def on_violation(self, error: CurveError, request_id: int, kind: int) -> None:
        """Close the connection after a protocol violation. `request_id` is 0 if the frame was too damaged to tell."""
        raise NotImplementedError

    def closed(self, error: Exception | None) -> None:
        raise NotImplementedError

    # ---- asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._buffer = bytearray(RECEIVE_BUFFER)
        self._view = memoryview(self._buffer)
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(high=WRITE_HIGH)
        if self._out:
            self._schedule_flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self.broken = True
        self._out.clear()
        self._rest = self._body = None
        self.closed(exc)

    def pause_writing(self) -> None:
        self.paused = True

    def resume_writing(self) -> None:
        self.paused = False

    def eof_received(self) -> bool:
        return False

    def get_buffer(self, sizehint: int) -> memoryview:
        rest = self._rest
        if rest is not None:
            return rest
        # A TLS transport may go on reading after a violation, which can have left the buffer full.
        if self._start == self._end or self.broken:
            self._start = self._end = 0
            return self._view
        if RECEIVE_BUFFER - self._end < _MIN_FREE_BYTES:
            held = self._end - self._start
            self._view[:held] = self._view[self._start : self._end]
            self._start = 0
            self._end = held
        return self._view[self._end :]

    def buffer_updated(self, nbytes: int) -> None:
        if self.broken:
            return
        # Replies to this input are flushed at the end of this call, so no separate flush needs to be scheduled.
        self._flush_due = True
        try:
            self._parse(nbytes)
        finally:
            self.flush()

    def _parse(self, nbytes: int) -> None:
        self.received += nbytes
        if self._rest is not None:
            self._fill(nbytes)
            return
        self._end += nbytes
        view = self._view
        buffer = self._buffer
        start, end = self._start, self._end
        limits = self.limits
        if self._discard:
            dropped = min(self._discard, end - start)
            self._discard -= dropped
            start += dropped
        while end - start >= HEADER_SIZE:
            # The annotation lets compiled code do the arithmetic below without Python objects.
            header: Header = _unpack_header(buffer, start)
            magic, version, flags, kind, status, request_id, meta_length, payload_length, crc = header
            allowed = limits.get(kind)
            if (
                allowed is None
                or magic != MAGIC
                or version != VERSION
                or meta_length > allowed[0]
                or payload_length > allowed[1]
            ):
                self._violation(header, start, end)
                return
            body = start + HEADER_SIZE
            data = body + meta_length
            if data > end:
                if meta_length > DEFAULT_MAX_META:
                    self._start = start
                    self._end = end
                    self._receive_large_meta(header)
                    return
                break
            # Slicing the bytearray copies it, which is cheaper for small sizes than creating a view.
            checksum = crc32c(buffer[start : start + PREFIX_SIZE])
            meta: Buffer = b""
            if meta_length:
                meta = buffer[body:data]
                checksum = crc32c(meta, checksum)
            if checksum != crc:
                self._bad_checksum()
                return
            stop = data + payload_length
            if stop <= end:
                if self.admit(kind, flags, request_id, meta_length, payload_length):
                    payload = memoryview(buffer[data:stop]) if payload_length else _EMPTY
                    self.deliver(kind, flags, status, request_id, meta, payload)
                if self.broken:
                    return
                start = stop
            # After large metadata, even a small payload may not fit into the receive buffer.
            elif payload_length >= LARGE_PAYLOAD or meta_length > DEFAULT_MAX_META:
                admitted = self.admit(kind, flags, request_id, meta_length, payload_length)
                if self.broken:
                    return
                got = end - data
                if not admitted:
                    self._discard = payload_length - got
                    start = end
                    break
                self._start = self._end = 0
                self._large = header
                self._large_meta = meta
                self._begin_payload(payload_length, view[data:end], got)
                return
            else:
                break
        self._start = start
        self._end = end

    # ---- frames larger than the buffer

    def _receive_large_meta(self, header: Header) -> None:
        if not self.may_allocate():
            self.fail_protocol(
                Unauthenticated(
                    "a large request was sent before authenticating with HELLO", todo="Present a token first"
                )
            )
            return
        meta = bytearray(header[6])
        view = memoryview(meta)
        got = self._end - self._start - HEADER_SIZE
        view[:got] = self._view[self._start + HEADER_SIZE : self._end]
        self._large = header
        self._large_meta = meta
        self._body = None
        self._rest = view[got:]
        self._prefix = bytes(self._view[self._start : self._start + PREFIX_SIZE])
        self._start = self._end = 0

    def _begin_payload(self, length: int, first: memoryview, got: int) -> None:
        payload = SHARED_POOL.take(length)
        payload[:got] = first
        self._body = payload
        self._rest = payload[got:]

    def _fill(self, nbytes: int) -> None:
        assert self._rest is not None and self._large is not None
        rest = self._rest[nbytes:]
        if len(rest):
            self._rest = rest
            return
        self._rest = None
        header = self._large
        meta = self._large_meta
        assert meta is not None
        # The meta section is complete, and the payload has not started.
        if self._body is None:
            if crc32c(meta, crc32c(self._prefix)) != header[8]:
                self._bad_checksum()
                return
            admitted = self.admit(header[3], header[2], header[5], header[6], header[7])
            if self.broken:
                return
            if not admitted:
                self._large = self._large_meta = None
                self._discard = header[7]
                return
            if header[7]:
                self._begin_payload(header[7], _EMPTY, 0)
                return
        payload = self._body if self._body is not None else _EMPTY
        self._large = self._large_meta = self._body = None
        self.deliver(header[3], header[2], header[4], header[5], meta, payload)

    def is_mid_frame(self) -> bool:
        """Return whether a frame that is too large for the buffer has been only partly received."""
        return self._rest is not None or self._discard > 0

    # ---- violations

    def _violation(self, header: Header, start: int, end: int) -> None:
        magic, version, _flags, kind, _status, request_id, meta_length, payload_length, crc = header
        upgrade = "Upgrade the older of the two programs"
        if magic != MAGIC:
            self.fail_protocol(
                Unavailable(f"not a Curve frame (magic {magic:#06x})", todo="Check that this is a Curve data port")
            )
            return
        if version != VERSION:
            self.fail_protocol(
                Unavailable(
                    f"the peer uses protocol version {version}, but this side uses version {VERSION}", todo=upgrade
                )
            )
            return
        if (
            kind not in self.limits
            # Only servers have their own table of limits.
            and self.limits is not KNOWN_LIMITS
            and meta_length <= UNKNOWN_LIMITS[0]
            and payload_length <= UNKNOWN_LIMITS[1]
        ):
            # This is a request type of a newer version. `admit` rejects it, and other requests on the connection
            # continue.
            self.limits[kind] = UNKNOWN_LIMITS
            self._start = start
            self._end = end
            self._parse(0)
            return
        error: CurveError
        if kind not in self.limits:
            error = Unimplemented(f"unknown message type {kind}", todo=upgrade)
        else:
            allowed = self.limits[kind]
            error = InvalidArgument(
                f"a message of type {kind} with {meta_length} bytes of metadata and {payload_length} of payload is "
                f"over the limit of {allowed[0]} and {allowed[1]} bytes",
                todo="Split the request",
            )
        # Attribute the error to a request only if its header is intact. Otherwise it is a fault of the connection.
        body = start + HEADER_SIZE
        if end - body >= meta_length:
            intact = (
                crc32c(self._view[body : body + meta_length], crc32c(self._view[start : start + PREFIX_SIZE])) == crc
            )
            if intact:
                self.fail_protocol(error, request_id, kind)
                return
        self.fail_protocol(Unavailable(error.what, todo=error.todo))

    def _bad_checksum(self) -> None:
        todo = "Check the network between the two hosts"
        self.fail_protocol(
            Unavailable("received a corrupt frame: the checksum of its header and meta does not match", todo=todo)
        )

    def fail_protocol(self, error: CurveError, request_id: int = 0, kind: int = 0) -> None:
        self.broken = True
        error.where = _printable(self.transport.get_extra_info("peername")) if self.transport is not None else ""
        self.on_violation(error, request_id, kind)

    # ---- sending

    def send(
        self,
        kind: int,
        flags: int,
        status: int,
        request_id: int,
        meta: Buffer,
        payload: Buffer | Sequence[Buffer],
        flush: bool = False,
    ) -> int:
        """Queue one frame for sending and return its size in bytes.

        The payload must not change until it has been sent. With `flush`, all queued frames are written to the socket
        now, which saves a callback on the event loop.

        Raises InvalidArgument if the frame exceeds the size limits of its type.
        """
        out = self._out
        pieces = _as_list(payload)
        length = sum(len(piece) for piece in pieces)
        allowed = KNOWN_LIMITS.get(kind) or limits(kind)
        if len(meta) > allowed[0] or length > allowed[1]:
            raise InvalidArgument(
                f"a message of type {kind} with {len(meta)} bytes of metadata and {length} of payload is "
                f"over the limit of {allowed[0]} and {allowed[1]} bytes",
                todo="Split the request",
            )
        prefix = _pack_prefix(MAGIC, VERSION, flags, kind, status, request_id, len(meta), length)
        out.append(prefix)
        out.append(_pack_crc(crc32c(meta, crc32c(prefix)) if meta else crc32c(prefix)))
        out.append(meta)
        if length:
            out.extend(pieces)
            if length >= LARGE_PAYLOAD:
                self._out_large = True
        if flush:
            self.flush()
        elif self.transport is not None:
            self._schedule_flush()
        return HEADER_SIZE + len(meta) + length

    def _schedule_flush(self) -> None:
        if not self._flush_due:
            self._flush_due = True
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        self._flush_due = False
        out = self._out
        transport = self.transport
        if not out or transport is None:
            return
        self._out = []
        if not self._out_large:
            transport.write(b"".join(out))
            return
        self._out_large = False
        pieces: list[Buffer] = []
        run: list[Buffer] = []
        for piece in out:
            if len(piece) < LARGE_PAYLOAD:
                run.append(piece)
                continue
            if run:
                pieces.append(b"".join(run))
                run = []
            pieces.append(piece)
        if run:
            pieces.append(b"".join(run))
        # Avoid `writelines`, which in the standard library joins all pieces and so copies the payloads.
        write = transport.write
        for piece in pieces:
            write(piece)


_EMPTY: Final = memoryview(b"")
_BUFFER_TYPES: Final = (bytes, bytearray, memoryview)


def _as_list(payload: Buffer | Sequence[Buffer]) -> list[Buffer]:
    if isinstance(payload, list):
        return payload
    return [payload] if isinstance(payload, _BUFFER_TYPES) else list(payload)


def _printable(peer: object) -> str:
    if isinstance(peer, tuple) and len(peer) >= 2:
        # A socket that accepts both families reports an IPv4 peer as ::ffff:a.b.c.d.
        return join_address(str(peer[0]).removeprefix("::ffff:"), str(peer[1]))
    return str(peer) if peer else ""
