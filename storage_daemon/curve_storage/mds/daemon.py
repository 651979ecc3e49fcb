"""The MDS process: it takes part in the leader election, serves gRPC requests and shuts down cleanly.

Every MDS always responds on its gRPC port; followers return the address of the leader. A leadership term ends when the
etcd lease is lost, when the outcome of a transaction is unknown, or on SIGTERM. In each case the MDS stops serving,
discards the term's state and resigns, so that the next term, in this or another process, starts from the contents of
etcd. A standby keeps its copy of them current; see `state.standby`.

A *candidate* is an MDS that takes part in the election. Its `value` is its address, and its `level` is the highest
feature level that it supports.
"""

import asyncio

from curve_storage.aio.repeat import EVERY_ERROR, idle, repeat
from curve_storage.clock import Clock
from curve_storage.coordination import snapshot
from curve_storage.coordination.election import Candidate, EtcdElection
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.fenced_store import FencedStore
from curve_storage.coordination.model import ROLLED_BACK_KEY
from curve_storage.errors import Aborted, CurveError, DeadlineExceeded, NotLeader, Unavailable
from curve_storage.mds.api.authorization import AuthorizationInterceptor
from curve_storage.mds.api.backup_locator import BackupLocatorService
from curve_storage.mds.api.backup_service import MetadataService
from curve_storage.mds.api.cluster_service import add_services
from curve_storage.mds.api.filesystem_service import FilesystemsService
from curve_storage.mds.api.restore_service import RestoresService
from curve_storage.mds.api.snapshot_service import SnapshotsService
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.copyset_transport import WireTransport
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.master_keys import MasterKeys
from curve_storage.mds.metrics import MdsMetrics
from curve_storage.mds.state.etcd_store import EtcdStore
from curve_storage.mds.state.standby import StandbyTables
from curve_storage.mds.view.cluster_time import ClusterClock
from curve_storage.model.feature_level import LEVEL
from curve_storage.proto.backups_pb2_grpc import add_BackupLocatorServicer_to_server, add_RestoresServicer_to_server
from curve_storage.proto.filesystems_pb2_grpc import add_FilesystemsServicer_to_server
from curve_storage.proto.mds_pb2_grpc import add_RelayServicer_to_server
from curve_storage.proto.metadata_pb2_grpc import add_MetadataServicer_to_server
from curve_storage.proto.snapshots_pb2_grpc import add_SnapshotsServicer_to_server
from curve_storage.rpc.audit import AuditInterceptor
from curve_storage.rpc.overload import OverloadDetector
from curve_storage.rpc.relay import RelayService
from curve_storage.rpc.server import create_server, listen
from curve_storage.system.collector_pauses import unfreeze_tables
from curve_storage.system.syscalls import disable_core_dumps
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.credentials import CredentialFiles
from curve_storage.telemetry.http import HttpEndpoint
from curve_storage.wire.channel import split_address
from curve_storage.wire.token import Keyring

log = logs.get("mds")
_overloaded = metrics.counter(
    "curve_mds_overloaded_seconds_total",
    "Time in which calls queued up at this MDS, which prolongs its timeouts",
)

ELECTION_KEY = b"mds/leader"
ETCD_RETRY_INTERVAL = 1.0
"""Seconds between attempts to read the election candidates while etcd is unreachable."""
ERROR_LOG_INTERVAL = 10.0
"""Minimum seconds between log messages about an unreachable etcd or an overload."""
SHUTDOWN_TIMEOUT = 1.5
"""Seconds to wait for background tasks and for the resignation at shutdown."""
RETRY_PAUSE = 2.0
"""Seconds before an MDS that was elected but could not take over campaigns again."""


