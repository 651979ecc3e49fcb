"""Prepare and run a benchmark by its name (`make bench NAME=... ARGS=...`), or list the names."""

import argparse
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
_PACKAGED = ("packages", "etcd", "compiled")
_ALL = ("tools", "compiled")
_COMPARED_JOBS = "write_4k_qd1,write_4k_qd32,read_4k_qd1,read_4k_qd32"


@dataclass(frozen=True)
class Benchmark:
    """A module to run, and what it needs.

    Attributes:
        needs: The make targets to run first. With `compiled` among them, the module runs with the compiled build.
        arguments: Default arguments, which those of the user override.
    """

    module: str
    summary: str
    needs: tuple[str, ...] = ("tools",)
    arguments: tuple[str, ...] = ()


BENCHMARKS = {
    "peers": Benchmark("bench.peers", "The published results, beside Ceph and GlusterFS (installs them)", _PACKAGED),
    "block": Benchmark("bench.block", "Volumes, beside the raw disk and minimal replication", _PACKAGED),
    "goals": Benchmark(
        "bench.side_by_side",
        "Volumes and files, beside an earlier commit and their goals",
        _PACKAGED,
        ("--scale", "0.5"),
    ),
    "compare": Benchmark(
        "bench.side_by_side",
        'Volumes, beside another commit: ARGS="--baseline main"',
        _PACKAGED,
        ("--baseline", "HEAD", "--systems", "baseline,curve", "--no-goals", "--rounds", "30", "--jobs", _COMPARED_JOBS),
    ),
    "floor": Benchmark("bench.block.floor", "CPU time, beside minimal replicators in Python and C", _PACKAGED),
    "snapshots": Benchmark("bench.block.snapshots", "The cost of snapshots, clones and backups", _ALL),
    "space": Benchmark("bench.fs.space", "Compaction, garbage collection and small writes of files", _ALL),
    "stalls": Benchmark("bench.block.stalls", "I/O stalls when a daemon or a data process dies"),
    "footprint": Benchmark("bench.block.footprint", "Chunkserver memory and the idle CPU usage of a cluster"),
    "scale": Benchmark("bench.scale", "Curve at the sizes of a large installation", _ALL),
    "dashboard": Benchmark("bench.dashboard", "The dashboard with 1,000 volumes and a day of history"),
    "kubernetes": Benchmark("bench.kubernetes", "PVC and pod startup times on the cluster from `make up`", ()),
    "failover": Benchmark("bench.failover", "How long a database stops after a power loss, on that cluster", ()),
}


def list_benchmarks() -> str:
    rows = [f"  {name:13} {benchmark.summary}" for name, benchmark in BENCHMARKS.items()]
    usage = 'Run a benchmark with `make bench NAME=name ARGS="..."`. ARGS=--help lists its options.'
    return "\n".join([usage, "", *rows, "", "docs/development/benchmarks.md describes these and others."])


def run(benchmark: Benchmark, arguments: list[str]) -> None:
    """Install and compile what the benchmark needs, and replace this process with it."""
    environment = dict(os.environ)
    if benchmark.needs and "--help" not in arguments:
        if code := subprocess.run(["make", "--no-print-directory", *benchmark.needs], cwd=ROOT).returncode:
            sys.exit(code)
        if "compiled" in benchmark.needs:
            environment["PYTHONPATH"] = str(ROOT / "build" / "compiled")
    command = [sys.executable, "-m", benchmark.module, *benchmark.arguments, *arguments]
    os.execve(sys.executable, command, environment)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("name", nargs="?", choices=BENCHMARKS, metavar="NAME", help="the benchmark")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="its arguments")
    given = parser.parse_args()
    if given.name is None:
        print(list_benchmarks())
    else:
        run(BENCHMARKS[given.name], given.arguments)


if __name__ == "__main__":
    main()
