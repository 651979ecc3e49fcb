"""Count the bytes and the Raft commands of everyday work on files: `python -m bench.fs.everyday [JOB ...]`.

Each job uses two mounts of one file system on a playground, with an object store on a volume. Downloads are compared
with what the program has read, and with what the kernel has requested, which includes its own read-ahead. The counts
depend little on other load, except that a slow job sends more batches of its journal. The exit status is 1 if a goal is
missed.
"""

import argparse
import asyncio
import mmap
import os
import random
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.fs.rows import Row, report_rows
from bench.harness import output
from bench.harness.provenance import ROOT
from bench.harness.two_mount_jobs import sync_directory
from curve_csi.fs.fs_group import apply_fs_group
from curve_storage.fs.admin import lifecycle
from curve_storage.playground import PlaygroundOptions
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.units import GiB, KiB, MiB
from testkit.playground.cluster import benchmark_cluster, progress, require, workspace
from testkit.playground.fs_cluster import TIMEOUT, cold_mount, on_cluster, read_metric, volume_store

JOBS = ("records", "streams", "mapped_model", "own_write", "appends", "tree", "large_directory")
_MAX_BYTES_RATIO = 1.5
_MAX_COMMANDS_PER_UNIT = 0.1
_METRIC_DELAY = 2.5
"""Seconds after which the volume host exports the current counters of its mounts, and idle leases have ended."""
_CACHED_FILE_SIZE = 24 * MiB
_LARGE_DIRECTORY_FILES = 10_100
"""Above 10,000 entries, GNU rm, chown and find sort a directory by inode number."""


class Cost(NamedTuple):
    """The MiB that the kernel has read from the mounts, the MiB that those have downloaded, and the Raft commands."""

    requested: float
    downloaded: float
    commands: float


