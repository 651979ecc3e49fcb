"""Test that a write which has returned is seen on the other mount, however the file is handed over or read."""

import fcntl
import mmap
import os
import resource
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from curve_storage.fs.protocol.requests.invalidations import HOLD_SECONDS
from curve_storage.units import MiB
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem
from tests.integration.fs.random_compare import send
from tests.integration.fs.random_io import opened

pytestmark = [pytest.mark.etcd, pytest.mark.root]

MAPPING_WRITER = """
import ctypes, os, sys
libc, size = ctypes.CDLL(None), int(sys.argv[2])
libc.mmap.restype = ctypes.c_void_p
file = os.open(sys.argv[1], os.O_CREAT | os.O_RDWR)
os.ftruncate(file, size)
address = libc.mmap(None, ctypes.c_size_t(size), 3, 1, file, ctypes.c_long(0))
os.close(file)
ctypes.memset(address, ord("x"), size)
os._exit(0)
"""


@pytest.mark.parametrize("mode", ["wb", "ab"])
def test_writes_to_an_open_file_are_seen(here: Path, there: Path, mode: str) -> None:
    with open(here / "file", mode, buffering=0) as file:
        for count in range(1, 4):
            file.write(b"one")
            file.write(b"two")
            assert [each.stat().st_size for each in os.scandir(there)] == [6 * count]
            assert (there / "file").read_bytes() == b"onetwo" * count


def test_file_that_is_renamed_while_open_has_its_data(here: Path, there: Path) -> None:
    (here / "config").write_text("old")
    with open(here / "config.tmp", "wb", buffering=0) as file:
        file.write(b"new")
        os.rename(here / "config.tmp", here / "config")
        assert (there / "config").read_bytes() == b"new"


def test_file_that_is_renamed_while_mapped_has_its_data(here: Path, there: Path) -> None:
    with opened(here / "config.tmp", os.O_CREAT | os.O_RDWR) as file:
        os.ftruncate(file, 3)
        with mmap.mmap(file, 3) as mapping:
            mapping[:] = b"new"
            os.rename(here / "config.tmp", here / "config")
            assert (there / "config").read_bytes() == b"new"


@pytest.mark.parametrize("size", [3, MiB])
def test_directory_that_is_renamed_while_its_file_is_mapped_has_the_data(here: Path, there: Path, size: int) -> None:
    (here / "tmp/sub").mkdir(parents=True)
    with opened(here / "tmp/sub/file", os.O_CREAT | os.O_RDWR) as file:
        os.ftruncate(file, size)
        with mmap.mmap(file, size) as mapping:
            mapping[:3] = b"new"
            os.rename(here / "tmp", here / "done")
            assert (there / "done/sub/file").read_bytes()[:3] == b"new"


def test_mapped_data_is_seen_after_the_writer_has_exited(here: Path, there: Path) -> None:
    subprocess.run([sys.executable, "-S", "-c", MAPPING_WRITER, here / "file", str(8 * MiB)], check=True)
    assert (there / "file").read_bytes().count(b"x") == 8 * MiB


@pytest.mark.parametrize("is_open_there", [True, False])
def test_mapped_data_is_seen_by_the_next_lock_holder(here: Path, there: Path, is_open_there: bool) -> None:
    with open(here / "table", "w+b", buffering=0) as file:
        file.write(b"..")
        with open(there / "table" if is_open_there else os.devnull, "rb"), mmap.mmap(file.fileno(), 0) as mapping:
            fcntl.flock(file, fcntl.LOCK_EX)
            mapping[0:1] = b"A"
            fcntl.flock(file, fcntl.LOCK_UN)
            with open(there / "table", "r+b", buffering=0) as other:
                fcntl.flock(other, fcntl.LOCK_EX)
                assert other.read(1) == b"A"
                other.write(b"B")
            assert mapping[:] == b"AB"
    assert (there / "table").read_bytes() == b"AB"


@pytest.mark.parametrize("idle", [0, 2 * HOLD_SECONDS])
def test_sendfile_and_mappings_of_an_open_file_see_a_change(here: Path, there: Path, idle: float) -> None:
    (here / "page").write_bytes(b"version 1")
    with open(there / "page", "rb") as file, mmap.mmap(file.fileno(), 1, prot=mmap.PROT_READ) as mapping:
        assert send(file.fileno()) == b"version 1"
        time.sleep(idle)
        with open(here / "page", "r+b", buffering=0) as writer:
            writer.write(b"Version 2, longer")
            assert (mapping[:], send(file.fileno())) == (b"V", b"Version 2, longer")
            writer.truncate(4)
            assert send(file.fileno()) == b"Vers"


