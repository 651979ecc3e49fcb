"""Run two simulated clusters that share only virtual time and a backup store.

A scenario is synchronous. Each of its calls runs in the administrator's process of one site, while both sites advance.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from curve_storage.client.cluster import Cluster
from curve_storage.coordination.election import SNAPSHOTCLONE_ELECTION, EtcdElection
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.fenced_store import FencedStore
from curve_storage.crypto.encryption import Sealer
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import CurveError, NotFound
from curve_storage.proto import mds_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.replication.manager import ReplicationManager
from curve_storage.snapshotclone.state.tasks import TaskTable
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store.repository import Repository
from curve_storage.startup.config import EtcdConfig
from tests.simulation.cluster.administrator import Administrator
from tests.simulation.cluster.snapshotclone import KEYRING
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import MDS, ClientMachine, StorageMachine, World
from tests.simulation.fs.store import Store
from tests.simulation.runtime.etcd import ADDRESS as ETCD
from tests.simulation.runtime.loop import Process, Scheduler
from tests.simulation.runtime.patches import simulated

NAME = "shop"


class SiteStore(Store):
    """One site's connection to the store. `on_get` is awaited with the name of each object that is read."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.requests = self.uploaded_bytes = 0
        self.on_get: Callable[[str], Awaitable[None]] = lambda name: asyncio.sleep(0)

    def may_replace(self, name: str) -> bool:
        return True

    async def put(self, name: str, data: bytes) -> None:
        await super().put(name, data)
        self.uploaded_bytes += len(data)

    async def get(self, name: str, offset: int, length: int) -> bytes:
        await self.on_get(name)
        return await super().get(name, offset, length)

    async def _ask(self, work: Callable[[], Any]) -> Any:
        self.requests += 1
        return await super()._ask(work)


class ServiceMachine(ClientMachine):
    """An instance of the snapshotclone service. If `is_stubborn`, it keeps working after it has been deposed."""

    context: TermContext

    def __init__(self, world: World, name: str, store: SiteStore) -> None:
        super().__init__(world, name)
        self.manager: ReplicationManager | None = None
        self.is_stubborn = False
        self.sealer = Sealer(world.master_keys or KEYRING)
        self._store = store

    def set_keyring(self, keyring: Keyring) -> None:
        """Replace the keyring of the running service."""
        self.sealer = self.context.repository.sealer = Sealer(keyring)

    async def work(self, cluster: Cluster) -> None:
        name = self.process.name
        config = SnapshotCloneConfig(name=name, advertise=f"{name}:1", mds=list(MDS), etcd=EtcdConfig(endpoints=[ETCD]))
        etcd = EtcdClient(config.etcd)
        election = EtcdElection(etcd, SNAPSHOTCLONE_ELECTION, name, config.advertise, 2, self.process)
        while True:
            self.manager = None
            await election.campaign()
            table = TaskTable(etcd, FencedStore(etcd, election))
            repository = Repository(self._store, 60, self.sealer)
            self.context = TermContext(config, cluster, table, repository, election.term)
            self.manager = ReplicationManager(self.context, self._store)
            running = asyncio.create_task(self.manager.run())
            await election.wait_lost()
            table.close()
            if not self.is_stubborn:
                running.cancel()
            await asyncio.wait([running])


class _Administrator(Administrator):
    async def prepare(self) -> None:
        pool = mds_pb2.CreatePoolRequest(name="default", copysets=2, replicas=len(self.world.chunkservers))
        await retry_until_ready(lambda: self.mds.topology.CreatePool(pool, timeout=10))


