"""Limit the proposals that a Raft host has accepted but not yet completed.

All groups of the host share one write-ahead log (WAL), which is *stalled* while it is full. A proposal's size counts
both toward the host's total and toward its group's `waiting_bytes`.
"""

from curve_storage.consensus.config import ConsensusConfig
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.wal.shared_log import SharedLog


class ProposalLimits:
    """Counts the pending proposals, and decides whether there is room for another one."""

    def __init__(self, config: ConsensusConfig) -> None:
        self._config = config
        self.pending_count = 0
        self.pending_bytes = 0

    def has_room(self, group: Group, size: int, wal: SharedLog) -> bool:
        """Return whether the group may make another proposal of `size` bytes."""
        if self.pending_count >= self._config.max_queued_requests:
            return False
        if self.pending_bytes + size > self._config.max_queued_bytes:
            return False
        # The WAL may be full because its disk hangs. A leader notices that, and hands over to another member, only if
        # it has an entry that does not become durable. So even a full WAL accepts one proposal from each group.
        if wal.stalled:
            return group.waiting_bytes == 0
        # A group without a quorum keeps its uncommitted entries, and thereby old WAL segments. The entries must stay
        # small enough to be rewritten at the end of the WAL, or it could fill up.
        return group.waiting_bytes <= wal.max_entry

    def add(self, group: Group, size: int) -> None:
        self.pending_count += 1
        self.pending_bytes += size
        group.waiting_bytes += size

    def remove(self, group: Group, size: int) -> None:
        self.pending_count -= 1
        self.pending_bytes -= size
        group.waiting_bytes -= size

    def describe_overload(self, wal: SharedLog) -> str:
        """Return why proposals are being refused, for an error message."""
        if not wal.stalled:
            return f"too many pending Raft proposals: {self.pending_count} commands with {self.pending_bytes} bytes"
        blockers = wal.groups_needing_oldest_segment()
        return "the write-ahead log is full" + (f": group {blockers[0]} is being checkpointed" if blockers else "")
