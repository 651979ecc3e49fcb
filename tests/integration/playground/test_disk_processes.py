"""Serve each disk with several real processes, and crash, drain and replace them under a verified workload."""

import asyncio
import os
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from curve_storage.client.cluster import Cluster
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.processes import ProcessIdentity, command_line, is_alive, send, terminate
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import CHUNK_SIZE, GiB, MiB
from tests.integration.playground.test_faults import STALL_TIMEOUT, UP_TIMEOUT, healthy, loaded

pytestmark = [pytest.mark.etcd, pytest.mark.slow, pytest.mark.timeout(400)]

DISK_SIZE = 4 * GiB


@pytest.fixture
async def own(tmp_path: Path) -> AsyncIterator[Playground]:
    """A playground that the test starts."""
    # The pool has few copysets, and each gets some of the data.
    settings = {"CURVE_COPYSETS_PER_CHUNKSERVER": "3", "CURVE_COPYSETS_PER_SEGMENT": "3"}
    made = Playground(tmp_path / "playground", environment=settings)
    yield made
    await made.down(delete=True)


async def start(playground: Playground, *, processes: int, disks: int = 3) -> None:
    options = PlaygroundOptions(
        chunkservers=disks,
        processes_per_disk=processes,
        disk_size=DISK_SIZE,
        log_size=64 * MiB,
        sparse=True,
        volumehost=False,
    )
    await playground.up(options, timeout=UP_TIMEOUT)


def processes_of(playground: Playground, name: str) -> list[ProcessIdentity]:
    """Return the supervisor of a chunkserver, followed by the processes that it has forked."""
    supervisor = playground.identity(name)
    assert supervisor is not None
    others = (each for each in playground.processes() if each != supervisor)
    return [supervisor, *(each for each in others if command_line(each.pid) == command_line(supervisor.pid))]


async def list_disks(cluster: Cluster) -> list[pb.ChunkServer]:
    return list((await cluster.mds.topology.ListChunkServers(pb.ListChunkServersRequest(), timeout=10)).chunkservers)


async def wait_for_disks(cluster: Cluster, is_expected: Callable[[list[pb.ChunkServer]], bool]) -> None:
    async with asyncio.timeout(200):
        while not is_expected(await list_disks(cluster)):
            await asyncio.sleep(0.3)


async def wait_for_exit(processes: list[ProcessIdentity]) -> None:
    async with asyncio.timeout(20):
        while any(map(is_alive, processes)):
            await asyncio.sleep(0.05)


async def get(playground: Playground, name: str, path: str) -> tuple[int, str]:
    url = f"http://{playground.layout().address(f'{name}.http')}{path}"
    async with aiohttp.ClientSession() as session, session.get(url) as response:
        return response.status, await response.text()


async def test_disk_is_one_for_the_administrator_and_restarts_as_one(own: Playground) -> None:
    await start(own, processes=2)
    async with loaded(own, "/crashes") as (cluster, _volume, checker):
        disks = await list_disks(cluster)
        assert [len(each.process_ids) for each in disks] == [2, 2, 2]
        assert all(0.8 * DISK_SIZE < each.capacity <= DISK_SIZE for each in disks)
        assert (await cluster.mds.admin.GetStatus(pb.Empty(), timeout=10)).chunkservers == 3
        for copyset in (await cluster.mds.topology.ListCopysets(pb.ListCopysetsRequest(), timeout=10)).copysets:
            assert sorted(each.chunkserver_id for each in copyset.members) == [each.id for each in disks]

        assert await get(own, "chunkserver1", "/readyz") == (200, "ok\n")
        _, text = await get(own, "chunkserver1", "/metrics")
        samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
        (disk,) = [each for each in disks if each.server == "server1"]
        assert [(s.labels["disk"], s.value) for s in samples if s.name == "curve_replica_server_info"] == [
            (str(disk.id), 1)
        ]
        assert [s.value for s in samples if s.name == "curve_raft_groups"] == [disk.copysets]

        hung = processes_of(own, "chunkserver1")[-1]
        send(hung, signal.SIGSTOP)
        status, reason = await get(own, "chunkserver1", "/healthz")
        send(hung, signal.SIGCONT)
        assert status == 503
        assert "does not answer" in reason

        for name, victim, how in (
            ("chunkserver1", 1, signal.SIGKILL),
            ("chunkserver2", 0, signal.SIGKILL),
            ("chunkserver3", 0, signal.SIGTERM),
        ):
            processes = processes_of(own, name)
            assert len(processes) == 3
            send(processes[victim], how)
            await wait_for_exit(processes)
            await checker.progress(100, STALL_TIMEOUT)
            await own.up(PlaygroundOptions(), timeout=UP_TIMEOUT)
            await healthy(cluster)
        assert own.layout().logs.joinpath("chunkserver3.log").read_text().count("the server has stopped") == 2

        everything = [each for number in (1, 2, 3) for each in processes_of(own, f"chunkserver{number}")]
        for each in everything:
            send(each, signal.SIGKILL)
        await wait_for_exit(everything)
        await own.up(PlaygroundOptions(), timeout=UP_TIMEOUT)
        assert [each.process_ids for each in await list_disks(cluster)] == [each.process_ids for each in disks]