class Jobs:
    """Each name in `JOBS` is a method that yields its results. `first` and `second` are one directory on two mounts."""

    def __init__(self, layout: PlaygroundLayout, first: Path, second: Path) -> None:
        self._layout = layout
        self._first = first
        self._second = second

    def _totals(self) -> Cost:
        time.sleep(_METRIC_DELAY)
        layout = self._layout
        metaservers = [f"metaserver{number + 1}" for number in range(layout.state.metaservers)]
        return Cost(
            read_metric(layout, "volumehost", "curve_fs_bytes_total", operation="read") / MiB,
            read_metric(layout, "volumehost", "curve_fs_store_bytes_total", operation="read") / MiB,
            sum(read_metric(layout, name, "curve_metaserver_requests_total", kind="command") for name in metaservers),
        )

    def _measure(self, work: Callable[[], object]) -> Cost:
        before = self._totals()
        work()
        return Cost(*(now - earlier for now, earlier in zip(self._totals(), before, strict=True)))

    def _count_downloads(self, what: str, bytes_read: int, work: Callable[[], object]) -> Iterator[Row]:
        cost = self._measure(work)
        yield Row.ratio(f"{what}: downloaded / read", cost.downloaded, bytes_read / MiB, "MiB", _MAX_BYTES_RATIO)
        yield Row.ratio(f"{what}: downloaded / requested", cost.downloaded, cost.requested, "MiB", _MAX_BYTES_RATIO)

    def _count_commands(self, what: str, units: int, work: Callable[[], object]) -> Row:
        commands = self._measure(work).commands
        return Row(what, f"{commands:,.0f} commands for {units:,}", commands / units, _MAX_COMMANDS_PER_UNIT)

    def records(self) -> Iterator[Row]:
        """A data loader reads 32 random records of a large file, each with a header of 512 bytes."""
        (self._first / "shard").write_bytes(os.urandom(128 * MiB))

        def read() -> None:
            with (self._second / "shard").open("rb", buffering=0) as file:
                for offset in random.Random(1).sample(range(MiB, 128 * MiB, 4 * MiB), 32):
                    file.seek(offset)
                    file.read(512)
                    file.read(100 * KiB)

        yield from self._count_downloads("32 records of 100 KiB", 32 * (512 + 100 * KiB), read)

    def streams(self) -> Iterator[Row]:
        """Twelve programs on one node each read a different file from start to end, at the same pace."""
        names = [str(number) for number in range(12)]
        for name in names:
            (self._first / name).write_bytes(os.urandom(8 * MiB))
        barrier = threading.Barrier(len(names), timeout=TIMEOUT)

        def stream(name: str) -> None:
            with (self._second / name).open("rb", buffering=0) as file:
                while file.read(256 * KiB):
                    barrier.wait()

        with ThreadPoolExecutor(len(names)) as pool:
            total = len(names) * 8 * MiB
            yield from self._count_downloads("12 sequential readers", total, lambda: list(pool.map(stream, names)))

    def mapped_model(self) -> Iterator[Row]:
        """Four workers start one after another, and each maps the same unchanged file and keeps it mapped."""
        (self._first / "model").write_bytes(os.urandom(_CACHED_FILE_SIZE))

        def start_workers() -> None:
            with ExitStack() as mappings:
                for _ in range(4):
                    with (self._second / "model").open("rb") as file:
                        mapping = mappings.enter_context(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))
                    _touch_pages(mapping)

        requested = self._measure(start_workers).requested
        yield Row.ratio("4 mappings: requested / file", requested, _CACHED_FILE_SIZE / MiB, "MiB", _MAX_BYTES_RATIO)

    def own_write(self) -> Iterator[Row]:
        """The only user of a cached file changes one byte and reads the file again, four times."""
        path = self._first / "database"
        path.write_bytes(os.urandom(_CACHED_FILE_SIZE))
        with path.open("r+b", buffering=0) as file:
            os.pread(file.fileno(), _CACHED_FILE_SIZE, 0)

            def change_and_read() -> None:
                for _ in range(4):
                    os.pwrite(file.fileno(), b"x", 0)
                    os.pread(file.fileno(), _CACHED_FILE_SIZE, 0)

            requested = self._measure(change_and_read).requested
        yield Row.ratio("4 own writes: requested again / file", requested, _CACHED_FILE_SIZE / MiB, "MiB", 0.5)

    def appends(self) -> Iterator[Row]:
        """A log, and a download that is opened for appending so that it can be resumed."""

        def append(name: str, size: int, count: int) -> None:
            with (self._first / name).open("ab", buffering=0) as file:
                for _ in range(count):
                    file.write(b"x" * size)
                os.fsync(file)

        yield self._count_commands("append a line", 1000, lambda: append("log", 100, 1000))
        yield self._count_commands("append 16 KiB", 512, lambda: append("download", 16 * KiB, 512))

    def tree(self) -> Iterator[Row]:
        """Apply an fsGroup to 40 directories of 25 files, change their owner, and remove them."""
        for directory in range(40):
            (self._first / f"tree/{directory}").mkdir(parents=True)
            for number in range(25):
                (self._first / f"tree/{directory}/{number}").write_bytes(b"x" * 2000)
        yield from self._change_and_remove(self._first / "tree", 1000, "a tree")

    def large_directory(self) -> Iterator[Row]:
        """Do the same to one large directory that another mount has filled."""
        (self._first / "flat").mkdir()
        for number in range(_LARGE_DIRECTORY_FILES):
            os.close(os.open(self._first / f"flat/{number}", os.O_CREAT | os.O_WRONLY, 0o644))
        yield from self._change_and_remove(self._second / "flat", _LARGE_DIRECTORY_FILES, "a large directory")

    def _change_and_remove(self, top: Path, files: int, what: str) -> Iterator[Row]:
        yield self._count_commands(f"fsGroup on {what}", files, lambda: apply_fs_group(str(top), 2000))
        yield self._count_commands(f"chown -R of {what}", files, lambda: _run("chown", "-R", "33:33", str(top)))
        yield self._count_commands(f"rm -rf of {what}", files, lambda: _run("rm", "-rf", str(top)))


def _touch_pages(mapping: mmap.mmap) -> bytes:
    return mapping[:: mmap.PAGESIZE]


def _run(*command: str) -> None:
    subprocess.run(command, check=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.fs.everyday", description=__doc__)
    parser.add_argument("jobs", nargs="*", type=output.subset_of(JOBS), help=f"some of {', '.join(JOBS)}")
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure (default: the temporary directory)")
    parser.add_argument("--build", type=Path, help="directory with compiled packages, such as build/compiled")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "everyday.json")
    options = parser.parse_args()
    environment = {"PYTHONPATH": str(options.build.resolve())} if options.build else None
    require("chown", "rm")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = progress()
    rows = []
    with ExitStack() as stack:
        directory = stack.enter_context(workspace(options.dir, report))
        cluster = stack.enter_context(
            benchmark_cluster(directory, report, disk_size=3 * GiB, sparse=True, environment=environment)
        )
        layout = asyncio.run(cluster.playground.up(PlaygroundOptions(files=True), timeout=TIMEOUT))
        store = stack.enter_context(volume_store(layout, "store", GiB, variables=environment))
        on_cluster(layout, lambda client: lifecycle.create(client, "bench", store=store, options={}))
        first, second = (stack.enter_context(cold_mount(layout, "bench", directory / name)) for name in "ab")
        for job in [name for names in options.jobs or [JOBS] for name in names]:
            (first / job).mkdir()
            sync_directory(first)
            for row in getattr(Jobs(layout, first / job, second / job), job)():
                report("  ".join(row.cells()))
                rows.append(row)
            shutil.rmtree(first / job)
    report_rows(rows, options.output)


if __name__ == "__main__":
    main()
