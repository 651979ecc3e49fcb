"""One leadership term of the MDS: the services that exist only on the leader, and their background tasks.

All of this is created when the MDS wins the election and discarded when it stops leading, so no state outlives a term
except what is in etcd. The background tasks begin only once the chunkservers have *confirmed* that they have seen no
newer metadata than etcd holds. If one has, the metadata is *refused* (`state.refusal`): requests fail, and the ordinary
tasks end. See `topology.metadata_version`.

For that comparison, the metadata has a version number, the *stamp*, which a background task raises as it changes. Each
chunkserver stores the newest stamp that it has seen on its disk, as its *mark*.

A *rescue* makes the copysets that have permanently lost their quorum continue from a surviving replica.

A *restore* of the metadata has two stages, during which `tables.restore` exists. A backup is first *loaded* into etcd,
and `RestoreProcedure` then brings it up to date from the chunkservers. Each new term starts that procedure again.
"""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from curve_storage.aio.repeat import StopRepeating, idle, repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock, seconds_to_next_tick
from curve_storage.errors import CurveError, FailedPrecondition, Internal, NotLeader
from curve_storage.mds import feature_level, key_rotation
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.context import MdsContext, Signer
from curve_storage.mds.copyset_rpc import CopysetCaller, CopysetLocation, Transport
from curve_storage.mds.copyset_survey import CopysetSurveyor
from curve_storage.mds.feature_level import FeatureLevelManager
from curve_storage.mds.filesystems.mounts import Mounts
from curve_storage.mds.filesystems.refusals import Refusals
from curve_storage.mds.filesystems.registry import FilesystemRegistry
from curve_storage.mds.health import ClusterHealth
from curve_storage.mds.master_keys import MasterKeys
from curve_storage.mds.pool_space import PoolSpace
from curve_storage.mds.rescue.filesystems import FilesystemRescue
from curve_storage.mds.rescue.procedure import RescueProcedure
from curve_storage.mds.rescue.volumes import VolumeRescue
from curve_storage.mds.restore import load_backup
from curve_storage.mds.restore.procedure import RestoreProcedure
from curve_storage.mds.scheduler_loop import SchedulerLoop
from curve_storage.mds.snapshots import cleaner, usage
from curve_storage.mds.snapshots.clones import Clones
from curve_storage.mds.snapshots.flattening import Flattening
from curve_storage.mds.snapshots.flushes import Flushes
from curve_storage.mds.snapshots.limits import SnapshotLimits
from curve_storage.mds.snapshots.pending_clones import PendingClones
from curve_storage.mds.snapshots.registry import Snapshots
from curve_storage.mds.snapshots.retirement import SegmentRetirement
from curve_storage.mds.snapshots.rollback import Rollbacks
from curve_storage.mds.state.cluster_state import ClusterState
from curve_storage.mds.state.records import ClusterRecord, RestoreRecord
from curve_storage.mds.state.store import Store
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.topology import isolated_leaders
from curve_storage.mds.topology.admin_state import AdminStates
from curve_storage.mds.topology.heartbeat import HeartbeatHandler
from curve_storage.mds.topology.metadata_stamp import STAMP_INTERVAL
from curve_storage.mds.topology.metadata_version import MetadataVersionGuard
from curve_storage.mds.topology.pool_creation import PoolCreation
from curve_storage.mds.topology.pool_deletion import PoolDeletion
from curve_storage.mds.topology.pool_growth import PoolGrowth
from curve_storage.mds.topology.registry import TopologyRegistry
from curve_storage.mds.view.cluster_time import ClusterClock
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.mds.volumes import facts
from curve_storage.mds.volumes.attachment import Attachments
from curve_storage.mds.volumes.broken_volumes import BrokenVolumes
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.cuts import Cuts
from curve_storage.mds.volumes.gc import VolumeGarbageCollector
from curve_storage.mds.volumes.instant_restores import InstantRestores
from curve_storage.mds.volumes.loss_acceptance import LossAcceptance
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.mds.volumes.node_liveness import NodeLiveness
from curve_storage.mds.volumes.opening import VolumeOpener
from curve_storage.mds.volumes.purging import FULL_DISK_INTERVAL, SEGMENT_LIMIT_INTERVAL, TrashPurger
from curve_storage.mds.volumes.segments import Segments
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.rpc.overload import MAX_STRETCH
from curve_storage.telemetry import logs
from curve_storage.units import CHUNK_SIZE, SEGMENT_SIZE

