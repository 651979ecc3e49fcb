"""An object server assembled: its directory, its data port, its HTTP port."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from curve_storage.errors import ConfigError, InUse
from curve_storage.objectserver.config import ObjectServerConfig
from curve_storage.objectserver.service import ObjectService
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.http import HttpEndpoint
from curve_storage.units import MiB
from curve_storage.wire.channel import split_address
from curve_storage.wire.server import Server
from curve_storage.wire.token import Keyring, TokenVerifier

_IN_HAND: Final = 128
"""Requests; more are answered `overloaded`, and come again."""
_IN_HAND_BYTES: Final = 128 * MiB

log = logs.get("objectserver")


class ObjectServer:
    def __init__(self, config: ObjectServerConfig) -> None:
        self._config = config
        self._closing = AsyncExitStack()
        self.port = 0
        self.http_port = 0

    async def start(self) -> None:
        """Raises CurveError: a directory that is missing or another server's, an address in use."""
        config = self._config
        self._closing.callback(os.close, _locked(config.data))
        verifier = None if config.keyring is None else TokenVerifier(Keyring.load(config.keyring))
        server = Server(verifier=verifier, tls=config.tls, max_inflight=_IN_HAND, max_inflight_bytes=_IN_HAND_BYTES)
        service = ObjectService(config.data)
        service.register(server)
        self._closing.push_async_callback(service.finish)
        self.port = await server.start(*split_address(config.listen))
        self._closing.push_async_callback(server.stop)
        for name, text in (("total", "Size of the disk of the objects"), ("free", "What is left of it")):
            metrics.gauge(f"curve_objectserver_disk_{name}_bytes", text).set_function(_space(config.data, name))
        host, port = split_address(config.http)
        http = HttpEndpoint(host, port, metrics.registry(), self._trouble, self._trouble)
        self.http_port = await http.start()
        self._closing.push_async_callback(http.stop)
        log.info("serving", port=self.port, data=str(config.data))

    def _trouble(self) -> str | None:
        """A full disk is none: reading and deleting go on."""
        try:
            self._config.data.stat()
        except OSError as error:
            return f"{self._config.data}: {error.strerror}"
        return None

    async def stop(self) -> None:
        """Safe after a failed start."""
        await self._closing.aclose()


def _locked(data: Path) -> int:
    """It is not made here: its disk may just not be mounted."""
    try:
        descriptor = os.open(data, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        raise ConfigError(
            f"`data` is no directory: {error.strerror}", where=str(data), todo="Make it, or mount its disk"
        ) from error
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        raise InUse(
            f"it cannot be locked: {error.strerror}", where=str(data), todo="End the object server that uses it"
        ) from error
    return descriptor


def _space(data: Path, what: str) -> Callable[[], float]:
    def measure() -> float:
        try:
            return float(getattr(shutil.disk_usage(data), what))
        except OSError:
            return float("nan")

    return measure
