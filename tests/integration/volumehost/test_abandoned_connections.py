"""A file system on a volume whose last mount goes with the container of the volume host.

The container's last process, the data process, flushes that file system while it ends: to a device that it served
itself. It waits in state D, and every sync(2) of the machine with it, until another process serves the connection or
somebody aborts it.
"""

from __future__ import annotations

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

pytestmark = [pytest.mark.root, pytest.mark.turns(3), pytest.mark.timeout(300)]
MiB = 1 << 20
DATA = b"written, not yet on the volume\n" * 1000


@pytest.fixture(params=["shared", "private"])
def contained(
    request: pytest.FixtureRequest, make_node: Callable[..., Any], tmp_path_factory: pytest.TempPathFactory
) -> tuple[Any, pb.Attachment]:
    """A node whose host has ended; its data process alone is left in the container, with a file system that nobody
    else has mounted and that is not flushed. private: the next host does not see the volume's own mount either."""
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
    folder = tmp_path_factory.mktemp("inside")  # not below the folder whose mounts are shared
    inside = ("nsenter", f"--mount=/proc/{node.host.pid}/ns/mnt")
    node.run(*inside, "mount", "-o", "commit=600", attachment.device, folder)
    (node.logs / "data").write_bytes(DATA)
    node.run(*inside, "cp", node.logs / "data", folder / "file")
    assert not any(entry.target == folder for entry in mountinfo.mounts()), "it is mounted outside, too"
    node.kill_host()
    node.until(lambda: node.data_processes(spares=True) == [attachment.pid], "the data process is alone")
    return node, attachment


def states(pid: int) -> set[str]:
    """Of all threads, as ps has them: it is the last one that ends the mounts."""
    found = set()
    for stat in Path(f"/proc/{pid}/task").glob("*/stat"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            found.add(stat.read_text().rpartition(")")[2].split()[0])
    return found


def gone(pid: int) -> bool:
    return states(pid) <= {"Z", "X"}


def bound(attachment: pb.Attachment) -> bool:
    return attachment.device in [str(device.path) for device in loop.bound_devices()]


def test_forced_detach(contained: tuple[Any, pb.Attachment]) -> None:
    node, attachment = contained
    node.start_host()
    assert node.healthy(1).pid == attachment.pid
    node.call("Detach", pb.DetachRequest(volume_id=1, force=True))
    node.until(lambda: gone(attachment.pid), "the data process ends")
    node.until(lambda: not bound(attachment), "the loop device is free")


@pytest.mark.parametrize("contained", ["shared"], indirect=True)
def test_no_owner_is_left(contained: tuple[Any, pb.Attachment]) -> None:
    node, attachment = contained
    for name in ("state.json", "state.json.copy"):
        (node.root / "volumes" / "1" / name).unlink()
    os.kill(attachment.pid, signal.SIGKILL)
    node.until(lambda: "D" in states(attachment.pid), "the data process waits for itself")
    node.start_host()
    node.until(lambda: gone(attachment.pid), "the data process ends")
    node.until(lambda: not bound(attachment), "the loop device is free")


def test_a_successor_loses_nothing(contained: tuple[Any, pb.Attachment], tmp_path: Path) -> None:
    """The volume stays attached: its connection is served again, never aborted, and the flush arrives."""
    node, attachment = contained
    os.kill(attachment.pid, signal.SIGKILL)
    node.until(lambda: "D" in states(attachment.pid), "the data process waits for itself")
    node.start_host()
    node.until(lambda: gone(attachment.pid), "the data process ends")
    assert node.healthy(1).device == attachment.device
    folder = tmp_path / "fs"
    folder.mkdir()
    node.run("mount", attachment.device, folder)
    node.mounted.append(folder)
    assert (folder / "file").read_bytes() == DATA
    node.run("sync", "-f", folder)
    node.unmount(folder)
    node.call("Detach", pb.DetachRequest(volume_id=1))
    assert not bound(attachment)
