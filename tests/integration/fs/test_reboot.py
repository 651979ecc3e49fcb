"""Test recovery after a node loses power, or loses both its descriptor keeper and a data process."""

import fcntl
import os
import random
import shutil
import signal
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from curve_storage.fs.admin import lifecycle
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.units import MiB
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until
from tests.integration.fs.test_disk_cache import folder_of
from tests.integration.fs.test_leases import FileCreator, whole_files

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600), pytest.mark.slow]

DATA = random.Random(1).randbytes(MiB + 12345)
_SHUTDOWN = 0x8004587D
_NO_LOG_FLUSH = 2


def root_of(files: FsPlayground) -> Path:
    return files.playground.layout().host_root


def mount(files: FsPlayground, name: str, path: Path) -> None:
    files.host("MountFilesystem", pb.MountRequest(filesystem=name, path=str(path)))


def unmount(files: FsPlayground, path: Path) -> None:
    files.host("UnmountFilesystem", pb.UnmountRequest(path=str(path)))


def unsent(files: FsPlayground, mount_name: str) -> list[Path]:
    """Return the journals and staging files of a mount that are anywhere in the volume host's directory."""
    return [each for part in ("journals", "staged") for each in root_of(files).glob(f"*/{mount_name}/{part}/*")]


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


def test_lost_mount_keeps_synced_writes_and_frees_the_rest(files: FsPlayground, mounted: MountedFilesystem) -> None:
    pid = files.data_process(mounted.one)
    name = folder_of(files, mounted.one).name
    with unclosed(mounted.one / "file") as (file,):
        os.write(file, DATA)
        os.fsync(file)
        with without_its_store(mounted):
            os.write(file, DATA)
            assert unsent(files, name)
            lose_mount(files, pid)
        files.heal()
        until(lambda: not unsent(files, name))
        with pytest.raises(OSError):
            os.fsync(file)
    files.curve("fs", "umount", mounted.one)
    until(lambda: len(files.data("fs", "mounts", mounted.name)) == 1)
    assert (mounted.other / "file").read_bytes() == DATA
    files.curve("fs", "fsck", mounted.name, "--data")


def test_erased_node_releases_its_earlier_mount_and_its_locks(files: FsPlayground, mounted: MountedFilesystem) -> None:
    pid = files.data_process(mounted.one)
    directory = folder_of(files, mounted.one)
    with unclosed(mounted.one / "lock") as (file,):
        fcntl.flock(file, fcntl.LOCK_EX)
        os.fsync(file)
        assert files.data("fs", "locks", mounted.name, "/lock")
        lose_mount(files, pid)
    subprocess.run(["umount", "--lazy", mounted.one], check=True)
    shutil.rmtree(directory)
    files.heal()
    until(lambda: len(files.data("fs", "mounts", mounted.name)) == 1, 120)
    with (mounted.other / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        lock.write("the other mount still works")
    mount(files, mounted.name, mounted.one)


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
            unmount(files, path)
            mount(files, "again", path)
            for stored in (Path(made.store) / made.prefix).glob("*/*"):
                stored.unlink()
            assert (path / "file").read_bytes() == data
        finally:
            unmount(files, path)
        files.on_cluster(lambda cluster: lifecycle.delete(cluster, "again"))


class Disk:
    """A separate ext4 file system mounted at the volume host's root directory."""

    def __init__(self, files: FsPlayground, image: Path) -> None:
        self._files = files
        self._image = image
        self.root = root_of(files)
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


def test_power_loss_keeps_synced_writes_and_cache_and_frees_the_rest(
    files: FsPlayground, disk: Disk, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    unmount(files, mounted.other)
    here = mounted.one
    pid = files.data_process(mounted.one)
    old = folder_of(files, mounted.one).name
    for name in ("kept", "changed"):
        (here / name).write_bytes(DATA)
    (kept,) = mounted.objects.glob(f"*/{(here / 'kept').stat().st_ino}_*")
    maker = FileCreator(files, here / "a" / "b", tmp_path / "log")
    maker.goes_on()
    synced = maker.made()
    directory = os.open(here / "a" / "b", os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)
    with unclosed(here / "staged") as (staged,):
        os.write(staged, DATA)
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
    assert not unsent(files, old)
    until(lambda: len(files.data("fs", "mounts", mounted.name)) == 1)
    found = (here / "staged").read_bytes()
    assert len(found) >= len(DATA) and found == (DATA * 3)[: len(found)]
    assert synced <= whole_files(here / "a" / "b") <= maker.made() + 1
    assert (here / "changed").read_bytes() == b"new" * 50_000 + DATA[150_000:]
    files.curve("fs", "fsck", mounted.name, "--data")
    kept.unlink()
    assert (here / "kept").read_bytes() == DATA
