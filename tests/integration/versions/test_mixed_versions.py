"""Upgrade and roll back a cluster under load, with daemons that run different builds."""

import asyncio
import random
import re
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from curve_storage import __version__
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.errors import CurveError, FailedPrecondition
from curve_storage.model.feature_level import LEVEL
from curve_storage.playground.layout import DAEMON_MODULES
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from curve_storage.wire.token import Keyring
from tests.support.builds import CURRENT_BUILD, Build, next_level_build, previous_build
from tests.support.etcd_cluster import EtcdCluster
from tests.support.ports import free_ports
from tests.support.waiting import WaitTimeout

CHUNKS = 2
MAX_REQUEST_SECONDS = 20.0
"""Seconds that one request may take during a rolling restart, on a busy machine."""


class Daemon:
    """An MDS or chunkserver process that can be started from any build."""

    def __init__(self, root: Path, kind: str, config: dict[str, Any]) -> None:
        self.kind = kind
        self.name = config["name"]
        self._http = config["http"]
        self._config = root / f"{self.name}.yaml"
        self._config.write_text(yaml.safe_dump(config))
        self.log = root / f"{self.name}.log"
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, build: Build) -> None:
        with self.log.open("ab") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-m", DAEMON_MODULES[self.kind], "--config", str(self._config)],
                env=build.environment, stdout=output, stderr=output,
            )  # fmt: skip

    def assert_runs(self, build: Build) -> None:
        """Check the version that the process reports in its metrics, which ends with the label of its build."""
        with urllib.request.urlopen(f"http://{self._http}/metrics", timeout=20) as reply:
            (version,) = re.findall(r'^curve_build_info\{version="(.*)"\}', reply.read().decode(), re.MULTILINE)
        assert version.endswith(build.label) if build.label else version == __version__, f"{self.name} runs {version}"

    def ready(self, timeout: float = 60.0) -> None:
        """Wait until the readiness probe succeeds."""
        deadline = time.monotonic() + timeout
        while True:
            try:
                with urllib.request.urlopen(f"http://{self._http}/readyz", timeout=5):
                    return
            except OSError as error:
                if time.monotonic() >= deadline:
                    raise WaitTimeout(f"{self.name}: {error}\n{self.log.read_text()[-2000:]}") from error
            time.sleep(0.1)

    async def ended(self, number: int = 0) -> int:
        """Send the signal, if one is given, and return the exit status once the process has exited."""
        process = self._process
        self._process = None
        if process is None:
            return 0
        if number:
            process.send_signal(number)
        try:
            return await asyncio.to_thread(process.wait, 30)
        except subprocess.TimeoutExpired:
            process.kill()
            raise


