"""Cache which chunks already have a file on a peer that is too full to create new ones.

Such a peer can still accept writes to existing files. Replies are cached for a few seconds and refreshed in the
background, so writes continue during a refresh. Without a cached reply, the peer is assumed to lack the file, and the
client retries its write shortly afterwards.

A *peer* is the chunkserver of another member of the copyset, and `group` is the ID of that Raft group.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from curve_storage.block.chunkserver.copyset.state_machine import Copyset

_REFRESH_AFTER: Final = 2.0
"""Seconds after which a peer is asked again whether it has a file for a chunk."""
_EXPIRE_AFTER: Final = 6.0
"""Seconds for which a peer's confirmation that it has a file for a chunk is trusted."""
_MAX_ENTRIES: Final = 10_000

FileQuery = Callable[[int, "Copyset", int], Awaitable[bool]]


class _PeerChunk(NamedTuple):
    member_id: int
    group: int
    chunk: int


class PeerChunkCache:
    """Remembers which chunks already have a file on a full peer, which can therefore still accept writes to them.

    `query` asks the peer; see `Repairer.has_file`.
    """

    def __init__(self, query: FileQuery) -> None:
        self._query = query
        self._confirmed_at: dict[_PeerChunk, float] = {}
        """The time of the last query that found the file."""
        self._queries: dict[_PeerChunk, asyncio.Task[None]] = {}

    def has_file(self, member_id: int, copyset: Copyset, chunk: int) -> bool:
        """Return whether the member is known to have a file for the chunk, and refresh the entry if it is old."""
        key = _PeerChunk(member_id, copyset.group, chunk)
        loop = asyncio.get_running_loop()
        age = loop.time() - self._confirmed_at.get(key, float("-inf"))
        if age > _REFRESH_AFTER and key not in self._queries:
            self._queries[key] = task = loop.create_task(self._refresh(key, copyset))
            task.add_done_callback(lambda _: self._queries.pop(key, None))
        return age <= _EXPIRE_AFTER

    async def _refresh(self, key: _PeerChunk, copyset: Copyset) -> None:
        now = asyncio.get_running_loop().time()
        if await self._query(key.member_id, copyset, key.chunk):
            if len(self._confirmed_at) >= _MAX_ENTRIES:
                self._confirmed_at.clear()
            self._confirmed_at[key] = now
        else:
            self._confirmed_at.pop(key, None)

    async def stop(self) -> None:
        tasks = list(self._queries.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
