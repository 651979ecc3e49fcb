"""Kill or pause individual processes under a verified workload, and print the longest I/O stall."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.errors import CurveError
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.processes import send
from curve_storage.proto import mds_pb2
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from testkit.playground.cluster import find_chunkserver
from tests.integration.playground.checker import Checker

pytestmark = [pytest.mark.etcd, pytest.mark.slow, pytest.mark.timeout(400)]

UP_TIMEOUT = 180.0
# Far above the latency target, because this is not a benchmark and the machine may be busy.
STALL_TIMEOUT = 60.0
PER_CHUNK = CHUNK_SIZE // BLOCK_SIZE
AREAS = [(n * PER_CHUNK + 50, 128) for n in range(0, 60, 4)]


@asynccontextmanager
async def loaded(playground: Playground, path: str) -> AsyncIterator[tuple[Cluster, BlockVolume, Checker]]:
    """Create a volume and run a workload on it. Verify all of its data on exit."""
    cluster = Cluster(load_client_config(playground.directory / "client.yaml"))
    try:
        await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=path, size=GiB), timeout=30)
        volume = await BlockVolume.open(cluster, path=path)
        checker = Checker(AREAS, seed=7)
        checker.start(volume)
        try:
            await checker.progress(300, STALL_TIMEOUT)
            checker.stalls.gap = checker.stalls.slowest = 0.0
            yield cluster, volume, checker
            await checker.progress(300, STALL_TIMEOUT)
            await checker.stop(STALL_TIMEOUT)
            await checker.verify(volume)
        finally:
            await checker.abandon()
            await volume.close()
        await cluster.mds.namespace.DeleteVolume(
            mds_pb2.DeleteVolumeRequest(volume=mds_pb2.VolumeRef(path=path), force=True), timeout=30
        )
    finally:
        await cluster.close()


async def healthy(cluster: Cluster) -> None:
    async with asyncio.timeout(120):
        while True:
            try:
                if (await cluster.mds.admin.GetStatus(mds_pb2.Empty(), timeout=3)).health == "healthy":
                    return
            except CurveError:
                pass
            await asyncio.sleep(0.2)


async def busiest_chunkserver(cluster: Cluster, playground: Playground) -> str:
    """The playground's name of the chunkserver that leads the most copysets."""
    reply = await cluster.mds.topology.ListChunkServers(mds_pb2.ListChunkServersRequest(), timeout=10)
    limit = max(reply.chunkservers, key=lambda c: c.leaders)
    assert limit.leaders > 0
    return find_chunkserver(playground, limit.server)


async def test_io_continues_after_leader_chunkserver_is_killed(playground: Playground) -> None:
    async with loaded(playground, "/kill-leader") as (cluster, _volume, checker):
        victim = await busiest_chunkserver(cluster, playground)
        known = playground.identity(victim)
        assert known is not None and send(known, signal.SIGKILL)
        await checker.progress(300, STALL_TIMEOUT)
        print(f"kill -9 of {victim}: longest stall {checker.stalls.gap:.2f} s, slowest {checker.stalls.slowest:.2f} s")
        await playground.up(PlaygroundOptions(), timeout=UP_TIMEOUT)
        await healthy(cluster)


async def test_io_continues_while_leader_chunkserver_is_paused(playground: Playground) -> None:
    async with loaded(playground, "/stop-leader") as (cluster, volume, checker):
        victim = await busiest_chunkserver(cluster, playground)
        known = playground.identity(victim)
        assert known is not None and send(known, signal.SIGSTOP)
        try:
            await asyncio.sleep(10)
            print(f"10 s SIGSTOP of {victim}: longest stall {checker.stalls.gap:.2f} s, now {volume.stall_reason()}")
            await checker.progress(100, STALL_TIMEOUT)
        finally:
            os.kill(known.pid, signal.SIGCONT)
        await checker.progress(300, STALL_TIMEOUT)
        print(f"all of it: longest stall {checker.stalls.gap:.2f} s, slowest {checker.stalls.slowest:.2f} s")
        await healthy(cluster)


async def test_io_continues_after_mds_leader_is_killed(playground: Playground) -> None:
    async with loaded(playground, "/kill-mds") as (cluster, _volume, checker):
        status = await cluster.mds.admin.GetStatus(mds_pb2.Empty(), timeout=10)
        (leader,) = [each.name for each in status.mds if each.leader]
        known = playground.identity(leader)
        assert known is not None and send(known, signal.SIGKILL)
        # I/O to segments that the client already knows does not need the MDS.
        await checker.progress(500, STALL_TIMEOUT)
        print(f"kill -9 of the leading MDS {leader}: longest stall of known segments {checker.stalls.gap:.2f} s")
        # Requests to the MDS succeed again after the election.
        async with asyncio.timeout(STALL_TIMEOUT):
            await cluster.mds.namespace.GetVolume(
                mds_pb2.GetVolumeRequest(volume=mds_pb2.VolumeRef(path="/kill-mds")), timeout=STALL_TIMEOUT
            )
        await playground.up(PlaygroundOptions(), timeout=UP_TIMEOUT)
        await healthy(cluster)


async def test_io_to_allocated_segments_continues_without_mds_and_etcd(playground: Playground) -> None:
    async with loaded(playground, "/no-mds") as (cluster, volume, checker):
        for name in ("etcd", "mds1", "mds2", "mds3"):
            known = playground.identity(name)
            assert known is not None and send(known, signal.SIGKILL)
        await checker.progress(1000, STALL_TIMEOUT)
        print(f"without MDS and etcd: longest stall of known segments {checker.stalls.gap:.2f} s")
        assert volume.stall_reason() is None
        await playground.up(PlaygroundOptions(), timeout=UP_TIMEOUT)
        await healthy(cluster)
