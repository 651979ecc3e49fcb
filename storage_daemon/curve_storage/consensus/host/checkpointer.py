"""Checkpoints: they release log segments, and the groups that hold the log back come first."""

from __future__ import annotations

import asyncio
import time

from curve_storage.consensus.api import CheckpointPace
from curve_storage.consensus.host.context import HostParts
from curve_storage.consensus.host.relocator import Relocation
from curve_storage.consensus.host.segment_preallocator import SegmentSupply
from curve_storage.consensus.multiraft.group import Group
from curve_storage.errors import CurveError, Internal, StoreReadOnly
from curve_storage.telemetry import logs

log = logs.get("consensus.checkpoints")


class Checkpointer:
    """One checkpoint at a time per process, beside it one of the slow ones: they compete for the same disk."""

    def __init__(self, host: HostParts, segments: SegmentSupply) -> None:
        self._host = host
        self._segments = segments
        self._relocation = Relocation(host, segments)
        self._task: asyncio.Task[None] | None = None
        self._slow: asyncio.Task[None] | None = None
        self._slow_group: Group | None = None
        self._complained = -1
        self._pace = CheckpointPace(host.config.checkpoint_bytes, host.config.checkpoint_interval)

    def tick(self, now: float) -> None:
        """Starts what is due; cheap otherwise."""
        if self._task is None or self._task.done():
            due = self._due(now)
            if due or self._host.engine.log.stalled:
                self._task = self._host.spawn(self._run(due), "checkpoint")
        self._watch_stall()

    def _due(self, now: float) -> list[Group]:
        host = self._host
        engine = host.engine
        due: list[Group] = []
        if self._relocation.due:
            due = [group for number in engine.log.holding() if (group := engine.groups.get(number)) is not None]
        for group in engine.groups.values():
            if group in due or group.raft is None or not group.applied_bytes:
                continue
            pace = group.machine.pace() or self._pace
            if group.applied_bytes >= pace.after_bytes or now - group.checkpointed_at >= pace.after_seconds:
                due.append(group)
        return [group for group in due if not group.installing and not self._waits(group)]

    def _is_slow(self, group: Group) -> bool:
        return (group.machine.pace() or self._pace).slow

    def _waits(self, group: Group) -> bool:
        """For another slow one."""
        return self._slow is not None and not self._slow.done() and self._is_slow(group)

    async def _run(self, due: list[Group]) -> None:
        for group in due:
            if not self._is_slow(group):
                await self.checkpoint(group)
            elif not self._waits(group):
                self._slow_group = group
                self._slow = self._host.spawn(self._run_slow(group), "slow-checkpoint")
        freed = self.release()
        shared = self._host.engine.log
        if self._relocation.due:
            await self._relocation.run()
            freed = self.release() or freed
        # What a batch brings may be applied when it is durable, and a checkpoint then frees the log.
        room_comes = freed or self._segments.recycling or self._host.syncing or shared.pool.free or shared.relocating
        room_comes = room_comes or self._slow_one_frees()
        if shared.stalled and not room_comes and shared.pool.files >= shared.pool.limit:
            # What fills the log is not committed yet: it must move, or a vote or a truncation get in to settle it.
            await self._relocation.run(beyond_limit=True)

    async def _run_slow(self, group: Group) -> None:
        await self.checkpoint(group)
        self.release()

    def _slow_one_frees(self) -> bool:
        """Whether a slow checkpoint is under way, and entries may leave the log with it."""
        group = self._slow_group
        if group is None or group.raft is None or self._slow is None or self._slow.done():
            return False
        return group.log.releasable(group.raft.log.applied) > group.log.releasable()

    async def checkpoint(self, group: Group) -> None:
        host = self._host
        engine = host.engine
        if group.checkpointing or group.installing or group.raft is None:
            return
        group.checkpointing = True
        started = time.perf_counter()
        group.applied_bytes = 0
        try:
            index = await host.disk_wait.for_room(group.machine.checkpoint())
        except StoreReadOnly as error:
            log.warning("no checkpoint while the store is read-only", group=group.id, error=str(error))
            group.applied_bytes = 1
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
        if raft is not None and engine.groups.get(group.id) is group:
            # No-ops and memberships after the last command need no state machine.
            engine.checkpointed(group, index)

    def release(self) -> bool:
        files = self._host.engine.collect()
        if files:
            self._segments.recycle(files)
        return bool(files)

    def _watch_stall(self) -> None:
        engine = self._host.engine
        metrics = self._host.metrics
        stalled = engine.log.stalled
        if not stalled:
            if self._complained >= 0:
                log.info("the log has room again")
                metrics.stalled.set(0)
                metrics.blocking_group.set(0)
                self._complained = -1
            return
        _, blockers = engine.log.needed()
        culprit = blockers[0] if blockers else 0
        metrics.stalled.set(1)
        metrics.blocking_group.set(culprit)
        if culprit != self._complained:
            self._complained = culprit
            log.warning(
                "the log is full: writes wait for a checkpoint",
                group=culprit,
                blockers=len(blockers),
                segments=len(engine.log.segments),
                todo="Raise log.max_size if this recurs; the group's checkpoint is being forced",
            )
