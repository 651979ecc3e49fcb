"""Compare the shared file system with a local one: `python -m bench.fs [--rows creates,reads] [--scale 0.1]`.

Each job runs on its baseline, and on a mount of a playground whose object store is a directory on the same disk. The
daemons run compiled, as in the container image. Only the ratios are meaningful, and the goals apply at scale 1.
"""

import argparse
import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import median

from bench.harness import fs_jobs as jobs
from bench.harness import output
from bench.harness.provenance import ROOT
from bench.peers import libfuse
from curve_storage.playground import PlaygroundOptions
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.rpc.volumehost_client import volume_host_stub
from curve_storage.units import GiB, KiB, MiB
from testkit.playground.cluster import BenchmarkCluster, benchmark_cluster, progress, require, workspace

_MOUNT_MEMORY = 150
_SPARE_WITHIN = 3.0
"""Seconds that the volume host needs to start a new warm spare after a takeover."""


@dataclass(frozen=True)
class Row:
    """One result. `goal` is the minimum ratio to the baseline, or the maximum if `less_is_better`."""

    what: str
    beside: str
    unit: str
    ours: float
    theirs: float
    goal: float
    less_is_better: bool = False

    @property
    def ratio(self) -> float:
        return self.ours / self.theirs

    @property
    def met(self) -> bool:
        return self.ratio <= self.goal if self.less_is_better else self.ratio >= self.goal


class Bench:
    """The file system benchmarks. Each name in `ROWS` is a method that yields its results."""

    def __init__(self, cluster: BenchmarkCluster, directory: Path, options: argparse.Namespace) -> None:
        self._cluster = cluster
        self._directory = directory
        self._options = options
        self._local = directory / "local"
        self._local.mkdir()
        self._commands: dict[str, list[str]] = {}
        asyncio.run(cluster.playground.up(PlaygroundOptions(files=True)))
        cluster.curve("fs", "create", "bench")
        self._ours = self._mount("ours")

    def _mount(self, name: str) -> Path:
        self._cluster.curve("fs", "mount", "bench", str(self._directory / name))
        return self._directory / name

    def _scaled(self, count: int, step: int = 1) -> int:
        return max(1, round(float(count * self._options.scale / step))) * step

    def creates(self) -> Iterator[Row]:
        count = self._scaled(20_000)
        for n in (1, 4):
            ours = jobs.creates(self._ours / f"creates{n}", count, n, "end")
            theirs = jobs.creates(self._local / f"creates{n}", count, n, "never")
            yield Row(f"creates by {n}, fsync of the directory", "local, no fsync", "files/s", ours, theirs, 0.4)

    def waited(self) -> Iterator[Row]:
        theirs = jobs.synced_writes(self._cluster.attach("fuse", 1), max(200, self._scaled(2000)))
        self._cluster.remove("fuse")
        for n, count, goal in ((1, 1000, 0.25), (4, 3000, 1), (32, 10_000, 4)):
            ours = jobs.creates(self._ours / f"waited{n}", self._scaled(count), n, "each")
            yield Row(f"creates waited for, {n} in flight", "a volume's 4k dsync", "1/s", ours, theirs, goal)

    def listing(self) -> Iterator[Row]:
        count = self._scaled(100_000)
        for place in (self._ours, self._local):
            jobs.create_files(place / "listed", count, sync="end")
        ours, theirs = (jobs.listing(place / "listed", count) for place in (self._mount("listing"), self._local))
        yield Row(f"ls -l of {count:,}, cold", "local", "files/s", ours, theirs, 0.3)

    def writes(self) -> Iterator[Row]:
        size = self._scaled(1024, 4)
        ours = []
        theirs = []
        for turn in range(3):
            os.sync()
            theirs.append(jobs.puts(self._local / f"store{turn}", size))
            ours.append(jobs.writes(self._ours / f"written{turn}", size))
        yield Row("1 MiB writes, close", "the store", "MiB/s", sorted(ours)[1], sorted(theirs)[1], 0.6)

    def small(self) -> Iterator[Row]:
        ours: list[float] = []
        theirs: list[float] = []
        for turn in range(5):
            for directory, rates in ((self._local, theirs), (self._ours, ours)):
                os.sync()
                # Recently freed pages are much cheaper to allocate, so give both file systems the same advantage.
                jobs.small_writes(self._local / "freed", self._scaled(64))
                (self._local / "freed").unlink()
                rates.append(jobs.small_writes(directory / f"small{turn}", self._scaled(64)))
                (directory / f"small{turn}").unlink()
        yield Row("4 KiB writes, new file", "page cache", "MiB/s", max(ours), max(theirs), 0.08)

    def reads(self) -> Iterator[Row]:
        paths = self._ours / "read", self._local / "read"
        for path in paths:
            jobs.writes(path, self._scaled(512))
        for name, size in (("1 MiB", MiB), ("4 KiB", 4 * KiB)):
            ours, theirs = (jobs.cached_reads(path, size) for path in paths)
            yield Row(f"{name} reads, cached", "page cache", "MiB/s", ours, theirs, 0.9)

    def git(self) -> Iterator[Row]:
        return self._program("git clone", ["git", "clone", "-q", "--no-hardlinks", str(ROOT)])

    def tar(self) -> Iterator[Row]:
        archive = jobs.source_archive(self._directory / "sources.tar", self._options.scale)
        return self._program("tar x", ["tar", "xf", str(archive), "-C"])

    def pip(self) -> Iterator[Row]:
        wheel = jobs.wheel(self._directory, self._options.package)
        install = "-m pip install -q --no-index --no-deps --ignore-installed --root-user-action=ignore"
        command = [sys.executable, *install.split(), "--no-warn-script-location", str(wheel), "--prefix"]
        return self._program(f"pip install {self._options.package}", command)

    def _program(self, what: str, command: list[str]) -> Iterator[Row]:
        # Warm the page cache with the program's input.
        jobs.program(command, self._local)
        self._commands[what] = command
        yield Row(what, "local", "1/min", jobs.program(command, self._ours), jobs.program(command, self._local), 0.4)

    def ceiling(self) -> Iterator[Row]:
        """Measure libfuse's in-memory example, which bounds what any FUSE file system can achieve."""
        count = min(self._scaled(20_000), libfuse.MAX_FILES)

        def creates(at_once: int, place: Path) -> float:
            return jobs.creates(place / "creates", count, at_once, "never")

        def listing(place: Path) -> float:
            jobs.create_files(place / "listed", count)
            return jobs.listing(place / "listed", count)

        works: list[tuple[str, Callable[[Path], float], str, float]] = [
            *((f"creates by {n}", partial(creates, n), "files/s", 0.4) for n in (1, 4)),
            ("ls -l, cold", listing, "files/s", 0.3),
            *((what, partial(jobs.program, command), "1/min", 0.4) for what, command in self._commands.items()),
        ]
        for what, work, unit, goal in works:
            ours = []
            theirs = []
            for _ in range(3):
                with libfuse.mounted(self._directory) as mount:
                    ours.append(work(mount))
                theirs.append(work(Path(tempfile.mkdtemp(dir=self._local))))
            yield Row(f"not Curve, FUSE in C and memory: {what}", "local", unit, median(ours), median(theirs), goal)

    def takeover(self) -> Iterator[Row]:
        device = self._cluster.attach("fuse", 1)
        file = self._ours / "taken over"
        file.touch()
        ours = []
        theirs = []
        for _ in range(max(3, self._scaled(9))):
            process = asyncio.run(self._data_process(self._ours))
            ours.append(jobs.longest_wait(file, partial(os.kill, process, signal.SIGKILL), _SPARE_WITHIN))
            process = asyncio.run(self._data_process(None))
            theirs.append(jobs.longest_wait(device, partial(os.kill, process, signal.SIGKILL), _SPARE_WITHIN))
        self._cluster.remove("fuse")
        yield Row("longest wait after kill -9", "a volume's", "ms", 1e3 * median(ours), 1e3 * median(theirs), 1.2, True)

    def memory(self) -> Iterator[Row]:
        jobs.tree(self._ours / "tree", self._scaled(1_000_000))
        reader = self._mount("memory")
        count = jobs.read_tree(reader / "tree")
        status = Path(f"/proc/{asyncio.run(self._data_process(reader))}/status").read_text()
        resident = int(status.partition("VmRSS:")[2].split()[0]) * KiB / MiB
        yield Row(f"a mount that has read {count:,} files", "its limit", "MiB", resident, _MOUNT_MEMORY, 1, True)

    async def _data_process(self, path: Path | None) -> int:
        """Return the PID of the data process for a mount, or for the block volume if `path` is None."""
        if path is None:
            return int(json.loads(self._cluster.curve("volume", "attachments", "-o", "json"))[0]["pid"])
        listed = await volume_host_stub(self._cluster.playground.layout().host_socket).ListMounts(pb.ListRequest())
        return int(next(each.pid for each in listed.mounts if each.path == str(path)))


