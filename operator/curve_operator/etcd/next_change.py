"""Choose the next change to etcd, at most one for each reconcile.

The choice is derived from the current state every time, so the operator can be stopped at any point. A lost member is
removed before its replacement is added, because etcd adds no member while one is missing. A healthy member is removed
only after its replacement votes. New members join as learners, which do not count towards the quorum until they have
caught up.

A member *responds* if it is in `observed.etcd.statuses`. etcd raises the alarm CORRUPT for a member with a damaged
database, and NOSPACE when a database has reached its quota. It rejects writes until the alarm is *disarmed*.

`Member.start` is a member's permission to start without data. It is cleared once the member has run, which would
otherwise be able to return without the votes and entries that it has acknowledged. With *host paths*, the operator
chooses the node that holds each member's data, and avoids the *shunned* nodes, on which a member has failed to join.
Otherwise the data is on PVCs, and Kubernetes places the members.

A member's `down_since` is the time since which it has been down while etcd had a quorum. A node is *compromised* if the
spec lists it as such, and its member is then replaced even if it works.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import NamedTuple

from curve_kube.objects.workloads import StatefulSet
from curve_operator.etcd.context import EtcdContext
from curve_operator.etcd.member_list import Member, MemberList, new_name
from curve_operator.model.actions import ChangeEtcd
from curve_operator.model.etcd_status import CORRUPT, NOSPACE
from curve_operator.model.observed import is_restarting
from curve_storage.units import MiB, format_size

MAINTENANCE_TIMEOUT = timedelta(hours=2)
"""The minimum time before an etcd member is replaced if its node is cordoned, or if it is a learner catching up."""
JOIN_TIMEOUT = timedelta(minutes=5)
"""The minimum time that a new member on a ready node gets to pull its image and receive the data."""
CONFIG_PROPAGATION_DELAY = timedelta(minutes=2)
"""The time within which every MDS sees a new member in its configuration file."""
MIN_DEFRAGMENT_BYTES = 64 * MiB
"""A database is defragmented when at least this many bytes, and at least half of it, are unused."""
DEFRAGMENT_INTERVAL = timedelta(minutes=1)
"""The minimum time between the defragmentations of two members."""


class NextChange(NamedTuple):
    """The change to apply now, if any, and a message about what the operator is waiting for."""

    change: ChangeEtcd | None = None
    waiting: str = ""


def next_change(context: EtcdContext, membership: MemberList) -> NextChange:
    """Choose the next membership or maintenance operation on etcd, or describe what must be waited for.

    `membership` is the result of `member_sync.sync_members`.
    """
    view = context.observed.etcd
    count = context.settings.etcd.count
    voters = membership.voters
    if not view.known:
        # etcd does not answer. Report a pending scaling, unless the quorum is lost (`lost_since`), which matters more.
        changes = len(voters) != count and membership.lost_since is None
        return NextChange(
            waiting=f"etcd to respond before it is scaled to {count} member(s) ({view.error})" if changes else ""
        )
    if not _responding_voters(context, membership):
        return NextChange(waiting="the etcd members to respond to the operator")
    # In order of urgency: remove a lost member, clear its alarm, promote a learner, scale or move, and defragment.
    waits = []
    for member in membership.members:
        if why := _loss_reason(context, member):
            if not (blocker := _removal_blocker(context, membership, member)):
                return _remove(context, membership, member, why)
            waits.append(f"{member.name} {why}, and will be replaced when {blocker}")
        elif member.votes and member.down_since:
            waits.append(
                f"{member.name} to recover; "
                f"it will be replaced at {_format_time(_deadline(context, member))} unless it is back by then"
            )
    # A CORRUPT alarm outlives its member and keeps etcd from accepting writes, so it is cleared after the removal.
    for member_id, kind in view.alarms:
        if kind == CORRUPT and member_id and all(member_id != each.id for each in view.members):
            return _disarm(context, membership, member_id, kind, "the corrupt member has been removed")
    for member in membership.members:
        if not member.votes:
            waiting = "; ".join(
                [*waits, f"{member.name} to join etcd, until {_format_time(_deadline(context, member))}"]
            )
            # Promote a learner only when it responds and `start` is cleared, because a voter must never start empty.
            if member.start or member.name not in view.statuses:
                return NextChange(waiting=waiting)
            address = _request_address(context, membership)
            reason = f"{member.name} is running and can vote once it has caught up"
            return NextChange(ChangeEtcd("promote", address, member.name, _id(context, member), reason), waiting)
    if waits:
        return NextChange(waiting="; ".join(waits))
    # Scaling, moving and defragmenting are optional, so they wait until every member runs and none is restarting.
    workloads = [context.observed.get(StatefulSet, each.name) for each in voters]
    is_any_restarting = any(item is None or is_restarting(item) for item in workloads)
    if is_any_restarting or len(_responding_voters(context, membership)) < len(voters):
        return NextChange(waiting=f"all etcd members to run before scaling to {count}" if len(voters) != count else "")
    return _scale_or_move(context, membership) or _defragment(context, membership)


def _deadline(context: EtcdContext, member: Member) -> datetime:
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


def _loss_reason(context: EtcdContext, member: Member) -> str:
    """Return why the member must be replaced, or "" if it need not be."""
    if (_id(context, member), CORRUPT) in context.observed.etcd.alarms:
        return "has a corrupt database"
    if member.node in context.settings.credentials.compromised_nodes:
        return "is on a compromised node"
    if member.down_since and context.has_lost_data(member):
        return "has lost its data"
    if member.down_since and context.now >= _deadline(context, member):
        return f"has {'been unavailable' if member.votes else 'not joined'} since {_format_time(member.down_since)}"
    return ""


def _removal_blocker(context: EtcdContext, membership: MemberList, member: Member) -> str:
    """Return what must be true before an etcd member can be removed safely, or "" if it can be removed now."""
    if not member.votes:
        return ""
    # A majority of the voters that remain must respond. For example, removing one of three needs both others.
    remaining = len(membership.voters) - 1
    if 2 * len(_responding_voters(context, membership, excluding=member)) <= remaining:
        return "the other members have a quorum without it"
    # No node could take a replacement, so the removal would gain nothing, and the member may still return.
    needs_replacement = len(membership.voters) <= context.settings.etcd.count
    if needs_replacement and context.uses_host_paths and not context.placement.usable:
        return "one of the cluster's nodes is ready and not cordoned"
    return ""


def _scale_or_move(context: EtcdContext, membership: MemberList) -> NextChange | None:
    """Return the change that corrects the number or placement of the members, all of which are healthy."""
    observed = context.observed
    count = context.settings.etcd.count
    voters = membership.voters
    nodes = [each.node for each in voters]
    if len(voters) < count:
        if context.uses_host_paths and not context.placement.usable:
            return NextChange(
                waiting="a node for a new etcd member: none of the cluster's nodes is ready and uncordoned"
            )
        return _add(context, membership, f"etcd has {len(voters)} of {count} members")
    if len(voters) > count:
        return _remove_surplus(context, membership)
    # If etcd started empty on the wrong nodes, the administrator must point it to its old data. Until then, do not move
    # the empty members onto the nodes that hold that data. Such an etcd shows as a cluster that has never had a pool,
    # or as a changed cluster ID.
    moves = context.uses_host_paths and observed.status.pool_created and not observed.cluster_id_mismatch
    # A move only adds a member. `_remove_surplus` then removes the one that is placed worst.
    if moves and (node := context.placement.better_node(nodes, membership.shunned, context.now)):
        return _add(context, membership, f"moving an etcd member to {node}")
    return None


def _remove_surplus(context: EtcdContext, membership: MemberList) -> NextChange:
    """Remove the member without which the placement is best, and among equals the newest one."""
    count = context.settings.etcd.count
    voters = membership.voters

    def rank(member: Member) -> tuple[object, ...]:
        rest = context.placement.cost([each.node for each in voters if each is not member])
        return rest if context.uses_host_paths else (), -voters.index(member)

    surplus = min(voters, key=rank)
    # Every MDS must know at least one of the remaining members, so wait until the oldest of them has been in its
    # configuration for long enough. An initial member has always been there.
    removal_time = min(
        each.voting_since + CONFIG_PROPAGATION_DELAY if each.voting_since else context.now
        for each in voters
        if each is not surplus
    )
    if removal_time > context.now:
        return NextChange(
            waiting=f"the MDS to learn of the new etcd members: "
            f"{surplus.name} will be removed at {_format_time(removal_time)}"
        )
    return _remove(context, membership, surplus, f"exceeds the desired count of {count}")


def _defragment(context: EtcdContext, membership: MemberList) -> NextChange:
    """Return the next step of defragmenting the members and clearing a NOSPACE alarm.

    A member serves no requests while it is defragmented, so the leader transfers its leadership first.
    """
    view = context.observed.etcd
    full = [member_id for member_id, kind in view.alarms if kind == NOSPACE]

    def needs_defragmenting(member: Member) -> bool:
        status = view.statuses[member.name]
        waste = status.size - status.used
        # While etcd is full, even a tenth of the database is worth reclaiming.
        if full:
            tenth = status.size // 10
            return tenth > 0 and waste >= tenth
        return waste >= max(MIN_DEFRAGMENT_BYTES, status.size // 2)

    member = min(
        filter(needs_defragmenting, membership.voters),
        # Followers come first, so that the leadership has to move only once.
        key=lambda each: view.statuses[each.name].is_leader,
        default=None,
    )
    if member is not None:
        status = view.statuses[member.name]
        reason = f"most of the database of {member.name} is unused"
        waiting = "etcd to be defragmented, because its database is full" if full else ""
        interval = DEFRAGMENT_INTERVAL / 10 if full else DEFRAGMENT_INTERVAL
        if membership.defragmented and context.now - membership.defragmented < interval:
            return NextChange(waiting=waiting)
        if status.is_leader and len(membership.voters) > 1:
            return NextChange(_transfer_leadership(context, membership, member, reason), waiting)
        return NextChange(ChangeEtcd("defragment", status.address, member.name, _id(context, member), reason), waiting)
    if not full:
        return NextChange()
    size = max(status.size for status in view.statuses.values())
    quota = context.settings.etcd.quota
    # Without some margin, the next writes would raise the alarm again.
    if size < 0.95 * quota:
        return _disarm(context, membership, full[0], NOSPACE, "etcd has free space again")
    used = f"{format_size(size)} of {format_size(quota)}"
    return NextChange(
        waiting=f"free space in etcd, which is full ({used}): raise quota-backend-bytes in spec.etcd.config"
    )


def _add(context: EtcdContext, membership: MemberList, reason: str) -> NextChange:
    name = new_name(context.settings, context.now.isoformat())
    return NextChange(
        ChangeEtcd("add", _request_address(context, membership), name, 0, reason), f"a new etcd member: {reason}"
    )


def _remove(context: EtcdContext, membership: MemberList, member: Member, why: str) -> NextChange:
    reason = f"{member.name} {why}"
    status = context.observed.etcd.statuses.get(member.name)
    waiting = f"{member.name} to leave etcd, because it {why}"
    # Removing the leader would stall all requests until an election.
    if status and status.is_leader:
        return NextChange(_transfer_leadership(context, membership, member, reason), waiting)
    return NextChange(
        ChangeEtcd("remove", _request_address(context, membership, member), member.name, _id(context, member), reason),
        waiting,
    )


def _transfer_leadership(context: EtcdContext, membership: MemberList, leader: Member, reason: str) -> ChangeEtcd:
    successor = _responding_voters(context, membership, excluding=leader)[0]
    return ChangeEtcd(
        "elect", context.observed.etcd.statuses[leader.name].address, successor.name, _id(context, successor), reason
    )


def _disarm(context: EtcdContext, membership: MemberList, member_id: int, kind: int, reason: str) -> NextChange:
    return NextChange(
        ChangeEtcd("disarm", _request_address(context, membership), f"{member_id:x}", member_id, reason, kind)
    )


def _responding_voters(context: EtcdContext, membership: MemberList, excluding: Member | None = None) -> list[Member]:
    return [each for each in membership.voters if each is not excluding and each.name in context.observed.etcd.statuses]


def _request_address(context: EtcdContext, membership: MemberList, excluding: Member | None = None) -> str:
    """Return the address to which to send a change: that of a responding voter, preferably the leader."""
    statuses = [
        context.observed.etcd.statuses[each.name] for each in _responding_voters(context, membership, excluding)
    ]
    return max(statuses, key=lambda status: status.is_leader).address


def _id(context: EtcdContext, member: Member) -> int:
    return next(each.id for each in context.observed.etcd.members if each.name == member.name)


def _format_time(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")
