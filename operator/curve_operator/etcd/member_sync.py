"""Bring the stored list of etcd members up to date with etcd's replies and the state of the pods.

etcd decides who is a member. The list adds where each member's data is, since when it has been down, and whether it may
start without data. That last field, `start`, is "new" to bootstrap etcd, "existing" to join it, and empty once the
member has run: it would otherwise return without the votes and entries that it has acknowledged.

A *learner* is a new member that does not vote yet. A *former* member has been removed, but its data still exists. If it
is `kept`, that data is not cleaned up. A member is `seen` once etcd has reported it as started. A *shunned* node is
avoided because a member has failed to join on it.

An administrator can replace all members in two ways:

- The `etcd-members` annotation lists the members of a deleted cluster, whose data a recreated resource should adopt.
  `told` is the hash of the annotation that has been applied.
- After a loss of quorum, a confirmation token has etcd recreated empty. `origin` is the last token that was used.

`observed.etcd.known` means that a quorum has confirmed etcd's membership, whereas `statuses` has every member that
responds, even without a quorum. `status.pool_created` shows that the MDS has stored a pool, so etcd has worked before.
This module performs no I/O.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import cached_property

from curve_kube.objects.workloads import Job, StatefulSet
from curve_operator import names
from curve_operator.etcd import member_list
from curve_operator.etcd.member_list import FormerMember, Member, MemberList
from curve_operator.etcd.placement import MemberPlacement, member_placement
from curve_operator.model.etcd_status import CORRUPT
from curve_operator.model.observed import ObservedCluster, data_node, parse_time, ready_replicas
from curve_operator.model.placement import ClusterLayout, Node
from curve_operator.model.settings import ClusterSettings

AVOID_NODE_DURATION = timedelta(hours=1)
"""How long a node is avoided after a new member failed to join on it."""
FORGET_NODE_AFTER = timedelta(days=30)
"""How long to track a former member's directory on a node that no longer exists in Kubernetes."""
DATA_LOST_MESSAGE = "cannot fetch cluster info from peer urls"
"""Part of the termination message of a member that has no data and is not allowed to join."""


@dataclass(frozen=True)
class EtcdContext:
    """The inputs of every decision about etcd members."""

    settings: ClusterSettings
    observed: ObservedCluster
    layout: ClusterLayout
    now: datetime

    @cached_property
    def placement(self) -> MemberPlacement:
        return member_placement(self.settings.etcd, self.observed.nodes, self.layout.etcd_candidates)

    @property
    def uses_host_paths(self) -> bool:
        """Whether the members store their data in host directories rather than on PVCs."""
        return self.settings.etcd.claim is None

    def node_of(self, member: Member) -> Node | None:
        placed = (pod.spec.node_name for pod in self.observed.pods_of(member.name))
        return self.placement.nodes.get(member.node or next(placed, ""))

    def is_ready(self, member: Member) -> bool:
        return ready_replicas(self.observed.get(StatefulSet, member.name)) > 0

    def is_alive(self, member: Member) -> bool:
        """Return whether the member's pod is ready, or the member responds and its node is ready."""
        node = self.node_of(member)
        return self.is_ready(member) or (member.name in self.observed.etcd.statuses and node is not None and node.ready)

    def has_lost_data(self, member: Member) -> bool:
        """Return whether the member has run before and cannot restart because its data is gone."""
        pods = [] if member.start or member.name in self.observed.etcd.statuses else self.observed.pods_of(member.name)
        for container in (one for pod in pods for one in pod.status.container_statuses):
            ended = container.state.terminated or container.last_state.terminated
            if container.state.running is None and ended is not None and DATA_LOST_MESSAGE in ended.message:
                return True
        return False


