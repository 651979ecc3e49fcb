"""Balance the data and the copysets of each pool according to the disks' capacities.

As in `view.model`, a *node* here is a chunkserver or metaserver, a *group* is a copyset, and a *place* is a pool.

The scheduler returns *steps*, the changes to start, and adds them to the view so that later decisions allow for them.
A copyset is *idle* if it has a leader and no change in progress. A *stale holder* is a former member that has not
deleted its replica yet, and cannot join again until it has.

A disk's *share* is the bytes that it would hold if the pool were full, which is its capacity unless the rules for zones
leave a part unusable, as in a zone that is much larger than the others. Its *load* is its number of copysets, and its
*quota* is the load that corresponds to its share.

A copyset's `lost` members have a missing or corrupt replica. `view.failed_attempts` counts failed moves by copyset and
target.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice

from curve_storage.mds.state.records import Place
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.model import ClusterView, CopysetView, Step, StepKind

NAME = "copyset"
"""The name by which an administrator disables this scheduler, together with those of `relocation`."""
_MAX_SOURCES = 32
"""The number of chunkservers that one run searches for a replica to move, for each of the three goals of `balance`."""
_MAX_TARGETS = 6
"""The number of targets that are tried for a source, both in its own zone and in other zones."""
_MIN_COUNT_GAP = 1.25
"""The smallest difference in surplus copysets that causes a move. At 1, a tiny change of a capacity could undo it."""
_MIN_QUOTA = 1 / 8
"""The fraction of the average number of copysets that even the smallest disk should have."""


def balance(view: ClusterView, tolerance: float, turn: int = 0) -> list[Step]:
    """Return steps that even out how full the disks are, and then how many copysets they have for their size.

    The fill of a disk is the bytes of its replicas divided by its share (see `capacity.shares`). The goals are:

    1. No disk's fill is more than `tolerance` above the average.
    2. No disk's fill is more than `tolerance` below the average.
    3. Each disk has copysets in proportion to its share, so that it also gets its share of new data.

    Every move brings one goal closer and sets no earlier one back, so replicas cannot move in circles. Each chunkserver
    gives up one replica at a time, and nothing is moved while a copyset in the same pool lacks a replica.

    A run examines a limited number of chunkservers. `turn` counts the runs, so that each examines different ones.
    """
    steps: list[Step] = []
    damaged = {group.place for group in find_incomplete(view)}
    for place in sorted({node.place for node in view.nodes.values()} - damaged):
        if len(shares := view.shares(place)) >= 2:
            steps += _Balancer(view, place, shares, tolerance, turn).plan()
    return steps


def find_incomplete(view: ClusterView) -> list[CopysetView]:
    """Return the copysets that lack a replica."""
    return [group for group in view.suspect_groups() if not has_all_replicas(view, group)]


class _Balancer:
    """Plans the moves of one run of `balance` in one pool.

    For example, with an average fill of 0.50 and a tolerance of 0.05, `_low` is 0.45 and `_high` is 0.55. A disk at
    0.60 is *relieved* (goal 1), and one at 0.40 is *topped up* (goal 2). Replicas move only to even out the numbers of
    copysets (goal 3) if that takes neither disk past these bounds.
    """

    def __init__(self, view: ClusterView, place: Place, shares: Mapping[int, float], tolerance: float, turn: int):
        self._view = view
        self._place = place
        self._shares = shares
        self._turn = turn
        total = sum(shares.values())
        self._average = sum(map(view.stored, shares)) / total
        self._low = self._average - tolerance
        self._high = self._average + tolerance
        # A move must gain this much, so that a few writes do not make its reverse worthwhile.
        self._margin = tolerance / 2
        copysets = sum(view.load[node] for node in shares)
        weights = {node: max(share, _MIN_QUOTA * total / len(shares)) for node, share in shares.items()}
        scale = copysets / sum(weights.values())
        # The number of copysets that each chunkserver should have.
        self._quotas = {node: weight * scale for node, weight in weights.items()}
        # Goal 3 moves a replica only between disks whose surpluses of copysets differ by more than this.
        self._count_gap = max(_MIN_COUNT_GAP, tolerance * copysets / len(shares))
        # The chunkservers that are giving up a replica already, and how often moves to each target have failed.
        self._leaving = {step.old for step in view.steps.values() if step.kind is StepKind.CHANGE_PEER}
        self._failures = Counter[int]()
        for attempts in view.failed_attempts.values():
            self._failures.update(attempts)
        self._settled: dict[int, bool] = {}

    def plan(self) -> list[Step]:
        """Plan the moves for the three goals, the most urgent first. Each disk gives up at most one replica."""
        nodes = [node for node in self._shares if self._view.nodes[node].online]
        return self._relieve_full_disks(nodes) + self._top_up_empty_disks(nodes) + self._even_out_counts(nodes)

    def _relieve_full_disks(self, nodes: list[int]) -> list[Step]:
        fill = self._fill
        return self._pair(
            sources=sorted((node for node in nodes if fill(node) > self._high), key=fill, reverse=True),
            targets=sorted((node for node in nodes if fill(node) < self._high), key=self._surplus_bytes),
            is_uneven=lambda source, target: fill(source) - fill(target) > self._margin,
            rate=self._rate_relief,
            why="its disk is fuller than the others",
        )

    def _top_up_empty_disks(self, nodes: list[int]) -> list[Step]:
        fill = self._fill
        return self._pair(
            sources=sorted((node for node in nodes if fill(node) > self._average), key=fill, reverse=True),
            targets=sorted((node for node in nodes if fill(node) < self._low), key=self._surplus_bytes),
            is_uneven=lambda source, target: fill(target) < self._low,
            rate=self._rate_top_up,
            why="the target is emptier than the others",
        )

    def _even_out_counts(self, nodes: list[int]) -> list[Step]:
        by_surplus = sorted(nodes, key=self._surplus_copysets)
        return self._pair(
            sources=[node for node in reversed(by_surplus) if self._has_count_gap(node, by_surplus[0])],
            targets=by_surplus,
            is_uneven=self._has_count_gap,
            rate=self._rate_count_move,
            why="balancing copysets",
        )

    def _fill(self, node: int, added: int = 0) -> float:
        return (self._view.stored(node) + added) / self._shares[node]

    def _surplus_bytes(self, node: int) -> float:
        return self._view.stored(node) - self._average * self._shares[node]

    def _surplus_copysets(self, node: int) -> float:
        return self._view.load[node] - self._quotas[node]

    def _has_count_gap(self, source: int, target: int) -> bool:
        return self._surplus_copysets(source) - self._surplus_copysets(target) > self._count_gap

    # Each of these rates the move of `size` bytes for one goal. Lower is better, and None rules the move out.

    def _rate_relief(self, source: int, target: int, size: int) -> float | None:
        """Rate a move off a disk that is too full. The best one leaves the fuller of the two disks the emptiest.

        The target must stay clearly below the source's present fill, or the move would only shift the problem.
        """
        if self._is_negligible(source, size) or self._fill(target, size) >= self._fill(source) - self._margin:
            return None
        return max(self._fill(source, -size), self._fill(target, size))

    def _rate_top_up(self, source: int, target: int, size: int) -> float | None:
        """Rate a move to a disk that is too empty. The best one leaves the emptier of the two disks the fullest.

        The target must not become too full, and the source must stay clearly above the target's present fill.
        """
        if self._is_negligible(source, size) or self._fill(target, size) > self._high:
            return None
        if self._fill(source, -size) <= self._fill(target) + self._margin:
            return None
        return -min(self._fill(source, -size), self._fill(target, size))

    def _rate_count_move(self, source: int, target: int, size: int) -> float | None:
        """Rate a move that evens out the numbers of copysets. The smallest replica is the cheapest to copy."""
        if size and (self._fill(target, size) > self._high or self._fill(source, -size) < self._low):
            return None
        return size

    def _is_negligible(self, source: int, size: int) -> bool:
        """Return whether a replica is far smaller than the source's others, so that moving it would hardly help."""
        # That is, it has at most a quarter of the average size of the source's replicas.
        return 4 * size * self._view.load[source] <= self._view.stored(source)

    def _pair(
        self,
        sources: list[int],
        targets: list[int],
        is_uneven: Callable[[int, int], bool],
        rate: Callable[[int, int, int], float | None],
        why: str,
    ) -> list[Step]:
        """Plan at most one move from each source. Both lists begin with the most urgent chunkservers.

        `is_uneven` tells whether a move from a source to a target could help, and `rate` chooses the replica.
        """
        view = self._view
        # Targets to which moves have failed come last. The sort is stable, so the others stay in order of urgency.
        targets = sorted((t for t in targets if view.can_receive(view.nodes[t])), key=self._failures.__getitem__)
        sources = [source for source in sources if source not in self._leaving]
        if not sources or not targets:
            return []
        in_zone: dict[str, list[int]] = {}
        for target in targets:
            in_zone.setdefault(view.nodes[target].zone, []).append(target)
        position = {target: number for number, target in enumerate(targets)}

        def candidates(source: int) -> Iterator[int]:
            # Take some targets from the source's own zone even if others are more urgent: if there are only as many
            # zones as replicas, a replica can move only within its zone. `can_receive` is checked again, because the
            # moves that were planned in the meantime may have made a target busy.
            zone = view.nodes[source].zone
            own = in_zone.get(zone, ())
            others = (t for t in targets if view.nodes[t].zone != zone)
            found: list[int] = []
            for some in (own, others):
                found += islice((t for t in some if view.can_receive(view.nodes[t])), _MAX_TARGETS)
            return (t for t in sorted(found, key=position.__getitem__) if t != source and is_uneven(source, t))

        steps: list[Step] = []
        for source in self._select(sources):
            for target in candidates(source):
                if (group := self._choose_replica(source, target, rate)) is not None:
                    steps.append(view.add_step(plan_move(view, group, source, target, why)))
                    self._leaving.add(source)
                    break
        return steps

    def _select(self, sources: list[int]) -> list[int]:
        """Return the sources to examine now: the most urgent ones, and others in turn in case those are stuck."""
        if len(sources) <= _MAX_SOURCES:
            return sources
        half = _MAX_SOURCES // 2
        others = sources[half:]
        turns_per_round = (len(others) + half - 1) // half
        first = (self._turn % turns_per_round) * half
        return sources[:half] + others[first : first + half]

    def _choose_replica(
        self, source: int, target: int, rate: Callable[[int, int, int], float | None]
    ) -> CopysetView | None:
        """Return the best copyset to move between two chunkservers, or None. Those that `source` leads come last."""
        view = self._view
        assert view.by_member is not None
        # Prefer fewer failed attempts, then a copyset that `source` does not lead, and then the lowest rating.
        rated: list[tuple[int, bool, float, CopysetKey]] = []
        # The rating depends only on a copyset's size, which many have in common.
        ratings: dict[int, float | None] = {}
        for key in view.by_member.get(source, ()):
            if (size := view.sizes((key,))) not in ratings:
                ratings[size] = rate(source, target, size)
            if (rating := ratings[size]) is not None:
                failures = view.failed_attempts.get(key, {}).get(target, 0)
                rated.append((failures, view.groups[key].leader == source, rating, key))
        for *_, key in sorted(rated):
            if self._may_move(view.groups[key], source, target):
                # This check scans all copysets of both disks, so it comes last. If it fails, no other copyset can pass
                # it either.
                return view.groups[key] if self._is_settled(source) and self._is_settled(target) else None
        return None

    def _may_move(self, group: CopysetView, source: int, target: int) -> bool:
        view = self._view
        if target in group.members or target in group.stale_holders or not view.is_idle(group):
            return False
        if group.place != self._place or not _keeps_zones(view, group, source, target):
            return False
        # The move is optional, so be cautious. Take the larger of the reported size and an estimate from the source's
        # used space, and require room for twice as much, because the replica may grow.
        size = max(view.sizes((group.key,)), view.nodes[source].size_of(group))
        return keeps_servers(view, group, source, target) and view.has_free_space(target, size, 2)

    def _is_settled(self, node: int) -> bool:
        """Return False if one of the chunkserver's copysets has a membership change that no step accounts for.

        A step ends shortly before its new membership is recorded. The load is wrong until then, and acting on it would
        move replicas back and forth in a pool with few copysets.
        """
        view = self._view
        if node not in self._settled:
            self._settled[node] = not any(g.changing and g.key not in view.steps for g in view.groups_on(node))
        return self._settled[node]


