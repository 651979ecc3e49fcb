"""Erase two of three disks of real processes, and follow the advice of `curve doctor`."""

import asyncio
import json
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.playground import Playground
from curve_storage.playground.processes import kill
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import GiB
from tests.integration.playground.test_disk_processes import list_disks, processes_of, start, wait_for_disks

pytestmark = [pytest.mark.etcd, pytest.mark.slow, pytest.mark.timeout(400)]

DATA = b"precious" * 512


@pytest.fixture
async def own(tmp_path: Path) -> AsyncIterator[Playground]:
    made = Playground(tmp_path / "playground", environment={"CURVE_COPYSETS_PER_CHUNKSERVER": "3"})
    yield made
    await made.down(delete=True)


async def test_two_erased_disks_are_rescued_by_name(own: Playground) -> None:
    config = own.directory / "client.yaml"

    async def curve(*arguments: str, answer: str = "") -> subprocess.CompletedProcess[str]:
        command = [str(Path(sys.executable).with_name("curve")), *arguments, "--config", str(config)]
        return await asyncio.to_thread(subprocess.run, command, input=answer, capture_output=True, text=True)

    await start(own, processes=2)
    async with AsyncExitStack() as stack:
        cluster = Cluster(load_client_config(config))
        stack.push_async_callback(cluster.close)
        await cluster.mds.namespace.CreateVolume(pb.CreateVolumeRequest(path="/data", size=GiB), timeout=30)
        volume = await BlockVolume.open(cluster, path="/data")
        await volume.write(0, DATA)
        await volume.close()
        old = {each.id for each in await list_disks(cluster) if each.server != "server1"}

        for number in (2, 3):
            await asyncio.to_thread(kill, processes_of(own, f"chunkserver{number}"))
            shutil.rmtree(own.layout().chunkserver_data(number))
        own.start_missing(own.layout())
        await wait_for_disks(cluster, lambda disks: len(disks) == 5 and {e.id for e in disks if e.online} == old)
        advice = (await curve("doctor")).stdout
        assert "curve rescue" in advice and "restart it" not in advice.lower()
        listed = json.loads((await curve("rescue", "--output", "json")).stdout)
        assert {each["id"] for each in listed["candidates"]} == old

        declined = await curve("rescue", "server2", "chunkserver3", answer="n\n")
        assert "/data" in declined.stdout and "may lack its last writes" in declined.stdout
        assert not any(each.lost for each in await list_disks(cluster))
        for _ in range(2):
            assert (await curve("rescue", "server2", "chunkserver3", "--yes")).returncode == 0
        assert {each.id for each in await list_disks(cluster) if each.lost} == old

        # The rescue reports the volume once it has fenced its clients, which would include this one.
        async with asyncio.timeout(120):
            while "/data may LACK the last writes" not in (await curve("status")).stdout:
                await asyncio.sleep(0.3)
        volume = await BlockVolume.open(cluster, path="/data", timeout=60)
        assert bytes(await volume.read(0, len(DATA))) == DATA
        await volume.close()
        accepted = await curve("rescue", "--accept")
        assert "1 volume(s)" in accepted.stdout
        assert "curve metadata backup" in " ".join((accepted.stdout + accepted.stderr).split())
        assert (await curve("status", "--wait", "120")).stdout.startswith("healthy")
