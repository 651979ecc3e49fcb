"""Choose the members with which etcd starts, when it is first deployed or all its members are replaced.

A member whose `start` is "new" may bootstrap an empty etcd. A *former* member is one that has been removed, but whose
data still exists. If it is `kept`, that data is never cleaned up. This module performs no I/O.

An administrator can replace all members with one of two annotations:

- `etcd-members` lists the members of a deleted cluster, whose data a recreated resource should adopt. The member list
  stores the hash of the applied annotation as `told`.
- `recreate-etcd` has a token that confirms, after a loss of the quorum, that etcd is to start empty. The member list
  stores the last token that was used as `origin`. If the annotation also names a member, see `rescue` instead.

A status with `pool_created` or a cluster ID shows that an MDS has served, and so that etcd has run.
"""

from dataclasses import replace

from curve_operator.etcd import member_list
from curve_operator.etcd.context import EtcdContext
from curve_operator.etcd.member_list import FormerMember, Member, MemberList


def is_deployed(context: EtcdContext, membership: MemberList) -> bool:
    """Return whether the listed members have been started, so that the initial ones must not take their place."""
    observed = context.observed
    if not membership.members:
        return False
    if observed.status.pool_created or observed.workloads("etcd"):
        return True
    # A resource that was restored from a backup may have nothing but the list, which says who was `seen` running.
    has_new_annotation = member_list.annotation_hash(context.settings) not in ("", membership.told)
    return any(each.seen for each in membership.members) and not has_new_annotation


def initial_members(context: EtcdContext, before: MemberList) -> MemberList:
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


def resume_if_interrupted(context: EtcdContext, membership: MemberList) -> MemberList:
    """Return the initial members if their bootstrap was interrupted and the stored list is lost, or else `membership`.

    Without the stored list, `membership` was rebuilt from the StatefulSets. A rebuilt list lets no member start without
    data, so the bootstrap could never finish.
    """
    observed = context.observed
    has_mds_served = observed.status.pool_created or observed.cluster_id
    if has_mds_served or member_list.load_stored(context.settings, observed):
        return membership
    initial = initial_members(context, membership)
    # Any other name shows that a member has been added or replaced, so the bootstrap is over.
    return initial if set(membership.names) <= set(initial.names) else membership


def recreate_members(context: EtcdContext, membership: MemberList) -> MemberList:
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
