"""Compare PostgreSQL and MariaDB on Curve, the local disk, Ceph RBD and GlusterFS. Requires root.

The jobs are pgbench's default transaction and single-row commits in MariaDB. All systems use the same disk, one after
another, and all but the local disk keep three replicas. Missing Debian packages are installed.
"""

import argparse
import json
import os
import signal
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

from rich.table import Table

from bench.harness import block_jobs, database_jobs, output
from bench.harness.history import ROOT
from bench.peers import ceph, gluster
from bench.peers.installation import install
from curve_storage.units import GiB, MiB
from testkit import sandbox
from testkit.databases import mariadb
from testkit.databases.xfs import mount_xfs
from testkit.playground.cluster import LogFunction, benchmark_cluster, mark_of, passes, progress, require, workspace

SYSTEMS = ("local", "curve", "ceph", "gluster")
GOALS = {"ceph": 2.0, "gluster": 1.5}
"""The factor by which Curve should be faster than each peer."""
PACKAGES = {"ceph": ceph.PACKAGES | ceph.DEVICE_PACKAGES, "gluster": gluster.PACKAGES}
VOLUME_SIZE = 2 * GiB
DURABILITY = (
    "Each commit is synced: on one disk locally, on two of three replicas in Curve, and on all three in Ceph and "
    "GlusterFS."
)


