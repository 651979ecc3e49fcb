"""Describe the state of a Raft replica for the server that runs it, which reports it to the MDS."""

from curve_storage.consensus.api import GroupStatus, Role
from curve_storage.consensus.multiraft.group import Group


def status_of(group: Group, own_id: int) -> GroupStatus:
    """Return the status of the member `own_id`. A corrupt replica has no Raft core, and counts as a learner."""
    raft = group.raft
    if raft is None:
        return GroupStatus(
            group=group.id,
            role=Role.LEARNER,
            term=group.log.term,
            leader=0,
            commit=0,
            applied=0,
            first_index=group.log.base_index + 1,
            last_index=group.log.last_index,
            membership=group.membership,
            corrupt=True,
        )
    match = {}
    if raft.role is Role.LEADER:
        match = {member_id: progress.match for member_id, progress in raft.leadership.replication.progress.items()}
        match[own_id] = raft.log.persisted
    log = raft.log
    change = raft.leadership.change
    halt = group.halt
    return GroupStatus(
        group=group.id,
        role=raft.role,
        term=raft.term,
        leader=raft.leader,
        commit=log.commit,
        applied=log.applied,
        first_index=log.base + 1,
        last_index=log.last,
        last_term=log.last_term,
        membership=log.membership,
        match=match,
        change=change.state,
        change_error=change.error,
        hibernating=raft.hibernating,
        halted=halt.reason if halt is not None else "",
        halted_since=halt.since if halt is not None else 0.0,
        change_advanced=change.last_advanced(),
    )
