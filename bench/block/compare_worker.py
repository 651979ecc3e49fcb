"""Run one of the two clusters of `bench.block.compare` until standard input is closed.

The cluster uses the code on PYTHONPATH. When its volumes are filled, this prints one JSON line that maps each target to
its device or socket path.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
from pathlib import Path
from typing import Final

from bench.harness.block_jobs import fill
from bench.harness.cluster import benchmark_cluster, passes, progress, workspace
from curve_storage.units import GiB, MiB

SIZE: Final = 512 * MiB
"""The size in bytes of the area that the jobs read and write."""


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.block.compare_worker", description=(__doc__ or "").splitlines()[0]
    )
    parser.add_argument("targets", nargs="+", choices=("nbd", "fuse"))
    parser.add_argument("--dir", type=Path, default=None)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = progress()
    with (
        workspace(options.dir, report) as directory,
        benchmark_cluster(directory, report, pool_size=4 * GiB) as cluster,
    ):
        places = {target: cluster.attach(target, 2) for target in options.targets}
        for target, place in places.items():
            fill(target, place, size=SIZE, report=directory / "fill.json", passes=passes(SIZE))
        print(json.dumps(places), flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main()
