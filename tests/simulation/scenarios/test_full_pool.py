"""Test 64 writers that fill a thin-provisioned pool.

Each write is acknowledged, or waits with the reason shown in the cluster's status. All resume when a volume is deleted.
"""

import asyncio

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import CHUNK_SIZE, GiB
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import ClientMachine, StorageMachine, World
from tests.simulation.runtime.patches import simulated

WRITERS = 64
OLD = 20
"""The number of chunks of the volume that is deleted. Each disk has space for 40."""
CHUNKS = 32
TIMEOUT = 600.0


def content(writer: int) -> bytes:
    return b"writer%02d" % writer * 512


def place(writer: int) -> int:
    """Return the offset at which a writer writes. Each chunk has two writers."""
    return (writer % CHUNKS) * CHUNK_SIZE + (writer // CHUNKS) * 8192


class Program(ClientMachine):
    def __init__(self, world: World) -> None:
        super().__init__(world, "program")
        self.acknowledged_before = 0
        self.reasons: list[str] = []
        self.finished = False

    async def work(self, cluster: Cluster) -> None:
        mds = cluster.mds
        pool = pb.CreatePoolRequest(name="default", replicas=3, copysets=1, zones=3)
        await retry_until_ready(lambda: mds.topology.CreatePool(pool, timeout=10))
        for path in ("/old", "/new"):
            await retry_until_ready(
                lambda path=path: mds.namespace.CreateVolume(pb.CreateVolumeRequest(path=path, size=GiB), timeout=5)
            )
        old = await BlockVolume.open(cluster, path="/old", timeout=20.0)
        for chunk in range(OLD):
            await old.write(chunk * CHUNK_SIZE, b"x" * 4096)
        await old.close()
        new = await BlockVolume.open(cluster, path="/new", timeout=None)
        writers = [asyncio.create_task(new.write(place(number), content(number))) for number in range(WRITERS)]
        await asyncio.sleep(30)
        done = [number for number, writer in enumerate(writers) if writer.done()]
        self.acknowledged_before = len(done)
        status = await retry_until_ready(lambda: mds.admin.GetStatus(pb.Empty(), timeout=5))
        self.reasons = [reason.message for reason in status.reasons]
        for number in done:
            assert bytes(await new.read(place(number), 4096)) == content(number), f"acknowledged data differ: {number}"
        await retry_until_ready(
            lambda: mds.namespace.DeleteVolume(
                pb.DeleteVolumeRequest(volume=pb.VolumeRef(path="/old"), force=True), timeout=5
            )
        )
        await asyncio.gather(*writers)
        for number in range(WRITERS):
            assert bytes(await new.read(place(number), 4096)) == content(number), f"acknowledged data differ: {number}"
        self.finished = True


@pytest.mark.timeout(300)
def test_writes_to_a_full_pool_wait_with_a_reason_and_resume_when_space_is_freed() -> None:
    world = World(5)
    world.chunkservers += [StorageMachine(world, number) for number in (1, 2, 3)]
    program = Program(world)
    with simulated(world):
        try:
            for process in world.processes():
                process.start()
            program.process.start()
            while not program.finished and world.scheduler.time < TIMEOUT:
                world.step()
        finally:
            world.dispose([program.process])
    assert program.finished, f"writers still wait after {TIMEOUT} s; before the deletion: {program.reasons}"
    assert 0 < program.acknowledged_before < WRITERS, "the pool was to be full for some of them"
    assert any("is full and rejects writes" in reason for reason in program.reasons), program.reasons
