"""Which chunks have their files on other chunkservers: asked while one of them can take no more writes without.

Answers count for a few seconds, so that writes go on while they are renewed. Whoever is not known to have the file
counts as without it: the client repeats its request in a moment.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from curve_storage.block.chunkserver.copyset.state_machine import Copyset

_RENEW: Final = 2.0
_VALID: Final = 6.0
_MOST: Final = 10_000

Ask = Callable[[int, "Copyset", int], Awaitable[bool]]


class PlacedChunks:
    """ask: whether that node has a file for that chunk of the copyset, see `Repairer.has_file`."""

    def __init__(self, ask: Ask) -> None:
        self._ask = ask
        self._shown: dict[tuple[int, int, int], float] = {}
        """(node, group, chunk) → when it was asked with success."""
        self._asking: dict[tuple[int, int, int], asyncio.Task[None]] = {}

    def has_file(self, node: int, copyset: Copyset, chunk: int) -> bool:
        key = (node, copyset.group, chunk)
        loop = asyncio.get_running_loop()
        age = loop.time() - self._shown.get(key, float("-inf"))
        if age > _RENEW and key not in self._asking:
            self._asking[key] = task = loop.create_task(self._renew(key, copyset))
            task.add_done_callback(lambda _: self._asking.pop(key, None))
        return age <= _VALID

    async def _renew(self, key: tuple[int, int, int], copyset: Copyset) -> None:
        now = asyncio.get_running_loop().time()
        if await self._ask(key[0], copyset, key[2]):
            if len(self._shown) >= _MOST:
                self._shown.clear()
            self._shown[key] = now
        else:
            self._shown.pop(key, None)

    async def stop(self) -> None:
        tasks = list(self._asking.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
