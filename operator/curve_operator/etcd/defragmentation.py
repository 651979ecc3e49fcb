"""Defragment etcd's members one at a time, and let a full etcd accept writes again.

etcd raises the alarm NOSPACE when a database has reached its quota, and rejects writes until the alarm is *disarmed*.
"""

from datetime import timedelta

from curve_operator.etcd.changes import NextChange, disarm, id_of, transfer_leadership
from curve_operator.etcd.context import EtcdContext
from curve_operator.etcd.member_list import Member, MemberList
from curve_operator.model.actions import ChangeEtcd
from curve_operator.model.etcd_status import NOSPACE
from curve_storage.units import MiB, format_size

MIN_DEFRAGMENT_BYTES = 64 * MiB
"""A database is defragmented when at least this many bytes, and at least half of it, are unused."""
DEFRAGMENT_INTERVAL = timedelta(minutes=1)
"""The minimum time between the defragmentations of two members."""


def reclaim_space(context: EtcdContext, membership: MemberList) -> NextChange:
    """Return the next step of defragmenting the members and disarming NOSPACE. All members must respond."""
    statuses = context.observed.etcd.statuses
    full_ids = [member_id for member_id, kind in context.observed.etcd.alarms if kind == NOSPACE]
    is_full = bool(full_ids)
    wasteful = [
        each
        for each in membership.voters
        if _is_worth_defragmenting(statuses[each.name].size, statuses[each.name].used, is_full=is_full)
    ]
    if wasteful:
        # Followers come first, so that the leadership has to move only once.
        member = min(wasteful, key=lambda each: statuses[each.name].is_leader)
        return _defragment(context, membership, member, is_full=is_full)
    if is_full:
        return _disarm_if_there_is_room(context, membership, full_ids[0])
    return NextChange()


def _is_worth_defragmenting(size: int, used: int, *, is_full: bool) -> bool:
    waste = size - used
    # While etcd is full, even a tenth of the database is worth reclaiming.
    if is_full:
        tenth = size // 10
        return tenth > 0 and waste >= tenth
    return waste >= max(MIN_DEFRAGMENT_BYTES, size // 2)


def _defragment(context: EtcdContext, membership: MemberList, member: Member, *, is_full: bool) -> NextChange:
    status = context.observed.etcd.statuses[member.name]
    reason = f"most of the database of {member.name} is unused"
    waiting = "etcd to be defragmented, because its database is full" if is_full else ""
    interval = DEFRAGMENT_INTERVAL / 10 if is_full else DEFRAGMENT_INTERVAL
    last_time = membership.defragmented
    if last_time and context.now - last_time < interval:
        return NextChange(waiting=waiting)
    # A member serves no requests while it is defragmented, so the leader transfers its leadership first.
    if status.is_leader and len(membership.voters) > 1:
        return NextChange(transfer_leadership(context, membership, member, reason), waiting)
    return NextChange(ChangeEtcd("defragment", status.address, member.name, id_of(context, member), reason), waiting)


def _disarm_if_there_is_room(context: EtcdContext, membership: MemberList, member_id: int) -> NextChange:
    size = max(status.size for status in context.observed.etcd.statuses.values())
    quota = context.settings.etcd.quota
    # Without some margin, the next writes would raise the alarm again.
    if size < 0.95 * quota:
        return disarm(context, membership, member_id, NOSPACE, "etcd has free space again")
    used = f"{format_size(size)} of {format_size(quota)}"
    return NextChange(
        waiting=f"free space in etcd, which is full ({used}): raise quota-backend-bytes in spec.etcd.config"
    )
