"""Assemble a chunkserver from its file pool, its copysets and the shared replica server daemon.

Startup proceeds in this order:

1. Lock the data directory and read its identity.
2. Scan the file pool. Preallocation continues in the background.
3. Bind the data port and register with the MDS. A disk that is already registered serves immediately and reports its
   address in the background.
4. Load the copysets and replay the WAL.
5. Start heartbeats and background tasks.

The *file pool* (`self.pool`) is the disk's stock of preallocated chunk files, not a pool of disks.
"""

from collections.abc import Callable
from functools import partial

from curve_storage.block.chunkserver import inventory
from curve_storage.block.chunkserver.config import ChunkServerConfig
from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.copyset.file_opener import pass_leadership_on
from curve_storage.block.chunkserver.copyset.open_files import OpenFiles
from curve_storage.block.chunkserver.copyset.raft_snapshot_sink import CopysetSink
from curve_storage.block.chunkserver.copyset.raft_snapshot_source import CopysetSource
from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.copyset.state_machine import CopysetContext
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.block.chunkserver.disk.open_limit import open_file_limit, process_limits
from curve_storage.block.chunkserver.disk.share import Share
from curve_storage.block.chunkserver.disk.threads import DiskThreads
from curve_storage.block.chunkserver.integrity.repair import RemoteBlockFetcher, Repairer
from curve_storage.block.chunkserver.integrity.scrub import Scrubber
from curve_storage.block.chunkserver.leader_client import LeaderClient
from curve_storage.block.chunkserver.metrics import ChunkServerGauges
from curve_storage.block.chunkserver.service import ChunkService
from curve_storage.block.chunkserver.snapshot_service import SnapshotService
from curve_storage.block.chunkserver.space.compaction import Compactor
from curve_storage.block.chunkserver.space.deferred_drain import DeferredWriteDrainer
from curve_storage.block.chunkserver.statistics import IoStatistics
from curve_storage.block.chunkserver.store import ChunkStore
from curve_storage.block.chunkserver.ticket_service import TicketService
from curve_storage.block.chunkserver.write_ticket_service import WriteTicketService
from curve_storage.clock import Clock
from curve_storage.consensus.host.raft_host import RaftHost
from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.daemon import ReplicaDaemon
from curve_storage.replica_server.disk import identity as identity_file
from curve_storage.replica_server.heartbeat.registration import DiskProcess
from curve_storage.replica_server.inventory import InventoryService
from curve_storage.units import CHUNK_SIZE


