"""Test the real object servers in the simulated cluster: persistent faults, random faults and an index rebuild."""

import asyncio
import random
from functools import partial

import pytest

from curve_storage.errors import NotFound
from curve_storage.fs.objectserver import growth, maintenance
from curve_storage.fs.objectserver.volume_backend import repair
from curve_storage.fs.objectserver.volume_backend.layout import Layout
from curve_storage.objectstore.objectserver_client import ObjectServerClient
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import BLOCK_SIZE, GiB
from tests.simulation.fs import simulation
from tests.simulation.fs.object_servers import CHUNKSERVERS, MDS_MEMBERS, SERVERS, Scenario, retry, run
from tests.simulation.scenarios import test_direct_reads, test_direct_writes

MAX_WAIT = 15.0
CUTS = {
    "storage": CHUNKSERVERS + MDS_MEMBERS,
    "chunkservers": CHUNKSERVERS,
    "one chunkserver": CHUNKSERVERS[:1],
    "mds": MDS_MEMBERS,
    "client": ("program",),
    "standby": SERVERS,
}
OTHER_FAULTS = ("clock ahead", "clock behind", "standby's clock", "killed", "replies lost", "hanging disk")


async def lasting_fault(fault: str, scenario: Scenario) -> None:
    (first, epoch), world, machines = scenario.attachment(), scenario.world, scenario.pair.machines
    if fault in CUTS:
        scenario.cut([first], set(CUTS[fault]) - {first})
    elif fault.startswith("clock"):
        machines[first].wall_offset += 7200 if fault == "clock ahead" else -3e7
    elif fault == "replies lost":
        world.network.set_cut({(first, "program")})
    elif fault == "hanging disk":
        world.chunkservers[0].process.hang(True)
    else:
        if fault == "standby's clock":
            machines[next(name for name in SERVERS if name != first)].wall_offset += 7200
        world.scheduler.later(0, lambda: world.kill(machines[first], power=True, silent=60))
    await asyncio.sleep(0.1)
    waited = await scenario.longest_wait(3)
    assert waited <= MAX_WAIT, f"a put waited {waited:.1f} s"
    if fault == "storage":
        former = scenario.pair.servers[first].failover
        assert former is not None and former.readiness_problem()
        assert scenario.pair.is_monitoring(first)
    if fault in ("storage", "chunkservers", "killed", "standby's clock"):
        assert scenario.attachment()[0] != first, "the volume has not moved"
    elif fault not in ("one chunkserver", "hanging disk"):
        assert scenario.attachment() == (first, epoch), "the volume has moved"


@pytest.mark.slow
@pytest.mark.parametrize("fault", [*CUTS, *OTHER_FAULTS])
def test_puts_continue_during_a_lasting_fault(fault: str) -> None:
    run(partial(lasting_fault, fault))


async def both_cut_off(scenario: Scenario) -> None:
    before = scenario.attachment()
    scenario.cut(SERVERS, CHUNKSERVERS)
    put = asyncio.get_running_loop().create_task(scenario.longest_wait(1))
    await asyncio.sleep(30)
    assert scenario.attachment() == before, "the volume has moved"
    for name, server in scenario.pair.servers.items():
        assert server.failover is not None and scenario.pair.is_monitoring(name)
        assert server.failover.readiness_problem() is not None, name
    scenario.cut([], [])
    await put


def test_the_volume_stays_when_both_servers_are_cut_off() -> None:
    run(both_cut_off)


