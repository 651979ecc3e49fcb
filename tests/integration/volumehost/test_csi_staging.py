"""Test staging, unstaging and cleanup after failures in the CSI node service, with file-backed volumes."""

import asyncio
import fcntl
import os
import shutil
import struct
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from curve_csi.block import filesystem, parameters
from curve_csi.block.node import NodeService
from curve_csi.host import mounts
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_storage.block.attach import loop
from curve_storage.errors import AlreadyExists, FailedPrecondition, Internal, Unavailable
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.system import mountinfo
from curve_storage.units import MiB
from curve_storage.volumehost.block.filesystem_check import READ_ONLY, FilesystemCheck

pytestmark = [pytest.mark.root, pytest.mark.timeout(240)]


class Staging:
    """Stages the volumes of `node` below `folder` through the CSI node service."""

    def __init__(self, node: Any, service: NodeService, directory: Path) -> None:
        self.node = node
        self.service = service
        self.folder = directory

    def path(self, volume: int) -> Path:
        return self.folder / str(volume) / "globalmount"

    async def stage(
        self, volume: int, kind: str = "ext4", *, read_only: bool = False, at: Path | None = None, flags: str = ""
    ) -> None:
        request = csi.NodeStageVolumeRequest(
            volume_id=f"1.test.default.{volume:x}",
            staging_target_path=str(at or self.path(volume)),
            publish_context={"epoch": "1", "readOnly": "true" if read_only else "false"},
            volume_context={"fsType": kind},
        )
        modes = csi.VolumeCapability.AccessMode
        request.volume_capability.access_mode.mode = modes.SINGLE_NODE_WRITER
        request.volume_capability.mount.mount_flags.extend(flags.split())
        await self.service.NodeStageVolume(request, None)

    async def publish(self, volume: int, target: Path, epoch: int) -> None:
        request = csi.NodePublishVolumeRequest(
            volume_id=f"1.test.default.{volume:x}",
            staging_target_path=str(self.path(volume)),
            target_path=str(target),
            publish_context={"epoch": str(epoch)},
        )
        request.volume_capability.access_mode.mode = csi.VolumeCapability.AccessMode.SINGLE_NODE_MULTI_WRITER
        request.volume_capability.mount.SetInParent()
        await self.service.NodePublishVolume(request, None)

    async def unstage(self, volume: int) -> None:
        request = csi.NodeUnstageVolumeRequest(
            volume_id=f"1.test.default.{volume:x}", staging_target_path=str(self.path(volume))
        )
        await self.service.NodeUnstageVolume(request, None)

    def attached(self) -> list[int]:
        return [found.volume_id for found in self.node.call("List", pb.ListRequest()).attachments]


@pytest.fixture
async def staging(make_node: Callable[..., Any], tmp_path: Path) -> AsyncIterator[Staging]:
    node = make_node(delay=0)
    for volume in (1, 2):
        node.create(volume, 320 * MiB)
    host = VolumeHostClient(str(node.root / "host.sock"))
    made = Staging(node, NodeService(host, FixedNodes({"n1": "-z1"}), "n1", "test"), tmp_path / "staging")
    made.folder.mkdir()
    yield made
    for volume in (1, 2):
        await mounts.unmount(str(made.path(volume)))
    await host.close()


@pytest.fixture
def copied() -> Iterator[Callable[[], None]]:
    """Return a function that copies all mounts into a private namespace, like a pod that mounts the host's root."""
    holders: list[subprocess.Popen[bytes]] = []

    def hold() -> None:
        command = ["unshare", "--mount", "--propagation", "private", "sh", "-c", "echo; exec sleep 1000"]
        holder = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert holder.stdout is not None and holder.stdout.readline()
        holders.append(holder)

    yield hold
    for holder in holders:
        holder.kill()
        holder.wait()


async def test_unstage_detaches_volume_despite_mount_copy_in_other_namespace(
    staging: Staging, copied: Callable[[], None]
) -> None:
    await staging.stage(1)
    (staging.path(1) / "data").write_text("kept")
    copied()
    await staging.unstage(1)
    assert staging.attached() == []
    await staging.stage(1)
    assert (staging.path(1) / "data").read_text() == "kept"
    await staging.unstage(1)


