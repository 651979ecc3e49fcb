"""Which new chunks clients may create: a leader's view of its own pool and of what the other members say of theirs.

A chunk takes its file when the write that creates it is applied, so everything admitted before that counts as taken.
Other leaders admit writes to the same disks in the same moment, and a new leader knows nothing of what the old one let
in: the pool's reserve, the file system's margin (`ChunkPool.take_beyond`) and `deferred` are for those.
"""

from __future__ import annotations

from collections.abc import Collection

from curve_storage.block.chunkserver.disk.file_pool import ChunkPool


class NewChunks:
    def __init__(self, pool: ChunkPool) -> None:
        self._pool = pool
        self._coming: dict[tuple[int, int], int] = {}
        """(group, chunk) → requests under way that would create it; together they take one file."""

    def __len__(self) -> int:
        return len(self._coming)

    def admit(self, group: int, chunks: Collection[int], room: int) -> bool:
        """All or none of them; `release` follows exactly once for what was admitted, whatever becomes of the request.
        chunks: different ones, which do not exist. room: how many new chunks every other member takes."""
        coming = self._coming
        more = sum((group, chunk) not in coming for chunk in chunks)
        if more and not (len(coming) + more <= room and self._pool.accepts_new_chunk(len(coming) + more)):
            return False
        for chunk in chunks:
            coming[group, chunk] = coming.get((group, chunk), 0) + 1
        return True

    def release(self, group: int, chunks: Collection[int]) -> None:
        """Applied (they have their files before the next `admit`), refused, or given up."""
        coming = self._coming
        for chunk in chunks:
            left = coming[group, chunk] - 1
            if left:
                coming[group, chunk] = left
            else:
                del coming[group, chunk]