async def grows_while_the_pool_has_space(scenario: Scenario) -> None:
    mds = scenario.cluster.mds
    attachment = scenario.attachment()

    async def sizes() -> tuple[int, int]:
        """Continue to write for a while, and return the store's capacity and limit in GiB."""
        await scenario.longest_wait(3)
        space = await retry(scenario.store.space)
        return round(space.total / GiB), round(space.limit / GiB)

    assert await sizes() == (1, 3)
    (pool,) = (await mds.topology.ListPools(pb.Empty())).pools
    await mds.namespace.CreateVolume(pb.CreateVolumeRequest(path="/other", size=pool.largest_volume - GiB))
    assert await sizes() == (1, 2)
    with pytest.MonkeyPatch.context() as patch:
        # Filling the volume would take too long, so any use counts as a shortage.
        patch.setattr(growth, "GROW_BELOW_FREE", 1.0)
        assert await sizes() == (2, 2)
        await mds.namespace.DeleteVolume(pb.DeleteVolumeRequest(volume=pb.VolumeRef(path="/other")))
        await mds.namespace.PurgeTrash(pb.PurgeTrashRequest())
        # From now on, the standby relays the requests.
        scenario.cut([attachment[0]], ["program"])
        assert await sizes() == (3, 3)
    assert scenario.attachment() == attachment, "the volume has moved"


@pytest.mark.slow
def test_volume_grows_online_up_to_its_limit_while_the_pool_has_space() -> None:
    run(grows_while_the_pool_has_space, disk_size=3 * GiB)


async def limit_after_takeover(scenario: Scenario) -> None:
    world = scenario.world
    active = scenario.pair.machines[scenario.attachment()[0]]
    world.scheduler.later(0, lambda: world.kill(active, power=True, silent=60))
    await asyncio.sleep(0.1)
    space = await retry(scenario.store.space)
    assert space.limit > space.total


def test_store_reports_that_it_can_grow_immediately_after_a_takeover() -> None:
    run(limit_after_takeover, disk_size=3 * GiB)


async def mds_outage(scenario: Scenario) -> None:
    """Cut the servers off from the MDS, and advance their clocks past the token's expiry, as in a long outage."""
    scenario.cut(SERVERS, MDS_MEMBERS)
    for process in scenario.pair.machines.values():
        process.wall_offset += 7200
    assert await scenario.longest_wait(5) <= MAX_WAIT
    for name, server in scenario.pair.servers.items():
        assert server.failover is not None and scenario.pair.is_monitoring(name)
        assert server.failover.readiness_problem() is None, name
    # New clients must find the active server through either of the two servers.
    for _ in range(4):
        scenario.store = scenario.connect()
        assert await scenario.longest_wait(1) < 1


def test_puts_continue_during_a_long_outage_of_the_mds() -> None:
    run(mds_outage)


async def damaged_index(scenario: Scenario) -> None:
    deleted = f"{1:016x}/deleted"
    await retry(partial(scenario.store.put, deleted, b"deleted"))
    await retry(partial(scenario.store.delete, [deleted]))
    async with maintenance.open_exclusively(scenario.cluster, "/store") as volume:
        superblock = bytes(await volume.read(0, BLOCK_SIZE))
        await volume.write(0, superblock[:-1] + bytes([superblock[-1] ^ 1]))
        await volume.write(Layout().home(0) * BLOCK_SIZE, bytes(BLOCK_SIZE))
    epoch = scenario.attachment()[1]
    put = asyncio.get_running_loop().create_task(scenario.longest_wait(1))
    await asyncio.sleep(20)
    assert scenario.attachment()[1] <= epoch + 2, "the volume moves back and forth"
    problems = [server.failover.readiness_problem() for server in scenario.pair.servers.values() if server.failover]
    assert sum("rebuild-store" in (problem or "") for problem in problems) == 1
    async with maintenance.open_exclusively(scenario.cluster, "/store") as volume:
        # Shrink the volume, because scanning a whole gibibyte would take too long in the simulation.
        volume.size = (Layout().data(0) + 256) * BLOCK_SIZE
        await repair.rebuild(volume, "/store", epoch=volume.epoch, marks={})
    await put
    assert deleted not in dict(await retry(partial(scenario.store.listing, ""))), "a deleted object is back"


def test_servers_wait_for_a_damaged_index_to_be_rebuilt() -> None:
    run(damaged_index)


