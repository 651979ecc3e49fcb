"""Workloads for two mounts of one shared file system.

Data is written through the first mount and read through the second, so that cold reads have to ask the servers.
Each workload yields steps. The caller measures a step before it requests the next one.
"""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import sysconfig
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from curve_storage.units import KiB, MiB

_BLOCK = random.Random(1).randbytes(MiB)
_MAX_TREE_FILES = 1200


class Step(NamedTuple):
    """A measured piece of work. `amount` is its number of files, operations or MiB, as the title says."""

    title: str
    amount: int
    run: Callable[[], object]


def sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def _verify(is_correct: bool, path: Path) -> None:
    if not is_correct:
        raise RuntimeError(f"{path} does not have the data that was written through the other mount")


def _create(directory: Path, names: range) -> None:
    for name in names:
        os.close(os.open(directory / str(name), os.O_CREAT | os.O_WRONLY))
    sync_directory(directory)


def _write_large(path: Path, mebibytes: int) -> None:
    with path.open("wb", buffering=0) as file:
        for _ in range(mebibytes):
            file.write(_BLOCK)
        os.fsync(file)


def creates(first: Path, second: Path) -> Iterator[Step]:
    yield Step("Create empty files (files/s)", 2000, lambda: _create(first, range(2000)))


def shared_directory(first: Path, second: Path) -> Iterator[Step]:
    def both() -> None:
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(_create, (first, second), (range(300), range(300, 600))))

    yield Step("Create from two mounts (files/s)", 600, both)


def tree(first: Path, second: Path) -> Iterator[Step]:
    """Extract, list, read and remove the sources of Python's standard library."""
    library = Path(sysconfig.get_path("stdlib"))
    # A relocated Python can have dangling links.
    sources = sorted(file for file in library.rglob("*.py") if "site-packages" not in file.parts and file.exists())
    del sources[_MAX_TREE_FILES:]
    count, size = len(sources), sum(file.stat().st_size for file in sources)

    def extract(archive: str) -> None:
        subprocess.run(["tar", "xf", archive, "--no-same-owner", "-C", first], check=True)
        sync_directory(first)

    def list_all() -> None:
        subprocess.run(["ls", "-lR", second], check=True, capture_output=True)

    def read_all() -> None:
        _verify(sum(len(path.read_bytes()) for path in second.rglob("*.py")) == size, second)

    with tempfile.NamedTemporaryFile() as archive:
        with tarfile.open(archive.name, "w", dereference=True) as members:
            for file in sources:
                members.add(file, "tree" / file.relative_to(library))
        yield Step("tar x (files/s)", count, lambda: extract(archive.name))
    yield Step("ls -lR, cold (files/s)", count, list_all)
    yield Step("Read small files, cold (files/s)", count, read_all)
    yield Step("Read small files again (files/s)", count, read_all)
    yield Step("rm -r (files/s)", count, lambda: shutil.rmtree(first / "tree"))


def _make_small_directories(top: Path) -> list[str]:
    """Create 400 directories with five empty files each, and return the files' paths relative to `top`."""
    paths = [f"{outer}/{inner}/{name}" for outer in range(20) for inner in range(20) for name in range(5)]
    for path in paths:
        (top / path).parent.mkdir(parents=True, exist_ok=True)
        (top / path).touch()
    sync_directory(top)
    return paths


def small_directories(first: Path, second: Path) -> Iterator[Step]:
    """Walk one tree like `find`, and check the files of another by their names like `git status`."""
    paths = _make_small_directories(first / "walked")

    def walk() -> None:
        _verify(sum(len(files) for _, _, files in os.walk(second / "walked")) == len(paths), second)

    def check() -> None:
        _verify(all((second / "checked" / path).is_file() for path in paths), second)

    yield Step("Walk small directories, cold (files/s)", len(paths), walk)
    _make_small_directories(first / "checked")
    yield Step("stat without listing, cold (files/s)", len(paths), check)


def large_file(first: Path, second: Path) -> Iterator[Step]:
    def read() -> None:
        with (second / "large").open("rb", buffering=0) as file:
            _verify(sum(block == _BLOCK for block in iter(lambda: file.read(MiB), b"")) == 256, second)

    yield Step("1 MiB writes and fsync (MiB/s)", 256, lambda: _write_large(first / "large", 256))
    yield Step("1 MiB reads, cold (MiB/s)", 256, read)


def _prepare_random_reads(first: Path, second: Path, title: str, count: int) -> Step:
    def read() -> None:
        with (second / "random").open("rb", buffering=0) as file:
            for start in random.Random(2).sample(range(0, 128 * MiB, 4 * KiB), count):
                _verify(os.pread(file.fileno(), 4 * KiB, start) == _BLOCK[start % MiB : start % MiB + 4 * KiB], second)

    _write_large(first / "random", 128)
    return Step(title, count, read)


def random_reads(first: Path, second: Path) -> Iterator[Step]:
    yield _prepare_random_reads(first, second, "4 KiB random reads, cold (1/s)", 300)


def many_random_reads(first: Path, second: Path) -> Iterator[Step]:
    """Read the same file as `random_reads`, but for long enough that prefetching has an effect."""
    yield _prepare_random_reads(first, second, "3,000 random reads of 4 KiB, cold (1/s)", 3000)


def synced_appends(first: Path, second: Path) -> Iterator[Step]:
    def append() -> None:
        with (first / "log").open("ab", buffering=0) as file:
            for _ in range(300):
                file.write(_BLOCK[: 4 * KiB])
                os.fsync(file)

    yield Step("4 KiB append and fsync (1/s)", 300, append)


def database_pages(first: Path, second: Path) -> Iterator[Step]:
    image, rng = bytearray(_BLOCK * 32), random.Random(3)

    def overwrite() -> None:
        with (first / "pages").open("r+b", buffering=0) as file:
            for _ in range(1000):
                start, page = rng.randrange(0, len(image), 8 * KiB), rng.randbytes(8 * KiB)
                image[start : start + len(page)] = page
                os.pwrite(file.fileno(), page, start)
                os.fsync(file)

    _write_large(first / "pages", 32)
    yield Step("8 KiB overwrite and fsync (1/s)", 1000, overwrite)
    yield Step("Read that file, cold (MiB/s)", 32, lambda: _verify((second / "pages").read_bytes() == image, second))


DEFAULT_JOBS = {
    job.__name__: job
    for job in (creates, shared_directory, tree, large_file, random_reads, synced_appends, database_pages)
}
JOBS = DEFAULT_JOBS | {job.__name__: job for job in (many_random_reads, small_directories)}
