"""New files that the kernel writes by itself, and the same through the data process where both promise the same."""

from __future__ import annotations

import errno
import fcntl
import itertools
import os
import random
import signal
import stat
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from files_cluster import Files, Mounted, until
from files_load import fallocate
from test_files_passthrough import every_way, folder_of
from test_files_posix import NOBODY, as_user, opened, refused

from curve_storage.files.model import CHUNK, PIECE
from curve_storage.units import KiB, MiB

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(400)]

DATA = random.Random(1).randbytes(MiB + 12345)
NEW = os.O_WRONLY | os.O_CREAT
_numbers = itertools.count()
only_passed = pytest.mark.parametrize("way", ["passed"], indirect=True)


@dataclass(frozen=True)
class New:
    """A name that nothing has yet, in two mounts. folder: of the first."""

    here: Path
    there: Path
    folder: Path
    mounted: Mounted
    passes: bool

    @contextmanager
    def writer(self) -> Iterator[int]:
        with opened(self.here, NEW) as file:
            assert (self.folder / "passed" / str(os.fstat(file).st_ino)).is_symlink() == self.passes
            yield file

    def ended(self) -> None:
        until(lambda: not os.listdir(self.folder / "passed"))


@pytest.fixture(scope="module", params=["passed", "session"])
def way(request: pytest.FixtureRequest, files: Files) -> Iterator[tuple[Mounted, bool]]:
    passes = request.param == "passed"
    if passes and tuple(map(int, os.uname().release.split(".")[:2])) < (6, 9):
        pytest.skip("passthrough needs Linux 6.9")
    with files.configured(passthrough_writes=passes, free=0.001), files.made(f"writes{next(_numbers)}") as mounted:
        yield mounted, passes


@pytest.fixture
def new(files: Files, way: tuple[Mounted, bool]) -> New:
    (mounted, passes), name = way, f"new{next(_numbers)}"
    return New(mounted.one / name, mounted.other / name, folder_of(files, mounted.one), mounted, passes)


def test_fsync_and_close_store_all_and_keep_holes(new: New) -> None:
    with new.writer() as file:
        os.write(file, DATA)
        os.fsync(file)
        assert new.there.read_bytes() == DATA
        os.pwrite(file, b"again", 70_000)
        os.pwrite(file, DATA, CHUNK - 4 * KiB)
        for number in range(200):  # more records than one command takes
            os.pwrite(file, b"x" * 4 * KiB, 8 * MiB + number * 8 * KiB)
    with opened(new.there, os.O_RDONLY) as file:
        assert os.pread(file, len(DATA) + 5, 0) == DATA[:70_000] + b"again" + DATA[70_005:] + bytes(5)
        assert os.pread(file, 1600 * KiB, 8 * MiB) == (b"x" * 4 * KiB + bytes(4 * KiB)) * 200
        assert os.pread(file, 2 * MiB, CHUNK - 4 * KiB) == DATA
        assert os.lseek(file, 2 * MiB, os.SEEK_DATA) == 8 * MiB and os.fstat(file).st_blocks * 512 < 4 * MiB
    new.ended()


def test_size_and_time_are_right_before_and_after_they_are_stored(new: New) -> None:
    with new.writer() as file:
        made = os.fstat(file).st_mtime_ns
        os.write(file, DATA)
        assert os.fstat(file).st_size == len(DATA) and made <= os.fstat(file).st_mtime_ns <= time.time_ns()
        os.utime(file, ns=(5, 5))
        os.pwrite(file, DATA[:10], 0)  # the same bytes
        written = os.fstat(file).st_mtime_ns
        os.fsync(file)
        assert new.there.stat().st_mtime_ns == written >= made
        os.write(file, b"as cp -p does")
        os.utime(file, ns=(7, 7))
    new.ended()
    with opened(new.there, os.O_RDONLY) as file:
        assert os.fstat(file).st_mtime_ns == new.here.stat().st_mtime_ns == 7


@only_passed
def test_writes_go_to_the_store_unasked_and_end_in_the_cache(new: New) -> None:
    with new.writer() as file:
        os.write(file, DATA)
        node = os.fstat(file).st_ino
        backing = (new.folder / "passed" / f"{node}.data").stat().st_ino
        until(lambda: new.there.read_bytes() == DATA, 20)
        os.pwrite(file, b"far", 2 * MiB)
    new.ended()
    assert (new.folder / "cache" / str(node)).stat().st_ino == backing
    objects = {path: path.read_bytes() for path in new.mounted.objects.glob(f"*/{node}_*")}
    for path in objects:
        path.write_bytes(b"damaged")
    assert new.here.read_bytes() == DATA.ljust(2 * MiB, b"\0") + b"far"
    for path, data in objects.items():
        path.write_bytes(data)


