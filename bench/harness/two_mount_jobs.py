"""Workloads for two mounts of one shared file system.

Data is written through the first mount and read through the second, so that cold reads have to ask the servers.
Each workload yields steps. The caller measures a step before it requests the next one. `scale` is a factor
for the sizes and the numbers of files.
"""

import os
import random
import shutil
import sqlite3
import subprocess
import sysconfig
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

from bench.harness.steps import Step
from curve_storage.units import KiB, MiB
from testkit.playground.fs_cluster import wait_until

ONE_WRITER = "1 MiB writes and fsync (MiB/s)"
FOUR_WRITERS = "1 MiB writes, four writers (MiB/s)"
COLD_LISTING = "ls -lR, cold (files/s)"
WARM_GIT_STATUS = "git status, warm (files/s)"
SQLITE_COMMITS = "SQLite commits (1/s)"
LOADER_EPOCHS = ("Data loader, first epoch (files/s)", "Data loader, second epoch (files/s)")
_BLOCK = random.Random(1).randbytes(MiB)
_MAX_TREE_FILES = 1200
_WORKERS = 4
_LIBRARY = Path(sysconfig.get_path("stdlib"))


def scaled(count: int, scale: float) -> int:
    """Return `count` times `scale` as a positive multiple of the number of parallel workers."""
    return max(1, round(count * scale / _WORKERS)) * _WORKERS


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


def _read_large(path: Path, mebibytes: int) -> None:
    with path.open("rb", buffering=0) as file:
        _verify(sum(block == _BLOCK for block in iter(lambda: file.read(MiB), b"")) == mebibytes, path)


def _read_randomly(path: Path, mebibytes: int, count: int) -> None:
    with path.open("rb", buffering=0) as file:
        for start in random.Random(2).sample(range(0, mebibytes * MiB, 4 * KiB), count):
            _verify(os.pread(file.fileno(), 4 * KiB, start) == _BLOCK[start % MiB : start % MiB + 4 * KiB], path)


def _in_parallel[T](work: Callable[[T], object], items: Iterable[T]) -> None:
    with ThreadPoolExecutor(_WORKERS) as pool:
        list(pool.map(work, items))


def _sources(scale: float) -> list[Path]:
    # A relocated Python can have dangling links.
    found = sorted(file for file in _LIBRARY.rglob("*.py") if "site-packages" not in file.parts and file.exists())
    return found[: scaled(_MAX_TREE_FILES, scale)]


