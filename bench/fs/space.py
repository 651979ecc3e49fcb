"""Measure compaction, garbage collection and small writes: `python -m bench.fs.space [JOB ...]`.

Each job uses a new file system on a playground, with real mounts and an object store on a volume of 1 GiB. Where times
are compared, the two sides alternate. The job `neighbour` runs only if it is named. The exit status is 1 if a goal is
missed.
"""

import argparse
import asyncio
import itertools
import multiprocessing
import os
import random
import signal
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from statistics import median

from bench.fs.rows import Row, report_rows
from bench.harness import output
from bench.harness.provenance import ROOT
from curve_storage.client.cluster import Cluster
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.fs.admin import lifecycle, paths, space, warmup
from curve_storage.fs.maintenance import garbage, orphans
from curve_storage.fs.maintenance.compactor import Compactor
from curve_storage.fs.maintenance.policy import DEFAULT_THRESHOLD
from curve_storage.fs.maintenance.session import MaintenanceSession, open_session
from curve_storage.fs.protocol.model import CHUNK_SIZE, INLINE_LIMIT, OBJECT_SIZE, ROOT_INO
from curve_storage.fs.protocol.requests.compaction import ListChangedChunks
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.objectstore.api import MARKER_NAME
from curve_storage.playground import PlaygroundOptions
from curve_storage.playground.processes import terminate
from curve_storage.units import GiB, KiB, MiB
from testkit.databases import mariadb
from testkit.playground.cluster import BenchmarkCluster, LogFunction, benchmark_cluster, progress, require, workspace
from testkit.playground.fs_cluster import (
    TIMEOUT,
    cold_mount,
    is_listening,
    on_cluster,
    read_metric,
    volume_store,
    wait_until,
)
from testkit.workloads import neighbour
from testkit.workloads.synced_log import Log

JOBS = ("reads", "appends", "overwrites", "latency", "mariadb")
_STORE_SIZE = GiB
_OBJECT_WRITE = INLINE_LIMIT + 4 * KiB
"""The size of a small write that is stored as an object and not with the metadata."""
_METRIC_DELAY = 2.5
"""Seconds after which the volume host, which polls its data processes every second, exports their current counters."""
_COMMITS = 200


