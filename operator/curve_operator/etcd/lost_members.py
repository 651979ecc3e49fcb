"""Decide when an etcd member is *lost*, so that it must be replaced, and whether it can be removed safely.

A member's `down_since` is the time since which it has been down while etcd had a quorum. `Member.start` is set until a
new member has run for the first time. A node is *compromised* if the spec lists it as such. With *host paths*, the
operator chooses the node of each member. Otherwise the data is on PVCs, and Kubernetes places the members.
"""

from datetime import datetime, timedelta

from curve_operator.etcd.changes import format_time, id_of, responding_voters
from curve_operator.etcd.context import EtcdContext
from curve_operator.etcd.member_list import Member, MemberList
from curve_operator.model.etcd_status import CORRUPT

MAINTENANCE_TIMEOUT = timedelta(hours=2)
"""The minimum time before an etcd member is replaced if its node is cordoned, or if it is a learner catching up."""
JOIN_TIMEOUT = timedelta(minutes=5)
"""The minimum time that a new member on a ready node gets to pull its image and receive the data."""


def find_deadline(context: EtcdContext, member: Member) -> datetime:
    """Return the time at which a member that is down, or has not joined, counts as lost.

    A member normally gets `replace_after` seconds. It gets longer if its absence has a harmless explanation: its node
    is cordoned for maintenance, it is a learner that responds and is still receiving the data, or it is new and may
    still be pulling its image. The last does not apply if its node is not ready, because it cannot be starting then.
    """
    timeout = timedelta(seconds=context.settings.etcd.replace_after)
    node = context.node_of(member)
    is_cordoned_voter = member.votes and member.cordoned
    is_catching_up = not member.votes and member.name in context.observed.etcd.statuses
    is_joining = bool(member.start) or not member.votes
    # A member on a PVC has no node until its pod is scheduled.
    can_start = node.ready if node else not context.uses_host_paths
    if is_cordoned_voter or is_catching_up:
        timeout = max(timeout, MAINTENANCE_TIMEOUT)
    elif is_joining and can_start:
        timeout = max(timeout, JOIN_TIMEOUT)
    return (member.down_since or context.now) + timeout


def find_loss_reason(context: EtcdContext, member: Member) -> str:
    """Return why the member must be replaced, or "" if it need not be."""
    if (id_of(context, member), CORRUPT) in context.observed.etcd.alarms:
        return "has a corrupt database"
    if member.node in context.settings.credentials.compromised_nodes:
        return "is on a compromised node"
    if member.down_since and context.has_lost_data(member):
        return "has lost its data"
    if member.down_since and context.now >= find_deadline(context, member):
        return f"has {'been unavailable' if member.votes else 'not joined'} since {format_time(member.down_since)}"
    return ""


def find_removal_blocker(context: EtcdContext, membership: MemberList, member: Member) -> str:
    """Return what must be true before an etcd member can be removed safely, or "" if it can be removed now."""
    if not member.votes:
        return ""
    # A majority of the voters that remain must respond. For example, removing one of three needs both others.
    remaining = len(membership.voters) - 1
    if 2 * len(responding_voters(context, membership, excluding=member)) <= remaining:
        return "the other members have a quorum without it"
    # No node could take a replacement, so the removal would gain nothing, and the member may still return.
    needs_replacement = len(membership.voters) <= context.settings.etcd.count
    if needs_replacement and context.uses_host_paths and not context.placement.usable:
        return "one of the cluster's nodes is ready and not cordoned"
    return ""
