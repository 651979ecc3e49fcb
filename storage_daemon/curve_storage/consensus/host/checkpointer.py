"""Schedule state machine checkpoints, which allow write-ahead log (WAL) segments to be reclaimed.

A checkpoint syncs a group's state to its own files, after which the group no longer needs its older entries. All groups
share the WAL, so a single group without a recent checkpoint can keep it full. The WAL is then *stalled*, and all writes
wait. Entries that even a checkpoint cannot release are left to the `Relocator`: those that are uncommitted, or are kept
for a member that is receiving a snapshot. It rewrites them at the end of the WAL, which frees their old segments.

A group cannot be checkpointed while its `raft` is None, which means that the replica is damaged, or while it is
`installing` a snapshot that replaces its state.

A checkpoint is *slow* if the state machine's `CheckpointPolicy` says that it can take long. Such a checkpoint runs in a
task of its own, so that it does not delay those of the other groups. The WAL's `pool` holds its segment files: `limit`
is how many it may have, `files` how many exist, and `free` those that are ready for use.
"""

import asyncio
import time

from curve_storage.consensus.api import CheckpointPolicy
from curve_storage.consensus.host.context import RaftHostContext
from curve_storage.consensus.host.relocator import Relocator
from curve_storage.consensus.host.segment_preallocator import SegmentPreallocator
from curve_storage.consensus.multiraft.group import Group
from curve_storage.errors import CurveError, Internal, StoreReadOnly
from curve_storage.telemetry import logs

log = logs.get("consensus.checkpoints")


