"""Bring the stored list of etcd members up to date with etcd's replies and the state of the pods, without I/O.

etcd decides who is a member. The list adds where each member's data is, since when it has been down, and whether it may
start without data. That last field, `start`, is "new" to bootstrap etcd, "existing" to join it, and empty once the
member has run: it would otherwise return without the votes and entries that it has acknowledged.

A *learner* is a new member that does not vote yet. A *former* member has been removed, but its data still exists. If it
is `kept`, that data is not cleaned up. A *shunned* node is avoided because a member has failed to join on it.
`observed.etcd.known` means that a quorum has confirmed etcd's membership.

After a lost quorum, an administrator can have etcd restarted from one *survivor* with `--force-new-cluster` (see
`rescue`). The list then has only that member, and `is_forced` is set. The survivor may lack acknowledged changes, so no
MDS can reach it until the operator has *marked* it: ended all its leases, and set the key that makes the next MDS
leader restore the metadata from the disks.
"""

from dataclasses import replace
from datetime import timedelta

from curve_kube.objects.workloads import Job, StatefulSet
from curve_operator import names
from curve_operator.etcd import bootstrap, member_list, rescue
from curve_operator.etcd.context import EtcdContext
from curve_operator.etcd.downtime import with_downtime
from curve_operator.etcd.member_list import FormerMember, Member, MemberList
from curve_operator.model.etcd_status import CORRUPT
from curve_operator.model.observed import data_node

AVOID_NODE_DURATION = timedelta(hours=1)
"""How long a node is avoided after a new member failed to join on it."""
FORGET_NODE_AFTER = timedelta(days=30)
"""How long to track a former member's directory on a node that no longer exists in Kubernetes."""


def sync_members(context: EtcdContext) -> MemberList:
    """Return the operator's list of etcd members, updated from etcd's replies and the state of the pods.

    It has no members if etcd is external, or while no node can hold the initial members.
    """
    settings = context.settings
    observed = context.observed
    if settings.etcd.external:
        return MemberList()
    membership = member_list.load_or_rebuild(settings, observed)
    if not bootstrap.is_deployed(context, membership):
        return bootstrap.initial_members(context, membership)
    membership = bootstrap.resume_if_interrupted(context, membership)
    if membership.is_forced:
        membership = replace(membership, is_forced=not observed.etcd.is_marked)
    elif observed.etcd.known:
        membership = _merge_reported_members(context, membership)
    else:
        # A member that has become ready has data, so it must never again start without it.
        members = (replace(each, start="") if context.is_ready(each) else each for each in membership.members)
        membership = replace(membership, members=tuple(members))
    # Update the parts that depend on time and on the cleanup of former members.
    membership = replace(
        membership,
        members=tuple(with_downtime(context, membership, each) for each in membership.members),
        former=_former_members(context, membership),
        shunned={node: when for node, when in membership.shunned.items() if context.now - when < AVOID_NODE_DURATION},
    )
    if not _has_lost_quorum(context, membership):
        return replace(membership, lost_since=None)
    membership = replace(membership, lost_since=membership.lost_since or context.now)
    # An administrator can have etcd recreated, with a token that is valid only for this loss of quorum.
    if settings.etcd.recreate_token != member_list.confirmation_token(settings, membership):
        return membership
    if settings.etcd.survivor:
        return rescue.force_survivor(context, membership)
    return bootstrap.recreate_members(context, membership)


def _merge_reported_members(context: EtcdContext, membership: MemberList) -> MemberList:
    """Update the member list to match the membership that etcd reports."""
    listed = {each.name: each for each in context.observed.etcd.members}
    gone = [each for each in membership.members if each.name not in listed]
    members = [each for each in membership.members if each.name in listed]
    members += [Member(name, start="existing", votes=False) for name in listed if name not in membership.names]
    for index, member in enumerate(members):
        reported = listed[member.name]
        member = _with_vote(context, member, is_learner=reported.learner)
        # `seen` records that etcd has reported the member as started.
        member = replace(member, start="" if reported.started else "existing", seen=reported.started)
        if context.uses_host_paths and not member.node:
            # This includes the nodes that were chosen earlier in this loop.
            other_nodes = [each.node for each in members if each.name != member.name]
            member = replace(member, node=_choose_node(context, membership, member, other_nodes))
        members[index] = member
    former = [each for each in membership.former if each.name not in listed]
    # The directory of a voter that was never seen running may hold another etcd's data, so it is kept.
    former += [FormerMember(each.name, each.node, context.now, kept=each.votes and not each.seen) for each in gone]
    # A member that was removed as a learner has failed to join, so its node is avoided for a while.
    failed = {each.node: context.now for each in gone if each.node and not each.votes}
    return replace(membership, members=tuple(members), former=tuple(former), shunned={**membership.shunned, **failed})


def _with_vote(context: EtcdContext, member: Member, *, is_learner: bool) -> Member:
    """Record whether a member votes. If it has just been promoted, its time as a voter and its downtime are reset."""
    if is_learner:
        return replace(member, votes=False)
    if member.votes:
        return member
    return replace(member, votes=True, voting_since=context.now, down_since=None)


def _choose_node(context: EtcdContext, membership: MemberList, member: Member, other_nodes: list[str]) -> str:
    """Return the node for the directory of a member that has none recorded, or "" if it is unknown."""
    if node := data_node(context.observed.get(StatefulSet, member.name)):
        return node
    # A member that has run before has data in an unknown place.
    if member.seen:
        return ""
    return context.placement.best_node(other_nodes, membership.shunned)


def _former_members(context: EtcdContext, membership: MemberList) -> tuple[FormerMember, ...]:
    """Return the former members that still have data or a StatefulSet.

    An etcd StatefulSet that is not in the member list is added, so that it is stopped and its data is kept.
    """
    observed = context.observed
    found = []
    for each in membership.former:
        if each.node:
            job = observed.get(Job, member_list.wipe_job_name(each.name))
            is_wiped = job is not None and job.status.succeeded > 0
            is_node_gone = each.node not in context.placement.nodes and context.now - each.since > FORGET_NODE_AFTER
            has_data = not is_wiped and not is_node_gone
        else:
            has_data = names.data_claim(each.name) in observed.claims
        if has_data or observed.get(StatefulSet, each.name):
            found.append(each)
    known = {*membership.names, *(each.name for each in found)}
    for item in observed.workloads("etcd"):
        if item.name not in known:
            found.append(FormerMember(item.name, data_node(item), context.now, kept=True))
    return tuple(found)


def _has_lost_quorum(context: EtcdContext, membership: MemberList) -> bool:
    """Return whether etcd has run before and now has no working quorum."""
    view = context.observed.etcd
    serves = view.known and all(kind != CORRUPT for _, kind in view.alarms)
    # An unfinished first bootstrap is not a loss of quorum. An unfinished bootstrap of a recreated etcd counts as one,
    # so that the administrator can try again. `origin` is the token with which etcd was last recreated.
    begun = bool(membership.origin) or any(each.start != "new" for each in membership.members)
    # A forced member that cannot be marked serves nobody, so the administrator must be able to choose again.
    if membership.is_forced:
        return True
    # If a majority of the pods is ready, etcd may work although the operator cannot reach it.
    return begun and not serves and 2 * sum(map(context.is_ready, membership.voters)) <= len(membership.voters)
