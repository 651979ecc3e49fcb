"""Test recovery after a node loses power, or loses both its descriptor keeper and a data process."""

from __future__ import annotations

import fcntl
import os
import random
import signal
import struct
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from curve_storage.fs.admin import lifecycle
from curve_storage.playground import cluster
from curve_storage.playground.processes import spawn
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.units import MiB
from tests.integration.fs.cluster import METASERVERS, FsPlayground, MountedFilesystem, until
from tests.integration.fs.test_leases import FileCreator, whole_files
from tests.integration.fs.test_passthrough import Cached, folder_of
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600), pytest.mark.slow]

DATA = random.Random(1).randbytes(MiB + 12345)
_SHUTDOWN, _NO_LOG_FLUSH = 0x8004587D, 2


def root_of(files: FsPlayground) -> Path:
    return files.playground.layout().host_root


def host_log(files: FsPlayground) -> str:
    return (files.playground.layout().logs / "volumehost.log").read_text()


def mount(files: FsPlayground, name: str, path: Path) -> None:
    files.host("MountFilesystem", pb.MountRequest(filesystem=name, path=str(path)))


def unmount(files: FsPlayground, path: Path) -> None:
    files.host("UnmountFilesystem", pb.UnmountRequest(path=str(path)))


def unsaved(files: FsPlayground) -> list[Path]:
    return list(root_of(files).glob("salvage/*"))


def find_salvage_pid(files: FsPlayground) -> int | None:
    """Return the PID of the process that recovers the writes of a lost mount, if one is running."""
    for each in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if f"--folder={root_of(files)}/salvage/".encode() in each.read_bytes():
                return int(each.parent.name)
    return None


@contextmanager
def unclosed(*paths: Path) -> Iterator[list[int]]:
    """Open the files for writing and ignore errors on close, because the mount is lost by then."""
    opened = [os.open(path, os.O_CREAT | os.O_WRONLY) for path in paths]
    try:
        yield opened
    finally:
        for file in opened:
            with suppress(OSError):
                os.close(file)


@contextmanager
def without_its_store(mounted: MountedFilesystem) -> Iterator[None]:
    mounted.objects.rename(away := mounted.objects.with_name("away"))
    try:
        yield
    finally:
        away.rename(mounted.objects)


def lose_mount(files: FsPlayground, pid: int, *others: str) -> None:
    """Kill the mount of this data process. Other mounts survive by passing their descriptors to the next keeper."""
    os.kill(pid, signal.SIGSTOP)
    files.kill("volumehost", "keeper", pid, *others)


def create_files_and_leave_them_unsent(files: FsPlayground, directory: Path, first: int) -> int:
    """Create ten files that the mount has acknowledged but has not yet sent to the metaservers.

    The files are named with consecutive numbers from `first`, and the result is the next unused number. The metaservers
    are paused with SIGSTOP first, and stay paused.

    The mount's quota reservation expires within a second, after which a write waits for the metaservers. If that
    happens, resume them and try again with the next ten numbers.
    """

    def create(numbers: range) -> None:
        for number in numbers:
            (directory / str(number)).write_bytes(b"%d" % number)

    def signal_metaservers(number: signal.Signals) -> None:
        for name in METASERVERS:
            os.kill(files.playground.identity(name).pid, number)

    with ThreadPoolExecutor(1) as writer:
        for start in range(first, first + 100, 10):
            signal_metaservers(signal.SIGSTOP)
            creation = writer.submit(create, range(start, start + 10))
            if wait([creation], timeout=2).done:
                creation.result()
                return start + 10
            signal_metaservers(signal.SIGCONT)
            creation.result()
    raise WaitTimeout("the mount could not create files without the metaservers in ten attempts")