async def random_faults(scenario: Scenario) -> None:
    """Put, get and delete from six clients while object servers, chunkservers and the MDS fail at random."""
    world = scenario.world
    live = scenario.objects
    rng = random.Random(world.rng.getrandbits(64))
    end = world.scheduler.time + 30

    async def client(store: ObjectServerClient) -> None:
        while world.scheduler.time < end:
            kind = rng.random()
            if kind < 0.5 or not live:
                name = f"{1:016x}/{rng.getrandbits(64):x}"
                data = rng.randbytes(rng.choice([10, 4096, 9000, 30000]))
                await retry(partial(store.put, name, data))
                live[name] = data
            elif kind < 0.8:
                name = rng.choice(list(live))
                try:
                    found = await retry(partial(store.get, name, 0, 1 << 20))
                except NotFound:
                    found = None
                assert found == live.get(name, found), f"{name} is missing or has other content"
            else:
                del live[name := rng.choice(list(live))]
                await retry(partial(store.delete, [name]))
            await asyncio.sleep(rng.choice([0, 0, 1.0]))

    def fault() -> None:
        if world.scheduler.time >= end:
            return
        process = rng.choice([scenario.pair.holder()] * 5 + world.daemons())
        kind = rng.choice(["kill", "kill", "pause", "cut"])
        seconds = rng.choice([0.5, 3, 16])
        world.note("fault", f"{kind} {process.name} for {seconds} s")
        if kind == "kill":
            world.kill(process, power=True, silent=rng.choice([0, 0, 5]))
            world.scheduler.later(min(seconds, 3), lambda: None if process.alive else process.start())
        elif kind == "pause":
            process.paused_until = max(process.paused_until, world.scheduler.time + seconds)
        else:
            others = (*CHUNKSERVERS, *MDS_MEMBERS, *SERVERS, "program")
            scenario.cut([process.name], [name for name in others if name != process.name and rng.random() < 0.8])
            world.scheduler.later(seconds, lambda: scenario.cut([], []))
        world.scheduler.later(rng.uniform(1, 7), fault)

    world.scheduler.later(1, fault)
    await asyncio.gather(*(client(store) for store in [scenario.store, scenario.connect()] * 3))
    # Wait until the last fault has ended.
    await asyncio.sleep(17)
    async with maintenance.open_exclusively(scenario.cluster, "/store") as volume:
        report = await repair.check(volume, "/store")
    assert not report.index_problems and not report.damaged, report


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_acknowledged_objects_survive_random_faults(seed: int) -> None:
    run(random_faults, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_mounts_keep_their_data_on_real_object_servers(seed: int) -> None:
    life = simulation.run(seed, focus=simulation.OBJECT_SERVERS)
    assert life.world.counts["objects on object servers"] and life.world.counts["objects with tickets"]
    assert life.world.counts["objects written directly"]


async def crashes_after_puts(scenario: Scenario) -> None:
    """Cut the active server's power immediately after it has acknowledged a put, three times."""
    world = scenario.world
    for number in range(3):
        name = f"{1:016x}/crash{number}"
        process = scenario.pair.holder()
        await retry(partial(scenario.store.put, name, b"data"))
        scenario.objects[name] = b"data"
        world.scheduler.later(0, partial(world.kill, process, power=True))
        world.scheduler.later(1, process.start)
        await asyncio.sleep(2)
        await scenario.longest_wait(1)


def test_acknowledged_puts_survive_an_immediate_crash() -> None:
    run(crashes_after_puts)


def check(focus: str) -> None:
    """Run the scenario that must detect a mutation with this focus."""
    scenarios = {"both cut off": both_cut_off, "damaged index": damaged_index, "crashes": crashes_after_puts}
    scenarios |= test_direct_reads.SCENARIOS | test_direct_writes.SCENARIOS
    run(scenarios.get(focus) or partial(lasting_fault, focus))
