"""Read the written part of a snapshot's chunk.

Each chunk comes with a bitmap, stored as an integer, in which bit N is set if the chunk's block N has been written.
"""

from curve_storage.block.client.corruption import Salvaged, salvage
from curve_storage.block.client.snapshot_reader import ChunkChange, SnapshotReader
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE


def data_bytes(chunk: ChunkChange) -> int:
    return chunk.bitmap.bit_count() * BLOCK_SIZE


def written_start(bitmap: int) -> int:
    """Return the offset in bytes of the first block in a bitmap of written blocks, which must not be empty."""
    lowest_bit = bitmap & -bitmap
    return (lowest_bit.bit_length() - 1) * BLOCK_SIZE


def written_end(bitmap: int) -> int:
    """Return the offset in bytes at which the last block in a bitmap of written blocks ends."""
    return bitmap.bit_length() * BLOCK_SIZE


async def read_chunk(reader: SnapshotReader, chunk: ChunkChange) -> Salvaged:
    """Return a chunk's content up to the end of its last written block."""
    start = written_start(chunk.bitmap)
    data, lost = await salvage(reader.read, chunk.index * CHUNK_SIZE + start, written_end(chunk.bitmap) - start)
    return Salvaged(bytes(start) + data, lost)