def test_unsent_writes_of_lost_mount_are_recovered_in_background(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    """The metaservers are down at first, and the recovery process and the volume host are killed midway."""
    pid, directory = files.data_process(mounted.one), mounted.one / "a" / "b"
    with unclosed(mounted.one / "mine", mounted.one / "contested") as (mine, contested):
        os.fsync(mine)
        node = os.fstat(contested).st_ino
        for file in (mine, contested):
            os.write(file, DATA)
        (mounted.other / "contested").write_bytes(b"theirs")
        directory.mkdir(parents=True)
        for number in range(50):
            (directory / str(number)).write_bytes(b"%d" % number)
        try:
            created = create_files_and_leave_them_unsent(files, directory, 50)
            lose_mount(files, pid, *METASERVERS)
        finally:
            files.kill(*METASERVERS)
    files.playground.start_missing(files.playground.layout(), leave=METASERVERS)
    first = until(lambda: find_salvage_pid(files))
    until(
        lambda: (
            (root_of(files) / "host.sock").exists()
            and "recovering the unsent writes of a lost mount" in host_log(files)
        )
    )
    files.curve("fs", "umount", mounted.one)
    files.kill(first)
    second = until(lambda: (pid := find_salvage_pid(files)) != first and pid)
    files.kill("volumehost")
    until(lambda: find_salvage_pid(files) != second)
    files.heal()
    until(lambda: not unsaved(files))
    assert whole_files(mounted.other / "a" / "b") == created
    assert (mounted.other / "mine").read_bytes() == DATA
    assert (mounted.other / "contested").read_bytes() == b"theirs"
    assert any(
        "rejected the staged writes" in line and f'"ino": {node},' in line for line in host_log(files).splitlines()
    )
    assert any(root_of(files).glob(f"kept/*/staged/{node}.1"))
    until(lambda: len(files.data("fs", "mounts", mounted.name)) == 1)
    files.curve("fs", "fsck", mounted.name, "--data")


def test_releasing_lost_mount_stops_recovery_of_its_writes(files: FsPlayground, mounted: MountedFilesystem) -> None:
    pid, number = files.data_process(mounted.one), folder_of(files, mounted.one).name
    with without_its_store(mounted):
        with unclosed(mounted.one / "file") as (file,):
            os.fsync(file)
            os.write(file, DATA)
            lose_mount(files, pid)
        files.heal()
        until(lambda: find_salvage_pid(files))
        files.curve("fs", "release", mounted.name, number)
        until(lambda: not unsaved(files))
    assert (mounted.other / "file").read_bytes() == b""
    assert any(root_of(files).glob(f"kept/{number}/staged/*"))


def test_writes_recovered_after_time_limit_are_kept_for_export_not_applied(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pid, number = files.data_process(mounted.one), folder_of(files, mounted.one).name
    with without_its_store(mounted), unclosed(mounted.one / "file") as (file,):
        os.fsync(file)
        node = os.fstat(file).st_ino
        os.write(file, DATA)
        lose_mount(files, pid)
    # Each change advances the metaservers' clock, by at least 11.5 s in total.
    for _ in range(24):
        os.utime(mounted.other)
        time.sleep(0.5)
    try:
        with monkeypatch.context() as patch:
            limit = {"CURVE_LATE_WRITES__LIMIT": "10"}
            patch.setattr(cluster, "spawn", lambda argv, log, env, space: spawn(argv, log, env | limit, space))
            files.heal()
        until(lambda: "recovered after the time limit" in host_log(files))
        until(lambda: not unsaved(files))
    finally:
        files.kill("volumehost")
        files.heal()
    assert (mounted.other / "file").read_bytes() == b""
    files.curve("fs", "kept", number, "--export", tmp_path / "kept", "--discard")
    assert (tmp_path / "kept" / f"inode-{node}").read_bytes() == DATA
    assert not (root_of(files) / "kept" / number).exists()


@pytest.fixture
def any_free_space(files: FsPlayground) -> Iterator[None]:
    with files.configured(free=0):
        yield


@pytest.mark.usefixtures("any_free_space")
def test_cache_survives_remount_but_not_recreation_of_file_system(files: FsPlayground) -> None:
    path = files.folder / "again"
    path.mkdir()
    # Both rounds use the same inode number, version and size.
    for data in (DATA, DATA[::-1]):
        made = files.on_cluster(lambda cluster: lifecycle.create(cluster, "again", store="", options={}))
        mount(files, "again", path)
        try:
            assert not list((folder_of(files, path) / "cache").glob("*.sums"))
            (path / "file").write_bytes(data)
            (path / "file").chmod(0o444)
            unmount(files, path)
            mount(files, "again", path)
            for stored in (Path(made.store) / made.prefix).glob("*/*"):
                stored.unlink()
            assert (path / "file").read_bytes() == data
            if tuple(map(int, os.uname().release.split(".")[:2])) >= (6, 9):
                cached = Cached(path / "file", path, (path / "file").stat().st_ino, folder_of(files, path), path)
                with cached.reader() as file:
                    assert os.pread(file, 2 * MiB, 0) == data
        finally:
            unmount(files, path)
        files.on_cluster(lambda cluster: lifecycle.delete(cluster, "again"))


class Disk:
    """A separate ext4 file system mounted at the volume host's root directory."""

    def __init__(self, files: FsPlayground, image: Path) -> None:
        self._files, self._image, self.root = files, image, root_of(files)
        with image.open("wb") as file:
            file.truncate(512 * MiB)
        subprocess.run(["mkfs.ext4", "-q", image], check=True)

    def mount(self) -> None:
        # With data=writeback, data and metadata are unordered, which is the worst case after a power loss.
        subprocess.run(["mount", "-o", "loop,data=writeback", self._image, self.root], check=True)

    def unmount(self) -> None:
        until(lambda: not subprocess.run(["umount", self.root], capture_output=True).returncode)

    def sync(self) -> None:
        subprocess.run(["sync", "-f", self.root], check=True)

    def lose_power(self) -> None:
        directory = os.open(self.root, os.O_RDONLY)
        fcntl.ioctl(directory, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        os.close(directory)


@pytest.fixture
def disk(files: FsPlayground, tmp_path: Path) -> Iterator[Disk]:
    made = Disk(files, tmp_path / "disk")
    files.kill("volumehost", "keeper")
    made.mount()
    try:
        files.heal()
        yield made
    finally:
        files.kill("volumehost", "keeper")
        subprocess.run(["umount", "--lazy", made.root], check=False)
        files.heal()


def test_journal_staged_writes_and_cache_are_recovered_after_power_loss(
    files: FsPlayground, disk: Disk, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    unmount(files, mounted.other)
    here, pid = mounted.one, files.data_process(mounted.one)
    for name in ("kept", "changed"):
        (here / name).write_bytes(DATA)
    (kept,) = mounted.objects.glob(f"*/{(here / 'kept').stat().st_ino}_*")
    maker = FileCreator(files, here / "a" / "b", tmp_path / "log")
    maker.goes_on()
    synced = maker.made()
    with unclosed(here / "staged") as (staged,):
        os.fsync(staged)
        os.write(staged, DATA)
        # Simulate the kernel's periodic writeback.
        disk.sync()
        with open(here / "changed", "r+b") as changed:
            changed.write(b"new" * 50_000)
            changed.flush()
            os.fsync(changed.fileno())
        os.write(staged, DATA)
        maker.goes_on()
        os.kill(pid, signal.SIGSTOP)
        (disk.root / "other").touch()
        with (disk.root / "other").open() as other:
            # This commits the ext4 journal, so names and sizes are on disk but file data is not.
            os.fsync(other.fileno())
        disk.lose_power()
        lose_mount(files, pid)
    maker.end(status=1)
    subprocess.run(["umount", "--lazy", here], check=True)
    disk.unmount()
    disk.mount()
    files.heal()
    mount(files, mounted.name, here)
    until(lambda: not unsaved(files))
    found = (here / "staged").read_bytes()
    assert len(found) >= len(DATA) and found == (DATA * 2)[: len(found)]
    assert synced <= whole_files(here / "a" / "b") <= maker.made() + 1
    assert (here / "changed").read_bytes() == b"new" * 50_000 + DATA[150_000:]
    files.curve("fs", "fsck", mounted.name, "--data")
    kept.unlink()
    assert (here / "kept").read_bytes() == DATA
