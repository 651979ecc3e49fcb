"""Test a file system on a volume whose last mount disappears with the volume host's container.

The data process is the container's last process. While it exits, it flushes that file system to the device that it
served itself. It then hangs in state D, and so does every sync(2) on the machine, until another process serves the FUSE
connection or the connection is aborted.
"""

import contextlib
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from curve_storage.block.attach import loop
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.system import mountinfo

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(300)]
MiB = 1 << 20
DATA = b"written, not yet on the volume\n" * 1000


@pytest.fixture(params=["shared", "private"])
def contained(
    request: pytest.FixtureRequest, make_node: Callable[..., Any], tmp_path_factory: pytest.TempPathFactory
) -> tuple[Any, pb.Attachment]:
    """Return a node whose volume host is dead, leaving only the data process in the container.

    The container holds the only mount of a file system with unflushed data. With the parameter "private", the next
    volume host cannot see the volume's FUSE mount either.
    """
    node = make_node(start=False)
    if request.param == "shared":
        node.contain_host()
    else:
        node.prefix = ("unshare", "--mount", "--propagation", "private")
    node.start_keeper()
    node.start_host()
    node.create(1, 64 * MiB)
    attachment = node.attach(1)
    node.run("mkfs.ext4", "-q", "-F", attachment.device)
    # This directory is outside the shared mount, so mounts on it do not propagate.
    directory = tmp_path_factory.mktemp("inside")
    inside = ("nsenter", f"--mount=/proc/{node.host.pid}/ns/mnt")
    node.run(*inside, "mount", "-o", "commit=600", attachment.device, directory)
    (node.logs / "data").write_bytes(DATA)
    node.run(*inside, "cp", node.logs / "data", directory / "file")
    assert not any(entry.target == directory for entry in mountinfo.mounts()), "it is mounted outside, too"
    node.kill_host()
    node.until(lambda: node.data_processes(spares=True) == [attachment.pid], "the data process is alone")
    return node, attachment


def states(pid: int) -> set[str]:
    """Return the states of all threads of the process. The last thread to exit tears down the mounts."""
    found = set()
    for stat in Path(f"/proc/{pid}/task").glob("*/stat"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            found.add(stat.read_text().rpartition(")")[2].split()[0])
    return found


def gone(pid: int) -> bool:
    return states(pid) <= {"Z", "X"}


def bound(attachment: pb.Attachment) -> bool:
    return attachment.device in [str(device.path) for device in loop.bound_devices()]


def test_forced_detach_frees_data_process_that_holds_last_mount(contained: tuple[Any, pb.Attachment]) -> None:
    node, attachment = contained
    node.start_host()
    assert node.healthy(1).pid == attachment.pid
    node.call("Detach", pb.DetachRequest(volume_id=1, force=True))
    node.until(lambda: gone(attachment.pid), "the data process ends")
    node.until(lambda: not bound(attachment), "the loop device is free")


@pytest.mark.parametrize("contained", ["shared"], indirect=True)
def test_volume_host_aborts_deadlocked_connection_of_unknown_volume(contained: tuple[Any, pb.Attachment]) -> None:
    node, attachment = contained
    for name in ("state.json", "state.json.copy"):
        (node.root / "volumes" / "1" / name).unlink()
    os.kill(attachment.pid, signal.SIGKILL)
    node.until(lambda: "D" in states(attachment.pid), "the data process waits for itself")
    node.start_host()
    node.until(lambda: gone(attachment.pid), "the data process ends")
    node.until(lambda: not bound(attachment), "the loop device is free")


def test_new_data_process_completes_flush_of_deadlocked_predecessor(
    contained: tuple[Any, pb.Attachment], tmp_path: Path
) -> None:
    """The volume stays attached, so its connection must be served again rather than aborted."""
    node, attachment = contained
    os.kill(attachment.pid, signal.SIGKILL)
    node.until(lambda: "D" in states(attachment.pid), "the data process waits for itself")
    node.start_host()
    node.until(lambda: gone(attachment.pid), "the data process ends")
    assert node.healthy(1).device == attachment.device
    directory = tmp_path / "fs"
    directory.mkdir()
    node.run("mount", attachment.device, directory)
    node.mounted.append(directory)
    assert (directory / "file").read_bytes() == DATA
    node.run("sync", "-f", directory)
    node.unmount(directory)
    node.call("Detach", pb.DetachRequest(volume_id=1))
    assert not bound(attachment)
