"""Measure the cost of snapshots, clones and backups, as ratios within one run. Requires root.

fio reaches Curve over NBD. The stall of a snapshot is measured on a loop device, so that it includes the flush.
Repeated measurements are reported as their median.
"""

import argparse
import asyncio
import os
import signal
import sys
import time
from collections.abc import Awaitable, Iterator
from contextlib import closing
from dataclasses import asdict, dataclass
from itertools import count
from pathlib import Path
from statistics import median

from bench.harness import block_jobs, output
from bench.harness.latency_probe import Probe
from curve_storage.block.chunkserver.disk.released_files import LAYER_PREFIX
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.backups import BackupClient
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.playground.demo import DirectDevice
from curve_storage.proto import backups_pb2, mds_pb2
from curve_storage.proto import snapshots_pb2 as pb
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB, MiB, parse_size
from testkit.playground.cluster import (
    BenchmarkCluster,
    benchmark_cluster,
    passes,
    progress,
    require,
    workspace,
)

_VOLUME = "/bench"
_CLONE = "/bench-clone"
_BUSY = "/bench-busy"
_WRITE = "write_4k_qd32"
_READ = "read_4k_qd32"
_SEQUENTIAL = "read_1m_qd4"
_JOBS = {job.key: job for job in block_jobs.JOBS}
_BUSY_GIB = 10
_LAYERS = 16
_BLOCKS_PER_CHUNK = 64
"""How many blocks of each chunk are written into a layer, on average."""
_TIMEOUT_SECONDS = 600


@dataclass(frozen=True)
class Figure:
    """A measured value, and the bound that it should stay above or below."""

    title: str
    value: float
    at_least: float | None = None
    at_most: float | None = None
    detail: str = ""

    def row(self) -> tuple[str, ...]:
        is_met = (self.at_least or 0) <= self.value <= (self.at_most or self.value)
        goal = f"≥ {self.at_least:g}" if self.at_least else f"≤ {self.at_most:g}"
        return self.title, f"{self.value:.2f}", goal, "met" if is_met else "missed", self.detail


def ratio(title: str, part: float, whole: float, unit: str, **goal: float) -> Figure:
    return Figure(title, part / whole, detail=f"{part:,.1f} / {whole:,.1f} {unit}", **goal)


def print_figures(figures: list[Figure]) -> None:
    """Print a table with each result, its goal and whether it meets that goal."""
    table = output.columns(("measure", "result", "goal", "verdict", "from"), left=("measure", "verdict", "from"))
    for figure in figures:
        table.add_row(*figure.row())
    output.console(160).print(table)


