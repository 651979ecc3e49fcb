"""Asynchronous clients for the keeper's socket and for the control sockets of data processes."""

import asyncio
import os
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from curve_storage.errors import CurveError, DeadlineExceeded, Internal, NewerVersion, NotFound, Unavailable
from curve_storage.volumehost.ipc import packet
from curve_storage.volumehost.ipc.error_details import ErrorDetails


class Outcome(msgspec.Struct):
    """The fields by which every reply says whether the request has succeeded. The keeper's errors are plain text."""

    ok: bool = False
    error: ErrorDetails | str | None = None


async def request(
    path: Path, message: dict[str, Any], descriptors: Sequence[int] = (), *, timeout: float
) -> tuple[dict[str, Any], list[int]]:
    """Send one request on a new connection, and return the reply and its descriptors, which the caller must close.

    Raises:
        Unavailable: No process listens, or the peer closed the connection.
        DeadlineExceeded: No reply arrived within `timeout` seconds.
        CurveError: The peer refused the request with this error.
    """
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
    try:
        try:
            connection.connect(str(path))
            packet.send(connection, {"version": packet.VERSION, **message}, descriptors)
            await _wait_readable(connection, timeout, path)
            received = packet.receive(connection)
        except (OSError, ValueError) as error:
            raise Unavailable(f"the request on the control socket got no answer: {error}", where=str(path)) from error
        if received is None:
            raise Unavailable("the control socket connection was closed without an answer", where=str(path))
        reply, found = received
        if (refusal := _find_refusal(reply, path)) is not None:
            for descriptor in found:
                os.close(descriptor)
            raise refusal
        return reply, found
    finally:
        connection.close()


async def _wait_readable(connection: socket.socket, timeout: float, path: Path) -> None:
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[None] = loop.create_future()
    loop.add_reader(connection.fileno(), _set_ready, ready)
    try:
        async with asyncio.timeout(timeout):
            await ready
    except TimeoutError as error:
        raise DeadlineExceeded(
            f"the request on the control socket got no answer within {timeout:g} s", where=str(path)
        ) from error
    finally:
        loop.remove_reader(connection.fileno())


def _set_ready(ready: asyncio.Future[None]) -> None:
    if not ready.done():
        ready.set_result(None)


def _find_refusal(reply: dict[str, Any], path: Path) -> CurveError | None:
    """Return the error that a reply reports, or None if the request has succeeded."""
    try:
        outcome = msgspec.convert(reply, Outcome)
    except msgspec.ValidationError as error:
        return NewerVersion(f"cannot read the reply on a control socket: {error}", where=str(path))
    if outcome.ok:
        return None
    if isinstance(outcome.error, ErrorDetails):
        return outcome.error.to_error()
    return Internal(str(outcome.error), where=str(path))


class KeeperClient:
    """A client for the keeper, the process that holds /dev/fuse descriptors open while data processes restart.

    All calls raise Unavailable or DeadlineExceeded if the keeper does not reply.
    """

    def __init__(self, path: Path, *, timeout: float = 5.0) -> None:
        self.path = path
        self._timeout = timeout

    async def _call(
        self, operation: str, descriptors: Sequence[int] = (), **fields: Any
    ) -> tuple[dict[str, Any], list[int]]:
        try:
            return await request(self.path, {"op": operation, **fields}, descriptors, timeout=self._timeout)
        except Unavailable as error:
            raise Unavailable(
                f"the keeper is not running: {error.what}", where=str(self.path), todo="Start curve-keeper"
            ) from error

    async def ping(self) -> int:
        """Return the PID of the keeper."""
        reply, _ = await self._call("ping")
        return int(reply["pid"])

    async def store(self, name: str, blob: Any, descriptor: int | None = None) -> None:
        """Have the keeper hold a copy of a descriptor under `name`, together with the JSON value `blob`.

        Without a descriptor, only the JSON value of an existing entry is updated.
        """
        await self._call("store", () if descriptor is None else (descriptor,), name=name, blob=blob)

    async def names(self) -> dict[str, Any]:
        """Return the names of all descriptors that the keeper holds, each with the JSON value stored with it."""
        names: dict[str, Any] = {}
        while True:
            reply, _ = await self._call("list", after=max(names, default=""))
            names |= reply["names"]
            if not reply.get("more"):
                return names

    async def get(self, name: str) -> tuple[int, Any]:
        """Return a copy of the descriptor that the keeper holds under `name`, and the JSON value stored with it.

        The caller must close the descriptor. Raises NotFound for an unknown name.
        """
        try:
            reply, descriptors = await self._call("get", name=name)
        # The keeper's refusals are plain text, which arrives as Internal. It refuses a valid `get` only for an unknown
        # name.
        except Internal as error:
            raise NotFound(error.what, where=name) from error
        return descriptors[0], reply["blob"]

    async def delete(self, name: str) -> bool:
        """Make the keeper close the descriptor that it holds under `name`, and return whether there was one."""
        reply, _ = await self._call("delete", name=name)
        return bool(reply["found"])
