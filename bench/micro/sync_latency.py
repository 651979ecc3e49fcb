"""Measure the latency of a small synced write to a log: `python -m bench.micro.sync_latency`.

The write-ahead log (WAL) overwrites preallocated segments through the page cache. This compares it with appending, with
overwriting and calling fdatasync, and with aligned direct I/O. The methods alternate, so that noise affects all of
them. The exit status is 1 if a goal is missed.
"""

import argparse
import mmap
import os
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from bench.scale.report import Report
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.record import HEADER_SIZE
from curve_storage.units import BLOCK_SIZE

RECORD = os.urandom(HEADER_SIZE + BLOCK_SIZE)
"""A 4 KiB write with its header, which is not a multiple of the page size."""
PADDED_SIZE = 2 * BLOCK_SIZE
APPEND = "append"
OVERWRITE = "overwrite"
DIRECT = "aligned direct overwrite"
WAL = "WAL"


def open_logs(directory: Path, records: int, cleanup: ExitStack) -> dict[str, Callable[[int], object]]:
    """Return a function for each method that makes the record with a given number durable."""
    disk = RealDisk(directory)

    def create(name: str, size: int, flags: int = 0) -> int:
        disk.create(name, size).close()
        descriptor = os.open(directory / name, os.O_WRONLY | flags)
        cleanup.callback(os.close, descriptor)
        return descriptor

    size = records * PADDED_SIZE
    growing = create("append", 0)
    preallocated = create("overwrite", size)
    direct = create("direct", size, os.O_DIRECT | os.O_DSYNC)
    segment = cleanup.enter_context(closing(disk.create("segment", size)))
    aligned = cleanup.enter_context(mmap.mmap(-1, PADDED_SIZE))
    aligned.write(RECORD)

    def write_and_sync(descriptor: int, number: int) -> None:
        os.pwrite(descriptor, RECORD, number * len(RECORD))
        os.fdatasync(descriptor)

    def write_to_wal(number: int) -> None:
        """Pad the record to the end of its page, as the WAL does. The next record overwrites the padding."""
        segment.write_synced(number * len(RECORD), [RECORD, bytes(-(number + 1) * len(RECORD) % BLOCK_SIZE)])

    return {
        APPEND: lambda number: write_and_sync(growing, number),
        OVERWRITE: lambda number: write_and_sync(preallocated, number),
        DIRECT: lambda number: os.pwrite(direct, aligned, number * PADDED_SIZE),
        WAL: write_to_wal,
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.micro.sync_latency", description=__doc__)
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="a directory on the disk to measure")
    parser.add_argument("--records", type=int, default=2000, help="number of writes with each method")
    arguments = parser.parse_args()
    samples: defaultdict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(dir=arguments.dir) as name, ExitStack() as cleanup:
        logs = open_logs(Path(name), arguments.records, cleanup)
        for number in range(arguments.records):
            for method, write in logs.items():
                started = time.perf_counter()
                write(number)
                samples[method].append(time.perf_counter() - started)
    report = Report()
    medians = {method: statistics.median(each) for method, each in samples.items()}
    for method, seconds in medians.items():
        report.figure(f"Median latency: {method}", seconds * 1e6, "µs")
    report.figure(f"{WAL} / {APPEND}", medians[WAL] / medians[APPEND], at_most=1)
    report.figure(f"{WAL} / {DIRECT}", medians[WAL] / medians[DIRECT], at_most=1.5)
    sys.exit(bool(report.missed))


if __name__ == "__main__":
    main()
