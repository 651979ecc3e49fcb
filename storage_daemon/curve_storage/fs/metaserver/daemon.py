"""Assemble a metaserver from the shared replica server components and the metadata state machine."""

from collections.abc import Callable

from curve_storage.clock import Clock
from curve_storage.errors import CurveError
from curve_storage.fs.metaserver import disk_full, inventory, rescue
from curve_storage.fs.metaserver.config import MetaServerConfig
from curve_storage.fs.metaserver.kv_store import shared_cache
from curve_storage.fs.metaserver.metrics import DeletionBacklogCollector, ServerCollector
from curve_storage.fs.metaserver.replica_store import MetadataReplicaFactory, MetaStore
from curve_storage.fs.metaserver.service import MetaService
from curve_storage.fs.metaserver.state_machine import MAX_APPLY_ENTRIES, ReplicaContext
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.copysets import Copysets
from curve_storage.replica_server.daemon import ReplicaDaemon
from curve_storage.replica_server.disk.health import DiskHealth
from curve_storage.replica_server.inventory import InventoryService


class MetaServer:
    """The metaserver daemon. Implements the server protocol of `replica_server.entrypoint`."""

    def __init__(
        self,
        config: MetaServerConfig,
        *,
        clock: Clock | None = None,
        on_failed: Callable[[CurveError], None] | None = None,
    ) -> None:
        self.config = config
        # `missing` tells what else the server needs to be ready. A metaserver needs nothing.
        self.daemon = ReplicaDaemon(
            config, "metaserver", mds_pb2.POOL_KIND_META, missing=lambda: None, clock=clock, on_failed=on_failed
        )

    async def start(self) -> None:
        """Open the data directory, register with the MDS, load the replicas and start serving.

        Raises CurveError, for example if the directory belongs to another daemon or is in use, if the MDS refuses the
        registration, or if the address is in use.
        """
        config = self.config
        daemon = self.daemon
        await daemon.open()
        context = ReplicaContext(shared_cache(config.cache_size), daemon.io, daemon.clock)
        machines = MetadataReplicaFactory(context)
        daemon.closing.callback(machines.close)
        # Callbacks run in reverse order. Stop the I/O threads before closing the databases, because one may be
        # flushing.
        daemon.closing.callback(daemon.io.shutdown, cancel_futures=True)
        self.copysets = Copysets(config.data, machines, trash_retention=config.trash_retention)
        disk = DiskHealth(config.data, daemon.failed)
        # This is not an object store. It reports the disk's capacity and health.
        store = MetaStore(config.data, self.copysets, disk, config.reserve, daemon.clock)
        await daemon.connect()
        await daemon.join(lambda: store.capacity)
        host = daemon.create_host(disk.failed, max_apply_entries=MAX_APPLY_ENTRIES)
        service = MetaService(host, self.copysets.by_group, store, daemon.cluster_clock)
        service.register(daemon.server)
        # This tells an MDS whose metadata is being restored what each copyset contains.
        InventoryService(daemon, self.copysets.by_group, inventory.take_inventory).register()
        await daemon.replay(self.copysets)
        service.loading = False
        daemon.publish(DeletionBacklogCollector(host, self.copysets.by_group))
        daemon.publish(ServerCollector(store, service.answered, context.invalidations))
        daemon.start(disk_full.watch(host, self.copysets.by_group, disk.failed))
        heartbeat = daemon.start_heartbeats(self.copysets, store)
        heartbeat.orders.rescue_commands = lambda order: rescue.build_commands(
            order, self.copysets.by_group, daemon.cluster_clock.wall()
        )
        daemon.started(self.copysets)

    async def stop(self) -> None:
        await self.daemon.stop()
