"""Test upgrades of data processes as on a kernel before Linux 6.9, which cannot resend FUSE requests.

A data process learns the features of its connection from the keeper. The tests remove the feature there, so that no
later process uses it, and the kernel then behaves like an old one.
"""

import asyncio
import errno
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_storage.client.cluster import Cluster
from curve_storage.fuse import abi
from curve_storage.playground.processes import identity, is_alive
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.units import GiB
from curve_storage.volumehost.ipc import client
from curve_storage.volumehost.ipc.messages import (
    Ping,
    Report,
)
from curve_storage.volumehost.state import list_control_sockets
from tests.integration.fs.cluster import METASERVERS, TIMEOUT, FsPlayground, MountedFilesystem, until

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.slow,
]
MDS = {"over_provisioning": 100, "session_ttl": 9}
Program = subprocess.Popen[str]
Start = Callable[..., Program]

LOCKER = """
import fcntl, os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
print("opened", flush=True)
try:
    fcntl.flock(file, fcntl.LOCK_EX)
except OSError as error:
    sys.exit(error.errno)
print("locked", flush=True)
sys.stdin.read()
"""
CHANGER = """
import os, sys
file = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_SYNC)
print("opened", flush=True)
sys.stdin.readline()
print("changing", flush=True)
os.write(file, b"once") if sys.argv[2] == "append" else os.link(sys.argv[1], sys.argv[1] + ".link")
os.close(file)
"""
DEVICE_WRITER = """
import mmap, os, sys
from concurrent.futures import ThreadPoolExecutor
device, size = os.open(sys.argv[1], os.O_RDWR | os.O_DIRECT), 65536

def write_and_verify(number):
    written, read = mmap.mmap(-1, size), mmap.mmap(-1, size)
    written.write(os.urandom(size))
    assert os.pwrite(device, written, 2 * number * size) == os.preadv(device, [read], 2 * number * size) == size
    assert written[:] == read[:]

with ThreadPoolExecutor(24) as pool:
    list(pool.map(write_and_verify, range(24)))
"""


@pytest.fixture(scope="module")
def files(own_files: FsPlayground) -> FsPlayground:
    """Use a separate playground, because the tests upgrade all mounts and need room for a volume."""
    return own_files


@pytest.fixture
def start() -> Iterator[Start]:
    """Yield a function that runs a script in a child process, so that the test itself never blocks on a mount."""
    with ExitStack() as stack:

        def run(script: str, *arguments: object) -> Program:
            command = [sys.executable, "-S", "-c", script, *map(str, arguments)]
            program = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            stack.callback(program.communicate, timeout=TIMEOUT)
            stack.callback(program.kill)
            return program

        yield run


def expect(program: Program, line: str) -> None:
    assert program.stdout is not None and program.stdout.readline() == line + "\n"


def wait_until_blocked(program: Program) -> None:
    """Wait until the program has been waiting for a FUSE reply for long enough that its request was read."""
    for _ in range(3):
        until(lambda: "request_wait" in Path(f"/proc/{program.pid}/wchan").read_text())
        time.sleep(0.1)


def mask_feature(files: FsPlayground, key: str, data_process: int, feature: abi.Init = abi.Init.HAS_RESEND) -> None:
    """Replace an idle data process with one that takes its kernel to lack a feature."""

    async def change() -> None:
        keeper = client.KeeperClient(files.playground.layout().host_root / "keeper.sock")
        blob = (await keeper.names())[key]
        blob["facts"]["flags"] &= ~int(feature)
        await keeper.store(key, blob)

    files.kill("volumehost")
    files.kill(data_process)
    asyncio.run(change())
    files.heal()


def test_rename_is_seen_by_a_kernel_that_cannot_expire_names(files: FsPlayground, mounted: MountedFilesystem) -> None:
    mount = files.mount_at(mounted.other)
    assert mount is not None
    mask_feature(files, f"mount-{mount.id:016x}", files.data_process(mounted.other), abi.Init.HAS_EXPIRE_ONLY)
    files.data_process(mounted.other)
    # A new data process delays changes anyway at first.
    time.sleep(2)
    (mounted.one / "0").mkdir()
    for number in range(5):
        assert (mounted.other / str(number)).exists()
        (mounted.one / str(number)).rename(mounted.one / str(number + 1))
        assert not (mounted.other / str(number)).exists()