def plan_move(view: ClusterView, group: CopysetView, old: int, target: int, why: str) -> Step:
    """Return the step that replaces member `old` with `target`.

    If `old` is the leader, return a leader transfer instead, so that writes do not have to wait for an election. The
    move is not remembered. A later run plans it again, and then finds that `old` is a follower.
    """
    if group.leader == old:
        successors = [m for m in view.alive(group) if m != old and not view.nodes[m].draining]
        if successors:
            # Prefer a member that clients can reach, and then one that has been online for long enough to lead.
            successor = min(successors, key=lambda m: (m in group.unreached, not view.nodes[m].warmed_up, m))
            return Step(group.key, StepKind.TRANSFER_LEADER, successor, scheduler=NAME, why=why)
    return Step(group.key, StepKind.CHANGE_PEER, target, old, NAME, why)


def _keeps_zones(view: ClusterView, group: CopysetView, old: int, target: int) -> bool:
    """Return whether the copyset spans its required zones after the move, or at least as many as before it."""
    zones = {view.nodes[m].zone for m in group.members if m != old and m in view.nodes}
    return len(zones | {view.nodes[target].zone}) >= min(group.zones, len(zones | {view.nodes[old].zone}))


def keeps_servers(view: ClusterView, group: CopysetView, old: int, target: int) -> bool:
    """Return whether the copyset spans at least as many machines after the move as before it."""

    def count(members: Iterable[int]) -> int:
        return len({view.nodes[m].server or m for m in members if m in view.nodes})

    return count({*group.members, target} - {old}) >= count(group.members)


def has_all_replicas(view: ClusterView, group: CopysetView) -> bool:
    return len(group.members) >= group.replicas and all(
        m in view.nodes and not view.nodes[m].offline and m not in group.lost for m in group.members
    )
