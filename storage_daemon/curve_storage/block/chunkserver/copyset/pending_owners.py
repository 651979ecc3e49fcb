"""Track which volume has proposed commands for a chunk that the leader has not applied yet.

The leader compares a request with the chunk's owner before it proposes the command. That comparison is only valid if no
command of another volume precedes it in the log, because such a command could create the chunk.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

_Key = tuple[int, int]


class PendingOwners:
    """Tracks which volume has proposed Raft commands for each chunk that are not applied yet, and how many."""

    def __init__(self) -> None:
        self._volumes: Final[dict[_Key, int]] = {}
        self._counts: Final[dict[_Key, int]] = {}

    def is_foreign(self, group: int, chunk: int, volume: int) -> bool:
        """Return whether a different volume has proposed a Raft command for the chunk that is not applied yet."""
        return self._volumes.get((group, chunk), volume) != volume

    def add(self, group: int, chunks: Iterable[int], volume: int) -> None:
        """Record that `volume` has proposed a Raft command for these chunks. No other volume may have one pending."""
        for chunk in chunks:
            key = (group, chunk)
            self._volumes[key] = volume
            self._counts[key] = self._counts.get(key, 0) + 1

    def remove(self, group: int, chunks: Iterable[int]) -> None:
        """Record that a proposed Raft command for these chunks is no longer pending, having been applied or failed."""
        for chunk in chunks:
            key = (group, chunk)
            count = self._counts.pop(key) - 1
            if count:
                self._counts[key] = count
            else:
                del self._volumes[key]
