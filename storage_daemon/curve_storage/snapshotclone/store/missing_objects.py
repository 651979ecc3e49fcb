"""Decide whether an object for which the store answers "not found" is really missing.

A failing store, or a proxy in front of it, can give that answer for a while. Believing it would fail a restore, give an
application an I/O error or, in a partial restore, replace intact data with zeros. An object is therefore missing only
if that answer persists, and if a listing, which must succeed, lacks the object too.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final

from curve_storage.errors import NotFound, Unavailable

MISSING_SECONDS: Final = 30.0
"""For how long an object that should exist is requested before it counts as missing."""
LISTED_SECONDS: Final = 900.0
"""After this time, an object that the store never returns is missing even if the store lists it."""
_POLL_SECONDS: Final = 2.0
_MAX_REMEMBERED: Final = 200_000


class MissingObjects:
    """Remembers since when each object has not been found, so that a missing one is waited for only once.

    Args:
        is_listed: Asks the store whether its listing has an object.
        seconds: For how long an object must not be found.
    """

    def __init__(self, where: str, is_listed: Callable[[str], Awaitable[bool]], seconds: float) -> None:
        self.seconds = seconds
        self._where = where
        self._is_listed = is_listed
        self._since: dict[str, float] = {}

    def note_found(self, name: str) -> None:
        self._since.pop(name, None)

    def note_not_found(self, name: str) -> float:
        """Record that the store has not found an object, and return for how many seconds that has been so."""
        now = asyncio.get_running_loop().time()
        if len(self._since) >= _MAX_REMEMBERED and name not in self._since:
            del self._since[next(iter(self._since))]
        return now - self._since.setdefault(name, now)

    async def read[T](self, name: str, request: Callable[[], Awaitable[T]]) -> T:
        """Repeat a request for an object until it is found. Raise NotFound if it is missing, or Unavailable."""
        while True:
            try:
                return await request()
            except NotFound:
                if self.note_not_found(name) >= self.seconds:
                    await self.check_unlisted(name)
                    # Later requests for this object then fail at once, without a wait or another listing.
                    self._since[name] = -math.inf
                    raise
            await asyncio.sleep(_POLL_SECONDS)

    async def check_unlisted(self, name: str) -> None:
        """Raise Unavailable if the store still lists an object that it has just not found."""
        if self.note_not_found(name) < LISTED_SECONDS and await self._is_listed(name):
            raise Unavailable(
                "the backup target lists this object, but does not return it",
                where=f"{self._where}/{name}",
                todo="Check the store and any proxy in front of it",
            )
