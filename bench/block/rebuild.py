"""Measure how long a replica takes to rebuild under steady writes, and how much it slows those writes.

One copyset runs on four members in one process, with real files, logs and connections. The writes first run alone, and
then while a new member replaces an old one. The WAL holds much less than is written during one Raft snapshot transfer,
so the new member cannot catch up from it. Each further snapshot contains only what changed during the previous one. The
setup is scaled down, so only the ratios within one run are meaningful.
"""

import argparse
import asyncio
import sys
import tempfile
from pathlib import Path

from curve_storage.telemetry import logs
from curve_storage.units import parse_size
from testkit.workloads.rebuild import Load, measure, report


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    logs.configure("error")
    known = Load()
    parser.add_argument("--chunks", type=int, default=known.chunks, help="number of chunks in the copyset")
    parser.add_argument(
        "--copy", type=parse_size, default=known.copy, help="snapshot transfer rate in bytes per second"
    )
    parser.add_argument("--log", type=parse_size, default=known.log, help="size of the write-ahead log in bytes")
    parser.add_argument("--writes", type=int, default=known.writes, help="16 KiB writes per second")
    parser.add_argument("--hot", type=int, default=known.hot, help="number of chunks that receive the writes")
    parser.add_argument("--directory", type=Path, help="directory on the disk to measure")
    arguments = vars(parser.parse_args())
    with tempfile.TemporaryDirectory(dir=arguments.pop("directory"), prefix="curve-rebuild-") as directory:
        load = Load(**arguments)
        result = asyncio.run(measure(Path(directory), load))
    print(report(load, result))
    return 0 if result.seconds is not None else 1


if __name__ == "__main__":
    sys.exit(main())