class ChunkServer:
    """A running chunkserver. Call `start`, wait for `daemon.failure` or a signal, then call `stop`.

    `on_failed` is called once, on the event loop, when the disk can no longer be trusted. If several processes serve
    the disk, `process` says which this is, and `share` is its part of the chunk files.
    """

    def __init__(
        self,
        config: ChunkServerConfig,
        *,
        clock: Clock | None = None,
        on_failed: Callable[[CurveError], None] | None = None,
        process: DiskProcess | None = None,
        share: Share | None = None,
    ) -> None:
        self.config = config
        self._share = share
        self.daemon = ReplicaDaemon(
            config,
            "chunkserver",
            mds_pb2.POOL_KIND_BLOCK,
            missing=self._not_ready_reason,
            clock=clock,
            on_failed=on_failed,
            process=process,
        )

    async def start(self) -> None:
        """Open the disk, register with the MDS, load the copysets and start serving chunk requests.

        Raises:
            CurveError: For example, the data directory is locked or belongs to another cluster, the MDS rejects the
                registration, or the address is in use.
        """
        await self.daemon.open()
        await self._open_disk()
        await self.daemon.connect()
        await self.daemon.join(lambda: self.pool.status().usable * CHUNK_SIZE)
        host = self._serve()
        await self._run(host)

    async def _open_disk(self) -> None:
        config = self.config
        daemon = self.daemon
        self.pool = ChunkPool(
            config.data / "pool",
            config.chunk_files,
            self._failed_in_thread,
            log_size=config.log.max_size,
            share=self._share,
        )
        self.disk = DiskMonitor(config.data, self.pool, daemon.failed)
        threads = DiskThreads()
        daemon.closing.callback(threads.shutdown)
        files = OpenFiles(open_file_limit(config.open_chunks, process_limits()))
        self._context = context = CopysetContext(
            self.pool, files, daemon.io, self.disk, self.disk.failed, CopysetSource, CopysetSink, threads
        )
        self.copysets = BlockCopysets(config.data, context, trash_retention=config.trash_retention)
        await daemon.loop.run_in_executor(daemon.io, lambda: self.pool.scan(self.copysets.count_chunk_files()))
        self.pool.start()
        daemon.closing.callback(self.pool.stop)

    def _serve(self) -> RaftHost:
        """Create the components that need the chunkserver's ID, and register the request handlers.

        This does not await, so a request finds either all handlers or none.
        """
        daemon = self.daemon
        host = daemon.create_host(self.disk.failed)
        host.disk_watchdog.longest_read_seconds = self._context.threads.longest_read_seconds
        # If this disk takes too long to open a chunk file, another replica should lead the copyset.
        self._context.on_slow_open = partial(pass_leadership_on, host)
        self._context.request_checkpoint = host.request_checkpoint
        self.statistics = IoStatistics()
        # The repairer fetches corrupt or absent blocks from other replicas.
        self.repairer = self._context.peers = Repairer(
            host.member_id, RemoteBlockFetcher(daemon.channels, daemon.address_book)
        )
        self.service = ChunkService(
            host, self.copysets, self.pool, self.disk, self.repairer,
            LeaderClient(daemon.channels, daemon.address_book), self.statistics, daemon.cluster_clock,
        )  # fmt: skip
        self.service.register(daemon.server)
        SnapshotService(host, self.service).register(daemon.server)
        # These two register themselves. They serve file system mounts that read or write a range of a volume directly,
        # with a signed permit (a ticket) from its object server.
        TicketService(host, self.service, self.statistics, daemon.server)
        WriteTicketService(self.service, daemon.server)
        # This tells an MDS whose metadata is being restored what each copyset contains.
        InventoryService(daemon, self.copysets.by_group, inventory.build_inventory).register()
        daemon.closing.push_async_callback(self.service.stop)
        return host

    async def _run(self, host: RaftHost) -> None:
        config = self.config
        daemon = self.daemon
        await daemon.replay(self.copysets)
        self.service.context.loading = False
        daemon.publish(ChunkServerGauges(host, self.copysets, self.pool, self.disk, self._context.files))
        # The store reports the disk's capacity and load for heartbeats.
        store = ChunkStore(
            self.copysets, self.pool, self.disk, self.statistics, daemon.clock, self.repairer.damaged_volumes
        )
        heartbeat = daemon.start_heartbeats(self.copysets, store)
        heartbeat.replica_size = store.replica_size
        # When the MDS orders a replica to continue alone after a loss of quorum (a rescue), these commands fence the
        # earlier clients of its volumes. The order may name `ALL_VOLUMES`, which sorts first.
        heartbeat.orders.rescue_commands = lambda order: [
            (commands.fence(volume, epoch), b"") for volume, epoch in sorted(order.volume_epochs.items())
        ]
        # The MDS names the volumes whose snapshots are too large to get more space on nearly full disks.
        heartbeat.on_reply = lambda reply: self.service.space.block(reply.blocked_volumes, reply.nearly_full_disks)
        scrubber = Scrubber(
            self.copysets, self.repairer, self.disk, config.scrub, daemon.clock,
            small_files=lambda: identity_file.check(config.data, daemon.identity),
        )  # fmt: skip
        daemon.start(scrubber.run())
        # A deferred write is committed, but waits in memory because the disk is full.
        drainer = DeferredWriteDrainer(
            self.copysets, self.repairer, self.disk, daemon.clock, pause=host.set_apply_paused
        )
        self._context.on_deferred = drainer.on_deferred
        daemon.start(drainer.run())
        # The compactor merges the data of deleted snapshots, and copies into clones what they share with a source.
        compactor = Compactor(
            host, self.copysets.by_group, self.repairer, self.service.space.check_move, daemon.clock,
            config.compaction_bandwidth,
        )  # fmt: skip
        daemon.start(compactor.run())
        daemon.started(self.copysets)

    def _failed_in_thread(self, error: CurveError) -> None:
        self.daemon.loop.call_soon_threadsafe(self.disk.failed, error)

    def _not_ready_reason(self) -> str | None:
        """Return the reason why the chunkserver is not ready yet, or None."""
        if not self.pool.first_batch_ready:
            return f"preallocating chunk files: {self.pool.status().format_percent}% done"
        return None

    async def stop(self) -> None:
        """Transfer leaderships, with a time limit, then shut down. This is safe to call after a failed start."""
        await self.daemon.stop()
