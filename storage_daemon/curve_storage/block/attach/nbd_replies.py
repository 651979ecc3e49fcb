"""Encode the replies of one NBD connection, and send them in batches.

Replies are collected until `flush`, which runs in the next iteration of the event loop at the latest. The data of a
large read is sent at once, and without being copied to join its header.

Each reply repeats the *cookie* that the client chose for its request. A client that has negotiated *structured* replies
gets another header on the replies to its reads. NBD calls such a reply a *chunk*, which is not a volume's chunk.
"""

import asyncio
from typing import Final

from curve_storage.block.attach import nbd_protocol as nbd
from curve_storage.block.attach.device import Buffer
from curve_storage.units import KiB

_JOIN_BELOW: Final = 64 * KiB
"""Replies smaller than this many bytes are concatenated before they are sent."""
_READ: Final = int(nbd.Command.READ)
_pack_data_chunk: Final = nbd.DATA_CHUNK.pack


class NbdReplyWriter:
    """Collects replies, and writes them to `transport`. They are dropped if it is closing."""

    def __init__(self, transport: asyncio.Transport, negotiation: nbd.Negotiation) -> None:
        self._transport = transport
        self._negotiation = negotiation
        self._loop = asyncio.get_running_loop()
        # What the next `flush` sends. While `_flush_due` is set, that call is scheduled or promised.
        self._out: list[Buffer] = []
        self._out_size = 0
        self._flush_due = False

    def add_success(self, cookie: int) -> None:
        self._queue_output(nbd.SIMPLE_REPLY.pack(nbd.SIMPLE_REPLY_MAGIC, 0, cookie))

    def add_data(self, cookie: int, offset: int, data: Buffer) -> None:
        size = len(data)
        is_large = size >= _JOIN_BELOW
        if is_large:
            self.promise_flush()
        if self._negotiation.structured:
            length = nbd.DATA_OFFSET_SIZE + size
            head = _pack_data_chunk(
                nbd.STRUCTURED_REPLY_MAGIC, nbd.CHUNK_DONE, nbd.CHUNK_OFFSET_DATA, cookie, length, offset
            )
        else:
            head = nbd.SIMPLE_REPLY.pack(nbd.SIMPLE_REPLY_MAGIC, 0, cookie)
        # The header is too small to matter for `_out_size`.
        self._out.append(head)
        self._queue_output(data)
        if is_large:
            self.flush()

    def add_error(self, command: int, cookie: int, number: int) -> None:
        if self._negotiation.structured and command == _READ:
            body = nbd.CHUNK_ERROR.pack(number, 0)
            head = nbd.CHUNK.pack(nbd.STRUCTURED_REPLY_MAGIC, nbd.CHUNK_DONE, nbd.CHUNK_ERROR_TYPE, cookie, len(body))
            self._queue_output(head + body)
        else:
            self._queue_output(nbd.SIMPLE_REPLY.pack(nbd.SIMPLE_REPLY_MAGIC, number, cookie))

    def _queue_output(self, piece: Buffer) -> None:
        if not self._flush_due:
            self._flush_due = True
            self._loop.call_soon(self.flush)
        self._out.append(piece)
        self._out_size += len(piece)

    def promise_flush(self) -> None:
        """Note that the caller will call `flush` right after adding a reply, so that none needs to be scheduled."""
        self._flush_due = True

    def flush(self) -> None:
        """Pass all collected replies to the transport."""
        out = self._out
        size = self._out_size
        self._out = []
        self._out_size = 0
        self._flush_due = False
        if not out or self._transport.is_closing():
            return
        if size < _JOIN_BELOW:
            self._transport.write(b"".join(out))
        else:
            self._transport.writelines(out)
