"""Track which volume has proposed commands for a chunk that the leader has not applied yet.

The leader compares a request with the chunk's owner before it proposes the command. That comparison is only valid if no
command of another volume precedes it in the log, because such a command could create the chunk.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

_Key = tuple[int, int]


class PendingOwners:
    """The volume and the number of pending commands for each (Raft group, chunk)."""

    def __init__(self) -> None:
        self._volumes: Final[dict[_Key, int]] = {}
        self._counts: Final[dict[_Key, int]] = {}

    def is_foreign(self, group: int, chunk: int, volume: int) -> bool:
        """Return whether another volume has a pending command for the chunk."""
        return self._volumes.get((group, chunk), volume) != volume

    def add(self, group: int, chunks: Iterable[int], volume: int) -> None:
        """Record a proposed command. None of its chunks may be foreign."""
        for chunk in chunks:
            key = (group, chunk)
            self._volumes[key] = volume
            self._counts[key] = self._counts.get(key, 0) + 1

    def remove(self, group: int, chunks: Iterable[int]) -> None:
        """Record that a command was applied or has failed."""
        for chunk in chunks:
            key = (group, chunk)
            count = self._counts.pop(key) - 1
            if count:
                self._counts[key] = count
            else:
                del self._volumes[key]
