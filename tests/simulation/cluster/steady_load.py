"""Measure the longest write latency of a small simulated cluster during one persistent fault."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterable

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import CHUNK_SIZE, GiB
from tests.simulation.cluster.world import ClientMachine, StorageMachine, World
from tests.simulation.runtime.patches import simulated

CHUNKS = 12
COPYSETS = 6
PAUSE = 0.25
GROWS_EVERY = 2.0
"""The interval in seconds between writes to unallocated segments, which need the MDS."""


async def retry_until_ready[T](request: Callable[[], Awaitable[T]]) -> T:
    """Retry a request until it succeeds, because the cluster may still be starting."""
    while True:
        try:
            return await request()
        except CurveError:
            await asyncio.sleep(0.3)


class Writer(ClientMachine):
    """A client that writes to each chunk repeatedly. An unanswered write counts as waiting until the load ends."""

    def __init__(self, world: World, name: str, path: str, fault: Callable[[], None], seconds: float) -> None:
        super().__init__(world, name)
        self._path = path
        self._fault = fault
        self._seconds = seconds
        self.longest: list[float] | None = None
        """The longest wait in seconds for each chunk, then for new segments. None until the load has ended."""

    async def work(self, cluster: Cluster) -> None:
        mds = cluster.mds
        loop = asyncio.get_running_loop()
        await asyncio.sleep(1)
        pool = pb.CreatePoolRequest(name="default", replicas=3, copysets=COPYSETS, zones=3)
        await retry_until_ready(lambda: mds.topology.CreatePool(pool, timeout=10))
        volume = pb.CreateVolumeRequest(path=self._path, size=64 * GiB)
        await retry_until_ready(lambda: mds.namespace.CreateVolume(volume, timeout=5))
        device = await BlockVolume.open(cluster, path=self._path, timeout=None)
        for chunk in range(CHUNKS):
            await device.write(chunk * CHUNK_SIZE, b"first..." * 512)
        await asyncio.sleep(5)
        self._fault()
        longest = [0.0] * (CHUNKS + 1)
        begun = [0.0] * (CHUNKS + 1)
        end = loop.time() + self._seconds

        async def write(writer: int, offsets: Iterable[int], pause: float) -> None:
            for offset in offsets:
                begun[writer] = loop.time()
                await device.write(offset, b"y" * 4096)
                longest[writer] = max(longest[writer], loop.time() - begun[writer])
                begun[writer] = end
                await asyncio.sleep(pause)

        tasks = [loop.create_task(write(n, itertools.repeat(n * CHUNK_SIZE), PAUSE)) for n in range(CHUNKS)]
        tasks.append(loop.create_task(write(CHUNKS, range(GiB, 64 * GiB, GiB), GROWS_EVERY)))
        await asyncio.wait(tasks, timeout=self._seconds)
        for task in tasks:
            task.cancel()
        self.longest = [max(past, end - since) for past, since in zip(longest, begun, strict=True)]


def longest_wait(
    what: str, fault: Callable[[World], None], *, seconds: float = 20.0, writers: int = 1, seed: int = 5
) -> float:
    """Inject a persistent fault, then print and return the longest write latency in the next `seconds`."""
    waits = write_waits(fault, seconds=seconds, writers=writers, seed=seed)
    print(f"{what}: the longest write took {max(waits)} s; per chunk: {waits}")
    return max(waits)


def write_waits(
    fault: Callable[[World], None], *, seconds: float, writers: int = 1, seed: int = 5, servers: int = 3
) -> list[float]:
    """Return the longest wait in seconds after `fault` for each writer's chunks and for its writes to new segments."""
    world = World(seed)
    world.chunkservers += [StorageMachine(world, number) for number in range(1, servers + 1)]
    left = [fault]

    def strike() -> None:
        # The first writer that is ready injects the fault.
        while left:
            left.pop()(world)

    programs = [Writer(world, f"program{n or ''}", f"/volume{n}", strike, seconds) for n in range(writers)]
    with simulated(world):
        try:
            for process in [*world.processes(), *(program.process for program in programs)]:
                process.start()
            while any(program.longest is None for program in programs):
                world.step()
        finally:
            world.dispose([program.process for program in programs])
    return [round(wait, 1) for program in programs for wait in program.longest or []]
