"""Compare Curve with Ceph and GlusterFS, using the same fio jobs on the same disk. Requires root.

Missing Debian packages are installed without starting their daemons. Each system then runs with three replicas in a
sandbox (`testkit.sandbox`), on a large volume that has had a snapshot (`bench.harness.used_volume`). Curve uses TLS and
a loop device. The results are printed and written to `build/peers.json`. A killed run leaves no processes, and the next
run deletes its data.
"""

import argparse
import json
import os
import shutil
import signal
import sys
from pathlib import Path
from typing import Any

from bench.block import __main__ as block
from bench.harness import output, used_volume
from bench.harness.block_jobs import JOBS, KEYS
from bench.harness.history import ROOT
from bench.peers import ceph, gluster
from bench.peers.installation import install
from bench.peers.report import SYSTEMS, durability, table
from testkit import sandbox
from testkit.playground.cluster import LogFunction, mark_of, progress, require, workspace

PACKAGES = {"ceph": ceph.PACKAGES, "gluster": gluster.PACKAGES, "gluster-strict": gluster.PACKAGES}
PROGRAMS = {"ceph": ceph.PROGRAMS, "gluster": gluster.PROGRAMS, "gluster-strict": gluster.PROGRAMS}
# Seconds allowed for a peer's setup and teardown, in addition to its jobs.
_SETUP = 1800.0


def run_peer(system: str, options: argparse.Namespace, directory: Path) -> dict[str, Any]:
    report = directory / f"{system}.json"
    count = len(options.jobs) or len(JOBS)
    sandbox.run_inside(
        [
            "-m", "bench.peers.measure", system, "--directory", str(directory / system), "--size", str(options.size),
            "--volume-size", str(options.volume_size), "--runtime", str(options.runtime),
            "--jobs", ",".join(options.jobs), "--output", str(report),
        ],
        mark=mark_of(directory),
        timeout=_SETUP + count * (options.runtime + 60),
    )  # fmt: skip
    shutil.rmtree(directory / system, ignore_errors=True)
    return dict(json.loads(report.read_text()))


def run_curve(options: argparse.Namespace, directory: Path, say: LogFunction) -> dict[str, Any]:
    """Run the block benchmark on a loop device and on the raw disk."""
    given = ["--runtime", str(options.runtime), "--size", str(options.size), "--jobs", ",".join(options.jobs)]
    given += ["--volume-size", str(options.volume_size), "--targets", "raw,fuse"]
    bench = block.Bench(block.parse_arguments(given), say)
    bench.all(directory)
    return bench.results


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.peers", description=(__doc__ or "").splitlines()[0])
    parser.add_argument(
        "--systems", type=output.subset_of(SYSTEMS), default=",".join(SYSTEMS), help=f"some of {', '.join(SYSTEMS)}"
    )
    used_volume.add_arguments(parser)
    parser.add_argument(
        "--jobs", type=output.subset_of(KEYS), default="", help="comma-separated jobs to run (default: all)"
    )
    parser.add_argument("--dir", type=Path, default=None, help="directory on the disk to measure")
    parser.add_argument("--output", type=Path, default=Path("build/peers.json"))
    return parser.parse_args(argv)


def main() -> None:
    options = parse_arguments()
    require()
    install({package for system in options.systems for package in PACKAGES.get(system, ())})
    require("fio", "unshare", *{program for system in options.systems for program in PROGRAMS.get(system, ())})
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # The sandboxed processes import `bench` from the working directory.
    os.chdir(ROOT)
    say = progress()
    results: dict[str, dict[str, Any]] = {}
    versions: dict[str, str] = {}
    failed = []
    with workspace(options.dir, say) as directory:
        for system in options.systems:
            try:
                if system == "curve":
                    for job, found in run_curve(options, directory, say).items():
                        results.setdefault(job, {}).update(found)
                    continue
                done = run_peer(system, options, directory)
            except RuntimeError as error:
                print(f"bench: {system}: {error}", file=sys.stderr)
                failed.append(system)
                continue
            versions[system] = done["version"]
            for job, found in done["jobs"].items():
                results.setdefault(job, {})[system] = found["value"]
    output.write(options.output, {"versions": versions, "results": results})
    out = output.console(200)
    out.print(table(results, [job for job in JOBS if job.key in results], options.systems))
    out.print(durability(options.systems, versions))
    out.print(f"written to {options.output}")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
