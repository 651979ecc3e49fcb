"""Test the volume host's attach, detach, resize, discard and NBD operations, including invalid requests."""

import json
import os
import shutil
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from curve_storage.block.attach import loop
from curve_storage.errors import FailedPrecondition, InUse, InvalidArgument, NotFound, OutOfRange
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.system import mountinfo
from curve_storage.system.kernel import supports_fuse_resend
from tests.integration.volumehost.conftest import until
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.root, pytest.mark.timeout(240)]
MiB = 1 << 20
MakeNode = Callable[..., Any]


def command(*parts: str | Path, check: bool = True) -> subprocess.CompletedProcess[str]:
    done = subprocess.run([str(part) for part in parts], capture_output=True, text=True, timeout=120)
    if check:
        assert done.returncode == 0, f"{parts}\n{done.stdout}\n{done.stderr}"
    return done


def remains(node: Any) -> list[str]:
    """Return the loop devices, mounts, processes and directories that volumes have left on the node."""
    prefix = str(node.root) + "/volumes/"
    return (
        [device.backing for device in loop.bound_devices() if device.backing.startswith(prefix)]
        + [str(entry.target) for entry in mountinfo.mounts() if str(entry.target).startswith(prefix)]
        + [str(pid) for pid in node.data_processes()]
        + [str(path) for path in (node.root / "volumes").iterdir()]
    )


def test_attach_and_detach_are_idempotent(node: Any, tmp_path: Path) -> None:
    node.create(1, 64 * MiB)
    first = node.attach(1, epoch=3)
    again = node.attach(1, epoch=3)
    assert (first.device, first.pid, first.size) == (again.device, again.pid, 64 * MiB)
    number = Path(first.device).name
    assert (Path("/sys/block") / number / "loop/dio").read_text().strip() == "1"
    assert (Path("/sys/block") / number / "queue/logical_block_size").read_text().strip() == "4096"
    with pytest.raises(FailedPrecondition, match="already attached"):
        node.attach(1, epoch=3, backend=pb.BACKEND_NBD)
    with pytest.raises(FailedPrecondition, match="older"):
        node.attach(1, epoch=2)
    for _ in range(2):
        node.call("Detach", pb.DetachRequest(volume_id=1))
    assert remains(node) == []
    with pytest.raises(NotFound):
        node.call("Resize", pb.ResizeRequest(volume_id=1))
    with pytest.raises(InvalidArgument, match="no volume ID"):
        node.attach(0)


def test_attach_with_newer_epoch_replaces_attachment_unless_mounted(node: Any, tmp_path: Path) -> None:
    """A newer epoch means that the volume was on another node in between, so the old attachment is stale."""
    node.create(1, 64 * MiB)
    first = node.attach(1, epoch=1)
    node.format_and_mount(first.device, tmp_path / "fs")
    with pytest.raises(InUse):
        node.attach(1, epoch=3)
    assert node.healthy(1).pid == first.pid
    node.unmount(tmp_path / "fs")
    second = node.attach(1, epoch=3)
    assert second.epoch == 3 and second.pid != first.pid
    node.call("Detach", pb.DetachRequest(volume_id=1))


def test_detach_refuses_while_in_use(node: Any, tmp_path: Path) -> None:
    node.create(1, 64 * MiB)
    device = node.attach(1).device
    directory = tmp_path / "fs"
    node.format_and_mount(device, directory)
    with pytest.raises(InUse, match="mounted or held open"):
        node.call("Detach", pb.DetachRequest(volume_id=1))
    (directory / "still").write_text("works")
    command("sync", "-f", directory)
    node.unmount(directory)
    # Hold the device open, like a pod with a raw block volume.
    holder = os.open(device, os.O_RDWR)
    try:
        with pytest.raises(InUse):
            node.call("Detach", pb.DetachRequest(volume_id=1))
        assert os.pread(holder, 4096, 0) != b""
    finally:
        os.close(holder)
    assert node.one(1).device == device, "the refused detach let go at the last close"
    node.call("Detach", pb.DetachRequest(volume_id=1))
    assert remains(node) == []


def test_forced_detach_of_open_device_fails_later_io_without_hanging(node: Any, tmp_path: Path) -> None:
    node.create(1, 64 * MiB)
    attachment = node.attach(1)
    holder = os.open(attachment.device, os.O_RDWR | os.O_DIRECT)
    try:
        node.call("Detach", pb.DetachRequest(volume_id=1, force=True))
        failed = command(
            "dd", f"if={attachment.device}", "of=/dev/null", "bs=4k", "count=1", "iflag=direct", check=False
        )
        assert failed.returncode != 0
    finally:
        os.close(holder)
    deadline = time.monotonic() + 20
    while remains(node) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert remains(node) == []