def test_other_opens_and_changes_in_the_same_mount(new: New, tmp_path: Path) -> None:
    def all_of(path: Path) -> Iterator[None]:
        with new.writer() if path == new.here else opened(path, NEW) as file:
            yield os.write(file, DATA)
            with opened(path, os.O_WRONLY) as second:
                yield os.pwrite(second, b"second", 100)
            with opened(path, os.O_WRONLY | os.O_APPEND) as second:
                yield os.write(file, b"first") + os.write(second, b"appended")
            with opened(path, os.O_WRONLY | os.O_SYNC) as second:
                yield os.pwrite(file, b"ab", 70_000) + os.pwrite(second, b"\0c", 70_001)
            yield fallocate(file, 3, 1000, 200_000)
            yield os.pwrite(file, b"in the hole", 100_000)
            yield os.ftruncate(file, 300_000)
            yield os.posix_fallocate(file, 0, 400_000)
            yield os.pwrite(file, b"beyond", 500_000)
            yield path.write_bytes(b"anew")
            yield os.pwrite(file, b"last", 50_000)

    local = tmp_path / "local"
    for step, _ in enumerate(zip(all_of(new.here), all_of(local), strict=True)):
        assert every_way(new.here, tmp_path) == local.read_bytes(), step
    assert new.there.read_bytes() == local.read_bytes()


@only_passed
def test_who_could_map_it_for_writing_comes_after_the_writer(new: New) -> None:
    with new.writer() as file:
        os.write(file, DATA)
        with refused(errno.ETXTBSY):
            os.open(new.here, os.O_RDWR)
    with opened(new.here, os.O_RDWR) as file:
        assert os.read(file, 2 * MiB) == DATA


@only_passed
@pytest.mark.parametrize("flags", [os.O_RDWR, *(os.O_WRONLY | f for f in (os.O_DSYNC, os.O_APPEND, os.O_DIRECT))])
def test_opens_that_need_more_are_not_passed_through(new: New, flags: int) -> None:
    with opened(new.here, os.O_CREAT | flags) as file:
        assert not (new.folder / "passed" / str(os.fstat(file).st_ino)).is_symlink()


def test_it_is_renamed_and_removed_while_it_is_written(new: New) -> None:
    with new.writer() as file, opened(new.here, os.O_RDONLY) as reader:
        os.write(file, DATA)
        new.here.rename(new.here.with_suffix(".moved"))
        os.fsync(file)
        assert new.there.with_suffix(".moved").read_bytes() == DATA
        new.here.with_suffix(".moved").unlink()
        os.write(file, b"more")
        os.fsync(file)
        assert os.read(reader, 2 * MiB) == DATA + b"more"
    new.ended()


def test_two_mounts_write_between_each_others_bytes(new: New) -> None:
    with new.writer() as one, opened(new.there, os.O_WRONLY) as other:
        for number, at in enumerate(range(0, 200_000, 1000)):
            os.pwrite((one, other)[number % 2], DATA[at : at + 1000], at)
            if number % 37 == 0:
                os.fsync((one, other)[number % 2])
    assert new.here.read_bytes() == new.there.read_bytes() == DATA[:200_000]


def test_locks_carry_the_data_also_zeros(new: New) -> None:
    with new.writer() as one, opened(new.there) as other:
        for file, data in ((other, b"theirs"), (one, bytes(3)), (other, b"x"), (one, b"")):
            fcntl.flock(file, fcntl.LOCK_EX)
            os.pwrite(file, data, 0)
            fcntl.flock(file, fcntl.LOCK_UN)
        assert new.here.read_bytes() == new.there.read_bytes() == b"x\0\0irs"


@pytest.mark.parametrize("how", ["write", "truncate", "fallocate", "chown", "root", "stranger"])
def test_setuid_goes(new: New, how: str) -> None:
    new.here.touch()
    new.ended()
    new.here.chmod(0o6777)
    if how == "stranger":
        with as_user(NOBODY), suppress(PermissionError):
            os.chown(new.here, -1, -1)
    else:
        with new.writer() as file, as_user(0 if how in ("root", "chown") else NOBODY):
            changes = {
                "truncate": (os.ftruncate, 5),
                "fallocate": (os.posix_fallocate, 0, 5),
                "chown": (os.chown, 1, 1),
            }
            call, *arguments = changes.get(how, (os.write, b"changed"))
            call(file, *arguments)
    assert stat.S_IMODE(new.there.stat().st_mode) == (0o6777 if how in ("root", "stranger") else 0o777)


