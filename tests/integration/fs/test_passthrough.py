"""Test FUSE passthrough, in which the kernel reads cached files directly, under concurrent changes and failures."""

from __future__ import annotations

import errno
import fcntl
import itertools
import mmap
import os
import random
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.units import MiB
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until, until_data

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(400)]

DATA = random.Random(1).randbytes(MiB + 12345)
_numbers = itertools.count()


@dataclass(frozen=True)
class Cached:
    """A file, read-only by default, that was just written through `here` and is therefore cached.

    Attributes:
        here: The file's path in the mount that cached it.
        there: The file's path in the other mount.
        folder: The state directory of the caching mount.
    """

    here: Path
    there: Path
    node: int
    folder: Path
    mount: Path

    def passed(self) -> bool:
        """Return whether the file is currently in passthrough mode."""
        return (self.folder / "passed" / str(self.node)).is_symlink()

    def closed(self) -> None:
        """Wait until the data process has seen the file's last close.

        The kernel reports it shortly after close(2) returns. Until then, new opens cannot start passthrough.
        """
        os.statvfs(self.mount)
        until(lambda: not self.passed())

    @contextmanager
    def reader(self) -> Iterator[int]:
        """Open the file for reading, retrying until the open uses passthrough."""

        def attempt() -> list[int]:
            file = os.open(self.here, os.O_RDONLY)
            return [file] if self.passed() else os.close(file) or []

        (file,) = until(attempt, 20)
        try:
            yield file
        finally:
            os.close(file)


def folder_of(files: FsPlayground, mount: Path) -> Path:
    states = (files.playground.layout().host_root / "mounts").glob("*/state.json")
    return next(state.parent for state in states if f'"{mount}"' in state.read_text())


def written(files: FsPlayground, mounted: MountedFilesystem, data: bytes = DATA, mode: int = 0o555) -> Cached:
    here = mounted.one / f"passed{next(_numbers)}"
    here.write_bytes(data)
    here.chmod(mode)
    return Cached(here, mounted.other / here.name, here.stat().st_ino, folder_of(files, mounted.one), mounted.one)


@pytest.fixture
def cached(files: FsPlayground, _shared: MountedFilesystem) -> Cached:
    if tuple(map(int, os.uname().release.split(".")[:2])) < (6, 9):
        pytest.skip("passthrough needs Linux 6.9")
    return written(files, _shared)


@contextmanager
def opened(path: Path, flags: int) -> Iterator[int]:
    file = os.open(path, flags)
    try:
        yield file
    finally:
        os.close(file)


def whole(file: int) -> bytes:
    return os.pread(file, 8 * MiB, 0)


def read_with_every_method(path: Path, scratch: Path) -> bytes:
    """Read the file with read, O_DIRECT, mmap and sendfile, assert that all agree and return the content."""
    seen = path.read_bytes()
    for flags in (os.O_RDONLY, os.O_DIRECT, os.O_APPEND):
        with opened(path, flags) as file, mmap.mmap(file, 0, prot=mmap.PROT_READ) as memory:
            assert whole(file) == seen and memory[:] == seen
    with opened(path, os.O_RDONLY) as file, (scratch / "sent").open("wb") as sink:
        while os.sendfile(sink.fileno(), file, None, MiB):
            pass
    assert (scratch / "sent").read_bytes() == seen
    return seen


def test_passthrough_read_works_while_data_process_is_stopped(files: FsPlayground, cached: Cached) -> None:
    pid = files.data_process(cached.mount)
    with cached.reader() as file:
        os.kill(pid, signal.SIGSTOP)
        try:
            assert whole(file) == DATA
        finally:
            os.kill(pid, signal.SIGCONT)
    assert files.data_process(cached.mount) == pid, "the read has waited for a successor"
    cached.closed()


def test_fully_read_file_uses_passthrough_on_next_open(
    files: FsPlayground, cached: Cached, _shared: MountedFilesystem
) -> None:
    elsewhere = Cached(cached.there, cached.here, cached.node, folder_of(files, _shared.other), _shared.other)
    with opened(cached.there, os.O_RDONLY) as file:
        assert not elsewhere.passed() and whole(file) == DATA
    with elsewhere.reader() as file:
        assert whole(file) == DATA