def test_mounted_volume_can_be_resized_online(node: Any, tmp_path: Path) -> None:
    """Uses XFS, because growing ext4 online needs CAP_SYS_RESOURCE, which some containers lack."""
    path = node.create(1, 320 * MiB)
    device = node.attach(1).device
    directory = tmp_path / "fs"
    command("mkfs.xfs", "-q", device)
    directory.mkdir()
    command("mount", device, directory)
    node.mounted.append(directory)
    (directory / "before").write_bytes(os.urandom(MiB))
    with pytest.raises(OutOfRange):
        node.call("Resize", pb.ResizeRequest(volume_id=1, size=640 * MiB))
    os.truncate(path, 640 * MiB)
    resized = node.call("Resize", pb.ResizeRequest(volume_id=1, size=640 * MiB)).attachment
    assert resized.size == 640 * MiB and resized.device == device
    assert command("blockdev", "--getsize64", device).stdout.strip() == str(640 * MiB)
    command("xfs_growfs", directory)
    assert shutil.disk_usage(directory).total > 500 * MiB
    data = os.urandom(MiB)
    with open(directory / "after", "wb") as file:
        # Write more than the volume could hold before.
        for _ in range(330):
            file.write(data)
        os.fsync(file.fileno())
    node.unmount(directory)
    command("xfs_repair", "-n", device)
    node.call("Detach", pb.DetachRequest(volume_id=1))


def test_discard_reaches_the_volume(node: Any, tmp_path: Path) -> None:
    path = node.create(1, 64 * MiB)
    device = node.attach(1).device
    command("dd", "if=/dev/urandom", f"of={device}", "bs=1M", "count=64", "oflag=direct", "conv=fsync")
    assert path.stat().st_blocks * 512 >= 64 * MiB
    command("blkdiscard", "-o", str(16 * MiB), "-l", str(32 * MiB), device)
    assert path.stat().st_blocks * 512 <= 33 * MiB
    command("blkdiscard", "-z", "-o", str(48 * MiB), "-l", str(4 * MiB), device)
    with open(device, "rb") as file:
        data = file.read()
    assert data[16 * MiB : 52 * MiB] == bytes(36 * MiB)
    assert data[: 16 * MiB].count(0) < MiB and data[52 * MiB :].count(0) < MiB
    node.call("Detach", pb.DetachRequest(volume_id=1))


def test_read_only_attachment_rejects_writes(node: Any) -> None:
    node.create(1, 64 * MiB)
    attachment = node.attach(1, read_only=True)
    assert command("blockdev", "--getro", attachment.device).stdout.strip() == "1"
    assert command("dd", "if=/dev/zero", f"of={attachment.device}", "bs=4k", "count=1", check=False).returncode != 0
    command("dd", f"if={attachment.device}", "of=/dev/null", "bs=1M", "iflag=direct")
    node.call("Detach", pb.DetachRequest(volume_id=1))


def test_failed_attach_leaves_nothing(node: Any) -> None:
    with pytest.raises(FailedPrecondition, match="cannot open the volume"):
        # Volume 9 has no backing file.
        node.attach(9)
    assert remains(node) == []


def test_nbd_export_keeps_data_after_crash_and_upgrade(make_node: MakeNode) -> None:
    node = make_node(delay=0.0)
    node.create(1, 64 * MiB)
    attachment = node.attach(1, backend=pb.BACKEND_NBD)
    assert attachment.device == "" and os.stat(attachment.nbd_socket).st_mode & 0o777 == 0o600
    uri = f"nbd+unix:///?socket={attachment.nbd_socket}"
    command("qemu-io", "-f", "raw", "-c", "write -P 0x5a 1M 2M", uri)
    os.kill(attachment.pid, signal.SIGKILL)
    deadline = time.monotonic() + 60
    while node.one(1).pid in (0, attachment.pid) or node.one(1).health != pb.HEALTH_HEALTHY:
        if time.monotonic() >= deadline:
            raise WaitTimeout("the condition was not met in time")
        time.sleep(0.1)
    found = command("qemu-io", "-f", "raw", "-c", "read -P 0x5a 1M 2M", uri)
    assert "Pattern verification failed" not in found.stdout
    (one,) = node.call("Upgrade", pb.UpgradeRequest(volume_id=1)).upgraded
    assert not one.error and one.new_pid != one.old_pid
    assert json.loads(command("nbdinfo", "--json", uri).stdout)["exports"][0]["export-size"] == 64 * MiB
    node.call("Detach", pb.DetachRequest(volume_id=1))
    assert remains(node) == []


