"""Test the volume host against a playground: crashes, upgrades, fencing, a second writer, expansion and discard."""

import asyncio
import errno
import json
import mmap
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.proto import mds_pb2, volumehost_pb2_grpc
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.rpc.errors import from_status
from curve_storage.units import GiB, MiB
from testkit.workloads.synced_log import KINDS, Log
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.root, pytest.mark.etcd, pytest.mark.timeout(400)]


class Node:
    """A client for the playground's volume host and MDS."""

    def __init__(self, playground: Playground) -> None:
        self.name = "playground"
        self.client = playground.directory / "client.yaml"
        self._channel = grpc.insecure_channel(
            f"unix:{playground.layout().host_socket}", options=(("grpc.use_local_subchannel_pool", 1),)
        )
        self._stub = volumehost_pb2_grpc.VolumeHostStub(self._channel)
        self.name = self.call("Info", pb.InfoRequest()).node

    def call(self, method: str, request: Any) -> Any:
        try:
            return getattr(self._stub, method)(request, timeout=120)
        except grpc.RpcError as error:
            raise from_status(error.code(), error.details(), error.trailing_metadata()) from None

    def mds(self, method: str, request: Any) -> Any:
        async def work() -> Any:
            cluster = Cluster(load_client_config(self.client))
            try:
                return await getattr(cluster.mds.namespace, method)(request, timeout=60)
            finally:
                await cluster.close()

        return asyncio.run(work())

    def attach(self, path: str) -> pb.Attachment:
        self.mds("CreateVolume", mds_pb2.CreateVolumeRequest(path=path, size=GiB))
        volume = mds_pb2.VolumeRef(path=path)
        granted = self.mds(
            "AttachVolume", mds_pb2.AttachVolumeRequest(volume=volume, holder=holder_messages.for_node(self.name))
        )
        request = pb.AttachRequest(volume_id=granted.volume.id, path=path, epoch=granted.epoch)
        return self.call("Attach", request).attachment

    def one(self, volume_id: int) -> pb.Attachment:
        (found,) = [one for one in self.call("List", pb.ListRequest()).attachments if one.volume_id == volume_id]
        return found

    def until(self, volume_id: int, check: Callable[[pb.Attachment], bool]) -> pb.Attachment:
        deadline = time.monotonic() + 120
        while True:
            found = self.one(volume_id)
            if check(found):
                return found
            if time.monotonic() >= deadline:
                raise WaitTimeout(found)
            time.sleep(0.1)

    def detach(self, volume_id: int) -> None:
        self.call("Detach", pb.DetachRequest(volume_id=volume_id))
        volume = mds_pb2.VolumeRef(id=volume_id)
        self.mds("ReleaseVolume", mds_pb2.ReleaseVolumeRequest(volume=volume))
        self.mds("DeleteVolume", mds_pb2.DeleteVolumeRequest(volume=volume, force=True))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    directory = tmp_path_factory.mktemp("nc")
    playground = Playground(directory, lambda text: print(text, flush=True))
    try:
        asyncio.run(playground.up(PlaygroundOptions(disk_size=6 * GiB), timeout=180))
        yield Node(playground)
    finally:
        for log in directory.glob("volumehost/volumes/*/process.log"):
            print(log, log.read_text()[-3000:])
        problems = asyncio.run(playground.down(delete=True))
        shutil.rmtree(directory, ignore_errors=True)
        assert not problems