async def test_replaced_disk_is_rebuilt_and_retired_as_one(own: Playground) -> None:
    await start(own, processes=2)
    async with loaded(own, "/replaced") as (cluster, _volume, _checker):
        (old,) = [each for each in await list_disks(cluster) if each.server == "server1"]
        await asyncio.to_thread(terminate, processes_of(own, "chunkserver1"))
        shutil.rmtree(own.layout().chunkserver_data(1))
        own.start_missing(own.layout())
        await wait_for_disks(cluster, lambda disks: [len(each.process_ids) for each in disks] == [2] * 4)
        drain = pb.SetChunkServerStateRequest(chunkserver_id=old.id, admin=pb.ADMIN_STATE_PENDING)
        await cluster.mds.topology.SetChunkServerState(drain, timeout=10)
        await wait_for_disks(
            cluster, lambda disks: [each.id for each in disks if each.admin == pb.ADMIN_STATE_RETIRED] == [old.id]
        )
        await healthy(cluster)
        assert (await cluster.mds.admin.GetStatus(pb.Empty(), timeout=10)).chunkservers == 3


async def test_erased_process_leaves_the_others_running_until_the_disk_is_erased(own: Playground) -> None:
    await start(own, processes=2)
    layout = own.layout()
    async with loaded(own, "/erased") as (cluster, _volume, _checker):
        (old,) = [each for each in await list_disks(cluster) if each.server == "server1"]
        await asyncio.to_thread(terminate, processes_of(own, "chunkserver1"))
        shutil.rmtree(layout.chunkserver_data(1) / "process-2")
        log = layout.logs / "chunkserver1.log"
        log.write_text("")
        own.start_missing(layout)
        async with asyncio.timeout(40):
            while log.read_text().count("erase its whole disk") < 2 or "is serving its replicas" not in log.read_text():
                await asyncio.sleep(0.3)
        assert (await get(own, "chunkserver1", "/healthz"))[0] == 200
        assert (await get(own, "chunkserver1", "/readyz"))[0] == 503
        assert old.process_ids in [each.process_ids for each in await list_disks(cluster)]

        await asyncio.to_thread(terminate, processes_of(own, "chunkserver1"))
        shutil.rmtree(layout.chunkserver_data(1))
        own.start_missing(layout)
        await wait_for_disks(cluster, lambda disks: [len(each.process_ids) for each in disks] == [2] * 4)
        drain = pb.SetChunkServerStateRequest(chunkserver_id=old.id, admin=pb.ADMIN_STATE_PENDING)
        await cluster.mds.topology.SetChunkServerState(drain, timeout=10)
        await wait_for_disks(cluster, lambda disks: any(each.admin == pb.ADMIN_STATE_RETIRED for each in disks))
        await healthy(cluster)


async def test_volume_in_one_process_can_use_more_than_an_equal_share(own: Playground) -> None:
    own.environment["CURVE_COPYSETS_PER_SEGMENT"] = "1"
    # One segment is in one process of each disk, and is larger than half of the disk.
    options = PlaygroundOptions(
        processes_per_disk=2, disk_size=GiB * 3 // 2, log_size=64 * MiB, sparse=True, volumehost=False
    )
    await own.up(options, timeout=UP_TIMEOUT)
    async with loaded(own, "/large") as (_cluster, volume, _checker), asyncio.timeout(90):
        for offset in range(CHUNK_SIZE - 4096, GiB, CHUNK_SIZE):
            await volume.write(offset, b"x" * 4096)


async def test_processes_can_be_added_to_a_disk_with_data_but_not_removed(own: Playground) -> None:
    await start(own, processes=1)
    layout = own.layout()
    async with loaded(own, "/increased") as (cluster, _volume, _checker):
        (before,) = [each for each in await list_disks(cluster) if each.server == "server1"]
        await asyncio.to_thread(terminate, processes_of(own, "chunkserver1"))
        own.environment["CURVE_PROCESSES"] = "2"
        # Each process chooses a free port, because the playground has reserved only one.
        own.environment |= {"CURVE_LISTEN": "127.0.0.1:0", "CURVE_ADVERTISE": "''"}
        own.start_missing(layout)
        second = layout.chunkserver_data(1) / "process-2"
        async with asyncio.timeout(90):
            while not list(second.glob("copysets/*/chunk_*")):
                await asyncio.sleep(0.3)
        await healthy(cluster)
        (after,) = [each for each in await list_disks(cluster) if each.server == "server1"]
        assert (after.id, len(after.process_ids)) == (before.id, 2)
        assert before.capacity - 2 * CHUNK_SIZE <= after.capacity <= before.capacity + 2 * CHUNK_SIZE
        files = [each for each in layout.chunkserver_data(1).rglob("*") if each.parent.parent.name == "pool"]
        assert len(files) <= DISK_SIZE // CHUNK_SIZE

    refused = subprocess.run(layout.programs()["chunkserver1"].argv, capture_output=True, text=True, timeout=60)
    assert refused.returncode == os.EX_CONFIG
    assert "cannot reduce `processes` to 1" in refused.stderr
