"""Membership changes: new members learn first, then one joint step replaces all voters at once.

One change at a time: a further membership is appended only when the last one is committed. A joint membership found by
a new leader is always completed; learners left over from a change whose leader died go with the next change.
"""

from __future__ import annotations

from typing import Final

from curve_storage.consensus.api import Membership
from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.raft.clock import RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.progress import REPLICATE, Progress
from curve_storage.consensus.raft.replication import Replication
from curve_storage.errors import FailedPrecondition, InvalidArgument

NONE: Final = "none"
RUNNING: Final = "running"
DONE: Final = "done"
FAILED: Final = "failed"
_STUCK: Final = 10
"""So many times `change_timeout` a learner may answer without storing anything, once it is its turn."""


class MembershipChange:
    """The change this member last led. It says which membership comes next; the core appends it."""

    __slots__ = ("_abandoning", "_target", "clock", "config", "error", "log", "replication", "state")

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog, replication: Replication) -> None:
        self.config = config
        self.clock = clock
        self.log = log
        self.replication = replication
        self.state: str = NONE
        self.error = ""
        self._target: tuple[int, ...] = ()
        self._abandoning = False

    def lead(self) -> None:
        """A new leader completes a joint membership or its own removal, and knows nothing of other changes."""
        present = self.log.membership
        unfinished = bool(present.outgoing) or self.replication.out.node not in present.voters
        self.state = RUNNING if unfinished else NONE
        self.error = ""
        self._target = present.voters if unfinished else ()
        self._abandoning = False

    def lost(self) -> None:
        if self.state == RUNNING:
            self.state = FAILED
            self.error = "the leader changed; the new one completes or repeats it"

    def start(self, voters: tuple[int, ...]) -> bool:
        """Takes the order to change to exactly these voters; False when there is nothing to do. Raises
        FailedPrecondition, InvalidArgument."""
        log = self.log
        if not voters or len(set(voters)) != len(voters) or 0 in voters:
            raise InvalidArgument(f"{voters} is not a set of voters", where=log.where)
        if self.state == RUNNING and set(self._target) == set(voters):
            return False
        if self.state == RUNNING or log.membership.outgoing or log.config_index > log.commit:
            raise FailedPrecondition(
                "a membership change is under way", where=log.where, todo="Wait until it has ended"
            )
        self.error = ""
        if set(voters) == set(log.membership.voters) and not log.membership.learners:
            self.state = DONE
            return False
        self._target = voters
        self.state = RUNNING
        self._abandoning = False
        for progress in self.replication.progress.values():
            progress.active = progress.advanced = self.clock.now
        return True

    def next_step(self) -> Membership | None:
        """The membership to append now; None while there is something to wait for, and at the end."""
        log = self.log
        if log.config_index > log.commit or log.commit < self.replication.term_start:
            return None
        present = log.membership
        if present.outgoing:
            return Membership(voters=present.voters, learners=present.learners, epoch=present.epoch + 1)
        if self.state != RUNNING:
            return None
        if self._abandoning:
            if present.learners:
                return Membership(voters=present.voters, epoch=present.epoch)
            self.state = FAILED
            return None
        target = self._target
        if set(present.voters) == set(target):
            if present.learners:
                return Membership(voters=present.voters, epoch=present.epoch + 1)
            self.state = DONE
            return None
        new = tuple(node for node in target if node not in present.voters)
        if set(new) != set(present.learners):
            return Membership(voters=present.voters, learners=new, epoch=present.epoch)
        if all(self.caught_up(node) for node in new):
            return Membership(voters=target, outgoing=present.voters, learners=(), epoch=present.epoch)
        return None

    def caught_up(self, node: int) -> bool:
        progress = self.replication.progress.get(node)
        if progress is None:
            return node == self.replication.out.node
        # It must know itself a member before its vote can be needed.
        if progress.match < self.log.config_index:
            return False
        return progress.state == REPLICATE and self.log.last - progress.match <= self.config.learner_lag

    def watch(self) -> bool:
        """Gives up when a new member stays silent or stuck; what has been joined is completed anyway. True when the
        next step may be due: a learner may have caught up with nothing left to acknowledge."""
        if self.state != RUNNING or self._abandoning or self.log.membership.outgoing:
            return False
        for node in self.log.membership.learners:
            progress = self.replication.progress.get(node)
            if progress is not None and (trouble := self._trouble(node, progress)):
                self._abandoning = True
                self.error = f"node {node} {trouble} and was not added"
                break
        return True

    def _trouble(self, node: int, progress: Progress) -> str:
        """Why this learner is not waited for any longer; empty while it is."""
        now, timeout = self.clock.now, self.config.change_timeout
        if progress.match > progress.watched or progress.match == self.log.last:
            progress.watched, progress.advanced = progress.match, now
        if now - progress.active > timeout:
            return f"has not answered for {timeout:.0f} s"
        if now - progress.advanced > _STUCK * timeout and node not in self.replication.queued:
            return f"has stored nothing for {_STUCK * timeout:.0f} s"
        return ""

    def committed_since(self, commit: int) -> bool:
        """Whether the plain membership in force was committed after `commit`."""
        return commit < self.log.config_index <= self.log.commit and not self.log.membership.outgoing