async def test_zone_label_of_the_node_reaches_the_data_process(staging: Staging) -> None:
    await staging.service.NodeGetInfo(csi.NodeGetInfoRequest(), None)
    await staging.stage(1)
    assert (staging.node.devices / "zone").read_text() == "-z1"
    await staging.unstage(1)


async def test_publish_never_reuses_staging_mount_of_stale_epoch(staging: Staging) -> None:
    """The kubelet does not stage again for a pod that starts before the previous one has gone."""
    old, new = staging.folder / "old", staging.folder / "new"
    await staging.stage(1)
    try:
        await staging.publish(1, old, epoch=1)
        (old / "data").write_text("kept")
        with pytest.raises(Unavailable, match="still has the dead mount"):
            await staging.publish(1, new, epoch=2)
        await mounts.unmount(str(old))
        await staging.publish(1, new, epoch=2)
        assert staging.node.one(1).epoch == 2 and (new / "data").read_text() == "kept"
    finally:
        for target in (old, new):
            await mounts.unmount(str(target))
    await staging.unstage(1)


async def test_failed_stage_detaches_volume(staging: Staging) -> None:
    in_the_way = staging.folder / "file"
    in_the_way.touch()
    with pytest.raises(NotADirectoryError):
        await staging.stage(1, at=in_the_way / "globalmount")
    assert staging.attached() == []
    with pytest.raises(Internal):
        await staging.stage(1, flags="no_such_option")
    assert staging.attached() == []


async def test_failed_stage_that_cannot_unmount_returns_retryable_error(
    staging: Staging, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object) -> None:
        raise FailedPrecondition("not now")

    with monkeypatch.context() as patch:
        patch.setattr(filesystem, "grow", refuse)
        patch.setattr(mounts, "unmount", refuse)
        with pytest.raises(Unavailable, match=r"not now.*still mounted"):
            await staging.stage(1)
    await staging.unstage(1)
    assert staging.attached() == []


async def test_stage_reports_original_error_when_detach_also_fails(staging: Staging) -> None:
    await staging.stage(1)
    device = staging.node.one(1).device
    await mounts.unmount(str(staging.path(1)))
    held = os.open(device, os.O_RDWR | os.O_EXCL)
    try:
        # The code must be UNAVAILABLE. The kubelet treats other codes as final and would never unstage the volume.
        with pytest.raises(Unavailable, match=r"e2fsck cannot check .* in use.* still attached"):
            await staging.stage(1)
    finally:
        os.close(held)
    await staging.stage(1)
    await staging.unstage(1)


@pytest.mark.parametrize(("kind", "option"), [("ext4", "noload"), ("xfs", "norecovery")])
@pytest.mark.slow
async def test_read_only_stage_of_dirty_file_system_requires_explicit_mount_option(
    staging: Staging, kind: str, option: str
) -> None:
    await staging.stage(1, kind)
    with (staging.path(1) / "data").open("w") as file:
        file.write("synced")
        file.flush()
        os.fsync(file.fileno())
    # Copying the mounted volume gives the state after a power loss.
    shutil.copyfile(staging.node.devices / "1", staging.node.devices / "2")
    await staging.unstage(1)
    with pytest.raises(FailedPrecondition, match=f"not unmounted cleanly.*{option}"):
        await staging.stage(2, kind, read_only=True)
    assert staging.attached() == []
    await staging.stage(2, kind, read_only=True, flags=option)
    await staging.unstage(2)
    for read_only in (False, True):
        await staging.stage(2, kind, read_only=read_only)
        assert (staging.path(2) / "data").read_text() == "synced"
        await staging.unstage(2)


@pytest.mark.parametrize(("kind", "flags"), [("ext4", ""), ("ext4", "ro"), ("xfs", ""), ("xfs", "ro")])
async def test_stage_grows_file_system_of_expanded_volume_unless_read_only(
    staging: Staging, kind: str, flags: str
) -> None:
    await staging.stage(1, kind)
    before = os.statvfs(staging.path(1)).f_blocks
    await staging.unstage(1)
    os.truncate(staging.node.devices / "1", 640 * MiB)
    await staging.stage(1, kind, flags=flags)
    grown = os.statvfs(staging.path(1)).f_blocks > before * 1.5
    assert grown is not bool(flags)
    await staging.unstage(1)