log = logs.get("mds.term")

EXPIRY_INTERVAL = 1.0
CLEANING_INTERVAL = 2.0
RESCUE_INTERVAL = 1.0
BACKGROUND_PAUSE_FACTOR = 5.0
"""A background task pauses for at least this multiple of the duration of its last run."""


class LeaderTerm:
    """Creates the services of a leadership term and runs their background tasks.

    `wait_for_leadership` blocks while it is uncertain whether this MDS is still the leader. No heartbeats or renewals
    are accepted then, so background work must not start either. `tables` are the current records, if this MDS
    already has them. `members` returns the highest feature level that each running MDS supports, by name.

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
        wait_for_leadership: Callable[[], Awaitable[None]] | None = None,
        tables: Tables | None = None,
        master_keys: MasterKeys | None = None,
    ) -> None:
        self._wait_for_leadership = wait_for_leadership
        self.ended = asyncio.Event()
        self.reason = ""
        self._closed = False
        self._tasks = TaskSet()
        state = ClusterState(store, self._abandoned, tables)
        cluster_clock = clock if isinstance(clock, ClusterClock) else ClusterClock(clock)
        self.context = MdsContext(config, cluster_clock, state, signer, rng or random.SystemRandom())
        if master_keys is not None:
            self.context.master_keys = master_keys
        if on_event is not None:
            self.context.on_event = on_event
        caller = CopysetCaller(transport, self._locate, clock)
        self.pools = OpenPools(state)
        self.space = PoolSpace(self.context, self.pools)
        self.sessions = Sessions(self.context)
        # Restart the session timers when the MDS begins to serve volumes, because no client could renew its session
        # before then.
        self.version_guard = MetadataVersionGuard(
            self.context, transport, on_confirmed=self._restart_timers, get_restore_status=self._get_restore_status
        )
        self.namespace = Namespace(self.context, self.space, self.sessions)
        self.attachments = Attachments(self.context, caller, self.namespace, self.sessions)
        self.opener = VolumeOpener(self.context, self.namespace, self.sessions, self.attachments)
        self.node_liveness = NodeLiveness(self.context, self.sessions, self.attachments)
        self.broken_volumes = BrokenVolumes(self.context)
        self.allocations = ChunkAllocations(caller)
        # *Facts* are copies of each volume's records in the copysets, from which a restore rebuilds the metadata.
        self.facts = facts.FactRecorder(self.context, self.pools, caller)
        # A *cut* tells the copysets a volume's snapshot number and the list of its snapshots.
        cuts = Cuts(self.context, caller, self.facts)
        self.segments = Segments(
            self.context,
            self.pools,
            caller,
            self.namespace,
            self.sessions,
            self.attachments,
            self.allocations,
            cuts,
            self.facts,
        )
        self.instant_restores = InstantRestores(self.context, self.segments)
        # A *flush* asks the node that writes to a volume to write back its cache.
        self.flushes = Flushes(self.context.rng)
        self.meter = usage.SpaceMeter(self.context, self.pools, self.space, caller)
        limits = SnapshotLimits(self.context, self.space, self.meter)
        self.snapshots = Snapshots(
            self.context, self.namespace, self.sessions, cuts, self.facts, self.flushes, limits, self.instant_restores
        )
        pending_clones = PendingClones(self.context, caller, self.attachments, self.allocations, cuts, self.facts)
        self.clones = Clones(
            self.context, self.pools, self.space, self.namespace, self.facts, self.snapshots, pending_clones
        )
        self.rollbacks = Rollbacks(self.context, self.namespace, self.sessions, self.snapshots, pending_clones)
        # *Flattening* copies shared data into a clone. *Retirement* discards segments that a volume no longer uses.
        self.flattening = Flattening(self.context, caller, self.namespace)
        retirement = SegmentRetirement(self.context, caller, self.facts)
        self.snapshot_cleaner = cleaner.SnapshotCleaner(
            self.context, cuts, self.snapshots, pending_clones, retirement, self.flattening
        )
        self.topology = TopologyRegistry(self.context, self.version_guard)
        self.admin_states = AdminStates(self.context)
        self.pool_creation = PoolCreation(self.context)
        self.pool_growth = PoolGrowth(self.context, self.pools)
        self.pool_deletion = PoolDeletion(self.context, self.pools, self.space)
        self.scheduler_loop = SchedulerLoop(self.context)
        self.filesystems = FilesystemRegistry(self.context, self.pools)
        filesystem_rescue = FilesystemRescue(self.context, self.filesystems)
        self.loss_acceptance = LossAcceptance(
            self.context, self.segments, self.allocations, filesystem_rescue.fence_store_users
        )
        self.rescue = RescueProcedure(
            self.context,
            transport,
            VolumeRescue(self.context, caller, self.sessions, self.allocations, cuts, self.facts, pending_clones),
            filesystem_rescue,
        )
        self.heartbeats = HeartbeatHandler(
            self.context,
            self.topology,
            self.admin_states,
            self.version_guard,
            self.meter,
            self.rescue,
            self.scheduler_loop.wake.set,
        )
        self._replace_isolated_leaders = partial(isolated_leaders.replace_isolated_leaders, self.context, caller)
        self.purger = TrashPurger(self.context, self.pools, self.space, self.namespace)
        self.garbage_collector = VolumeGarbageCollector(self.context, caller, self.purger, self.facts)
        self.mounts = Mounts(self.context, self.filesystems)
        self.refusals = Refusals(self.context)
        self.key_rotation = key_rotation.KeyRotation(self.context, caller, self.facts, self.filesystems)
        self.feature_levels = FeatureLevelManager(self.context, members)
        self.restore = RestoreProcedure(
            self.context,
            caller,
            self.version_guard,
            self.namespace,
            wait_for_leadership,
        )
        self.surveyor = CopysetSurveyor(self.context, lambda: bool(self.restore.status), self.pool_growth.is_starting)
        self.health = ClusterHealth(
            self.context,
            self.surveyor,
            get_restore_status=self._get_restore_status,
            get_lost_clusters=self.version_guard.lost_clusters,
            get_space_reserve=lambda: self.meter.reserve,
        )

    def _get_restore_status(self) -> str:
        return self.restore.status

    async def start(self, *, background: bool = True, is_rolled_back: bool = False) -> int:
        """Load the records, start the background tasks, and return the number of records that were read.

        Without `background`, no task is started, and the caller runs the background work itself. `is_rolled_back` says
        that etcd may have lost its latest changes, which the chunkservers' marks do not reveal if they were made in the
        last few seconds. It starts a restore that loads no backup, and only brings the present records up to date.

        Raises:
            CurveError: The records are corrupt or too new, etcd is unavailable, or leadership was lost.
        """
        count = await self.context.state.load()
        await self.space.ledger.load()
        self.feature_levels.check_supported()
        await self._check_cluster_record()
        if is_rolled_back and self.context.tables.restore is None:
            await self.context.state.commit(RestoreRecord(id=self.context.rng.getrandbits(63)))
        await self.version_guard.begin()
        # Loading can take long, and nobody could report meanwhile, so all timeouts count from now.
        self.context.monitor.started = self.context.clock.monotonic()
        self._restart_timers()
        if (restore := self.context.tables.restore) is not None:
            self.restore.status = (
                str(load_backup.interrupted_error()) if restore.loading else "the restore has just started"
            )
            # A partly loaded backup cannot be served or completed. The MDS only waits for the restore to be repeated.
            if restore.loading:
                self.context.state.refuse(load_backup.interrupted_error())
                return count
            if background:
                self._spawn(self._restore_loop())
        if background:
            self._start_background_tasks()
        return count

    def _start_background_tasks(self) -> None:
        self._spawn(self.version_guard.request_reports())
        self._spawn(self._metadata_version_loop())
        self._spawn(
            self._loop("schedulers", self.context.config.schedulers.interval, self._schedule, self.scheduler_loop.wake)
        )
        self._spawn(self._loop("sessions", EXPIRY_INTERVAL, self.sessions.expire))
        self._spawn(self._loop("cleaner", CLEANING_INTERVAL, self.garbage_collector.run_once))
        self._spawn(self._loop("snapshots", cleaner.INTERVAL_SECONDS, self.snapshot_cleaner.run_once))
        self._spawn(self._loop("facts", facts.INTERVAL_SECONDS, self.facts.run_once))
        if self.context.config.encryption_keys is not None:
            self._spawn(self._loop("keys", key_rotation.INTERVAL_SECONDS, self.key_rotation.run_once))
        self._spawn(self._loop("usage", usage.INTERVAL_SECONDS, self.meter.run_once))
        self._spawn(self._loop("full disks", FULL_DISK_INTERVAL, self.garbage_collector.relieve_full_disks))
        self._spawn(self._loop("trash", SEGMENT_LIMIT_INTERVAL, self.purger.limit_trashed_segments))
        self._spawn(self._loop("levels", feature_level.INTERVAL, self.feature_levels.run_once))
        self._spawn(self._loop("leaders", isolated_leaders.INTERVAL, self._replace_isolated_leaders))
        # During a restore, the rescue must not wait for the confirmation of the metadata. The confirmation waits for
        # the restore, which may be waiting for copysets that only a rescue can bring back.
        is_restoring = self.restore.running
        self._spawn(self._loop("rescue", RESCUE_INTERVAL, self.rescue.run_once, unconfirmed=is_restoring))

    def _restart_timers(self) -> None:
        self.sessions.start()
        self.node_liveness.start()

    async def _check_cluster_record(self) -> None:
        """Create the cluster record, or check that the existing one matches the configuration and this version."""
        context = self.context
        cluster = context.tables.cluster
        configured = context.config.cluster_id
        if cluster is None:
            cluster_id = configured or f"{context.rng.getrandbits(128):032x}"
            await context.state.commit(
                ClusterRecord(
                    cluster_id=cluster_id, created_ms=context.now_ms(), segment_size=SEGMENT_SIZE, chunk_size=CHUNK_SIZE
                )
            )
            return
        if configured and configured != cluster.cluster_id:
            raise FailedPrecondition(
                f"etcd holds the metadata of cluster {cluster.cluster_id}, "
                f"but the configured cluster_id is {configured}",
                where=",".join(context.config.etcd.endpoints),
                todo="Correct cluster_id, or the endpoints or prefix of etcd",
            )
        if (cluster.segment_size, cluster.chunk_size) != (SEGMENT_SIZE, CHUNK_SIZE):
            raise FailedPrecondition(
                f"the cluster uses segments of {cluster.segment_size} bytes and chunks of {cluster.chunk_size} "
                "bytes, which this MDS does not support",
                where=",".join(context.config.etcd.endpoints),
                todo="Run the version of the MDS that created the cluster",
            )

    def resume(self, seconds: float) -> None:
        """Extend all heartbeat and session deadlines after `seconds` in which this MDS rejected requests."""
        self.context.monitor.extend_deadlines(seconds, self.context.clock.monotonic())
        self.sessions.extend_deadlines(seconds)
        self.node_liveness.extend_deadlines(seconds)

    def allow_for_overload(self, seconds: float) -> None:
        """Extend the timeouts of sessions, nodes and chunkservers after `seconds` in which this MDS was overloaded.

        A small part of that time still counts towards the timeouts, so that they expire even if the overload never
        ends. Unlike `resume`, this does not postpone steps that merely wait for some time.
        """
        # Only 1 / MAX_STRETCH of the time counts, so a timeout lasts at most MAX_STRETCH times as long.
        excused = seconds - seconds / MAX_STRETCH
        self.context.monitor.excuse_silence(excused, self.context.clock.monotonic())
        self.sessions.extend_deadlines(excused)
        self.node_liveness.extend_deadlines(excused)

    def close(self) -> None:
        """End the term: cancel the background tasks and make all further commits fail with NotLeader."""
        self._closed = True
        self.flushes.end_polls()
        self.context.state.abandon(NotLeader("this MDS is no longer the leader", todo="Retry the request"))
        for task in self._tasks:
            if task.get_name().startswith("loop:"):
                task.cancel()

    def _abandoned(self, error: CurveError) -> None:
        """Make this MDS resign. The cluster state calls this when it is abandoned and accepts no more commits."""
        self.reason = self.reason or str(error)
        self.ended.set()

    # ---- Requests and background tasks

    def _spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        name = getattr(work, "__qualname__", "")
        # `close` cancels the methods whose names end in "_loop", but lets requests run to their end.
        return self._tasks.spawn(work, name="loop:" + name if name.endswith("_loop") else name)

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a request to completion even if its caller disconnects, so that no change is left half done."""
        return await asyncio.shield(self._spawn(work))

    async def _restore_loop(self) -> None:
        try:
            await self.restore.run()
        except Exception as error:
            log.exception("the metadata restore failed unexpectedly; resigning so that the next leader restarts it")
            self.context.state.abandon(Internal(f"the restore failed: {error!r}"))

    async def _metadata_version_loop(self) -> None:
        await self._loop("stamps", STAMP_INTERVAL, self.version_guard.stamp)
        # The first loop ends if the metadata is found to be outdated. This one then ends the term once the contents of
        # etcd have been replaced, so that the next term loads them.
        await self._loop("refused metadata", STAMP_INTERVAL, self.version_guard.recheck_rejected, refused=True)

    async def _loop(
        self,
        name: str,
        interval: float,
        work: Callable[[], Awaitable[object]],
        wake: asyncio.Event | None = None,
        *,
        refused: bool = False,
        unconfirmed: bool = False,
    ) -> None:
        """Run a background task every `interval` seconds, or as soon as `wake` is set.

        The loop ends with the leadership term, or when the metadata in etcd is found to be outdated. With `refused`, it
        instead runs only for as long as the metadata is considered outdated. With `unconfirmed`, it starts before the
        chunkservers have confirmed the metadata.
        """
        # The error means that the metadata was refused, which the `until` condition below deals with.
        with suppress(CurveError):
            await self.version_guard.wait_confirmed(0 if unconfirmed else math.inf)
        cooldown = 0.0

        async def run_once() -> None:
            nonlocal cooldown
            if self._wait_for_leadership is not None:
                with idle():
                    await self._wait_for_leadership()
            began = self.context.clock.monotonic()
            try:
                await work()
            except NotLeader:
                # Another MDS may lead by now, so this term must do no more work.
                raise StopRepeating from None
            finally:
                # A run can take long in a very large cluster, and requests wait meanwhile. Pause in proportion to its
                # duration.
                cooldown = BACKGROUND_PAUSE_FACTOR * (self.context.clock.monotonic() - began)

        def choose_pause() -> float:
            return max(seconds_to_next_tick(interval, self.context.clock.monotonic()), cooldown)

        await repeat(
            name,
            run_once,
            interval=choose_pause,
            pause_first=True,
            wake=wake,
            # After a long run, `wake` must not cut the pause short.
            may_wake=lambda: cooldown <= interval,
            until=lambda: self._closed or (self.context.state.refusal is not None) != refused,
            restart_helps=True,
            log=log,
            failure="a background task failed; it will be retried",
        )

    async def _schedule(self) -> None:
        await self.scheduler_loop.run()
        for chunkserver in await self.admin_states.retire_drained():
            log.info("retired a chunkserver that has finished draining", chunkserver=chunkserver)
        await self.pool_growth.grow_pools()

    def _locate(self, key: CopysetKey) -> CopysetLocation:
        record = self.context.tables.copysets.get(key)
        if record is None:
            return CopysetLocation({}, 0, is_given_up=key in self.context.tables.lost_copysets)
        report = self.context.monitor.leaders.get(key)
        members = {member: self.context.tables.address_of(member) for member in record.members}
        is_local = (pool := self.context.tables.pools.get(record.pool)) is not None and pool.is_local
        return CopysetLocation(members, report.leader if report else 0, is_local, self.context.is_lost_local(key))
