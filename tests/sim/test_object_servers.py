"""Two real object servers on a volume of the simulated cluster, each scenario with one lasting fault."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any

import pytest
from cluster_loop import Process
from cluster_patches import simulated
from cluster_world import KEYRING, MDS, ClientMachine, StorageMachine, World
from steady_load import patiently

from curve_storage.client.cluster import Cluster
from curve_storage.errors import Unavailable
from curve_storage.files.requests import SCOPE
from curve_storage.objectserver import daemon, holder
from curve_storage.objectserver.config import ObjectServerConfig, VolumeConfig
from curve_storage.objectserver.daemon import ObjectServer
from curve_storage.objectstore.api import MARK, VOLUME_LABEL
from curve_storage.objectstore.protocol import address_of
from curve_storage.objectstore.remote import RemoteStore
from curve_storage.proto import mds_pb2 as pb
from curve_storage.telemetry import metrics
from curve_storage.units import GiB
from curve_storage.wire.token import Keyring

SERVICE = "objects:6900"
SERVERS, CHUNKSERVERS, MDS_MEMBERS = ("os1", "os2"), ("cs1", "cs2", "cs3"), ("mds1", "mds2")
MAX_WAIT = 15.0


class Scenario(ClientMachine):
    """A client that runs `script` once the store is ready, and the object servers that it uses."""

    def __init__(self, world: World, script: Callable[[Scenario], Awaitable[None]]) -> None:
        super().__init__(world, "program")
        self.script = script
        self.outcome: list[Exception | None] = []
        self.machines = {name: Process(world, name, self._boot_server) for name in SERVERS}
        self.servers: dict[str, ObjectServer] = {}
        self.objects: dict[str, bytes] = {}

    def _boot_server(self, process: Process) -> Coroutine[Any, Any, None]:
        address, volume = f"{process.name}:6900", VolumeConfig(path="/store", mds=list(MDS), service=SERVICE)
        config = ObjectServerConfig(
            volume=volume, listen=address, advertise=address, http=f"{process.name}:6901", keyring=KEYRING
        )
        self.servers[process.name] = ObjectServer(config, lambda client: Cluster(client, clock=process, deadline=5.0))
        return self.servers[process.name].start()

    async def work(self, cluster: Cluster) -> None:
        pool = pb.CreatePoolRequest(name="pool", replicas=3, copysets=2)
        await patiently(lambda: cluster.mds.topology.CreatePool(pool, timeout=10))
        volume = pb.CreateVolumeRequest(path="/store", size=GiB, labels={VOLUME_LABEL: "x"})
        await patiently(lambda: cluster.mds.namespace.CreateVolume(volume, timeout=5))
        for process in self.machines.values():
            self.world.scheduler.later(0, process.start)
        token = Keyring.load(KEYRING).sign(f"{SCOPE}:1", epoch=0, rights="rw", expires=cluster.clock.wall() + 3600)
        self.store = RemoteStore(SERVICE, 1, cluster.channels(lambda: token), lambda: asyncio.sleep(0))
        await retry(self.store.prepare)
        await retry(lambda: self.store.put(MARK, b"mark"))
        await self.longest_wait(1)
        try:
            await self.script(self)
            for name, data in self.objects.items():
                assert await retry(lambda name=name: self.store.get(name, 0, len(data) + 1)) == data  # noqa: B023
        except Exception as error:
            self.outcome.append(error)
        self.outcome.append(None)

    async def longest_wait(self, puts: int) -> float:
        """Puts objects at intervals of five seconds, and returns how long the slowest put took."""
        longest = 0.0
        for _ in range(puts):
            name, began = f"{1:016x}/o{len(self.objects)}", self.world.scheduler.time
            self.objects[name] = self.world.rng.randbytes(9000)
            await retry(lambda name=name: self.store.put(name, self.objects[name]))
            longest = max(longest, self.world.scheduler.time - began)
            await asyncio.sleep(5)
        return longest

    def attachment(self) -> tuple[str, int]:
        """Returns the holder's machine and the volume's epoch."""
        entry = self.world.term().namespace.find("/store", 0)
        return address_of(entry.attached_node).partition(":")[0], entry.epoch

    def cut(self, near: Iterable[str], far: Iterable[str]) -> None:
        self.world.network.set_cut({link for one in near for other in far for link in ((one, other), (other, one))})


async def retry(call: Callable[..., Awaitable[Any]]) -> Any:
    while True:
        try:
            return await call()
        except Unavailable:
            await asyncio.sleep(0.5)


def run(script: Callable[[Scenario], Awaitable[None]]) -> None:
    world = World(5)
    world.chunkservers += [StorageMachine(world, number + 1) for number in range(3)]
    connect = world.network.connect

    def balance(loop: Any, factory: Any, address: str) -> Any:
        return connect(loop, factory, f"{world.rng.choice(SERVERS)}:6900" if address == SERVICE else address)

    world.network.connect = balance  # type: ignore[method-assign]
    scenario = Scenario(world, script)
    with simulated(world), pytest.MonkeyPatch.context() as patch:
        patch.setattr(daemon, "metrics", metrics)  # the simulator's substitute has no gauges
        try:
            for process in [*world.processes(), scenario.process]:
                process.start()
            while not scenario.outcome and world.scheduler.time < 200:
                world.step()
        finally:
            world.dispose([scenario.process, *scenario.machines.values()])
    assert scenario.outcome, "the client still waits"
    if scenario.outcome[0] is not None:
        raise scenario.outcome[0]


def lasting(fault: str) -> Callable[[Scenario], Awaitable[None]]:
    async def script(scenario: Scenario) -> None:
        first, epoch = scenario.attachment()
        cuts = {
            "storage": CHUNKSERVERS + MDS_MEMBERS,
            "chunkservers": CHUNKSERVERS,
            "one chunkserver": CHUNKSERVERS[:1],
            "mds": MDS_MEMBERS,
            "client": ("program",),
        }
        if fault in cuts:
            scenario.cut([first], cuts[fault])
        else:
            scenario.machines[first].wall_offset += 7200 if fault == "clock ahead" else -3e7
        assert await scenario.longest_wait(4) <= MAX_WAIT
        if fault in ("storage", "chunkservers"):
            assert scenario.attachment()[0] != first
        elif fault != "one chunkserver":
            assert scenario.attachment() == (first, epoch)

    return script


@pytest.mark.parametrize(
    "fault", ["clock ahead", "clock behind", "storage", "chunkservers", "one chunkserver", "mds", "client"]
)
def test_puts_continue_while_the_holder_has_a_lasting_fault(fault: str) -> None:
    run(lasting(fault))


async def both_are_cut_off(scenario: Scenario) -> None:
    before = scenario.attachment()
    scenario.cut(SERVERS, CHUNKSERVERS)
    put = asyncio.get_running_loop().create_task(scenario.longest_wait(1))
    await asyncio.sleep(30)
    assert scenario.attachment() == before, "the volume has moved"
    for name, server in scenario.servers.items():
        assert server.holder is not None and server.holder.liveness_problem() is None
        assert (server.holder.readiness_problem() is not None) == (name == before[0])
    scenario.cut([], [])
    await put


def test_the_volume_stays_when_both_servers_are_cut_off() -> None:
    run(both_are_cut_off)


def test_a_takeover_without_a_test_of_the_standby_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holder.Holder, "_can_do_better", lambda *_: asyncio.sleep(0, True))
    with pytest.raises(AssertionError, match="the volume has moved"):
        run(both_are_cut_off)
