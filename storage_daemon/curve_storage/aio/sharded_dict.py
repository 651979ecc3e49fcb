"""A dictionary for millions of items that never stalls the event loop.

A plain one moves all its items whenever it has to grow, and frees them all at once.
"""

from collections.abc import Callable, Hashable, Iterator, MutableMapping
from itertools import chain

from curve_storage.aio.pacing import pause

_FREED_PER_STEP = 10_000


class ShardedDict[K, V](MutableMapping[K, V]):
    """A mapping that is split into small dictionaries, so that resizing one does not stall the event loop.

    `shard_of` returns the shard of a key. Iteration goes by shard, and not in the order of insertion.
    """

    def __init__(self, shard_of: Callable[[K], Hashable]) -> None:
        self._shard_of = shard_of
        self._shards: dict[Hashable, dict[K, V]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._shards.values()))

    def __iter__(self) -> Iterator[K]:
        return chain.from_iterable(self._shards.values())

    def __contains__(self, key: object) -> bool:
        return key in self._shards.get(self._shard_of(key), ())  # type: ignore[arg-type]

    def __getitem__(self, key: K) -> V:
        return self._shards[self._shard_of(key)][key]

    def __setitem__(self, key: K, value: V) -> None:
        self._shards.setdefault(self._shard_of(key), {})[key] = value

    def __delitem__(self, key: K) -> None:
        del self._shards[self._shard_of(key)][key]

    async def clear_in_steps(self) -> None:
        """Remove all items, and let other tasks run in between."""
        freed = 0
        while self._shards:
            freed += len(self._shards.popitem()[1])
            if freed >= _FREED_PER_STEP:
                freed = 0
                await pause()
