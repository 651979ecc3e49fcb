"""Measure what a checkpoint costs for each 4 KiB write: `python -m bench.micro.checkpoints`.

Random overwrites go to few chunks, as on a small volume, or to many, as on a large one. A second thread appends synced
records to a log meanwhile, to show how much the checkpoint delays the write-ahead log (WAL). For comparison, the plain
method rewrites each file's whole head and syncs one file after another, without any pacing.
"""

import argparse
import asyncio
import os
import random
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from bench.scale.report import Report
from curve_storage.block.chunkserver.disk import writeback
from curve_storage.block.chunkserver.disk.chunk_file import BLOCKS, FILE_SIZE, ChunkFile
from curve_storage.consensus.wal.disk import DiskFile, RealDisk
from curve_storage.units import BLOCK_SIZE

WRITES = 2048
BLOCK = os.urandom(BLOCK_SIZE)
Method = Callable[[list[ChunkFile]], None]


class Cost(NamedTuple):
    """The seconds that one checkpoint took, and the longest that a WAL record waited during it."""

    cpu: float
    elapsed: float
    slowest_record: float


def plain(chunks: list[ChunkFile]) -> None:
    for chunk in chunks:
        os.pwrite(chunk.fd, chunk.encode_head(), 0)
        os.fdatasync(chunk.fd)


def in_waves(chunks: list[ChunkFile]) -> None:
    with ThreadPoolExecutor(writeback.THREADS) as threads:
        asyncio.run(writeback.sync_files([chunk.flush() for chunk in chunks], threads))


METHODS: dict[str, Method] = {"plain": plain, "waves": in_waves}


def measure(method: Method, chunks: list[ChunkFile], log: DiskFile) -> Cost:
    """Overwrite the same blocks as in every round, and take a checkpoint while this thread writes to the log."""
    rng = random.Random(1)
    for number in range(WRITES):
        chunks[number % len(chunks)].write(rng.randrange(BLOCKS) * BLOCK_SIZE, BLOCK)
    slowest = 0.0
    cpu_before = time.process_time() - time.thread_time()
    started = time.perf_counter()
    with ThreadPoolExecutor(1) as thread:
        checkpoint = thread.submit(method, chunks)
        while not checkpoint.done():
            record_started = time.perf_counter()
            log.write_synced(0, [BLOCK])
            slowest = max(slowest, time.perf_counter() - record_started)
            time.sleep(0.002)
        checkpoint.result()
    return Cost(time.process_time() - time.thread_time() - cpu_before, time.perf_counter() - started, slowest)


def create_chunks(directory: Path, count: int) -> list[ChunkFile]:
    chunks = []
    for number in range(count):
        path = directory / f"{count}-{number}"
        path.touch()
        os.truncate(path, FILE_SIZE)
        chunks.append(ChunkFile(path, 1, number))
    return chunks


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.micro.checkpoints", description=__doc__)
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="a directory on the disk to measure")
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    report = Report()
    with (
        tempfile.TemporaryDirectory(dir=arguments.dir) as name,
        closing(RealDisk(Path(name)).create("log", BLOCK_SIZE)) as log,
    ):
        for count in (4, 64, 512):
            chunks = create_chunks(Path(name), count)
            # The first round allocates the blocks.
            measure(in_waves, chunks, log)
            costs: dict[str, list[Cost]] = {title: [] for title in METHODS}
            for _ in range(arguments.rounds):
                for title, method in METHODS.items():
                    costs[title].append(measure(method, chunks, log))
            for title, rounds in costs.items():
                median = Cost(*map(statistics.median, zip(*rounds, strict=True)))
                case = f"{WRITES // count} writes per chunk, {title}"
                report.figure(f"{case}: CPU time per write", median.cpu / WRITES * 1e6, "µs")
                report.figure(f"{case}: elapsed time per write", median.elapsed / WRITES * 1e6, "µs")
                report.figure(f"{case}: slowest WAL record", median.slowest_record * 1e3, "ms")


if __name__ == "__main__":
    main()
