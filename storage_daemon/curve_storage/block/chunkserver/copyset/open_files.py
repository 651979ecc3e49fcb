"""Limit the number of chunk files that all copysets of a chunkserver have open."""

from collections import OrderedDict
from typing import Final, Protocol

from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile

_MAX_TRIM_SCAN: Final = 32
"""How many open chunk files one call to `OpenFiles.trim` considers for closing."""


class FileOwner(Protocol):
    """The directory of the replica that a chunk file belongs to."""

    def close(self, chunk: ChunkFile) -> None: ...
    def sync_now(self, chunk: ChunkFile) -> bool: ...


class OpenFiles:
    """Closes chunk files that have not been used recently, using second-chance eviction.

    A *dirty* file has changed since it was last synced. It must stay open until it is, because the kernel may forget a
    failed write once a file has no descriptor. If dirty files crowd out the others:

    1. At the limit, `is_crowded` asks for early checkpoints, which sync them in the background.
    2. At an eighth above the limit, `has_room` makes requests and log entries wait before they open more files.
    3. At a quarter above the limit, each new file syncs and closes an old one. That blocks the event loop, but running
       out of descriptors would stop the chunkserver. It happens only if checkpoints fail or take very long.
    4. On a full file system, even that sync can be impossible. At about three quarters above the limit, `is_exhausted`
       makes the log entries that need another file wait for a checkpoint, each for a limited time.
    5. At about a quarter above twice the limit, `is_at_maximum` makes them wait for as long as it takes. The process
       would soon run out of descriptors and exit, and a restart would replay the same entries.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.is_crowded = False
        self._hard_limit = limit + limit // 4 + 1
        self._exhausted_at = self._hard_limit + limit // 2 + 1
        self._maximum = self._exhausted_at + limit // 2 + 1
        self._queue: OrderedDict[ChunkFile, FileOwner] = OrderedDict()

    def __len__(self) -> int:
        return len(self._queue)

    @property
    def is_exhausted(self) -> bool:
        return self.is_crowded and len(self._queue) >= self._exhausted_at

    @property
    def is_at_maximum(self) -> bool:
        return len(self._queue) >= self._maximum

    def has_room(self, count: int) -> bool:
        """Return whether `count` more files may be opened, without first calling `make_room`."""
        return len(self._queue) + count <= self.limit + self.limit // 8 + 1

    def make_room(self, count: int) -> None:
        """Close idle files until `count` more fit into the limit. Ask for checkpoints if too many are dirty."""
        self._trim_to(self.limit - count)

    def groups_with_bad_blocks(self) -> set[int]:
        """Return the Raft groups with an open chunk whose corrupt or missing blocks need repair from a peer."""
        return {chunk.group for chunk in self._queue if chunk.bad}

    def add(self, owner: FileOwner, chunk: ChunkFile) -> None:
        self.trim()
        if len(self._queue) >= self._hard_limit:
            self._close_oldest()
        # Append after trimming, so that the chunk is not closed before the caller has used it.
        self._queue[chunk] = owner

    def remove(self, chunk: ChunkFile) -> None:
        """Mark a chunk file as stale and forget it, so that its descriptor is closed when its last user is done.

        A deleted file keeps its disk space for as long as it is open.
        """
        chunk.stale = True
        self._queue.pop(chunk, None)

    def exempt(self, chunk: ChunkFile) -> None:
        """Stop counting a file that must stay open for a checkpoint. Its owner later closes it or adds it again."""
        self._queue.pop(chunk, None)

    def trim(self) -> None:
        """Close some idle chunk files if too many are open. This also runs after each checkpoint."""
        self._trim_to(self.limit - 1)

    def _trim_to(self, goal: int) -> None:
        scan = min(_MAX_TRIM_SCAN, len(self._queue))
        dirty = 0
        for _ in range(scan):
            if len(self._queue) <= goal:
                break
            oldest, owner = self._queue.popitem(last=False)
            if oldest.dirty:
                dirty += 1
            # Each access sets `used`, which gives the file its second chance.
            if oldest.dirty or oldest.used:
                oldest.used = False
                self._queue[oldest] = owner
            else:
                owner.close(oldest)
        self.is_crowded = 2 * dirty > scan

    def _close_oldest(self) -> None:
        oldest = next(iter(self._queue))
        owner = self._queue[oldest]
        if not oldest.dirty or owner.sync_now(oldest):
            owner.close(oldest)
        else:
            self._queue.move_to_end(oldest)
