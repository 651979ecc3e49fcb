"""Compare the CPU time of buffered and direct large writes: `python -m bench.micro.direct_io`.

External payloads go to new chunk files, which are not in the page cache. Overwrites are synced later, and their blocks
may or may not be cached. So may the segments that the write-ahead log (WAL) reuses. For direct I/O, the WAL copies each
batch into an aligned buffer.

The last line compares the duration of a direct write from scattered pages with that from a `BufferPool`'s huge pages.
"""

import argparse
import mmap
import os
import random
import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, FILE_SIZE, FileHandle, write_buffered
from curve_storage.block.chunkserver.disk.payload_write import ChunkPayloadWrite
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.system.buffers import BufferPool
from curve_storage.units import CHUNK_SIZE, MiB

OFFSETS = range(0, CHUNK_SIZE, MiB)


def write_chunk(directory: Path, data: memoryview, direct: bool) -> float:
    """Return the CPU seconds for filling a new chunk file with external payloads."""
    path = directory / "chunk"
    path.touch()
    handle = FileHandle(path)
    os.posix_fallocate(handle.fd, 0, FILE_SIZE)
    started = time.process_time()
    for offset in OFFSETS:
        write = ChunkPayloadWrite(path, offset, data)
        if direct:
            write.write()
        else:
            write_buffered(handle.fd, data, DATA_START + offset)
        write.sync()
    taken = time.process_time() - started
    path.unlink()
    return taken


def overwrite_chunk(directory: Path, data: memoryview, direct: bool, *, is_cached: bool) -> float:
    """Return the CPU seconds for overwriting a chunk file and syncing it once, as a checkpoint does."""
    path = directory / "chunk"
    path.touch()
    handle = FileHandle(path)
    direct_handle = FileHandle(path, os.O_DIRECT)
    write_buffered(handle.fd, bytes(FILE_SIZE), 0)
    os.fdatasync(handle.fd)
    if not is_cached:
        os.posix_fadvise(handle.fd, 0, 0, os.POSIX_FADV_DONTNEED)
    started = time.process_time()
    for offset in OFFSETS:
        if direct:
            os.pwrite(direct_handle.fd, data, DATA_START + offset)
        else:
            write_buffered(handle.fd, data, DATA_START + offset)
    os.fdatasync(handle.fd)
    taken = time.process_time() - started
    path.unlink()
    return taken


def write_log(directory: Path, data: memoryview, direct: bool, *, is_cached: bool) -> float:
    """Return the CPU seconds for writing as much to a WAL segment."""
    segment = RealDisk(directory).create("segment", CHUNK_SIZE)
    if not is_cached:
        segment.sync_and_drop_cache()
    started = time.process_time()
    for offset in OFFSETS:
        if direct:
            segment.write_synced(offset, [data])
        else:
            segment.write(offset, [data])
            segment.sync()
    taken = time.process_time() - started
    segment.close()
    return taken


def scattered_buffer() -> memoryview:
    """Return a MiB whose pages are not adjacent in physical memory, as on a machine that has been running for long."""
    pages = list(range(0, MiB, mmap.PAGESIZE))
    random.shuffle(pages)
    buffer = mmap.mmap(-1, MiB, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    for offset in pages:
        buffer[offset] = 1
    return memoryview(buffer)


def time_direct_writes(directory: Path, buffers: list[memoryview], rounds: int) -> list[float]:
    """Return the median seconds that a direct write takes from each of the buffers."""
    path = directory / "chunk"
    path.touch()
    handle = FileHandle(path, os.O_DIRECT)
    os.posix_fallocate(handle.fd, 0, CHUNK_SIZE)
    durations: list[list[float]] = [[] for _ in buffers]
    for offset in list(OFFSETS) * rounds:
        for buffer, found in zip(buffers, durations, strict=True):
            started = time.perf_counter()
            os.pwrite(handle.fd, buffer, offset)
            found.append(time.perf_counter() - started)
    path.unlink()
    return [statistics.median(found) for found in durations]


JOBS: dict[str, Callable[[Path, memoryview, bool], float]] = {
    "new chunk file": write_chunk,
    "overwrite, cached": partial(overwrite_chunk, is_cached=True),
    "overwrite, not cached": partial(overwrite_chunk, is_cached=False),
    "WAL, cached": partial(write_log, is_cached=True),
    "WAL, not cached": partial(write_log, is_cached=False),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.micro.direct_io", description=__doc__)
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="a directory on the disk to measure")
    parser.add_argument("--rounds", type=int, default=7)
    arguments = parser.parse_args()
    data = BufferPool().take(MiB)
    scattered = scattered_buffer()
    data[:] = scattered[:] = os.urandom(MiB)
    with tempfile.TemporaryDirectory(dir=arguments.dir) as name:
        for title, write in JOBS.items():
            rounds = [[write(Path(name), data, direct) for direct in (False, True)] for _ in range(arguments.rounds)]
            buffered, direct = (statistics.median(each) * 1000 / len(OFFSETS) for each in zip(*rounds, strict=True))
            print(f"{title}: {buffered:.2f} ms of CPU time per MiB buffered, {direct:.2f} direct")
        slow, fast = time_direct_writes(Path(name), [scattered, data], arguments.rounds)
        print(f"direct write of a MiB: {slow * 1000:.2f} ms from scattered pages, {fast * 1000:.2f} from a huge page")


if __name__ == "__main__":
    main()
