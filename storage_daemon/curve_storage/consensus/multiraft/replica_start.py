"""Start a Raft replica from its two durable parts, after checking that they fit together.

The *state machine* holds the replica's data as of its last checkpoint, the *durable index*. The write-ahead log (WAL)
holds its term, its vote, and the entries after `base_index`. The entries after the durable index are applied again, so
the log must have all of them. Otherwise the replica is marked as corrupt, and gets no Raft core.
"""

import random

from curve_storage.consensus.api import Membership, StateMachine
from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import LoggedMembership
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.multiraft.version_halt import UnreadableStateMachine
from curve_storage.consensus.payloads import PayloadStore
from curve_storage.consensus.raft.core import Raft
from curve_storage.consensus.raft.messages import RestoredState
from curve_storage.consensus.wal.group_index import GroupLog
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import Corruption, NotFound


def start_replica(
    group: int,
    machine: StateMachine,
    membership: Membership | None,
    *,
    wal: SharedLog,
    member_id: int,
    config: RaftConfig,
    rng: random.Random,
    now: float,
) -> Group:
    """Start a group from its WAL state, or create it with `membership`. Raises NotFound if there is neither."""
    log = wal.groups.get(group)
    # An UnreadableStateMachine stands in for data that needs a newer version, so the replica starts halted: it applies
    # nothing. It takes its durable index from the log in `halt`, which must therefore be called first.
    halt = machine.halt(log, now) if log is not None and isinstance(machine, UnreadableStateMachine) else None
    durable = machine.durable_index()
    if log is not None:
        restored = _finish_interrupted_install(wal, log, durable) or log.restored(durable)
        log.corrupt = log.corrupt or _describe_gap(restored, durable)
        # The WAL may discard the entries up to this index.
        log.released = durable
    elif membership is not None:
        log = wal.create_group(group, membership)
        restored = log.restored(0)
        restored.configs = [LoggedMembership(0, membership)]
        # A new group must have an empty state machine. Otherwise the WAL has lost the group, including its votes.
        if durable:
            log.corrupt = f"the state machine is at index {durable}, but the write-ahead log has no record of the group"
    else:
        raise NotFound(
            f"cannot start Raft group {group}: the write-ahead log has no record of it",
            where=f"member {member_id}",
            todo="Pass a membership to create the group",
        )
    _recover_external_payloads(machine, log, restored, durable)
    raft = None
    if not log.corrupt:
        raft = Raft(member_id, group, config, rng, log, restored, now)
        raft.output.hold_apply = halt is not None
    members = restored.configs[-1].membership if restored.configs else Membership(voters=())
    replica = Group(group, machine, log, raft, members)
    replica.checkpointed_at = now
    replica.halt = halt
    return replica


def _finish_interrupted_install(wal: SharedLog, log: GroupLog, durable: int) -> RestoredState | None:
    """Reset the log to a Raft snapshot if a crash came after the state machine had installed it.

    Returns the state from which to start the Raft core, or None if the log stays as it is.
    """
    # `pending` is the snapshot whose installation the WAL has recorded as begun.
    if log.pending is None or log.corrupt:
        return None
    index, term, membership = log.pending
    if durable < index:
        # The state machine has not installed it.
        return None
    if log.reached(index, term):
        # The replica has caught up from entries instead.
        return None
    wal.restore(log, index, term, membership, None)
    return log.installed(index, term, membership)


def _describe_gap(restored: RestoredState, applied: int) -> str:
    """Return why a state machine at index `applied` cannot continue with this log, or an empty string if it can."""
    if applied < restored.base_index:
        return f"entries {applied + 1}…{restored.base_index} are no longer in the log"
    if applied > restored.last_index:
        return f"entries {restored.last_index + 1}…{applied} were applied but are not in the log"
    return ""


def _recover_external_payloads(machine: StateMachine, log: GroupLog, restored: RestoredState, durable: int) -> None:
    """If the state machine stores payloads outside the WAL, have it keep those of the entries to be applied again."""
    store: PayloadStore | None = getattr(machine, "payloads", None)
    if store is not None and not log.corrupt:
        try:
            store.recover(log.external_entries(durable) if restored.last_index > durable else [])
        except Corruption as error:
            log.corrupt = error.what
