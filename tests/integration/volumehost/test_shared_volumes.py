"""Test a shared block volume on the loop devices of three volume hosts, and the requests of pods for its ownership."""

import asyncio
import errno
import json
import mmap
import os
import random
import shlex
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import pytest
import yaml
from aiohttp import ClientSession

from curve_csi.block.node import NodeService
from curve_csi.block.ownership_api import OwnershipApi
from curve_csi.host import mounts
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_kube.client import KubeClient
from curve_kube.credentials import in_cluster_or_kubeconfig
from curve_kube.direct import DirectConnection
from curve_storage.cli.connect import connect_mds
from curve_storage.errors import DeadlineExceeded, FailedPrecondition, InUse, PermissionDenied, Unavailable
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.processes import is_alive
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.system.kernel import supports_fuse_resend
from curve_storage.units import BLOCK_SIZE, GiB
from testkit.docs.documents import ROOT, blocks
from tests.integration.volumehost.conftest import Node, run, until
from tests.support.chart_objects import manifests
from tests.support.control_plane import ControlPlane
from tests.support.ownership import SIZE, Contest

ROUNDS = int(os.environ.get("CURVE_TEST_ROUNDS", "30"))
DRIVER = "block.csi.curve.io"
A = b"a" * BLOCK_SIZE
B = b"b" * BLOCK_SIZE
pytestmark = [
    pytest.mark.root,
    pytest.mark.etcd,
    pytest.mark.timeout(400 + 2 * ROUNDS),
    pytest.mark.slow,
]


class ClusterNode(Node):
    """A node whose volume host serves the volumes of a playground."""

    def __init__(self, folder: Path, name: str, client: Path) -> None:
        super().__init__(folder, 0)
        self.name = name
        settings = {"root": str(self.root), "node": name, "http": "127.0.0.1:0", "client": str(client)}
        self.config.write_text(json.dumps(settings))

    def spawn_host(self, config: Path, devices: Path | None = None) -> subprocess.Popen[bytes]:
        return self._start("main.log", [sys.executable, "-m", "curve_storage.volumehost.main", "--config", str(config)])


class Device:
    """Direct I/O on one node's loop device."""

    def __init__(self, node: ClusterNode, attachment: pb.Attachment) -> None:
        self.node = node
        self.volume_id = attachment.volume_id
        self.path = attachment.device
        self.epoch = attachment.epoch
        self.descriptor = os.open(self.path, os.O_RDWR | os.O_DIRECT)

    async def read(self, offset: int, length: int = BLOCK_SIZE) -> bytes:
        buffer = mmap.mmap(-1, length)
        assert await asyncio.to_thread(os.preadv, self.descriptor, [buffer], offset) == length
        return bytes(buffer)

    async def write(self, offset: int, data: bytes) -> None:
        buffer = mmap.mmap(-1, len(data))
        buffer.write(data)
        try:
            await asyncio.to_thread(os.pwrite, self.descriptor, buffer, offset)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            raise PermissionDenied("the write was refused") from error

    async def acquire(self, timeout: float = 60) -> None:
        try:
            await asyncio.to_thread(self.node.call, "Acquire", pb.AcquireRequest(volume_id=self.volume_id))
        except Unavailable as error:
            await asyncio.to_thread(self.node.healthy, self.volume_id)
            raise DeadlineExceeded("the data process was being replaced") from error


