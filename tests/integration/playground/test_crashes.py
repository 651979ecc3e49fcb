"""Repeatedly kill all processes at random moments, and check that no acknowledged write is lost."""

import asyncio
import os
import random
import time
import uuid

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.processes import kill
from curve_storage.proto import mds_pb2
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from tests.integration.playground.checker import Checker

ROUNDS = int(os.environ.get("CURVE_TEST_ROUNDS", "10"))
UP_TIMEOUT = 180.0
LARGE_BLOCKS = 64


@pytest.mark.etcd
@pytest.mark.timeout(120 * max(ROUNDS, 10))
@pytest.mark.parametrize("rounds", [3, pytest.param(ROUNDS, marks=pytest.mark.slow)])
async def test_acknowledged_writes_survive_sigkill_of_all_processes(playground: Playground, rounds: int) -> None:
    seed = int(os.environ.get("CURVE_TEST_SEED", str(random.randrange(2**32))))
    print(f"seed {seed}")
    rng = random.Random(seed)
    per_chunk = CHUNK_SIZE // BLOCK_SIZE
    # Eight areas across both segments, one of which crosses a chunk boundary.
    areas = [(n * per_chunk + 100, 256) for n in (0, 1, 2, 7, 20, 40, 70)] + [(65 * per_chunk - 128, 256)]
    checker = Checker(areas, seed)
    config = load_client_config(playground.directory / "client.yaml")
    cluster = Cluster(config)
    # The tests share the playground, and creating a volume again returns the existing one with its data.
    path = f"/crash-{uuid.uuid4().hex}"
    await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=path, size=2 * GiB), timeout=30)
    volume = await BlockVolume.open(cluster, path=path)
    for crash in range(rounds):
        checker.start(volume)
        await checker.progress(50, 60)
        await asyncio.sleep(rng.uniform(0.3, 3.0))
        # One large write to unwritten space is acknowledged just before the crash, and another is under way.
        unwritten = 80 * per_chunk + crash * 2 * LARGE_BLOCKS
        await checker.write_unwritten(volume, unwritten, LARGE_BLOCKS)
        large = asyncio.ensure_future(checker.write_unwritten(volume, unwritten + LARGE_BLOCKS, LARGE_BLOCKS))
        await asyncio.sleep(rng.uniform(0.0, 0.01))
        killed = playground.processes()
        kill(killed)
        started = time.monotonic()
        keep_client = rng.random() < 0.5
        if not keep_client:
            # The client crashes too, so its in-flight writes may or may not have been applied.
            large.cancel()
            await checker.abandon()
            await asyncio.gather(large, return_exceptions=True)
            await volume.close()
            await cluster.close()
        await playground.up(PlaygroundOptions(), timeout=UP_TIMEOUT)
        up = time.monotonic() - started
        if keep_client:
            await checker.progress(50, 120)
            await checker.stop(120)
            await asyncio.wait_for(large, 120)
        else:
            cluster = Cluster(config)
            volume = await BlockVolume.open(cluster, path=path)
        async with asyncio.timeout(120):
            compared = await checker.verify(volume)
        print(
            f"round {crash + 1}: {len(killed)} processes killed, client {'kept' if keep_client else 'killed'}, "
            f"up again in {up:.1f} s, {compared} blocks as they should be"
        )
    await volume.close()
    await cluster.close()
