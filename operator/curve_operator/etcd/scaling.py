"""Correct the number and the placement of etcd's members, all of which are healthy.

A member is moved in two changes: one is added on the better node, and then the one that is placed worst is removed as
surplus. Members are moved only with *host paths*, where the operator chooses the node that holds each member's data. It
avoids the *shunned* nodes, on which a member has failed to join.
"""

from datetime import timedelta

from curve_operator.etcd.changes import NextChange, add_member, format_time, remove_member
from curve_operator.etcd.context import EtcdContext
from curve_operator.etcd.member_list import Member, MemberList

CONFIG_PROPAGATION_DELAY = timedelta(minutes=2)
"""The time within which every MDS sees a new member in its configuration file."""


def scale_or_move(context: EtcdContext, membership: MemberList) -> NextChange | None:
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
        return add_member(context, membership, f"etcd has {len(voters)} of {count} members")
    if len(voters) > count:
        return _remove_surplus(context, membership)
    # If etcd started empty on the wrong nodes, the administrator must point it to its old data. Until then, do not move
    # the empty members onto the nodes that hold that data. Such an etcd shows as a cluster that has never had a pool,
    # or as a changed cluster ID.
    moves = context.uses_host_paths and observed.status.pool_created and not observed.cluster_id_mismatch
    if moves and (node := context.placement.better_node(nodes, membership.shunned, context.now)):
        return add_member(context, membership, f"moving an etcd member to {node}")
    return None


def _remove_surplus(context: EtcdContext, membership: MemberList) -> NextChange:
    """Remove the member without which the placement is best, and among equals the newest one."""
    count = context.settings.etcd.count
    voters = membership.voters

    def rank(member: Member) -> tuple[object, ...]:
        # The cost counts members outside the desired nodes, then those that share a node, then a zone.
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
            f"{surplus.name} will be removed at {format_time(removal_time)}"
        )
    return remove_member(context, membership, surplus, f"exceeds the desired count of {count}")