def test_writable_file_does_not_use_passthrough(files: FsPlayground, _shared: MountedFilesystem) -> None:
    cached = written(files, _shared, mode=0o644)
    cached.closed()
    with opened(cached.here, os.O_RDONLY) as reader, opened(cached.here, os.O_RDWR) as writer:
        with mmap.mmap(writer, 0) as memory:
            memory[:3] = b"new"
        assert not cached.passed() and whole(reader) == b"new" + DATA[3:]


def test_passthrough_reader_sees_writes_of_same_mount_immediately(cached: Cached, tmp_path: Path) -> None:
    with cached.reader() as reader:
        with opened(cached.here, os.O_WRONLY) as writer:
            os.pwrite(writer, b"new", 70_000)
            assert whole(reader) == (now := DATA[:70_000] + b"new" + DATA[70_003:])
            os.ftruncate(writer, 100_000)
            assert whole(reader) == (now := now[:100_000])
            os.posix_fallocate(writer, 0, 200_000)
            assert whole(reader) == (now := now + bytes(100_000))
        with opened(cached.here, os.O_WRONLY | os.O_APPEND) as writer:
            os.write(writer, b"end")
            assert whole(reader) == now + b"end"
        cached.here.write_bytes(b"anew")
        assert whole(reader) == read_with_every_method(cached.here, tmp_path) == cached.there.read_bytes() == b"anew"


def test_new_open_sees_content_closed_on_another_mount(cached: Cached, tmp_path: Path) -> None:
    assert read_with_every_method(cached.here, tmp_path) == DATA
    with cached.reader():
        for content in (DATA[::-1], DATA + DATA, b"short", DATA[5:]):
            cached.there.write_bytes(content)
            assert read_with_every_method(cached.here, tmp_path) == content and cached.passed()
    cached.closed()
    cached.there.write_bytes(DATA[:-5])
    assert read_with_every_method(cached.here, tmp_path) == DATA[:-5]


def test_stale_page_cache_is_not_served_after_passthrough_ends(cached: Cached) -> None:
    with opened(cached.here, os.O_RDWR) as file:
        assert whole(file) == DATA
    times = cached.here.stat()
    with cached.reader():
        cached.there.write_bytes(DATA[::-1])
        os.utime(cached.there, ns=(times.st_atime_ns, times.st_mtime_ns))
        assert cached.here.read_bytes() == DATA[::-1]
    with opened(cached.here, os.O_RDWR) as file:
        assert whole(file) == DATA[::-1]


def test_passthrough_reader_sees_remote_writes_after_lock_or_eventually(cached: Cached) -> None:
    with cached.reader() as reader, opened(cached.there, os.O_RDWR) as writer:
        for number in range(3):
            fcntl.flock(writer, fcntl.LOCK_EX)
            os.pwrite(writer, bytes([number]) * 4, 0)
            fcntl.flock(writer, fcntl.LOCK_UN)
            fcntl.flock(reader, fcntl.LOCK_SH)
            assert os.pread(reader, 4, 0) == bytes([number]) * 4
            fcntl.flock(reader, fcntl.LOCK_UN)
        os.pwrite(writer, b"tail", len(DATA))
        os.fsync(writer)
        assert until_data(lambda: os.pread(reader, 100, len(DATA))) == b"tail"


def test_read_write_open_waits_for_passthrough_readers_or_fails_with_etxtbsy(cached: Cached) -> None:
    with ThreadPoolExecutor() as pool:
        with cached.reader() as reader:
            with pytest.raises(OSError) as raised:
                os.open(cached.here, os.O_RDWR)
            assert raised.value.errno == errno.ETXTBSY and whole(reader) == DATA
            noted = (cached.folder / "handles").read_bytes()
            waiting = pool.submit(os.open, cached.here, os.O_RDWR)
            until(lambda: (cached.folder / "handles").read_bytes() != noted)
            assert not waiting.done()
        with open(waiting.result(), "r+b") as writer, mmap.mmap(writer.fileno(), 0) as memory:
            memory[:3] = b"new"
            memory.flush()
            assert cached.there.read_bytes() == cached.here.read_bytes() == b"new" + DATA[3:]


