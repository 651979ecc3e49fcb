"""Framing for both ends of a data-plane connection: parse frames from the stream and coalesce outgoing ones.

Small frames are parsed from one fixed receive buffer, and a payload of 32 KiB or more is received directly into its own
buffer. Lengths are checked against the limits of the message type before anything is allocated, and the header's
checksum is verified before a frame is acted on.

All frames queued during one iteration of the event loop are written together. Small pieces are joined, and large
payloads are passed to the transport without a copy.

A frame consists of a fixed header, a "meta" section with the request's parameters, and a payload (see `frame`).

At any time, the incoming bytes go to one of three places:

- Normally, they go to the receive buffer, from which `_parse` delivers each complete frame.
- While `_rest` is set, they go directly to the meta section or the payload of a `_LargeFrame` (see `_fill`).
- While `_discard` is positive, they belong to the payload of a frame that `admit` has refused, and are dropped.

A *violation* is a frame after which the stream cannot be trusted, so it closes the connection. A refusal by `admit`
concerns only one frame.
"""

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
"""The receive buffer is compacted when fewer bytes than this remain at its end.

An incomplete frame stays in the buffer only if it is smaller than the three sizes that are subtracted here. Moving it
to the front therefore always frees at least this much.
"""
# The size of the send buffer above which the connection counts as `paused`.
WRITE_HIGH: Final = 8 * MiB

SHARED_POOL: Final = BufferPool()
_HeaderFields = tuple[int, int, int, int, int, int, int, int, int]
"""The fields of `frame.HEADER`. With this type, compiled code does its arithmetic without Python objects."""
_unpack_header: Final = HEADER.unpack_from
_pack_prefix: Final = PREFIX.pack
_pack_crc: Final = CRC.pack


class _LargeFrame:
    """A frame that does not fit into the receive buffer, and is received into its own buffers.

    Attributes:
        prefix: The part of the header that `crc` covers. It is set only if the checksum has yet to be verified.
        payload: The payload's buffer. It is None while the meta section is being received.
    """

    __slots__ = ("crc", "flags", "kind", "meta", "payload", "payload_length", "prefix", "request_id", "status")

    def __init__(self, header: _HeaderFields, meta: Buffer) -> None:
        _magic, _version, flags, kind, status, request_id, _meta_length, payload_length, crc = header
        self.flags = flags
        self.kind = kind
        self.status = status
        self.request_id = request_id
        self.payload_length = payload_length
        self.crc = crc
        self.meta = meta
        self.prefix = b""
        self.payload: memoryview | None = None


