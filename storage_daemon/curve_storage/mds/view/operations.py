"""Track the scheduler steps that are in progress, such as replica moves and leader transfers.

Each copyset has at most one operation, with a deadline and the configuration epoch for which it was planned. Operations
exist only in memory and are lost when the MDS leader changes. The new leader sees a running membership change in the
report of the copyset's leader, and learns the result from the new epoch.

The *epoch* of a copyset counts its completed membership changes, and is unrelated to the epochs of volumes. A step's
`target` is the chunkserver that is added, removed or made leader. CHANGE_PEER replaces the member `old` with it.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum

from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.model import Step, StepKind

COOLDOWN_SECONDS = 15.0
"""Seconds for which a copyset gets no new operation after one has failed, so that it is not retried constantly."""


MAX_REFUSALS = 5
"""How often a copyset's leader may report a failed membership change before the pending operation fails.

The first such reports may still refer to an earlier change.
"""


class ChangeState(Enum):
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
    change: ChangeState = ChangeState.NONE
    change_error: str = ""
    unreached: tuple[int, ...] = ()
    """Members that at least one client cannot reach."""
    behind: tuple[int, ...] = ()
    """Voters that have not stored any committed entries for some time."""
    change_progress: int = 0
    """Increases while a membership change makes progress. Values from different leaders are not comparable."""


@dataclass(slots=True)
class Operation:
    """A replica move or leader transfer that a scheduler has started and that has not finished yet.

    Attributes:
        epoch: The epoch of the copyset configuration for which the step was planned.
        started: The start time, in monotonic seconds.
        deadline: The time at which the operation is abandoned, in monotonic seconds. Progress postpones it.
        progress: The Raft term and the highest `change_progress` that the copyset's leader has reported.
    """

    step: Step
    epoch: int
    started: float
    deadline: float
    started_wall: float
    seen_running: bool = False
    # The number of failure reports received without the change ever having been reported as running.
    refused: int = 0
    progress: tuple[int, int] = (0, 0)


class OperationDecision(Enum):
    """What to do with a replica move or leader transfer after a report from the copyset's leader."""

    # Send the instruction to the leader, possibly again.
    ORDER = "order"
    WAIT = "wait"
    DONE = "done"
    FAILED = "failed"


def evaluate(operation: Operation, report: LeaderReport) -> tuple[OperationDecision, str]:
    """Decide from a copyset leader's report whether an operation is done, has failed, is running or must be sent.

    The second value of the result is the reason for a failure.

    The result is checked first, because it counts however it came about. A report gives only the state of the latest
    membership change, and not which one that was. FAILED is therefore believed at once only if this operation has been
    seen running, and otherwise after `MAX_REFUSALS` reports. It updates `seen_running` and `refused`.
    """
    step = operation.step
    voters = set(report.voters)
    match step.kind:
        case StepKind.TRANSFER_LEADER:
            if report.leader == step.target:
                return OperationDecision.DONE, ""
            if step.target not in voters:
                return OperationDecision.FAILED, f"chunkserver {step.target} is no longer a member"
        case StepKind.ADD_PEER:
            if step.target in voters:
                return OperationDecision.DONE, ""
        case StepKind.REMOVE_PEER:
            if step.target not in voters and step.target not in report.learners:
                return OperationDecision.DONE, ""
        case StepKind.CHANGE_PEER:
            if step.target in voters and step.old not in voters:
                return OperationDecision.DONE, ""
    if report.change is ChangeState.RUNNING:
        operation.seen_running = True
        return OperationDecision.WAIT, ""
    if report.change is ChangeState.FAILED and operation.seen_running:
        return OperationDecision.FAILED, report.change_error or "the copyset leader abandoned the membership change"
    if report.change is ChangeState.FAILED:
        operation.refused += 1
        if operation.refused > MAX_REFUSALS:
            return OperationDecision.FAILED, report.change_error or "the copyset leader rejected the membership change"
    # A change has completed without this step's result, so the step was planned for a membership that no longer exists.
    if report.epoch != operation.epoch:
        return OperationDecision.FAILED, "the membership was changed by another operation"
    return OperationDecision.ORDER, ""


