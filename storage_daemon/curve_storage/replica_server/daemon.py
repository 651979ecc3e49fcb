"""The half of a daemon that is the same whatever its replicas hold: directory, ports, MDS, raft host, heartbeats.

The other half composes it. The steps of a start, in this order: `open`, `connect`, `join`, `make_host`, `serve`,
`replay`, `beat`, `started`; `stop` undoes them, whichever was the last.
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
    """title: what it calls itself to others. kind: of the pools it serves. missing: what its own half still waits for,
    None when nothing. on_failed: the disk cannot be trusted any more; called on the event loop, once."""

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
        """The cluster's: what its leaders may propose, and what may be written."""
        self.failure: CurveError | None = None
        self.mds = MdsClient(config.mds, tls=config.tls)
        self.address = ""
        self.http_port = 0
        self._introducing = False
        self.status = "starting"
        """Why it does not serve yet, or any more; empty while it does."""
        self.host: Host | None = None
        self.heartbeat: Heartbeat | None = None
        self.closing = contextlib.AsyncExitStack()
        """Ended in reverse order by `stop`."""
        self._last_word: LastWord | None = None
        self._missing = missing
        self._on_failed = on_failed
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False

    # ---- start

    async def open(self) -> None:
        """Raises CurveError: a foreign or used directory, an address in use."""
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
            # No MDS may answer for long: what was good then stays good.
            self.cluster_clock.hear(self.mark.now_ms / 1000)

    async def connect(self) -> None:
        """The data port is bound and refuses everybody yet. Raises CurveError."""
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
        """A new disk gets its id; one that has it tells its address in the background. capacity: bytes. Raises
        CurveError: the MDS refuses."""
        self._capacity = capacity
        if not self.identity.registered:
            self.status = "waiting for the MDS to register this disk"
            self.identity = await self._register()
        else:
            self.start(self._register_again())

    def make_host(self, on_fatal: Callable[[CurveError], None]) -> Host:
        """No await from here to `serve`: requests find either no route or all of them."""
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
        """All routes are there, but for those that need the log."""
        self.server.handle(MessageType.REPORT, self._report, scope="cluster")

    async def replay(self, copysets: Copysets[Any]) -> None:
        """Every replica comes to life. Raises CurveError, OSError."""
        assert self.host is not None
        self.status = "replaying the log"
        await self.host.start()
        self.closing.push_async_callback(self.host.stop)
        self.handover.register(self.server)
        self.server.not_ready = ""
        await copysets.load(self.host)

    def beat(self, copysets: Copysets[Any], store: Store) -> None:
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
        self.status = ""
        log.info(
            "serving", address=self.address, chunkserver=self.identity.chunkserver_id,
            copysets=len(copysets.by_group), damaged=len(copysets.damaged),
        )  # fmt: skip

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """In the background until it ends or the daemon stops."""
        task = self.loop.create_task(work)
        task.add_done_callback(self._ended)
        self._tasks.append(task)

    def publish(self, gauges: Collector) -> None:
        """On the metrics page, as long as this daemon runs."""
        metrics.registry().register(gauges)
        self.closing.callback(metrics.registry().unregister, gauges)

    async def _keep_timeout(self, former_ms: int) -> None:
        """A shorter one only when nothing runs any more that was given by the former one."""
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
        """A new MDS waits for a word of this disk. While the log is replayed there are no heartbeats yet."""
        if self.heartbeat is not None:
            self.heartbeat.report()
        else:
            self.start(self._register_again())
        request.reply()

    def _introduce(self) -> None:
        """Once at a time. Refusals show in the heartbeats."""

        async def introduce() -> None:
            try:
                await self._register()
            except CurveError as error:
                log.debug("not registered anew", error=str(error))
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
            log.error(f"the MDS refuses this {self.title}", error=str(error))

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            log.error("a background task ended", exc_info=task.exception())

    # ---- state

    def failed(self, error: CurveError) -> None:
        if self.failure is None:
            self.failure = error
            if self._on_failed is not None:
                self._on_failed(error)

    def say_last_word(self, error: CurveError) -> None:
        """Before this process ends with `error`: blocks for half a second at most, if the disk is to blame."""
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
        """Hands leaderships over (bounded in time), then ends everything. Safe after a failed start."""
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
    """What to advertise for a wildcard address."""
    return socket.gethostname() if host in ("", "0.0.0.0", "::") else host
