"""Run snapshotclone instances in the test's process against a playground, with control over their requests."""

import asyncio
import inspect
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from curve_storage.aio.tasks import TaskSet
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.backups import BackupClient
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.clock import Clock, SystemClock
from curve_storage.coordination.election import SNAPSHOTCLONE_ELECTION, EtcdElection
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.fenced_store import FencedStore
from curve_storage.crypto import keyring
from curve_storage.objectstore.location import open_store
from curve_storage.playground import Playground
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.daemon import SnapshotCloneDaemon
from curve_storage.snapshotclone.maintenance.collector import Collector
from curve_storage.snapshotclone.state.tasks import TargetVolume, Task, TaskTable
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store.repository import PREFIX, Repository
from curve_storage.snapshotclone.tasks.manager import Manager
from curve_storage.units import CHUNK_SIZE, GiB, KiB
from tests.support.ports import free_ports
from tests.support.waiting import WaitTimeout

PIECE = 128 * KiB
Image = dict[int, bytes]
"""The content of a volume: a piece of data in each of some chunks, by chunk index."""
Hook = Callable[..., Awaitable[None]]


def image(*chunks: int) -> Image:
    """Return new content, half of which can be compressed."""
    return {index: random.randbytes(PIECE // 2) + b"x" * (PIECE // 2) for index in chunks}


def ref(path: str) -> mds_pb2.VolumeRef:
    return mds_pb2.VolumeRef(path=path)


async def until(condition: Callable[[], Any], seconds: float = 60.0) -> Any:
    deadline = time.monotonic() + seconds
    while not (found := await value if inspect.isawaitable(value := condition()) else value):
        if time.monotonic() > deadline:
            raise WaitTimeout(inspect.getsource(condition))
        await asyncio.sleep(0.02)
    return found


async def _no_hook(method: str, *arguments: Any) -> None:
    pass


def intercept(target: Any, hook: Hook, methods: str) -> Any:
    """Make `target` await `hook(method, *arguments)` before each of these methods, and return it."""

    def wrap(name: str, method: Any) -> Any:
        async def call(*arguments: Any, **options: Any) -> Any:
            await hook(name, *arguments)
            return await method(*arguments, **options)

        return call

    for name in methods.split():
        setattr(target, name, wrap(name, getattr(target, name)))
    return target


@dataclass
class Instance:
    """An active instance that, unlike the daemon, does not stop when it is deposed."""

    manager: Manager
    depose: Callable[[], Awaitable[Any]]
    close: Callable[[], Awaitable[None]]

    async def finish(self, started: Task | pb.Backup, *, check: bool = True) -> Task:
        await until(lambda: self.manager.runner.get(started.id).ended)
        task = self.manager.runner.get(started.id)
        assert not (check and task.error), task.error
        return task

    async def start_backup(self, name: str, **options: Any) -> pb.Backup:
        return await self.manager.create_backup(pb.CreateBackupRequest(volume=ref("/db"), name=name, **options))

    async def back_up(self, name: str, **options: Any) -> Task:
        return await self.finish(await self.start_backup(name, **options))

    async def delete(self, backup: str) -> None:
        await self.finish(await self.manager.delete_backup(backup))

    async def collect(self) -> None:
        """Run the two passes of the collector that delete unused data."""
        for _ in range(2):
            await Collector(self.manager.context).run_pass()


class Site:
    """A playground and a backup store in the directory `store`."""

    def __init__(self, playground: Playground, store: Path) -> None:
        self.layout = playground.layout()
        self.store = store
        self.objects = store / PREFIX
        self.cluster = Cluster(ClientConfig(mds=self.layout.mds_addresses), deadline=30.0)
        self.mds = self.cluster.mds
        self.client = BackupClient(self.mds, None)
        self.stack = AsyncExitStack()

    def keys(self) -> Path:
        """Return the playground's keyring or, if it has none, one that lies beside the store."""
        path = Path(self.layout.state.encryption_keys or self.store.with_name("site-keys.json"))
        if not path.exists():
            path.write_text(keyring.with_new_key(None, random.randbytes(keyring.KEY_BYTES)).encode())
        return path

    def config(self, **settings: Any) -> SnapshotCloneConfig:
        rpc, http = (f"127.0.0.1:{port}" for port in free_ports(2))
        base = {"name": rpc, "listen": rpc, "advertise": rpc, "http": http, "mds": self.layout.mds_addresses}
        etcd = {"endpoints": [self.layout.address("etcd.client")]}
        target = {"store": {"location": str(self.store)}, "encryption_keys": self.keys()}
        return SnapshotCloneConfig.model_validate(base | target | {"etcd": etcd, "election_ttl": 60} | settings)

    async def elect(
        self, hook: Hook = _no_hook, *, clock: Clock | None = None, timeout: float = 300.0, **settings: Any
    ) -> Instance:
        """Start an instance that awaits `hook` before every request to the store, and every change elsewhere."""
        config = self.config(**settings)
        stack = await self.stack.enter_async_context(AsyncExitStack())
        cluster = Cluster(self.cluster.config, clock=clock, deadline=30.0)
        etcd = EtcdClient(config.etcd)
        election = EtcdElection(etcd, SNAPSHOTCLONE_ELECTION, config.name, config.advertise, 60, cluster.clock)
        verbs = ("Create", "Attach", "Open", "Release", "Update", "Rename", "Delete")
        intercept(cluster.mds.namespace, hook, " ".join(f"{verb}Volume" for verb in verbs))
        intercept(cluster.mds.snapshots, hook, "Create Delete Clone")
        store = intercept(open_store(str(self.store), PREFIX, {}), hook, "put get delete listing")
        table = TaskTable(etcd, fenced := FencedStore(etcd, election))
        await election.campaign()
        manager = Manager(
            TermContext(
                config,
                cluster,
                table,
                Repository(store, timeout, config.read_sealer(), missing_seconds=0),
                election.term,
            )
        )
        for close in (cluster.close, etcd.close, election.resign, manager.runner.close):
            stack.push_async_callback(close)
        await manager.runner.resume()
        intercept(fenced, hook, "commit")
        return Instance(manager, lambda: etcd.revoke(election.lease_id), stack.aclose)

    async def run_daemon(self, **settings: Any) -> TaskSet:
        daemon = SnapshotCloneDaemon(self.config(**settings), SystemClock())
        running = TaskSet()
        running.spawn(daemon.run())
        self.stack.push_async_callback(running.cancel_and_wait)
        await until(lambda: daemon.ready() is None)
        return running

    async def create(self, path: str, content: Image, **options: Any) -> Image:
        await self.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=path, size=GiB, **options))
        return await self.write(path, content)

    async def write(self, path: str, content: Image) -> Image:
        """Write the pieces of `content`. An empty piece discards its chunk."""
        async with AsyncExitStack() as stack:
            volume = await BlockVolume.open(self.cluster, path=path, timeout=60)
            stack.push_async_callback(volume.close)
            for index, data in content.items():
                start = index * CHUNK_SIZE
                await (volume.write(start + PIECE, data) if data else volume.discard(start, CHUNK_SIZE))
        return content

    async def check(self, path: str, content: Image) -> None:
        """Assert that the volume has these pieces, with zeros around them."""
        volume = await BlockVolume.open(self.cluster, path=path, read_only=True, timeout=60)
        try:
            for index, data in content.items():
                equal = await volume.read(index * CHUNK_SIZE, 3 * PIECE) == data.center(3 * PIECE, b"\0")
                assert equal, f"chunk {index} of {path} differs"
        finally:
            await volume.close()

    async def check_backup(self, instance: Instance, backup: str, content: Image) -> None:
        await instance.finish(await instance.manager.restore(backup, TargetVolume(path="/checked")))
        await self.check("/checked", content)
        await self.remove("/checked")

    async def remove(self, path: str) -> None:
        request = mds_pb2.DeleteVolumeRequest(volume=ref(path), force=True, keep_snapshots=True)
        await self.mds.namespace.DeleteVolume(request)

    async def volumes(self) -> dict[str, mds_pb2.Volume]:
        reply = await self.mds.namespace.ListDirectory(mds_pb2.ListDirectoryRequest(path="/", recursive=True))
        return {entry.path: entry for entry in reply.entries if not entry.directory}

    async def snapshots(self) -> list[snapshots_pb2.Snapshot]:
        return list((await self.mds.snapshots.List(snapshots_pb2.ListRequest())).snapshots)

    def files(self, pattern: str = "*/*") -> set[Path]:
        return set(self.objects.glob(pattern))

    async def reset(self) -> None:
        """Stop all instances, and remove their tasks and all volumes and snapshots."""
        await self.stack.aclose()
        etcd = EtcdClient(self.config().etcd)
        await etcd.submit([], [etcd.delete_operation(b"snapshotclone/", prefix=True)])
        await etcd.close()
        for each in await self.snapshots():
            snapshot = snapshots_pb2.SnapshotRef(volume=mds_pb2.VolumeRef(id=each.volume_id), sn=each.sn)
            await self.mds.snapshots.Delete(snapshots_pb2.DeleteRequest(snapshot=snapshot))
        for path in await self.volumes():
            await self.mds.namespace.ReleaseVolume(mds_pb2.ReleaseVolumeRequest(volume=ref(path)))
            await self.remove(path)
        await self.cluster.close()
