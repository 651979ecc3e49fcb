"""Drain chunkservers, spread replicas over zones, and balance the number of copysets per chunkserver."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from curve_storage.mds.view.model import ChunkServerView, ClusterView, CopysetView, Step, StepKind

NAME = "copyset"


def drain(view: ClusterView) -> list[Step]:
    """Return steps that move replicas off chunkservers that are being drained.

    Failed disks come first, because their copysets lack a replica, whereas a healthy draining disk still serves.
    """
    steps: list[Step] = []
    failed = {node.id for node in view.nodes.values() if node.failed}
    for group in sorted(
        view.suspect_groups(), key=lambda g: failed.isdisjoint(g.members) or bool(view.failed_attempts.get(g.key))
    ):
        if not view.is_idle(group):
            continue
        for member in sorted(group.members, key=lambda m: m not in failed):
            if member in view.nodes and view.nodes[member].draining and view.has_quorum(group):
                target = view.target_for(group, [m for m in group.members if m != member])
                if target:
                    steps.append(
                        view.add_step(_replace(view, group, member, target, "its chunkserver is being drained"))
                    )
                    break
    return steps


def find_stuck_drains(view: ClusterView) -> dict[int, list[CopysetView]]:
    """Return, for each draining chunkserver, the copysets that no other chunkserver can take."""
    result: dict[int, list[CopysetView]] = {}
    free = view.without_copy_limits()
    for group in view.suspect_groups():
        for member in group.members:
            if view.is_draining(member) and member not in group.lost and not _has_destination(free, group, member):
                result.setdefault(member, []).append(group)
    return result


def find_immovable(view: ClusterView, chunkserver: int) -> list[CopysetView]:
    """Return the copysets whose replica on this chunkserver no other chunkserver could take if it were drained."""
    free = view.without_copy_limits()
    return [group for group in view.groups_on(chunkserver) if not _has_destination(free, group, chunkserver)]


def _has_destination(view: ClusterView, group: CopysetView, member: int) -> bool:
    anywhere = replace(group, stale_holders=frozenset())
    return bool(view.target_for(anywhere, [m for m in group.members if m != member]))


def find_zone_violations(view: ClusterView) -> list[CopysetView]:
    """Return the copysets that span fewer zones than their pool requires, as after a chunkserver's zone changed."""
    return [
        group
        for group in view.suspect_groups()
        if _has_all_replicas(view, group) and _members_sharing_zone(view, group)
    ]


def _members_sharing_zone(view: ClusterView, group: CopysetView) -> list[int]:
    """Return the members of a copyset that share a zone with another member, with the leader last.

    The list is empty if the copyset spans enough zones.
    """
    zones = [view.nodes[member].zone for member in group.members]
    if len(set(zones)) >= min(group.zones, len(zones)):
        return []
    shared = [member for member, zone in zip(group.members, zones, strict=True) if zones.count(zone) > 1]
    return sorted(shared, key=lambda member: (member == group.leader, -view.load[member]))


def spread(view: ClusterView) -> list[Step]:
    """Return steps that move a replica out of each zone that holds two replicas of one copyset."""
    steps: list[Step] = []
    for group in find_zone_violations(view):
        if not view.is_idle(group):
            continue
        member = _members_sharing_zone(view, group)[0]
        target = view.target_for(group, [m for m in group.members if m != member])
        if not target or not _keeps_servers(view, group, member, target):
            continue
        if view.nodes[target].zone not in {view.nodes[m].zone for m in group.members}:
            steps.append(view.add_step(_replace(view, group, member, target, "two replicas are in one zone")))
    return steps


def balance(view: ClusterView, tolerance: float) -> list[Step]:
    """Return steps that move replicas from chunkservers with many copysets to those with few.

    A difference of up to max(1, tolerance × average) copysets is accepted. Each chunkserver gives up one replica at a
    time, and nothing is moved while a copyset in the same physical pool lacks a replica.
    """
    steps: list[Step] = []
    pools = {node.place for node in view.nodes.values()}
    noticed = view.suspect_groups()
    for pool in sorted(pools):
        nodes = [n for n in view.nodes.values() if n.place == pool and n.takes_replicas]
        if len(nodes) >= 2 and all(_has_all_replicas(view, g) for g in noticed if g.place == pool):
            steps += _balance_pool(view, nodes, tolerance)
    return steps