class Job:
    """Runs the method `name` on a file system of that name. The maintenance worker runs only where a job starts it."""

    def __init__(
        self, name: str, cluster: BenchmarkCluster, directory: Path, options: argparse.Namespace, report: LogFunction
    ) -> None:
        self._name = name
        self._cluster = cluster
        self._layout = cluster.playground.layout()
        self._directory = directory
        self._mount = directory / "writer"
        self._options = options
        self._report = report

    def run(self, store: str) -> Iterator[Row]:
        self._stop_worker()
        on_cluster(self._layout, lambda cluster: lifecycle.create(cluster, self._name, store=store, options={}))
        with cold_mount(self._layout, self._name, self._mount):
            yield from getattr(self, self._name)()
        self._cluster.curve("fs", "delete", self._name, "--yes")

    def reads(self) -> Iterator[Row]:
        """Read a file that was made by 1,000 appends, before and after its compaction."""
        size = 1000 * _OBJECT_WRITE
        _write(self._mount / "appended", range(0, size, _OBJECT_WRITE), _OBJECT_WRITE, os.O_APPEND)
        for name in ("whole", "first"):
            _write(self._mount / name, [0], size)
        with self._second_mount() as reader:
            _read_rate(reader / "appended")
            requests_before, _ = self._store_reads()
            warmup.warm_up(str(reader / "appended"), lambda *_: None)
            _, fetched = self._store_reads()
            self._maintain(lambda session: _compact(session, "appended"))
            self._maintain(_collect)
            _read_rate(reader / "appended")
            again = self._store_reads()[1] - fetched
        yield Row("bytes that a warm cache fetches after compaction", f"{fetched:,.0f} before", again, 0)
        with self._second_mount() as reader:
            _read_rate(reader / "appended")
            yield Row.ratio("GETs after / before compaction", self._store_reads()[0], requests_before, "requests", 0.01)
        rates: dict[str, list[float]] = {"appended": [], "whole": []}
        for turn in range(2 * self._options.rounds):
            with self._second_mount() as reader:
                # The first read of a mount also opens connections and allocates buffers.
                _read_rate(reader / "first")
                for name in sorted(rates, reverse=bool(turn % 2)):
                    rates[name].append(_read_rate(reader / name))
        compacted, whole = map(median, rates.values())
        yield Row.ratio("cold read, compacted / written in one go", compacted, whole, "MiB/s", 0.9, at_least=True)

    def appends(self) -> Iterator[Row]:
        """Append to a synced log while the worker compacts it."""
        size = self._options.writes * 4 * KiB
        rewritten = self._rewritten_by(range(0, size, 4 * KiB), 4 * KiB, os.O_APPEND | os.O_DSYNC)
        yield Row.ratio("rewritten / written, 4 KiB appends", rewritten / MiB, size / MiB, "MiB", 10)

    def overwrites(self) -> Iterator[Row]:
        """Overwrite random pages of a file that has as many pages as there are writes, and then truncate it."""
        path = self._mount / "file"
        rng = random.Random(1)
        page = 16 * KiB
        size = self._options.writes * page
        _write(path, [0], size)
        offsets = [rng.randrange(0, size, page) for _ in range(self._options.writes)]
        rewritten = self._rewritten_by(offsets, page, os.O_DSYNC)
        yield Row.ratio("rewritten / written, random 16 KiB writes", rewritten / MiB, size / MiB, "MiB", 5)
        yield Row.ratio("stored / visible after overwrites", self._maintain(_stored_mib), size / MiB, "MiB", 1.05)
        os.truncate(path, MiB)
        _write(path, [], 0)
        self._compact_when_idle()
        yield Row.ratio("stored / visible after a truncation", self._maintain(_stored_mib), 1, "MiB", 1.05)

    def latency(self) -> Iterator[Row]:
        """Time synced writes while another file is compacted or collected.

        The worker's code runs in this process, so that the measured periods contain no time in which it is idle.
        Plain uploads at the worker's bandwidth show the least that any compaction would cost on this machine.
        """
        phases: dict[str, Callable[[MaintenanceSession], Awaitable[None]]] = {
            "idle": lambda _: asyncio.sleep(2),
            "compaction": lambda session: _compact(session, "fragmented"),
            "plain uploads": _upload,
            "collection": _collect_paced,
        }
        latencies: dict[str, list[float]] = {name: [] for name in phases}

        async def run_phases(session: MaintenanceSession) -> Iterable[tuple[str, float, float]]:
            periods = []
            for name in (*phases, "idle"):
                started = time.monotonic()
                await phases[name](session)
                periods.append((name, started, time.monotonic()))
            return periods

        _write(self._mount / "fragmented", [0], CHUNK_SIZE)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            for turn in range(self._options.rounds):
                _write(self._mount / "fragmented", range(0, CHUNK_SIZE, 64 * KiB), _OBJECT_WRITE)
                path = self._mount / f"foreground{turn}"
                stop = self._directory / f"stop{turn}"
                writes = pool.submit(time_writes, path, stop)
                try:
                    wait_until(path.exists, "the foreground writer")
                    periods = self._maintain(run_phases)
                finally:
                    stop.touch()
                for name, first, last in periods:
                    latencies[name] += [end - start for start, end in writes.result() if start < last and end > first]
                os.truncate(path, 0)
                self._maintain(_collect)
        p99 = {name: 1e3 * sorted(each)[len(each) * 99 // 100] for name, each in latencies.items()}
        for name in ("compaction", "plain uploads", "collection"):
            unit = f"ms, of {len(latencies[name])} and {len(latencies['idle'])} writes"
            yield Row.ratio(f"p99 of writes during {name} / without", p99[name], p99["idle"], unit, 1.5)

    def mariadb(self) -> Iterator[Row]:
        """Commit single rows from one client, on the file system and on a block volume with xfs."""
        times: dict[mariadb.MariaDb, list[float]] = {}
        with self._worker(), ExitStack() as closing:
            volume = Log("xfs", self._directory / "xfs")
            device = self._cluster.attach("fuse", 1)
            closing.callback(self._cluster.remove, "fuse")
            volume.mount(device)
            closing.callback(volume.unmount)
            for place in (self._mount, volume.mount_point):
                database = mariadb.MariaDb(self._directory / f"mariadb-{place.name}")
                database.create(place / "data")
                closing.enter_context(database.running(place / "data"))
                database.query("create table item (id serial, payload text)")
                times[database] = []
            inserts = "insert into item (payload) values (repeat('x', 100));\n" * _COMMITS
            script = f"set @start = now(6); {inserts} select timestampdiff(microsecond, @start, now(6))"
            for _, database in itertools.product(range(2 * self._options.rounds), times):
                times[database].append(int(database.query(script)[0][0]) / 1e3 / _COMMITS)
        ours, theirs = map(median, times.values())
        yield Row.ratio("MariaDB commit / on a volume with xfs", ours, theirs, "ms", 2.2)

    def neighbour(self) -> Iterator[Row]:
        """See `testkit.workloads.neighbour`."""
        for name, limit in neighbour.quotas_for(_STORE_SIZE).items():
            self._cluster.curve("fs", "quota", self._name, "--directory", name, "--size", f"{limit // MiB}Mi")
        with self._worker(), self._second_mount() as reader:
            outcome = neighbour.run(self._mount, reader, _STORE_SIZE, 60 * self._options.minutes, self._report)
        rewritten = sum(each.written for each in outcome.rewriter.values())
        yield Row(
            "ENOSPC errors of the neighbour", f"{rewritten // MiB:,} MiB rewritten", outcome.neighbour.no_space, 0
        )
        yield Row("wrong files of the neighbour", f"{outcome.neighbour.written // MiB:,} MiB", outcome.wrong_files, 0)

    def _second_mount(self) -> AbstractContextManager[Path]:
        return cold_mount(self._layout, self._name, self._directory / "reader")

    def _metric(self, daemon: str, name: str, **labels: str) -> float:
        return read_metric(self._layout, daemon, name, filesystem=self._name, **labels)

    def _store_reads(self) -> tuple[float, float]:
        """Return the read requests that the current mounts have sent to the store, and their bytes."""
        time.sleep(_METRIC_DELAY)
        return (
            self._metric("volumehost", "curve_fs_store_request_seconds_count", operation="read"),
            self._metric("volumehost", "curve_fs_store_bytes_total", operation="read"),
        )

    def _maintain[T](self, work: Callable[[MaintenanceSession], Awaitable[T]]) -> T:
        async def in_session(cluster: Cluster) -> T:
            async with open_session(cluster, self._name) as session:
                return await work(session)

        return on_cluster(self._layout, in_session)

    def _stop_worker(self) -> None:
        if (worker := self._cluster.playground.identity("fs-worker")) is not None:
            terminate([worker])

    @contextmanager
    def _worker(self, **settings: float) -> Iterator[None]:
        asyncio.run(self._cluster.playground.up(PlaygroundOptions(fs_worker=settings), timeout=TIMEOUT))
        wait_until(lambda: is_listening(self._layout.address("fs-worker.http")), "the worker to start")
        wait_until(lambda: self._metric("fs-worker", "curve_fs_store_capacity_bytes"), "the worker's first report")
        yield
        self._stop_worker()

    def _rewritten_by(self, offsets: Iterable[int], length: int, flags: int) -> float:
        """Write to a file, and return the bytes that the worker rewrites meanwhile and once the file is idle."""
        with self._worker():
            _write(self._mount / "file", offsets, length, flags)
            meanwhile = self._metric("fs-worker", "curve_fs_rewritten_bytes_total")
        return meanwhile + self._compact_when_idle()

    def _compact_when_idle(self) -> float:
        """Let the worker do now what it would do after ten idle minutes, and return the bytes that it rewrites."""

        async def is_finished(session: MaintenanceSession) -> bool:
            return not (await session.metadata.query(ROOT_INO, ListChangedChunks(None, b""))).chunks

        with self._worker(idle_seconds=0):
            wait_until(lambda: self._maintain(is_finished), "the worker to compact all chunks")
            return self._metric("fs-worker", "curve_fs_rewritten_bytes_total")


def _default_bandwidth(session: MaintenanceSession) -> TokenBucket:
    return TokenBucket(WorkerConfig.model_fields["bandwidth"].default, session.metadata.clock.monotonic(), OBJECT_SIZE)


async def _upload(session: MaintenanceSession) -> None:
    """Upload as many objects as the compaction of one chunk does, one at a time."""
    bandwidth = _default_bandwidth(session)
    data = os.urandom(OBJECT_SIZE)
    await session.renew(ROOT_INO)  # Only the objects of a session that a partition knows are ever collected.
    for number in range(CHUNK_SIZE // OBJECT_SIZE):
        await asyncio.sleep(bandwidth.take(OBJECT_SIZE, session.metadata.clock.monotonic()))
        await session.stores.client(0).put(f"{session.metadata.session:016x}/{ROOT_INO}_{number}_0_0", data)


async def _collect_paced(session: MaintenanceSession) -> None:
    """Collect the garbage as the worker does while space is not short, but without the retention period."""
    while await garbage.collect_batch(session, ROOT_INO, early=True, is_paced=lambda: True) is not None:
        pass
    await orphans.collect(session)


async def _compact(session: MaintenanceSession, path: str) -> None:
    """Compact a file with the worker's default bandwidth."""
    bandwidth = _default_bandwidth(session)
    inode = await paths.resolve(session.metadata, path)
    if not (await Compactor(session, bandwidth).compact_tree(inode, DEFAULT_THRESHOLD)).rewritten_bytes:
        raise RuntimeError(f"the file {path} was not compacted")


async def _collect(session: MaintenanceSession) -> None:
    await garbage.collect(session, early=True)
    await orphans.collect(session)


async def _stored_mib(session: MaintenanceSession) -> float:
    """Collect the garbage, and return the size of the objects that the store then lists plus that of inline data."""
    await _collect(session)
    total = (await space.read_partition(session.metadata, ROOT_INO)).usage.inline
    after = ""
    while page := await session.stores.client(0).listing(after):
        total = total + sum(size for name, size in page if name != MARKER_NAME)
        after = page[-1][0]
    return total / MiB


def _write(path: Path, offsets: Iterable[int], length: int, flags: int = 0) -> None:
    """Write `length` bytes at each offset, and sync the file."""
    data = os.urandom(length)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | flags), "wb", buffering=0) as file:
        for offset in offsets:
            if os.pwrite(file.fileno(), data, offset) != length:
                raise RuntimeError(f"a write to {path} was incomplete")
        os.fsync(file)


def _read_rate(path: Path) -> float:
    """Drop a file from the page cache, read it, and return the rate in MiB/s."""
    with path.open("rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        started = time.monotonic()
        while file.read(MiB):
            pass
        return file.tell() / MiB / (time.monotonic() - started)


def time_writes(path: Path, stop: Path) -> list[tuple[float, float]]:
    """Extend a file by synced writes until the file `stop` exists. Return the monotonic start and end of each write."""
    data = os.urandom(_OBJECT_WRITE)
    times = [time.monotonic()]
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DSYNC), "wb", buffering=0) as file:
        while not stop.exists():
            file.write(data)
            times.append(time.monotonic())
    return list(itertools.pairwise(times))


