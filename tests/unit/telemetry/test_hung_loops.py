"""A background loop that hangs in a real daemon shows on its /healthz, and fails it only where a restart helps.

The chunkserver needs a cluster to start its loops, so tests/simulation/scenarios/test_background_loops.py covers it.
"""

import asyncio
import json
import tempfile
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import ClientSession, web

from curve_csi.fs.node_mounts import NodeMounts
from curve_csi.main import Driver
from curve_csi.options import parse
from curve_operator.controllers.snapshot_schedule import reconcile as schedules
from curve_operator.controllers.snapshot_schedule import sweeps
from curve_operator.runtime import process as operator_process
from curve_storage.aio.repeat import HANG_AFTER_SECONDS
from curve_storage.clock import SystemClock
from curve_storage.coordination.election import EtcdElection
from curve_storage.dashboard.monitor import Monitor
from curve_storage.dashboard.server import create_app
from curve_storage.fs.objectserver.config import ObjectServerConfig, VolumeConfig
from curve_storage.fs.objectserver.daemon import ObjectServer
from curve_storage.fs.objectserver.failover import FailoverBackend
from curve_storage.fs.worker import main as worker_main
from curve_storage.fs.worker.daemon import Worker
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.daemon import MdsDaemon
from curve_storage.mds.state.standby import StandbyTables
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.daemon import SnapshotCloneDaemon
from curve_storage.snapshotclone.tasks.runner import TaskRunner
from curve_storage.startup.config import EtcdConfig
from curve_storage.telemetry import logs
from curve_storage.volumehost.block import orphans
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.daemon import VolumeHostDaemon
from curve_storage.volumehost.fs.registry import MountRegistry
from curve_storage.volumehost.host import VolumeHost
from curve_storage.wire.token import Keyring
from tests.support.dashboard import Environment
from tests.support.hung_loops import seconds_later
from tests.support.ports import free_ports

NOBODY = "127.0.0.1:1"
"""The address of every other component. Nothing listens there."""


@dataclass
class Machine:
    """What a daemon needs in order to start, and the means to make one of its functions hang."""

    directory: Path
    listen: str
    http: str
    patch: pytest.MonkeyPatch
    is_hanging: asyncio.Event

    def hang_in(self, owner: object, function: str) -> None:
        async def hang(*_: object) -> None:
            self.is_hanging.set()
            await asyncio.Event().wait()

        self.patch.setattr(owner, function, hang)

    def write_keyring(self) -> Path:
        path = self.directory / "keyring"
        Keyring.generate().save(path)
        return path


async def mds(machine: Machine) -> None:
    machine.hang_in(StandbyTables, "refresh")
    config = MdsConfig(
        name="a",
        listen=machine.listen,
        advertise=machine.listen,
        http=machine.http,
        etcd=EtcdConfig(endpoints=[NOBODY]),
        keyring=machine.write_keyring(),
    )
    await MdsDaemon(config, SystemClock()).run()


async def snapshotclone(machine: Machine) -> None:
    machine.patch.setattr(EtcdElection, "campaign", AsyncMock())
    machine.hang_in(TaskRunner, "resume")
    config = SnapshotCloneConfig(
        name="a",
        listen=machine.listen,
        advertise=machine.listen,
        http=machine.http,
        mds=[NOBODY],
        etcd=EtcdConfig(endpoints=[NOBODY]),
    )
    await SnapshotCloneDaemon(config, SystemClock()).run()


async def maintenance_worker(machine: Machine) -> None:
    machine.hang_in(Worker, "_reconcile")
    machine.patch.setattr(logs, "configure", Mock())
    path = machine.directory / "worker.yaml"
    path.write_text(json.dumps({"mds": [NOBODY], "http": machine.http}))
    await worker_main._serve(path, asyncio.Event())


async def object_server(machine: Machine) -> None:
    machine.hang_in(FailoverBackend, "_grow")
    machine.patch.setattr(FailoverBackend, "_poll_mds", AsyncMock())
    volume = VolumeConfig(path="/store", mds=[NOBODY], service=NOBODY)
    server = ObjectServer(
        ObjectServerConfig(
            volume=volume,
            listen=machine.listen,
            advertise=machine.listen,
            http=machine.http,
            keyring=machine.write_keyring(),
        )
    )
    await server.start()
    try:
        await asyncio.Event().wait()
    finally:
        await server.stop()


