"""Fixtures for a test node: a descriptor keeper, a volume host and data processes backed by local files."""

import contextlib
import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from curve_storage.block.attach import loop
from curve_storage.fuse import mount
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.proto import volumehost_pb2_grpc
from curve_storage.rpc.errors import from_status
from curve_storage.system import mountinfo
from curve_storage.volumehost import fuse_abort
from tests.support import file_volume_process
from tests.support.waiting import WaitTimeout

MiB = 1 << 20
TIMEOUT = 60.0


def until(check: Callable[[], Any], what: str, timeout: float = TIMEOUT) -> Any:
    deadline = time.monotonic() + timeout
    while True:
        found = check()
        if found:
            return found
        if time.monotonic() > deadline:
            raise WaitTimeout(f"not within {timeout} s: {what}")
        time.sleep(0.05)


def run(*command: str | Path, check: bool = True, timeout: float = 60) -> str:
    done = subprocess.run([str(part) for part in command], capture_output=True, text=True, timeout=timeout)
    if check and done.returncode:
        raise AssertionError(f"{command}: {done.returncode}\n{done.stdout}\n{done.stderr}")
    return done.stdout + done.stderr


def completed_writes(folder: Path) -> int:
    """Return how many writes the block device that is mounted at `folder` has completed."""
    device = folder.stat().st_dev
    return int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[4])


