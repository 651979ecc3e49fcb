"""One instance of the snapshotclone service. It runs the tasks if it leads the election, or else transfers their data.

The instance that leads is the *active* one, and a *term* is one period of its leadership. Everything that runs tasks is
created at the start of a term and discarded at its end. The servers, the `TransferWorker` and the check of the *store*,
which is the backup target, run on every instance. `Repository` is the part of the store that holds the backups of
volumes and files. Its `sealer` holds the keys that encrypt them. An *instant* restore lets a volume be used before all
its data has arrived. A *hold* is a running restore's copy of the backup's index, which keeps the data in the store even
if another cluster deletes the backup.
"""

import asyncio
from contextlib import AsyncExitStack

from curve_storage.aio.repeat import EVERY_ERROR, StopRepeating, idle, repeat
from curve_storage.aio.tasks import TaskSet, gather_or_cancel
from curve_storage.client.backups import BackupClient
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.clock import Clock
from curve_storage.coordination.election import SNAPSHOTCLONE_ELECTION, EtcdElection
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.fenced_store import FencedStore
from curve_storage.errors import CurveError, NotLeader
from curve_storage.model.feature_level import LEVEL
from curve_storage.objectstore.api import DirectoryListingStore
from curve_storage.objectstore.location import open_store
from curve_storage.proto.backups_pb2_grpc import add_BackupsServicer_to_server, add_TransfersServicer_to_server
from curve_storage.proto.replications_pb2_grpc import add_ReplicationsServicer_to_server
from curve_storage.rpc.audit import AuditInterceptor
from curve_storage.rpc.server import create_server, listen
from curve_storage.snapshotclone.api.rest_server import RestServer
from curve_storage.snapshotclone.api.service import BackupsService, ReplicationsService, TransfersService
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.maintenance import missing_backups
from curve_storage.snapshotclone.maintenance.collector import Collector
from curve_storage.snapshotclone.maintenance.metadata_schedule import MetadataSchedule
from curve_storage.snapshotclone.metrics import BackupMetrics
from curve_storage.snapshotclone.replication import bucket
from curve_storage.snapshotclone.replication.manager import ReplicationManager
from curve_storage.snapshotclone.replication.metrics import ReplicationMetrics
from curve_storage.snapshotclone.state.tasks import TaskTable
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.steps.transfer_worker import TransferWorker
from curve_storage.snapshotclone.store import metadata_store
from curve_storage.snapshotclone.store.metadata_store import MetadataStore
from curve_storage.snapshotclone.store.repository import PREFIX, Repository, within
from curve_storage.snapshotclone.tasks.manager import Manager
from curve_storage.snapshotclone.tasks.supervisor import Supervisor
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.credentials import CredentialFiles
from curve_storage.telemetry.http import HttpEndpoint
from curve_storage.telemetry.scraped import ScrapeCollector
from curve_storage.wire.channel import split_address

_RETRY_SECONDS = 2.0
_PROBE_SECONDS = 30.0
_CHECKS_PER_WRITE = 120
"""The number of read-only checks of a working store between two checks that write, which makes one write an hour.

Writes are kept rare because a bucket with versioning or object lock keeps every object that is written.
"""
_RESUME_SECONDS = 60.0

_leader = metrics.gauge("curve_snapshotclone_leader", "1 while this instance runs the tasks")
_store_up = metrics.gauge("curve_snapshotclone_store_up", "0 while a configured backup target fails its check")
_store_writable = metrics.gauge("curve_snapshotclone_store_writable", "0 while the backup target refuses writes")
log = logs.get("snapshotclone")