class FrameConnection(asyncio.BufferedProtocol):
    """The base protocol of a connection. Subclasses implement `admit`, `deliver`, `on_violation` and `closed`.

    Attributes:
        limits: The maximum sizes of the meta section and the payload, by message type.
        paused: Whether the peer reads too slowly, so that the send buffer has exceeded WRITE_HIGH.
        broken: Whether the connection is closed or closing, so that further input is ignored.
        received: The total number of bytes received.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # The buffer is allocated in `connection_made`, so that failed connection attempts cost no memory.
        self._buffer = bytearray()
        self._view = memoryview(self._buffer)
        # The bytes from `_start` to `_end` have been received but not parsed.
        self._start = 0
        self._end = 0
        # The frame in progress that is too large for the buffer, and the unfilled part of its meta or payload.
        self._large: _LargeFrame | None = None
        self._rest: memoryview | None = None
        # How many of the next bytes belong to the payload of a refused frame.
        self._discard = 0
        # The pieces of the queued frames, whether they include a large payload, and whether a flush will follow.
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
        self._rest = None
        self._large = None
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
        """Account for `nbytes` newly received bytes, and deliver all frames that are now complete.

        The steps for a frame are not separate methods, because they run for every request. The offsets in the buffer:

            | header | meta | payload | further frames, of which the last may be incomplete |
            start    |      |         frame_end                                             end
                     |      payload_start
                     meta_start
        """
        self.received += nbytes
        if self._rest is not None:
            self._fill(nbytes)
            return
        self._end += nbytes
        buffer = self._buffer
        start, end = self._start, self._end
        limits = self.limits
        if self._discard:
            dropped = min(self._discard, end - start)
            self._discard -= dropped
            start += dropped
        while end - start >= HEADER_SIZE:
            # 1. Check the header.
            header: _HeaderFields = _unpack_header(buffer, start)
            magic, version, flags, kind, status, request_id, meta_length, payload_length, crc = header
            allowed = limits.get(kind)
            if allowed is None or magic != MAGIC or version != VERSION:
                self._on_unexpected_header(header, start, end)
                return
            max_meta, max_payload = allowed
            if meta_length > max_meta or payload_length > max_payload:
                self._on_unexpected_header(header, start, end)
                return

            # 2. Wait for the whole meta section. One of the usual size will fit into the receive buffer.
            meta_start = start + HEADER_SIZE
            payload_start = meta_start + meta_length
            if payload_start > end:
                if meta_length > DEFAULT_MAX_META:
                    self._receive_large_meta(header, meta_length, start)
                    return
                break

            # 3. Verify the checksum. Slicing the bytearray copies it, which is cheaper for small sizes than a view.
            checksum = crc32c(buffer[start : start + PREFIX_SIZE])
            meta: Buffer = b""
            if meta_length:
                meta = buffer[meta_start:payload_start]
                checksum = crc32c(meta, checksum)
            if checksum != crc:
                self._bad_checksum()
                return

            # 4. Wait for the whole payload. A small one will fit into the receive buffer, unless the meta was large.
            frame_end = payload_start + payload_length
            if frame_end > end:
                if payload_length >= LARGE_PAYLOAD or meta_length > DEFAULT_MAX_META:
                    self._start = self._end = 0
                    self._receive_large_payload(_LargeFrame(header, meta), self._view[payload_start:end])
                    return
                break

            # 5. Deliver the frame.
            if self.admit(kind, flags, request_id, meta_length, payload_length):
                payload = memoryview(buffer[payload_start:frame_end]) if payload_length else _EMPTY
                self.deliver(kind, flags, status, request_id, meta, payload)
            if self.broken:
                return
            start = frame_end
        # An incomplete frame stays in the buffer, and is parsed again from its start when more bytes have arrived.
        self._start = start
        self._end = end

    # ---- frames larger than the buffer

    def _receive_large_meta(self, header: _HeaderFields, meta_length: int, start: int) -> None:
        """Move the incomplete meta section of the frame at offset `start` to its own buffer, and continue there."""
        if not self.may_allocate():
            self.fail_protocol(
                Unauthenticated(
                    "a large request was sent before authenticating with HELLO", todo="Present a token first"
                )
            )
            return
        meta = bytearray(meta_length)
        view = memoryview(meta)
        received = self._view[start + HEADER_SIZE : self._end]
        view[: len(received)] = received
        frame = _LargeFrame(header, meta)
        frame.prefix = bytes(self._view[start : start + PREFIX_SIZE])
        self._large = frame
        self._rest = view[len(received) :]
        self._start = self._end = 0

    def _receive_large_payload(self, frame: _LargeFrame, received: memoryview) -> None:
        """Continue a frame's payload, which starts with `received`, in its own buffer. Discard it if it is refused."""
        admitted = self.admit(frame.kind, frame.flags, frame.request_id, len(frame.meta), frame.payload_length)
        if self.broken:
            return
        if not admitted:
            self._discard = frame.payload_length - len(received)
            return
        payload = SHARED_POOL.take(frame.payload_length)
        payload[: len(received)] = received
        frame.payload = payload
        self._large = frame
        self._rest = payload[len(received) :]

    def _fill(self, nbytes: int) -> None:
        """Account for bytes that were received directly into a large frame, and deliver it if it is complete."""
        frame = self._large
        assert self._rest is not None and frame is not None
        rest = self._rest[nbytes:]
        if len(rest):
            self._rest = rest
            return
        self._rest = None
        self._large = None
        payload = frame.payload
        if payload is None:
            self._on_large_meta_complete(frame)
        else:
            self.deliver(frame.kind, frame.flags, frame.status, frame.request_id, frame.meta, payload)

    def _on_large_meta_complete(self, frame: _LargeFrame) -> None:
        """Verify a frame's checksum. Then receive its payload, or deliver it if it has none."""
        if crc32c(frame.meta, crc32c(frame.prefix)) != frame.crc:
            self._bad_checksum()
        elif frame.payload_length:
            self._receive_large_payload(frame, _EMPTY)
        elif self.admit(frame.kind, frame.flags, frame.request_id, len(frame.meta), 0) and not self.broken:
            self.deliver(frame.kind, frame.flags, frame.status, frame.request_id, frame.meta, _EMPTY)

    def is_mid_frame(self) -> bool:
        """Return whether a frame that is too large for the buffer has been only partly received."""
        return self._rest is not None or self._discard > 0

    # ---- violations

    def _on_unexpected_header(self, header: _HeaderFields, start: int, end: int) -> None:
        """Handle the frame at offset `start`, whose header is invalid, of an unknown type or over the size limits."""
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
        max_meta, max_payload = self.limits.get(kind, UNKNOWN_LIMITS)
        # A server replaces `limits` with a copy that it may extend. A client keeps the shared table, and treats an
        # unknown type as a violation.
        is_server = self.limits is not KNOWN_LIMITS
        is_within_limits = meta_length <= max_meta and payload_length <= max_payload
        if is_server and kind not in self.limits and is_within_limits:
            # This is a request of a newer client, and no violation. Parse it again with limits for its type, so that
            # `admit` refuses it while the other requests on the connection continue.
            self.limits[kind] = UNKNOWN_LIMITS
            self._start = start
            self._end = end
            self._parse(0)
            return
        error: CurveError
        if kind not in self.limits:
            error = Unimplemented(f"unknown message type {kind}", todo=upgrade)
        else:
            error = InvalidArgument(
                f"a message of type {kind} with {meta_length} bytes of metadata and {payload_length} of payload is "
                f"over the limit of {max_meta} and {max_payload} bytes",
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
        # The table has the precomputed limits of the known types. Any other type gets the defaults.
        max_meta, max_payload = KNOWN_LIMITS.get(kind) or limits(kind)
        if len(meta) > max_meta or length > max_payload:
            raise InvalidArgument(
                f"a message of type {kind} with {len(meta)} bytes of metadata and {length} of payload is "
                f"over the limit of {max_meta} and {max_payload} bytes",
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
        """Write the queued frames to the transport, joining each run of small pieces into one write."""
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
