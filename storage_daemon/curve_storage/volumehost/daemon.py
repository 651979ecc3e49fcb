"""The life cycle of a volume host: wait for the active-host lock, serve, step down for a successor, and exit.

In a container, data processes are killed when their volume host exits. If `hand_over` is configured, a host that has
stepped down or received SIGTERM therefore keeps running until its successor has replaced each of its data processes by
a live upgrade. If the successor dies, the old host becomes active again.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from curve_storage.clock import Clock
from curve_storage.errors import InUse
from curve_storage.proto import volumehost_pb2_grpc
from curve_storage.rpc.server import listen, make_server
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.http import HttpEndpoint
from curve_storage.volumehost.active_lock import Office
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.host import VolumeHost
from curve_storage.volumehost.metrics import VolumeCollector
from curve_storage.volumehost.service import VolumeHostService
from curve_storage.volumehost.supervisor.process_handle import DataProcess

_GRACE = 5.0
"""Seconds that gRPC calls in progress get to complete when the server stops."""
_LOOK = 0.25
"""Seconds between checks of the active-host lock and of the exit condition."""
_log = logs.get("volumehost")


class Daemon:
    """The volume host process, which alternates between standby and active until it is stopped."""

    def __init__(self, config: VolumeHostConfig, clock: Clock) -> None:
        self._config = config
        self._clock = clock
        self._office = Office(config.root, makes_way=config.hand_over > 0)
        self._host: VolumeHost | None = None
        self._started = False
        self._has_acted = False
        self._has_made_way = False
        self._left: list[DataProcess] = []
        """The data processes that this process started while it was active earlier."""
        self._end = math.inf
        self._told = asyncio.Event()

    def stop(self) -> None:
        """Make `run` return as soon as no I/O depends on this process, but after `hand_over` seconds at the latest."""
        self._end = min(self._end, self._clock.monotonic() + self._config.hand_over)
        self._told.set()

    async def run(self) -> None:
        """Run the volume host until `stop` takes effect.

        Raises:
            InUse: Another volume host is active, and `hand_over` is not configured.
        """
        acts = self._office.take(ask=self._config.hand_over > 0)
        if not acts and not self._config.hand_over:
            raise InUse(
                "cannot start: another volume host is running in this directory",
                where=str(self._config.root),
                todo="Stop it first",
            )
        address, _, port = self._config.http.rpartition(":")
        http = HttpEndpoint(address, int(port), metrics.registry(), lambda: None, self._not_ready)
        await http.start()
        while not self._over():
            if acts:
                await self._act()
            else:
                await asyncio.sleep(_LOOK)
            acts = not self._over() and self._office.take(ask=not self._has_acted)
        await http.stop()
        _log.info("stopped", data_processes=len(self._children()))

    def _not_ready(self) -> str | None:
        """Return why the pod is not ready, or None if it is ready.

        In a rolling update, Kubernetes deletes the old pod as soon as the new pod is ready or the old pod is not ready.
        Both pods must avoid that until the handover is complete.
        """
        host = self._host
        if self._has_made_way and (host is None or not self._started):
            # Stay ready after stepping down, and also while resuming after a failed successor.
            return None
        if host is None:
            return None if self._office.stubborn else "waiting for the previous volume host to step down"
        if host.keeper_problem or not self._started:
            return host.keeper_problem or "attachments are being resumed"
        if self._config.hand_over and (count := len(host.inherited())):
            return (
                f"{count} data process(es) of the previous volume host are not replaced yet; see the log for the reason"
            )
        return None

    def _children(self) -> list[DataProcess]:
        present = self._host.children() if self._host is not None else []
        return [process for process in {*self._left, *present} if process.alive]

    def _over(self) -> bool:
        """Return whether a stop was requested and the process may exit now."""
        if not self._told.is_set():
            return False
        # An operation in progress may still start a new data process.
        busy = self._host is not None and self._host.busy
        return self._clock.monotonic() >= self._end or not (busy or self._children())

    async def _until(self, done: Callable[[], bool], task: asyncio.Task[None] | None = None) -> None:
        """Wait until `done` returns true or `task` completes. Meanwhile, announce a requested stop to the standby."""
        told = asyncio.create_task(self._told.wait())
        try:
            while not (done() or (task is not None and task.done())):
                if told.done():
                    self._office.announce_leaving()
                if waiting := [each for each in (told, task) if each is not None and not each.done()]:
                    await asyncio.wait(waiting, timeout=_LOOK, return_when=asyncio.FIRST_COMPLETED)
                else:
                    await asyncio.sleep(_LOOK)
        finally:
            told.cancel()

    async def _act(self) -> None:
        """Run as the active volume host until the process must exit or another host requests the lock."""
        host = self._host = VolumeHost(self._config, self._clock)
        self._started, self._has_acted = False, True
        collector = VolumeCollector(host, self._config.kept)
        metrics.registry().register(collector)
        starting = asyncio.create_task(host.start())
        await self._until(self._over, starting)
        if starting.done():
            starting.result()
            await self._serve(host)
        else:
            starting.cancel()
            await asyncio.wait([starting])
        await host.stop()
        metrics.registry().unregister(collector)
        self._left, self._host, self._has_made_way = self._children(), None, True
        # An exiting process keeps the lock, so that it is released only after all operations of this host have ended.
        if not self._over():
            self._office.give_up()
            _log.info("stepped down for another volume host", data_processes=len(self._left))

    async def _serve(self, host: VolumeHost) -> None:
        server = make_server()
        volumehost_pb2_grpc.add_VolumeHostServicer_to_server(VolumeHostService(host), server)
        listen(server, f"unix:{self._config.socket}")
        await server.start()
        self._started = True
        _log.info("serving", socket=str(self._config.socket), volumes=len(host.attachments))
        replacing = asyncio.create_task(host.replace_inherited()) if self._config.hand_over else None
        await self._until(lambda: self._over() or self._office.wanted())
        if replacing is not None:
            replacing.cancel()
        await server.stop(_GRACE)
        # This process keeps running, so its operations must complete before the next host becomes active.
        await self._until(lambda: self._over() or not host.busy)
