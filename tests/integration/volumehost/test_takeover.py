"""Test that a file system on a volume sees only a pause, never an error, when node processes die."""

import contextlib
import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from curve_storage.proto import volumehost_pb2 as pb
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(300)]
MiB = 1 << 20


def prepare(node: Any, tmp_path: Path) -> tuple[pb.Attachment, Path]:
    node.create(1, 256 * MiB)
    attachment = node.attach(1)
    directory = tmp_path / "fs"
    node.format_and_mount(attachment.device, directory)
    return attachment, directory


def finish(node: Any, attachment: pb.Attachment, directory: Path) -> None:
    """Unmount, check the file system on the device and, after the detach, in the backing file."""
    from subprocess import run

    node.unmount(directory)
    checked = run(["e2fsck", "-fn", attachment.device], capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout
    node.call("Detach", pb.DetachRequest(volume_id=1))
    checked = run(["e2fsck", "-fn", str(node.devices / "1")], capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout


def replaced(node: Any, old: int) -> pb.Attachment:
    deadline = time.monotonic() + 90
    while time.monotonic() < deadline:
        with contextlib.suppress(Exception):
            found = node.one(1)
            if found.pid not in (0, old) and found.health == pb.HEALTH_HEALTHY:
                return found
        time.sleep(0.05)
    raise WaitTimeout("the data process was not replaced: " + (node.logs / "main.log").read_text()[-3000:])


def test_io_continues_when_data_process_is_killed(make_node: Callable[..., Any], tmp_path: Path) -> None:
    node = make_node()
    attachment, directory = prepare(node, tmp_path)
    fio = node.fio(directory, 12)
    pid = attachment.pid
    for _ in range(4):
        time.sleep(1.5)
        os.kill(pid, signal.SIGKILL)
        pid = replaced(node, pid).pid
    stall = node.fio_result(fio)
    print(f"longest stall with the data process killed 4 times: {stall * 1e3:.0f} ms")
    found = node.one(1)
    assert found.takeovers >= 4
    finish(node, attachment, directory)


def test_restarted_volume_host_adopts_running_data_process(make_node: Callable[..., Any], tmp_path: Path) -> None:
    """Outside a container, the data process outlives its volume host."""
    node = make_node()
    attachment, directory = prepare(node, tmp_path)
    fio = node.fio(directory, 8)
    for _ in range(2):
        time.sleep(1)
        node.kill_host()
        assert node.data_processes() == [attachment.pid]
        time.sleep(0.5)
        node.start_host()
        found = node.healthy(1)
        assert (found.pid, found.takeovers, found.device) == (attachment.pid, 0, attachment.device)
    stall = node.fio_result(fio)
    print(f"longest stall with the host killed twice: {stall * 1e3:.0f} ms")
    finish(node, attachment, directory)


def test_io_continues_when_volume_host_and_data_process_are_killed(
    make_node: Callable[..., Any], tmp_path: Path
) -> None:
    """In a container, the data processes die with the volume host, and the next volume host replaces them."""
    node = make_node()
    attachment, directory = prepare(node, tmp_path)
    fio = node.fio(directory, 10)
    pid = attachment.pid
    for _ in range(2):
        time.sleep(1)
        node.kill_host()
        os.kill(pid, signal.SIGKILL)
        node.start_host()
        pid = replaced(node, pid).pid
    stall = node.fio_result(fio)
    print(f"longest stall with host and data process killed twice: {stall * 1e3:.0f} ms")
    finish(node, attachment, directory)


def test_io_continues_during_live_upgrade_of_data_process(make_node: Callable[..., Any], tmp_path: Path) -> None:
    node = make_node()
    attachment, directory = prepare(node, tmp_path)
    fio = node.fio(directory, 8)
    pid = attachment.pid
    stalls = []
    for _ in range(3):
        time.sleep(0.5)
        (one,) = node.call("Upgrade", pb.UpgradeRequest()).upgraded
        assert not one.error
        assert one.old_pid == pid and one.new_pid != pid
        pid = one.new_pid
        stalls.append(one.stall_ms)
        assert node.healthy(1).pid == pid
    longest = node.fio_result(fio)
    print(f"upgrade stalls {stalls} ms, longest write {longest * 1e3:.0f} ms")
    assert node.one(1).takeovers == 0
    assert node.data_processes() == [pid]
    finish(node, attachment, directory)


def test_volume_host_killed_during_upgrade_leaves_one_data_process(
    make_node: Callable[..., Any], tmp_path: Path
) -> None:
    """The next volume host finds two data processes and keeps the one that is serving."""
    node = make_node()
    attachment, directory = prepare(node, tmp_path)
    fio = node.fio(directory, 6)
    with ThreadPoolExecutor(1) as caller:
        caller.submit(node.call, "Upgrade", pb.UpgradeRequest())
        node.until(lambda: len(node.data_processes()) == 2, "the successor is started")
        node.kill_host()
    node.start_host()
    node.until(lambda: node.data_processes() == [node.healthy(1).pid], "one data process is left")
    node.fio_result(fio)
    finish(node, attachment, directory)


def starting_successor(node: Any) -> int:
    """Kill the data process and the warm spare, and return the PID of the successor while it is starting."""
    node.create(1, 16 * MiB)
    node.attach(1)
    known = node.data_processes(spares=True)
    # Kill the warm spare first, so that the successor has to be started from scratch.
    for pid in sorted(known, key=lambda pid: pid == node.one(1).pid):
        os.kill(pid, signal.SIGKILL)
    (found,) = node.until(lambda: set(node.data_processes()) - set(known), "a successor is started")
    return int(found)


def test_data_process_that_starts_after_being_replaced_exits(make_node: Callable[..., Any]) -> None:
    """It would be unsupervised, so requests that it had read when it exited would never be answered."""
    node = make_node()
    slow = starting_successor(node)
    os.kill(slow, signal.SIGSTOP)
    node.kill_host()
    node.start_host()
    serving = node.healthy(1).pid
    # The process is gone if it was already listening and has been replaced.
    with contextlib.suppress(ProcessLookupError):
        os.kill(slow, signal.SIGCONT)
    node.until(lambda: node.data_processes() == [serving], "one data process is left")


def test_starting_data_process_keeps_volume_alive_when_host_and_keeper_die(make_node: Callable[..., Any]) -> None:
    node = make_node()
    starting_successor(node)
    node.kill_host()
    node.keeper.kill()
    node.keeper.wait()
    node.until((node.root / "volumes/1/control.2").exists, "the successor listens")
    node.start_keeper()
    node.start_host()
    node.run("dd", f"if={node.healthy(1).device}", "of=/dev/null", "bs=4k", "count=1", "iflag=direct")


def test_restarted_keeper_regains_descriptor_from_data_process(make_node: Callable[..., Any], tmp_path: Path) -> None:
    """The volume then survives the next crash of its data process."""
    node = make_node()
    attachment, directory = prepare(node, tmp_path)
    fio = node.fio(directory, 8)
    node.keeper.kill()
    node.keeper.wait(10)
    node.start_keeper()

    import socket

    from curve_storage.volumehost.ipc import packet

    deadline = time.monotonic() + 60
    while True:
        if time.monotonic() >= deadline:
            raise WaitTimeout("the keeper did not get the descriptor back")
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
            connection.connect(str(node.root / "keeper.sock"))
            packet.send(connection, {"version": 1, "op": "list"})
            received = packet.receive(connection)
            if received is not None and "volume-1" in received[0]["names"]:
                break
        time.sleep(0.1)
    os.kill(attachment.pid, signal.SIGKILL)
    replaced(node, attachment.pid)
    stall = node.fio_result(fio)
    print(f"longest stall with the keeper replaced, then the data process killed: {stall * 1e3:.0f} ms")
    finish(node, attachment, directory)


def test_stopped_data_process_is_replaced(make_node: Callable[..., Any], tmp_path: Path) -> None:
    node = make_node()
    attachment, directory = prepare(node, tmp_path)
    fio = node.fio(directory, 8)
    os.kill(attachment.pid, signal.SIGSTOP)
    found = replaced(node, attachment.pid)
    assert found.takeovers == 1
    stall = node.fio_result(fio)
    assert stall > 2, "the process was not stopped under I/O"
    print(f"longest stall with the data process stopped (watchdog 3 s): {stall * 1e3:.0f} ms")
    finish(node, attachment, directory)


def test_loop_device_is_kept_when_volume_host_container_is_replaced(
    make_node: Callable[..., Any], tmp_path: Path
) -> None:
    """The mount namespace in which the loop device was created is gone, and so is its backing file's path."""
    from curve_storage.block.attach import loop

    node = make_node(start=False)
    node.contain_host()
    node.start_keeper()
    node.start_host()
    attachment, directory = prepare(node, tmp_path)
    fio = node.fio(directory, 8)
    node.kill_host()
    os.kill(attachment.pid, signal.SIGKILL)
    node.start_host()
    found = replaced(node, attachment.pid)
    assert found.device == attachment.device
    number = int(attachment.device.removeprefix("/dev/loop"))
    (device,) = [one for one in loop.bound_devices() if one.number == number]
    assert device.backing == "/volume", "the path is not lost: this test shows nothing"
    assert node.attach(1).device == attachment.device
    stall = node.fio_result(fio)
    print(f"longest stall with the host's container replaced: {stall * 1e3:.0f} ms")
    finish(node, attachment, directory)
