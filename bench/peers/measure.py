"""Start, benchmark and stop one storage system inside its sandbox. Only `python -m bench.peers` runs this."""

import argparse
import json
import sys
from pathlib import Path
from statistics import median
from typing import Any

from bench.harness import block_jobs, used_volume
from bench.harness.output import subset_of
from bench.peers.ceph import Ceph
from bench.peers.gluster import Gluster
from testkit import sandbox
from testkit.playground.cluster import progress


def measure(options: argparse.Namespace) -> dict[str, Any]:
    report = progress(f"{options.system}: ")
    directory: Path = options.directory
    directory.mkdir(parents=True, exist_ok=True)
    peer: Ceph | Gluster
    if options.system == "ceph":
        peer = Ceph(directory)
        target = "rbd"
    else:
        peer = Gluster(directory, strict=options.system == "gluster-strict")
        target = "file"
    results: dict[str, Any] = {}
    try:
        report("starting")
        areas = used_volume.Areas(large=options.volume_size or options.size, small=options.size)
        place = peer.up(areas.large)
        report(f"filling {place}")
        volume = used_volume.UsedVolume(target, place, areas, directory / "fio.json")
        if options.snapshots:
            block_jobs.fill(target, place, size=options.size, report=directory / "fill.json")
        else:
            # A file on GlusterFS has no snapshots of its own, and neither system has a WAL that must be filled first.
            volume.prepare(peer.snapshot if isinstance(peer, Ceph) else lambda: None, log_size=0)
        for job in block_jobs.JOBS:
            if options.jobs and job.key not in options.jobs:
                continue
            found = volume.run(job, options.runtime)
            results[job.key] = {"value": round(found.value, 1), "p99_us": round(found.p99_us, 1)}
            report(f"{job.key}: {found.value:,.0f} {job.unit}")
            if isinstance(peer, Ceph) and options.snapshots:
                results[job.key]["after_snapshot"] = measure_after_snapshots(peer, place, job, options)
        return {"version": peer.version(), "jobs": results}
    finally:
        peer.down()


def measure_after_snapshots(peer: Ceph, image: str, job: block_jobs.Job, options: argparse.Namespace) -> float:
    """Return the median result of a job that starts right after a new snapshot."""
    values = []
    report = options.directory / "fio.json"
    for _ in range(options.snapshots):
        peer.snapshot()
        found = block_jobs.run(
            job, "rbd", image, size=options.size, runtime=options.runtime, report=report, extra=block_jobs.NEW_OFFSETS
        )
        values.append(found.value)
    return median(values)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.peers.measure", description=__doc__)
    parser.add_argument("system", choices=["ceph", "gluster", "gluster-strict"])
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--size", type=int, required=True)
    parser.add_argument("--volume-size", type=int, help="size that random jobs span (default: --size)")
    parser.add_argument("--runtime", type=float, required=True)
    parser.add_argument("--jobs", type=subset_of(block_jobs.KEYS), default="")
    parser.add_argument("--snapshots", type=int, default=0, help="repeat each job after this many snapshots (Ceph)")
    parser.add_argument("--output", type=Path, required=True)
    options = parser.parse_args()
    sandbox.inside()
    try:
        result = measure(options)
    except RuntimeError as error:
        sys.exit(f"{options.system}: {error}")
    options.output.write_text(json.dumps(result))


if __name__ == "__main__":
    main()
