"""Replace replicas that are lost, corrupt, or on a chunkserver that is offline.

A replica is *lost* if it is missing or corrupt, although its chunkserver may be running. A member is *dead* if its
replica is lost, or if its chunkserver is retired, unknown or has been down for long enough to count as offline.

Each run changes one dead member of a copyset (a *group* in `view.model`), in the first of these ways that applies:

1. If the copyset has more members than it needs, the dead one is only removed.
2. If another chunkserver can take the replica, it replaces the dead member.
3. If the member's own chunkserver works, the replica is recreated *in place*. A copyset is never reduced to a single
   member for this.
"""

from dataclasses import replace

from curve_storage.mds.schedulers.target_choice import choose_target
from curve_storage.mds.view.model import ClusterView, CopysetView, Step, StepKind

NAME = "recover"


def recover(view: ClusterView) -> list[Step]:
    """Plan the replacement of lost or offline replicas, starting with the copysets that are closest to losing data."""
    steps: list[Step] = []
    for group in sorted(find_damaged(view), key=lambda g: len(view.alive(g)) - len(g.members)):
        # Without a quorum the membership cannot be changed, so wait for members to return.
        if view.has_quorum(group) and (step := _plan_repair(view, group)) is not None:
            steps.append(view.add_step(step))
    return steps


def _plan_repair(view: ClusterView, group: CopysetView) -> Step | None:
    """Return the step that deals with one dead member of a copyset, or None if there is no way at present."""
    old = _choose_dead_member(view, group)
    remaining = [m for m in group.members if m != old]
    if len(group.members) > group.replicas:
        return Step(group.key, StepKind.REMOVE_PEER, old, scheduler=NAME, why="surplus, offline")
    if target := choose_target(view, group, remaining):
        return Step(group.key, StepKind.CHANGE_PEER, target, old=old, scheduler=NAME, why="its chunkserver is offline")
    if _can_recreate_in_place(view, group, old) and len(remaining) > 1:
        # Remove the replica from the copyset, so that it is deleted and the replica count scheduler adds it again. Do
        # this even on a full disk, because this replica may be what fills it.
        return Step(group.key, StepKind.REMOVE_PEER, old, scheduler=NAME, why="replica is lost")
    return None


def _choose_dead_member(view: ClusterView, group: CopysetView) -> int:
    """Return a dead member: preferably one that has a replacement, or else one that can be recreated in place."""
    dead = [m for m in group.members if _is_dead(view, group, m)]
    if len(dead) == 1:
        return dead[0]
    for member in dead:
        if choose_target(view, group, set(group.members) - {member}):
            return member
    return next((member for member in dead if _can_recreate_in_place(view, group, member)), dead[0])


def find_damaged(view: ClusterView) -> list[CopysetView]:
    """Return the copysets that have a lost or offline member and can be changed now."""
    return [g for g in view.suspect_groups() if view.is_idle(g) and any(_is_dead(view, g, m) for m in g.members)]


def _is_dead(view: ClusterView, group: CopysetView, member: int) -> bool:
    node = view.nodes.get(member)
    return node is None or node.offline or member in group.lost


def _can_recreate_in_place(view: ClusterView, group: CopysetView, member: int) -> bool:
    """Return whether the member's replica is lost and can be recreated on the same chunkserver."""
    node = view.nodes.get(member)
    return member in group.lost and node is not None and node.online and not node.draining


def find_stuck_recoveries(view: ClusterView) -> list[CopysetView]:
    """Return the damaged copysets for which no replacement chunkserver exists."""
    result = []
    free = view.without_copy_limits()
    for group in find_damaged(view):
        dead = next(m for m in group.members if _is_dead(view, group, m))
        remaining = [m for m in group.members if m != dead]
        # Temporary obstacles do not count: a target that is busy with another copy, or one that is a former member and
        # must first delete its old replica.
        anywhere = replace(group, stale_holders=frozenset())
        if len(group.members) <= group.replicas and not choose_target(free, anywhere, remaining):
            result.append(group)
    return result
