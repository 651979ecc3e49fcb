"""An administrator who keeps adding and draining stores during the faults, and checks of where the objects are."""

import asyncio
from collections import ChainMap
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from curve_storage.client.cluster import Cluster
from curve_storage.errors import Unavailable
from curve_storage.fs.admin import eviction, stores
from curve_storage.fs.metadata import traversal
from curve_storage.fs.metadata.ops.stores import load
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.store_table import StorePhase, StoreTable
from tests.simulation.fs.store import Store
from tests.simulation.fs.world import FILESYSTEM, FilesWorld

_COLD = "/cold"


class _OneOfSeveral(Store):
    """A store that has its own outages in addition to the faults of `world.store`, which shows all stores' objects."""

    def __init__(self, world: FilesWorld) -> None:
        super().__init__(world)
        world.store.objects.maps.append(self.objects)
        self.on_delete = world.store.on_delete
        self.on_upload = lambda process: world.store.on_upload(process)

    async def clear(self) -> None:
        def clear() -> None:
            self.objects.clear()
            self.objects = {}  # The checks ignore what delayed requests still write.

        await self._ask(clear)

    async def _ask(self, work: Callable[[], Any]) -> Any:
        def work_unless_away() -> Any:
            if self.away and self.world.storm:
                raise Unavailable("the store is down")
            return work()

        return await self.world.store._ask(work_unless_away)


class SeveralStores:
    """Replaces the single store of a world. `retry` repeats a call until it succeeds."""

    def __init__(self, world: FilesWorld, retry: Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]]) -> None:
        self.finished = False
        self._world = world
        self._retry = retry
        self._stores: dict[str, Store] = {}
        self._table = StoreTable()
        world.store.objects = ChainMap()
        world.open_store = self._open
        world.ledger.after_command = self._check

    def _open(self, location: str) -> Store:
        if location not in self._stores:
            self._stores[location] = _OneOfSeveral(self._world)
        return self._stores[location]

    def _check(self, partition: Partition) -> None:
        """Fail unless every object of every file is in the store in which a reader would look for it."""
        if not partition.number:
            self._table = load(partition)
            self._world.counts["stores moved during faults"] |= self._world.storm and self._table.resolve(0) != 0
        for ino, _, each in traversal.iter_slices(partition):
            store_id = self._table.resolve(each.objects.store)
            location = self._table.locations(Store.where)[store_id]
            self._world.counts["redirected slices"] |= store_id != each.objects.store
            self._world.counts["cold slices"] |= location == _COLD
            if missing := set(each.objects.names(ino, each.length)) - self._stores[location].objects.keys():
                self._world.fail(f"the object {min(missing)} is not in {location}")

    async def run(self, cluster: Cluster) -> None:
        """Add a store and drain another, until the faults have ended."""
        world = self._world
        await self._retry(partial(stores.add, cluster, FILESYSTEM, _COLD, {}, world.rng.choice((2, 10))))
        while not world.calm:
            await self._retry(partial(stores.add, cluster, FILESYSTEM, f"/store{len(self._stores)}", {}))
            victim = world.rng.choice(list(self._stores.values()))
            await asyncio.sleep(3.0)
            victim.away = True
            world.scheduler.later(world.rng.uniform(0.0, 8.0), partial(setattr, victim, "away", False))
            await self._retry(partial(self._drain, cluster, self._table.writable[0]))
        self.finished = True

    async def _drain(self, cluster: Cluster, store_id: int) -> None:
        world = self._world
        async with stores.administer(cluster, FILESYSTEM) as admin:
            await admin.start_drain(store_id)
            while self._table.entries[store_id].phase is not StorePhase.REMOVED:
                await asyncio.sleep(1.0)
                # A node that never returns blocks the drain until its mount is released.
                for mount in await admin.find_lagging_sessions(self._table) if world.calm else ():
                    if mount in world.history.lost and not any(mount in node.unreleased for node in world.nodes):
                        await eviction.release(cluster, FILESYSTEM, mount)
