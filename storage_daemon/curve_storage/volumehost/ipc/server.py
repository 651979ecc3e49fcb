"""The control socket on which a data process answers requests from the volume host (see `packet`)."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs
from curve_storage.volumehost.ipc import packet
from curve_storage.volumehost.ipc.client import encode_error

Reply = tuple[dict[str, Any], list[int]]
Handler = Callable[[dict[str, Any]], Awaitable[Reply]]

_CANCELLABLE = ("acquire",)
"""The operations that are cancelled when the caller closes its connection. All others run to completion."""
_log = logs.get("control")


class ControlServer:
    """Serves a control socket on the event loop, with one request per connection.

    The handler returns the fields of the reply and the descriptors to send with it, and keeps ownership of those
    descriptors. If it raises a CurveError, the error is sent as the reply.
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
                # Socket names restart with each attachment, so the path may belong to another process by now.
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
        except (OSError, ValueError):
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
        task = self._tasks.spawn(self._reply(connection, message))
        if message.get("op") in _CANCELLABLE:
            self._loop.add_reader(connection.fileno(), self._on_hangup, connection, task)

    def _on_hangup(self, connection: socket.socket, task: asyncio.Task[None]) -> None:
        self._loop.remove_reader(connection.fileno())
        task.cancel()

    async def _reply(self, connection: socket.socket, message: dict[str, Any]) -> None:
        try:
            try:
                reply, descriptors = await self._handler(message)
                packet.send(connection, {"ok": True, **reply}, descriptors)
            except CurveError as error:
                packet.send(connection, {"ok": False, "error": encode_error(error)})
        except OSError as error:
            _log.warning(
                "failed to send a control reply to the volume host", operation=message.get("op"), reason=str(error)
            )
        finally:
            self._loop.remove_reader(connection.fileno())
            connection.close()