def sync_members(context: EtcdContext) -> MemberList:
    """Return the operator's list of etcd members, updated from etcd's replies and the state of the pods.

    It has no members if etcd is external, or while no node can hold the initial members.
    """
    settings = context.settings
    observed = context.observed
    if settings.etcd.external:
        return MemberList()
    membership = member_list.load_or_rebuild(settings, observed)
    # The cluster is in one of three situations:
    #
    #   etcd was deployed   The MDS has served   Members
    #   no                  -                    the initial ones
    #   yes                 no                   the stored list, or `_resume_bootstrap` if there is none
    #   yes                 yes                  the stored or rebuilt list
    #
    # A pool, a StatefulSet or `has_run` shows that etcd was deployed. A resource that was restored from a backup may
    # have only `has_run`. A new `etcd-members` annotation (`told` is the hash of the applied one) overrides that.
    is_annotation_applied = member_list.annotation_hash(settings) in ("", membership.told)
    has_run = any(each.seen for each in membership.members) and is_annotation_applied
    if not membership.members or not (observed.status.pool_created or observed.workloads("etcd") or has_run):
        return _initial_members(context, membership)
    # A pool or a cluster ID shows that the MDS has served. Without a stored list, `membership` was rebuilt from the
    # StatefulSets. A rebuilt list lets no member start without data, so an interrupted bootstrap could never finish.
    if not (observed.status.pool_created or observed.cluster_id or member_list.load_stored(settings, observed)):
        membership = _resume_bootstrap(context, membership)
    if observed.etcd.known:
        membership = _merge_reported_members(context, membership)
    membership = replace(
        membership,
        members=tuple(_update_downtime(context, membership, each) for each in membership.members),
        former=_former_members(context, membership),
        shunned={node: when for node, when in membership.shunned.items() if context.now - when < AVOID_NODE_DURATION},
    )
    membership = replace(
        membership, lost_since=(membership.lost_since or context.now) if _has_lost_quorum(context, membership) else None
    )
    # An administrator can have etcd recreated empty, with a token that is valid only for this loss of quorum.
    confirmed = membership.lost_since and settings.etcd.recreate_token == member_list.confirmation_token(
        settings, membership
    )
    return _recreate_members(context, membership) if confirmed else membership


def _initial_members(context: EtcdContext, before: MemberList) -> MemberList:
    """Return the etcd members of a new cluster, or those that the `etcd-members` annotation lists.

    Members from the annotation are expected to have data and must not bootstrap a cluster: on the wrong node they would
    create an empty one.
    """
    settings = context.settings
    members = [Member(f"{settings.etcd_service}-{suffix}", node) for suffix, node in settings.etcd.adopted_members]
    if not members:
        nodes = context.layout.etcd_nodes if context.uses_host_paths else ("",) * settings.etcd.count
        members = [Member(settings.etcd_member(index), node, "new") for index, node in enumerate(nodes)]
    annotation_digest = member_list.annotation_hash(settings)
    old = list(before.former)
    # A new annotation displaces the present members. Their data is kept, in case the annotation is wrong.
    if annotation_digest and annotation_digest != before.told:
        old += [FormerMember(each.name, each.node, context.now, kept=True) for each in before.members]
    former = tuple(one for one in old if all(one.name != each.name for each in members))
    return MemberList(tuple(members), former, told=annotation_digest)


def _resume_bootstrap(context: EtcdContext, membership: MemberList) -> MemberList:
    """Return all initial etcd members if their bootstrap was interrupted, or else `membership` unchanged."""
    first = _initial_members(context, membership)
    # Any other name shows that a member has been added or replaced, so the bootstrap is over.
    return first if set(membership.names) <= set(first.names) else membership


def _merge_reported_members(context: EtcdContext, membership: MemberList) -> MemberList:
    """Update the member list to match the membership that etcd reports."""
    listed = {each.name: each for each in context.observed.etcd.members}
    gone = [each for each in membership.members if each.name not in listed]
    members = [each for each in membership.members if each.name in listed]
    members += [Member(name, start="existing", votes=False) for name in listed if name not in membership.names]
    for index, member in enumerate(members):
        reported = listed[member.name]
        if not reported.learner and not member.votes:
            member = replace(member, votes=True, voting_since=context.now, down_since=None)
        member = replace(
            member, votes=not reported.learner, start="" if reported.started else "existing", seen=reported.started
        )
        # A member without a recorded node stays where its StatefulSet is. If it has none, it gets the best node, unless
        # it has run before and so has data in an unknown place.
        if context.uses_host_paths and not member.node:
            node = data_node(context.observed.get(StatefulSet, member.name))
            others = [each.node for each in members if each.name != member.name]
            member = replace(
                member,
                node=node or ("" if reported.started else context.placement.best_node(others, membership.shunned)),
            )
        members[index] = member
    former = [each for each in membership.former if each.name not in listed]
    # The directory of a voter that was never seen running may hold another etcd's data, so it is kept.
    former += [FormerMember(each.name, each.node, context.now, kept=each.votes and not each.seen) for each in gone]
    # A member that was removed as a learner has failed to join, so its node is avoided for a while.
    failed = {each.node: context.now for each in gone if each.node and not each.votes}
    return replace(membership, members=tuple(members), former=tuple(former), shunned={**membership.shunned, **failed})


