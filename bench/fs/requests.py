"""Count what one unit of a file workload costs: `python -m bench.fs.requests [--jobs large_file,tree]`.

For each step it prints the FUSE requests by type, the commands and queries that the metaservers have answered, and the
CPU time and disk writes. Each command takes a sync on each metaserver. Unlike rates, these figures depend little on
other load. The object store is a directory, and the mounts' disk writes include its objects. Each step begins after a
pause in which the kernel's cached attributes expire, and the counts include a few renewals of sessions and leases.
"""

import argparse
import shutil
import signal
import time
from collections import Counter
from pathlib import Path

from bench.harness import output
from bench.harness.steps import Meter, Step
from bench.harness.two_mount_jobs import JOBS, sync_directory
from curve_storage.units import GiB, KiB
from testkit.playground import proc_stats
from testkit.playground.cluster import BenchmarkCluster, benchmark_cluster, progress, require, workspace
from testkit.playground.fs_cluster import read_samples

_METASERVERS = 3
_REPORT_SECONDS = 1.5
"""How long to wait, in seconds, until the mounts have reported their request counts to the volume host."""
_MIN_PRINTED = 0.0005
_CPU_KINDS = ("application", "data process", "metaservers")


def _count_requests(cluster: BenchmarkCluster) -> tuple[Counter[str], Counter[str]]:
    """Return the numbers of FUSE requests and of requests to the metaservers so far, each by type."""
    time.sleep(_REPORT_SECONDS)
    layout = cluster.playground.layout()
    fuse: Counter[str] = Counter()
    remote: Counter[str] = Counter()
    for daemon in ("volumehost", *(f"metaserver{number + 1}" for number in range(_METASERVERS))):
        for sample in read_samples(layout, daemon):
            if sample.name in ("curve_fs_operations_total", "curve_fs_request_seconds_count"):
                fuse[sample.labels["operation"]] += int(sample.value)
            elif sample.name == "curve_metaserver_requests_total":
                remote[sample.labels["kind"]] += int(sample.value)
    del fuse["other"]
    return fuse, remote


def _measure(cluster: BenchmarkCluster, meter: Meter, step: Step) -> str:
    """Run a step, and return its costs per unit as text."""
    mounts = [pid for pid, kind in meter.daemons().items() if kind == "data process"]
    before = _count_requests(cluster)
    written = sum(map(proc_stats.bytes_written, mounts))
    cpu = meter.measure(step)
    written = sum(map(proc_stats.bytes_written, mounts)) - written
    fuse, remote = (now - earlier for now, earlier in zip(_count_requests(cluster), before, strict=True))
    requests_per_unit = [(name, count / step.amount) for name, count in fuse.most_common()]
    return (
        f"{step.title}\n"
        f"  FUSE: {fuse.total() / step.amount:.3f} requests"
        f" ({', '.join(f'{name} {count:.3f}' for name, count in requests_per_unit if count >= _MIN_PRINTED)})\n"
        f"  Metaservers: {remote['command'] / step.amount:.3f} commands, {remote['query'] / step.amount:.3f} queries\n"
        f"  CPU time in ms: {', '.join(f'{kind} {cpu[kind]:.4f}' for kind in _CPU_KINDS)}\n"
        f"  Disk writes of the mounts: {written / KiB / step.amount:.1f} KiB"
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.fs.requests", description=__doc__)
    parser.add_argument("--jobs", type=output.subset_of(tuple(JOBS)), default=",".join(JOBS))
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure (default: the temporary directory)")
    parser.add_argument("--build", type=Path, help="directory with compiled packages, such as build/compiled")
    options = parser.parse_args()
    environment = {"PYTHONPATH": str(options.build.resolve())} if options.build else None
    require("git", "tar")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = progress()
    with (
        workspace(options.dir, report) as directory,
        benchmark_cluster(
            directory, report, disk_size=2 * GiB, sparse=True, metaservers=_METASERVERS, environment=environment
        ) as cluster,
    ):
        cluster.curve("fs", "create", "bench")
        first, second = directory / "first", directory / "second"
        for mount in first, second:
            cluster.curve("fs", "mount", "bench", str(mount))
        meter = Meter(directory, cluster.playground)
        meter.calibrate()
        for job in options.jobs:
            (first / job).mkdir()
            sync_directory(first)
            for step in JOBS[job](first / job, second / job):
                print(_measure(cluster, meter, step), flush=True)
            shutil.rmtree(first / job)


if __name__ == "__main__":
    main()
