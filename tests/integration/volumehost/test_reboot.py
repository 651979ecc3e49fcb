"""Test a reboot without a drain, in which systemd stops the pods, the mounts and the network in no particular order."""

import contextlib
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.units import MiB

pytestmark = [pytest.mark.root, pytest.mark.timeout(240)]
SYNCED = b"synced\n" * 1000
UNSYNCED = b"not synced\n" * 1000
STEPS = ("keeper", "volumehost", "network", "unmount")
QUICK = ("keeper", "volumehost", "unmount", "network")


class Machine:
    """A node with a volume host as in its pod, and a mounted volume with synced and unsynced data."""

    def __init__(self, node: Any, folder: Path, *, only_in_pod: bool = False) -> None:
        self.node = node
        self.folder = folder
        node.config.write_text(json.dumps({**json.loads(node.config.read_text()), "hand_over": 200}))
        node.contain_host()
        node.start_keeper()
        node.start_host()
        self.image = node.create(1, 64 * MiB)
        device = node.attach(1).device
        node.run("mkfs.ext4", "-q", "-F", device)
        folder.mkdir(exist_ok=True)
        inside = ("nsenter", f"--mount=/proc/{node.host.pid}/ns/mnt") if only_in_pod else ()
        node.run(*inside, "mount", "-o", "commit=600", device, folder)
        node.mounted.append(folder)
        for name, data, flags in (("synced", SYNCED, ["conv=fsync"]), ("unsynced", UNSYNCED, [])):
            (node.logs / name).write_bytes(data)
            node.run(*inside, "dd", f"if={node.logs / name}", f"of={folder / name}", *flags)

    def signal_pod(self, number: signal.Signals) -> None:
        """Signal all processes of the volume host's container, as systemd does."""
        for pid in (self.node.host.pid, *self.node.data_processes(spares=True)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def await_exit(self) -> None:
        """Wait until every process has exited, and the loop device can be detached as in the last phase of systemd."""
        node = self.node
        for process in (node.keeper, node.host, *node.background):
            process.wait(60)
        node.until(lambda: not node.data_processes(spares=True), "the data processes exit")
        (device,) = node.loop_devices()
        node.until(lambda: not Path("/sys/fs/ext4", device.path.name).exists(), "the file system is released")
        node.run("losetup", "--detach", device.path)
        node.until(lambda: not node.loop_devices(), "the loop device is free")
        node.run("umount", node.root / "volumes" / "1" / "mount")

    def stored(self, name: str) -> bytes:
        """Return the content of a file on the volume, after the check that precedes the next mount."""
        assert subprocess.run(["e2fsck", "-p", self.image], capture_output=True).returncode in (0, 1)
        return subprocess.run(["debugfs", "-R", f"cat {name}", self.image], capture_output=True, check=True).stdout


@pytest.mark.parametrize(
    "order",
    [
        pytest.param(each, id="-".join(each), marks=[] if each == QUICK else pytest.mark.slow)
        for each in permutations(STEPS)
    ],
)
def test_shutdown_needs_no_sigkill_and_keeps_data(
    make_node: Callable[..., Any], tmp_path: Path, order: tuple[str, ...]
) -> None:
    node = make_node(start=False)
    machine = Machine(node, tmp_path / "fs")
    is_clean = order.index("unmount") < order.index("network")
    for step in order:
        if step == "keeper":
            node.keeper.terminate()
        elif step == "volumehost":
            machine.signal_pod(signal.SIGTERM)
        elif step == "network":
            (node.devices / "unreachable").touch()
        else:
            node.background.append(subprocess.Popen(["umount", machine.folder]))
            if is_clean:
                assert node.background[-1].wait(60) == 0
        time.sleep(0.3)
    machine.await_exit()
    assert machine.stored("synced") == SYNCED
    if is_clean:
        assert machine.stored("unsynced") == UNSYNCED


@pytest.mark.slow
def test_stopping_host_does_not_replace_terminated_process(make_node: Callable[..., Any], tmp_path: Path) -> None:
    """The keeper stops last. A replacement would get no signal, and the unmount would wait for it."""
    node = make_node(start=False)
    machine = Machine(node, tmp_path / "fs")
    (node.devices / "unreachable").touch()
    node.background.append(subprocess.Popen(["umount", machine.folder]))
    machine.signal_pod(signal.SIGTERM)
    node.host.wait(60)
    assert not node.data_processes(spares=True)
    node.keeper.terminate()
    machine.await_exit()


@pytest.mark.slow
@pytest.mark.parametrize("keeper_first", [True, False])
def test_killed_process_that_holds_last_mount_of_its_device_exits(
    make_node: Callable[..., Any], tmp_path_factory: pytest.TempPathFactory, keeper_first: bool
) -> None:
    node = make_node(start=False)
    machine = Machine(node, tmp_path_factory.mktemp("inside"), only_in_pod=True)
    pid = node.one(1).pid
    if keeper_first:
        node.keeper.kill()
        node.keeper.wait()
    node.kill_host()
    node.until(lambda: node.data_processes(spares=True) == [pid], "the data process is alone")
    os.kill(pid, signal.SIGKILL)
    time.sleep(0.3)
    node.keeper.kill()
    machine.await_exit()
    assert machine.stored("synced") == SYNCED

    node.start_keeper()
    node.start_host()
    assert not node.call("List", pb.ListRequest()).attachments
    node.run("mount", node.attach(1).device, machine.folder)
    assert (machine.folder / "synced").read_bytes() == SYNCED
    node.unmount(machine.folder)


@pytest.mark.slow
def test_process_is_replaced_after_sigterm_if_its_host_keeps_running(make_node: Callable[..., Any]) -> None:
    node = make_node()
    node.create(1, 64 * MiB)
    pid = node.attach(1).pid
    os.kill(pid, signal.SIGTERM)
    node.until(lambda: node.healthy(1).pid != pid, "a replacement serves the volume")
