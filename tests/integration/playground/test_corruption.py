"""Flip bits in every kind of chunkserver file under a verified workload, and test that the cluster repairs itself."""

import asyncio
import random
import signal
import time

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.errors import CurveError
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.processes import is_alive, send
from curve_storage.proto import mds_pb2
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from tests.integration.playground.checker import Checker
from tests.integration.playground.corruption import CorruptionInjector, Flip
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(900), pytest.mark.slow]

DISK_SIZE = 2 * GiB
VICTIM = "chunkserver2"
STALL_TIMEOUT = 90.0
# Seconds for which the cluster must stay healthy. Heartbeats are sent every second.
STEADY = 3.5
MET_AT_START = ("log", "hard", "checkpoint meta", "identity", "incarnation")
PER_CHUNK = CHUNK_SIZE // BLOCK_SIZE
AREAS = [(n * PER_CHUNK + 50, 64) for n in range(0, 60, 5)]


async def end(playground: Playground, name: str, number: signal.Signals) -> None:
    known = playground.identity(name)
    assert known is not None and send(known, number)
    async with asyncio.timeout(30):
        while is_alive(known):
            await asyncio.sleep(0.05)


async def restart(playground: Playground, cluster: Cluster, name: str) -> float:
    """Restart the process and wait until the cluster stays healthy. Return the seconds until it became healthy."""
    log = playground.layout().logs / f"{name}.log"
    served = log.read_text(errors="replace").count("started and is serving")
    started = time.monotonic()
    await playground.up(PlaygroundOptions(), timeout=150)
    since = 0.0
    last = "it does not serve"
    while time.monotonic() < started + 150:
        await asyncio.sleep(0.2)
        if log.read_text(errors="replace").count("started and is serving") <= served:
            continue
        try:
            status = await cluster.mds.admin.GetStatus(mds_pb2.Empty(), timeout=3)
            healthy, last = status.health == "healthy", "; ".join(reason.message for reason in status.reasons)
        except CurveError as error:
            healthy, last = False, str(error)
        since = (since or time.monotonic()) if healthy else 0.0
        if since and time.monotonic() - since > STEADY:
            return since - started
    raise WaitTimeout(f"not healthy again: {last}")


def named(told: str, found: Flip) -> bool:
    """Return whether the log output names the corrupted file, or the replica in the case of a checkpoint."""
    return (found.path.parent.name if found.kind == "checkpoint meta" else found.path.name) in told


async def checkpointed(rot: CorruptionInjector) -> None:
    async with asyncio.timeout(150):
        while not rot.checkpointed():
            await asyncio.sleep(0.5)


async def test_bit_flips_in_every_chunkserver_structure_are_repaired(playground: Playground) -> None:
    seed = random.randrange(1 << 30)
    print("seed", seed)
    rng = random.Random(seed)
    rot = CorruptionInjector(playground.layout().chunkserver_data(2), rng)
    log = playground.layout().logs / f"{VICTIM}.log"
    cluster = Cluster(load_client_config(playground.directory / "client.yaml"))
    try:
        await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path="/rot", size=GiB), timeout=30)
        volume = await BlockVolume.open(cluster, path="/rot")
        checker = Checker(AREAS, seed=seed)
        checker.start(volume)
        try:
            await checker.progress(300, STALL_TIMEOUT)
            for number, flips in enumerate(rot.stopped()):
                if flips[0] == rot.chunk_header:
                    await checkpointed(rot)
                await end(playground, VICTIM, signal.SIGKILL if number == 0 else signal.SIGTERM)
                await checker.stop(STALL_TIMEOUT)
                rot.look()
                done = [one() for one in flips]
                before = log.stat().st_size
                seconds = await restart(playground, cluster, VICTIM)
                told = log.read_bytes()[before:].decode(errors="replace")
                for one in done:
                    print(f"{one.kind}: {one.path.relative_to(rot.data)} offset {one.offset}")
                    if one.kind.startswith(MET_AT_START):
                        assert named(told, one), f"{one} is not named in the log:\n{told}"
                print(f"healthy after {seconds:.1f} s", flush=True)
                checker.start(volume)
                await checker.progress(200, STALL_TIMEOUT)
            # The replica may just have been rebuilt, so wait for a new checkpoint.
            await checkpointed(rot)
            rot.look()
            for one_more in rot.running():
                found = one_more()
                print(f"{found.kind}, while running: {found.path.relative_to(rot.data)} offset {found.offset}")
            await checker.progress(200, STALL_TIMEOUT)
            await checker.stop(STALL_TIMEOUT)
            await end(playground, VICTIM, signal.SIGKILL)
            seconds = await restart(playground, cluster, VICTIM)
            print(f"restarted on what rotted while it ran: healthy after {seconds:.1f} s")
            checker.start(volume)
            await checker.progress(100, STALL_TIMEOUT)
            await checker.stop(STALL_TIMEOUT)
            # With another chunkserver down, every quorum needs the repaired replica, so its data must be correct.
            await end(playground, "chunkserver1", signal.SIGKILL)
            await checker.verify(volume)
            await restart(playground, cluster, "chunkserver1")
        finally:
            await checker.abandon()
            await volume.close()
    finally:
        await cluster.close()