@pytest.mark.slow
async def test_ext4_fast_commits_are_replayed_by_kernel_before_fsck(staging: Staging) -> None:
    run = staging.node.run
    image = staging.node.devices / "1"
    run("mkfs.ext4", "-q", "-b4096", "-e", "continue", "-O", "fast_commit", image)
    await staging.stage(1)
    Path(f"/sys/fs/ext4/{Path(staging.node.one(1).device).name}/trigger_fs_error").write_text("by a test")
    # Freezing writes the superblock.
    run("fsfreeze", "-f", staging.path(1))
    run("fsfreeze", "-u", staging.path(1))
    with (staging.path(1) / "log").open("wb", buffering=0) as file:
        for _ in range(20):
            file.write(b"synced")
            os.fsync(file.fileno())
        shut_down = 0x8004587D
        without_flush = struct.pack("I", 2)
        fcntl.ioctl(file, shut_down, without_flush)
    await staging.unstage(1)
    before = run("dumpe2fs", "-h", image)
    assert "needs_recovery" in before and "with errors" in before
    await staging.stage(1)
    assert (staging.path(1) / "log").read_bytes() == b"synced" * 20
    await staging.unstage(1)
    assert "with errors" not in run("dumpe2fs", "-h", image)


def break_filesystem(staging: Staging, how: str) -> None:
    if how == "error":
        Path(f"/sys/fs/ext4/{Path(staging.node.one(1).device).name}/trigger_fs_error").write_text("by a test")
    else:
        staging.node.run("xfs_io", "-x", "-c", "shutdown", staging.path(1))


@pytest.mark.parametrize(
    ("kind", "how", "message"),
    [
        ("ext4", "error", "read-only"),
        pytest.param("ext4", "shutdown", "shut down", marks=pytest.mark.slow),
        pytest.param("xfs", "shutdown", "shut down", marks=pytest.mark.slow),
    ],
)
async def test_broken_file_system_is_reported_and_repaired_when_its_last_pod_has_gone(
    staging: Staging, kind: str, how: str, message: str
) -> None:
    """Check recovery when two pods share a broken volume, and a new pod arrives before the kubelet unstages it."""
    one, other, new = (staging.folder / name for name in ("one", "other", "new"))
    await staging.stage(1, kind, flags="errors=remount-ro" if kind == "ext4" else "")
    try:
        for target in (one, other):
            await staging.publish(1, target, epoch=1)
        (one / "data").write_text("synced")
        staging.node.run("sync", "-f", one)
        break_filesystem(staging, how)
        staging.node.until(lambda: staging.node.one(1).health == pb.HEALTH_BROKEN, "the volume is broken")
        request = csi.NodeGetVolumeStatsRequest(volume_id="1.test.default.1", volume_path=str(one))
        stats = await staging.service.NodeGetVolumeStats(request, None)
        assert stats.usage and stats.volume_condition.abnormal and message in stats.volume_condition.message
        for target in (one, other):
            with pytest.raises(Unavailable, match=r"is broken .* still has the dead mount"):
                await staging.publish(1, new, epoch=1)
            await mounts.unmount(str(target))
        await staging.publish(1, new, epoch=1)
        (new / "more").write_text((new / "data").read_text())
        assert (new / "more").read_text() == "synced" and staging.node.one(1).health == pb.HEALTH_HEALTHY
        if kind == "ext4":
            assert "with errors" not in staging.node.run("dumpe2fs", "-h", staging.node.one(1).device)
    finally:
        for target in (one, other, new):
            await mounts.unmount(str(target))
    await staging.unstage(1)