async def volume_host(machine: Machine) -> None:
    machine.patch.setattr(VolumeHost, "_wait_for_keeper", AsyncMock())
    machine.patch.setattr(orphans, "remove_orphans", AsyncMock())
    machine.patch.setattr(MountRegistry, "start", AsyncMock())
    machine.hang_in(VolumeHost, "_check_keeper")
    daemon = VolumeHostDaemon(VolumeHostConfig(root=machine.directory, node="a", http=machine.http), SystemClock())
    running = asyncio.create_task(daemon.run())
    try:
        await asyncio.shield(running)
    finally:
        daemon.stop()
        await running


async def csi_node_plugin(machine: Machine) -> None:
    machine.hang_in(NodeMounts, "_release_unused")
    # The paths of pytest's directories are too long for sockets.
    with tempfile.TemporaryDirectory() as top:
        line = f"node --endpoint=unix:{top}/block --fs-endpoint=unix:{top}/fs --node-id=n1 --node=n1=a"
        options = [*line.split(), f"--mounts-dir={top}/mounts", f"--volumehost={top}/host", f"--http={machine.http}"]
        driver = Driver(parse(options))
        await driver.start()
        try:
            await asyncio.Event().wait()
        finally:
            await driver.stop()


async def dashboard(machine: Machine) -> None:
    machine.hang_in(Monitor, "refresh")
    environment = Environment()
    runner = web.AppRunner(create_app(environment.backend, environment.clock))
    await runner.setup()
    host, _, port = machine.http.partition(":")
    try:
        await web.TCPSite(runner, host, int(port)).start()
        await asyncio.Event().wait()
    finally:
        await runner.cleanup()


async def operator(machine: Machine) -> None:
    async def wait_for_ever(*_: object, **__: object) -> None:
        await asyncio.Event().wait()

    async def watch_until_stopped(*, stop_flag: asyncio.Event, **_: object) -> None:
        await stop_flag.wait()

    machine.hang_in(schedules, "reconcile_all")
    lease = AsyncMock(keep_renewing=wait_for_ever)
    machine.patch.setattr(operator_process, "LeaderElector", lambda *_, **__: lease)
    machine.patch.setattr(operator_process, "connect", lambda **_: nullcontext(AsyncMock()))
    machine.patch.setattr(operator_process.kopf, "operator", watch_until_stopped)
    machine.patch.setattr(operator_process.owned_watches, "serve", wait_for_ever)
    machine.patch.setattr(operator_process.node_certificates, "serve", wait_for_ever)
    machine.patch.setattr(sweeps, "sweep", AsyncMock())
    host, _, port = machine.http.partition(":")
    process = operator_process.OperatorProcess("image", (), "system", "a", (host, int(port)), snapshot_schedules=True)
    await process.run(asyncio.Event())


@asynccontextmanager
async def running(work: Coroutine[Any, Any, None]) -> AsyncIterator[asyncio.Task[None]]:
    task = asyncio.create_task(work)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()


async def get(address: str, path: str) -> tuple[int, str]:
    """Return the status and the text of a page, as soon as the daemon listens."""
    async with asyncio.timeout(20), ClientSession() as session:
        while True:
            try:
                async with session.get(f"http://{address}{path}") as reply:
                    return reply.status, await reply.text()
            except OSError:
                await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("daemon", "loop", "status"),
    [
        (mds, "leadership", 503),
        (snapshotclone, "leadership", 503),
        (maintenance_worker, "file system list", 503),
        (dashboard, "cluster state", 503),
        (operator, "snapshot schedules", 503),
        (object_server, "volume growth", 200),
        (volume_host, "keeper check", 200),
        (csi_node_plugin, "unused mounts", 200),
    ],
)
async def test_health_endpoint_names_the_loop_that_hangs(
    daemon: Callable[[Machine], Coroutine[Any, Any, None]],
    loop: str,
    status: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    listen, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    machine = Machine(tmp_path, listen, http, monkeypatch, asyncio.Event())
    async with running(daemon(machine)):
        await asyncio.wait_for(machine.is_hanging.wait(), 20)
        assert await get(http, "/healthz") == (200, "ok\n")
        with seconds_later(HANG_AFTER_SECONDS + 1):
            found_status, text = await get(http, "/healthz")
            assert f'hung: the loop "{loop}"' in text
            assert found_status == status, text
            if daemon is not dashboard:
                assert f'curve_background_loops_hung{{loop="{loop}"}} 1.0' in (await get(http, "/metrics"))[1]