def command(*parts: str | Path) -> str:
    done = subprocess.run([str(part) for part in parts], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, f"{parts}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def direct_write(device: str, offset: int, value: int) -> None:
    """Write 4 KiB with O_DIRECT. Raise OSError if the write fails."""
    page = mmap.mmap(-1, 4096)
    page.write(bytes([value]) * 4096)
    fd = os.open(device, os.O_WRONLY | os.O_DIRECT)
    try:
        assert os.pwrite(fd, page, offset) == 4096
    finally:
        os.close(fd)


def test_fio_verifies_data_across_data_process_crashes_and_upgrade(node: Node, tmp_path: Path) -> None:
    attachment = node.attach("/survives")
    folder = tmp_path / "fs"
    folder.mkdir()
    command("mkfs.ext4", "-q", "-F", attachment.device)
    command("mount", attachment.device, folder)
    fio = subprocess.Popen(
        [
            "fio", "--name=v", f"--directory={folder}", "--size=24m", "--rw=randwrite", "--bsrange=4k-64k",
            "--blockalign=4k", "--iodepth=16", "--ioengine=libaio", "--direct=1", "--time_based", "--runtime=20",
            "--verify=crc32c", "--verify_backlog=64", "--verify_fatal=1", "--output-format=json",
        ],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        pid = attachment.pid
        for _ in range(2):
            time.sleep(2)
            os.kill(pid, signal.SIGKILL)
            old = pid
            pid = node.until(attachment.volume_id, lambda one: one.pid not in (0, old) and one.health == 0).pid  # noqa: B023
        (one,) = node.call("Upgrade", pb.UpgradeRequest(volume_id=attachment.volume_id)).upgraded
        assert not one.error and one.old_pid == pid
        out, err = fio.communicate(timeout=200)
        assert fio.returncode == 0, out[-2000:] + err[-2000:]
    finally:
        fio.kill()
        fio.wait(30)
        command("umount", folder)
    job = json.loads(out[out.index("{") :])["jobs"][0]
    assert job["error"] == 0 and job["read"]["total_ios"] > 0
    stall = max(job[kind]["lat_ns"]["max"] for kind in ("read", "write")) / 1e9
    print(f"longest stall on a cluster, data process killed twice and upgraded: {stall * 1e3:.0f} ms")
    command("e2fsck", "-fn", attachment.device)
    node.detach(attachment.volume_id)


def test_device_recovers_after_writer_without_machine_id_opens_volume(node: Node) -> None:
    """The device pauses and then continues without an I/O error."""
    attachment = node.attach("/disputed")
    direct_write(attachment.device, 0, 1)

    async def steal() -> None:
        cluster = Cluster(load_client_config(node.client))
        thief = await BlockVolume.open(cluster, volume_id=attachment.volume_id, timeout=60.0)
        await thief.write(0, b"\2" * 4096)
        await thief.close()
        await cluster.close()

    asyncio.run(steal())
    direct_write(attachment.device, 0, 3)
    found = node.until(attachment.volume_id, lambda one: one.health == pb.HEALTH_HEALTHY and one.pid != 0)
    assert found.takeovers >= 1 and found.pid != attachment.pid
    with open(attachment.device, "rb") as device:
        assert device.read(4096) == b"\3" * 4096
    node.detach(attachment.volume_id)


def test_volume_fenced_by_another_node_fails_io_and_can_be_detached(node: Node) -> None:
    """I/O fails immediately instead of hanging, and the health message gives the reason."""
    attachment = node.attach("/taken")
    direct_write(attachment.device, 0, 1)
    volume = mds_pb2.VolumeRef(id=attachment.volume_id)
    node.mds(
        "AttachVolume", mds_pb2.AttachVolumeRequest(volume=volume, holder=holder_messages.for_node("other"), force=True)
    )
    with pytest.raises(OSError) as raised:
        direct_write(attachment.device, 0, 2)
    assert raised.value.errno == errno.EIO
    found = node.until(attachment.volume_id, lambda one: one.health == pb.HEALTH_FENCED)
    assert "another node" in found.message
    node.call("Detach", pb.DetachRequest(volume_id=attachment.volume_id))
    assert attachment.volume_id not in [one.volume_id for one in node.call("List", pb.ListRequest()).attachments]
    node.mds("ReleaseVolume", mds_pb2.ReleaseVolumeRequest(volume=volume))


@pytest.mark.slow
def test_broken_file_system_is_reported_to_the_mds(node: Node, tmp_path: Path) -> None:
    async def reported() -> list[mds_pb2.BrokenVolume]:
        cluster = Cluster(load_client_config(node.client))
        try:
            return list((await cluster.mds.admin.ListBrokenVolumes(mds_pb2.Empty(), timeout=60)).volumes)
        finally:
            await cluster.close()

    attachment = node.attach("/broken")
    command("mkfs.ext4", "-q", "-E", "lazy_journal_init=1,nodiscard", attachment.device)
    command("mount", "-o", "errors=remount-ro", attachment.device, tmp_path)
    try:
        Path("/sys/fs/ext4", Path(attachment.device).name, "trigger_fs_error").write_text("by a test")
        node.until(attachment.volume_id, lambda one: one.health == pb.HEALTH_BROKEN and bool(asyncio.run(reported())))
        (report,) = asyncio.run(reported())
        assert (report.node, report.volume_id) == (node.name, attachment.volume_id) and "read-only" in report.reason
    finally:
        command("umount", tmp_path)
    node.until(attachment.volume_id, lambda one: one.health == pb.HEALTH_HEALTHY)
    node.detach(attachment.volume_id)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_synced_file_system_data_survives_fencing(node: Node, kind: str, tmp_path: Path) -> None:
    """This must hold although the kernel completes flush requests without passing them on."""
    first = node.attach(f"/log-{kind}")
    log = Log(kind, tmp_path / "mount")
    volume = mds_pb2.VolumeRef(id=first.volume_id)

    def take(name: str) -> Any:
        return node.mds(
            "AttachVolume",
            mds_pb2.AttachVolumeRequest(volume=volume, holder=holder_messages.for_node(name), force=True),
        )

    try:
        log.mount(first.device)
        log.crash(lambda: take("other"))
        node.call("Detach", pb.DetachRequest(volume_id=first.volume_id))
        again = pb.AttachRequest(volume_id=first.volume_id, path=first.path, epoch=take(node.name).epoch)
        log.mount(node.call("Attach", again).attachment.device)
        assert log.synced >= 10 and log.missing() == 0, "acknowledged writes are missing"
    finally:
        log.unmount()
    node.detach(first.volume_id)


def test_volume_is_fenced_by_another_machine_with_same_node_name(node: Node) -> None:
    attachment = node.attach("/cloned")
    direct_write(attachment.device, 0, 1)
    volume = mds_pb2.VolumeRef(id=attachment.volume_id)
    granted = node.mds(
        "AttachVolume", mds_pb2.AttachVolumeRequest(volume=volume, holder=holder_messages.for_node(node.name))
    )

    async def clone() -> None:
        cluster = Cluster(load_client_config(node.client), host="a clone")
        opened = await BlockVolume.open(cluster, volume_id=attachment.volume_id, epoch=granted.epoch, timeout=60.0)
        await opened.write(0, b"\2" * 4096)
        await opened.close()
        await cluster.close()

    asyncio.run(clone())
    with pytest.raises(OSError) as raised:
        direct_write(attachment.device, 0, 3)
    assert raised.value.errno == errno.EIO
    node.until(attachment.volume_id, lambda one: one.health == pb.HEALTH_FENCED)
    node.detach(attachment.volume_id)


def test_volume_supports_discard_and_online_expansion(node: Node) -> None:
    attachment = node.attach("/grows")
    direct_write(attachment.device, 8 * MiB, 7)
    command("blkdiscard", "-o", str(8 * MiB), "-l", str(MiB), attachment.device)
    with open(attachment.device, "rb") as device:
        device.seek(8 * MiB)
        assert device.read(MiB) == bytes(MiB)
    volume = mds_pb2.VolumeRef(id=attachment.volume_id)
    node.mds("ExtendVolume", mds_pb2.ExtendVolumeRequest(volume=volume, size=2 * GiB))
    resized = node.call("Resize", pb.ResizeRequest(volume_id=attachment.volume_id, size=2 * GiB)).attachment
    assert resized.size == 2 * GiB
    assert int(command("blockdev", "--getsize64", attachment.device)) == 2 * GiB
    direct_write(attachment.device, 2 * GiB - 4096, 9)
    node.detach(attachment.volume_id)