@pytest.mark.slow
async def test_broken_file_system_that_a_container_still_holds_is_not_mounted_again(staging: Staging) -> None:
    new = staging.folder / "new"
    await staging.stage(1, "xfs")
    held = os.open(staging.path(1), os.O_RDONLY)
    try:
        break_filesystem(staging, "shutdown")
        staging.node.until(lambda: staging.node.one(1).health == pb.HEALTH_BROKEN, "the volume is broken")
        await mounts.detach(str(staging.path(1)))
        await asyncio.sleep(4)
        with pytest.raises(Unavailable, match="still attached"):
            await staging.publish(1, new, epoch=1)
    finally:
        os.close(held)
    await staging.publish(1, new, epoch=1)
    (new / "data").write_text("works")
    await mounts.unmount(str(new))


@pytest.mark.parametrize(
    ("flags", "error", "problem"),
    [("ro", False, ""), ("remount", False, ""), ("errors=continue", True, ""), ("errors=remount-ro", True, READ_ONLY)],
)
async def test_ext4_is_judged_correctly_on_kernels_without_emergency_ro(
    tmp_path: Path, make_node: Callable[..., Any], flags: str, error: bool, problem: str
) -> None:
    node = make_node(start=False)
    check = FilesystemCheck()
    node.run("mkfs.ext4", "-q", image := node.create(1, 16 * MiB))
    device = loop.attach(image)
    staged = tmp_path / "staged"
    pod = tmp_path / "pod"
    node.mounted += [pod, staged]
    try:
        for command in (["-o", "rw" if flags == "remount" else flags, device.path, staged], ["--bind", staged, pod]):
            node.run("mount", "--mkdir", *command)
        if flags == "remount":
            node.run("mount", "-o", "remount,ro", staged)
        if error:
            sysfs = Path("/sys/fs/ext4", device.path.name)
            (sysfs / "trigger_fs_error").write_text("by a test")
            node.until(lambda: int((sysfs / "errors_count").read_text()), "the error is counted")
        table = [replace(each, super_options=each.super_options - {"emergency_ro"}) for each in mountinfo.mounts()]
        await check.update(device, table)
        assert check.problem == problem
        node.until(lambda: check.space.usage, "the file system is measured")
        assert check.space.usage and check.space.usage.available_bytes == shutil.disk_usage(staged).free
    finally:
        loop.detach(device, force=True, timeout=0)


async def test_copied_volume_is_mounted_with_the_file_system_that_it_holds(staging: Staging) -> None:
    staging.node.run("mkfs.xfs", "-q", "-s", "size=4096", staging.node.devices / "1")
    request = csi.NodeStageVolumeRequest(
        volume_id="1.test.default.1", staging_target_path=str(staging.path(1)), publish_context={"epoch": "1"}
    )
    request.volume_capability.access_mode.mode = csi.VolumeCapability.AccessMode.SINGLE_NODE_WRITER
    request.volume_capability.mount.fs_type = "ext4"
    with pytest.raises(AlreadyExists, match="fsType: xfs"):
        await staging.service.NodeStageVolume(request, None)
    request.volume_context[parameters.COPIED] = "true"
    await staging.service.NodeStageVolume(request, None)
    mount = mounts.mount_at(str(staging.path(1)))
    assert mount is not None and mount.filesystem == "xfs"
    await staging.unstage(1)


@pytest.mark.parametrize("restart", [False, True])
async def test_pod_cannot_free_the_number_of_its_raw_device(staging: Staging, restart: bool) -> None:
    target = str(staging.folder / "device")
    handle = "1.test.default.1"
    request = csi.NodePublishVolumeRequest(
        volume_id=handle,
        staging_target_path=str(staging.path(1)),
        target_path=target,
        publish_context={"epoch": "1"},
        volume_capability={"block": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}},
    )
    await staging.service.NodePublishVolume(request, None)
    try:
        device = staging.node.one(1).device
        if restart:
            await staging.service.devices.release(1)
            await staging.service.devices.resume(staging.service._host)
        with open(target, "rb") as opened:
            fcntl.ioctl(opened, loop._CLR_FD)
        assert staging.node.one(1).device == device
    finally:
        unpublish = csi.NodeUnpublishVolumeRequest(volume_id=handle, target_path=target)
        await staging.service.NodeUnpublishVolume(unpublish, None)
    await staging.unstage(1)
    assert staging.attached() == []
