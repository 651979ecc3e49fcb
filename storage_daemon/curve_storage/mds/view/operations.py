"""Track the scheduler steps that are in progress, such as replica moves and leader transfers.

Each copyset has at most one operation, with a deadline and the configuration epoch for which it was planned. Operations
exist only in memory and are lost when the MDS leader changes. The new leader sees a running membership change in the
report of the copyset's leader, and learns the result from the new epoch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum

from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.model import Step, StepKind

COOL_DOWN = 15.0
"""Seconds for which a copyset gets no new operation after one has failed, so that it is not retried constantly."""


MAX_REFUSALS = 5
"""A reported failure may refer to an earlier change. After this many reports it is attributed to the current one."""


class Change(Enum):
    """The state of a copyset's latest membership change, as reported by its leader."""

    NONE = 0
    RUNNING = 1
    DONE = 2
    FAILED = 3


@dataclass(frozen=True, slots=True)
class LeaderReport:
    """The latest report from the leader of a copyset."""

    leader: int
    term: int
    epoch: int
    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()
    change: Change = Change.NONE
    change_error: str = ""
    unreached: tuple[int, ...] = ()
    """Members that at least one client cannot reach."""
    behind: tuple[int, ...] = ()
    """Voters that have not stored any committed entries for some time."""


@dataclass(slots=True)
class Operator:
    """A scheduler step that is being carried out.

    Attributes:
        epoch: The epoch of the copyset configuration for which the step was planned.
        started: The start time, in monotonic seconds.
        deadline: The time at which the operation is abandoned, in monotonic seconds.
    """

    step: Step
    epoch: int
    started: float
    deadline: float
    started_wall: float
    seen_running: bool = False
    # The number of failure reports received without the change ever having been reported as running.
    refused: int = 0


class Verdict(Enum):
    # Send the order to the leader, possibly again.
    """What to do with an operation after a report from the copyset's leader."""

    ORDER = "order"
    WAIT = "wait"
    DONE = "done"
    FAILED = "failed"


def judge(operator: Operator, report: LeaderReport) -> tuple[Verdict, str]:
    """Decide from the leader's report how an operation proceeds, and return the reason if it has failed."""
    step = operator.step
    voters = set(report.voters)
    match step.kind:
        case StepKind.TRANSFER_LEADER:
            if report.leader == step.target:
                return Verdict.DONE, ""
            if step.target not in voters:
                return Verdict.FAILED, f"chunkserver {step.target} is no longer a member"
        case StepKind.ADD_PEER:
            if step.target in voters:
                return Verdict.DONE, ""
        case StepKind.REMOVE_PEER:
            if step.target not in voters and step.target not in report.learners:
                return Verdict.DONE, ""
        case StepKind.CHANGE_PEER:
            if step.target in voters and step.old not in voters:
                return Verdict.DONE, ""
    if report.change is Change.RUNNING:
        operator.seen_running = True
        return Verdict.WAIT, ""
    if report.change is Change.FAILED and operator.seen_running:
        return Verdict.FAILED, report.change_error or "the copyset leader abandoned the membership change"
    if report.change is Change.FAILED:
        operator.refused += 1
        if operator.refused > MAX_REFUSALS:
            return Verdict.FAILED, report.change_error or "the copyset leader rejected the membership change"
    if report.epoch != operator.epoch:
        return Verdict.FAILED, "the membership was changed by another operation"
    return Verdict.ORDER, ""


@dataclass(slots=True)
class Finished:
    """An operation that has ended, with its outcome and the reason for a failure."""

    operator: Operator
    # One of "done", "failed" and "timeout".
    outcome: str
    why: str


@dataclass(slots=True)
class Operators:
    """The operations in progress, at most one per copyset.

    Attributes:
        transfer_timeout: Seconds allowed for a leader transfer.
        change_timeout: Seconds allowed for a membership change.
        failed_attempts: For each copyset, how often each chunkserver has failed to join it since one last succeeded.
    """

    transfer_timeout: float
    change_timeout: float
    running: dict[CopysetKey, Operator] = field(default_factory=dict)
    cooling: dict[CopysetKey, float] = field(default_factory=dict)
    by_target: dict[int, set[CopysetKey]] = field(default_factory=dict)
    tried: dict[CopysetKey, Counter[int]] = field(default_factory=dict)

    def add(self, step: Step, epoch: int, *, now: float, wall: float) -> bool:
        """Start an operation. Return False if the copyset already has one or is in its cooldown."""
        if step.copyset in self.running or self.cooling.get(step.copyset, 0.0) > now:
            return False
        limit = self.transfer_timeout if step.kind is StepKind.TRANSFER_LEADER else self.change_timeout
        self.running[step.copyset] = Operator(step, epoch, now, now + limit, wall)
        self.by_target.setdefault(step.target, set()).add(step.copyset)
        return True

    def on_report(self, key: CopysetKey, report: LeaderReport, now: float) -> tuple[Operator | None, Finished | None]:
        """Process a leader's report, and return (the operation to order now, the operation that has ended)."""
        operator = self.running.get(key)
        if operator is None:
            return None, None
        verdict, why = judge(operator, report)
        if verdict is Verdict.ORDER:
            return operator, None
        if verdict is Verdict.WAIT:
            return None, None
        return None, self._finish(operator, "done" if verdict is Verdict.DONE else "failed", why, now)

    def expire(self, now: float) -> list[Finished]:
        """End and return the operations whose deadline has passed."""
        late = [op for op in self.running.values() if op.deadline <= now]
        self.cooling = {key: until for key, until in self.cooling.items() if until > now}
        return [self._finish(op, "timeout", "the operation did not finish within its timeout", now) for op in late]

    def cancel(self, keys: Iterable[CopysetKey], why: str, now: float) -> list[Finished]:
        return [self._finish(self.running[key], "failed", why, now) for key in keys if key in self.running]

    def _finish(self, operator: Operator, outcome: str, why: str, now: float) -> Finished:
        step = operator.step
        del self.running[step.copyset]
        self.by_target[step.target].discard(step.copyset)
        if not self.by_target[step.target]:
            del self.by_target[step.target]
        if outcome != "done":
            self.cooling[step.copyset] = now + COOL_DOWN
        if step.kind in (StepKind.ADD_PEER, StepKind.CHANGE_PEER):
            if outcome == "done":
                self.tried.pop(step.copyset, None)
            else:
                self.tried.setdefault(step.copyset, Counter())[step.target] += 1
        return Finished(operator, outcome, why)

    def steps(self) -> dict[CopysetKey, Step]:
        return {key: operator.step for key, operator in self.running.items()}
