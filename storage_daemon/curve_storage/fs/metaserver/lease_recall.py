"""Notify lease holders that another client needs their lease.

Recalls are kept only in the leader's memory. That suffices, because a waiting client repeats its recall.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

WATCH: Final = 0.25
"""Seconds for which a `WatchLease` query is held open. Short enough that clients do not consider it slow."""
Name = tuple[int, int, int]
"""The file system ID, the partition number and the lease ID."""
Tell = Callable[[int | None], None]
"""Called with the inode number that another client needs, or with None if the poll ends without a recall."""


class Recalls:
    """Matches recalls with the long polls of lease holders."""

    def __init__(self) -> None:
        self._watching: dict[Name, tuple[Tell, asyncio.TimerHandle]] = {}
        self._wanted: dict[Name, int] = {}

    def want(self, name: Name, node: int) -> None:
        """Notify the holder if it is polling, or else keep the recall briefly for its next poll."""
        if name in self._watching:
            self._tell(name, node)
        elif name not in self._wanted:
            self._wanted[name] = node
            asyncio.get_running_loop().call_later(WATCH, self._wanted.pop, name, None)

    def watch(self, name: Name, tell: Tell) -> None:
        """Register a holder's poll, and end its previous one. `notify` is called exactly once."""
        self._tell(name, None)
        if name in self._wanted:
            tell(self._wanted[name])
        else:
            self._watching[name] = tell, asyncio.get_running_loop().call_later(WATCH, self._tell, name, None)

    def _tell(self, name: Name, node: int | None) -> None:
        if (watching := self._watching.pop(name, None)) is not None:
            watching[1].cancel()
            watching[0](node)
