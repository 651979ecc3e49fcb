"""A scenario in which waiters on three mounts must get a lock in order, despite a new leader and a dead waiter."""

import asyncio
import fcntl
import os

from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.locks import WAITER_TTL
from tests.simulation.fs.kernel import Handle, Kernel
from tests.simulation.fs.workload import Program, Workload
from tests.simulation.fs.world import FileNode

_SPACING = 2.0
"""Seconds between the arrivals of two waiters, which is more than the simulated delays of a request."""


class Locker:
    """A process that has the file open."""

    def __init__(self, kernel: Kernel, handle: Handle) -> None:
        self._kernel = kernel
        self._handle = handle

    async def lock(self, *, wait: bool = True) -> None:
        await self._kernel.lock(self._handle, fcntl.F_WRLCK, None, wait=wait)

    async def unlock(self) -> None:
        await self._kernel.lock(self._handle, fcntl.F_UNLCK, None)

    async def close(self) -> None:
        await self._kernel.flush(self._handle)
        await self._kernel.release(self._handle)


class LockQueueWorkload(Workload):
    """A script checks the queues before the random faults begin. The mounts then mostly wait for the same few locks."""

    def configure(self) -> None:
        self.crowd_locks()
        self.share_of_waits = 0.8

    async def work(self, node: FileNode) -> None:
        if node is self.world.nodes[0] and 0 not in self.prepared:
            while len(self.prepared) < len(self.homes) - 1:
                await asyncio.sleep(0.05)
            seen, handle = await node.kernel.create(ROOT_INO, b"queue", Program(self, node, 0)._tag("file"), os.O_EXCL)
            await Locker(node.kernel, handle).close()
            await node.kernel.sync_directory(ROOT_INO)
            lockers = [await self._open(number, seen.node) for number in (0, 1, 2, 0, 2, 1, 0, 1)]
            await self._check_order(lockers)
            await self._check_dead_waiter(*lockers[:3])
            for locker in lockers:
                await locker.close()
        await super().work(node)

    async def _open(self, node_number: int, ino: int) -> Locker:
        kernel = self.world.nodes[node_number].kernel
        return Locker(kernel, await kernel.open(ino, os.O_RDWR))

    async def _check_order(self, lockers: list[Locker]) -> None:
        """The first locker has the lock while the others arrive. It requests it again as soon as it has released it."""
        world = self.world
        order: list[int] = []

        async def take_turn(number: int) -> None:
            await lockers[number].lock()
            order.append(number)
            await asyncio.sleep(0.5)
            await lockers[number].unlock()

        await lockers[0].lock()
        turns = []
        for number in range(1, len(lockers)):
            turns.append(asyncio.create_task(take_turn(number)))
            await asyncio.sleep(_SPACING)
        await asyncio.sleep(5.0)
        world.transfer_leadership()
        await asyncio.sleep(5.0)
        await lockers[0].unlock()
        await take_turn(0)
        await asyncio.gather(*turns)
        if order != [*range(1, len(lockers)), 0]:
            world.fail(f"lock waiters were served in the order {order}")

    async def _check_dead_waiter(self, holder: Locker, dead: Locker, next_in_line: Locker) -> None:
        world = self.world
        await holder.lock()
        waits = []
        for locker in (dead, next_in_line):
            waits.append(asyncio.create_task(locker.lock()))
            await asyncio.sleep(5.0)
        links = {(world.nodes[1].process.name, machine.process.name) for machine in world.metaservers}
        links |= {(target, source) for source, target in links}
        world.network.set_cut(world.network.cut | links)
        await holder.unlock()
        await asyncio.wait([waits[1]], timeout=WAITER_TTL + 10)
        if not waits[1].done():
            world.fail("a disconnected waiter keeps the next one from getting a lock")
        world.network.set_cut(world.network.cut - links)
        await waits[1]
        await next_in_line.unlock()
        await waits[0]
        await dead.unlock()
