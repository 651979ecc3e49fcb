"""Run the schedulers periodically, and start the replica moves and leader transfers that they propose."""

from __future__ import annotations

from curve_storage.errors import NotFound
from curve_storage.mds import feature_level
from curve_storage.mds.context import MdsContext
from curve_storage.mds.schedulers import copyset_balance, leader_balance, recover, replica_count
from curve_storage.mds.state.records import CopysetRecord, SchedulerRecord
from curve_storage.mds.view.builder import RETIRED, build_view
from curve_storage.mds.view.model import ClusterView, Step, StepKind
from curve_storage.mds.view.operations import FinishedOperation
from curve_storage.mds.view.reports import OnlineState

_EFFECT_OF_DISABLING = {
    recover.NAME: "lost replicas are not rebuilt",
    replica_count.NAME: "missing replicas are not added",
    copyset_balance.NAME: "chunkservers are not drained or balanced, and pools do not grow",
    leader_balance.NAME: "Raft leaders are not balanced",
    feature_level.NAME: "the feature level does not rise automatically",
}
NAMES = tuple(_EFFECT_OF_DISABLING)


class SchedulerLoop:
    """Runs the enabled schedulers and ends operations that have timed out or lost their target."""

    def __init__(self, context: MdsContext) -> None:
        self._context = context
        self._runs = 0

    def enabled(self, name: str) -> bool:
        return self._context.scheduler_enabled(name)

    def describe_disabled(self) -> list[str]:
        """Return a notice for each disabled scheduler.

        These are not health reasons, because the operator waits for a healthy cluster before it restarts a daemon.
        """
        return [
            f"the {name} scheduler is disabled, so {effect}. To enable it, run: curve scheduler enable {name}"
            for name, effect in _EFFECT_OF_DISABLING.items()
            if not self.enabled(name)
        ]

    async def set_enabled(self, name: str, enabled: bool) -> None:
        """Enable or disable a scheduler persistently, overriding the configuration."""
        if name not in NAMES:
            raise NotFound(
                f"there is no scheduler named {name!r}", where=name, todo=f"The schedulers are {', '.join(NAMES)}"
            )
        await self._context.state.commit(SchedulerRecord(name=name, enabled=enabled))

    def _view(self) -> ClusterView:
        context = self._context
        return build_view(
            context.tables,
            context.monitor,
            context.operations.steps(),
            now=context.clock.monotonic(),
            per_node=context.config.schedulers.per_chunkserver,
        )

    def run_once(self) -> list[Step]:
        """Run all enabled schedulers once, and return the replica moves and leader transfers that were started.

        Nothing is started while a new MDS leader is still collecting chunkserver reports.
        """
        context = self._context
        now = context.clock.monotonic()
        for finished in context.operations.expire(now) + self._cancel_unreachable(now):
            self._log_finished(finished)
        known = [r.id for r in context.tables.chunkservers.values() if r.admin != RETIRED]
        if not context.tables.copysets or context.monitor.in_grace(known, now):
            return []
        cluster_view = self._view()
        self._runs += 1
        cluster_view.failed_attempts = context.operations.failed_attempts
        config = context.config.schedulers
        planned: list[Step] = []
        if self.enabled(recover.NAME):
            planned += recover.recover(cluster_view)
        if self.enabled(replica_count.NAME):
            planned += replica_count.adjust_replica_counts(cluster_view)
        if self.enabled(copyset_balance.NAME):
            planned += copyset_balance.drain(cluster_view)
            planned += copyset_balance.spread(cluster_view)
            planned += copyset_balance.balance(cluster_view, config.balance_tolerance, self._runs)
        if self.enabled(leader_balance.NAME):
            planned += self._balance_leaders(cluster_view, config.leader_transfers)
        return [step for step in planned if self._begin(step)]

    def rapid_leader(self, pool: int) -> int:
        """Balance the leaders of a pool (0 for all) without a concurrency limit, and return the number of transfers."""
        cluster_view = self._view()
        if pool and pool not in self._context.tables.pools:
            raise NotFound("no such pool", where=f"pool {pool}", todo="List them: curve pool list")
        steps = self._balance_leaders(cluster_view, len(cluster_view.groups), pool)
        return sum(1 for step in steps if self._begin(step))

    def _balance_leaders(self, view: ClusterView, limit: int, pool: int = 0) -> list[Step]:
        filesystems = [record.partitions for _, record in sorted(self._context.tables.filesystems.items())]
        return leader_balance.balance_with_partitions(view, filesystems, limit, pool)

    def _begin(self, step: Step) -> bool:
        context = self._context
        record: CopysetRecord | None = context.tables.copysets.get(step.copyset)
        # The pool has been deleted in the meantime.
        if record is None:
            return False
        now, wall = context.clock.monotonic(), context.clock.wall()
        if not context.operations.add(step, record.epoch, now=now, wall=wall):
            return False
        context.on_event(
            "operator_started",
            {"copyset": step.copyset, "step": str(step), "scheduler": step.scheduler, "why": step.why},
        )
        return True

    def _cancel_unreachable(self, now: float) -> list[FinishedOperation]:
        """Cancel and return the operations whose copyset was deleted or whose target has stopped sending heartbeats."""
        context = self._context
        gone = []
        for key, step in context.operations.steps().items():
            online = context.monitor.online(step.target, now)
            leaves = step.kind is StepKind.REMOVE_PEER
            threshold = OnlineState.UNSTABLE if step.kind is StepKind.TRANSFER_LEADER else OnlineState.OFFLINE
            if key not in context.tables.copysets or (not leaves and online.value >= threshold.value):
                gone.append(key)
        return context.operations.cancel(gone, "the target chunkserver is not responding", now)

    def _log_finished(self, finished: FinishedOperation) -> None:
        step = finished.operation.step
        fields: dict[str, object] = {"copyset": step.copyset, "step": str(step), "why": finished.why}
        self._context.on_event(f"operator_{finished.outcome}", fields)
