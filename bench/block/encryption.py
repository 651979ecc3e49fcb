"""Compare an encrypted volume with a plain one in the same cluster. Requires root.

The two are measured alternately, and each figure is a median. The goals apply to the rates. The CPU time is that of all
Curve processes, and is the better guide on a busy machine. The exit status is 1 if a goal is missed.
"""

import argparse
import secrets
import signal
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import median

from bench.block.snapshots import Figure, print_figures, ratio
from bench.harness import block_jobs
from bench.harness.options import at_least, create_parser
from curve_storage.crypto import keyring
from curve_storage.units import CHUNK_SIZE, GiB, MiB, parse_size
from testkit.playground.cluster import BenchmarkCluster, benchmark_cluster, passes, progress, require, workspace
from testkit.playground.proc_stats import cpu_seconds

_GOALS = {"write_4k_qd32": 0.85, "read_1m_qd4": 0.6, "write_1m_qd4": 0.7}


def _measure(cluster: BenchmarkCluster, options: argparse.Namespace, report: Path) -> Iterator[Figure]:
    devices = [cluster.attach(options.target, 1, f"/bench-{each}", encrypted=bool(each)) for each in range(2)]
    for device in devices:
        block_jobs.fill(options.target, device, size=options.size, report=report, passes=passes(2 * options.size))
    pids = [each.pid for each in cluster.processes()]

    def run(job: block_jobs.Job, device: str) -> tuple[float, float]:
        """Return the rate, and the CPU microseconds per request."""
        before = sum(map(cpu_seconds, pids))
        result = block_jobs.run(job, options.target, device, size=options.size, runtime=options.runtime, report=report)
        return result.value, (sum(map(cpu_seconds, pids)) - before) / result.operations * 1e6

    for job in (each for each in block_jobs.JOBS if each.key in _GOALS):
        rounds = [[run(job, device) for device in devices] for _ in range(options.rounds)]
        (plain, plain_cpu), (encrypted, encrypted_cpu) = (
            map(median, zip(*results, strict=True)) for results in zip(*rounds, strict=True)
        )
        figure = ratio(f"{job.title}: encrypted / plain", encrypted, plain, job.unit, at_least=_GOALS[job.key])
        yield replace(figure, detail=f"{figure.detail}; {encrypted_cpu:,.0f} / {plain_cpu:,.0f} µs of CPU per request")


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = create_parser("bench.block.encryption", __doc__, rounds=5)
    parser.add_argument("--target", choices=("fuse", "nbd"), default="fuse", help="a loop device, or NBD")
    parser.add_argument("--runtime", type=at_least(0.001), default=3.0, help="seconds per fio run")
    parser.add_argument("--size", type=parse_size, default=512 * MiB, help="size of the test area, 16Mi to 1Gi")
    options = parser.parse_args(argv)
    if not CHUNK_SIZE <= options.size <= GiB:
        parser.error("--size must be from 16Mi to 1Gi")
    return options


def main() -> None:
    options = parse_arguments()
    say = progress()
    require("fio")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with workspace(options.dir, say) as directory:
        keys = directory / "keys.json"
        keys.write_text(keyring.with_new_key(None, secrets.token_bytes(keyring.KEY_BYTES)).encode())
        with benchmark_cluster(directory, say, disk_size=4 * GiB, sparse=True, encryption_keys=keys) as cluster:
            figures = list(_measure(cluster, options, directory / "fio.json"))
    print_figures(figures)
    sys.exit(any("missed" in figure.row() for figure in figures))


if __name__ == "__main__":
    main()
