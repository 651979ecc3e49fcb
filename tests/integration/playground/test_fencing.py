"""Test that chunkservers reject late writes from a volume's previous node, based on the attachment epoch."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.errors import Fenced, InUse
from curve_storage.playground import Playground
from curve_storage.proto import mds_pb2
from curve_storage.rpc import holder_messages
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(300)]
OLD, NEW, LATE = (bytes([value]) * BLOCK_SIZE for value in (1, 2, 3))
CHUNKS = 8
TIMEOUT = 60.0


@pytest.fixture
async def cluster(playground: Playground) -> AsyncIterator[Cluster]:
    found = Cluster(load_client_config(playground.directory / "client.yaml"))
    yield found
    await found.close()


async def attach(cluster: Cluster, path: str, node: str, *, force: bool = False) -> int:
    reply = await cluster.mds.namespace.AttachVolume(
        mds_pb2.AttachVolumeRequest(
            volume=mds_pb2.VolumeRef(path=path), holder=holder_messages.for_node(node), force=force
        ),
        timeout=30,
    )
    return reply.epoch


async def everywhere(volume: BlockVolume, data: bytes) -> None:
    """Write one block in each of the first chunks, so that several copysets are involved."""
    await asyncio.gather(*(volume.write(n * CHUNK_SIZE, data) for n in range(CHUNKS)))


async def held(volume: BlockVolume) -> set[bytes]:
    return {bytes(await volume.read(n * CHUNK_SIZE, BLOCK_SIZE)) for n in range(CHUNKS)}


async def test_late_writes_of_the_old_node_are_refused(cluster: Cluster) -> None:
    path = "/moved"
    await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=path, size=GiB), timeout=30)
    first = await attach(cluster, path, "node-a")
    assert await attach(cluster, path, "node-a") == first
    with pytest.raises(InUse, match="node-a"):
        await attach(cluster, path, "node-b")
    old = await BlockVolume.open(cluster, path=path, epoch=first, timeout=TIMEOUT)
    await everywhere(old, OLD)

    # Control case: without a new epoch, the same late write succeeds.
    await everywhere(old, LATE)
    assert await held(old) == {LATE}
    await everywhere(old, OLD)

    second = await attach(cluster, path, "node-b", force=True)
    assert second > first
    new = await BlockVolume.open(cluster, path=path, epoch=second, timeout=TIMEOUT)
    assert await held(new) == {OLD}

    fenced = asyncio.Event()
    old.on_fenced(fenced.set)
    outcomes = await asyncio.gather(*(old.write(n * CHUNK_SIZE, LATE) for n in range(CHUNKS)), return_exceptions=True)
    assert all(isinstance(outcome, Fenced) for outcome in outcomes), f"late writes were accepted: {outcomes}"
    await asyncio.wait_for(fenced.wait(), 10)
    assert await held(new) == {OLD}

    await everywhere(new, NEW)
    assert await held(new) == {NEW}
    with pytest.raises(Fenced):
        await BlockVolume.open(cluster, path=path, epoch=first, timeout=TIMEOUT)
    await new.close()
    await old.close()
    await cluster.mds.namespace.ReleaseVolume(
        mds_pb2.ReleaseVolumeRequest(volume=mds_pb2.VolumeRef(path=path)), timeout=30
    )


async def test_fenced_node_cannot_write_to_segment_it_has_not_used_before(cluster: Cluster) -> None:
    """The old node knows no segment yet. It may neither allocate one nor write to its successor's."""
    path = "/moved-empty"
    await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=path, size=GiB), timeout=30)
    first = await attach(cluster, path, "node-a")
    old = await BlockVolume.open(cluster, path=path, epoch=first, timeout=TIMEOUT)
    second = await attach(cluster, path, "node-b", force=True)
    new = await BlockVolume.open(cluster, path=path, epoch=second, timeout=TIMEOUT)
    await everywhere(new, NEW)
    with pytest.raises(Fenced):
        await old.write(0, LATE)
    assert await held(new) == {NEW}
    await new.close()
    await old.close()
