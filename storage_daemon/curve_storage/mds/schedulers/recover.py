"""Replaces members on chunkservers that are offline for good, and replicas that are lost or corrupt."""

from __future__ import annotations

from dataclasses import replace

from curve_storage.mds.view.model import Group, Step, StepKind, View

NAME = "recover"


def recover(view: View) -> list[Step]:
    """Copysets with the fewest live members come first: they are nearest to losing data."""
    steps: list[Step] = []
    for group in sorted(damaged(view), key=lambda g: len(view.alive(g)) - len(g.members)):
        dead = [m for m in group.members if _dead(view, group, m)]
        if not view.has_quorum(group):
            continue  # only its members coming back can help
        replaceable = (m for m in dead if view.target_for(group, set(group.members) - {m}))
        in_place = [m for m in dead if _renewable(view, group, m)]
        old = dead[0] if len(dead) == 1 else next(replaceable, (in_place or dead)[0])
        remaining = [m for m in group.members if m != old]
        if len(group.members) > group.replicas:
            steps.append(view.take(Step(group.key, StepKind.REMOVE_PEER, old, scheduler=NAME, why="surplus, offline")))
            continue
        target = view.target_for(group, remaining)
        if target:
            steps.append(
                view.take(Step(group.key, StepKind.CHANGE_PEER, target, old, NAME, "its chunkserver is offline"))
            )
        elif old in in_place and len(remaining) > 1:
            # Nowhere else to go: the replica leaves the group, is deleted, and the replica scheduler adds it anew.
            # On a full disk too: it may be this replica that fills it.
            steps.append(view.take(Step(group.key, StepKind.REMOVE_PEER, old, scheduler=NAME, why="replica is lost")))
    return steps


def damaged(view: View) -> list[Group]:
    return [g for g in view.noticed() if view.idle(g) and any(_dead(view, g, m) for m in g.members)]


def _dead(view: View, group: Group, member: int) -> bool:
    node = view.nodes.get(member)
    return node is None or node.offline or member in group.lost


def _renewable(view: View, group: Group, member: int) -> bool:
    """Its replica is lost, and its chunkserver can be given a new one."""
    node = view.nodes.get(member)
    return member in group.lost and node is not None and node.online and not node.draining


def stuck(view: View) -> list[Group]:
    """Damaged copysets that no chunkserver can take, for the health report."""
    found = []
    free = view.unhurried()
    for group in damaged(view):
        dead = next(m for m in group.members if _dead(view, group, m))
        remaining = [m for m in group.members if m != dead]
        anywhere = replace(group, ghosts=frozenset())
        if len(group.members) <= group.replicas and not free.target_for(anywhere, remaining):
            found.append(group)
    return found