class Checkpointer:
    """Runs the checkpoints of all groups, starting with those that need the oldest WAL segments.

    Checkpoints compete for the same disk, so at most one ordinary and one slow checkpoint run at a time.
    """

    def __init__(self, host: RaftHostContext, segments: SegmentPreallocator) -> None:
        self._host = host
        self._segments = segments
        self._relocation = Relocator(host, segments)
        # The task that runs the due checkpoints one after another, and the separate task of a slow one.
        self._task: asyncio.Task[None] | None = None
        self._slow: asyncio.Task[None] | None = None
        self._slow_group: Group | None = None
        self._logged_blocker: int | None = None
        """The group last logged as keeping the WAL full (0 if there was none), or None while the WAL has space."""
        self._default_policy = CheckpointPolicy(host.config.checkpoint_bytes, host.config.checkpoint_interval)

    def tick(self, now: float) -> None:
        """Start the state machine checkpoints that are due, and log changes of whether the WAL is full."""
        if self._task is None or self._task.done():
            due = self._due(now)
            if due or self._host.engine.log.stalled:
                self._task = self._host.spawn(self._run(due), "checkpoint")
        self._report_full_wal()

    def _due(self, now: float) -> list[Group]:
        """Return the groups that need a checkpoint: those that hold up the WAL, then those due by their policy."""
        host = self._host
        engine = host.engine
        due: list[Group] = []
        # If at least half of the WAL is still needed, checkpoint the groups that need its oldest segments.
        if self._relocation.due:
            due = [
                group for group_id in engine.log.blocking_groups() if (group := engine.groups.get(group_id)) is not None
            ]
        for group in engine.groups.values():
            if group in due or group.raft is None or not group.needs_checkpoint:
                continue
            policy = group.machine.checkpoint_policy() or self._default_policy
            if group.applied_bytes >= policy.after_bytes or now - group.checkpointed_at >= policy.after_seconds:
                due.append(group)
        return [group for group in due if not group.installing and not self._is_blocked_by_slow_checkpoint(group)]

    def _is_slow(self, group: Group) -> bool:
        return (group.machine.checkpoint_policy() or self._default_policy).slow

    def _is_blocked_by_slow_checkpoint(self, group: Group) -> bool:
        """Return whether the group must wait, because its checkpoints are slow and another slow one is running."""
        return self._slow is not None and not self._slow.done() and self._is_slow(group)

    async def _run(self, due: list[Group]) -> None:
        """Checkpoint the groups in `due`, reclaim segments, and relocate entries if that has not freed enough."""
        for group in due:
            if not self._is_slow(group):
                await self.checkpoint(group)
            elif not self._is_blocked_by_slow_checkpoint(group):
                self._slow_group = group
                self._slow = self._host.spawn(self._run_slow(group), "slow-checkpoint")
        freed = self.release()
        wal = self._host.engine.log
        if self._relocation.due:
            await self._relocation.run()
            freed = self.release() or freed
        is_at_limit = wal.stalled and wal.pool.files >= wal.pool.limit
        if is_at_limit and not freed and not self._is_space_expected():
            # The WAL is full of uncommitted entries. Exceed the limit, so that they can be relocated, or so that a vote
            # or a truncation that resolves them can be written.
            await self._relocation.run(beyond_limit=True)

    def _is_space_expected(self) -> bool:
        """Return whether the WAL may get space without exceeding its size limit, which is the last resort."""
        wal = self._host.engine.log
        is_segment_coming = bool(self._segments.recycling or wal.pool.free or wal.relocating)
        # Once the batch being written is durable, its entries may be applied, and a checkpoint can then free space.
        return is_segment_coming or self._host.syncing or self._slow_checkpoint_will_free_space()

    async def _run_slow(self, group: Group) -> None:
        await self.checkpoint(group)
        self.release()

    def _slow_checkpoint_will_free_space(self) -> bool:
        """Return whether a long-running checkpoint is in progress that will allow WAL entries to be discarded."""
        group = self._slow_group
        if group is None or group.raft is None or self._slow is None or self._slow.done():
            return False
        # Compare what may be discarded after a checkpoint at the applied index with what may be discarded now.
        return group.log.releasable(group.raft.log.applied) > group.log.releasable()

    async def checkpoint(self, group: Group) -> None:
        """Checkpoint the group's state machine. Any failure other than a read-only store is fatal to the host."""
        host = self._host
        engine = host.engine
        if group.checkpointing or group.installing or group.raft is None:
            return
        group.checkpointing = True
        started = time.perf_counter()
        # Reset the count first, because the commands that are applied meanwhile count towards the next checkpoint.
        group.applied_bytes = 0
        group.is_checkpoint_requested = False
        try:
            index = await host.disk_watchdog.track_maintenance(group.machine.checkpoint())
        except StoreReadOnly as error:
            log.warning("skipping a checkpoint because the store is read-only", group=group.id, error=str(error))
            group.is_checkpoint_requested = True
            return
        except CurveError as error:
            host.fatal(error)
            return
        except Exception as error:
            host.fatal(Internal(f"checkpoint failed: {type(error).__name__}: {error}", where=f"group {group.id}"))
            return
        finally:
            group.checkpointing = False
            group.checkpointed_at = host.clock.monotonic()
        host.metrics.checkpoints.observe(time.perf_counter() - started)
        raft = group.raft
        # The replica may have been damaged, removed or recreated during the checkpoint.
        if raft is not None and engine.groups.get(group.id) is group:
            # The index also covers no-op and membership entries, which do not change the state machine.
            engine.checkpointed(group, index)

    def release(self) -> bool:
        """Start recycling the WAL segments that are no longer needed, and return whether there were any."""
        files = self._host.engine.reclaim_segments()
        if files:
            self._segments.recycle(files)
        return bool(files)

    def _report_full_wal(self) -> None:
        """Update the metrics about a full WAL, and log when it fills up, recovers or is blocked by another group."""
        engine = self._host.engine
        metrics = self._host.metrics
        stalled = engine.log.stalled
        if not stalled:
            if self._logged_blocker is not None:
                log.info("the write-ahead log has free space again; writes resume")
                metrics.stalled.set(0)
                metrics.blocking_group.set(0)
                self._logged_blocker = None
            return
        blockers = engine.log.groups_needing_oldest_segment()
        blocker = blockers[0] if blockers else 0
        metrics.stalled.set(1)
        metrics.blocking_group.set(blocker)
        if blocker != self._logged_blocker:
            self._logged_blocker = blocker
            log.warning(
                "the write-ahead log is full; writes are blocked until a checkpoint frees space",
                group=blocker,
                blockers=len(blockers),
                segments=len(engine.log.segments),
                hint="Raise log.max_size if this recurs; the group's checkpoint is being forced",
            )
