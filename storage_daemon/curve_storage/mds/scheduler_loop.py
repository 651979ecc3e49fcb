"""Run the schedulers periodically, and start the replica moves and leader transfers that they propose.

A scheduler is a function that examines a *view*, the state of the cluster at one moment, and returns *steps*, each of
which changes one copyset. A step that has been started is an *operation*, which heartbeat replies pass to the copyset's
leader. The events call it an "operator", which is unrelated to the Kubernetes operator.

A run has three phases, the most urgent first, because a copyset can have only one operation at a time: repair the
*suspect* copysets, which may have a problem, then balance the replicas, and then balance the leaders.

A RETIRED chunkserver has been taken out of service. A `Place` identifies a pool. The monitor is `in_grace` while a new
MDS leader still waits for the chunkservers' reports.
"""

import asyncio
from collections.abc import Iterable, Iterator

from curve_storage.errors import NotFound
from curve_storage.mds import feature_level
from curve_storage.mds.context import MdsContext
from curve_storage.mds.schedulers import copyset_balance, leader_balance, recover, relocation, replica_count
from curve_storage.mds.state.records import CopysetRecord, Place, SchedulerRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.builder import RETIRED, build_view, find_suspect_copysets, sort_by_urgency
from curve_storage.mds.view.model import ClusterView, Step, StepKind
from curve_storage.mds.view.operations import FinishedOperation
from curve_storage.mds.view.reports import OnlineState
from curve_storage.untrusted import shell_word

_EFFECT_OF_DISABLING = {
    recover.NAME: "lost replicas are not rebuilt",
    replica_count.NAME: "missing replicas are not added",
    copyset_balance.NAME: "chunkservers are not drained or balanced, and pools do not grow",
    leader_balance.NAME: "Raft leaders are not balanced",
    feature_level.NAME: "the feature level does not rise automatically",
}
NAMES = tuple(_EFFECT_OF_DISABLING)
COPYSETS_PER_PART = 500
"""The number of copysets that are examined for repairs without a pause."""
_PAUSE_SECONDS = 0.01
"""The pause between two parts of a run. It is not 0, because a request takes many iterations of the event loop."""


class SchedulerLoop:
    """Runs the enabled schedulers, and ends replica moves and leader transfers that time out or lose their target."""

    def __init__(self, context: MdsContext) -> None:
        self._context = context
        # The number of runs so far, by which the balancer examines different chunkservers each time.
        self._runs = 0
        self.wake = asyncio.Event()
        """Set when an operation finishes, so that the schedulers run immediately."""

    def enabled(self, name: str) -> bool:
        return self._context.scheduler_enabled(name)

    def describe_disabled(self) -> list[str]:
        """Return a notice for each disabled scheduler.

        These are not health reasons, because the operator waits for a healthy cluster before it restarts a daemon.
        """
        return [
            f"the {name} scheduler is disabled, so {effect}. To enable it, run: curve scheduler enable "
            f"{shell_word(name)}"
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

    def _view(self, suspects: Iterable[CopysetKey] | None = None) -> ClusterView:
        context = self._context
        view = build_view(
            context.tables,
            context.monitor,
            context.operations.steps(),
            now=context.clock.monotonic(),
            per_node=context.config.schedulers.per_chunkserver,
            suspects=suspects,
        )
        view.failed_attempts = context.operations.failed_attempts
        return view

    async def run(self) -> None:
        """Run all enabled schedulers once, and let the MDS serve requests between the parts of the run."""
        for _ in self.run_in_parts([]):
            await asyncio.sleep(_PAUSE_SECONDS)

    def run_once(self) -> list[Step]:
        """Run all enabled schedulers once without pausing, and return the steps that were started."""
        started: list[Step] = []
        for _ in self.run_in_parts(started):
            pass
        return started

    def run_in_parts(self, started: list[Step]) -> Iterator[None]:
        """Run all enabled schedulers once, and append the steps that are started to `started`.

        In a large cluster this yields between parts of the work. Anything may change meanwhile, because each part
        builds its own view and starts its steps before it yields. Nothing is started while a new MDS leader is still
        collecting chunkserver reports.
        """
        context = self._context
        tables = context.tables
        now = context.clock.monotonic()
        for finished in context.operations.expire(now) + self._cancel_unreachable(now):
            self._log_finished(finished)
        known = [r.id for r in tables.chunkservers.values() if r.admin != RETIRED]
        if not tables.copysets or context.monitor.in_grace(known, now):
            return
        self._runs += 1
        if len(tables.copysets) <= COPYSETS_PER_PART:
            view = self._view()
            started += filter(self._begin, self._repair(view) + self._balance(view) + self._even_out_leaders(view))
            return
        unsorted = find_suspect_copysets(tables, context.monitor, now)
        suspects = sort_by_urgency(tables, context.monitor, context.operations, unsorted, now)
        # A pool is not balanced while one of its copysets lacks a replica. Passing one such copyset per pool to the
        # balancer tells it that, without examining all suspects again.
        incomplete: dict[Place, CopysetKey] = {}
        for first in range(0, len(suspects), COPYSETS_PER_PART):
            yield
            view = self._view(suspects[first : first + COPYSETS_PER_PART])
            started += filter(self._begin, self._repair(view))
            incomplete.update((group.place, group.key) for group in copyset_balance.find_incomplete(view))
        yield
        started += filter(self._begin, self._balance(self._view(incomplete.values())))
        yield
        # Leader balancing does not look at the suspects, so the view gets none.
        started += filter(self._begin, self._even_out_leaders(self._view(())))

    def _repair(self, view: ClusterView) -> list[Step]:
        planned: list[Step] = []
        if self.enabled(recover.NAME):
            planned += recover.recover(view)
        if self.enabled(replica_count.NAME):
            planned += replica_count.adjust_replica_counts(view)
        if self.enabled(copyset_balance.NAME):
            planned += relocation.drain(view)
            planned += relocation.spread(view)
        return planned

    def _balance(self, view: ClusterView) -> list[Step]:
        tolerance = self._context.config.schedulers.balance_tolerance
        return copyset_balance.balance(view, tolerance, self._runs) if self.enabled(copyset_balance.NAME) else []

    def _even_out_leaders(self, view: ClusterView) -> list[Step]:
        limit = self._context.config.schedulers.leader_transfers
        return self._balance_leaders(view, limit) if self.enabled(leader_balance.NAME) else []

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
        """Start a step as an operation, and return whether that was possible."""
        context = self._context
        record: CopysetRecord | None = context.tables.copysets.get(step.copyset)
        # The pool has been deleted in the meantime.
        if record is None:
            return False
        now = context.clock.monotonic()
        wall = context.clock.wall()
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
        gone = [
            key
            for key, step in context.operations.steps().items()
            if key not in context.tables.copysets or self._has_lost_target(step, now)
        ]
        return context.operations.cancel(gone, "the target chunkserver is not responding", now)

    def _has_lost_target(self, step: Step, now: float) -> bool:
        online = self._context.monitor.online(step.target, now)
        if step.kind is StepKind.REMOVE_PEER:
            # A member can be removed while it is down.
            return False
        if step.kind is StepKind.TRANSFER_LEADER:
            return online is not OnlineState.ONLINE
        # A new member may miss heartbeats until it counts as offline.
        return online is OnlineState.OFFLINE

    def _log_finished(self, finished: FinishedOperation) -> None:
        step = finished.operation.step
        fields: dict[str, object] = {"copyset": step.copyset, "step": str(step), "why": finished.why}
        self._context.on_event(f"operator_{finished.outcome}", fields)