@dataclass(slots=True)
class FinishedOperation:
    """An operation that has ended, with its outcome and the reason for a failure."""

    operation: Operation
    # One of "done", "failed" and "timeout".
    outcome: str
    why: str


@dataclass(slots=True)
class Operations:
    """The replica moves and leader transfers that are in progress, at most one per copyset.

    Attributes:
        transfer_timeout: Seconds allowed for a leader transfer.
        change_timeout: Seconds for which a membership change may make no progress.
        by_target: The copysets with a running operation, by the `target` of its step.
        failed_attempts: For each copyset, how often each chunkserver has failed to join it since one last succeeded.
    """

    transfer_timeout: float
    change_timeout: float
    running: dict[CopysetKey, Operation] = field(default_factory=dict)
    cooldown_until: dict[CopysetKey, float] = field(default_factory=dict)
    by_target: dict[int, set[CopysetKey]] = field(default_factory=dict)
    failed_attempts: dict[CopysetKey, Counter[int]] = field(default_factory=dict)

    def add(self, step: Step, epoch: int, *, now: float, wall: float) -> bool:
        """Start tracking a copyset change. Return False if the copyset has a running or recently failed one."""
        if step.copyset in self.running or self.cooldown_until.get(step.copyset, 0.0) > now:
            return False
        limit = self.transfer_timeout if step.kind is StepKind.TRANSFER_LEADER else self.change_timeout
        self.running[step.copyset] = Operation(step, epoch, now, now + limit, wall)
        self.by_target.setdefault(step.target, set()).add(step.copyset)
        return True

    def on_report(
        self, key: CopysetKey, report: LeaderReport, now: float
    ) -> tuple[Operation | None, FinishedOperation | None]:
        """Update a copyset's running operation from its leader's report.

        Returns:
            The operation if it must now be sent to the leader, and its result if it has ended. Either may be None.
        """
        operation = self.running.get(key)
        if operation is None:
            return None, None
        decision, why = evaluate(operation, report)
        if decision is OperationDecision.ORDER:
            return operation, None
        if decision is OperationDecision.WAIT:
            progress = (report.term, report.change_progress)
            # Copying a large replica can take any time, so the deadline moves while the new member is catching up.
            if report.change_progress and operation.step.target in report.learners and progress > operation.progress:
                operation.progress = progress
                operation.deadline = now + self.change_timeout
            return None, None
        return None, self._finish(operation, "done" if decision is OperationDecision.DONE else "failed", why, now)

    def expire(self, now: float) -> list[FinishedOperation]:
        """End and return the operations whose deadline has passed."""
        late = [op for op in self.running.values() if op.deadline <= now]
        self.cooldown_until = {key: until for key, until in self.cooldown_until.items() if until > now}
        return [self._finish(op, "timeout", "the operation made no progress within its timeout", now) for op in late]

    def cancel(self, keys: Iterable[CopysetKey], why: str, now: float) -> list[FinishedOperation]:
        return [self._finish(self.running[key], "failed", why, now) for key in keys if key in self.running]

    def _finish(self, operation: Operation, outcome: str, why: str, now: float) -> FinishedOperation:
        step = operation.step
        del self.running[step.copyset]
        self.by_target[step.target].discard(step.copyset)
        if not self.by_target[step.target]:
            del self.by_target[step.target]
        if outcome != "done":
            self.cooldown_until[step.copyset] = now + COOLDOWN_SECONDS
        if step.kind in (StepKind.ADD_PEER, StepKind.CHANGE_PEER):
            if outcome == "done":
                self.failed_attempts.pop(step.copyset, None)
            else:
                self.failed_attempts.setdefault(step.copyset, Counter())[step.target] += 1
        return FinishedOperation(operation, outcome, why)

    def steps(self) -> dict[CopysetKey, Step]:
        return {key: operation.step for key, operation in self.running.items()}
