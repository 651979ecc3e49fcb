"""The control socket on which a data process answers requests from the volume host (see `messages`)."""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs
from curve_storage.volumehost.ipc import messages, packet
from curve_storage.volumehost.ipc.client import Outcome
from curve_storage.volumehost.ipc.error_details import ErrorDetails
from curve_storage.volumehost.ipc.messages import (
    Acquire,
    Operation,
)

_log = logs.get("control")


class Reply(NamedTuple):
    """The reply to an operation, and the descriptors to send with it. The handler keeps ownership of those."""

    body: msgspec.Struct
    descriptors: tuple[int, ...] = ()


Handler = Callable[[Operation], Awaitable[Reply]]


class ControlServer:
    """Serves a control socket on the event loop, with one request per connection.

    If the handler raises a CurveError, the error is sent as the reply.
    """

    def __init__(self, path: Path, handler: Handler) -> None:
        self._path = path
        self._handler = handler
        self._listener: socket.socket | None = None
        self._tasks = TaskSet()
        self._loop = asyncio.get_running_loop()

    def start(self) -> None:
        self._listener = packet.listen(str(self._path))
        self._socket_stat = self._path.stat()
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def stop(self) -> None:
        if self._listener is not None:
            self._loop.remove_reader(self._listener.fileno())
            with suppress(FileNotFoundError):
                # The numbers in socket names start at 1 again when a volume is attached again, so the path may belong
                # to another process by now.
                if os.path.samestat(self._path.stat(), self._socket_stat):
                    self._path.unlink()
            self._listener.close()
            self._listener = None

    def _accept(self) -> None:
        assert self._listener is not None
        try:
            connection, _ = self._listener.accept()
        except OSError:
            return
        connection.setblocking(False)
        self._loop.add_reader(connection.fileno(), self._on_readable, connection)

    def _on_readable(self, connection: socket.socket) -> None:
        try:
            received = packet.receive(connection)
        except BlockingIOError:
            return
        except OSError, ValueError:
            received = None
        if received is None:
            self._loop.remove_reader(connection.fileno())
            connection.close()
            return
        message, descriptors = received
        for descriptor in descriptors:
            os.close(descriptor)
        # Each connection carries one request, so stop reading from it.
        self._loop.remove_reader(connection.fileno())
        self._tasks.spawn(self._reply(connection, message))

    async def _execute(self, connection: socket.socket, operation: Operation) -> Reply:
        # `Acquire` makes this node the writer of a block volume that several nodes have attached. Once its caller has
        # given up, another node may be made the writer, and a late completion would take the volume from it. The caller
        # sends nothing more, so a readable connection means that it has hung up. Other operations run to completion.
        if isinstance(operation, Acquire):
            task = asyncio.current_task()
            assert task is not None
            self._loop.add_reader(connection.fileno(), self._on_hangup, connection, task)
        return await self._handler(operation)

    def _on_hangup(self, connection: socket.socket, task: asyncio.Task[Any]) -> None:
        self._loop.remove_reader(connection.fileno())
        task.cancel()

    async def _reply(self, connection: socket.socket, message: dict[str, Any]) -> None:
        try:
            try:
                reply = await self._execute(connection, messages.decode_operation(message))
                packet.send(connection, {"ok": True, **msgspec.to_builtins(reply.body)}, reply.descriptors)
            except CurveError as error:
                packet.send(connection, msgspec.to_builtins(Outcome(ok=False, error=ErrorDetails.of(error))))
        except OSError as error:
            _log.warning("failed to send a control reply to the volume host", request=str(message), reason=str(error))
        finally:
            self._loop.remove_reader(connection.fileno())
            connection.close()