ROWS = (
    "creates",
    "waited",
    "listing",
    "writes",
    "small",
    "reads",
    "git",
    "tar",
    "pip",
    "ceiling",
    "takeover",
    "memory",
)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.fs", description=__doc__)
    parser.add_argument("--rows", type=output.subset_of(ROWS), default=ROWS, help=f"some of {','.join(ROWS)}")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for numbers of files and sizes")
    parser.add_argument("--package", default="mypy", help="installed package to use for the pip benchmark")
    parser.add_argument("--pure", action="store_true", help="run the daemons as pure Python instead of compiled")
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure (default: the temporary directory)")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "files.json")
    options = parser.parse_args()
    require("git", "tar")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.chdir(ROOT)
    if not options.pure:
        subprocess.run(["make", "-s", "compiled"], check=True)
        os.environ["PYTHONPATH"] = str(ROOT / "build" / "compiled")
    report = progress()
    rows = []
    with (
        workspace(options.dir, report) as directory,
        benchmark_cluster(directory, report, disk_size=2 * GiB) as cluster,
    ):
        bench = Bench(cluster, directory, options)
        parts = [getattr(bench, name) for name in options.rows]
        for row in (row for part in parts for row in part()):
            report(f"{row.what}: {row.ratio:.2f} of {row.beside}")
            rows.append(row)
    output.write(options.output, [{**asdict(row), "ratio": row.ratio, "met": row.met} for row in rows])
    titles = ("WHAT", "BESIDE", "OURS", "THEIRS", "UNIT", "RATIO", "GOAL", "")
    table = output.columns(titles, left=("WHAT", "BESIDE", "UNIT", ""))
    for row in rows:
        goal = f"{'≤' if row.less_is_better else '≥'} {row.goal:g}"
        figures = f"{row.ours:,.1f}", f"{row.theirs:,.1f}", row.unit, f"{row.ratio:.2f}", goal
        table.add_row(row.what, row.beside, *figures, "met" if row.met else "missed")
    output.console(150).print(table)
    output.exit_if_missed(table)


if __name__ == "__main__":
    main()