@pytest.mark.parametrize("size", [5000, 200_000, 1_500_000])
def test_sendfile_ends_where_the_other_mount_has_cut_the_file(here: Path, there: Path, size: int) -> None:
    (here / "file").write_bytes(b"x" * 3 * MiB)
    with opened(there / "file", os.O_RDONLY) as file:
        os.pread(file, 1, 0)
        os.truncate(here / "file", size)
        assert len(send(file)) == size


def test_sendfile_sees_both_of_two_concurrent_appends(here: Path, there: Path) -> None:
    (here / "log").touch()
    barrier = threading.Barrier(2, timeout=20)

    def append(directory: Path) -> list[int]:
        sizes = []
        with (
            opened(directory / "log", os.O_WRONLY | os.O_APPEND) as log,
            opened(directory / "log", os.O_RDONLY) as file,
        ):
            for _ in range(30):
                barrier.wait()
                os.write(log, b"x")
                barrier.wait()
                sizes.append(len(send(file)))
        return sizes

    with ThreadPoolExecutor() as pool:
        assert list(pool.map(append, (here, there))) == [list(range(2, 62, 2))] * 2


def test_sendfile_sees_a_write_that_raced_with_the_open(here: Path, there: Path) -> None:
    def write(path: Path) -> None:
        with opened(path, os.O_WRONLY) as file:
            os.pwrite(file, b"Version 2, longer", 0)

    with ThreadPoolExecutor(1) as pool:
        for number in range(100):
            (here / str(number)).write_bytes(b"version 1")
            writing = pool.submit(write, here / str(number))
            with opened(there / str(number), os.O_RDONLY) as file:
                send(file)
                writing.result()
                assert send(file) == b"Version 2, longer"


def test_mappings_see_the_other_write_of_two_concurrent_ones(here: Path, there: Path) -> None:
    """A write to a part of a page that is not cached keeps it locked, which stops the kernel from dropping all."""
    size = 8 * MiB
    (here / "file").write_bytes(bytes(size))
    barrier = threading.Barrier(2, timeout=20)

    def write(directory: Path, own: int, other: int) -> list[int]:
        seen = []
        with opened(directory / "file", os.O_RDWR) as file, mmap.mmap(file, 0, prot=mmap.PROT_READ) as mapping:
            for number in range(1, 41):
                assert mapping[other] == number - 1
                barrier.wait()
                os.pwrite(file, bytes([number]), own)
                barrier.wait()
                seen.append(mapping[other])
        return seen

    with ThreadPoolExecutor() as pool:
        assert list(pool.map(write, (here, there), (0, size - 1), (size - 1, 0))) == [list(range(1, 41))] * 2


def test_two_writers_of_partial_pages_do_not_wait_for_each_other(here: Path, there: Path) -> None:
    """Such a write keeps its page locked, which the kernel needs in order to drop it for the other writer."""
    (here / "file").write_bytes(bytes(MiB))

    def write(directory: Path, first: int) -> None:
        with opened(directory / "file", os.O_RDWR) as file:
            for offset in range(first, 200, 2):
                began = time.monotonic()
                os.pwrite(file, b"%d" % first, offset)
                assert time.monotonic() - began < 4

    with ThreadPoolExecutor() as pool:
        list(pool.map(write, (here, there), (0, 1)))
    assert (here / "file").read_bytes()[:200] == (there / "file").read_bytes()[:200] == b"01" * 100


def test_further_opens_keep_the_pages_of_a_mapped_file(here: Path, there: Path) -> None:
    (here / "model").write_bytes(b"x" * MiB)
    with open(there / "model", "rb") as first:
        first.read()
        with opened(there / "model", os.O_RDONLY) as second, mmap.mmap(second, 0, prot=mmap.PROT_READ) as mapping:
            before = resource.getrusage(resource.RUSAGE_THREAD).ru_majflt
            assert mapping[:] == b"x" * MiB
            assert resource.getrusage(resource.RUSAGE_THREAD).ru_majflt == before


def test_own_write_keeps_the_pages(here: Path) -> None:
    (here / "database").write_bytes(b"x" * 4 * MiB)
    with open(here / "database", "r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as mapping:
        assert os.pread(file.fileno(), 4 * MiB, 0) == b"x" * 4 * MiB
        os.pwrite(file.fileno(), b"y", 0)
        assert os.pread(file.fileno(), 2, 0) == b"yx"
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_majflt
        assert mapping[:].count(b"x") == 4 * MiB - 1
        assert resource.getrusage(resource.RUSAGE_THREAD).ru_majflt == before


def test_next_data_process_commits_staged_writes_for_a_reader(files: FsPlayground, mounted: MountedFilesystem) -> None:
    with open(mounted.one / "log", "ab", buffering=0) as file:
        file.write(b"one")
        file.write(b"two")
        files.kill(files.data_process(mounted.one))
        assert (mounted.other / "log").read_bytes() == b"onetwo"