class Site:
    """A cluster with its snapshotclone service. Volumes are named by their keys, and contents as in `Administrator`."""

    def __init__(self, world: World, worlds: list[World]) -> None:
        self.world = world
        self.store = SiteStore(world)
        self.admin = _Administrator(world, lambda admin: asyncio.sleep(0))
        self.service = ServiceMachine(world, "service", self.store)
        self.clients = [self.admin.process, self.service.process]
        self._worlds = worlds

    # ---- Time

    @property
    def now(self) -> float:
        return self.world.scheduler.time

    def sleep(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            for world in self._worlds:
                world.step()

    def until(self, condition: Callable[[], object], seconds: float = 90, pause: float = 0.25) -> None:
        deadline = self.now + seconds
        while not condition():
            assert self.now < deadline, f"timed out at: {inspect.getsource(condition)}"
            self.sleep(pause)

    def do(self, work: Awaitable[Any], process: Process | None = None) -> Any:
        """Return the result of `work`, or None if its process, by default the administrator's, is killed first."""
        tasks = []
        loop = (process or self.admin.process).loop
        loop.later(0, lambda: tasks.append(asyncio.ensure_future(work)))
        self.until(lambda: not loop.alive or (tasks and tasks[0].done()), 300, 0.001)
        return tasks[0].result() if loop.alive else None

    def call(self, method: Callable[..., Awaitable[Any]], request: Any) -> Any:
        return self.do(self.admin.call(method, request))

    def add_pool(self, name: str) -> StorageMachine:
        """Start a chunkserver, create a pool with one replica on it, and return its machine."""
        machine = StorageMachine(self.world, len(self.world.chunkservers) + 1, "x", pool=name)
        self.world.chunkservers.append(machine)
        machine.process.start()
        pool = mds_pb2.CreatePoolRequest(name=name, copysets=1, replicas=1)
        self.do(retry_until_ready(lambda: self.admin.mds.topology.CreatePool(pool, timeout=10)))
        return machine

    # ---- The replication

    def ask(self, request: Callable[[ReplicationManager], Awaitable[Any]]) -> Any:
        """Make a request of the service, and repeat it after a failover."""

        async def attempt() -> list[Any]:
            try:
                return [await request(self.service.manager)] if self.service.manager else []
            except CurveError as error:
                if not error.retryable:
                    raise
                return []

        for _ in range(200):
            if self.service.process.alive and (results := self.do(attempt(), self.service.process)):
                return results[0]
            self.sleep(0.25)
        raise AssertionError("the service does not answer")

    def apply(self, role: int = 0, *keys: str, **fields: Any) -> pb.Replication:
        volumes = [
            pb.VolumeSpec(key=key, volume=mds_pb2.VolumeRef(path=f"/{key}"), description=f"about {key}") for key in keys
        ]
        request = pb.ApplyRequest(**{"name": NAME, "role": role, "volumes": volumes} | fields)
        return self.ask(lambda manager: manager.apply(request))

    def status(self) -> pb.Replication:
        return self.ask(lambda manager: manager.get(NAME))

    def wait_for(self, phase: int, message: str = "", seconds: float = 90) -> None:
        self.until(lambda: (now := self.status()).phase == phase and message in now.message, seconds)

    def promote(self, *, force: bool = False) -> None:
        self.apply(pb.ROLE_PRIMARY, force=self.status().force_token * force)
        self.until(lambda: self.status().role == pb.ROLE_PRIMARY)

    def demote(self, *, force: bool = False) -> None:
        self.apply(pb.ROLE_STANDBY, force=self.status().force_token * force)
        self.until(lambda: (now := self.status()).role == pb.ROLE_STANDBY and now.phase != pb.PHASE_DEMOTING)

    def delete(self) -> None:
        self.ask(lambda manager: manager.delete(NAME))
        self.until(lambda: not self.ask(lambda manager: manager.list_all()))

    def stop(self) -> None:
        self.service.manager = None
        self.world.kill(self.service.process, power=False)

    def start(self) -> None:
        self.service.process.start()

    # ---- Data

    def path(self, key: str) -> str:
        return next(each.path for each in self.status().volumes if each.key == key)

    def write(self, **contents: str) -> None:
        for key, content in contents.items():
            self.do(self.admin.write(self.path(key), content))

    def read(self) -> dict[str, str]:
        return {each.key: self.do(self.admin.read(each.path)) for each in self.status().volumes}

    def read_point(self) -> dict[str, str]:
        status = self.status()
        # The volumes of the first point are listed a moment before the service has recorded that point.
        if not status.last_point.snapshot:
            return {}
        with suppress(NotFound):
            return {v.key: self.do(self.admin.read(f"{v.path}@{status.last_point.snapshot}")) for v in status.volumes}
        return {}

    def wait_for_point(self, **contents: str) -> None:
        self.until(lambda: self.read_point() == contents, 150, 0.5)

    def snapshots(self) -> list[str]:
        return self.do(self.admin.snapshots())

    def data_objects(self) -> list[str]:
        return sorted(name for name in self.store.objects if name.startswith("data-"))


@contextmanager
def sites(
    *,
    count: int = 2,
    chunkservers: int = 1,
    encrypted: bool = False,
    pool_files: int = 40,
    seed: int = 1,
    before_start: Callable[[list[Site]], None] = lambda _: None,
) -> Iterator[list[Site]]:
    """Start clusters with a common store. After a failure, print what their services have logged."""
    scheduler = Scheduler()
    worlds = [World(10 * seed + number, scheduler) for number in range(count)]
    if encrypted:
        worlds[0].rotate_key()
    for prefix, world in zip("abc", worlds, strict=False):
        world.storm, world.pool_files, world.master_keys = False, pool_files, worlds[0].master_keys
        world.chunkservers += [StorageMachine(world, number + 1, prefix) for number in range(chunkservers)]
        del world.mds[1:]
        for machine in world.chunkservers:
            machine.scrub_interval = 1e6
    started = [Site(world, worlds) for world in worlds]
    with simulated(worlds[0]):
        try:
            before_start(started)
            for site in started:
                site.store.objects = started[0].store.objects
                for process in [*site.world.processes(), *site.clients]:
                    process.start()
            started[0].until(lambda: all(site.admin.outcome for site in started))
            yield started
            assert not [line for line in worlds[0].trace if "Report this bug" in line]
        except Exception:
            print(*[line for line in worlds[0].trace if " snapshotclone:" in line][-8:], sep="\n")
            print(*(each.service.manager.summarize() for each in started if each.service.manager))
            raise
        finally:
            worlds[0].dispose([each for site in started for each in (*site.world.processes(), *site.clients)])
