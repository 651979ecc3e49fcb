"""Membership changes by joint consensus (dissertation §4.3). New members first catch up as learners (§4.2.1).

Only one change runs at a time, and the next membership is appended only when the previous one is committed. A new
leader always completes a joint membership that it finds. Learners left over from a change whose leader failed are
removed by the next change.

For example, replacing member 3 with member 4 appends these memberships:

    voters   outgoing  learners
    1, 2, 3            4         Member 4 receives the log, but does not count towards a quorum.
    1, 2, 4  1, 2, 3             The *joint* membership, in which a quorum needs a majority of both sets.
    1, 2, 4                      The change is complete, which increments the membership's `epoch`.

If a learner does not catch up, the change is *abandoned*: the learners are removed again with the epoch unchanged, and
the state becomes FAILED.

`log.config_index` is the index of the latest membership, so `config_index > commit` means that it is not committed yet.
"""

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
_NO_PROGRESS_TIMEOUT_FACTOR: Final = 10
"""A learner that responds but stores nothing for this many times `change_timeout` fails the membership change.

Time during which its snapshot waits behind other transfers does not count.
"""


class MembershipChange:
    """Computes the steps of a change of a Raft group's members, which the leader appends to the log.

    It keeps the state of the latest change that this member led.
    """

    __slots__ = ("_abandoning", "_target", "clock", "config", "error", "log", "replication", "state")

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog, replication: Replication) -> None:
        self.config = config
        self.clock = clock
        self.log = log
        self.replication = replication
        self.state: str = NONE
        self.error = ""
        self._target: tuple[int, ...] = ()
        """The voters that the change is to end with."""
        self._abandoning = False
        """Whether a learner has failed, so that the only remaining step is to remove the learners."""

    def on_elected(self) -> None:
        """As a new leader, resume an inherited membership change if it is in joint consensus or removes this member.

        A member whose removal is in its log but not committed can still be elected, because it may be the only one
        that can win (§4.2.2). Other unfinished changes are dropped.
        """
        current = self.log.membership
        unfinished = bool(current.outgoing) or self.replication.out.member_id not in current.voters
        self.state = RUNNING if unfinished else NONE
        self.error = ""
        self._target = current.voters if unfinished else ()
        self._abandoning = False

    def on_leadership_lost(self) -> None:
        if self.state == RUNNING:
            self.state = FAILED
            self.error = "the leader changed during the membership change; the new leader will complete or repeat it"

    def start(self, voters: tuple[int, ...]) -> bool:
        """Start changing the group to exactly these voters. Returns False if that is already done or in progress.

        Raises:
            InvalidArgument: The voters are empty or contain 0 or a duplicate.
            FailedPrecondition: A different change is in progress.
        """
        log = self.log
        if not voters or len(set(voters)) != len(voters) or 0 in voters:
            raise InvalidArgument(
                f"invalid voters {voters}: expected one or more distinct, non-zero member IDs", where=log.where
            )
        if self.state == RUNNING and set(self._target) == set(voters):
            return False
        if self.state == RUNNING or log.membership.outgoing or log.config_index > log.commit:
            raise FailedPrecondition(
                "another membership change is in progress", where=log.where, todo="Retry when that change has finished"
            )
        self.error = ""
        if set(voters) == set(log.membership.voters) and not log.membership.learners:
            self.state = DONE
            return False
        self._target = voters
        self.state = RUNNING
        self._abandoning = False
        # Restart the timeouts, because a learner may be left over from an earlier change.
        for progress in self.replication.progress.values():
            progress.active = progress.advanced = self.clock.now
        return True

    def next_step(self) -> Membership | None:
        """Return the next configuration to append to the log, or None if the change must wait or has finished."""
        log = self.log
        # Take one step at a time, and only after this leader has committed an entry of its own term. Until then, a
        # member with an uncommitted membership of an earlier leader could still be elected and replace this one's.
        if log.config_index > log.commit or log.commit < self.replication.term_start:
            return None
        current = log.membership
        if current.outgoing:
            # A joint membership is always completed, even if an earlier leader started it.
            return Membership(voters=current.voters, learners=current.learners, epoch=current.epoch + 1)
        if self.state != RUNNING:
            return None
        if self._abandoning:
            if current.learners:
                return Membership(voters=current.voters, epoch=current.epoch)
            self.state = FAILED
            return None
        target = self._target
        if set(current.voters) == set(target):
            # The voters are as requested, so at most the learners of an earlier change remain to be removed. Unlike
            # an abandonment, that completes a change, so it increments the epoch.
            if current.learners:
                return Membership(voters=current.voters, epoch=current.epoch + 1)
            self.state = DONE
            return None
        # New members join as learners. The joint membership follows when they have caught up.
        new = tuple(member_id for member_id in target if member_id not in current.voters)
        # This also removes the learners that an earlier change has left behind.
        if set(new) != set(current.learners):
            return Membership(voters=current.voters, learners=new, epoch=current.epoch)
        if all(self.is_caught_up(member_id) for member_id in new):
            return Membership(voters=target, outgoing=current.voters, learners=(), epoch=current.epoch)
        return None

    def is_caught_up(self, member_id: int) -> bool:
        progress = self.replication.progress.get(member_id)
        if progress is None:
            # The leader keeps no progress for itself, and has the whole log.
            return member_id == self.replication.out.member_id
        # The learner must have stored the entry that makes it a member, because it refuses to vote until then.
        if progress.match < self.log.config_index:
            return False
        return progress.state == REPLICATE and self.log.last - progress.match <= self.config.learner_lag

    def check_learners(self) -> bool:
        """Abandon the membership change if a learner is unresponsive or stuck, and return whether a step may be due.

        A step may be due without any new message, since a learner can catch up without sending a further
        acknowledgement. A change that has reached joint consensus is never abandoned.
        """
        if self.state != RUNNING or self._abandoning or self.log.membership.outgoing:
            return False
        for member_id in self.log.membership.learners:
            progress = self.replication.progress.get(member_id)
            if progress is not None and (failure := self._learner_failure(member_id, progress)):
                self._abandoning = True
                self.error = f"member {member_id} {failure} and was not added"
                break
        return True

    def _learner_failure(self, member_id: int, progress: Progress) -> str:
        """Return why the leader should stop waiting for this learner, or an empty string to keep waiting."""
        now = self.clock.now
        timeout = self.config.change_timeout
        # `active` is when the learner last answered, and `advanced` is when it last stored something.
        # A learner that has the whole log is not stuck, although it stores nothing while it waits for the others.
        if progress.match > progress.observed_match or progress.match == self.log.last:
            progress.observed_match = progress.match
            progress.advanced = now
        if now - progress.active > timeout:
            return f"has not answered for {timeout:.0f} s"
        if now - progress.advanced > _NO_PROGRESS_TIMEOUT_FACTOR * timeout and member_id not in self.replication.queued:
            return f"has stored nothing for {_NO_PROGRESS_TIMEOUT_FACTOR * timeout:.0f} s"
        return ""

    def last_advanced(self) -> float:
        """Return when a learner that is being added to the group last stored something, or 0 if none is being added.

        Waiting behind other snapshot transfers counts as progress.
        """
        latest = 0.0
        if self.state == RUNNING and not self._abandoning:
            for member_id in self.log.membership.learners:
                progress = self.replication.progress.get(member_id)
                if progress is not None:
                    latest = max(latest, self.clock.now if member_id in self.replication.queued else progress.advanced)
        return latest

    def committed_since(self, commit: int) -> bool:
        """Return whether the current membership is not joint, and was committed after the commit index was `commit`.

        A leader that is not among the voters uses this to learn that its removal is complete, and then steps down.
        """
        return commit < self.log.config_index <= self.log.commit and not self.log.membership.outgoing
