"""The lifecycle that chunkserver and metaserver share: data directory, ports, MDS, Raft host and heartbeats.

A server calls the startup steps in this order: `open`, `connect`, `join`, `create_host`, `replay`,
`start_heartbeats` and `started`. `stop` undoes the steps that have run.

The *Raft host* runs all Raft groups of the disk, and owns their common write-ahead log. The *mark* is the file in which
the disk remembers the newest version of the MDS's metadata, the MDS's time and the election timeout (see
`disk.metadata_version`). It also has a timestamp, `kept_ms`, that only advances. The MDS remembers it from heartbeats,
and rejects a registration with a much lower one, because the disk has then been restored from an old copy.

A member is *lost* if an administrator has declared its disk permanently lost. It must never serve again, so the other
servers drop its Raft messages, and tell it to stop if it returns. Several *processes* can serve one disk. Each
registers with an ID of its own, and the ID of the first is also that of the disk. Names such as `chunkserver_id` apply
to metaservers too.
"""

import asyncio
import contextlib
import os
import random
import socket
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

import msgspec
from prometheus_client.registry import Collector

from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock, SystemClock
from curve_storage.consensus.api import Role
from curve_storage.consensus.config import MAX_APPLY_ENTRIES, ConsensusConfig, LogConfig, scaled_raft_config
from curve_storage.consensus.host.raft_host import RaftHost
from curve_storage.errors import CurveError, FailedPrecondition
from curve_storage.model.cluster_clock import ClusterClock
from curve_storage.model.feature_level import FeatureLevel
from curve_storage.model.pool_names import is_local_pool
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.cluster_token import ClusterToken
from curve_storage.replica_server.config import DaemonConfig
from curve_storage.replica_server.copysets import Copysets
from curve_storage.replica_server.disk import identity as identity_file
from curve_storage.replica_server.disk.address_book import FILE as ADDRESSES
from curve_storage.replica_server.disk.address_book import AddressBook
from curve_storage.replica_server.disk.errors import is_disk_fault
from curve_storage.replica_server.disk.failure_record import FILE as LAST_FAILURE
from curve_storage.replica_server.disk.failure_record import DiskFailureReporter
from curve_storage.replica_server.disk.lost_members import LostMembers, declared_lost_error
from curve_storage.replica_server.disk.metadata_version import FILE as METADATA_MARK
from curve_storage.replica_server.disk.metadata_version import MetadataVersionFile
from curve_storage.replica_server.heartbeat.registration import DiskProcess, register, wait_for_first_process
from curve_storage.replica_server.heartbeat.sender import HeartbeatSender
from curve_storage.replica_server.leader_handover import LeaderHandover
from curve_storage.replica_server.store import ReplicaStore
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.system.network import WILDCARD_HOSTS, join_address
from curve_storage.system.thread_pool import FixedThreadPool
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.credentials import CredentialFiles
from curve_storage.telemetry.http import HttpEndpoint
from curve_storage.wire.channel import ChannelPool, split_address
from curve_storage.wire.cleartext import count_accepted
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Request, Server
from curve_storage.wire.token import Keyring, TokenVerifier

_IO_THREADS = 4
_POLL = 0.02
_NOTICE_SECONDS = 1.0
"""The timeout of a notice to a lost member, and the pause before the next one."""

_info = metrics.gauge("curve_replica_server_info", "Always 1; identifies this server's disk", ("disk", "kind"))
log = logs.get("daemon")


