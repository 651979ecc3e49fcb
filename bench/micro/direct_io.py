"""Compare the CPU time of buffered and direct large writes: `python -m bench.micro.direct_io`.

External payloads go to new chunk files, which are not in the page cache. The write-ahead log (WAL) instead overwrites
cached segments, and would have to copy each batch into an aligned buffer to use direct I/O.
"""

from __future__ import annotations

import argparse
import mmap
import os
import statistics
import tempfile
import time
from pathlib import Path

from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE
from curve_storage.block.chunkserver.disk.payload_write import ChunkPayloadWrite
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.units import CHUNK_SIZE, MiB

OFFSETS = range(0, CHUNK_SIZE, MiB)


def write_chunk(directory: Path, data: memoryview, direct: bool) -> float:
    """Return the CPU seconds for filling a new chunk file with external payloads."""
    path = directory / "chunk"
    with path.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, FILE_SIZE)
    started = time.process_time()
    for offset in OFFSETS:
        write = ChunkPayloadWrite(path, offset, data, direct=direct)
        write.write()
        write.sync()
    taken = time.process_time() - started
    path.unlink()
    return taken


def write_log(directory: Path, data: memoryview, direct: bool) -> float:
    """Return the CPU seconds for writing as much to a WAL segment."""
    segment = RealDisk(directory).create("segment", CHUNK_SIZE)
    descriptor = os.open(directory / "segment", os.O_WRONLY | os.O_DIRECT | os.O_DSYNC)
    aligned = mmap.mmap(-1, MiB)
    aligned[:] = data
    if direct:
        segment.sync_and_drop_cache()
    started = time.process_time()
    for offset in OFFSETS:
        if direct:
            aligned[:] = data
            os.pwrite(descriptor, aligned, offset)
        else:
            segment.write_synced(offset, [data])
    taken = time.process_time() - started
    os.close(descriptor)
    segment.close()
    return taken


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.micro.direct_io", description=__doc__)
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="a directory on the disk to measure")
    parser.add_argument("--rounds", type=int, default=7)
    arguments = parser.parse_args()
    data = memoryview(mmap.mmap(-1, MiB))
    data[:] = os.urandom(MiB)
    with tempfile.TemporaryDirectory(dir=arguments.dir) as name:
        for title, write in (("chunk file", write_chunk), ("WAL", write_log)):
            rounds = [[write(Path(name), data, direct) for direct in (False, True)] for _ in range(arguments.rounds)]
            buffered, direct = (statistics.median(each) * 1000 / len(OFFSETS) for each in zip(*rounds, strict=True))
            print(f"{title}: {buffered:.2f} ms of CPU time per MiB buffered, {direct:.2f} direct")


if __name__ == "__main__":
    main()
