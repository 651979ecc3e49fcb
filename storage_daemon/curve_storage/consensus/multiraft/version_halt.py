"""Keep a replica in its group when it meets a log entry or on-disk state that needs a newer version.

A halted replica applies no further entries, but it keeps its log and still votes. The halt is not persisted, so the
replica continues automatically once it is restarted with a newer version.

Because it cannot serve clients, it starts an election only after the other voters have had time to do so. It may still
win, for example if it alone has the newest entries; it then transfers leadership to the next voter.
"""

from contextlib import suppress
from typing import Any, Final

from curve_storage.consensus.api import Membership, Role, SnapshotSink, SnapshotSource
from curve_storage.consensus.raft.core import Raft
from curve_storage.consensus.wal.group_index import GroupLog
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import FailedPrecondition, NewerVersion

_ELECTION_DELAY_TIMEOUTS: Final = 2.0
"""Extra election timeouts that a replica which needs an upgrade waits, so that the other voters campaign first."""
_MAX_TRANSFER_BACKOFF_SECONDS: Final = 30.0
"""Maximum seconds between leadership transfers, which repeat indefinitely if all voters need an upgrade."""


class VersionHalt:
    """The state of a replica that has stopped applying entries because it needs a newer version.

    Attributes:
        index: The first entry that is not applied.
        reason: The explanation shown to operators.
        since: When the replica halted, in seconds on the monotonic clock.
    """

    __slots__ = ("_attempts", "_next_transfer_at", "index", "reason", "since")

    def __init__(self, index: int, reason: str, since: float) -> None:
        self.index = index
        self.reason = reason
        self.since = since
        self._attempts = 0
        self._next_transfer_at = 0.0

    def deadline(self, raft: Raft) -> float:
        """Return when the Raft timer of this replica, which cannot apply entries until it is upgraded, should next run.

        Its elections are delayed, so that a member that can serve clients wins.
        """
        if raft.role is Role.LEADER:
            return raft.deadline
        return raft.deadline + _ELECTION_DELAY_TIMEOUTS * raft.config.election_timeout

    def should_refuse_entries(self, log: SharedLog) -> bool:
        """Return whether to refuse further entries because half of the shared WAL is in use.

        Entries that cannot be applied stay in the WAL, which other groups need too. The replica catches up after its
        upgrade.
        """
        needed = log.count_needed_segments()
        return needed * 2 >= log.pool.limit

    def transfer_leadership(self, raft: Raft, now: float) -> None:
        """If this member leads, transfer leadership to the next voter by member ID, with backoff between attempts."""
        if raft.role is not Role.LEADER or now < self._next_transfer_at:
            return
        # Start with the next higher ID, and wrap around.
        voters = sorted(
            set(raft.membership.voters) - {raft.member_id},
            key=lambda member_id: (member_id < raft.member_id, member_id),
        )
        if not voters:
            return
        with suppress(FailedPrecondition):
            raft.transfer(voters[self._attempts % len(voters)], now)
        self._attempts += 1
        # The pause grows each time that all other voters have been tried.
        completed_rounds = self._attempts // len(voters)
        pause = _ELECTION_DELAY_TIMEOUTS * raft.config.election_timeout * (1 + completed_rounds)
        self._next_transfer_at = now + min(pause, _MAX_TRANSFER_BACKOFF_SECONDS)


class UnreadableStateMachine:
    """A placeholder for a state machine whose on-disk state needs a newer version.

    It implements `api.StateMachine`, applies nothing, and keeps all entries that are still in the log.
    """

    def __init__(self, error: NewerVersion) -> None:
        self._error = error
        self._index = 0

    def halt(self, log: GroupLog, now: float) -> VersionHalt:
        """Return the state that keeps this replica from applying its log until the server is upgraded."""
        self._index = log.base_index
        return VersionHalt(self._index + 1, self._error.what, now)

    def durable_index(self) -> int:
        return self._index

    def apply(self, index: int, term: int, header: bytes, payload: memoryview) -> Any:
        raise self._error

    def flush_applied(self) -> None:
        pass

    def on_role(self, leader: bool, term: int) -> None:
        pass

    def on_membership(self, membership: Membership) -> None:
        pass

    def checkpoint_policy(self) -> None:
        return None

    async def checkpoint(self) -> int:
        return self._index

    async def snapshot(self) -> SnapshotSource:
        raise self._error

    async def restore(self) -> SnapshotSink:
        raise self._error
