"""Run the tasks of the snapshotclone service in the administrator's process, with a simulated object store."""

import asyncio
from typing import Any

from curve_storage.client.cluster import Cluster
from curve_storage.coordination.election import SNAPSHOTCLONE_ELECTION, EtcdElection
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.fenced_store import FencedStore
from curve_storage.crypto.encryption import Sealer
from curve_storage.crypto.keyring import Keyring
from curve_storage.proto import backups_pb2, mds_pb2
from curve_storage.proto.backups_pb2_grpc import add_BackupsServicer_to_server, add_TransfersServicer_to_server
from curve_storage.snapshotclone.api import rest_actions
from curve_storage.snapshotclone.api.service import BackupsService, TransfersService
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.maintenance.collector import Collector
from curve_storage.snapshotclone.state.tasks import TargetVolume, Task, TaskTable
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.steps.transfer_worker import TransferWorker
from curve_storage.snapshotclone.store.repository import Repository
from curve_storage.snapshotclone.tasks.manager import Manager
from curve_storage.startup.config import EtcdConfig
from tests.simulation.cluster.administrator import Administrator
from tests.simulation.cluster.world import MDS, ClientMachine
from tests.simulation.fs.store import Store
from tests.simulation.runtime.etcd import ADDRESS as ETCD
from tests.simulation.runtime.rpc import SimGrpcServer

KEYRING = Keyring("k1", {"k1": bytes(range(32))})


def configure(name: str, host: str, **settings: Any) -> SnapshotCloneConfig:
    etcd = EtcdConfig(endpoints=[ETCD])
    return SnapshotCloneConfig(
        name=name, advertise=f"{host}:5556", mds=list(MDS), etcd=etcd, parallel_chunks=1, **settings
    )


class PeerInstance(ClientMachine):
    """A further instance in a process of its own. It waits in the election, and performs transfers."""

    def __init__(self, admin: Administrator, name: str, bucket: Any, **settings: Any) -> None:
        super().__init__(admin.world, name)
        self._bucket = bucket
        self._config = configure(name, name, **settings)
        admin.nodes.append(self)

    async def work(self, cluster: Cluster) -> None:
        config = self._config
        repository = Repository(self._bucket, 300, Sealer(self.world.master_keys or KEYRING))
        server = SimGrpcServer()
        add_TransfersServicer_to_server(
            TransfersService(TransferWorker(config, cluster, repository), tls=False), server
        )
        server.listen(config.advertise)
        etcd = EtcdClient(config.etcd)
        election = EtcdElection(etcd, SNAPSHOTCLONE_ELECTION, config.name, config.advertise, 5, self.process)
        # Only the administrator's process runs tasks, so this one leaves the leadership to it.
        while True:
            await election.campaign()
            await election.resign()
            await asyncio.sleep(1)


class BackupService:
    """The active instance of the snapshotclone service. Create it with `start`."""

    def __init__(self, admin: Administrator, manager: Manager, store: Store, election: EtcdElection) -> None:
        self.election = election
        self._admin = admin
        self.manager = manager
        self.runner = manager.runner
        self.collector = Collector(manager.context)
        self.store = store

    @classmethod
    async def start(cls, admin: Administrator, store: Store | None = None, ttl: float = 60) -> BackupService:
        """Win the election with a lease of `ttl` seconds, and resume the tasks of any earlier instance."""
        config = configure("one", admin.process.name)
        etcd = EtcdClient(config.etcd)
        store = store or Store(admin.world)
        election = EtcdElection(etcd, SNAPSHOTCLONE_ELECTION, config.name, config.advertise, ttl, admin.process)
        await election.campaign()
        table = TaskTable(etcd, FencedStore(etcd, election))
        repository = Repository(store, 60, Sealer(admin.world.master_keys or KEYRING))
        context = TermContext(config, admin.connection, table, repository, election.term)
        service = cls(admin, Manager(context), store, election)
        await service.runner.resume()
        server = SimGrpcServer()
        add_BackupsServicer_to_server(BackupsService(lambda: service.manager, tls=False), server)
        server.listen(config.advertise)
        return service

    async def finish(self, task_id: str, *, check: bool = True) -> Task:
        await self._admin.until("the task ends", lambda: self.runner.get(task_id).ended)
        task = self.runner.get(task_id)
        assert not (check and task.error), task.error
        return task

    async def start_backup(self, path: str, name: str = "backup", sn: int = 0) -> str:
        request = backups_pb2.CreateBackupRequest(volume=mds_pb2.VolumeRef(path=path), name=name, sn=sn)
        return (await self.manager.create_backup(request)).id

    async def back_up(self, path: str, name: str = "backup") -> str:
        return (await self.finish(await self.start_backup(path, name))).id

    async def restore(self, backup: str, path: str) -> None:
        await self.finish((await self.manager.restore(backup, TargetVolume(path=path))).id)

    async def delete(self, backup: str) -> None:
        await self.finish((await self.manager.delete_backup(backup)).id)

    async def delete_as_another_cluster(self, backup: str) -> None:
        await Repository(self.store, 60, self.manager.context.repository.sealer).delete_index(backup)

    async def collect(self) -> None:
        """Run the two passes of the collector that delete unused data."""
        for _ in range(2):
            await self._admin.call(lambda request, timeout: self.collector.run_pass(), None)

    def names(self, kind: str) -> list[str]:
        """Return the names of the store's objects of one kind, such as `pack` or `list`."""
        return sorted(name for name in self.store.objects if f"/{kind}-" in name)

    async def rest(self, user: str, action: str, **parameters: str) -> rest_actions.Reply:
        return await rest_actions.perform(self.manager, user, {"Action": action, "Version": "0.0.6"} | parameters)
