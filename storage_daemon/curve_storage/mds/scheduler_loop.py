"""Run the schedulers on the current cluster view, and start operations for the steps that they return."""

from __future__ import annotations

from curve_storage.errors import NotFound
from curve_storage.mds import feature_level
from curve_storage.mds.context import Core
from curve_storage.mds.schedulers import copyset_balance, leader_balance, recover, replica_count
from curve_storage.mds.state.records import CopysetRecord, SchedulerRecord
from curve_storage.mds.view.builder import RETIRED, view
from curve_storage.mds.view.model import Step, StepKind, View
from curve_storage.mds.view.operations import Finished
from curve_storage.mds.view.reports import Online

NAMES = (recover.NAME, replica_count.NAME, copyset_balance.NAME, leader_balance.NAME, feature_level.NAME)


class Scheduling:
    """Runs the enabled schedulers and ends operations that have timed out or lost their target."""

    def __init__(self, core: Core) -> None:
        self._core = core

    def enabled(self, name: str) -> bool:
        return self._core.scheduler_enabled(name)

    async def switch(self, name: str, enabled: bool) -> None:
        """Enable or disable a scheduler persistently, overriding the configuration."""
        if name not in NAMES:
            raise NotFound(
                f"there is no scheduler named {name!r}", where=name, todo=f"The schedulers are {', '.join(NAMES)}"
            )
        await self._core.state.commit(SchedulerRecord(name=name, enabled=enabled))

    def _view(self) -> View:
        core = self._core
        return view(
            core.tables,
            core.monitor,
            core.operators.steps(),
            now=core.clock.monotonic(),
            per_node=core.config.schedulers.per_chunkserver,
        )

    def round(self) -> list[Step]:
        """Run all enabled schedulers once and return the steps that were started.

        No step is started while a new leader is still collecting chunkserver reports.
        """
        core = self._core
        now = core.clock.monotonic()
        for finished in core.operators.expire(now) + self._hopeless(now):
            self._tell(finished)
        known = [r.id for r in core.tables.chunkservers.values() if r.admin != RETIRED]
        if not core.tables.copysets or core.monitor.in_grace(known, now):
            return []
        picture = self._view()
        picture.tried = core.operators.tried
        config = core.config.schedulers
        wanted: list[Step] = []
        if self.enabled(recover.NAME):
            wanted += recover.recover(picture)
        if self.enabled(replica_count.NAME):
            wanted += replica_count.replica(picture)
        if self.enabled(copyset_balance.NAME):
            wanted += copyset_balance.drain(picture)
            wanted += copyset_balance.spread(picture)
            wanted += copyset_balance.balance(picture, config.balance_tolerance)
        if self.enabled(leader_balance.NAME):
            wanted += leader_balance.leaders(picture, config.leader_transfers)
        return [step for step in wanted if self._begin(step)]

    def rapid_leader(self, pool: int) -> int:
        """Balance the leaders of a pool (0 for all) without a concurrency limit, and return the number of transfers."""
        picture = self._view()
        if pool and pool not in self._core.tables.pools:
            raise NotFound("no such pool", where=f"pool {pool}", todo="List them: curve pool list")
        steps = leader_balance.leaders(picture, len(picture.groups), pool)
        return sum(1 for step in steps if self._begin(step))

    def _begin(self, step: Step) -> bool:
        core = self._core
        record: CopysetRecord | None = core.tables.copysets.get(step.copyset)
        # The pool has been deleted in the meantime.
        if record is None:
            return False
        now, wall = core.clock.monotonic(), core.clock.wall()
        if not core.operators.add(step, record.epoch, now=now, wall=wall):
            return False
        core.on_event(
            "operator_started",
            {"copyset": step.copyset, "step": str(step), "scheduler": step.scheduler, "why": step.why},
        )
        return True

    def _hopeless(self, now: float) -> list[Finished]:
        """Cancel and return the operations whose copyset was deleted or whose target has stopped sending heartbeats."""
        core = self._core
        gone = []
        for key, step in core.operators.steps().items():
            online = core.monitor.online(step.target, now)
            leaves = step.kind is StepKind.REMOVE_PEER
            patience = Online.UNSTABLE if step.kind is StepKind.TRANSFER_LEADER else Online.OFFLINE
            if key not in core.tables.copysets or (not leaves and online.value >= patience.value):
                gone.append(key)
        return core.operators.cancel(gone, "the target chunkserver is not responding", now)

    def _tell(self, finished: Finished) -> None:
        step = finished.operator.step
        fields: dict[str, object] = {"copyset": step.copyset, "step": str(step), "why": finished.why}
        self._core.on_event(f"operator_{finished.outcome}", fields)