def _update_downtime(context: EtcdContext, membership: MemberList, member: Member) -> Member:
    """Return an etcd member with an updated `down_since`, the time from which its replacement timeout runs.

    Downtime does not count while etcd has no quorum, so that after a power failure every member gets the full timeout
    to return.
    """
    view = context.observed.etcd
    node = context.node_of(member)
    ready = context.is_ready(member)
    # A member that has become ready has data, so it must never again start without it. If etcd answers,
    # `_merge_reported_members` has already seen to that.
    if ready and not view.known:
        member = replace(member, start="")
    are_others_alive = all(context.is_alive(each) for each in membership.members if each is not member)
    needed = not are_others_alive or len(membership.voters) < context.settings.etcd.count
    # Whether the member counts as `alive` for its timeout:
    #
    #   Pod ready   etcd process responds   Node ready   Alive
    #   yes         -                       -            yes
    #   no          yes                     yes          yes
    #   no          yes                     no           only if `needed`
    #   no          no                      -            no
    #
    # In the third row only the kubelet is lost. The member still votes, so it is kept while etcd cannot spare it.
    alive = context.is_alive(member) or (needed and member.name in view.statuses)
    # For a learner, the timeout runs until its promotion, even if it is alive.
    if (alive and member.votes) or not view.known:
        return replace(member, down_since=None, cordoned=False)
    cordoned = node is not None and node.unschedulable
    # The pod is pending until the node with its volume is schedulable, and that node is unknown.
    if not context.uses_host_paths and node is None:
        cordoned = any(each.unschedulable for each in context.observed.nodes)
    # A cordon suggests maintenance, for which `next_change` may allow a longer timeout. The time starts again when the
    # cordon changes, or a member would be overdue as soon as its node is uncordoned.
    since = member.down_since if cordoned == member.cordoned else None
    # A member that is down since 10:00 counts from 10:20 if the quorum formed only then. The result is never in the
    # future, and is the present time for a member that has just gone down.
    since = min(max(since, _quorum_since(context, membership) or since), context.now) if since else context.now
    return replace(member, down_since=since, cordoned=cordoned)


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
    # An unfinished first bootstrap is not a loss. That of a recreated etcd is, so the administrator can try again.
    begun = bool(membership.origin) or any(each.start != "new" for each in membership.members)
    # If a majority of the pods is ready, etcd may work although the operator cannot reach it.
    return begun and not serves and 2 * sum(map(context.is_ready, membership.voters)) <= len(membership.voters)


def _recreate_members(context: EtcdContext, membership: MemberList) -> MemberList:
    """Replace all members with new, empty ones and keep the old data. Do nothing if no node is usable."""
    settings = context.settings
    members: list[Member] = []
    for index in range(settings.etcd.count):
        node = context.placement.best_node([each.node for each in members]) if context.uses_host_paths else ""
        if context.uses_host_paths and not node:
            return membership
        members.append(Member(member_list.new_name(settings, f"{settings.etcd.recreate_token}{index}"), node, "new"))
    old = [*membership.former, *(FormerMember(each.name, each.node, context.now) for each in membership.members)]
    former = tuple(replace(one, kept=True) for one in old if all(one.name != each.name for each in members))
    return MemberList(tuple(members), former, origin=settings.etcd.recreate_token, told=membership.told)
