"""Move the replicas that must not stay where they are: on a disk that is being drained, or in a zone with another.

As in `view.model`, a *node* here is a chunkserver or metaserver, and a *group* is a copyset.

Each scheduler returns *steps*, the changes to start, and adds them to the view so that later decisions allow for them.
A copyset is *idle* if it has a leader and no change in progress. A *stale holder* is a former member that has not
deleted its replica yet, and cannot join again until it has. A member is *lost* if its replica is missing or corrupt;
such a replica is rebuilt, and not moved. The *suspect* copysets include all that may need a new member, so only they
are searched.
"""

from dataclasses import replace

from curve_storage.mds.schedulers.copyset_balance import has_all_replicas, keeps_servers, plan_move
from curve_storage.mds.schedulers.target_choice import choose_target
from curve_storage.mds.view.model import ClusterView, CopysetView, Step


def drain(view: ClusterView) -> list[Step]:
    """Return steps that move replicas off chunkservers that are being drained.

    Failed disks come first, because their copysets lack a replica, whereas a healthy draining disk still serves.
    """
    steps: list[Step] = []
    failed = {node.id for node in view.nodes.values() if node.failed}

    # A copyset whose moves have failed before also waits, so that it cannot occupy the only target forever.
    def can_wait(group: CopysetView) -> bool:
        return failed.isdisjoint(group.members) or bool(view.failed_attempts.get(group.key))

    for group in sorted(view.suspect_groups(), key=can_wait):
        if not view.is_idle(group):
            continue
        for member in sorted(group.members, key=lambda m: m not in failed):
            if member in view.nodes and view.nodes[member].draining and view.has_quorum(group):
                target = choose_target(view, group, [m for m in group.members if m != member])
                if target:
                    steps.append(
                        view.add_step(plan_move(view, group, member, target, "its chunkserver is being drained"))
                    )
                    break
    return steps


def find_stuck_drains(view: ClusterView) -> dict[int, list[CopysetView]]:
    """Return, for each draining chunkserver, the copysets that no other chunkserver can take.

    The limits on concurrent copies are ignored here and in `find_immovable`, because a busy target only causes a delay.
    """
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
    """Return whether any chunkserver could take a member's replica, even one that must first delete a stale one."""
    anywhere = replace(group, stale_holders=frozenset())
    return bool(choose_target(view, anywhere, [m for m in group.members if m != member]))


def find_zone_violations(view: ClusterView) -> list[CopysetView]:
    """Return the copysets that span fewer zones than their pool requires, as after a chunkserver's zone changed."""
    return [
        group for group in view.suspect_groups() if has_all_replicas(view, group) and _members_sharing_zone(view, group)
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
        target = choose_target(view, group, [m for m in group.members if m != member])
        # Gaining a zone must not leave the copyset on fewer machines.
        if not target or not keeps_servers(view, group, member, target):
            continue
        # `choose_target` may settle for a zone that the copyset already uses, which would gain nothing here.
        if view.nodes[target].zone not in {view.nodes[m].zone for m in group.members}:
            steps.append(view.add_step(plan_move(view, group, member, target, "two replicas are in one zone")))
    return steps
