"""The lifecycle that chunkserver and metaserver share: data directory, ports, MDS, Raft host and heartbeats.

A server calls the startup steps in this order: `open`, `connect`, `join`, `create_host`, `serve`, `replay`,
`start_heartbeats` and `started`. `stop` undoes the steps that have run.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import socket
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from prometheus_client.registry import Collector

from curve_storage.clock import Clock, ClusterClock, SystemClock
from curve_storage.consensus.api import Role
from curve_storage.consensus.config import ConsensusConfig, LogConfig, timing
from curve_storage.consensus.host.raft_host import Host
from curve_storage.errors import CurveError, FailedPrecondition
from curve_storage.feature_level import FeatureLevel
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.cluster_token import ClusterToken
from curve_storage.replica_server.config import DaemonConfig
from curve_storage.replica_server.copysets import Copysets
from curve_storage.replica_server.disk import identity as identity_file
from curve_storage.replica_server.disk.address_book import FILE as ADDRESSES
from curve_storage.replica_server.disk.address_book import AddressBook
from curve_storage.replica_server.disk.errors import blames_disk
from curve_storage.replica_server.disk.failure_record import FILE as LAST_FAILURE
from curve_storage.replica_server.disk.failure_record import LastWord
from curve_storage.replica_server.disk.metadata_version import FILE as METADATA_MARK
from curve_storage.replica_server.disk.metadata_version import MetadataMark
from curve_storage.replica_server.heartbeat.registration import register
from curve_storage.replica_server.heartbeat.sender import Heartbeat
from curve_storage.replica_server.leader_handover import Handover
from curve_storage.replica_server.store import Store
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.http import HttpEndpoint
from curve_storage.wire.channel import ChannelPool, split_address
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Request, Server
from curve_storage.wire.token import Keyring, TokenVerifier

_IO_THREADS = 4
_POLL = 0.02

log = logs.get("daemon")


class Daemon:
    """The shared components of a running chunkserver or metaserver.

    Args:
        title: The kind of server as it appears in messages, such as "chunkserver".
        kind: The kind of pool that it serves.
        missing: Returns what the concrete server is still waiting for, or None if it is ready.
        on_failed: Called once, on the event loop, when the disk can no longer be trusted.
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
    ) -> None:
        self.config = config
        self.title = title
        self.kind = kind
        self.clock = clock or SystemClock()
        self.cluster_clock = ClusterClock(self.clock)
        self.level = FeatureLevel()
        """The cluster's feature level, which limits what leaders may propose and what may be written to disk."""
        self.failure: CurveError | None = None
        self.mds = MdsClient(config.mds, tls=config.tls)
        self.address = ""
        self.http_port = 0
        self._introducing = False
        self.status = "starting"
        """Why the server is not serving, or an empty string while it is."""
        self.host: Host | None = None
        self.heartbeat: Heartbeat | None = None
        self.closing = contextlib.AsyncExitStack()
        """Cleanup callbacks, which `stop` runs in reverse order."""
        self._last_word: LastWord | None = None
        self._missing = missing
        self._on_failed = on_failed
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False

    # ---- start

    async def open(self) -> None:
        """Lock the data directory, load the disk's identity and start the HTTP endpoint.

        Raises CurveError if the directory has foreign content or is locked, or if the address is in use.
        """
        config = self.config
        self.loop = asyncio.get_running_loop()
        self.identity = identity_file.peek(config.data)
        self._last_word = LastWord(config.data / LAST_FAILURE, self.cluster_clock, config.tls)
        lock = identity_file.lock(config.data)
        self.closing.callback(os.close, lock)
        self.identity = identity_file.load(config.data)
        http_host, http_port = split_address(config.http)
        http = HttpEndpoint(http_host, http_port, metrics.registry(), self._health, self._readiness)
        self.http_port = await http.start()
        self.closing.push_async_callback(http.stop)
        self.io = ThreadPoolExecutor(_IO_THREADS, thread_name_prefix="io")
        """For fsync and blocking reads."""
        self.closing.callback(self.io.shutdown, wait=True, cancel_futures=True)
        self.mark = MetadataMark(config.data / METADATA_MARK, self.io)
        if self.mark.now_ms:
            # The MDS may be unavailable for a long time. Resume from its last known time, so that tokens that were
            # valid stay valid.
            self.cluster_clock.hear(self.mark.now_ms / 1000)

    async def connect(self) -> None:
        """Bind the data port, which rejects all requests as unavailable for now. Raises CurveError."""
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
        self.address = config.advertise or f"{_reachable(host)}:{bound}"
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
        if not self.identity.registered:
            self.status = "waiting for the MDS to register this disk"
            self.identity = await self._register()
        else:
            self.start(self._register_again())

    def make_host(self, on_fatal: Callable[[CurveError], None]) -> Host:
        """Create the Raft host.

        Do not await between this call and `serve`, so that requests find either no handlers or all of them.
        """
        config = self.config
        self.book = AddressBook(config.data / ADDRESSES)
        former_ms = self.mark.election_timeout_ms
        self.start(self._keep_timeout(former_ms))
        self.host = Host(
            self.identity.chunkserver_id,
            config.data / "log",
            self.server,
            self.channels,
            self.book,
            clock=self.clock,
            rng=random.Random(),
            config=ConsensusConfig(
                raft=timing(config.election_timeout_ms / 1000, former_ms / 1000),
                log=LogConfig(segment_size=config.log.segment_size, max_size=config.log.max_size),
            ),
            on_fatal=on_fatal,
            level=self.level,
        )
        self.handover = Handover(self.host, self.channels, self.book, self.clock)
        self.closing.push_async_callback(self.handover.stop)
        return self.host

    def serve(self) -> None:
        """Register the last of the request handlers that do not need the write-ahead log."""
        self.server.handle(MessageType.REPORT, self._report, scope="cluster")

    async def replay(self, copysets: Copysets[Any]) -> None:
        """Recover the write-ahead log and start every replica. Raises CurveError or OSError."""
        assert self.host is not None
        self.status = "replaying the log"
        await self.host.start()
        self.closing.push_async_callback(self.host.stop)
        self.handover.register(self.server)
        self.server.not_ready = ""
        await copysets.load(self.host)

    def beat(self, copysets: Copysets[Any], store: Store) -> None:
        """Start the background tasks for heartbeats to the MDS and for disk housekeeping."""
        assert self.host is not None
        self.heartbeat = Heartbeat(
            self.mds, self.identity, self.address, self.host, copysets, store, self.book, self.mark, self.cluster_clock,
            interval=self.config.heartbeat_interval, full_every=self.config.full_report_every, level=self.level,
        )  # fmt: skip
        self.heartbeat.unreached = self.handover.unreached
        self.heartbeat.on_unknown = self._introduce
        self.heartbeat.disk_wait = self.host.disk_wait
        if self._last_word is not None:
            self.heartbeat.failure = self._last_word.failure
        self.start(self.heartbeat.run())
        self.start(self.heartbeat.keep_house())

    def started(self, copysets: Copysets[Any]) -> None:
        """Mark startup as complete."""
        self.status = ""
        log.info(
            "serving", address=self.address, chunkserver=self.identity.chunkserver_id,
            copysets=len(copysets.by_group), damaged=len(copysets.damaged),
        )  # fmt: skip

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background until it finishes or the server stops."""
        task = self.loop.create_task(work)
        task.add_done_callback(self._ended)
        self._tasks.append(task)

    def publish(self, gauges: Collector) -> None:
        """Export a collector's metrics until the server stops."""
        metrics.registry().register(gauges)
        self.closing.callback(metrics.registry().unregister, gauges)

    async def _keep_timeout(self, former_ms: int) -> None:
        """Schedule the election timeout to be stored, waiting first until leases from a longer one have expired."""
        if self.config.election_timeout_ms < former_ms:
            await asyncio.sleep(former_ms / 1000)
        self.mark.election_timeout_ms = self.config.election_timeout_ms

    async def _register(self) -> identity_file.Identity:
        return await register(
            self.mds, self.config, self.identity, self.mark.shown,
            address=self.address, capacity=self._capacity(), kind=self.kind, kept_ms=self.mark.kept_ms,
            patience=None,
        )  # fmt: skip

    def _report(self, request: Request) -> None:
        """Handle a new MDS's request for a report. Before heartbeats have started, register again instead."""
        if self.heartbeat is not None:
            self.heartbeat.report()
        else:
            self.start(self._register_again())
        request.reply()

    def _introduce(self) -> None:
        """Register again because the MDS does not know this disk, unless that is already in progress.

        A rejection is logged only at debug level, because the failing heartbeats already show it.
        """

        async def introduce() -> None:
            try:
                await self._register()
            except CurveError as error:
                log.debug("failed to register again with the MDS", error=str(error))
            finally:
                self._introducing = False

        if not self._introducing:
            self._introducing = True
            self.start(introduce())

    async def _register_again(self) -> None:
        self.mark.unjudged += 1
        try:
            await self._register()
            self.mark.unjudged -= 1
        except FailedPrecondition as error:
            self.failed(error)
        except CurveError as error:
            log.error(f"the MDS rejected the registration of this {self.title}", error=str(error))

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            log.error("a background task failed", exc_info=task.exception())

    # ---- state

    def failed(self, error: CurveError) -> None:
        """Record a fatal disk error and notify the server. Only the first error counts."""
        if self.failure is None:
            self.failure = error
            if self._on_failed is not None:
                self._on_failed(error)

    def say_last_word(self, error: CurveError) -> None:
        """Report `error` before the process exits, if the disk caused it. Blocks for at most half a second."""
        if self._last_word is not None and blames_disk(error):
            self._last_word.say(error, self.identity, self.address, self.mds)

    def _health(self) -> str | None:
        return str(self.failure) if self.failure is not None else None

    def _readiness(self) -> str | None:
        if self.failure is not None:
            return str(self.failure)
        return self.status or self._missing()

    @property
    def ready(self) -> bool:
        return self._readiness() is None

    # ---- stop

    async def stop(self) -> None:
        """Transfer leaderships for up to `stop_timeout` seconds, then shut down. Safe after a failed start."""
        if self._stopping:
            return
        self._stopping = True
        self.status = "stopping"
        if self.failure is None:
            await self._hand_over()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.closing.aclose()
        log.info("stopped")

    async def _hand_over(self) -> None:
        host = self.host
        if host is None:
            return
        deadline = self.clock.monotonic() + self.config.stop_timeout
        asked: set[int] = set()
        while self.clock.monotonic() < deadline:
            led = [
                status for status in host.statuses() if status.role is Role.LEADER and len(status.membership.voters) > 1
            ]
            if not led:
                return
            for status in led:
                others = [node for node in status.membership.voters if node != host.node_id]
                if status.group not in asked:
                    asked.add(status.group)
                    with contextlib.suppress(CurveError):
                        host.transfer_leader(status.group, max(others, key=lambda node: status.match.get(node, 0)))
            await asyncio.sleep(_POLL)


def _reachable(host: str) -> str:
    """Return the host name to advertise, which is the machine's name if `host` is a wildcard address."""
    return socket.gethostname() if host in ("", "0.0.0.0", "::") else host