def test_nbd_detach_is_refused_only_while_client_is_connected(node: Any) -> None:
    """Detach must check the current connections, not the last periodic report."""
    node.create(1, 64 * MiB)
    attachment = node.attach(1, backend=pb.BACKEND_NBD)
    client = socket.socket(socket.AF_UNIX)
    client.connect(attachment.nbd_socket)
    assert client.recv(8) == b"NBDMAGIC"
    end = time.monotonic() + 3
    # Keep trying until the periodic report also includes the connection.
    while time.monotonic() < end:
        with pytest.raises(InUse, match="connected"):
            node.call("Detach", pb.DetachRequest(volume_id=1))
    client.close()
    node.call("Detach", pb.DetachRequest(volume_id=1))
    assert remains(node) == []


def test_volume_host_start_removes_unused_orphaned_devices_and_reports_used_ones(
    make_node: MakeNode, tmp_path: Path
) -> None:
    """A volume is orphaned when its state files are lost. Its loop device, mount and descriptor are then removed."""
    node = make_node()
    for volume_id in (1, 2):
        node.create(volume_id, 64 * MiB)
    unused = node.attach(1)
    used = node.attach(2)
    directory = tmp_path / "fs"
    node.format_and_mount(used.device, directory)
    node.kill_host()
    for volume_id in (1, 2):
        for name in ("state.json", "state.json.copy"):
            (node.root / "volumes" / str(volume_id) / name).unlink()
    for entry in (node.root / "volumes" / "2").iterdir():
        if not entry.is_dir():
            # Remove the sockets too, so that the volume host has to detect the device's use in another way.
            entry.unlink()
    node.start_host()
    assert unused.backing_file not in [device.backing for device in loop.bound_devices()]
    targets = [str(entry.target) for entry in mountinfo.mounts()]
    assert str(node.root / "volumes/1/mount") not in targets
    assert "volume 2 is not attached, but its orphaned device" in (node.logs / "main.log").read_text()
    (directory / "still").write_text("works")
    command("sync", "-f", directory)
    node.unmount(directory)
    node.kill_host(signal.SIGTERM)
    node.start_host()
    assert remains(node) == []


def test_volume_host_reports_statistics_and_metrics(node: Any) -> None:
    node.create(1, 64 * MiB)
    device = node.attach(1).device
    command("dd", "if=/dev/urandom", f"of={device}", "bs=1M", "count=8", "oflag=direct")
    assert node.healthy(1).version
    assert node.call("Info", pb.InfoRequest()).node == "n1"
    (address,) = node.http_addresses()
    volume = 'path="/v1",persistentvolume="",persistentvolumeclaim="",volume="1"'
    written = f'curve_volume_bytes_total{{namespace="",operation="write",{volume}}} '

    def scrape() -> str:
        return str(urllib.request.urlopen(f"http://{address}/metrics", timeout=20).read().decode())

    def has_counted_the_writes() -> bool:
        values = [line.removeprefix(written) for line in scrape().splitlines() if line.startswith(written)]
        return sum(map(float, values)) >= 8 * MiB

    until(has_counted_the_writes, "the metrics include the writes")
    text = scrape()
    assert f"curve_volumehost_old_kernel {float(not supports_fuse_resend(os.uname().release))}" in text
    assert f'curve_volume_condition{{condition="healthy",namespace="",{volume}}} 1.0' in text
    assert f'curve_volume_request_seconds_count{{namespace="",operation="write",{volume}}}' in text
    assert urllib.request.urlopen(f"http://{address}/readyz", timeout=20).status == 200
    node.call("Detach", pb.DetachRequest(volume_id=1))


def test_loop_device_of_another_node_with_same_backing_path_is_not_detached(
    make_node: MakeNode, tmp_path: Path
) -> None:
    """Nodes that share a kernel can have loop devices with the same backing path, for example after a volume moved."""
    node = make_node()
    node.create(1, 64 * MiB)
    # Simulate the other node: the same path in a separate mount namespace, backed by a different file.
    other = tmp_path / "other"
    other.mkdir()
    (other / "volume").write_bytes(bytes(32 * MiB))
    target = node.root / "volumes" / "1" / "mount"
    script = f"mkdir -p {target} && mount --bind {other} {target} && losetup --show -f {target}/volume && read _"
    process = subprocess.Popen(
        ["unshare", "--mount", "--propagation", "private", "sh", "-c", script],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    node.background.append(process)
    assert process.stdout is not None
    foreign = process.stdout.readline().strip()
    try:
        (backing,) = [device.backing for device in loop.bound_devices() if str(device.path) == foreign]
        assert backing == f"{target}/volume"
        attachment = node.attach(1)
        assert attachment.device != foreign and attachment.backing_file == backing
        assert node.attach(1).device == attachment.device
        node.kill_host()
        node.start_host()
        assert node.healthy(1).device == attachment.device
        node.call("Detach", pb.DetachRequest(volume_id=1))
        node.kill_host()
        node.start_host()
        assert foreign in [str(device.path) for device in loop.bound_devices()], "another node's device was detached"
    finally:
        command("losetup", "-d", foreign)
