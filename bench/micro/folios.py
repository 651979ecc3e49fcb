"""Measure how the size of earlier writes affects later small writes: `python -m bench.micro.folios`.

The kernel caches a large write in large folios, and scans a whole folio for each small write into it. This benchmark
fills chunk-sized files with writes of several sizes, and then times random unsynced 4 KiB writes.
"""

import argparse
import os
import random
import tempfile
import time
from pathlib import Path

from curve_storage.block.chunkserver.disk.chunk_file import MAX_WRITE_PIECE
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, KiB, MiB

FILES = 8
BLOCKS = 4000


def measure(directory: Path, piece: int) -> tuple[float, float]:
    """Return the microseconds per MiB filled in writes of `piece` bytes, and per random 4 KiB write afterwards."""
    data = os.urandom(MiB)
    filled = written = 0.0
    for number in range(FILES):
        path = directory / f"{piece}-{number}"
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            os.posix_fallocate(descriptor, 0, CHUNK_SIZE)
            started = time.perf_counter()
            for start in range(0, CHUNK_SIZE, piece):
                os.pwrite(descriptor, memoryview(data)[:piece], start)
            filled += time.perf_counter() - started
            os.fsync(descriptor)
            places = [random.randrange(CHUNK_SIZE // BLOCK_SIZE) * BLOCK_SIZE for _ in range(BLOCKS)]
            block = data[:BLOCK_SIZE]
            started = time.perf_counter()
            for place in places:
                os.pwrite(descriptor, block, place)
            written += time.perf_counter() - started
        finally:
            os.close(descriptor)
            path.unlink()
    return filled / (FILES * CHUNK_SIZE / MiB) * 1e6, written / (FILES * BLOCKS) * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="directory on the file system to measure")
    with tempfile.TemporaryDirectory(prefix="curve-folios-", dir=parser.parse_args().dir) as directory:
        print(f"{'PIECE':>10}  {'µs per MiB filled':>18}  {'µs per random 4 KiB':>20}")
        for piece in (4 * KiB, 16 * KiB, 32 * KiB, 64 * KiB, 128 * KiB, 256 * KiB, MiB):
            filled, written = measure(Path(directory), piece)
            print(
                f"{piece // KiB:>6} KiB  {filled:18.0f}  "
                f"{written:20.2f}{'   MAX_WRITE_PIECE' * (piece == MAX_WRITE_PIECE)}"
            )


if __name__ == "__main__":
    main()
