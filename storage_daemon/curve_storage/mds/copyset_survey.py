"""Find the copysets that have a problem, for the cluster's health and the metrics.

When a zone is down, that is most of them. They are therefore examined in parts, each with a view of its own, so that
the MDS can serve requests in between.

A *view* is the schedulers' picture of the cluster at one moment (`view.model`), in which a copyset is called a *group*.
Only the *suspects* are examined, a superset of the unhealthy copysets that is cheap to find. A copyset is *available*
if it has a leader and a quorum. One in a local pool has a single replica, and is reported with its pool instead.

A replica is *lost* if it is missing or corrupt, *behind* if its leader reports that it stores no new entries, and
*halted* if it waits for an upgrade of its server. A halted one also lags, but for a known cause. The *schedulers*
rebuild lost replicas (`recover`), add missing members (`replica_count`) and move replicas (`copyset_balance`).
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from curve_storage.aio.pacing import pause
from curve_storage.mds.context import MdsContext
from curve_storage.mds.schedulers import copyset_balance, recover, relocation, replica_count
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.builder import build_view, find_suspect_copysets
from curve_storage.mds.view.model import ClusterView, CopysetView

COPYSETS_PER_PART = 500


@dataclass(slots=True)
class CopysetSurvey:
    """The unhealthy copysets of the cluster, grouped by their problem. Each list is sorted.

    The lists and counts that become health reasons of the whole cluster omit local pools.

    Attributes:
        not_available, not_healthy: How many cannot serve I/O, and how many lack a current replica for any reason.
        unavailable: Those that cannot serve I/O, except for the `creating` ones, which have not started yet.
        local: The copysets of each local pool that cannot serve I/O for any reason, by pool ID.
        creating_local: Those of `local` that have not started yet.
        lost: Those that are available, and have a corrupt or missing replica.
        too_few_members: The other available ones that have too few members, not counting disks declared lost.
        stuck: Those with a replica that no chunkserver can rebuild.
        crowded: Those with two replicas in one zone.
        behind: The lagging replicas of each online chunkserver, except lost and halted ones.
        stuck_drains: The replicas of each draining chunkserver that no other can take.
        pending: How many copysets wait for each scheduler, by its name.
        healthy_replicas: How many replicas are online, intact and up to date, for each suspect.
        rebuild_bytes: An estimate of the bytes still to be copied. A replica counts in full until its copy is complete.
    """

    not_available: int = 0
    not_healthy: int = 0
    creating: int = 0
    unavailable: list[CopysetKey] = field(default_factory=list)
    local: defaultdict[int, list[CopysetKey]] = field(default_factory=lambda: defaultdict(list))
    creating_local: set[CopysetKey] = field(default_factory=set)
    lost: list[CopysetKey] = field(default_factory=list)
    too_few_members: list[CopysetKey] = field(default_factory=list)
    stuck: list[CopysetKey] = field(default_factory=list)
    crowded: list[CopysetKey] = field(default_factory=list)
    behind: defaultdict[int, list[CopysetKey]] = field(default_factory=lambda: defaultdict(list))
    stuck_drains: defaultdict[int, list[CopysetKey]] = field(default_factory=lambda: defaultdict(list))
    pending: Counter[str] = field(default_factory=Counter)
    healthy_replicas: dict[CopysetKey, int] = field(default_factory=dict)
    rebuild_bytes: int = 0


class CopysetSurveyor:
    """Takes surveys of the copysets.

    Args:
        is_restoring: Returns whether the metadata is being restored.
        is_starting: Returns whether a copyset was added so recently that it need not have a leader at the given time.
    """

    def __init__(
        self, context: MdsContext, is_restoring: Callable[[], bool], is_starting: Callable[[CopysetKey, float], bool]
    ) -> None:
        self._context = context
        self._is_restoring = is_restoring
        self._is_starting = is_starting

    async def take(self) -> CopysetSurvey:
        """Find the unhealthy copysets and group them by problem, pausing regularly so that other tasks can run."""
        survey = CopysetSurvey()
        for _ in self._fill(survey):
            await pause()
        return survey

    def take_at_once(self) -> CopysetSurvey:
        """Find the unhealthy copysets and group them by problem, without yielding to the event loop."""
        survey = CopysetSurvey()
        for _ in self._fill(survey):
            pass
        return survey

    def _fill(self, survey: CopysetSurvey) -> Iterator[None]:
        """Classify each copyset that may be unhealthy into `survey`. Yields after every COPYSETS_PER_PART copysets."""
        context = self._context
        tables = context.tables
        monitor = context.monitor
        suspects = sorted(find_suspect_copysets(tables, monitor, context.clock.monotonic()))
        for first in range(0, len(suspects), COPYSETS_PER_PART):
            if first:
                yield
            now = context.clock.monotonic()
            keys = [key for key in suspects[first : first + COPYSETS_PER_PART] if key in tables.copysets]
            for key in keys:
                record = tables.copysets[key]
                # A copyset that is just handing over its leadership does not count as unavailable.
                survey.not_available += not monitor.is_available(record, now, allow_handover=True)
                survey.not_healthy += not monitor.is_healthy(record, now, tables.pools[record.pool].replicas)
            # The records may be inconsistent with each other during a restore.
            if not self._is_restoring():
                # This view plans no steps, so `per_node`, the limit on concurrent copies to a disk, does not matter.
                view = build_view(tables, monitor, context.operations.steps(), now=now, per_node=1, suspects=keys)
                _add_scheduling(survey, view)
                for group in view.suspect_groups():
                    self._add_state(survey, group, now)
                    _add_replicas(survey, context, view, group)

    def _add_state(self, survey: CopysetSurvey, group: CopysetView, now: float) -> None:
        """Put a copyset into the first of the survey's categories of availability that applies, if any."""
        context = self._context
        record = context.tables.copysets[group.key]
        is_available = context.monitor.is_available(record, now, allow_handover=True)
        # `established` means that the creation of the copyset is over, and it may get data.
        has_started = record.established and not self._is_starting(group.key, now)
        if group.is_local:
            if not is_available or context.is_lost_local(group.key):
                survey.local[record.pool].append(group.key)
                if not has_started:
                    survey.creating_local.add(group.key)
        elif not is_available:
            if has_started:
                survey.unavailable.append(group.key)
            else:
                survey.creating += 1
        elif group.lost:
            survey.lost.append(group.key)
        # A disk that was declared lost has no health reason of its own, and stays a member until it is replaced.
        elif len(set(group.members) - context.tables.lost) < group.replicas:
            survey.too_few_members.append(group.key)