def _balance_pool(view: ClusterView, nodes: list[ChunkServerView], tolerance: float) -> list[Step]:
    spread = max(1.0, tolerance * sum(view.load[n.id] for n in nodes) / len(nodes))
    emptiest: dict[str, int] = {}
    for node in nodes:
        emptiest[node.zone] = min(emptiest.get(node.zone, view.load[node.id]), view.load[node.id])
    leaving = {step.old for step in view.steps.values() if step.kind is StepKind.CHANGE_PEER}
    steps: list[Step] = []
    for source in sorted(nodes, key=lambda n: (-view.load[n.id], n.id)):
        if source.id in leaving:
            continue
        least = view.targets(source.place).min_load()
        if least is None or view.load[source.id] - least <= spread:
            # The remaining chunkservers are balanced, or no target can take another replica now.
            break
        # A step ends shortly before its new membership is recorded. The load is too high until then, and acting on it
        # would move replicas back and forth in a pool with few copysets.
        if any(group.changing and group.key not in view.steps for group in view.groups_on(source.id)):
            continue
        step = _move(view, source, spread, emptiest, least)
        if step is not None:
            steps.append(view.add_step(step))
            leaving.add(source.id)
    return steps


def _move(
    view: ClusterView, source: ChunkServerView, spread: float, emptiest: Mapping[str, int], least: int
) -> Step | None:
    """Return the move from `source` to the least loaded eligible chunkserver, or None.

    Copysets that `source` leads are moved last.

    Args:
        view: The cluster view.
        source: The chunkserver to move a replica from.
        spread: The accepted difference in the number of copysets.
        emptiest: The lowest load in each zone at the start of the run, used to skip zones without a target.
        least: The lowest load of any chunkserver that can take a replica.
    """
    best: tuple[int, bool, CopysetView, int] | None = None
    # A move is worthwhile only if the target has fewer copysets than this.
    floor = view.load[source.id] - spread
    for group in view.groups_on(source.id):
        if not view.is_idle(group) or group.place != source.place:
            continue
        remaining = [m for m in group.members if m != source.id]
        used = {view.nodes[m].zone for m in remaining if m in view.nodes}
        if not any(load < floor for zone, load in emptiest.items() if zone not in used or group.zones < group.replicas):
            continue
        target = view.target_for(group, remaining, below=int(-(-floor // 1)))
        if not target or not _keeps_zones(view, group, source, remaining, target):
            continue
        if not _keeps_servers(view, group, source.id, target):
            continue
        rank = (view.load[target], group.leader == source.id)
        if best is None or rank < best[:2]:
            best = (*rank, group, target)
            if rank == (least, False):
                # No other move can rank higher.
                break
    if best is None:
        return None
    return _replace(view, best[2], source.id, best[3], "balancing copysets")


def _replace(view: ClusterView, group: CopysetView, old: int, target: int, why: str) -> Step:
    """Return the step that replaces member `old` with `target`.

    If `old` is the leader, return a leader transfer first, so that writes do not have to wait for an election.
    """
    if group.leader == old:
        successors = [m for m in view.alive(group) if m != old and not view.nodes[m].draining]
        if successors:
            successor = min(successors, key=lambda m: (m in group.unreached, not view.nodes[m].warmed_up, m))
            return Step(group.key, StepKind.TRANSFER_LEADER, successor, scheduler=NAME, why=why)
    return Step(group.key, StepKind.CHANGE_PEER, target, old, NAME, why)


def _keeps_zones(
    view: ClusterView, group: CopysetView, source: ChunkServerView, remaining: Sequence[int], target: int
) -> bool:
    zones = {view.nodes[m].zone for m in remaining if m in view.nodes}
    return len(zones | {view.nodes[target].zone}) >= min(group.zones, len(zones | {source.zone}))


def _keeps_servers(view: ClusterView, group: CopysetView, old: int, target: int) -> bool:
    """Return whether the copyset spans at least as many machines after the move as before it."""

    def count(members: Iterable[int]) -> int:
        return len({view.nodes[m].server or m for m in members if m in view.nodes})

    return count({*group.members, target} - {old}) >= count(group.members)


def _has_all_replicas(view: ClusterView, group: CopysetView) -> bool:
    return len(group.members) >= group.replicas and all(
        m in view.nodes and not view.nodes[m].offline and m not in group.lost for m in group.members
    )
