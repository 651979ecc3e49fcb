"""A blocking NBD client that reconnects and resends its request when the connection breaks.

It has one request in flight at a time. Like qemu and the kernel's client, it resends a write with identical data.

The playground's demo, the chaos tests and a benchmark use it to do I/O on a volume without a kernel device.
"""

import socket
import struct
import threading
from pathlib import Path

from curve_storage.block.attach import nbd_protocol as nbd
from curve_storage.errors import Aborted

_CONNECT_TIMEOUT = 5.0
_RECONNECT_PAUSE_SECONDS = 0.02
_GO_INFO = struct.Struct(">H")  # The number of items of information that NBD_OPT_GO requests.
_GREETING_SIZE = 18  # Two magic numbers of 8 bytes each, and 2 bytes of flags.
_CLIENT_FLAGS = 0b11  # NBD_FLAG_C_FIXED_NEWSTYLE and NBD_FLAG_C_NO_ZEROES.
_ERROR_BIT = 1 << 31  # It is set in the type of every reply that rejects an option.


class Disconnected(Exception):
    """The server closed the connection or violated the protocol."""


class NbdClient:
    """An NBD connection. Setting `stop` makes a request that is waiting for the server raise Aborted."""

    def __init__(self, path: Path, export: str, stop: threading.Event) -> None:
        # The first connection raises this to 0.
        self.reconnects = -1
        self._path = path
        self._export = export.encode()
        self._stop = stop
        self._socket: socket.socket | None = None
        self._cookie = 0

    def read(self, offset: int, length: int) -> bytes:
        return self._request(nbd.Command.READ, offset, length, b"")

    def write(self, offset: int, data: bytes) -> None:
        self._request(nbd.Command.WRITE, offset, len(data), data)

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _request(self, command: nbd.Command, offset: int, length: int, data: bytes) -> bytes:
        while True:
            try:
                if self._socket is None:
                    self._socket = self._connect()
                return self._exchange(self._socket, command, offset, length, data)
            except (OSError, Disconnected) as error:
                # This is an OSError too, but it is the server's answer and not a broken connection.
                if isinstance(error, NbdError):
                    raise
                self.close()
                if self._stop.wait(_RECONNECT_PAUSE_SECONDS):
                    raise Aborted(
                        "the request was cancelled while no NBD server answered", where=str(self._path)
                    ) from error

    def _exchange(
        self, connection: socket.socket, command: nbd.Command, offset: int, length: int, data: bytes
    ) -> bytes:
        self._cookie += 1
        connection.sendall(nbd.REQUEST.pack(nbd.REQUEST_MAGIC, 0, command, self._cookie, offset, length) + data)
        head = self._receive(connection, nbd.SIMPLE_REPLY.size)
        magic, number, cookie = nbd.SIMPLE_REPLY.unpack(head)
        if magic != nbd.SIMPLE_REPLY_MAGIC or cookie != self._cookie:
            raise Disconnected
        if number:
            raise NbdError(number, f"NBD {command.name} at {offset}: error {number}", str(self._path))
        return self._receive(connection, length) if command == nbd.Command.READ else b""

    def _connect(self) -> socket.socket:
        """Connect to the server, and select the export with NBD_OPT_GO."""
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.settimeout(_CONNECT_TIMEOUT)
            connection.connect(str(self._path))
            if self._receive(connection, _GREETING_SIZE)[:16] != nbd.INIT_MAGIC + nbd.OPTION_MAGIC:
                raise Disconnected
            name = struct.pack(">I", len(self._export)) + self._export + _GO_INFO.pack(0)
            connection.sendall(
                struct.pack(">I", _CLIENT_FLAGS) + nbd.OPTION.pack(nbd.OPTION_MAGIC, nbd.Option.GO, len(name)) + name
            )
            while True:
                magic, _, kind, length = nbd.OPTION_REPLY.unpack(self._receive(connection, nbd.OPTION_REPLY.size))
                self._receive(connection, length)
                if magic != nbd.OPTION_REPLY_MAGIC or kind & _ERROR_BIT:
                    raise Disconnected
                if kind == nbd.OptionReply.ACK:
                    break
            # `_receive` checks `stop` after each timeout.
            connection.settimeout(1.0)
        except BaseException:
            connection.close()
            raise
        self.reconnects += 1
        return connection

    def _receive(self, connection: socket.socket, length: int) -> bytes:
        """Receive exactly `length` bytes, waiting until `stop` is set or the server disconnects."""
        got = bytearray()
        while len(got) < length:
            try:
                piece = connection.recv(length - len(got))
            except TimeoutError:
                if self._stop.is_set():
                    raise Disconnected from None
                continue
            if not piece:
                raise Disconnected
            got += piece
        return bytes(got)


class NbdError(OSError):
    """The NBD server replied with an error code."""
