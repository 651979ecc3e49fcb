"""Decide whether a leader may accept writes that create chunks, given its own free files and those of its peers.

A chunk may take its file from the pool as late as when the write that creates it is applied, so admitted writes are
counted until then. The count is not exact: other leaders admit writes to the same disks at the same time, and a new
leader does not know what its predecessor admitted. The pool's reserve, the file system's margin
(`ChunkPool.take_or_allocate`) and deferred writes absorb the excess.

The *pool* here is the disk's stock of free chunk files. A *deferred* write is a committed one that a replica keeps in
memory until its disk has space.
"""

from collections.abc import Collection

from curve_storage.block.chunkserver.disk.file_pool import ChunkPool


class ChunkAdmission:
    """Counts the new chunks of accepted but unapplied writes, so that a leader does not promise more than fits."""

    def __init__(self, pool: ChunkPool) -> None:
        self._pool = pool
        self._pending: dict[tuple[int, int], int] = {}
        """For each (group, chunk), the number of requests in flight that would create it. They share one file."""

    def __len__(self) -> int:
        return len(self._pending)

    def admit(self, group: int, chunks: Collection[int], peer_capacity: int) -> bool:
        """Reserve free files for all of the new `chunks` or for none, and return whether there were enough.

        After a success, the caller must call `release` exactly once, whatever happens to the request.

        Args:
            chunks: Distinct chunks that do not exist yet.
            peer_capacity: How many new chunks every other member can still take.
        """
        pending = self._pending
        additional = sum((group, chunk) not in pending for chunk in chunks)
        if additional and not (
            len(pending) + additional <= peer_capacity and self._pool.accepts_new_chunk(len(pending) + additional)
        ):
            return False
        for chunk in chunks:
            pending[group, chunk] = pending.get((group, chunk), 0) + 1
        return True

    def release(self, group: int, chunks: Collection[int]) -> None:
        """End the reservation of files for new chunks, after their write was applied, rejected or abandoned.

        Applied chunks take their files before the next call to `admit`, so they are never uncounted.
        """
        pending = self._pending
        for chunk in chunks:
            remaining = pending[group, chunk] - 1
            if remaining:
                pending[group, chunk] = remaining
            else:
                del pending[group, chunk]
