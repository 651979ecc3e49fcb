"""Choose the members of new copysets. This module performs no I/O.

Each copyset takes its members from the zones with the fewest copysets for their weight. Within a zone it takes the
chunkserver with the fewest copysets for its weight, and among equals the one that has shared a copyset with the fewest
of the other members. This keeps the number of copysets per chunkserver in proportion to its weight where the zones
allow it. It also increases the scatter width (the number of chunkservers with which one shares a copyset) as fast as
possible.
"""

import heapq
import random
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from curve_storage.errors import FailedPrecondition

MAX_COMPARED = 32
"""The maximum number of equally loaded chunkservers that are compared by their effect on the scatter width."""


@dataclass(frozen=True, slots=True)
class PlacementCandidate:
    """A chunkserver that can hold new replicas. `weight` is its share of them, in any unit."""

    id: int
    zone: str
    server: str = ""
    weight: float = 1.0


@dataclass(slots=True)
class Placement:
    """The planned copysets of a pool, each as a tuple of chunkserver IDs."""

    copysets: list[tuple[int, ...]]
    # The number of copysets on each chunkserver.
    load: dict[int, int]
    # The scatter width of each chunkserver.
    scatter: dict[int, int]

    @property
    def min_scatter_width(self) -> int:
        return min(self.scatter.values(), default=0)


def check_candidates(candidates: Sequence[PlacementCandidate], *, replicas: int, zones: int, where: str) -> None:
    """Raise FailedPrecondition if there are too few zones or chunkservers for the pool."""
    counts = Counter(candidate.zone for candidate in candidates)
    present = ", ".join(f"{zone}: {count}" for zone, count in sorted(counts.items())) or "none"
    if len(counts) < zones:
        raise FailedPrecondition(
            f"the pool needs {zones} zones with online chunkservers, but there are {len(counts)} ({present})",
            where=where,
            todo=f"Start chunkservers in {zones - len(counts)} more zones and retry",
        )
    if len(candidates) < replicas:
        raise FailedPrecondition(
            f"the pool needs {replicas} online chunkservers, but there are {len(candidates)} ({present})",
            where=where,
            todo=f"Start {replicas - len(candidates)} more chunkservers and retry",
        )


def copyset_count(chunkservers: int, replicas: int, per_chunkserver: int, scatter_width: int) -> int:
    """Return the default number of copysets: enough to reach both `per_chunkserver` and `scatter_width`."""
    # Each copyset gives a chunkserver at most this many partners. Both divisions round up.
    partners = max(1, replicas - 1)
    wanted = max(per_chunkserver, (scatter_width + partners - 1) // partners)
    return max(1, (chunkservers * wanted + replicas - 1) // replicas)


def generate(
    candidates: Sequence[PlacementCandidate], *, replicas: int, zones: int, count: int, rng: random.Random
) -> Placement:
    """Generate `count` copysets, each with `replicas` chunkservers in at least `zones` zones.

    The members are on different servers where possible. The candidates must have passed `check_candidates`.
    """
    members: dict[str, list[PlacementCandidate]] = {}
    for candidate in sorted(candidates, key=lambda c: c.id):
        members.setdefault(candidate.zone, []).append(candidate)
    assert len(members) >= zones
    load = {candidate.id: 0 for candidate in candidates}
    zone_load = dict.fromkeys(members, 0)
    partners: dict[int, set[int]] = {candidate.id: set() for candidate in candidates}
    zone_weight = {zone: sum(candidate.weight for candidate in group) for zone, group in members.items()}

    def rank(zone: str) -> tuple[float, float, str]:
        return zone_load[zone] / zone_weight[zone], rng.random(), zone

    # The zones that the current copyset does not use yet.
    unused = sorted(map(rank, members))
    copysets: list[tuple[int, ...]] = []
    for _ in range(count):
        chosen: list[PlacementCandidate] = []
        # The number of members chosen from each zone.
        taken: dict[str, int] = {}
        while len(chosen) < replicas:
            if unused:
                _load, _tie_breaker, zone = heapq.heappop(unused)
            else:
                # There are fewer zones than replicas, so reuse one that still has a chunkserver to spare.
                zone = min((z for z, group in members.items() if taken[z] < len(group)), key=rank)
            best = _choose(members[zone], chosen, load, partners, rng)
            chosen.append(best)
            taken[zone] = taken.get(zone, 0) + 1
            load[best.id] += 1
            zone_load[zone] += 1
        for zone in taken:
            heapq.heappush(unused, rank(zone))
        ids = [c.id for c in chosen]
        for one in ids:
            partners[one].update(other for other in ids if other != one)
        # The first member tends to become the leader, so shuffle the order.
        rng.shuffle(ids)
        copysets.append(tuple(ids))
    return Placement(copysets, load, {one: len(others) for one, others in partners.items()})


def _choose(
    zone: Sequence[PlacementCandidate],
    chosen: Sequence[PlacementCandidate],
    load: Mapping[int, int],
    partners: Mapping[int, set[int]],
    rng: random.Random,
) -> PlacementCandidate:
    """Choose a member from a zone, preferring an unused server, then a low load, then a wider scatter."""
    available = zone
    if any(member.zone == zone[0].zone for member in chosen):
        available = [c for c in zone if c not in chosen]
    servers = {c.server for c in chosen if c.server}
    if servers:
        available = [c for c in available if c.server not in servers] or available
    least = min(load[c.id] / c.weight for c in available)
    equal = [c for c in available if load[c.id] / c.weight == least]
    if len(equal) > MAX_COMPARED:
        equal = rng.sample(equal, MAX_COMPARED)

    def count_new_partners(candidate: PlacementCandidate) -> int:
        return sum(member.id not in partners[candidate.id] for member in chosen)

    return min(equal, key=lambda candidate: (-count_new_partners(candidate), rng.random()))


def plan(
    candidates: Sequence[PlacementCandidate],
    *,
    replicas: int,
    zones: int,
    count: int,
    scatter_width: int,
    per_chunkserver: int,
    where: str,
    rng: random.Random,
) -> Placement:
    """Plan the copysets of a new pool. If `count` is 0, use as many as the load and the scatter width require.

    Raises:
        FailedPrecondition: There are too few chunkservers or zones, or the scatter width cannot be reached.
    """
    check_candidates(candidates, replicas=replicas, zones=zones, where=where)
    zone_sizes = Counter(candidate.zone for candidate in candidates)
    # If all replicas must be in different zones, a chunkserver has no partner in its own.
    reachable = len(candidates) - (max(zone_sizes.values()) if zones >= replicas else 1)
    if scatter_width > reachable:
        raise FailedPrecondition(
            f"scatter width {scatter_width} is out of reach: a chunkserver can share copysets with at most "
            f"{reachable} others",
            where=where,
            todo=f"Ask for {reachable} or less, or add chunkservers",
        )
    total = count or copyset_count(len(candidates), replicas, per_chunkserver, scatter_width)
    limit = 10 * total
    while True:
        placement = generate(candidates, replicas=replicas, zones=zones, count=total, rng=rng)
        if placement.min_scatter_width >= scatter_width:
            return placement
        if count or total >= limit:
            raise FailedPrecondition(
                f"{total} copysets give a scatter width of {placement.min_scatter_width}, not {scatter_width}",
                where=where,
                todo="Ask for more copysets or a smaller scatter width",
            )
        # `copyset_count` assumes that no two chunkservers meet twice. If that was not enough, try a tenth more.
        total += max(1, total // 10)
