"""Move a replica's pending proposals and reads along, or fail them. The engine calls these functions.

Each request carries an opaque token, which is passed back to the `EngineListener` exactly once.

- A proposal waits in `Group.queue` until it is appended to the log. If it fails there, it has had no effect.
- It then waits in `Group.pending` until the engine applies its entry. If it fails there, another leader may still
  commit it, so the error is Aborted.
- A read waits in `Group.reads` until the Raft core reports its outcome in a `Ready`.
"""

from collections import deque

from curve_storage.consensus.multiraft.group import EngineListener, Group, LoggedProposal
from curve_storage.consensus.raft.core import Raft
from curve_storage.consensus.raft.messages import Ready
from curve_storage.errors import Aborted, CurveError, NotLeader


def propose_queued(group: Group, raft: Raft, listener: EngineListener, now: float) -> None:
    """Pass the group's queued proposals to its Raft core, or fail them if it no longer accepts proposals."""
    queue = group.take_proposals(raft)
    if not queue:
        # They could overwrite an uncommitted payload (see `overwrite_gate`). The engine calls again after a commit.
        return
    try:
        index = raft.propose([(proposal.header, proposal.payload) for proposal in queue], now)
    except NotLeader as error:
        # `take_proposals` has noted these commands in the gate under their future log indexes, which they did not get.
        if group.overwrite_gate is not None:
            group.overwrite_gate.withdraw(raft.log.last + 1)
        for proposal in queue:
            listener.failed(
                proposal.token,
                NotLeader(error.what, leader=error.leader, where=error.where, todo="Send the request to the leader"),
            )
        return
    term = raft.term
    for proposal in queue:
        group.pending.append(LoggedProposal(index, term, proposal.token))
        index += 1


def complete_reads(group: Group, ready: Ready, listener: EngineListener) -> None:
    """Report the reads whose outcome the Raft core has decided."""
    for read_id in ready.reads:
        listener.done(group.reads.pop(read_id), None)
    for read_id in ready.failed_reads:
        listener.failed(
            group.reads.pop(read_id),
            Aborted("the read was aborted because the Raft leader changed", where=f"group {group.id}"),
        )


def abort_proposals(group: Group, listener: EngineListener, reason: str) -> None:
    """Fail the group's proposals: with Aborted if they may have taken effect, otherwise with NotLeader."""
    where = f"group {group.id}"
    pending = group.pending
    group.pending = deque()
    for logged in pending:
        listener.failed(logged.token, Aborted(reason, where=where, todo="Retry the request"))
    queue = group.queue
    group.queue = []
    for proposal in queue:
        listener.failed(proposal.token, NotLeader(reason, where=where, todo="Send the request to the leader"))


def abort_reads(group: Group, listener: EngineListener, reason: str) -> None:
    """Fail the reads of a group whose Raft core will never report them."""
    reads = group.reads
    group.reads = {}
    for token in reads.values():
        listener.failed(token, Aborted(reason, where=f"group {group.id}", todo="Retry the request"))


def fail_all(group: Group, listener: EngineListener, error: CurveError) -> None:
    """Fail each of the group's proposals and reads with a copy of `error`."""
    tokens = [logged.token for logged in group.pending]
    tokens += [proposal.token for proposal in group.queue]
    tokens += group.reads.values()
    group.pending.clear()
    group.queue.clear()
    group.reads.clear()
    for token in tokens:
        listener.failed(token, type(error)(error.what, where=error.where, todo=error.todo))
