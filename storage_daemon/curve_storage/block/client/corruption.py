"""Handle blocks of which no replica is intact: name their place in the volume, and read around them."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from curve_storage.errors import Corruption
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, CHUNKS_PER_SEGMENT, MAX_SEGMENTS


def locate_corruption(error: Corruption, where: str, chunk: int, offset: int, length: int) -> Corruption:
    """Return the error for a failed read of a range of a chunk, with that range's offsets in the volume `where`."""
    # The low bits of a chunk's ID are its position in the volume (see `mds.volumes.chunk_ids`).
    start = chunk % (MAX_SEGMENTS * CHUNKS_PER_SEGMENT) * CHUNK_SIZE + offset
    what = f"cannot read bytes {start}-{start + length - 1} of the volume: {error.what} ({error.where})"
    return Corruption(what, where=where, todo=error.todo)


class Salvaged(NamedTuple):
    """A range of a volume, with zeros in place of the `lost` blocks. Each of those is given by its volume offsets."""

    data: bytes
    lost: list[range]


async def salvage(read: Callable[[int, int], Awaitable[bytes]], offset: int, length: int) -> Salvaged:
    """Read a block-aligned range with `read`. If that finds corruption, read around the bad blocks, and list them."""
    try:
        return Salvaged(await read(offset, length), lost=[])
    except Corruption:
        if length == BLOCK_SIZE:
            return Salvaged(bytes(length), lost=[range(offset, offset + length)])
    half = length // BLOCK_SIZE // 2 * BLOCK_SIZE
    first = await salvage(read, offset, half)
    second = await salvage(read, offset + half, length - half)
    return Salvaged(first.data + second.data, first.lost + second.lost)