def _add_scheduling(survey: CopysetSurvey, view: ClusterView) -> None:
    """Add the work that waits for the schedulers, and what they cannot do, to the survey."""
    groups = _replicated(view.suspect_groups())
    survey.stuck += _keys(_replicated(recover.find_stuck_recoveries(view)))
    survey.crowded += _keys(relocation.find_zone_violations(view))
    for chunkserver, stuck in relocation.find_stuck_drains(view).items():
        survey.stuck_drains[chunkserver] += _keys(stuck)
    survey.pending[recover.NAME] += len(_replicated(recover.find_damaged(view)))
    survey.pending[replica_count.NAME] += sum(len(group.members) < group.replicas for group in groups)
    survey.pending[copyset_balance.NAME] += sum(any(map(view.is_draining, group.members)) for group in groups)


def _add_replicas(survey: CopysetSurvey, context: MdsContext, view: ClusterView, group: CopysetView) -> None:
    """Add a copyset's lagging and healthy replicas, and the bytes that its rebuild must copy, to the survey."""
    record = context.tables.copysets[group.key]
    behind = context.monitor.behind(record)
    halted = context.monitor.halted(record)
    for member in behind - group.lost - halted:
        if member in view.nodes and view.nodes[member].online:
            survey.behind[member].append(group.key)
    current = (each for each in view.alive(group) if each not in behind and each not in halted)
    # A chunkserver whose disk has failed can still be online.
    survey.healthy_replicas[group.key] = sum(not view.nodes[each].failed for each in current)
    # A local copyset that has lost its only replica has nothing to copy from.
    if context.is_lost_local(group.key):
        return
    # Every replica that is lost, offline or being drained must be copied. The largest intact one gives the size.
    intact = [view.nodes[each] for each in group.members if each in view.nodes and each not in group.lost]
    missing = group.replicas - sum(not (disk.offline or disk.draining) for disk in intact)
    survey.rebuild_bytes += max(0, missing) * max((disk.size_of(group) for disk in intact), default=0)


def _replicated(groups: Iterable[CopysetView]) -> list[CopysetView]:
    return [group for group in groups if not group.is_local]


def _keys(groups: Iterable[CopysetView]) -> list[CopysetKey]:
    return [group.key for group in groups]