class ReplicaDaemon:
    """The shared components of a running chunkserver or metaserver.

    Args:
        title: The kind of server as it appears in messages, such as "chunkserver".
        kind: The kind of pool that it serves.
        missing: Returns what the concrete server is still waiting for, or None if it is ready.
        on_failed: Called once, on the event loop, when the disk can no longer be trusted.
        process: Which process this is, if several serve the disk.
    """

    def __init__(
        self,
        config: DaemonConfig,
        title: str,
        kind: mds_pb2.PoolKind.ValueType,
        *,
        missing: Callable[[], str | None],
        clock: Clock | None = None,
        on_failed: Callable[[CurveError], None] | None = None,
        process: DiskProcess | None = None,
    ) -> None:
        self.config = config
        self._process = process or DiskProcess(1, config.data)
        self._first_process: identity_file.DiskIdentity | None = None
        self.title = title
        self.kind = kind
        self.clock = clock or SystemClock()
        self.cluster_clock = ClusterClock(self.clock)
        self.level = FeatureLevel()
        """The cluster's feature level, which limits what leaders may propose and what may be written to disk."""
        self.failure: CurveError | None = None
        self.mds = MdsClient(config.mds, tls=config.tls)
        self.address = ""
        self._registering = False
        self.status = "starting"
        """Why the server is not serving, or an empty string while it is."""
        self.host: RaftHost | None = None
        self.heartbeat: HeartbeatSender | None = None
        self.closing = contextlib.AsyncExitStack()
        """Cleanup callbacks, which `stop` runs in reverse order."""
        self._failure_reporter: DiskFailureReporter | None = None
        self._missing = missing
        self._on_failed = on_failed
        self._tasks = TaskSet(self._on_task_done)
        self._stopping = False
        self._notifying: set[int] = set()
        """The lost members that are being told so."""

    # ---- start

    async def open(self) -> None:
        """Lock the data directory, load the disk's identity and start the HTTP endpoint.

        Raises CurveError if the directory has foreign content or is locked, if the disk was declared lost, or if the
        address is in use.
        """
        config = self.config
        self.loop = asyncio.get_running_loop()
        # Read the identity without writing first, so that a disk too broken to be locked can still be reported.
        self.identity = identity_file.peek(config.data)
        self._failure_reporter = DiskFailureReporter(config.data / LAST_FAILURE, self.cluster_clock, config.tls)
        lock = identity_file.lock(config.data)
        self.closing.callback(os.close, lock)
        self.identity = identity_file.load(config.data)
        self._lost = LostMembers(config.data)
        if self.identity.chunkserver_id in self._lost.ids:
            raise declared_lost_error(self.identity.chunkserver_id, config.data)
        http_host, http_port = split_address(config.http)
        credentials = CredentialFiles(lambda: [config.tls], keyring=config.keyring, count_cleartext=count_accepted)
        http = HttpEndpoint(
            http_host, http_port, metrics.registry(), self._health, self._readiness, credentials=credentials
        )
        await http.start()
        self.closing.push_async_callback(http.stop)
        self.io = FixedThreadPool(_IO_THREADS, thread_name_prefix="io")
        """For fsync and blocking reads."""
        self.closing.callback(self.io.shutdown, wait=True, cancel_futures=True)
        self.mark = MetadataVersionFile(config.data / METADATA_MARK, self.io)
        if self.mark.now_ms:
            # The MDS may be unavailable for a long time. Resume from its last known time, so that tokens that were
            # valid stay valid.
            self.cluster_clock.update(self.mark.now_ms / 1000)

    async def connect(self) -> None:
        """Start listening on the data port, which rejects requests as unavailable until startup is further along.

        Raises CurveError if the address or the keyring cannot be used.
        """
        config = self.config
        keyring = Keyring.load(config.keyring) if config.keyring is not None else None
        self.server = Server(
            verifier=TokenVerifier(keyring, self.cluster_clock) if keyring is not None else None,
            tls=config.tls,
            max_inflight=config.max_inflight,
            max_connections=config.max_connections,
        )
        self.server.not_ready = f"the {self.title} is starting"
        host, port = split_address(config.listen)
        bound = await self.server.start(host, port)
        self.closing.push_async_callback(self.server.stop)
        self.address = config.advertise or join_address(_advertised_host(host), bound)
        self.server.listen_within_node(config.socket_directory, self.address)
        self.channels = ChannelPool(
            token=ClusterToken(keyring, self.cluster_clock) if keyring is not None else None,
            client=f"{self.title} {self.address}",
            tls=config.tls,
        )
        self.closing.push_async_callback(self.channels.close)
        self.closing.push_async_callback(self.mds.close)

    async def join(self, capacity: Callable[[], int]) -> None:
        """Register with the MDS: wait for an ID if the disk is new, otherwise update its address in the background.

        `capacity` returns the disk's capacity in bytes. Raises CurveError if the MDS rejects a new disk.
        """
        self._capacity = capacity
        # A further process registers as part of the first one's disk, so it needs that one's ID.
        if self._process.number > 1:
            self.status = "waiting for the MDS to register this disk"
            self._first_process = await wait_for_first_process(self._process)
        if not self.identity.registered:
            self.status = "waiting for the MDS to register this disk"
            self.identity = await self._register()
        else:
            # The server does not wait for this, so that it can serve its replicas while no MDS is available.
            self.start(self._register_known_disk())

    def create_host(
        self, on_fatal: Callable[[CurveError], None], *, max_apply_entries: int = MAX_APPLY_ENTRIES
    ) -> RaftHost:
        """Create the component that runs this server's Raft groups. `on_fatal` is called if it fails irrecoverably.

        Register the server's own handlers before the next await, so that requests find either none or all of them.
        """
        config = self.config
        self.address_book = AddressBook(config.data / ADDRESSES)
        former_ms = self.mark.election_timeout_ms
        self.start(self._record_election_timeout(former_ms))
        self.host = RaftHost(
            self.identity.chunkserver_id,
            config.data / "log",
            self.server,
            self.channels,
            self.address_book,
            clock=self.clock,
            rng=random.Random(),
            config=ConsensusConfig(
                raft=scaled_raft_config(config.election_timeout_ms / 1000, former_ms / 1000, max_apply_entries),
                log=LogConfig(segment_size=config.log.segment_size, max_size=config.log.max_size),
                snapshot_bytes_per_second=config.rebuild_bytes_per_second,
            ),
            on_fatal=on_fatal,
        )
        self.handover = LeaderHandover(self.host, self.channels, self.address_book, self.clock)
        self.closing.push_async_callback(self.handover.stop)
        self.server.handle(MessageType.REPORT, self._report, scope="cluster")
        self.server.handle(MessageType.LIVE_PEERS, self._list_live_peers, scope="cluster")
        self.server.handle(MessageType.DECLARED_LOST, self._on_declared_lost, scope="cluster")
        self.host.ignore_members(self._lost.ids)
        self.host.on_lost_peer = self._notify_lost_peer
        return self.host

    async def replay(self, copysets: Copysets[Any]) -> None:
        """Recover the write-ahead log and start every replica. Raises CurveError or OSError."""
        assert self.host is not None
        self.status = "loading the replicas"
        # The slow reading is done in advance, because `load` must give the Raft host all groups without pausing.
        await copysets.preload()
        self.status = "replaying the log"
        await self.host.start()
        self.closing.push_async_callback(self.host.stop)
        self.handover.register(self.server)
        self.server.not_ready = ""
        await copysets.load(self.host)

    def start_heartbeats(self, copysets: Copysets[Any], store: ReplicaStore) -> HeartbeatSender:
        """Start sending heartbeats to the MDS and checking the disk periodically. Return the `HeartbeatSender`.

        The caller can set the sender's callbacks until it next awaits, because no heartbeat is sent before then.
        """
        assert self.host is not None
        self.heartbeat = HeartbeatSender(
            self.mds, self.identity, self.address, self.host, copysets, store, self.address_book, self.mark,
            self.cluster_clock, is_local=is_local_pool(self.config.pool),
            interval=self.config.heartbeat_interval, full_every=self.config.full_report_every, level=self.level,
        )  # fmt: skip
        # Heartbeats tell the MDS which members the clients cannot reach, so that it does not make those the leader.
        self.heartbeat.unreached = self.handover.unreached
        self.heartbeat.on_unknown = self._register_after_not_found
        self.heartbeat.lost = self._lost.ids
        self.heartbeat.on_lost = self._add_lost
        self.heartbeat.disk_watchdog = self.host.disk_watchdog
        if self._failure_reporter is not None:
            self.heartbeat.failure = self._failure_reporter.failure
        self.start(self.heartbeat.run())
        self.start(self.heartbeat.run_housekeeping())
        return self.heartbeat

    def started(self, copysets: Copysets[Any]) -> None:
        """Mark the server's startup as complete, so that it can report ready, and log how many replicas it serves."""
        self.status = ""
        disk = self._first_process or self.identity
        _info.labels(disk.chunkserver_id, self.title).set(1)
        log.info(
            "the server started and is serving its replicas",
            address=self.address, chunkserver=self.identity.chunkserver_id,
            copysets=len(copysets.by_group), damaged=len(copysets.damaged),
        )  # fmt: skip

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background until it finishes or the server stops."""
        self._tasks.add(self.loop.create_task(work))

    def publish(self, gauges: Collector) -> None:
        """Export a collector's metrics until the server stops."""
        metrics.registry().register(gauges)
        self.closing.callback(metrics.registry().unregister, gauges)

    async def _record_election_timeout(self, former_ms: int) -> None:
        """Have the Raft election timeout stored on disk, so that the next start knows how long old leases last.

        A lease is this member's promise not to vote for a while, which lets its leader serve reads alone. It lasts a
        fraction of the timeout, and must be honored after a restart. If the timeout has been shortened from
        `former_ms`, the stored value therefore changes only when the longer leases have expired.
        """
        if self.config.election_timeout_ms < former_ms:
            await asyncio.sleep(former_ms / 1000)
        self.mark.election_timeout_ms = self.config.election_timeout_ms

    async def _register(self) -> identity_file.DiskIdentity:
        return await register(
            self.mds, self.config, self.identity, self.mark.stored,
            address=self.address, capacity=self._capacity(), kind=self.kind, kept_ms=self.mark.kept_ms,
            process=self._process.number, first=self._first_process,
            on_lost=lambda: self._add_lost([self.identity.chunkserver_id]),
        )  # fmt: skip

    def _report(self, request: Request) -> None:
        """Handle a new MDS leader's request for a heartbeat.

        If heartbeats have not started yet, register again instead.

        The leader asks because it serves only after servers have confirmed that they have seen no newer metadata. A
        registration carries the disk's metadata version too.
        """
        if self.heartbeat is not None:
            self.heartbeat.report()
        else:
            self.start(self._register_known_disk())
        request.reply()

    def _register_after_not_found(self) -> None:
        """Register again because the MDS does not know this disk, unless that is already in progress.

        Unlike in `_register_known_disk`, a rejection does not stop the server. It is logged only at debug level,
        because the failing heartbeats already show it.
        """

        async def introduce() -> None:
            try:
                await self._register()
            except CurveError as error:
                log.debug("failed to register again with the MDS", error=str(error))
            finally:
                self._registering = False

        if not self._registering:
            self._registering = True
            self.start(introduce())

    async def _register_known_disk(self) -> None:
        """Register a disk that already has an ID, to update its address. A disk of another cluster fails here."""
        self.mark.pending_registrations += 1
        try:
            await self._register()
            # `kept_ms` stands still while the count is above 0. After a rejection the count stays raised, so that the
            # timestamp of a disk that was restored from an old copy cannot catch up and hide that.
            self.mark.pending_registrations -= 1
        except FailedPrecondition as error:
            self.failed(error)
        except CurveError as error:
            log.error(f"the MDS rejected the registration of this {self.title}", error=str(error))

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            log.error("a background task failed", exc_info=task.exception())

    # ---- lost members

    def _add_lost(self, members: Iterable[int]) -> None:
        """Remember that members were declared lost and ignore them, or stop serving if this server is one of them."""
        if not self._lost.add(members):
            return
        own_id = self.identity.chunkserver_id
        if own_id in self._lost.ids:
            self.failed(declared_lost_error(own_id, self.config.data))
        elif self.host is not None and self.heartbeat is not None:
            self.host.ignore_members(self._lost.ids)
            self.heartbeat.lost = self._lost.ids

    def _notify_lost_peer(self, member_id: int) -> None:
        """Tell a lost member that has returned to stop. Otherwise it could serve clients while no MDS is available."""

        async def notify(address: str) -> None:
            try:
                with contextlib.suppress(CurveError):
                    meta = msgspec.msgpack.encode(member_id)
                    await self.channels.channel(address).call(MessageType.DECLARED_LOST, meta, timeout=_NOTICE_SECONDS)
                await asyncio.sleep(_NOTICE_SECONDS)
            finally:
                self._notifying.discard(member_id)

        # The member may have returned under a new address, which is not known here. The former address is enough,
        # because other lost members and old clients know only that one too.
        if member_id not in self._notifying and (address := self.address_book.address(member_id)):
            self._notifying.add(member_id)
            self.start(notify(address))

    def _on_declared_lost(self, request: Request) -> None:
        request.reply()
        # The notice names the lost member. Its address may have passed to this server, which must then ignore it.
        if request.meta == msgspec.msgpack.encode(self.identity.chunkserver_id):
            self._add_lost([self.identity.chunkserver_id])

    def _list_live_peers(self, request: Request) -> None:
        assert self.host is not None
        request.reply(b"", msgspec.msgpack.encode(self.host.list_live_peers()))

    # ---- state

    def failed(self, error: CurveError) -> None:
        """Record a fatal disk error and notify the server. Only the first error counts."""
        if self.failure is None:
            self.failure = error
            if self._on_failed is not None:
                self._on_failed(error)

    def report_disk_failure(self, error: CurveError) -> None:
        """Report a fatal `error` to the MDS and record it on disk before the process exits, if the disk caused it.

        This blocks for at most half a second.
        """
        if self._failure_reporter is not None and is_disk_fault(error):
            self._failure_reporter.report(error, self.identity, self.address, self.mds)

    def _health(self) -> str | None:
        return str(self.failure) if self.failure is not None else None

    def _readiness(self) -> str | None:
        if self.failure is not None:
            return str(self.failure)
        return self.status or self._missing()

    # ---- stop

    async def stop(self) -> None:
        """Transfer leaderships for up to `stop_timeout` seconds, then shut down. Safe after a failed start."""
        if self._stopping:
            return
        self._stopping = True
        self.status = "stopping"
        # With a failed disk, the server must stop as soon as possible. The other members elect new leaders.
        if self.failure is None:
            await self._transfer_leaderships()
        await self._tasks.cancel_and_wait()
        await self.closing.aclose()
        log.info("the server has stopped")

    async def _transfer_leaderships(self) -> None:
        """Hand each group that this server leads to its most up-to-date peer, and wait at most `stop_timeout`."""
        host = self.host
        if host is None:
            return
        deadline = self.clock.monotonic() + self.config.stop_timeout
        requested: set[int] = set()
        while self.clock.monotonic() < deadline:
            led = [
                status for status in host.statuses() if status.role is Role.LEADER and len(status.membership.voters) > 1
            ]
            if not led:
                return
            for status in led:
                others = [member_id for member_id in status.membership.voters if member_id != host.member_id]
                if status.group not in requested:
                    requested.add(status.group)
                    with contextlib.suppress(CurveError):
                        host.transfer_leader(
                            status.group, max(others, key=lambda member_id: status.match.get(member_id, 0))
                        )
            await asyncio.sleep(_POLL)


def _advertised_host(host: str) -> str:
    """Return the host name to advertise, which is the machine's name if `host` is a wildcard address."""
    return socket.gethostname() if host in WILDCARD_HOSTS else host