class MdsDaemon:
    """One MDS process. It implements `api.base.Leadership` for the gRPC services."""

    def __init__(self, config: MdsConfig, clock: Clock) -> None:
        self._config = config
        clock = self._clock = ClusterClock(clock)
        self._keyring = Keyring.load(config.keyring, clock)
        self._master_keys = MasterKeys()
        self._etcd = EtcdClient(config.etcd)
        self._election = EtcdElection(
            self._etcd, ELECTION_KEY, config.name, config.advertise, config.election_ttl, clock, level=LEVEL
        )
        self._transport = WireTransport(self._keyring, clock, name=config.name, tls=config.tls)
        self._metrics = MdsMetrics(
            lambda: self._term if self._election.is_leader() else None, lambda: not self._etcd_error
        )
        self._standby = StandbyTables(self._etcd)
        self._is_loading = False
        self._term: LeaderTerm | None = None
        self._known_leader: Candidate | None = None
        self._candidates: list[Candidate] = []
        self._etcd_error = "etcd has not responded yet"
        self._load_error = ""
        self._overload_logged_at = float("-inf")
        self._stopping = asyncio.Event()

    # ---- Leadership, as seen by the gRPC services

    def term(self) -> LeaderTerm:
        if self._term is not None and self._election.is_leader():
            return self._term
        name, address = self.leader()
        if address == self._config.advertise:
            # This MDS is elected but not ready to serve. Returning its own address would send clients into a redirect
            # loop.
            raise NotLeader(
                self._load_error or f"MDS {name} is taking over as leader",
                where=self._config.advertise,
                todo="Fix this error; the log of the MDS has details" if self._load_error else "Retry the request",
            )
        raise NotLeader(
            f"MDS {self._config.name} is not the leader"
            + (f"; the leader is {name} at {address}" if address else " and no leader is known"),
            leader=address,
            where=self._config.advertise,
            todo="Send the request to the leader" if address else (self._etcd_error or "Retry the request"),
        )

    def leader(self) -> tuple[str, str]:
        known = self._known_leader
        return (known.name, known.value) if known is not None else ("", "")

    async def members(self) -> list[tuple[str, str]]:
        return [(c.name, c.value) for c in self._candidates]

    def ready(self) -> str | None:
        """Return why this MDS is not ready, or None if it is."""
        if self._etcd_error:
            return self._etcd_error
        if self._load_error:
            return self._load_error
        if self._is_loading:
            return "loading the metadata"
        if self._known_leader is None:
            return "no leader is elected yet"
        if self._known_leader.value == self._config.advertise and self._term is None:
            return "taking over as leader"
        if self._term is not None and self._term.context.state.refusal is not None:
            return str(self._term.context.state.refusal)
        return None

    def set_etcd_endpoints(self, endpoints: list[str]) -> None:
        """Switch to new etcd endpoints without a restart. Raise InvalidArgument if they are not valid."""
        if endpoints != self._etcd.endpoints:
            self._etcd.set_endpoints(endpoints)
            log.info("etcd endpoints changed", endpoints=endpoints)

    def stop(self) -> None:
        self._stopping.set()

    # ---- Startup and shutdown

    async def run(self) -> None:
        """Serve until `stop` is called. Raise Unavailable if a port cannot be bound."""
        config = self._config
        if config.encryption_keys is not None:
            disable_core_dumps()
            await self._master_keys.reload(config.encryption_keys)
            if config.tls is None:
                log.warning("without TLS, anybody who can reach the MDS can get the data keys; configure `tls`")
        credentials = CredentialFiles(lambda: [config.tls, config.etcd.tls], keyring=config.keyring)
        endpoint = HttpEndpoint(
            *split_address(config.http),
            metrics.registry(),
            lambda: None,
            self.ready,
            self._metrics,
            credentials=credentials,
        )
        authorization = [AuthorizationInterceptor(require_role=config.require_role)] if config.tls else []
        server = create_server(
            interceptors=[AuditInterceptor(self._clock.monotonic), *authorization],
            overload=OverloadDetector(self._clock.monotonic, self._on_overload),
        )
        add_services(server, self)
        add_SnapshotsServicer_to_server(SnapshotsService(self), server)
        add_FilesystemsServicer_to_server(FilesystemsService(self), server)
        add_MetadataServicer_to_server(MetadataService(self, lambda: snapshot.take(self._etcd)), server)
        add_BackupLocatorServicer_to_server(BackupLocatorService(self._etcd), server)
        restores = RestoresService(self, self._etcd, config.advertise, config.tls)
        add_RestoresServicer_to_server(restores, server)
        relay = RelayService(lambda: self.leader()[1], config.advertise, config.tls)
        add_RelayServicer_to_server(relay, server)
        listen(server, config.listen, config.tls)
        await endpoint.start()
        await server.start()
        log.info(
            "the MDS started and is serving requests",
            listen=config.listen,
            advertise=config.advertise,
            http=config.http,
        )
        tasks = [asyncio.create_task(work) for work in (self._lead(), self._watch_candidates())]
        if config.encryption_keys is not None:
            tasks.append(asyncio.create_task(self._master_keys.follow(config.encryption_keys)))
        stopping = asyncio.create_task(self._stopping.wait())
        try:
            await asyncio.wait([*tasks, stopping], return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                if task.done():
                    # These tasks exit only because of a bug. Propagate the exception.
                    task.result()
        finally:
            await self._shut_down(tasks)
            await asyncio.gather(
                server.stop(0.2),
                endpoint.stop(),
                self._transport.close(),
                self._etcd.close(),
                relay.close(),
                restores.close(),
            )
            log.info("the MDS has stopped")

    async def _shut_down(self, tasks: list[asyncio.Task[None]]) -> None:
        """Stop serving as leader and resign, so that another MDS can take over immediately."""
        self._end_term("this MDS is shutting down")
        for task in tasks:
            task.cancel()
        try:
            async with asyncio.timeout(SHUTDOWN_TIMEOUT):
                await asyncio.gather(*tasks, return_exceptions=True)
                await self._election.resign()
        except TimeoutError:
            log.warning(
                "failed to resign in time; another MDS takes over when the etcd lease expires",
                ttl=self._config.election_ttl,
            )

    async def _lead(self) -> None:
        """Campaign for leadership, serve for one term, and repeat until the process stops."""
        # An error that escapes from a term may leave this MDS elected but not serving. Only an exit surely ends that.
        await repeat(
            "leadership",
            self._lead_once,
            interval=0,
            until=self._stopping.is_set,
            fatal=EVERY_ERROR,
            restart_helps=True,
            log=log,
        )

    async def _lead_once(self) -> None:
        """Wait to be elected, serve for one term, and resign.

        Both waits may rightly last forever, so they are marked with `idle`, and `repeat` does not take them for a hang.
        """
        # Load before campaigning, so that a standby that is already current wins instead.
        self._is_loading = True
        await self._standby.refresh()
        self._is_loading = False
        try:
            await self._take_over()
        except CurveError as error:
            # `_load_error` makes this MDS unready, and only a later term of its own clears it. It is therefore not set
            # for an outage of etcd, which would leave a standby unready forever.
            is_transient = isinstance(error, (Unavailable, Aborted, DeadlineExceeded, NotLeader))
            self._load_error = "" if is_transient else f"cannot lead: {error}"
            log.error(
                "elected as leader but failed to load the metadata; resigning and retrying",
                error=str(error),
                code=error.code,
            )
            await self._election.resign()
            await asyncio.sleep(RETRY_PAUSE)
            return
        with idle():
            await self._serve_term()
        await self._election.resign()

    async def _take_over(self) -> None:
        """Wait as a standby until this MDS is elected, and start its term."""
        # Commits through this store succeed only while this MDS is the leader.
        guarded = FencedStore(self._etcd, self._election)
        following = asyncio.create_task(self._standby.follow())
        try:
            with idle():
                await self._election.campaign()
            started = self._clock.monotonic()
            # This writes a marker to etcd and applies all changes up to it. The result is None if the standby's copy
            # cannot be proved complete, and the term then loads the records itself.
            tables = await self._standby.take(guarded.commit)
        finally:
            following.cancel()
        term = LeaderTerm(
            self._config,
            self._clock,
            EtcdStore(self._etcd, guarded),
            self._keyring,
            self._transport,
            on_event=self._event,
            members=lambda: {each.name: each.level for each in self._candidates},
            wait_for_leadership=self._election.wait_while_in_doubt,
            tables=tables,
            master_keys=self._master_keys,
        )
        # A leader rejects requests while the renewal of its lease is overdue. If the lease turns out to have survived,
        # the term continues, and that time must not count against clients and chunkservers.
        self._election.on_resumed = term.resume
        try:
            # The operator sets this key if etcd was restarted from a minority of its members, and so may have lost its
            # latest changes. The term then begins a restore of the metadata, so the key can be deleted.
            is_rolled_back = await self._etcd.get(ROLLED_BACK_KEY) is not None
            await term.start(is_rolled_back=is_rolled_back)
            if is_rolled_back:
                await guarded.commit(deletes=[ROLLED_BACK_KEY])
            # The watch can lag behind the election. A first pool that is created before the MDSs are known would
            # leave a new cluster at the lowest feature level.
            self._candidates = self._candidates or await self._election.candidates()
        except CurveError:
            term.close()
            raise
        self._load_error = ""
        self._term = term
        self._known_leader = Candidate(self._config.name, self._config.advertise, self._election.term)
        self._metrics.became_leader()
        log.info(
            "this MDS loaded the metadata and is now the leader",
            term=self._election.term,
            was_current=tables is not None,
            load_seconds=round(self._clock.monotonic() - started, 3),
        )

    async def _serve_term(self) -> None:
        """Wait until the term that `_take_over` has started must end, and end it."""
        term = self._term
        assert term is not None
        lost = asyncio.create_task(self._election.wait_lost())
        ended = asyncio.create_task(term.ended.wait())
        try:
            await asyncio.wait([lost, ended], return_when=asyncio.FIRST_COMPLETED)
        finally:
            reason = lost.result() if lost.done() and not lost.cancelled() else term.reason
            lost.cancel()
            ended.cancel()
            self._end_term(reason)
            # The callback would keep the term's tables in memory while this MDS is a standby.
            self._election.on_resumed = lambda seconds: None

    def _end_term(self, reason: str) -> None:
        term = self._term
        self._term = None
        if term is None:
            return
        term.close()
        # To keep its pauses short, Python's garbage collector skips long-lived objects, so it would never free this
        # term's tables. Undoing that costs one long pause, which a cluster without any volumes (`entries`) is spared.
        if term.context.tables.entries:
            unfreeze_tables()
        if self._known_leader is not None and self._known_leader.value == self._config.advertise:
            self._known_leader = None
        log.warning("no longer the MDS leader", reason=reason)

    def _on_overload(self, seconds: float) -> None:
        """Count and log an overload of `seconds`, and extend the deadlines of clients and chunkservers."""
        _overloaded.inc(seconds)
        if self._term is not None and self._election.is_leader():
            self._term.allow_for_overload(seconds)
        if (now := self._clock.monotonic()) - self._overload_logged_at >= ERROR_LOG_INTERVAL:
            self._overload_logged_at = now
            log.warning(
                "this MDS is overloaded; until it recovers, sessions expire and nodes are fenced much later",
                hint="If this continues, give it more CPU time or raise session_ttl",
            )

    def _event(self, event: str, fields: dict[str, object]) -> None:
        self._metrics.event(event)
        log.info(event, **fields)

    async def _watch_candidates(self) -> None:
        """Track the election candidates, the current leader and whether etcd is reachable."""
        logged_at = -ERROR_LOG_INTERVAL
        leader: Candidate | None = None
        fetch_candidates = self._election.candidates

        async def update() -> None:
            nonlocal logged_at, leader, fetch_candidates
            try:
                self._candidates = await fetch_candidates()
            except CurveError as error:
                endpoints = ", ".join(self._etcd.endpoints)
                # The operator matches the start of this text in the /readyz response, also across releases.
                self._etcd_error = f"etcd does not answer at {endpoints}: {error.what}"
                now = self._clock.monotonic()
                if now - logged_at >= ERROR_LOG_INTERVAL:
                    logged_at = now
                    log.error(self._etcd_error, hint="Start etcd or correct etcd.endpoints; this MDS keeps retrying")
                await asyncio.sleep(ETCD_RETRY_INTERVAL)
                return
            if self._etcd_error:
                log.info("etcd is reachable", endpoints=self._etcd.endpoints)
            self._etcd_error = ""
            first = self._candidates[0] if self._candidates else None
            # The first candidate is the leader. Update only on a change, because `_take_over` may have set a more
            # recent value.
            if first != leader:
                log.info("leader changed", leader=first.name if first else "", known=first is not None)
                leader = self._known_leader = first
            # After the first read, each round waits for a change.
            fetch_candidates = self._election.next_candidates

        await repeat("election candidates", update, interval=0, restart_helps=True, log=log)