class SnapshotBench:
    """The measurements on one cluster. Each method yields its figures."""

    def __init__(
        self, options: argparse.Namespace, cluster: BenchmarkCluster, runner: asyncio.Runner, directory: Path
    ) -> None:
        self._options = options
        self._cluster = cluster
        self._runner = runner
        self._report = directory / "fio.json"
        self._layout = cluster.playground.layout()
        self._client = Cluster(ClientConfig(mds=self._layout.mds_addresses, tls=self._layout.tls), deadline=60)
        self._numbers = count(1)
        self._socket = cluster.attach("nbd", 1, _VOLUME)
        loops = 1 if options.skip_warm_up else passes(options.size)
        block_jobs.fill("nbd", self._socket, size=options.size, report=self._report, passes=loops)

    def close(self) -> None:
        self._wait(self._client.close())

    def _wait[T](self, work: Awaitable[T]) -> T:
        return self._runner.run(asyncio.wait_for(work, _TIMEOUT_SECONDS))

    def _fio(self, job: str, *extra: str, socket: str = "", seconds: float = 0) -> block_jobs.Result:
        return block_jobs.run(
            _JOBS[job], "nbd", socket or self._socket, size=self._options.size, report=self._report,
            runtime=seconds or self._options.runtime, extra=(*block_jobs.NEW_OFFSETS, *extra),
        )  # fmt: skip

    def _rate(self, job: str, socket: str = "") -> float:
        return median(self._fio(job, socket=socket).value for _ in range(self._options.rounds))

    def _snapshot(self, path: str = _VOLUME) -> pb.SnapshotRef:
        ref = pb.SnapshotRef(volume=mds_pb2.VolumeRef(path=path), name=str(next(self._numbers)))
        self._wait(self._client.mds.snapshots.Create(pb.CreateRequest(volumes=[ref.volume], name=ref.name)))
        return ref

    def _layer_files(self) -> list[Path]:
        return list(self._layout.chunkserver_data(1).rglob(f"{LAYER_PREFIX}*"))

    def _delete_and_merge(self, snapshots: list[pb.SnapshotRef]) -> None:
        for ref in snapshots:
            self._wait(self._client.mds.snapshots.Delete(pb.DeleteRequest(snapshot=ref)))
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while self._layer_files():
            if time.monotonic() > deadline:
                raise RuntimeError(f"the layers were not merged within {_TIMEOUT_SECONDS} s")
            time.sleep(0.2)

    def reads(self) -> Iterator[Figure]:
        plain = self._rate(_READ)
        sequential = self._rate(_SEQUENTIAL)
        snapshots = []
        written = 0
        amount = self._options.size // CHUNK_SIZE * _BLOCKS_PER_CHUNK * BLOCK_SIZE
        for _ in range(_LAYERS - 1):
            snapshots.append(self._snapshot())
            written += self._fio(_WRITE, "--time_based=0", f"--io_size={amount}", seconds=60).operations * BLOCK_SIZE
        yield ratio(f"Random reads with {_LAYERS} layers / with one", self._rate(_READ), plain, "IOPS", at_least=0.8)
        stored = sum(path.stat().st_blocks * 512 for path in self._layer_files())
        if not stored:
            raise RuntimeError("found no layer files, so their space cannot be measured")
        yield ratio("New bytes per replica / bytes written at random", stored / MiB, written / MiB, "MiB", at_most=1.2)
        self._delete_and_merge(snapshots)
        merged = self._rate(_SEQUENTIAL)
        yield ratio("Sequential reads after merging / before", merged, sequential, "MiB/s", at_least=0.95)

    def clone(self) -> Iterator[Figure]:
        source = self._snapshot()

        async def clone_and_read() -> None:
            target = mds_pb2.CreateVolumeRequest(path=_CLONE)
            await self._client.mds.snapshots.Clone(pb.CloneRequest(source=source, target=target))
            volume = await BlockVolume.open(self._client, path=_CLONE)
            await volume.read(0, BLOCK_SIZE)
            await volume.close()

        began = time.monotonic()
        self._wait(clone_and_read())
        yield Figure("Seconds until a lazy clone has served a read", time.monotonic() - began, at_most=0.5)
        socket = self._cluster.curve("volume", "attach", _CLONE, "--nbd")
        rates = self._rate(_READ, socket), self._rate(_READ)
        yield ratio("Random reads from a fresh clone / from its source", *rates, "IOPS", at_least=0.9)
        self._cluster.remove("nbd", _CLONE)
        self._delete_and_merge([source])

    def writes(self) -> Iterator[Figure]:
        seconds = self._options.runtime
        before = self._rate(_WRITE)
        first = []
        for _ in range(self._options.rounds):
            self._snapshot()
            first.append(self._fio(_WRITE).value)
        title = f"Random writes in the first {seconds:g} s after a snapshot / before"
        yield ratio(title, median(first), before, "IOPS", at_least=0.7)
        self._fio(_WRITE, seconds=4 * seconds)
        title = f"Random writes {5 * seconds:g} s after a snapshot / before"
        yield ratio(title, self._rate(_WRITE), before, "IOPS", at_least=0.9)

    def stall(self) -> Iterator[Figure]:
        path = self._cluster.attach("fuse", _BUSY_GIB, _BUSY)
        size = 4 * CHUNK_SIZE
        with closing(DirectDevice(path)) as device:
            for offset in (*range(0, size, MiB), *range(GiB, _BUSY_GIB * GiB, GiB)):
                device.write(offset, os.urandom(MiB))
        probe = Probe(path, size, write_share=1.0)
        window = self._options.runtime / 4
        quiet = []
        during = []
        durations = []
        probe.start()
        try:
            for _ in range(3 * self._options.rounds):
                time.sleep(2 * window)
                began = time.monotonic()
                self._snapshot(_BUSY)
                durations.append(time.monotonic() - began)
                time.sleep(max(0.0, window - durations[-1]))
                length = time.monotonic() - began
                quiet.append((began - length, began))
                during.append((began, began + length))
        finally:
            probe.stop(60)
        longest, usual = (1000 * median(probe.waits(*each).slowest for each in times) for times in (during, quiet))
        write = 1000 * median(probe.waits(*each).usual for each in quiet)
        yield ratio("Longest write during a snapshot / without one", longest, usual, "ms", at_most=1.5)
        yield Figure("Milliseconds of the longest write during a snapshot", longest, at_most=100)
        title = f"snapshot of a busy {_BUSY_GIB} GiB volume"
        yield ratio(f"Time of a {title} / median write", 1000 * median(durations), write, "ms", at_most=10)
        yield Figure(f"Seconds of a {title}", median(durations), at_most=0.2)

    def backup(self) -> Iterator[Figure]:
        """Change the first chunk between two backups. The data is random, so compression does not help."""

        async def back_up(name: str) -> int:
            client = BackupClient(self._client.mds, self._layout.tls)
            request = backups_pb2.CreateBackupRequest(volume=mds_pb2.VolumeRef(path=_VOLUME), name=name)
            await client.wait((await client.rpc.Create(request)).id)
            files = Path(self._layout.state.backup_store).glob("volume-backups/*/*")
            return sum(path.stat().st_size for path in files if path.is_file())

        full = self._wait(back_up("full"))
        block_jobs.fill("nbd", self._socket, size=CHUNK_SIZE, report=self._report)
        added = self._wait(back_up("incremental")) - full
        yield ratio("Bytes uploaded / bytes of the changed chunks", added / MiB, CHUNK_SIZE / MiB, "MiB", at_most=1.02)


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.block.snapshots", description=__doc__)
    parser.add_argument("--runtime", type=float, default=2.0, help="seconds per fio run")
    parser.add_argument("--rounds", type=int, default=3, help="repetitions of each measurement")
    parser.add_argument("--size", type=parse_size, default=512 * MiB, help="size of the test area, 16Mi to 1Gi")
    parser.add_argument("--skip-warm-up", action="store_true", help="do not fill the write-ahead logs first")
    parser.add_argument("--dir", type=Path, default=None, help="directory on the disk to measure")
    parser.add_argument("--output", type=Path, default=Path("build/snapshots.json"))
    options = parser.parse_args(argv)
    if not CHUNK_SIZE <= options.size <= GiB or options.rounds < 1 or options.runtime <= 0:
        parser.error("--size must be from 16Mi to 1Gi, and --rounds and --runtime must be positive")
    return options


def main() -> None:
    options = parse_arguments()
    require("fio")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    say = progress()
    figures = list[Figure]()
    with workspace(options.dir, say) as directory:
        # The pool is sparse because most of the large volume is never written.
        disk_size = (_BUSY_GIB + 3 + options.rounds) * GiB
        store = str(directory / "backups")
        with (
            benchmark_cluster(directory, say, disk_size=disk_size, sparse=True, backup_store=store) as cluster,
            asyncio.Runner() as runner,
            closing(SnapshotBench(options, cluster, runner, directory)) as bench,
        ):
            for part in (bench.reads, bench.clone, bench.writes, bench.stall, bench.backup):
                for figure in part():
                    say(f"{figure.title}: {figure.value:.2f}")
                    figures.append(figure)
    output.write(options.output, [asdict(figure) for figure in figures])
    print_figures(figures)
    sys.exit(any("missed" in figure.row() for figure in figures))


if __name__ == "__main__":
    main()
