"""A replica that has met something of a newer version: it applies nothing from there on, keeps its log, and votes.

Started again with a version that knows it, it goes on by itself: nothing of this is kept on the disk. It can serve
nobody, so it stands for election only after the others had time to, and hands a leadership that it got all the same
(nobody else may have the newest entries) to the next voter.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from curve_storage.consensus.api import Membership, Role, SnapshotSink, SnapshotSource
from curve_storage.consensus.raft.core import Raft
from curve_storage.consensus.wal.group_index import GroupLog
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import FailedPrecondition, NewerVersion

_PATIENCE: Final = 2.0
"""Election timeouts that the other voters have first."""
_LONGEST_PAUSE: Final = 30.0
"""Seconds between attempts to hand over, when all voters are halted."""


class Halt:
    """index: the first entry that is not applied; why: a sentence; since: monotonic seconds."""

    __slots__ = ("_attempts", "_next", "index", "since", "why")

    def __init__(self, index: int, why: str, since: float) -> None:
        self.index = index
        self.why = why
        self.since = since
        self._attempts = 0
        self._next = 0.0

    def deadline(self, raft: Raft) -> float:
        """When the core is to be ticked."""
        if raft.role is Role.LEADER:
            return raft.deadline
        return raft.deadline + _PATIENCE * raft.config.election_timeout

    def takes_no_more(self, log: SharedLog) -> bool:
        """What it cannot apply stays in the log, which is that of other groups, too: half of it is enough. The rest
        comes when a newer version runs."""
        return log.needed()[0] * 2 >= log.pool.limit

    def pass_on(self, raft: Raft, now: float) -> None:
        """A leader hands over to the next voter in the order of node ids; one that is halted, too, does the same."""
        if raft.role is not Role.LEADER or now < self._next:
            return
        voters = sorted(set(raft.membership.voters) - {raft.node}, key=lambda node: (node < raft.node, node))
        if not voters:
            return
        with suppress(FailedPrecondition):
            raft.transfer(voters[self._attempts % len(voters)], now)
        self._attempts += 1
        pause = _PATIENCE * raft.config.election_timeout * (1 + self._attempts // len(voters))
        self._next = now + min(pause, _LONGEST_PAUSE)


class Sealed:
    """Implements api.StateMachine in place of one whose state on the disk is of a newer version: the log is kept from
    where it begins, and nothing is applied."""

    def __init__(self, error: NewerVersion) -> None:
        self._error = error
        self._index = 0

    def halt(self, log: GroupLog, now: float) -> Halt:
        self._index = log.base_index
        return Halt(self._index + 1, self._error.what, now)

    def durable_index(self) -> int:
        return self._index

    def apply(self, index: int, term: int, header: bytes, payload: memoryview) -> Any:
        raise self._error

    def settle(self) -> None:
        pass

    def on_role(self, leader: bool, term: int) -> None:
        pass

    def on_membership(self, membership: Membership) -> None:
        pass

    def pace(self) -> None:
        return None

    async def checkpoint(self) -> int:
        return self._index

    async def snapshot(self) -> SnapshotSource:
        raise self._error

    async def restore(self) -> SnapshotSink:
        raise self._error
