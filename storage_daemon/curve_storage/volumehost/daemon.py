"""The life of a volume host: it waits for the node's `office`, acts, makes way for a successor, and ends.

In a container the data processes end with their host. So with `hand_over` a host that has made way, or is told to stop,
lives on until its successor has replaced each of them by a live upgrade; and it acts again if that one dies.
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
_LOOK = 0.25
_log = logs.get("volumehost")


class Daemon:
    def __init__(self, config: VolumeHostConfig, clock: Clock) -> None:
        self._config = config
        self._clock = clock
        self._office = Office(config.root, makes_way=config.hand_over > 0)
        self._host: VolumeHost | None = None
        self._started = False
        self._has_acted = False
        self._has_made_way = False
        self._left: list[DataProcess] = []
        """Its children of the times when it has acted."""
        self._end = math.inf
        self._told = asyncio.Event()

    def stop(self) -> None:
        """`run` returns: at once, or when no I/O depends on this process, within `hand_over` seconds."""
        self._end = min(self._end, self._clock.monotonic() + self._config.hand_over)
        self._told.set()

    async def run(self) -> None:
        """Raises InUse when another host acts, unless this one can wait for it."""
        acts = self._office.take(ask=self._config.hand_over > 0)
        if not acts and not self._config.hand_over:
            raise InUse("another volume host runs here", where=str(self._config.root), todo="Stop it first")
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
        """Kubernetes ends the pod before this one when this one is ready, or that one is not."""
        host = self._host
        if self._has_made_way and (host is None or not self._started):
            return None  # also while it comes back for a successor that has failed
        if host is None:
            return None if self._office.stubborn else "the host before this one is making way"
        if host.keeper_problem or not self._started:
            return host.keeper_problem or "attachments are being resumed"
        if self._config.hand_over and (count := len(host.inherited())):
            return f"{count} data process(es) of the host before this one are not replaced yet; the log says why"
        return None

    def _children(self) -> list[DataProcess]:
        present = self._host.children() if self._host is not None else []
        return [process for process in {*self._left, *present} if process.alive]

    def _over(self) -> bool:
        if not self._told.is_set():
            return False
        busy = self._host is not None and self._host.busy  # that may end with a new child
        return self._clock.monotonic() >= self._end or not (busy or self._children())

    async def _until(self, done: Callable[[], bool], task: asyncio.Task[None] | None = None) -> None:
        """Or until the task has ended."""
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
        if not self._over():  # else the office goes with the process, and with all that this host has begun
            self._office.give_up()
            _log.info("made way for another host", data_processes=len(self._left))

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
        # This process lives on: nothing that it has begun may go on beside the next host.
        await self._until(lambda: self._over() or not host.busy)
