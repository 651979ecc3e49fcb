"""Two real object servers on a volume of the simulated cluster, and a client that runs scenarios against them."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any

import pytest

from curve_storage.aio.repeat import loop_reports
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Unavailable
from curve_storage.fs.objectserver import daemon
from curve_storage.fs.objectserver.config import ObjectServerConfig, VolumeConfig
from curve_storage.fs.objectserver.daemon import ObjectServer
from curve_storage.fs.protocol.requests.base import SCOPE
from curve_storage.model.holder import Holder, ObjectServerHolder
from curve_storage.objectstore.api import MARKER_NAME, VOLUME_LABEL
from curve_storage.objectstore.objectserver_client import ObjectServerClient
from curve_storage.proto import mds_pb2 as pb
from curve_storage.telemetry import metrics
from curve_storage.units import CHUNK_SIZE, GiB
from curve_storage.wire.token import Keyring
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import KEYRING, MDS, ClientMachine, StorageMachine, World
from tests.simulation.runtime.loop import Process
from tests.simulation.runtime.patches import simulated

SERVICE = "objects:6900"
SERVERS = ("os1", "os2")
CHUNKSERVERS = ("cs1", "cs2", "cs3")
MDS_MEMBERS = ("mds1", "mds2")


class ObjectServers:
    """The machines of the object servers, and a load balancer that sends each connection to a running one."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.machines = {name: Process(world, name, self._boot_server) for name in SERVERS}
        self.servers: dict[str, ObjectServer] = {}
        connect = world.network.connect

        def balance(loop: Any, factory: Any, address: str) -> Any:
            if address == SERVICE:
                address = f"{world.rng.choice([name for name in SERVERS if self.machines[name].alive] or SERVERS)}:6900"
            return connect(loop, factory, address)

        world.network.connect = balance  # type: ignore[method-assign]

    def _boot_server(self, process: Process) -> Coroutine[Any, Any, None]:
        address = f"{process.name}:6900"
        volume = VolumeConfig(path="/store", mds=list(MDS), service=SERVICE, max_size=3 * GiB)
        config = ObjectServerConfig(
            volume=volume, listen=address, advertise=address, http=f"{process.name}:6901", keyring=KEYRING
        )
        self.servers[process.name] = ObjectServer(config, lambda client: Cluster(client, clock=process, deadline=5.0))
        return self.servers[process.name].start()

    async def create(self, cluster: Cluster) -> None:
        """Create the pool and the volume, and start the object servers."""
        pool = pb.CreatePoolRequest(name="default", replicas=3, copysets=2)
        await retry_until_ready(lambda: cluster.mds.topology.CreatePool(pool, timeout=10))
        volume = pb.CreateVolumeRequest(path="/store", size=GiB, labels={VOLUME_LABEL: "x"})
        await retry_until_ready(lambda: cluster.mds.namespace.CreateVolume(volume, timeout=5))
        for process in self.machines.values():
            self.world.scheduler.later(0, process.start)

    def is_monitoring(self, name: str) -> bool:
        """Return whether a server's three monitoring loops run, and none would fail its liveness probe."""
        event_loop: Any = self.machines[name].loop
        alive = {each.name for each in loop_reports(event_loop) if not (each.is_hung and each.restart_helps)}
        return alive >= {"volume attachment", "volume holder", "volume growth"}

    def holder(self) -> Process:
        """Return the machine to which the volume is attached, or the first machine if that is not known."""
        term = self.world.term()
        holder = term.namespace.find("/store", 0).holder if term else None
        return self.machines[_machine_of(holder) or SERVERS[0]]


def _machine_of(holder: Holder | None) -> str:
    """Return the machine of a holder that is an object server, and otherwise an empty string."""
    return holder.address.partition(":")[0] if isinstance(holder, ObjectServerHolder) else ""


def patch_servers(patch: pytest.MonkeyPatch) -> None:
    """Give the object servers the real metrics module. Call this inside `simulated`, whose substitute has no gauges."""
    patch.setattr(daemon, "metrics", metrics)


class Scenario(ClientMachine):
    """A client that runs `script` once the store is ready, and then reads back all of `objects`."""

    def __init__(self, world: World, script: Callable[[Scenario], Awaitable[None]]) -> None:
        super().__init__(world, "program")
        self.script = script
        self.outcome: list[Exception | None] = []
        self.pair = ObjectServers(world)
        self.objects: dict[str, bytes] = {}

    async def work(self, cluster: Cluster) -> None:
        self.cluster = cluster
        await self.pair.create(cluster)
        token = Keyring.load(KEYRING).sign(f"{SCOPE}:1", epoch=0, rights="rw", expires=cluster.clock.wall() + 3600)
        self.connect = lambda: ObjectServerClient(SERVICE, 1, cluster.channels(lambda: token), lambda: asyncio.sleep(0))
        self.store = self.connect()
        await retry(self.store.prepare)
        await retry(lambda: self.store.put(MARKER_NAME, b"mark"))
        await self.longest_wait(1)
        try:
            await self.script(self)
            for name, data in self.objects.items():
                found = await retry(partial(self.store.get, name, 0, len(data) + 1))
                assert found == data, f"{name} has other content"
        except Exception as error:
            self.outcome.append(error)
        self.outcome.append(None)

    async def longest_wait(self, puts: int) -> float:
        """Upload `puts` objects five seconds apart, and return the duration of the slowest upload in seconds."""
        longest = 0.0
        for _ in range(puts):
            name = f"{1:016x}/o{len(self.objects)}"
            began = self.world.scheduler.time
            self.objects[name] = self.world.rng.randbytes(9000)
            await retry(partial(self.store.put, name, self.objects[name]))
            longest = max(longest, self.world.scheduler.time - began)
            await asyncio.sleep(5)
        return longest

    def attachment(self) -> tuple[str, int]:
        """Return the name of the machine to which the volume is attached, and the volume's epoch."""
        entry = self.world.term().namespace.find("/store", 0)
        return _machine_of(entry.holder), entry.epoch

    def cut(self, near: Iterable[str], far: Iterable[str]) -> None:
        self.world.network.set_cut({link for one in near for other in far for link in ((one, other), (other, one))})


async def retry(call: Callable[..., Awaitable[Any]]) -> Any:
    while True:
        try:
            return await call()
        except Unavailable:
            await asyncio.sleep(0.5)


def run(
    script: Callable[[Scenario], Awaitable[None]],
    seed: int = 5,
    limit: float = 500.0,
    disk_size: int = 0,
    world: World | None = None,
) -> None:
    """Run the script, and fail if it has not finished after `limit` simulated seconds.

    `disk_size` enlarges the chunkservers' disks to that many bytes. Without a `world`, there are three chunkservers.
    """
    if world is None:
        world = World(seed)
        world.pool_files = max(world.pool_files, disk_size // CHUNK_SIZE)
        world.chunkservers += [StorageMachine(world, number + 1) for number in range(3)]
    scenario = Scenario(world, script)
    with simulated(world), pytest.MonkeyPatch.context() as patch:
        patch_servers(patch)
        try:
            for process in [*world.processes(), scenario.process]:
                process.start()
            while not scenario.outcome and world.scheduler.time < limit:
                world.step()
        finally:
            world.dispose([scenario.process, *scenario.pair.machines.values()])
    assert scenario.outcome, "the client still waits"
    if scenario.outcome[0] is not None:
        raise scenario.outcome[0]