@pytest.fixture(scope="module")
def playground(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    made = Playground(tmp_path_factory.mktemp("sv"))
    try:
        asyncio.run(made.up(PlaygroundOptions(disk_size=5 * GiB, volumehost=False), timeout=180))
        yield made
    finally:
        assert not asyncio.run(made.down(delete=True))


@pytest.fixture(scope="module")
def nodes(playground: Playground, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[ClusterNode]]:
    made = [ClusterNode(tmp_path_factory.mktemp(name), name, playground.directory / "client.yaml") for name in "abc"]
    with ExitStack() as cleanup:
        for node in made:
            cleanup.callback(node.undo)
            node.start_keeper()
            node.start_host()
        yield made


@pytest.fixture
async def devices(playground: Playground, nodes: list[ClusterNode]) -> AsyncIterator[list[Device]]:
    """Provide the volume /disk, blank and owned by the first node. The tests share its attachments."""
    async with connect_mds(playground.directory / "client.yaml") as client:
        namespace = client.namespace
        made = []
        if not nodes[0].devices_used:
            await namespace.CreateVolume(mds.CreateVolumeRequest(path="/disk", size=SIZE), timeout=60)
        for node in nodes:
            request = mds.AttachVolumeRequest(
                volume={"path": "/disk"}, holder=holder_messages.for_node(node.name), sharing=mds.SHARING_EXPLICIT
            )
            granted = await namespace.AttachVolume(request, timeout=60)
            made.append(Device(node, node.attach(granted.volume.id, epoch=granted.epoch, shared=True)))
    await made[0].acquire()
    run("blkdiscard", "--force", made[0].path)
    yield made
    for device in made:
        os.close(device.descriptor)


async def test_writers_that_take_ownership_from_each_other_never_corrupt_the_volume(
    playground: Playground, devices: list[Device]
) -> None:
    def kill_daemon(name: str) -> None:
        identity = playground.identity(name)
        os.kill(identity.pid, signal.SIGKILL)
        until(lambda: not is_alive(identity), f"{name} ends")
        playground.start_missing(playground.layout())

    def upgrade(device: Device) -> None:
        device.node.healthy(device.volume_id)
        assert not device.node.call("Upgrade", pb.UpgradeRequest()).upgraded[0].error

    def kill_data_process(device: Device) -> None:
        # Older kernels fail the requests in flight.
        number = signal.SIGKILL if supports_fuse_resend(os.uname().release) else signal.SIGINT
        os.kill(device.node.healthy(device.volume_id).pid, number)

    faults = [
        *((fault, device) for fault in (upgrade, kill_data_process) for device in devices[:2]),
        *((kill_daemon, name) for name in ("chunkserver1", "mds1", "mds2")),
    ] * (1 + ROUNDS // 500)
    progress = asyncio.Event()
    contest = Contest(ROUNDS, random.Random(), progress.set)

    async def inject() -> None:
        for number, (fault, victim) in enumerate(faults, start=1):
            while contest.completed < ROUNDS * number // (len(faults) + 1):
                progress.clear()
                await progress.wait()
            await asyncio.to_thread(fault, victim)

    await asyncio.gather(
        contest.run_writer(0, devices[0]), contest.run_writer(1, devices[1]), contest.run_reader(devices[2]), inject()
    )
    print(f"{contest}; {len(faults)} faults")
    assert contest.refused


async def test_write_of_a_stopped_owner_fails_when_it_continues_after_a_takeover(devices: list[Device]) -> None:
    first, second, third = devices
    await first.write(0, A)
    pid = first.node.healthy(first.volume_id).pid
    os.kill(pid, signal.SIGSTOP)
    late = asyncio.ensure_future(first.write(0, B))
    await second.acquire()
    os.kill(pid, signal.SIGCONT)
    with pytest.raises(PermissionDenied):
        await late
    assert await first.read(0) == await third.read(0) == A


async def test_acquiring_drops_the_clean_and_dirty_pages_of_an_earlier_ownership(devices: list[Device]) -> None:
    first, second, _ = devices
    with open(first.path, "r+b", buffering=0) as cached:
        os.pread(cached.fileno(), BLOCK_SIZE, GiB)
        os.pwrite(cached.fileno(), A, 0)
        await second.acquire()
        for offset in (0, GiB):
            await second.write(offset, B)
        await first.acquire()
        assert [os.pread(cached.fileno(), BLOCK_SIZE, offset) for offset in (0, GiB)] == [B, B]
    assert await second.read(0) == B


async def test_file_system_moves_to_the_new_owner_and_its_old_mount_prevents_a_return(
    devices: list[Device], tmp_path: Path
) -> None:
    first, second, _ = devices
    first.node.format_and_mount(first.path, tmp_path / "old")
    run("dd", "if=/dev/zero", f"of={tmp_path}/old/early", "count=1", "conv=fsync")
    await second.acquire()
    with pytest.raises(AssertionError, match=r"Input/output error|Read-only"):
        run("dd", "if=/dev/zero", f"of={tmp_path}/old/late", "count=1", "conv=fsync")
    with pytest.raises(InUse):
        await first.acquire()
    first.node.unmount(tmp_path / "old")
    run("e2fsck", "-p", "-E", "journal_only", second.path)
    run("e2fsck", "-fn", second.path)
    listing = run("debugfs", "-R", "ls", second.path)
    assert "early" in listing and "late" not in listing


async def test_commands_of_the_guide_acquire_the_volume(playground: Playground, devices: list[Device]) -> None:
    def curve(line: str) -> str:
        settings = f"CURVE_CLIENT_CONFIG={playground.directory}/client.yaml", f"CURVE_VOLUMEHOST={socket}"
        return run("env", *settings, sys.executable, "-m", "curve_storage.cli.main", *shlex.split(line)[1:])

    socket = devices[1].node.root / "host.sock"
    (guide,) = (each for each in blocks(ROOT / "docs/how-to/share-a-block-volume.md") if "--shared" in each.text)
    assert [curve(line).strip() for line in guide.text.splitlines()] == [devices[1].path, "/disk acquired"]
    await devices[1].write(0, B)
    shown = " ".join(curve("curve volume show /disk").replace(":", "").split())
    assert "attached to a, b, c write ownership explicit writing node b" in shown


@pytest.fixture
def plane(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlPlane]:
    """Provide an API server, and set KUBECONFIG to the permissions that the chart gives to the node plugin."""
    with ControlPlane(tmp_path_factory.mktemp("plane")) as made:
        made.apply(manifests("curve", "default", None, "--show-only=templates/csi/rbac.yaml"))
        config = yaml.safe_load(made.kubeconfig.read_text())
        config["users"][0]["user"] = {"token": made.kubectl("create", "token", "curve-csi-node").stdout.strip()}
        (own := made.kubeconfig.with_name("node.conf")).write_text(json.dumps(config))
        monkeypatch.setenv("KUBECONFIG", str(own))
        yield made


async def test_pod_can_acquire_only_a_device_that_is_published_to_it_for_writing(
    plane: ControlPlane, devices: list[Device], tmp_path: Path
) -> None:
    owner, device, _ = devices
    uids = {
        name: plane.kubectl("run", name, "--image=none", "--output=jsonpath={.metadata.uid}").stdout
        for name in ("user", "other")
    }

    async def publish(pod: str, *, read_only: bool = False) -> str:
        target = f"{tmp_path}/volumeDevices/publish/pv/{uids[pod]}"
        cleanup.push_async_callback(mounts.unmount, target)
        request = csi.NodePublishVolumeRequest(
            volume_id=f"1.test.default.{device.volume_id:x}",
            staging_target_path=str(tmp_path),
            target_path=target,
            publish_context={"epoch": str(device.epoch), "shared": "explicit"},
            volume_capability={"block": {}, "access_mode": {"mode": "MULTI_NODE_MULTI_WRITER"}},
            readonly=read_only,
        )
        await service.NodePublishVolume(request, None)
        return target

    async def ask(pod: str, *, audience: str = DRIVER, path: str = device.path) -> int:
        bound = ["--bound-object-kind=Pod", f"--bound-object-name={pod}"] if pod else []
        token = plane.kubectl("create", "token", "default", f"--audience={audience}", *bound).stdout.strip()
        assert token
        url = f"/v1/devices/{run('stat', '-c', '%Hr:%Lr', path).strip()}/acquire"
        return (await client.post(url, headers={"Authorization": f"Bearer {token}"})).status

    async with AsyncExitStack() as cleanup:
        host = VolumeHostClient(str(device.node.root / "host.sock"))
        cleanup.push_async_callback(host.close)
        service = NodeService(host, FixedNodes({}), "b", DRIVER)
        cleanup.push_async_callback(service.devices.release, device.volume_id)
        api = OwnershipApi(host, KubeClient(DirectConnection(in_cluster_or_kubeconfig(), short_lived=True)), DRIVER)
        cleanup.push_async_callback(api.stop)
        client = await cleanup.enter_async_context(ClientSession(f"http://127.0.0.1:{api.start('127.0.0.1', 0)}"))
        target = await publish("user", read_only=True)
        assert await ask("user") == 403
        await mounts.unmount(target)
        await publish("user")
        with pytest.raises(FailedPrecondition, match="one pod on each node"):
            await publish("other")
        assert (await client.post("/v1/devices/disk/acquire")).status == 400
        assert await ask("") == await ask("user", audience="another") == 401
        assert await ask("other") == await ask("user", path=owner.path) == 403
        await owner.write(0, A)

        assert await ask("user") == 200
        await device.write(0, B)
        with pytest.raises(PermissionDenied):
            await owner.write(0, A)