@only_passed
def test_writes_go_on_without_a_data_process_and_its_successor_stores_them(files: Files, new: New) -> None:
    pid = files.data_process(new.mounted.one)
    with new.writer() as file:
        os.write(file, DATA)
        os.kill(pid, signal.SIGSTOP)
        os.write(file, DATA)
        assert Path(f"/proc/{pid}").exists(), "the write has waited for a successor"
        files.kill(pid)
        os.pwrite(file, b"later", 0)
        assert new.here.read_bytes() == b"later" + DATA[5:] + DATA
    assert new.there.read_bytes() == b"later" + DATA[5:] + DATA
    new.ended()


@only_passed
@pytest.mark.turns(2, "storage_daemon/curve_storage/filemount")
def test_an_upgrade_is_not_noticed(files: Files, new: New) -> None:
    before = files.data_process(new.mounted.one)
    with new.writer() as file:
        os.write(file, DATA)
        assert {one["error"] for one in files.data("fs", "upgrade")} == {""}
        os.write(file, DATA)
    assert files.data_process(new.mounted.one) != before and new.there.read_bytes() == DATA + DATA


@only_passed
@pytest.mark.turns(2, "storage_daemon/curve_storage/filemount", "storage_daemon/curve_storage/client/files")
def test_kill_9_at_any_moment_is_not_noticed(files: Files, new: New) -> None:
    def replace_data_processes() -> None:
        for _ in range(int(os.environ.get("CURVE_TEST_ROUNDS", "4"))):
            files.kill(pid := files.data_process(new.mounted.one))
            until(lambda pid=pid: files.data_process(new.mounted.one) != pid)
            goal = len(closed) + 2
            until(lambda goal=goal: len(closed) >= goal or ended)

    rng, closed, ended = random.Random(1), [], False
    with ThreadPoolExecutor(1) as pool:
        killing = pool.submit(replace_data_processes)
        try:
            while not killing.done():
                model, path = bytearray(), new.here.with_suffix(f".{len(closed)}")
                with replace(new, here=path).writer() as file:
                    for _ in range(12):
                        at = rng.randrange(6 * PIECE)
                        data = rng.choice((rng.randbytes, bytes))(rng.choice((1, 5000, 200_000)))
                        os.pwrite(file, data, at)
                        model[:] = model.ljust(at, b"\0")
                        model[at : at + len(data)] = data
                        if (kind := rng.random()) < 0.3:
                            os.fsync(file)
                        elif kind < 0.4:
                            os.ftruncate(file, at)
                            del model[at:]
                        assert os.fstat(file).st_size == len(model)
                closed.append((path.name, model))
        finally:
            ended = True
        killing.result()
    for name, model in closed:
        assert (new.mounted.one / name).read_bytes() == (new.mounted.other / name).read_bytes() == model
    new.ended()
    files.curve("fs", "fsck", new.mounted.name, "--data")


def test_a_quota_is_told_at_fsync_and_close(files: Files, new: New) -> None:
    files.curve("fs", "quota", new.mounted.name, "--tree", new.here.name, "--size", "1Mi")
    with opened(new.here / "cut", NEW) as file:
        os.write(file, DATA[:MiB])
        os.fsync(file)
        os.write(file, b"too much")
        with refused(errno.ENOSPC):
            os.fsync(file)
        os.ftruncate(file, MiB)
        assert (new.here / "cut").read_bytes() == DATA[:MiB]
    with refused(errno.ENOSPC):
        (new.here / "lost").write_bytes(DATA)
    new.ended()
    assert [(new.there / name).read_bytes() for name in ("cut", "lost")] == [DATA[:MiB], b""]


@only_passed
def test_a_full_disk_refuses_writes_and_loses_none(files: Files, new: New) -> None:
    disk = new.folder / "passed"
    new.ended()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "passed", disk], check=True)
    try:
        with new.writer() as file:
            written, baseline = 0, disk / f"{os.fstat(file).st_ino}.baseline"
            with refused(errno.ENOSPC):
                while True:
                    written += os.write(file, (DATA * 5)[written : written + 100_000])
            while baseline.stat().st_size:  # until that has no room either
                os.pwrite(file, os.urandom(5), 0)
                os.fsync(file)
            files.kill(files.data_process(new.mounted.one))
            new.here.with_suffix(".staged").write_bytes(DATA)
            os.pwrite(file, b"still", 0)
        assert 3 * MiB < written and new.there.read_bytes() == b"still" + (DATA * 5)[5:written]
        assert new.there.with_suffix(".staged").read_bytes() == DATA
        new.ended()
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)
