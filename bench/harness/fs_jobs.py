"""The workloads of `bench.fs`, which run in a directory on any file system."""

import asyncio
import gc
import importlib.metadata
import mmap
import multiprocessing
import os
import subprocess
import sysconfig
import tarfile
import tempfile
import threading
import time
import zipfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

from curve_storage.fs.protocol.model import OBJECT_SIZE
from curve_storage.objectstore.directory import DirectoryStore
from curve_storage.units import KiB, MiB

_PER_DIRECTORY = 1000
_PUTS = 6
_PASSES = 4


def rate(count: float, work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return count / (time.monotonic() - began)


def create_files(
    parent_directory: Path, count: int, *, sync: str = "never", content: bytes = b""
) -> tuple[float, float]:
    """Create a directory with `count` files, and return the start and end times.

    `sync` says when to fsync the directory: "never", at the "end", or after "each" file.
    """
    began = time.monotonic()
    parent_directory.mkdir(parents=True)
    directory = os.open(parent_directory, os.O_DIRECTORY)
    try:
        for number in range(count):
            file = os.open(str(number), os.O_CREAT | os.O_WRONLY, 0o644, dir_fd=directory)
            if content:
                os.write(file, content)
            os.close(file)
            if sync == "each":
                os.fsync(directory)
        if sync == "end":
            os.fsync(directory)
    finally:
        os.close(directory)
    return began, time.monotonic()


def creates(parent_directory: Path, count: int, processes: int, sync: str) -> float:
    """Return the rate of file creation in parallel processes.

    Each process has its own directory, because the kernel serializes creation within a directory.
    """
    each = max(1, count // processes)
    parent_directory.mkdir()
    # Collect before forking. A child that collects leftover gRPC objects would wait forever for gRPC's thread.
    gc.collect()
    with ProcessPoolExecutor(processes, multiprocessing.get_context("fork")) as pool:
        jobs = [
            pool.submit(create_files, parent_directory / str(number), each, sync=sync) for number in range(processes)
        ]
        starts, ends = zip(*(job.result() for job in jobs), strict=True)
    return float(each * processes / (max(ends) - min(starts)))


def tree(parent_directory: Path, count: int) -> None:
    """Create a directory tree with `count` small files."""
    parent_directory.mkdir()

    def part(first: int) -> None:
        create_files(parent_directory / str(first), min(_PER_DIRECTORY, count - first), sync="end", content=b"x" * 100)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(part, range(0, count, _PER_DIRECTORY)))


def read_tree(parent_directory: Path) -> int:
    """Read every file in a directory tree, and return the number of non-empty files."""
    return sum(
        bool(Path(parent, name).read_bytes()) for parent, _, names in os.walk(parent_directory) for name in names
    )


def synced_writes(device: str, count: int) -> float:
    """Return the rate of serial, durable 4 KiB writes, after a first pass that allocates the space."""
    file = os.open(device, os.O_WRONLY | os.O_DIRECT | os.O_DSYNC)
    try:
        with mmap.mmap(-1, 4 * KiB) as aligned:
            aligned.write(os.urandom(4 * KiB))
            return [
                rate(count, lambda: [os.pwrite(file, aligned, n * 4 * KiB) for n in range(count)]) for _ in range(2)
            ][-1]
    finally:
        os.close(file)


def listing(parent_directory: Path, count: int) -> float:
    """Return the files per second that `ls -l` lists after the kernel's dentry and inode caches are dropped."""
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("2")
    return rate(count, lambda: run("ls", "-l", parent_directory))


def writes(path: Path, mebibytes: int) -> float:
    """Return the MiB/s of writing a file in 1 MiB blocks, including the close."""
    data = os.urandom(MiB)

    def write() -> None:
        with path.open("wb", buffering=0) as file:
            for _ in range(mebibytes):
                file.write(data)

    return rate(mebibytes, write)


def small_writes(path: Path, mebibytes: int) -> float:
    """Return the MiB/s of 4 KiB writes to a new file, excluding the close."""
    data = os.urandom(4 * KiB)

    def write() -> None:
        for _ in range(mebibytes * MiB // len(data)):
            file.write(data)

    with path.open("xb", buffering=0) as file:
        return rate(mebibytes, write)


def puts(parent_directory: Path, mebibytes: int) -> float:
    """Return the MiB/s of uploading to a directory object store, with the object size that a mount uses."""
    store = DirectoryStore(parent_directory)
    block = os.urandom(OBJECT_SIZE)
    numbers = iter(range(mebibytes * MiB // OBJECT_SIZE))

    async def put() -> None:
        for number in numbers:
            await store.put(str(number), block)

    async def all_of_them() -> None:
        await store.prepare()
        await asyncio.gather(*(put() for _ in range(_PUTS)))

    return rate(mebibytes, lambda: asyncio.run(all_of_them()))


def cached_reads(path: Path, size: int) -> float:
    """Return the best MiB/s of several passes that open a file and read it in blocks of `size` bytes."""
    buffer = bytearray(size)

    def read() -> None:
        with path.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass

    return max(rate(path.stat().st_size / MiB, read) for _ in range(_PASSES))


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def program(command: list[str], place: Path) -> float:
    """Run a command with a new directory below `place` as its last argument, and return its runs per minute."""
    target = tempfile.mkdtemp(dir=place)
    return rate(60, lambda: run(*command, target))


def longest_wait(path: Path | str, fault: Callable[[], object], seconds: float) -> float:
    """Return the longest latency of serial, durable 4 KiB writes during `fault` and for `seconds` after it."""
    file = os.open(path, os.O_WRONLY | os.O_DIRECT | os.O_DSYNC)
    waits = []
    end = threading.Event()

    def write() -> None:
        with mmap.mmap(-1, 4 * KiB) as aligned:
            while not end.is_set():
                waits.append(1 / rate(1, lambda: os.pwrite(file, aligned, 0)))

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            time.sleep(0.2)
            fault()
            time.sleep(seconds)
        finally:
            end.set()
    os.close(file)
    writing.result()
    return max(waits)


def source_archive(path: Path, share: float) -> Path:
    """Create a tar archive of the given fraction of the Python standard library's sources."""
    root = Path(sysconfig.get_path("stdlib"))
    sources = sorted(each for each in root.rglob("*.py") if "site-packages" not in each.parts)
    with tarfile.open(path, "w") as archive:
        for source in sources[: max(1, int(len(sources) * share))]:
            archive.add(source, source.relative_to(root))
    return path


def wheel(parent_directory: Path, package: str) -> Path:
    """Build a wheel from an installed package, so that the pip benchmark needs no network."""
    found = importlib.metadata.distribution(package)
    path = parent_directory / f"{found.name.replace('-', '_')}-{found.version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        for file in found.files or ():
            if file.suffix != ".pyc" and ".." not in file.parts:
                archive.write(str(file.locate()), str(file))
    return path
