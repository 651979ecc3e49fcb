"""Files that the kernel reads from the cache by itself: whatever else happens to them meanwhile."""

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
from tests.integration.fs.cluster import Files, Mounted, until, until_data

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(400)]

DATA = random.Random(1).randbytes(MiB + 12345)
_numbers = itertools.count()


@dataclass(frozen=True)
class Cached:
    """A file without write permission that was just written through `here`. folder: of that mount."""

    here: Path
    there: Path
    node: int
    folder: Path
    mount: Path

    def passed(self) -> bool:
        return (self.folder / "passed" / str(self.node)).is_symlink()

    def closed(self) -> None:
        """The kernel says that a moment after close(2) has returned. Until then other opens do not begin to pass."""
        os.statvfs(self.mount)
        until(lambda: not self.passed())

    @contextmanager
    def reader(self) -> Iterator[int]:
        def attempt() -> list[int]:
            file = os.open(self.here, os.O_RDONLY)
            return [file] if self.passed() else os.close(file) or []

        (file,) = until(attempt, 20)
        try:
            yield file
        finally:
            os.close(file)


def folder_of(files: Files, mount: Path) -> Path:
    states = (files.playground.layout().host_root / "mounts").glob("*/state.json")
    return next(state.parent for state in states if f'"{mount}"' in state.read_text())


def written(files: Files, mounted: Mounted, data: bytes = DATA, mode: int = 0o555) -> Cached:
    here = mounted.one / f"passed{next(_numbers)}"
    here.write_bytes(data)
    here.chmod(mode)
    return Cached(here, mounted.other / here.name, here.stat().st_ino, folder_of(files, mounted.one), mounted.one)


@pytest.fixture
def cached(files: Files, _shared: Mounted) -> Cached:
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


def every_way(path: Path, scratch: Path) -> bytes:
    """What new opens of it see, if they agree."""
    seen = path.read_bytes()
    for flags in (os.O_RDONLY, os.O_DIRECT, os.O_APPEND):
        with opened(path, flags) as file, mmap.mmap(file, 0, prot=mmap.PROT_READ) as memory:
            assert whole(file) == seen and memory[:] == seen
    with opened(path, os.O_RDONLY) as file, (scratch / "sent").open("wb") as sink:
        while os.sendfile(sink.fileno(), file, None, MiB):
            pass
    assert (scratch / "sent").read_bytes() == seen
    return seen


def test_it_is_read_while_the_data_process_stands_still(files: Files, cached: Cached) -> None:
    pid = files.data_process(cached.mount)
    with cached.reader() as file:
        os.kill(pid, signal.SIGSTOP)
        try:
            assert whole(file) == DATA
        finally:
            os.kill(pid, signal.SIGCONT)
    assert files.data_process(cached.mount) == pid, "the read has waited for a successor"
    cached.closed()


def test_a_file_that_was_read_whole_is_passed_through_next_time(files: Files, cached: Cached, _shared: Mounted) -> None:
    elsewhere = Cached(cached.there, cached.here, cached.node, folder_of(files, _shared.other), _shared.other)
    with opened(cached.there, os.O_RDONLY) as file:
        assert not elsewhere.passed() and whole(file) == DATA
    with elsewhere.reader() as file:
        assert whole(file) == DATA


def test_a_file_that_may_be_written_is_not(files: Files, _shared: Mounted) -> None:
    cached = written(files, _shared, mode=0o644)
    cached.closed()
    with opened(cached.here, os.O_RDONLY) as reader, opened(cached.here, os.O_RDWR) as writer:
        with mmap.mmap(writer, 0) as memory:
            memory[:3] = b"new"
        assert not cached.passed() and whole(reader) == b"new" + DATA[3:]


def test_readers_see_the_writes_of_their_own_mount_at_once(cached: Cached, tmp_path: Path) -> None:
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
        assert whole(reader) == every_way(cached.here, tmp_path) == cached.there.read_bytes() == b"anew"


def test_every_new_open_sees_what_another_mount_has_closed(cached: Cached, tmp_path: Path) -> None:
    assert every_way(cached.here, tmp_path) == DATA
    with cached.reader():
        for content in (DATA[::-1], DATA + DATA, b"short", DATA[5:]):
            cached.there.write_bytes(content)
            assert every_way(cached.here, tmp_path) == content and cached.passed()
    cached.closed()
    cached.there.write_bytes(DATA[:-5])
    assert every_way(cached.here, tmp_path) == DATA[:-5]


