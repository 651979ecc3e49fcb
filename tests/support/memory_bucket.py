"""A backup store in memory that can fail, lie and refuse requests."""

import asyncio
import random
from collections import Counter

from curve_storage.errors import NoSpace, NotFound, Unavailable

_NAMES_PER_PAGE = 20


class MemoryBucket:
    """Implements `DirectoryListingStore`.

    Attributes:
        requests: The number of requests, by method.
        refused: The methods that always fail, as with credentials that do not allow them.
        hidden: The starts of names that listings leave out.
        withheld: The starts of names that downloads do not find.
        failures: The share of requests that fail, before or after taking effect.
        lies: The share of requests that report success with a wrong result, or without any effect.
    """

    where = "s3://bucket"

    def __init__(self, rng: random.Random | None = None, latency: float = 0.0) -> None:
        self.objects: dict[str, bytes] = {}
        self.requests = Counter[str]()
        self.downloaded = 0
        self.refused: set[str] = set()
        self.hidden: tuple[str, ...] = ()
        self.withheld: tuple[str, ...] = ()
        self.full = False
        self.failures = self.lies = 0.0
        self._rng = rng or random.Random(0)
        self._latency = latency

    def names(self, part: str) -> list[str]:
        return sorted(name for name in self.objects if part in name)

    def size(self) -> int:
        return sum(map(len, self.objects.values()))

    def flip(self, name: str, offset: int) -> None:
        self.objects[name] = _flipped(self.objects[name], offset)

    async def prepare(self) -> None:
        pass

    async def put(self, name: str, data: bytes | memoryview) -> None:
        lies = await self._begin("put")
        if self.full:
            raise NoSpace("the bucket is full", where=self.where)
        if not lies:
            self.objects[name] = bytes(data)
        elif name not in self.objects and self._rng.random() < 0.5:
            self.objects[name] = bytes(data[: len(data) // 2])
        self._maybe_fail()

    async def get(self, name: str, offset: int, length: int) -> bytes:
        lies = await self._begin("get")
        if name not in self.objects or name.startswith(self.withheld) or (lies and self._rng.random() < 0.3):
            raise NotFound("there is no such object", where=name)
        if lies and self._rng.random() < 0.5:
            name = self._rng.choice(sorted(self.objects))
        data = self.objects[name][offset : offset + length]
        self.downloaded += len(data)
        return _flipped(data, self._rng.randrange(len(data))) if lies and data else data

    async def delete(self, names: list[str]) -> None:
        if not await self._begin("delete"):
            for name in names:
                self.objects.pop(name, None)
        self._maybe_fail()

    async def listing(self, after: str, directory: str = "") -> list[tuple[str, int]]:
        share = self._rng.choice((0.0, 0.7)) if await self._begin("listing") else 1.0
        prefix = f"{directory}/" if directory else ""
        names = [name for name in sorted(self.objects) if name > after and name.startswith(prefix)]
        names = [name for name in names if not name.startswith(self.hidden) and self._rng.random() < share]
        return [(name, len(self.objects[name])) for name in names[:_NAMES_PER_PAGE]]

    async def _begin(self, method: str) -> bool:
        """Count a request, and return whether to lie about it."""
        self.requests[method] += 1
        await asyncio.sleep(self._latency)
        if method in self.refused:
            raise Unavailable("the store cannot be used: AccessDenied", where=self.where)
        self._maybe_fail()
        return self._rng.random() < self.lies

    def _maybe_fail(self) -> None:
        if self._rng.random() < self.failures / 2:
            raise Unavailable("the store cannot be used: InternalError", where=self.where)


def _flipped(data: bytes, offset: int) -> bytes:
    return data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]