def test_upgrade_of_a_mount_fails_no_waiting_lock_or_stalled_change(
    files: FsPlayground, mounted: MountedFilesystem, start: Start
) -> None:
    mount = files.mount_at(mounted.one)
    assert mount is not None
    mask_feature(files, f"mount-{mount.id:016x}", files.data_process(mounted.one))
    holder = start(LOCKER, mounted.other / "lock")
    expect(holder, "opened")
    expect(holder, "locked")

    def start_waiter() -> Program:
        waiter = start(LOCKER, mounted.one / "lock")
        expect(waiter, "opened")
        wait_until_blocked(waiter)
        return waiter

    # A crash loses the request, which shows that the mask works.
    lost = start_waiter()
    files.kill(files.data_process(mounted.one))
    assert lost.wait(TIMEOUT) == errno.EIO

    waiter = start_waiter()
    cancelled = start_waiter()
    changers = [start(CHANGER, mounted.one / how, how) for how in ("append", "link")]
    for changer in changers:
        expect(changer, "opened")
    # An access from the other mount ends the write-behind leases, under which the changes would not wait.
    assert (mounted.other / "append").read_bytes() == (mounted.other / "link").read_bytes() == b""
    old = identity(files.data_process(mounted.one))
    stopped = [each for name in METASERVERS if (each := files.playground.identity(name)) is not None]
    assert old is not None
    with ThreadPoolExecutor(1) as caller:
        try:
            for each in stopped:
                os.kill(each.pid, signal.SIGSTOP)
            for changer in changers:
                print(file=changer.stdin, flush=True)
                expect(changer, "changing")
                wait_until_blocked(changer)
            upgrade = caller.submit(files.host, "UpgradeMounts", pb.Empty())
            until(lambda: not is_alive(old))
            assert all(changer.poll() is None for changer in changers)
        finally:
            for each in stopped:
                os.kill(each.pid, signal.SIGCONT)
        upgrade.result()
    assert [changer.wait(TIMEOUT) for changer in changers] == [0, 0]
    assert (mounted.other / "append").read_bytes() == b"once" and (mounted.other / "link.link").exists()

    # The waiting requests are passed on a second time, and signals still interrupt them.
    assert [each.error for each in files.host("UpgradeMounts", pb.Empty()).upgraded] == ["", ""]
    assert waiter.poll() is None and cancelled.poll() is None
    cancelled.terminate()
    assert cancelled.wait(TIMEOUT) == -signal.SIGTERM
    holder.kill()
    expect(waiter, "locked")


def test_upgrade_of_a_volume_fails_no_request_that_its_limit_delays(files: FsPlayground, start: Start) -> None:
    """The limit is set through the CSI controller while the volume is attached."""

    def controller(method: str, request: object) -> csi.CreateVolumeResponse:
        async def call(cluster: Cluster) -> object:
            service = ControllerService(BlockBackend(cluster.mds, "test"), FixedNodes({}))
            return await getattr(service, method)(request, None)

        reply: csi.CreateVolumeResponse = files.on_cluster(call)
        return reply

    raw = csi.VolumeCapability(block={}, access_mode={"mode": csi.VolumeCapability.AccessMode.SINGLE_NODE_WRITER})
    creation = csi.CreateVolumeRequest(
        name="limited",
        capacity_range={"required_bytes": GiB},
        volume_capabilities=[raw],
        parameters={"onDelete": "purge"},
    )
    volume = controller("CreateVolume", creation).volume
    path = volume.volume_context["path"]
    files.curve("volume", "attach", path)
    try:
        (attached,) = (each for each in files.host("List", pb.ListRequest()).attachments if each.path == path)
        mask_feature(files, f"volume-{attached.volume_id}", attached.pid)
        assert start(DEVICE_WRITER, attached.device).wait(TIMEOUT) == 0

        def set_iops(iops: str) -> None:
            request = csi.ControllerModifyVolumeRequest(volume_id=volume.volume_id, mutable_parameters={"iops": iops})
            controller("ControllerModifyVolume", request)

        def report() -> Report:
            (control,) = list_control_sockets(files.playground.layout().host_root / "volumes" / str(attached.volume_id))
            reply, _ = asyncio.run(client.request(control, msgspec.to_builtins(Ping()), timeout=TIMEOUT))
            return msgspec.convert(reply, Report)

        def start_if_limited() -> Program | None:
            writer = start(DEVICE_WRITER, attached.device)
            until(lambda: writer.poll() is not None or ((now := report()).oldest > 2 and now.inflight > 16))
            assert not writer.poll()
            return writer if writer.poll() is None else None

        set_iops("1")
        writer = until(start_if_limited)
        # The delayed requests still wait for up to twenty seconds in the old process, but not in the new one.
        set_iops("0")
        (upgraded,) = files.host("Upgrade", pb.UpgradeRequest(volume_id=attached.volume_id)).upgraded
        assert not upgraded.error and writer.wait(TIMEOUT) == 0
        statistics = report().statistics
        assert statistics is not None and statistics.resent > 0 and statistics.errors == 0
    finally:
        files.curve("volume", "detach", path)
        controller("DeleteVolume", csi.DeleteVolumeRequest(volume_id=volume.volume_id))
