"""A small simulated cluster under verified writes, which a test controls step by step."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import CHUNK_SIZE, GiB, KiB
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import ClientMachine, StorageMachine, World
from tests.simulation.runtime.patches import simulated

CHUNKS = 16
WRITE = 64 * KiB
PAUSE = 0.5
"""The interval between writes, in seconds. At this rate the WAL wraps around in less than half a minute."""


class Script(ClientMachine):
    """A client that verifies each chunk before overwriting it, and runs the calls in `orders` between writes."""

    def __init__(self, world: World, copysets: int, replicas: int = 3) -> None:
        super().__init__(world, "program")
        self._copysets = copysets
        self._replicas = replicas
        self.writes = 0
        self.orders: list[Callable[[Cluster], Awaitable[object]]] = []

    async def work(self, cluster: Cluster) -> None:
        mds = cluster.mds
        pool = pb.CreatePoolRequest(name="default", replicas=self._replicas, copysets=self._copysets)
        await retry_until_ready(lambda: mds.topology.CreatePool(pool, timeout=10))
        await retry_until_ready(
            lambda: mds.namespace.CreateVolume(pb.CreateVolumeRequest(path="/v", size=GiB), timeout=5)
        )
        device = await BlockVolume.open(cluster, path="/v", timeout=None)
        written = [bytes(WRITE)] * CHUNKS
        for chunk in itertools.cycle(range(CHUNKS)):
            if bytes(await device.read(chunk * CHUNK_SIZE, WRITE)) != written[chunk]:
                self.world.fail(f"chunk {chunk} lacks what was acknowledged")
            if self.writes % 7 == 6:
                written[chunk] = bytes(WRITE)
                await device.discard(chunk * CHUNK_SIZE, CHUNK_SIZE)
            else:
                written[chunk] = (self.writes + 1).to_bytes(8) * (WRITE // 8)
                await device.write(chunk * CHUNK_SIZE, written[chunk])
            self.writes += 1
            while self.orders:
                await self.orders.pop(0)(cluster)
            await asyncio.sleep(PAUSE)

    def within(self, seconds: float, condition: Callable[[], object]) -> bool:
        """Advance time until the condition holds, and return whether it did so within `seconds`."""
        end = self.world.scheduler.time + seconds
        while not condition() and self.world.scheduler.time < end:
            self.world.step()
        return bool(condition())

    def goes_on(self, writes: int = 2 * CHUNKS) -> bool:
        """Return whether the client completes that many more writes in time."""
        goal = self.writes + writes
        return self.within(20 + writes * PAUSE, lambda: self.writes >= goal)

    def members(self) -> set[int]:
        """Return the members of all copysets, according to the MDS."""
        return {member for record in self.world.term().context.tables.copysets.values() for member in record.members}

    def machine(self, node: int) -> StorageMachine:
        return next(each for each in self.world.chunkservers if each.host is not None and each.host.member_id == node)


def drain(script: Script, node: int) -> None:
    request = pb.SetChunkServerStateRequest(chunkserver_id=node, admin=pb.ADMIN_STATE_PENDING)
    script.orders.append(lambda cluster: cluster.mds.topology.SetChunkServerState(request, timeout=5))


@contextmanager
def scripted(
    servers: int, copysets: int = 1, replicas: int = 3, *, pool_files: int = 40, log_segments: int = 6
) -> Iterator[Script]:
    """Start a cluster and write until the WAL is compacted, so that a new member needs a Raft snapshot."""
    world = World(5)
    world.log_segments = (log_segments,)
    world.pool_files = pool_files
    world.chunkservers += [StorageMachine(world, number + 1) for number in range(servers)]
    script = Script(world, copysets, replicas)
    with simulated(world):
        try:
            for process in [*world.processes(), script.process]:
                process.start()
            assert script.goes_on(40)
            yield script
        finally:
            world.dispose([script.process])
