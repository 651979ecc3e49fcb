"""An object store on the simulated network. An unanswered request may have taken effect, or may do so much later."""

import asyncio
from collections.abc import Callable
from typing import Any

from curve_storage.errors import CurveError, NoSpace, NotFound, Unavailable
from curve_storage.objectstore.api import StoreSpace
from curve_storage.objectstore.direct_writer import DirectWriter
from curve_storage.objectstore.objectserver_client import ObjectServerClient
from curve_storage.objectstore.protocol import ObjectPart
from tests.simulation.runtime.loop import RUNNING

NAME = "store"
_TIMEOUT = 4.0
_NAMES_PER_PAGE = 40


class Store:
    """A simulated ObjectStore that all processes share.

    Attributes:
        away: Whether it refuses all requests.
        headroom: The free bytes that it reports, or None for a store of unknown size. It grows with its contents, so
            space is always short, but live data never fills it.
        foreign_bytes: The bytes that other file systems occupy in it.
        full: Whether it refuses new objects because it has yet to grow.
        flaky: The share of requests that fail, before or after taking effect.
        on_delete: Called with an object's name before it is deleted.
        on_upload: Called with the process that starts an upload.
    """

    where = "/store"

    def __init__(self, world: Any) -> None:
        self.world = world
        self.objects: dict[str, bytes] = {}
        self.away = False
        self.headroom: int | None = None
        self.foreign_bytes = 0
        self.full = False
        self.flaky = 0.0
        self.on_delete: Callable[[str], None] = lambda name: None
        self.on_upload: Callable[[Any], None] = lambda process: None

    def may_replace(self, name: str) -> bool:
        """Return whether an object may be written again with other data. Only some objects of backups may."""
        return name.startswith("index/") or any(f"/{kind}-" in name for kind in ("checkpoint", "deleted", "marks"))

    async def prepare(self) -> None:
        await self._ask(lambda: None)

    async def put(self, name: str, data: bytes) -> None:
        def put(data: bytes = bytes(data)) -> None:
            if name not in self.objects and self.full:
                self.world.counts["uploads refused"] += 1
                raise NoSpace("the store is full", where=self.where)
            if self.may_replace(name):
                self.objects[name] = data
            elif self.objects.setdefault(name, data) != data:
                self.world.fail(f"the object {name} is written again with other data")

        self.on_upload(RUNNING.process)
        await self._ask(put)

    async def get(self, name: str, offset: int, length: int) -> bytes:
        def get() -> bytes:
            if name not in self.objects:
                raise NotFound("there is no such object", where=name)
            return self.objects[name][offset : offset + length]

        return await self._ask(get)

    async def delete(self, names: list[str]) -> None:
        def delete() -> None:
            for name in names:
                self.on_delete(name)
                self.world.counts["objects deleted"] += self.objects.pop(name, None) is not None

        await self._ask(delete)

    async def listing(self, after: str, directory: str = "") -> list[tuple[str, int]]:
        def listing() -> list[tuple[str, int]]:
            names = sorted(name for name in self.objects if name > after and directory in ("", name.partition("/")[0]))
            return [(name, len(self.objects[name])) for name in names[:_NAMES_PER_PAGE]]

        return await self._ask(listing)

    async def space(self) -> StoreSpace | None:
        return await self._ask(self._space)

    def _space(self) -> StoreSpace | None:
        if self.headroom is None:
            return None
        free = 0 if self.full else self.headroom
        capacity = self.foreign_bytes + sum(map(len, self.objects.values())) + free
        return StoreSpace(capacity, free, capacity + self.headroom // 8)

    async def clear(self) -> None:
        await self.delete(list(self.objects))

    async def _ask(self, work: Callable[[], Any]) -> Any:
        assert RUNNING.process is not None
        asker = RUNNING.process.name
        network = self.world.network
        rng = self.world.rng
        answer = asyncio.get_running_loop().create_future()

        def settle(result: Any) -> None:
            if not answer.done():
                answer.set_result(result)

        def arrive() -> None:
            result: Any = Unavailable("the store does not serve", where=self.where)
            fails = rng.random() < self.flaky
            if not self.away and not (fails and rng.random() < 0.5):
                try:
                    found = work()
                except CurveError as error:
                    found = error
                result = result if fails else found
            network.send(NAME, asker, lambda: settle(result))

        network.send(asker, NAME, arrive)
        late = asyncio.get_running_loop().call_later(_TIMEOUT, settle, Unavailable("no answer", where=self.where))
        result = await answer
        late.cancel()
        if isinstance(result, CurveError):
            raise result
        return result


class RecordedRemoteStore(ObjectServerClient):
    """A client of the real object servers that also records each object in `_record`, for the ledger's checks."""

    _record: Store

    async def put(self, name: str, data: bytes | memoryview) -> None:
        data = bytes(data)
        await super().put(name, data)
        self._record.objects[name] = data
        self._record.world.counts["objects on object servers"] += 1

    async def request_tickets(self, names: list[str]) -> list[list[ObjectPart]]:
        found = await super().request_tickets(names)
        self._record.world.counts["objects with tickets"] += sum(map(bool, found))
        return found

    async def delete(self, names: list[str]) -> None:
        for name in names:
            self._record.on_delete(name)
            self._record.objects.pop(name, None)
        await super().delete(names)


class RecordedDirectWriter(DirectWriter):
    """Records the objects that bypass `RecordedRemoteStore.put`."""

    async def put(self, name: str, data: bytes | memoryview) -> bool:
        data = bytes(data)
        is_stored = await super().put(name, data)
        if is_stored:
            record = RecordedRemoteStore._record
            record.objects[name] = data
            record.world.counts["objects written directly"] += 1
        return is_stored
