"""Track for how long an etcd member has been down, which decides when it is replaced. This performs no I/O.

Downtime does not count while etcd has no quorum, so that after a power failure every member gets the full timeout to
return. `observed.etcd.known` means that a quorum has answered, and `statuses` has every member whose process responds.
"""

from dataclasses import replace
from datetime import datetime

from curve_operator.etcd.context import EtcdContext
from curve_operator.etcd.member_list import Member, MemberList
from curve_operator.model.observed import parse_time


def with_downtime(context: EtcdContext, membership: MemberList, member: Member) -> Member:
    """Return a member with an updated `down_since`, the time from which its replacement timeout runs."""
    # A learner, which does not vote yet, counts as down until its promotion.
    is_working_voter = member.votes and _is_working(context, membership, member)
    if is_working_voter or not context.observed.etcd.known:
        return replace(member, down_since=None, cordoned=False)
    cordoned = _is_cordoned(context, member)
    # A cordon suggests maintenance, which may get a longer timeout. The time starts again when the cordon changes, or a
    # member would be overdue as soon as its node is uncordoned.
    if member.down_since is None or cordoned != member.cordoned:
        return replace(member, down_since=context.now, cordoned=cordoned)
    # A member that is down since 10:00 counts from 10:20 if the quorum formed only then.
    since = max(member.down_since, _quorum_since(context, membership) or member.down_since)
    return replace(member, down_since=min(since, context.now))


def _is_working(context: EtcdContext, membership: MemberList, member: Member) -> bool:
    """Return whether a member is healthy, or has only lost its kubelet and etcd cannot spare its vote."""
    if context.is_alive(member):
        return True
    is_another_down = any(not context.is_alive(each) for each in membership.members if each.name != member.name)
    is_needed = is_another_down or len(membership.voters) < context.settings.etcd.count
    return is_needed and member.name in context.observed.etcd.statuses


def _is_cordoned(context: EtcdContext, member: Member) -> bool:
    if (node := context.node_of(member)) is not None:
        return node.unschedulable
    # A pod with a PVC is pending until the node with its volume is schedulable, and that node is unknown.
    return not context.uses_host_paths and any(each.unschedulable for each in context.observed.nodes)


def _quorum_since(context: EtcdContext, membership: MemberList) -> datetime | None:
    """Return when the current quorum formed, based on the start times of the containers.

    The operator cannot rely on its own observations, because it may have been down or paused too.
    """
    starts = sorted(
        parse_time(running.started_at)
        for each in membership.voters
        if each.name in context.observed.etcd.statuses
        for pod in context.observed.pods_of(each.name)
        for container in pod.status.container_statuses
        if container.name == "etcd" and (running := container.state.running) and running.started_at
    )
    # The quorum formed with the start of the member that completed the majority.
    last = len(membership.voters) // 2
    return starts[last] if last < len(starts) else None
