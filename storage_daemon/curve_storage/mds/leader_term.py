"""One leadership term of the MDS: the services that exist only on the leader, and their background tasks."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Any, TypeVar

import structlog

from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock, to_next
from curve_storage.errors import CurveError, FailedPrecondition, Internal, NotLeader
from curve_storage.mds import feature_level
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.context import Core, Signer
from curve_storage.mds.copyset_rpc import CopysetCaller, Target, Transport
from curve_storage.mds.feature_level import Levels
from curve_storage.mds.filesystems.registry import Filesystems
from curve_storage.mds.restore import load_backup
from curve_storage.mds.restore.procedure import Recovery
from curve_storage.mds.scheduler_loop import Scheduling
from curve_storage.mds.state.records import ClusterRecord
from curve_storage.mds.state.store import Store
from curve_storage.mds.state.tables import ClusterState, CopysetKey
from curve_storage.mds.topology import isolated_leaders
from curve_storage.mds.topology.heartbeat import Heartbeats
from curve_storage.mds.topology.metadata_version import STAMP_INTERVAL, Lineage
from curve_storage.mds.topology.registry import Topology
from curve_storage.mds.volumes import chunk_allocations
from curve_storage.mds.volumes.attachment import Attachments
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.gc import Cleaner
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.mds.volumes.node_liveness import Presence
from curve_storage.mds.volumes.segments import Segments
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.units import CHUNK_SIZE, SEGMENT_SIZE

T = TypeVar("T")
log = structlog.get_logger(source="mds.term")

EXPIRY_INTERVAL = 1.0
CLEANING_INTERVAL = 2.0
BACKGROUND_SHARE = 5.0
"""A background task pauses for at least this multiple of the duration of its last run."""


class Term:
    """Creates the services of a leadership term and runs their background tasks.

    `wait_for_leadership` blocks while it is uncertain whether this MDS is still the leader. No heartbeats or renewals
    are accepted then, so background work must not start either.

    Attributes:
        ended: Set when this MDS must resign.
        reason: Why it must resign.
    """

    def __init__(
        self,
        config: MdsConfig,
        clock: Clock,
        store: Store,
        signer: Signer,
        transport: Transport,
        *,
        rng: random.Random | None = None,
        on_event: Callable[[str, dict[str, object]], None] | None = None,
        members: Callable[[], Mapping[str, int]] = dict,
        settled: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._settled = settled
        self.ended = asyncio.Event()
        self.reason = ""
        self._closed = False
        self._tasks = TaskSet()
        state = ClusterState(store, self._abandoned)
        self.core = Core(config, clock, state, signer, rng or random.SystemRandom())
        if on_event is not None:
            self.core.on_event = on_event
        self.core.fencer = caller = CopysetCaller(transport, self._locate, clock)
        self.sessions = Sessions(self.core)
        # Restart the session timers on confirmation, because no client could renew its session before then.
        self.lineage = Lineage(self.core, transport, on_confirmed=self._listen)
        self.namespace = Namespace(self.core, self.sessions)
        self.attachments = Attachments(self.core, self.namespace, self.sessions)
        self.presence = Presence(self.core, self.sessions, self.attachments)
        self.allocations = ChunkAllocations(self.core, caller)
        self.segments = Segments(self.core, self.namespace, self.sessions, self.attachments, self.allocations)
        self.topology = Topology(self.core, self.lineage)
        self.heartbeats = Heartbeats(self.core, self.topology, self.lineage)
        self.scheduling = Scheduling(self.core)
        self.cleaner = Cleaner(self.core, self.namespace)
        self.filesystems = Filesystems(self.core)
        self.levels = Levels(self.core, members)
        self.recovery = Recovery(
            self.core, caller, self.lineage, self.namespace, self.sessions, self.allocations, settled
        )

    async def start(self, *, background: bool = True) -> int:
        """Load the records, start the background tasks, and return the number of records.

        Raises:
            CurveError: The records are corrupt or too new, etcd is unavailable, or leadership was lost.
        """
        count = await self.core.state.load()
        self.levels.check_own()
        await self._identify()
        await self.lineage.begin()
        self.core.monitor.started = self.core.clock.monotonic()
        self._listen()
        if (restore := self.core.tables.restore) is not None:
            self.core.restoring = str(load_backup.interrupted()) if restore.loading else "the restore has just started"
            if restore.loading:
                self.core.state.refuse(load_backup.interrupted())
                return count
            if background:
                self._spawn(self._recovery_loop())
        if background:
            self._spawn(self.lineage.ask())
            self._spawn(self._lineage_loop())
            self._spawn(self._loop("schedulers", self.core.config.schedulers.interval, self._schedule, self.core.wake))
            self._spawn(self._loop("sessions", EXPIRY_INTERVAL, self.sessions.expire))
            self._spawn(self._loop("cleaner", CLEANING_INTERVAL, self.cleaner.round))
            self._spawn(self._loop("levels", feature_level.INTERVAL, self.levels.round))
            self._spawn(self._loop("allocations", chunk_allocations.INTERVAL, self.allocations.complete_tables))
            self._spawn(self._loop("leaders", isolated_leaders.INTERVAL, lambda: isolated_leaders.depose(self.core)))
        return count

    def _listen(self) -> None:
        self.sessions.start()
        self.presence.start()

    async def _identify(self) -> None:
        """Create the cluster record, or check that the existing one matches the configuration and this version."""
        core = self.core
        cluster = core.tables.cluster
        wanted = core.config.cluster_id
        if cluster is None:
            made = wanted or f"{core.rng.getrandbits(128):032x}"
            await core.state.commit(
                ClusterRecord(
                    cluster_id=made, created_ms=core.now_ms(), segment_size=SEGMENT_SIZE, chunk_size=CHUNK_SIZE
                )
            )
            return
        if wanted and wanted != cluster.cluster_id:
            raise FailedPrecondition(
                f"etcd holds the metadata of cluster {cluster.cluster_id}, but the configured cluster_id is {wanted}",
                where=",".join(core.config.etcd.endpoints),
                todo="Correct cluster_id, or the endpoints or prefix of etcd",
            )
        if (cluster.segment_size, cluster.chunk_size) != (SEGMENT_SIZE, CHUNK_SIZE):
            raise FailedPrecondition(
                f"the cluster uses segments of {cluster.segment_size} bytes and chunks of {cluster.chunk_size} "
                "bytes, which this MDS does not support",
                where=",".join(core.config.etcd.endpoints),
                todo="Run the version of the MDS that created the cluster",
            )

    def resume(self, seconds: float) -> None:
        """Extend all heartbeat and session deadlines after `seconds` in which this MDS rejected requests."""
        self.core.monitor.excuse(seconds, self.core.clock.monotonic())
        self.sessions.excuse(seconds)
        self.recovery.excuse(seconds)
        self.presence.excuse(seconds)

    def close(self) -> None:
        """End the term: cancel the background tasks and make all further commits fail with NotLeader."""
        self._closed = True
        self.core.state.abandon(NotLeader("this MDS is no longer the leader", todo="Retry the request"))
        for task in self._tasks:
            if task.get_name().startswith("loop:"):
                task.cancel()

    def _abandoned(self, error: CurveError) -> None:
        self.reason = self.reason or str(error)
        self.ended.set()

    # ---- Requests and background tasks

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        name = getattr(work, "__qualname__", "")
        return self._tasks.spawn(work, name="loop:" + name if name.endswith("_loop") else name)

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a request to completion even if its caller disconnects, so that no change is left half done."""
        return await asyncio.shield(self._spawn(work))

    async def _recovery_loop(self) -> None:
        try:
            await self.recovery.persist()
        except Exception as error:
            log.exception("the metadata restore failed unexpectedly; resigning so that the next leader restarts it")
            self.core.state.abandon(Internal(f"the restore failed: {error!r}"))

    async def _lineage_loop(self) -> None:
        await self._loop("stamps", STAMP_INTERVAL, self.lineage.stamp)
        await self._loop("refused metadata", STAMP_INTERVAL, self.lineage.look_again, refused=True)

    async def _loop(
        self,
        name: str,
        interval: float,
        work: Callable[[], Awaitable[object]],
        wake: asyncio.Event | None = None,
        *,
        refused: bool = False,
    ) -> None:
        """Run `work` every `interval` seconds, or as soon as `wake` is set, until the metadata is rejected.

        With `refused`, run it only for as long as the metadata is rejected.
        """
        with suppress(CurveError):
            await self.lineage.confirmed(math.inf)
        pause, rest = to_next(interval, self.core.clock.monotonic()), 0.0
        while not self._closed and (self.core.state.refusal is not None) == refused:
            if wake is not None and rest <= interval:
                with suppress(TimeoutError):
                    await asyncio.wait_for(wake.wait(), pause)
                wake.clear()
            else:
                await asyncio.sleep(pause)
            if self._settled is not None:
                await self._settled()
            began = self.core.clock.monotonic()
            try:
                await work()
            except NotLeader:
                return
            except CurveError as error:
                log.warning("a background task failed; it will be retried", work=name, error=str(error))
            except Exception:
                # A bug in one run must not stop scheduling or garbage collection permanently.
                log.exception("a background task failed; it will be retried", work=name)
            # A run can take long in a very large cluster, and requests wait meanwhile. Pause in proportion to its
            # duration.
            now = self.core.clock.monotonic()
            rest = BACKGROUND_SHARE * (now - began)
            pause = max(to_next(interval, now), rest)

    async def _schedule(self) -> None:
        self.scheduling.round()
        for chunkserver in await self.topology.retire_drained():
            log.info("retired a chunkserver that has finished draining", chunkserver=chunkserver)

    def _locate(self, key: CopysetKey) -> Target:
        record = self.core.tables.copysets.get(key)
        if record is None:
            return Target({}, 0)
        report = self.core.monitor.leaders.get(key)
        members = {member: self.core.tables.address_of(member) for member in record.members}
        return Target(members, report.leader if report else 0)