def main() -> None:
    known = (*JOBS, "neighbour")
    parser = argparse.ArgumentParser(prog="python -m bench.fs.space", description=__doc__)
    parser.add_argument("jobs", nargs="*", type=output.subset_of(known), help=f"some of {', '.join(known)}")
    parser.add_argument("--minutes", type=float, default=10.0, help="duration of the job neighbour")
    parser.add_argument("--rounds", type=int, default=3, help="repetitions of the timed comparisons")
    parser.add_argument("--writes", type=int, default=4096, help="number of writes in appends and overwrites")
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure (default: the temporary directory)")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "space.json")
    options = parser.parse_args()
    if options.rounds < 1 or options.writes < 256:
        parser.error("--rounds must be at least 1, and --writes at least 256")
    results: dict[str, list[Row]] = {name: [] for names in options.jobs or [JOBS] for name in names}
    require(*(("mkfs.xfs", *mariadb.PROGRAMS) if "mariadb" in results else ()))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = progress()
    with (
        workspace(options.dir, report) as directory,
        benchmark_cluster(directory, report, disk_size=3 * GiB) as cluster,
    ):
        layout = asyncio.run(cluster.playground.up(PlaygroundOptions(files=True), timeout=TIMEOUT))
        with volume_store(layout, "store", _STORE_SIZE) as store:
            for name, found in results.items():
                for row in Job(name, cluster, directory, options, report).run(store):
                    report("  ".join(row.cells()))
                    found.append(row)
    report_rows([row for found in results.values() for row in found], options.output)


if __name__ == "__main__":
    main()