def start_curve(directory: Path, cleanup: ExitStack, report: LogFunction) -> Path:
    cluster = cleanup.enter_context(benchmark_cluster(directory, report, disk_size=2 * VOLUME_SIZE))
    device = cluster.attach("fuse", 1, "/warm-up")
    size = 128 * MiB
    block_jobs.fill("fuse", device, size=size, report=directory / "fill.json", passes=passes(size))
    return mount_xfs(cluster.attach("fuse", VOLUME_SIZE // GiB), directory, cleanup)


def start_ceph(directory: Path, cleanup: ExitStack, result: dict[str, Any]) -> Path:
    """Mount an RBD image, and record in `result` how fast its loop device is compared with librbd."""
    peer = ceph.Ceph(directory)
    cleanup.callback(peer.down)
    image = peer.up(VOLUME_SIZE)
    size = 16 * MiB
    block_jobs.fill("rbd", image, size=size, report=directory / "fill.json")
    (job,) = [job for job in block_jobs.JOBS if job.key == "write_4k_qd1"]
    native = block_jobs.run(job, "rbd", image, size=size, runtime=3, report=directory / "fio.json")
    # These are the settings of Curve's loop devices. Smaller sectors would make BlueStore read before it writes.
    losetup = ["losetup", "--find", "--show", "--direct-io=on", "--sector-size=4096"]
    device = sandbox.command([*losetup, str(peer.as_file())]).strip()
    # Detaching an open device makes it disappear with its last user, even if the benchmark is killed.
    with open(device, "r+b", buffering=0) as opened:
        sandbox.command(["losetup", "--detach", device])
        looped = block_jobs.run(job, "fuse", device, size=size, runtime=3, report=directory / "fio.json")
        result["loop_of_librbd"] = looped.value / native.value
        opened.write(bytes(size))
        os.fsync(opened)
        return mount_xfs(device, directory, cleanup)


def measure(system: str, directory: Path, options: argparse.Namespace) -> None:
    """Start one system, run the jobs on it, and write its result to `directory`."""
    report = progress(f"{system}: ")
    place = directory / system
    place.mkdir()
    result: dict[str, Any] = {}
    with ExitStack() as cleanup:
        if system == "curve":
            place = start_curve(directory, cleanup, report)
        elif system == "ceph":
            place = start_ceph(place, cleanup, result)
        elif system == "gluster":
            peer = gluster.Gluster(place)
            cleanup.callback(peer.down)
            place = peer.mounted()
        result["jobs"] = database_jobs.measure(
            directory / "templates", place, seconds=options.runtime, rounds=options.rounds, report=report
        )
    output.write(directory / f"{system}.json", result)


def measure_in_sandbox(system: str, directory: Path, options: argparse.Namespace) -> None:
    arguments = ["-m", "bench.block.databases", f"--inside={directory}", f"--systems={system}"]
    arguments += [f"--runtime={options.runtime}", f"--rounds={options.rounds}"]
    sandbox.run_inside(arguments, mark=mark_of(directory), timeout=900 + 8 * options.runtime * options.rounds)


def table(results: Mapping[str, Mapping[str, Any]]) -> Table:
    """Return the median rates, and Curve's ratio to each peer with its goal."""
    peers = [peer for peer in GOALS if {peer, "curve"} <= results.keys()]
    titles = ["TRANSACTIONS/S", *results, *(f"curve/{peer} (goal {GOALS[peer]:g})" for peer in peers)]
    out = output.columns([title.upper() for title in titles], left=titles[:1])
    for job in dict.fromkeys(job for result in results.values() for job in result["jobs"]):
        rates = {system: median(each["rate"] for each in result["jobs"][job]) for system, result in results.items()}
        ratios = {peer: rates["curve"] / rates[peer] for peer in peers}
        verdicts = [f"{ratio:.2f} {'met' if ratio >= GOALS[peer] else 'missed'}" for peer, ratio in ratios.items()]
        out.add_row(job, *(f"{rate:,.0f}" for rate in rates.values()), *verdicts)
    return out


def requests_table(results: Mapping[str, Mapping[str, Any]]) -> Table:
    """Return the median requests per transaction. The disk's flushes show whether a system syncs its commits."""
    counters = ("device writes", "device KiB", "device flushes", "disk KiB", "disk flushes")
    titles = ["PER TRANSACTION", "SYSTEM", *(counter.upper() for counter in counters)]
    out = output.columns(titles, left=titles[:2])
    for system, result in results.items():
        for job, rounds in result["jobs"].items():
            cells = [f"{median(each[key] for each in rounds):.1f}" if key in rounds[0] else "-" for key in counters]
            out.add_row(job, system, *cells)
    return out


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.block.databases", description=__doc__)
    parser.add_argument(
        "--systems", type=output.subset_of(SYSTEMS), default=",".join(SYSTEMS), help=f"some of {', '.join(SYSTEMS)}"
    )
    parser.add_argument("--runtime", type=int, default=2, help="seconds per job and round")
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds, of which the median is shown")
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure, which all users may enter")
    parser.add_argument("--output", type=Path, default=Path("build/databases.json"))
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if min(options.runtime, options.rounds) < 1:
        parser.error("--runtime and --rounds must be 1 or more")
    return options


def main() -> None:
    options = parse_arguments()
    if options.inside:
        sandbox.inside()
        measure(options.systems[0], options.inside, options)
        return
    require("mkfs.xfs", "fio", *mariadb.PROGRAMS)
    install({package for system in options.systems for package in PACKAGES.get(system, ())})
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # The sandboxed processes import `bench` from the working directory.
    os.chdir(ROOT)
    results = {}
    report = progress()
    with workspace(options.dir, report) as directory:
        # PostgreSQL refuses to run as root.
        directory.chmod(0o711)
        report("creating the databases")
        database_jobs.create_templates(directory / "templates")
        for system in options.systems:
            try:
                (measure_in_sandbox if system in PACKAGES else measure)(system, directory, options)
                results[system] = json.loads((directory / f"{system}.json").read_text())
            except RuntimeError as error:
                print(f"bench: {system}: {error}", file=sys.stderr)
    output.write(options.output, results)
    out = output.console(200)
    out.print(table(results))
    out.print(requests_table(results))
    out.print(DURABILITY)
    if "ceph" in results:
        out.print(
            f"Ceph's loop device reaches {results['ceph']['loop_of_librbd']:.2f} of librbd's synced 4 KiB writes."
        )
    output.exit_if_missed(table(results))
    sys.exit(len(results) < len(options.systems))


if __name__ == "__main__":
    main()