class Load:
    """A workload that continuously writes blocks of a volume and verifies them by reading them back."""

    def __init__(self, volume: BlockVolume) -> None:
        self._volume = volume
        self._rng = random.Random(7)
        self.content: dict[int, bytes] = {}
        self.longest = 0.0
        self.requests = 0
        self.stopping = False

    async def run(self) -> None:
        while not self.stopping:
            offset = self._rng.randrange(CHUNKS * CHUNK_SIZE // BLOCK_SIZE) * BLOCK_SIZE
            data = self._rng.randbytes(BLOCK_SIZE)
            await self._timed(self._volume.write(offset, data))
            self.content[offset] = data
            await self.check(self._rng.choice(list(self.content)))

    async def check(self, offset: int) -> None:
        found = await self._timed(self._volume.read(offset, BLOCK_SIZE))
        assert bytes(found) == self.content[offset], f"block at {offset} is not as it was written"

    async def _timed(self, work: Any) -> Any:
        began = time.monotonic()
        result = await work
        self.longest = max(self.longest, time.monotonic() - began)
        self.requests += 1
        return result


class MixedVersionCluster:
    """Two MDS processes and three chunkservers, each of which may run a different build."""

    def __init__(self, root: Path, etcd: EtcdCluster) -> None:
        keyring = root / "keyring.json"
        Keyring.generate().save(keyring)
        ports = iter(free_ports(10))

        def local() -> str:
            return f"127.0.0.1:{next(ports)}"

        addresses = [local(), local()]
        prefix = f"versions-{random.getrandbits(32):x}/"
        common = {"keyring": str(keyring)}
        self.mds = [
            Daemon(root, "mds", {
                "name": f"mds{number}", "listen": address, "advertise": address, "http": local(),
                "etcd": {"endpoints": etcd.endpoints, "prefix": prefix},
                "election_ttl": 2, "over_provisioning": 100, "heartbeat": {"unhealthy_after": 3, "grace": 3}, **common,
            }) for number, address in enumerate(addresses, 1)
        ]  # fmt: skip
        self.disks = [
            Daemon(root, "chunkserver", {
                "name": f"cs{number}", "data": str(root / f"cs{number}"), "listen": (address := local()),
                "advertise": address, "http": local(), "mds": addresses, "server": f"s{number}", "zone": f"z{number}",
                "chunk_files": {"size": "160Mi", "first_batch": 2, "ready": 2},
                "log": {"segment_size": "9Mi", "max_size": "36Mi"}, **common,
            }) for number in (1, 2, 3)
        ]  # fmt: skip
        self.cluster = Cluster(ClientConfig(mds=addresses))

    async def status(self) -> pb.StatusReply:
        return await self.cluster.mds.admin.GetStatus(pb.Empty(), timeout=5)

    async def whole(self, timeout: float = 60.0) -> pb.StatusReply:
        """Wait until the cluster is healthy, with all members and a leader in every copyset."""
        deadline = time.monotonic() + timeout
        found: Any = None
        while time.monotonic() < deadline:
            try:
                found = await self.status()
                if found.health == "healthy":
                    return found
            except CurveError as error:
                found = error
            await asyncio.sleep(0.2)
        raise WaitTimeout(f"not healthy after {timeout:.0f} s: {found}")

    async def start(self, build: Build) -> None:
        """Start all daemons from one build, and create a pool."""
        for daemon in (*self.mds, *self.disks):
            daemon.start(build)
        request = pb.CreatePoolRequest(name="default", copysets=4)
        await _until(lambda: self.cluster.mds.topology.CreatePool(request, timeout=20))
        await self.whole()
        for daemon in (*self.mds, *self.disks):
            await asyncio.to_thread(daemon.ready)
            await asyncio.to_thread(daemon.assert_runs, build)

    async def roll_out(self, build: Build, *daemons: Daemon) -> pb.StatusReply:
        """Restart the daemons with the given build, one at a time."""
        for daemon in daemons:
            await daemon.ended(signal.SIGTERM)
            daemon.start(build)
            await asyncio.to_thread(daemon.ready)
            await asyncio.to_thread(daemon.assert_runs, build)
            status = await self.whole()
        return status

    @asynccontextmanager
    async def under_load(self) -> AsyncIterator[None]:
        """Keep writing and reading a new volume, and verify all its data at the end."""
        await self.cluster.mds.namespace.CreateVolume(pb.CreateVolumeRequest(path="/v", size=GiB), timeout=10)
        volume = await BlockVolume.open(self.cluster, path="/v")
        load = Load(volume)
        running = asyncio.create_task(load.run())
        try:
            yield
            load.stopping = True
            await running
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
        print(f"longest wait of I/O during {load.requests} requests: {load.longest:.1f} s")
        assert load.content
        for offset in load.content:
            await load.check(offset)
        if load.longest >= MAX_REQUEST_SECONDS:
            raise WaitTimeout(f"a request waited {load.longest:.1f} s")
        await volume.close()


@pytest.fixture
async def versions(tmp_path: Path, etcd: EtcdCluster) -> AsyncIterator[MixedVersionCluster]:
    made = MixedVersionCluster(tmp_path, etcd)
    yield made
    await made.cluster.close()
    for daemon in (*made.mds, *made.disks):
        await daemon.ended(signal.SIGKILL)


@pytest.mark.etcd
@pytest.mark.timeout(400)
async def test_upgrade_rollback_and_second_upgrade_keep_data_under_load(versions: MixedVersionCluster) -> None:
    mds = versions.mds
    disks = versions.disks
    previous = previous_build()
    await versions.start(previous)
    async with versions.under_load():
        await versions.roll_out(CURRENT_BUILD, *mds, *disks)
        await versions.roll_out(previous, disks[0], *mds, disks[1], disks[2])
        await versions.roll_out(CURRENT_BUILD, *disks, *mds)


@pytest.mark.etcd
@pytest.mark.slow
@pytest.mark.timeout(400)
async def test_older_build_is_refused_only_after_the_feature_level_is_raised(
    versions: MixedVersionCluster, tmp_path: Path
) -> None:
    mds = versions.mds
    disks = versions.disks
    admin = versions.cluster.mds.admin
    newer = next_level_build(tmp_path / "newer")
    await versions.start(CURRENT_BUILD)
    async with versions.under_load():
        level = (await versions.roll_out(newer, *mds, disks[0])).feature_level
        assert level.level == LEVEL and "(s2)" in level.note and "(s3)" in level.note
        await versions.roll_out(CURRENT_BUILD, disks[0])
        level = (await versions.roll_out(newer, *disks)).feature_level
        assert (level.level, level.next) == (LEVEL, LEVEL + 1), "the level must not rise before its delay has passed"
        raised = await _until(lambda: admin.RaiseFeatureLevel(pb.Empty(), timeout=10))
        assert raised.level == LEVEL + 1

    await disks[0].ended(signal.SIGTERM)
    disks[0].start(CURRENT_BUILD)
    assert await disks[0].ended() != 0
    assert f"only feature level {LEVEL}, but the cluster is at level {LEVEL + 1}" in disks[0].log.read_text()
    disks[0].start(newer)
    for daemon in mds:
        await daemon.ended(signal.SIGTERM)
    mds[0].start(CURRENT_BUILD)
    await _until_text(mds[0].log, f"at feature level {LEVEL + 1}, but this MDS supports only up to level {LEVEL}")
    mds[1].start(newer)
    assert (await versions.whole()).feature_level.level == LEVEL + 1


async def _until(work: Any, timeout: float = 60.0) -> Any:
    deadline = time.monotonic() + timeout
    while True:
        try:
            return await work()
        except FailedPrecondition:
            if time.monotonic() > deadline:
                raise
        except CurveError as error:
            if not error.retryable or time.monotonic() > deadline:
                raise
        await asyncio.sleep(0.3)


async def _until_text(path: Path, text: str, timeout: float = 30.0) -> None:
    deadline = time.monotonic() + timeout
    while text not in path.read_text():
        if time.monotonic() >= deadline:
            raise WaitTimeout(path.read_text()[-2000:])
        await asyncio.sleep(0.2)