def test_concurrent_opens_with_mixed_flags_all_succeed(cached: Cached) -> None:
    def open_often(seed: int) -> None:
        rng = random.Random(seed)
        for _ in range(100):
            flags = rng.choice((os.O_RDONLY, os.O_RDONLY, os.O_RDONLY, os.O_WRONLY, os.O_DIRECT, os.O_RDWR))
            with opened(cached.here, flags) as file:
                assert flags == os.O_WRONLY or os.pread(file, 100, 1000) == DATA[1000:1100]

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(open_often, range(2)))
    cached.closed()


def test_passthrough_file_can_be_executed_and_read_after_unlink(
    files: FsPlayground, cached: Cached, _shared: MountedFilesystem
) -> None:
    program = written(files, _shared, code := Path("/bin/echo").read_bytes() + DATA)
    with program.reader() as file:
        assert subprocess.check_output([program.here, "runs"]) == b"runs\n"
        program.there.unlink()
        assert whole(file) == code


@pytest.mark.parametrize("how", ["kill", pytest.param("upgrade", marks=pytest.mark.slow)])
def test_passthrough_continues_after_data_process_is_replaced(
    files: FsPlayground, cached: Cached, tmp_path: Path, how: str
) -> None:
    with cached.reader() as reader:
        before = files.data_process(cached.mount)
        if how == "kill":
            files.kill(before)
        else:
            assert {one["error"] for one in files.data("fs", "upgrade")} == {""}
        assert whole(reader) == read_with_every_method(cached.here, tmp_path) == DATA
        assert files.data_process(cached.mount) != before
        cached.there.write_bytes(DATA[::-1])
        assert read_with_every_method(cached.here, tmp_path) == whole(reader) == DATA[::-1]
        with opened(cached.here, os.O_WRONLY) as writer:
            os.write(writer, b"new")
            assert os.pread(reader, 3, 0) == b"new"
    cached.closed()
    os.close(os.open(cached.here, os.O_RDWR))


def test_full_cache_disk_causes_misses_or_enospc_but_never_wrong_data(
    files: FsPlayground, cached: Cached, mounted: MountedFilesystem
) -> None:
    disk = folder_of(files, mounted.one) / "cache"
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "cache", disk], check=True)
    try:
        several = [written(files, mounted) for _ in range(5)]
        assert not (disk / str(several[0].node)).exists() and os.statvfs(disk).f_bavail * 4096 > 0.09 * 4 * MiB
        with several[-1].reader():
            several[-1].there.write_bytes(DATA * 5)
            with pytest.raises(OSError, match="No space"):
                several[-1].here.read_bytes()
        several[-1].closed()
        assert several[-1].here.read_bytes() == DATA * 5

        def crowded_out() -> bool:
            """Fill the cache disk. This needs repeating, because evictions may free enough space to cache a file."""
            subprocess.run(["dd", "if=/dev/zero", f"of={disk}/other", "oflag=append", "conv=notrunc", "status=none"])
            return os.listdir(disk) == ["other"] and not os.statvfs(disk).f_bavail

        until(crowded_out)
        for each in [*several[:-1], written(files, mounted)]:
            with opened(each.here, os.O_DIRECT) as file:
                assert whole(file) == DATA
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["never", "always"])
def test_passthrough_policy_applies_regardless_of_file_mode(files: FsPlayground, cached: Cached, policy: str) -> None:
    """The objects are deleted, which proves that reads come from the cache under both policies."""
    with files.configured(passthrough=policy, free=0), files.made(f"passed-{policy}") as mounted:
        made = written(files, mounted, mode=0o444 if policy == "never" else 0o644)
        for stored in mounted.objects.glob("*/*"):
            stored.unlink()
        made.closed()
        with made.reader() if policy == "always" else opened(made.here, os.O_RDONLY) as file:
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            assert whole(file) == DATA and made.passed() == (policy == "always")


def test_read_only_mount_uses_passthrough_for_writable_files(
    files: FsPlayground, cached: Cached, _shared: MountedFilesystem
) -> None:
    path = files.folder / "read-only"
    path.mkdir()
    cached.here.chmod(0o644)
    files.host("MountFilesystem", pb.MountRequest(filesystem=_shared.name, path=str(path), read_only=True))
    try:
        seen = Cached(path / cached.here.name, cached.here, cached.node, folder_of(files, path), path)
        assert seen.here.read_bytes() == DATA
        with seen.reader() as file:
            assert whole(file) == DATA
    finally:
        files.host("UnmountFilesystem", pb.UnmountRequest(path=str(path), force=True))
