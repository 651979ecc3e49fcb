"""Read from a chunk file and find its bad blocks, without letting the event loop wait for the disk.

Data that is not in the page cache is read in a thread, while the event loop goes on writing to the file. A block can
then fail its checksum merely because the thread has read it before such a write. A failure therefore counts only if no
write can have interfered: if the data came from the page cache on the event loop, or if the file has not changed.
"""

import asyncio
from typing import Final

from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, ChunkFile, read_blocking_into, read_buffer
from curve_storage.block.chunkserver.disk.threads import DiskThreads
from curve_storage.consensus.api import Buffer

_MAX_ATTEMPTS: Final = 8


async def read_checked(
    threads: DiskThreads, chunk: ChunkFile, offset: int, length: int
) -> tuple[Buffer | None, list[int]]:
    """Return a range of a chunk file and the blocks in it that are bad. Both are current until the caller awaits.

    The data is None if the read was interrupted, because the file was closed or kept changing. May raise DiskFailed.
    """
    # The second attempt normally finds the data in the page cache, where the first has left it.
    for _ in range(_MAX_ATTEMPTS):
        cached = chunk.read_cached(offset, length)
        if cached is not None:
            return cached, chunk.find_bad_blocks(offset, cached)
        version = chunk.version
        data = read_buffer(length)
        reading = asyncio.get_running_loop().run_in_executor(
            threads.reads, read_blocking_into, chunk.handle, chunk.path, DATA_START + offset, data
        )
        await threads.track_read(reading)
        if chunk.stale:
            break
        bad = chunk.find_bad_blocks(offset, data)
        if chunk.version == version or chunk.bad.issuperset(bad):
            return data, bad
    return None, []
