"""Build the requests that change etcd. A member *responds* if it is in `observed.etcd.statuses`.

A `ChangeEtcd` has the step, the address that receives it, the name and ID of the member that it affects, and a reason.
"""

from datetime import datetime
from typing import NamedTuple

from curve_operator.etcd.context import EtcdContext
from curve_operator.etcd.member_list import Member, MemberList, new_name
from curve_operator.model.actions import ChangeEtcd


class NextChange(NamedTuple):
    """The change to apply now, if any, and a message about what the operator is waiting for."""

    change: ChangeEtcd | None = None
    waiting: str = ""


def add_member(context: EtcdContext, membership: MemberList, reason: str) -> NextChange:
    name = new_name(context.settings, context.now.isoformat())
    return NextChange(
        ChangeEtcd("add", request_address(context, membership), name, 0, reason), f"a new etcd member: {reason}"
    )


def remove_member(context: EtcdContext, membership: MemberList, member: Member, why: str) -> NextChange:
    reason = f"{member.name} {why}"
    status = context.observed.etcd.statuses.get(member.name)
    waiting = f"{member.name} to leave etcd, because it {why}"
    # Removing the leader would stall all requests until an election.
    if status and status.is_leader:
        return NextChange(transfer_leadership(context, membership, member, reason), waiting)
    return NextChange(
        ChangeEtcd("remove", request_address(context, membership, member), member.name, id_of(context, member), reason),
        waiting,
    )


def transfer_leadership(context: EtcdContext, membership: MemberList, leader: Member, reason: str) -> ChangeEtcd:
    successor = responding_voters(context, membership, excluding=leader)[0]
    return ChangeEtcd(
        "elect", context.observed.etcd.statuses[leader.name].address, successor.name, id_of(context, successor), reason
    )


def disarm(context: EtcdContext, membership: MemberList, member_id: int, kind: int, reason: str) -> NextChange:
    """Return the request that clears a member's alarm. `kind` is etcd's alarm type, such as NOSPACE."""
    return NextChange(
        ChangeEtcd("disarm", request_address(context, membership), f"{member_id:x}", member_id, reason, kind)
    )


def responding_voters(context: EtcdContext, membership: MemberList, excluding: Member | None = None) -> list[Member]:
    return [each for each in membership.voters if each is not excluding and each.name in context.observed.etcd.statuses]


def request_address(context: EtcdContext, membership: MemberList, excluding: Member | None = None) -> str:
    """Return the address to which to send a change: that of a responding voter, preferably the leader."""
    statuses = [context.observed.etcd.statuses[each.name] for each in responding_voters(context, membership, excluding)]
    return max(statuses, key=lambda status: status.is_leader).address


def id_of(context: EtcdContext, member: Member) -> int:
    return next(each.id for each in context.observed.etcd.members if each.name == member.name)


def format_time(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")