def test_pages_from_before_do_not_come_back(cached: Cached) -> None:
    with opened(cached.here, os.O_RDWR) as file:
        assert whole(file) == DATA
    times = cached.here.stat()
    with cached.reader():
        cached.there.write_bytes(DATA[::-1])
        os.utime(cached.there, ns=(times.st_atime_ns, times.st_mtime_ns))
        assert cached.here.read_bytes() == DATA[::-1]
    with opened(cached.here, os.O_RDWR) as file:
        assert whole(file) == DATA[::-1]


def test_a_reader_gets_changes_of_others_with_a_lock_and_soon_without(cached: Cached) -> None:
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


def test_who_could_map_it_for_writing_waits_for_the_readers_or_is_refused(cached: Cached) -> None:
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


def test_no_open_fails_however_they_meet(cached: Cached) -> None:
    def open_often(seed: int) -> None:
        rng = random.Random(seed)
        for _ in range(100):
            flags = rng.choice((os.O_RDONLY, os.O_RDONLY, os.O_RDONLY, os.O_WRONLY, os.O_DIRECT, os.O_RDWR))
            with opened(cached.here, flags) as file:
                assert flags == os.O_WRONLY or os.pread(file, 100, 1000) == DATA[1000:1100]

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(open_often, range(2)))
    cached.closed()


def test_a_program_runs_from_it_and_a_removed_file_stays(files: Files, cached: Cached, _shared: Mounted) -> None:
    program = written(files, _shared, code := Path("/bin/echo").read_bytes() + DATA)
    with program.reader() as file:
        assert subprocess.check_output([program.here, "runs"]) == b"runs\n"
        program.there.unlink()
        assert whole(file) == code


@pytest.mark.parametrize("how", ["kill", pytest.param("upgrade", marks=pytest.mark.turns(2))])
def test_a_successor_goes_on_with_it(files: Files, cached: Cached, tmp_path: Path, how: str) -> None:
    with cached.reader() as reader:
        before = files.data_process(cached.mount)
        if how == "kill":
            files.kill(before)
        else:
            assert {one["error"] for one in files.data("fs", "upgrade")} == {""}
        assert whole(reader) == every_way(cached.here, tmp_path) == DATA
        assert files.data_process(cached.mount) != before
        cached.there.write_bytes(DATA[::-1])
        assert every_way(cached.here, tmp_path) == whole(reader) == DATA[::-1]
        with opened(cached.here, os.O_WRONLY) as writer:
            os.write(writer, b"new")
            assert os.pread(reader, 3, 0) == b"new"
    cached.closed()
    os.close(os.open(cached.here, os.O_RDWR))


def test_a_full_disk_gives_misses_and_errors_never_wrong_bytes(files: Files, cached: Cached, mounted: Mounted) -> None:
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
            """Again and again: what the cache gives up may be room enough for what it was just reading."""
            subprocess.run(["dd", "if=/dev/zero", f"of={disk}/other", "oflag=append", "conv=notrunc", "status=none"])
            return os.listdir(disk) == ["other"] and not os.statvfs(disk).f_bavail

        until(crowded_out)
        for each in [*several[:-1], written(files, mounted)]:
            with opened(each.here, os.O_DIRECT) as file:
                assert whole(file) == DATA
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


@pytest.mark.turns(2, "storage_daemon/curve_storage/fs/mount")
@pytest.mark.parametrize("policy", ["never", "always"])
def test_it_is_turned_off_or_on_for_all_files(files: Files, cached: Cached, policy: str) -> None:
    """The cache serves either way: the objects are gone."""
    with files.configured(passthrough=policy, free=0), files.made(f"passed-{policy}") as mounted:
        made = written(files, mounted, mode=0o444 if policy == "never" else 0o644)
        for stored in mounted.objects.glob("*/*"):
            stored.unlink()
        made.closed()
        with made.reader() if policy == "always" else opened(made.here, os.O_RDONLY) as file:
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            assert whole(file) == DATA and made.passed() == (policy == "always")


def test_a_read_only_mount_passes_every_file_through(files: Files, cached: Cached, _shared: Mounted) -> None:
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