class SnapshotCloneDaemon:
    """One snapshotclone process."""

    def __init__(self, config: SnapshotCloneConfig, clock: Clock) -> None:
        self._config = config
        self._cluster = Cluster(ClientConfig(mds=config.mds, tls=config.tls), clock=clock, deadline=15.0)
        self._etcd = EtcdClient(config.etcd)
        self._election = EtcdElection(
            self._etcd, SNAPSHOTCLONE_ELECTION, config.name, config.advertise, config.election_ttl, clock, level=LEVEL
        )
        self._store_options: dict[str, str] = {}
        self._repository: Repository | None = None
        self._metadata_store: MetadataStore | None = None
        self._replication_store: DirectoryListingStore | None = None
        if (store := config.store) is not None:
            self._store_options = store.read_options()
            objects = open_store(store.location, PREFIX, self._store_options)
            self._repository = repository = Repository(objects, store.timeout, config.read_sealer())
            objects = open_store(store.location, metadata_store.PREFIX, self._store_options)
            self._metadata_store = MetadataStore(objects, store.timeout, lambda: repository.sealer)
            self._replication_store = open_store(store.location, bucket.PREFIX, self._store_options)
        self._store_error = "the backup target has not responded yet" if store else None
        self._manager: Manager | None = None
        self._replications: ReplicationManager | None = None

    def reload(self, config: SnapshotCloneConfig) -> None:
        """Adopt the etcd endpoints of `config` and reread credentials and keys. Other changes need a restart."""
        if config.etcd.endpoints != self._etcd.endpoints:
            self._etcd.set_endpoints(config.etcd.endpoints)
        if self._config.store is not None:
            options = self._config.store.read_options()
            # The open stores share this dictionary, and notice when its content changes.
            self._store_options.clear()
            self._store_options.update(options)
        if self._repository is not None:
            self._repository.sealer = self._config.read_sealer()

    def ready(self) -> str | None:
        """Return why this instance could not run tasks, or None."""
        if not self._election.term:
            return f"cannot join the election in etcd at {', '.join(self._etcd.endpoints)}"
        return self._store_error

    async def run(self) -> None:
        """Serve until cancelled. Raise Unavailable if a port cannot be bound."""
        config = self._config
        _leader.set_function(self._election.is_leader)
        _store_up.set_function(lambda: self._store_error is None)
        async with AsyncExitStack() as stack:
            for close in (self._cluster.close, self._etcd.close, self._election.resign):
                stack.push_async_callback(close)
            worker = TransferWorker(config, self._cluster, self._repository)
            stack.push_async_callback(worker.close)
            server = create_server(interceptors=[AuditInterceptor()])
            add_BackupsServicer_to_server(BackupsService(self._get_manager, tls=config.tls is not None), server)
            add_TransfersServicer_to_server(TransfersService(worker, tls=config.tls is not None), server)
            replications = ReplicationsService(self._get_replications, tls=config.tls is not None)
            add_ReplicationsServicer_to_server(replications, server)
            listen(server, config.listen, config.tls)
            await server.start()
            stack.push_async_callback(server.stop, 0.2)
            credentials = CredentialFiles(lambda: [config.tls, config.etcd.tls])
            # The lambda is the daemon's own liveness check, which never finds a problem.
            endpoint = HttpEndpoint(
                *split_address(config.http), metrics.registry(), lambda: None, self.ready, credentials=credentials
            )
            await endpoint.start()
            stack.push_async_callback(endpoint.stop)
            if config.rest is not None:
                rest = RestServer(config.rest, config.tls, BackupClient(self._cluster.mds, config.tls))
                await rest.start()
                stack.push_async_callback(rest.stop)
            log.info("the snapshotclone service has started", advertise=config.advertise)
            await gather_or_cancel([self._lead(), self._probe_store()])

    def _get_manager(self) -> Manager:
        if self._manager is None or not self._election.is_leader():
            raise NotLeader(f"snapshotclone instance {self._config.name} is not active", todo="Retry the request")
        return self._manager

    def _get_replications(self) -> ReplicationManager:
        self._get_manager()
        assert self._replications is not None
        return self._replications

    async def _lead(self) -> None:
        # An error that escapes from a term may leave its tasks running beside the next one's. Only an exit ends them.
        await repeat("leadership", self._lead_once, interval=0, fatal=EVERY_ERROR, restart_helps=True, log=log)

    async def _lead_once(self) -> None:
        """Wait until this instance is elected, and run the tasks and the maintenance until it loses the election."""
        # `idle` tells `repeat` that this wait may last for ever, and is not a hang.
        with idle():
            await self._election.campaign()
        # The fenced store makes every write to etcd fail once this instance has lost the election.
        table = TaskTable(self._etcd, FencedStore(self._etcd, self._election))
        context = TermContext(self._config, self._cluster, table, self._repository, self._election.term)
        schedule = MetadataSchedule(context, self._metadata_store) if self._metadata_store else None
        manager = Manager(context, schedule)
        background = TaskSet()
        exported: list[ScrapeCollector] = []
        try:
            if self._repository is not None:
                # The previous leader may have created or deleted backups since this process last listed them.
                self._repository.expire_listing()
            # Load the tasks of earlier terms from etcd and continue them. Setting `_manager` then admits requests.
            await manager.runner.resume()
            replications = ReplicationManager(context, self._replication_store)
            self._manager = manager
            self._replications = replications
            background.spawn(replications.run())
            background.spawn(context.peers.follow(self._election))
            exported += [manager.runner, ReplicationMetrics(replications.summarize)]
            background.spawn(self._expire_tasks(manager))
            # The supervisor fails stalled tasks, and the collector deletes the data that no backup uses.
            background.spawn(Supervisor(context, manager.runner).run())
            if self._repository is not None:
                exported.append(backup_metrics := BackupMetrics(manager.catalog, context))
                background.spawn(backup_metrics.run())
                background.spawn(Collector(context).run())
                background.spawn(self._resume_restores(manager))
                background.spawn(self._maintain_holds(context))
                background.spawn(self._check_backups(context))
                exported.append(manager.namespace_limit)
                background.spawn(manager.namespace_limit.run())
            if schedule is not None:
                exported.append(schedule)
                background.spawn(schedule.run())
            for collector in exported:
                metrics.registry().register(collector)
            with idle():
                await self._election.wait_lost()
        except CurveError as error:
            log.error("failed to load the tasks from etcd; resigning and retrying", error=str(error))
            await asyncio.sleep(_RETRY_SECONDS)
        finally:
            self._manager = None
            for collector in exported:
                metrics.registry().unregister(collector)
            await manager.runner.close()
            await background.cancel_and_wait()
            await context.peers.close()

    async def _expire_tasks(self, manager: Manager) -> None:
        await repeat(
            "task expiry",
            lambda: manager.runner.expire(self._config.task_retention),
            interval=lambda: self._config.task_retention / 10,
            pause_first=True,
            log=log,
            failure="failed to remove old tasks; will retry",
        )

    async def _resume_restores(self, manager: Manager) -> None:
        await repeat(
            "instant restores",
            manager.instant_restores.resume,
            interval=_RESUME_SECONDS,
            log=log,
            failure="failed to look for unfinished instant restores; will retry",
        )

    async def _maintain_holds(self, context: TermContext) -> None:
        await repeat(
            "restore holds",
            context.holds.maintain,
            interval=_RESUME_SECONDS,
            log=log,
            failure="failed to renew or delete the holds of restores; will retry",
        )

    async def _check_backups(self, context: TermContext) -> None:
        await repeat(
            "missing backups",
            lambda: missing_backups.check_backups(context),
            interval=missing_backups.CHECK_SECONDS,
            log=log,
            failure="failed to check that all backups exist; will retry",
        )

    async def _probe_store(self) -> None:
        """Check that the store answers, and now and then that it keeps what is written to it.

        A store that only refuses writes leaves the instance ready, because restores and deletions must go on.
        """
        # The read-only checks that remain until the next write. Every check writes while writes fail.
        checks_left = 0
        _store_writable.set(1)

        async def probe_once() -> None:
            nonlocal checks_left
            if (repository := self._repository) is None:
                raise StopRepeating
            try:
                if checks_left:
                    await within(_PROBE_SECONDS, repository.check_listing(), repository.where)
                    checks_left -= 1
                elif refusal := await within(_PROBE_SECONDS, repository.probe(), repository.where):
                    log.warning("the backup target refuses writes, so no backup can be made", error=str(refusal))
                    _store_writable.set(0)
                else:
                    checks_left = _CHECKS_PER_WRITE
                    _store_writable.set(1)
            except Exception as error:
                self._store_error = str(error) or type(error).__name__
                checks_left = 0
                raise
            self._store_error = None

        await repeat(
            "backup target probe",
            probe_once,
            interval=_PROBE_SECONDS,
            log=log,
            failure="cannot use the backup target; will retry",
        )