def creates(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    count = scaled(2000, scale)
    yield Step("Create empty files (files/s)", count, lambda: _create(first, range(count)))


def shared_directory(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    count = scaled(600, scale)

    def both() -> None:
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(_create, (first, second), (range(count // 2), range(count // 2, count))))

    yield Step("Create from two mounts (files/s)", count, both)


def tree(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    """Extract, list, read and remove the sources of Python's standard library."""
    sources = _sources(scale)
    count = len(sources)
    size = sum(file.stat().st_size for file in sources)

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
                members.add(file, "tree" / file.relative_to(_LIBRARY))
        yield Step("tar x (files/s)", count, lambda: extract(archive.name))
    yield Step(COLD_LISTING, count, list_all)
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


def small_directories(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    """Walk one tree like `find`, and check the files of another by their names like `git status`."""
    paths = _make_small_directories(first / "walked")

    def walk() -> None:
        _verify(sum(len(files) for _, _, files in os.walk(second / "walked")) == len(paths), second)

    def check() -> None:
        _verify(all((second / "checked" / path).is_file() for path in paths), second)

    yield Step("Walk small directories, cold (files/s)", len(paths), walk)
    _make_small_directories(first / "checked")
    yield Step("stat without listing, cold (files/s)", len(paths), check)


def large_file(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    size = scaled(256, scale)
    yield Step(
        ONE_WRITER,
        size,
        lambda: _write_large(first / "large", size),
        writes_new_data=True,
    )
    yield Step("1 MiB reads, cold (MiB/s)", size, lambda: _read_large(second / "large", size))


def four_large_files(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    size = scaled(256, scale)
    names = [str(number) for number in range(_WORKERS)]
    yield Step(
        FOUR_WRITERS,
        size,
        lambda: _in_parallel(lambda name: _write_large(first / name, size // _WORKERS), names),
        writes_new_data=True,
    )
    yield Step(
        "1 MiB reads, cold, four readers (MiB/s)",
        size,
        lambda: _in_parallel(lambda name: _read_large(second / name, size // _WORKERS), names),
    )


def random_reads(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    size = scaled(128, scale)
    count = scaled(300, scale)
    path = second / "random"
    _write_large(first / path.name, size)
    yield Step("4 KiB random reads, cold (1/s)", count, lambda: _read_randomly(path, size, count))


def many_random_reads(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    """Read the same file as `random_reads`, but for long enough that caching can have an effect."""
    size = scaled(128, scale)
    count = scaled(3000, scale)
    path = second / "random"
    _write_large(first / path.name, size)
    yield Step("3,000 random reads of 4 KiB, cold (1/s)", count, lambda: _read_randomly(path, size, count))


def disk_reads(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    """Read files that neither the mount nor the servers have in the page cache."""
    size = scaled(96, scale)
    count = scaled(300, scale)
    for name in "large", "random":
        _write_large(first / name, size)
    yield Step(
        "1 MiB reads from disk (MiB/s)",
        size,
        lambda: _read_large(second / "large", size),
        from_disk=True,
    )
    yield Step(
        "4 KiB random reads from disk (1/s)",
        count,
        lambda: _read_randomly(second / "random", size, count),
        from_disk=True,
    )


def synced_appends(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    count = scaled(300, scale)

    def append() -> None:
        with (first / "log").open("ab", buffering=0) as file:
            for _ in range(count):
                file.write(_BLOCK[: 4 * KiB])
                os.fsync(file)

    yield Step("4 KiB append and fsync (1/s)", count, append)


def database_pages(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    size = scaled(32, scale)
    count = scaled(1000, scale)
    image = bytearray(_BLOCK * size)
    rng = random.Random(3)

    def overwrite() -> None:
        with (first / "pages").open("r+b", buffering=0) as file:
            for _ in range(count):
                start = rng.randrange(0, len(image), 8 * KiB)
                page = rng.randbytes(8 * KiB)
                image[start : start + len(page)] = page
                os.pwrite(file.fileno(), page, start)
                os.fsync(file)

    _write_large(first / "pages", size)
    yield Step("8 KiB overwrite and fsync (1/s)", count, overwrite)
    yield Step("Read that file, cold (MiB/s)", size, lambda: _verify((second / "pages").read_bytes() == image, second))


def _git(directory: Path, *arguments: str) -> str:
    # The user's configuration could turn on caches or hooks.
    environment = os.environ | {"GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_SYSTEM": os.devnull}
    command = ["git", "-c", "user.name=bench", "-c", "user.email=bench@example.com", *arguments]
    return subprocess.run(command, cwd=directory, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout


def git(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    """Clone a repository with a part of Python's standard library, and check its status on both mounts."""
    sources = _sources(scale / 2)
    runs = 5

    def status(mount: Path, count: int) -> None:
        for _ in range(count):
            _verify(not _git(mount / "clone", "--no-optional-locks", "status", "--porcelain"), mount)

    def clone(origin: str) -> None:
        _git(first, "clone", "-q", "--no-local", origin, "clone")
        sync_directory(first)

    with tempfile.TemporaryDirectory() as origin:
        _git(Path(origin), "init", "-q")
        _git(Path(origin), f"--work-tree={_LIBRARY}", "add", "--force", *map(str, sources))
        _git(Path(origin), "commit", "-q", "-m", "Sources")
        yield Step("git clone (files/s)", len(sources), lambda: clone(origin))
    # Git rereads every file that is as new as the index, until it has written the index in a later second.
    time.sleep(1)
    _git(first / "clone", "status")
    sync_directory(first / "clone" / ".git")
    yield Step(WARM_GIT_STATUS, runs * len(sources), lambda: status(first, runs))
    yield Step("git status, other mount, cold (files/s)", len(sources), lambda: status(second, 1))
    yield Step("git status, other mount, warm (files/s)", runs * len(sources), lambda: status(second, runs))


def sqlite(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    """Commit single rows with SQLite's default settings, which create, sync and delete a journal each time."""
    count = scaled(100, scale)
    with closing(sqlite3.connect(first / "database", isolation_level=None)) as database:
        database.execute("CREATE TABLE events (payload BLOB)")

        def commit() -> None:
            for _ in range(count):
                database.execute("INSERT INTO events VALUES (?)", (_BLOCK[:200],))

        yield Step(SQLITE_COMMITS, count, commit)
    with closing(sqlite3.connect(second / "database")) as database:
        _verify(database.execute("SELECT count(*) FROM events").fetchone() == (count,), second)


def sqlite_wal(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    """Commit single rows in SQLite's WAL mode, which works within one mount."""
    count = scaled(300, scale)
    with closing(sqlite3.connect(first / "database", isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("PRAGMA synchronous=FULL")
        database.execute("CREATE TABLE events (payload BLOB)")

        def commit() -> None:
            for _ in range(count):
                database.execute("INSERT INTO events VALUES (?)", (_BLOCK[:200],))

        yield Step("SQLite commits in WAL mode (1/s)", count, commit)


def data_loader(first: Path, second: Path, scale: float = 1) -> Iterator[Step]:
    """Read samples of 128 KiB in random order with parallel readers, as the training of a model does."""
    count = scaled(400, scale)
    rng = random.Random(4)

    def content(number: int) -> bytes:
        start = number % (512 * KiB)
        return _BLOCK[start : start + 128 * KiB]

    def write(number: int) -> None:
        with (first / str(number)).open("wb", buffering=0) as file:
            file.write(content(number))
            os.fsync(file)

    def read(number: int) -> None:
        _verify((second / str(number)).read_bytes() == content(number), second)

    _in_parallel(write, range(count))
    sync_directory(first)
    for epoch in LOADER_EPOCHS:
        order = rng.sample(range(count), count)
        yield Step(epoch, count, partial(_in_parallel, read, order))


_DEFAULT = (
    creates, shared_directory, tree, large_file, four_large_files, random_reads, disk_reads, synced_appends,
    database_pages, git, sqlite, data_loader,
)  # fmt: skip
DEFAULT_JOBS = {job.__name__: job for job in _DEFAULT}
JOBS = DEFAULT_JOBS | {job.__name__: job for job in (many_random_reads, small_directories, sqlite_wal)}


def steps_in_new_directory(job: str, first: Path, second: Path, scale: float) -> Iterator[Step]:
    """Yield the steps of one of `JOBS` in a new directory of the mounts, and then delete that directory."""
    name = Path(tempfile.mkdtemp(dir=first)).name
    # The second mount must not look at the directory itself. On CephFS, that takes the exclusive capability from the
    # first mount, and then every create waits for a write to the MDS's journal.
    marker = f"{name}.ready"
    (first / marker).touch()
    sync_directory(first)
    wait_until((second / marker).exists, f"{second} to show a new file")
    yield from JOBS[job](first / name, second / name, scale)
    shutil.rmtree(first / name)
    (first / marker).unlink()
