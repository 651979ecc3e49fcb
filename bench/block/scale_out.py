"""Measure how one volume's throughput grows with the processes of its disks: `python -m bench.block.scale_out`.

Two clusters of three disks are measured alternately, with one and with four processes per disk. Each process gets the
same small share of a core, so that a small machine stands in for servers with enough cores. The requests are random
and the queues deep, because a sequential writer keeps only the copyset of its current chunk busy.

The result is meaningful if the busiest process is near its limit while the machine is not.
"""

import os
import signal
import statistics
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench import cpu_limit
from bench.harness import block_jobs, output, used_volume
from bench.harness.options import add_scale_out_options, at_least, create_parser
from bench.harness.provenance import ROOT
from curve_storage.playground.layout import LOG_SEGMENT
from curve_storage.units import CHUNK_SIZE, GiB, KiB, MiB
from testkit.playground import proc_stats
from testkit.playground.cluster import BenchmarkCluster, benchmark_cluster, progress, require, workspace

PROCESSES = (1, 4)
GOAL = 3.0
JOBS = (
    block_jobs.Job("read_4k_qd128", ("--rw=randread", "--bs=4k", "--iodepth=128")),
    block_jobs.Job("read_1m_qd32", ("--rw=randread", "--bs=1M", "--iodepth=32"), unit="MiB/s"),
    block_jobs.Job("write_4k_qd128", ("--rw=randwrite", "--bs=4k", "--iodepth=128"), writes=True),
    block_jobs.Job("write_1m_qd32", ("--rw=randwrite", "--bs=1M", "--iodepth=32"), unit="MiB/s", writes=True),
)
_STRIDE = 5 * CHUNK_SIZE
"""The jobs use the first MiB of every fifth chunk, which needs little space and reaches all copysets of a segment."""
_LOG_SIZE = 8 * LOG_SEGMENT


class Sample(NamedTuple):
    """A job's rate, and the used share of the busiest process's limit and of the machine."""

    rate: float
    busiest: float
    machine: float


class Load:
    """A volume on one cluster, and the jobs on it."""

    def __init__(self, cluster: BenchmarkCluster, gibibytes: int, report: Path) -> None:
        self._device = cluster.attach("fuse", gibibytes)
        self._size = gibibytes * GiB // _STRIDE * _STRIDE
        self._report = report
        # This includes the supervisors, which are idle.
        self._pids = [each.pid for each, name in cluster.processes().items() if name.startswith("chunkserver")]
        pattern = (f"--rw=write:{(_STRIDE - MiB) // KiB}k", "--bs=1M", f"--io_size={self._size // _STRIDE * MiB}")
        block_jobs.fill("fuse", self._device, size=self._size, report=report, pattern=(*pattern, "--iodepth=8"))

    def measure(self, job: block_jobs.Job, seconds: float, cores: float) -> Sample:
        offsets = (f"--blockalign={_STRIDE}", "--norandommap", *block_jobs.NEW_OFFSETS)
        with cpu_limit.limited(self._pids, cores) as processes:

            def read_counters() -> list[float]:
                machine = proc_stats.machine_busy() / (os.cpu_count() or 1)
                return [time.monotonic(), machine, *(each.cpu_seconds() / each.cores for each in processes)]

            before = read_counters()
            result = block_jobs.run(
                job, "fuse", self._device, size=self._size, runtime=seconds, report=self._report, extra=offsets
            )
            elapsed, machine, *used = (b - a for a, b in zip(before, read_counters(), strict=True))
        return Sample(result.value, max(used) / elapsed, machine / elapsed)


def _show(results: dict[tuple[str, int], Sample]) -> None:
    headers = ("JOB", "PROCESSES PER DISK", "RATE", "RATIO", "GOAL", "BUSIEST PROCESS", "MACHINE CPU")
    table = output.columns(headers, left=("JOB",))
    for (job, count), sample in results.items():
        ratio = sample.rate / results[job, PROCESSES[0]].rate
        verdict = "" if count == PROCESSES[0] else f"{GOAL} {'met' if ratio >= GOAL else 'MISSED'}"
        shares = (f"{sample.busiest:.0%}", f"{sample.machine:.0%}")
        table.add_row(job, str(count), f"{sample.rate:,.1f}", f"{ratio:.2f}", verdict, *shares)
    output.console(150).print(table)
    output.exit_if_missed(table)


def main() -> None:
    parser = create_parser("bench.block.scale_out", __doc__, rounds=3)
    add_scale_out_options(parser, cores=0.08, seconds=8.0, output=ROOT / "build" / "block_scale_out.json")
    parser.add_argument("--gibibytes", type=at_least(1), default=24, help="size of the volume")
    options = parser.parse_args()
    require("fio")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = progress()
    samples: dict[tuple[str, int], list[Sample]] = {}
    with workspace(options.dir, report) as directory, ExitStack() as stack:
        loads = {}
        for count in PROCESSES:
            report(f"starting a cluster with {count} processes per disk")
            cluster = benchmark_cluster(
                directory,
                lambda _text: None,
                disk_size=used_volume.pool_size(options.gibibytes * GiB),
                sparse=True,
                log_size=_LOG_SIZE,
                suffix=f"-{count}",
                processes_per_disk=count,
            )
            loads[count] = Load(stack.enter_context(cluster), options.gibibytes, directory / "fio.json")
        for job in JOBS:
            for count in PROCESSES * options.rounds:
                sample = loads[count].measure(job, options.seconds, options.cores)
                samples.setdefault((f"{job.title} ({job.unit})", count), []).append(sample)
                report(f"{job.title} with {count} processes: {sample.rate:.1f} {job.unit}")
    results = {case: Sample(*map(statistics.median, zip(*found, strict=True))) for case, found in samples.items()}
    output.write(options.output, [{"job": job, "processes": n, **each._asdict()} for (job, n), each in results.items()])
    _show(results)


if __name__ == "__main__":
    main()
