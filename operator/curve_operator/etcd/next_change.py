"""Choose the next change to etcd, at most one for each reconcile.

The choice is derived from the current state every time, so the operator can be stopped at any point. By urgency:

1. Remove a lost member. This precedes its replacement, because etcd adds no member while one is missing.
2. Disarm the alarm of a removed member whose database was corrupt.
3. Promote a learner. New members join as learners, which do not count towards the quorum until they have caught up.
4. Add, remove or move members as the spec asks. This also adds the replacement of a lost member.
5. Defragment a member.

After the permanent loss of its quorum, etcd can be *forced*: restarted from one surviving member, which may lack recent
changes (see `rescue`). The only change then is to *mark* it, by setting the key that makes the next MDS leader restore
the metadata from the disks.

A member *responds* if it is in `observed.etcd.statuses`. It is *lost* if it must be replaced, for example because
it has been down (`down_since`) beyond its deadline.
"""

from curve_kube.objects.workloads import StatefulSet
from curve_operator.etcd.changes import (
    NextChange,
    disarm,
    format_time,
    id_of,
    remove_member,
    request_address,
    responding_voters,
)
from curve_operator.etcd.context import EtcdContext
from curve_operator.etcd.defragmentation import reclaim_space
from curve_operator.etcd.lost_members import find_deadline, find_loss_reason, find_removal_blocker
from curve_operator.etcd.member_list import Member, MemberList
from curve_operator.etcd.scaling import scale_or_move
from curve_operator.model.actions import ChangeEtcd
from curve_operator.model.etcd_status import CORRUPT
from curve_operator.model.observed import is_restarting


def next_change(context: EtcdContext, membership: MemberList) -> NextChange:
    """Choose the next membership or maintenance operation on etcd, or describe what must be waited for.

    `membership` is the result of `member_sync.sync_members`.
    """
    if not context.observed.etcd.known:
        return _wait_for_etcd(context, membership)
    if not responding_voters(context, membership):
        return NextChange(waiting="the etcd members to respond to the operator")
    if membership.is_forced:
        return _mark(context, membership)

    waits = []
    for member in membership.members:
        if why := find_loss_reason(context, member):
            if not (blocker := find_removal_blocker(context, membership, member)):
                return remove_member(context, membership, member, why)
            waits.append(f"{member.name} {why}, and will be replaced when {blocker}")
        elif member.votes and member.down_since:
            deadline = format_time(find_deadline(context, member))
            waits.append(f"{member.name} to recover; it will be replaced at {deadline} unless it is back by then")
    if change := _disarm_for_removed_member(context, membership):
        return change
    for member in membership.members:
        if not member.votes:
            return _promote(context, membership, member, waits)

    # Steps 4 and 5 are optional, so they wait until every member is well.
    if waits:
        return NextChange(waiting="; ".join(waits))
    if not _are_all_running(context, membership):
        count = context.settings.etcd.count
        needs_scaling = len(membership.voters) != count
        return NextChange(waiting=f"all etcd members to run before scaling to {count}" if needs_scaling else "")
    return scale_or_move(context, membership) or reclaim_space(context, membership)


def _wait_for_etcd(context: EtcdContext, membership: MemberList) -> NextChange:
    """Report that scaling must wait because etcd does not answer, unless the quorum is lost, which matters more."""
    count = context.settings.etcd.count
    is_quorum_lost = membership.lost_since is not None
    if len(membership.voters) == count or is_quorum_lost:
        return NextChange()
    error = context.observed.etcd.error
    return NextChange(waiting=f"etcd to respond before it is scaled to {count} member(s) ({error})")


def _mark(context: EtcdContext, membership: MemberList) -> NextChange:
    """Mark a forced etcd as possibly outdated. An alarm would reject that write, and so is dealt with first."""
    if context.observed.etcd.alarms:
        return _disarm_for_removed_member(context, membership) or reclaim_space(context, membership)
    (member,) = membership.members
    reason = f"{member.name} may lack the latest changes of the metadata"
    return NextChange(ChangeEtcd("mark", request_address(context, membership), member.name, 0, reason))


def _disarm_for_removed_member(context: EtcdContext, membership: MemberList) -> NextChange | None:
    """Clear a CORRUPT alarm that has outlived its member, because etcd rejects writes for as long as it is raised."""
    etcd = context.observed.etcd
    present_ids = {each.id for each in etcd.members}
    for member_id, kind in etcd.alarms:
        # The ID 0 names no member.
        if kind == CORRUPT and member_id and member_id not in present_ids:
            return disarm(context, membership, member_id, kind, "the corrupt member has been removed")
    return None


def _promote(context: EtcdContext, membership: MemberList, learner: Member, other_waits: list[str]) -> NextChange:
    deadline = format_time(find_deadline(context, learner))
    waiting = "; ".join([*other_waits, f"{learner.name} to join etcd, until {deadline}"])
    # `start` permits a member to start without data, and is cleared once it has run. A voter must not have that
    # permission, or it could return without the votes and entries that it has acknowledged.
    if learner.start or learner.name not in context.observed.etcd.statuses:
        return NextChange(waiting=waiting)
    address = request_address(context, membership)
    reason = f"{learner.name} is running and can vote once it has caught up"
    return NextChange(ChangeEtcd("promote", address, learner.name, id_of(context, learner), reason), waiting)


def _are_all_running(context: EtcdContext, membership: MemberList) -> bool:
    """Return whether every voter responds, and none is being restarted."""
    for member in membership.voters:
        workload = context.observed.get(StatefulSet, member.name)
        if workload is None or is_restarting(workload) or member.name not in context.observed.etcd.statuses:
            return False
    return True