class Node:
    """A node's volume host and descriptor keeper.

    Attributes:
        root: The volume host's root directory.
        devices: Directory with one backing file per volume.
    """

    # These are exposed here because tests cannot import this module.
    until = staticmethod(until)
    run = staticmethod(run)

    def __init__(self, folder: Path, delay: float) -> None:
        self.root = folder / "n"
        self.devices = folder / "devices"
        self.devices.mkdir()
        self.config = folder / "host.yaml"
        self.logs = folder / "logs"
        self.logs.mkdir()
        self.delay = delay
        client = folder / "client.yaml"
        client.write_text(json.dumps({"mds": ["127.0.0.1:1"]}))  # It names the cluster, but is never contacted.
        self.config.write_text(
            json.dumps(
                {
                    "root": str(self.root), "node": "n1", "http": "127.0.0.1:0", "watchdog": 3.0,
                    "client": str(client), "open_timeout": 60.0,
                }
            )
        )  # fmt: skip
        self.host: subprocess.Popen[bytes] | None = None
        self.keeper: subprocess.Popen[bytes] | None = None
        self.background: list[subprocess.Popen[Any]] = []
        self.mounted: list[Path] = []
        self._channel: grpc.Channel | None = None
        self.prefix: tuple[str, ...] = ()
        self.shared: Path | None = None
        self.devices_used: set[str] = set()
        self.connections: dict[loop.LoopDevice, int] = {}

    # -- processes

    def _start(self, log_name: str, command: list[str], env: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
        with open(self.logs / log_name, "ab") as log:
            return subprocess.Popen(command, stdout=log, stderr=log, env=env)

    def spawn_host(self, config: Path, devices: Path | None = None) -> subprocess.Popen[bytes]:
        """Start a volume host that serves the files in `devices` (by default this node's), without waiting for it."""
        command = [*self.prefix, sys.executable, "-m", "tests.support.file_volumehost", "--config", str(config)]
        return self._start("main.log", command, file_volume_process.environment(devices or self.devices, self.delay))

    def contain_host(self) -> None:
        """Run future volume hosts as in a pod: in their own mount namespace, with bidirectional propagation."""
        self.shared = self.root.parent.parent
        run("mount", "--bind", self.shared, self.shared)
        run("mount", "--make-shared", self.shared)
        self.prefix = ("unshare", "--mount", "--propagation", "unchanged")

    def start_keeper(self) -> None:
        command = [sys.executable, "-m", "curve_storage.volumehost.keeper", "--socket", str(self.root / "keeper.sock")]
        self.keeper = self._start("keeper.log", command)

    def start_host(self) -> None:
        self.host = self.spawn_host(self.config)
        self._channel = None
        host = self.host

        def answers() -> bool:
            assert host.poll() is None, "the host ended: " + (self.logs / "main.log").read_text()[-2000:]
            with contextlib.suppress(Exception):
                self.call("Info", pb.InfoRequest(), timeout=5)
                return True
            return False

        until(answers, "the host answers")

    def kill_host(self, number: signal.Signals = signal.SIGKILL) -> None:
        assert self.host is not None
        self.host.send_signal(number)
        self.host.wait(30)

    def data_processes(self, spares: bool = False) -> list[int]:
        """Return the PIDs of this node's live data processes. Idle warm spares count only if `spares` is true."""
        found = []
        for entry in Path("/proc").iterdir():
            if entry.name.isdecimal():
                with contextlib.suppress(OSError):
                    line = (entry / "cmdline").read_bytes()
                    state = (entry / "stat").read_text().rpartition(")")[2].split()[0]
                    ours = str(self.root).encode() in line and b"volume_process" in line and state != "Z"
                    idle = b"--spare" in line and not (entry / "comm").read_text().startswith("curve-vol")
                    if ours and (spares or not idle):
                        found.append(int(entry.name))
        return found

    def http_addresses(self) -> list[str]:
        """Return the host:port addresses on which the volume host listens."""
        assert self.host is not None
        inodes = set()
        for entry in Path(f"/proc/{self.host.pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                inodes.add(os.readlink(entry).removeprefix("socket:[").removesuffix("]"))
        found = []
        for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
            fields = line.split()
            if fields[3] == "0A" and fields[9] in inodes:
                found.append(f"127.0.0.1:{int(fields[1].split(':')[1], 16)}")
        return found

    # -- calls

    def call(self, method: str, request: Any, timeout: float = TIMEOUT) -> Any:
        """Call a gRPC method of the volume host, raising its error as a CurveError."""
        if self._channel is None:
            self._channel = grpc.insecure_channel(
                f"unix:{self.root / 'host.sock'}", options=(("grpc.use_local_subchannel_pool", 1),)
            )
        stub = volumehost_pb2_grpc.VolumeHostStub(self._channel)
        try:
            return getattr(stub, method)(request, timeout=timeout)
        except grpc.RpcError as error:
            raise from_status(error.code(), error.details(), error.trailing_metadata()) from None

    def create(self, volume_id: int, size: int) -> Path:
        path = self.devices / str(volume_id)
        with open(path, "wb") as file:
            file.truncate(size)
        return path

    def attach(self, volume_id: int, **fields: Any) -> pb.Attachment:
        attachment: pb.Attachment = self.call(
            "Attach", pb.AttachRequest(volume_id=volume_id, path=f"/v{volume_id}", **fields)
        ).attachment
        self.devices_used.add(attachment.device)
        assert self.host is not None
        # The volume host may be in its own mount namespace.
        table = mountinfo.mounts(self.host.pid)
        mounted = mountinfo.find_topmost(self.root / "volumes" / str(volume_id) / "mount", table)
        for device in loop.bound_devices():
            if mounted is not None and str(device.path) == attachment.device:
                self.connections[device] = mounted.device[1]
        return attachment

    def one(self, volume_id: int) -> pb.Attachment:
        for found in self.call("List", pb.ListRequest()).attachments:
            if found.volume_id == volume_id:
                return found
        raise AssertionError(f"volume {volume_id} is not attached")

    def healthy(self, volume_id: int) -> pb.Attachment:
        def check() -> pb.Attachment | None:
            found = self.one(volume_id)
            return found if found.health == pb.HEALTH_HEALTHY and found.pid else None

        return until(check, "the volume is healthy")

    # -- user actions

    def format_and_mount(self, device: str, folder: Path) -> None:
        run("mkfs.ext4", "-q", "-F", device)
        folder.mkdir(exist_ok=True)
        run("mount", device, folder)
        self.mounted.append(folder)

    def unmount(self, folder: Path) -> None:
        run("umount", folder)
        self.mounted.remove(folder)

    def fio(self, folder: Path, seconds: int) -> subprocess.Popen[str]:
        """Start a verifying random-write fio job and wait until it has written for a while."""
        command = [
            "fio", "--name=v", f"--directory={folder}", "--size=48m", "--rw=randwrite", "--bsrange=4k-64k",
            "--blockalign=4k", "--iodepth=16", "--ioengine=libaio", "--direct=1", "--time_based",
            f"--runtime={seconds}", "--verify=crc32c", "--verify_backlog=256", "--verify_fatal=1",
            "--output-format=json",
        ]  # fmt: skip
        run(*command, "--create_only=1")
        # Sync first, so that only fio's own writes are counted below.
        run("sync", "-f", folder)
        before = completed_writes(folder)
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.background.append(process)
        until(lambda: completed_writes(folder) > before + 500, "fio writes")
        return process

    def fio_result(self, process: subprocess.Popen[str], timeout: float = 120) -> float:
        """Wait for fio, assert that it saw no error and return its slowest request in seconds."""
        out, err = process.communicate(timeout=timeout)
        assert process.returncode == 0, out[-3000:] + err[-3000:]
        job = json.loads(out[out.index("{") :])["jobs"][0]
        assert job["error"] == 0
        assert job["write"]["total_ios"] > 0 and job["read"]["total_ios"] > 0
        return float(max(job[kind]["lat_ns"]["max"] for kind in ("read", "write"))) / 1e9

    def loop_devices(self) -> list[loop.LoopDevice]:
        """Return this node's loop devices. Those that have lost their backing path are matched by device name."""
        prefix = str(self.root) + "/"
        return [
            device
            for device in loop.bound_devices()
            if device.backing.startswith(prefix)
            or (device.backing == "/volume" and str(device.path) in self.devices_used)
        ]

    # -- teardown

    def undo(self) -> None:
        daemons = [process for process in (self.host, self.keeper) if process is not None]
        for process in (*self.background, *daemons):
            if process.poll() is None:
                process.kill()
        for pid in self.data_processes(spares=True):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        # Abort the FUSE connections before waiting: a device without a server blocks these processes and every sync(2).
        for device, connection in self.connections.items():
            if loop.find_binding(device.number, device.sequence) is not None:
                fuse_abort.abort(connection)
        for process in daemons:
            process.wait(20)
        until(lambda: not self.data_processes(spares=True), "data processes end")
        for process in self.background:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(20)
        for folder in self.mounted:
            run("umount", "-l", folder, check=False)
        for device in self.loop_devices():
            loop.detach(device, force=True)
        for entry in mountinfo.mounts():
            if str(entry.target).startswith(str(self.root) + "/"):
                mount.unmount(entry.target, lazy=True)
        if self.shared is not None:
            run("umount", "-l", self.shared, check=False)
        until(lambda: not self.loop_devices(), "loop devices are gone", 20)


@pytest.fixture(scope="session", autouse=True)
def own_mounts() -> None:
    """Enter a private mount namespace, so that namespaces created by others cannot keep our mounts alive."""
    libc = ctypes.CDLL(None, use_errno=True)
    new_namespace = 0x20000
    recursive = 0x4000
    private = 0x40000
    if os.geteuid() == 0 and (
        libc.unshare(new_namespace) or libc.mount(b"none", b"/", None, recursive | private, None)
    ):
        pytest.fail(f"no mount namespace: {os.strerror(ctypes.get_errno())}")


def _missing() -> str | None:
    if os.geteuid() != 0:
        return "root is needed to mount"
    for device in ("/dev/fuse", "/dev/loop-control"):
        if not Path(device).exists():
            return f"{device} is missing"
    for program in ("fio", "mkfs.ext4", "e2fsck"):
        if shutil.which(program) is None:
            return f"{program} is not installed (apt-get install fio e2fsprogs)"
    return None


@contextlib.contextmanager
def nodes_in(parent: Path) -> Iterator[Callable[..., Node]]:
    """Yield a factory for nodes with their files below `parent`, and tear all of them down on exit."""
    reason = _missing()
    if reason is not None:
        pytest.fail(reason)
    nodes: list[Node] = []

    def make(delay: float = 0.001, start: bool = True) -> Node:
        folder = parent / f"{len(nodes)}"
        folder.mkdir()
        node = Node(folder, delay)
        nodes.append(node)
        if start:
            node.start_keeper()
            node.start_host()
        return node

    yield make
    for node in nodes:
        node.undo()


@pytest.fixture
def make_node(tmp_path: Path) -> Iterator[Callable[..., Node]]:
    """Return a node factory, for tests that kill processes or need other settings."""
    with nodes_in(tmp_path) as make:
        yield make


@pytest.fixture(scope="module")
def _untouched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Callable[..., Node], list[Node]]]:
    with nodes_in(tmp_path_factory.mktemp("node")) as make:
        yield make, []


@pytest.fixture
def node(_untouched: tuple[Callable[..., Node], list[Node]]) -> Iterator[Node]:
    """Return a running node without volumes. Tests share it; it is replaced if a test leaves it dirty."""
    make, running = _untouched
    if not running:
        running.append(make())
    (shared,) = running
    yield shared
    ended = shared.host is None or shared.host.poll() is not None
    if ended or shared.background or shared.mounted or any((shared.root / "volumes").iterdir()):
        running.clear()
        shared.undo()
