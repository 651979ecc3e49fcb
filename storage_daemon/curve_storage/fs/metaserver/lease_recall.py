"""Tells holders that their lease is wanted. Only in the leader's memory: who wants one says so again and again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

WATCH: Final = 0.25
"""Seconds for which a question is held back: less than a client takes for slow."""
Name = tuple[int, int, int]
"""File system, partition, lease."""
Tell = Callable[[int | None], None]
"""With the node that is wanted; None: nothing is."""


class Recalls:
    def __init__(self) -> None:
        self._watching: dict[Name, tuple[Tell, asyncio.TimerHandle]] = {}
        self._wanted: dict[Name, int] = {}

    def want(self, name: Name, node: int) -> None:
        if name in self._watching:
            self._tell(name, node)
        elif name not in self._wanted:
            self._wanted[name] = node
            asyncio.get_running_loop().call_later(WATCH, self._wanted.pop, name, None)

    def watch(self, name: Name, tell: Tell) -> None:
        self._tell(name, None)
        if name in self._wanted:
            tell(self._wanted[name])
        else:
            self._watching[name] = tell, asyncio.get_running_loop().call_later(WATCH, self._tell, name, None)

    def _tell(self, name: Name, node: int | None) -> None:
        if (watching := self._watching.pop(name, None)) is not None:
            watching[1].cancel()
            watching[0](node)
