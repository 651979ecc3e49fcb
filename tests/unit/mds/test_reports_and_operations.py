"""Tests for evaluating chunkserver reports and tracking scheduler operations, without a cluster."""

import msgspec
import pytest

from curve_storage.mds.state.records import CopysetRecord
from curve_storage.mds.view.model import Step, StepKind
from curve_storage.mds.view.operations import ChangeState, LeaderReport, OperationDecision, Operations, evaluate
from curve_storage.mds.view.reports import ClusterMonitor, LivenessTimeouts, OnlineState, ReplicaReport, ServerReport

# ---- Report evaluation


def test_silent_chunkserver_becomes_unstable_then_offline() -> None:
    monitor = ClusterMonitor(LivenessTimeouts(unhealthy_after=5, offline_after=60, grace=10), started=100)
    # The chunkserver has sent no heartbeat yet, but the grace period has not ended.
    assert monitor.online(1, 109) is OnlineState.ONLINE
    assert monitor.online(1, 111) is OnlineState.UNSTABLE
    assert monitor.online(1, 161) is OnlineState.OFFLINE
    monitor.on_heartbeat(1, ServerReport(), 200, 0)
    assert [monitor.online(1, t) for t in (204, 206, 261)] == [
        OnlineState.ONLINE,
        OnlineState.UNSTABLE,
        OnlineState.OFFLINE,
    ]


def test_replica_is_lost_when_missing_from_full_report_or_corrupt() -> None:
    monitor = ClusterMonitor(LivenessTimeouts(), started=0)
    monitor.on_heartbeat(1, ServerReport(), 1, 0)
    record = CopysetRecord(pool=1, id=1, members=(1, 2, 3), established=True)
    assert not monitor.lost(record, 1)
    monitor.full_report(1, set(), {(1, 1)}, 1)
    assert not monitor.lost(record, 5)
    assert monitor.lost(record, 11) == {1}
    assert not monitor.lost(msgspec.structs.replace(record, established=False), 11)
    monitor.report(1, (1, 1), ReplicaReport(leader=False, term=1, epoch=1, voters=(1, 2, 3)))
    assert not monitor.lost(record, 11)
    monitor.report(1, (1, 1), ReplicaReport(leader=False, term=1, epoch=1, voters=(1, 2, 3), corrupt=True))
    assert monitor.lost(record, 11) == {1}


def report(
    leader: int = 1, epoch: int = 1, voters: tuple[int, ...] = (1, 2, 3), change: ChangeState = ChangeState.NONE
) -> LeaderReport:
    return LeaderReport(leader, 1, epoch, voters, change=change, change_error="no quorum")


CHANGE = Step((1, 1), StepKind.CHANGE_PEER, 4, 3)
TRANSFER = Step((1, 1), StepKind.TRANSFER_LEADER, 2)


@pytest.mark.parametrize(
    ("step", "said", "verdict"),
    [
        (CHANGE, report(), OperationDecision.ORDER),
        (CHANGE, report(change=ChangeState.RUNNING), OperationDecision.WAIT),
        (CHANGE, report(epoch=2, voters=(1, 2, 4)), OperationDecision.DONE),
        (CHANGE, report(epoch=2, voters=(1, 2, 5)), OperationDecision.FAILED),
        (TRANSFER, report(), OperationDecision.ORDER),
        (TRANSFER, report(leader=2), OperationDecision.DONE),
        (TRANSFER, report(epoch=2, voters=(1, 3, 4)), OperationDecision.FAILED),
        (Step((1, 1), StepKind.ADD_PEER, 4), report(epoch=2, voters=(1, 2, 3, 4)), OperationDecision.DONE),
        (Step((1, 1), StepKind.REMOVE_PEER, 3), report(epoch=2, voters=(1, 2)), OperationDecision.DONE),
    ],
)
def test_operation_state_is_derived_from_leader_report(
    step: Step, said: LeaderReport, verdict: OperationDecision
) -> None:
    operators = Operations(10, 100)
    assert operators.add(step, 1, now=0, wall=0)
    # Only one operation may run per copyset.
    assert not operators.add(TRANSFER, 1, now=0, wall=0)
    assert evaluate(operators.running[1, 1], said)[0] is verdict


def test_earlier_failure_is_not_attributed_to_new_operation() -> None:
    """A FAILED report may refer to an earlier change, so it is ignored until this change was reported as running."""
    operators = Operations(10, 100)
    operators.add(CHANGE, 1, now=0, wall=0)
    assert operators.on_report((1, 1), report(change=ChangeState.FAILED), 1)[0] is not None
    assert operators.on_report((1, 1), report(change=ChangeState.RUNNING), 2) == (None, None)
    _, finished = operators.on_report((1, 1), report(change=ChangeState.FAILED), 3)
    assert finished is not None and finished.why == "no quorum"
    # The copyset is in its cooldown after the failure.
    assert not operators.add(CHANGE, 1, now=4, wall=0)
    assert operators.add(CHANGE, 1, now=60, wall=0)


def test_repeatedly_rejected_membership_change_is_abandoned() -> None:
    operators = Operations(10, 100)
    operators.add(CHANGE, 1, now=0, wall=0)
    outcomes = [operators.on_report((1, 1), report(change=ChangeState.FAILED), n) for n in range(6)]
    assert all(order is not None for order, _ in outcomes[:5])
    assert outcomes[5][1] is not None and outcomes[5][1].why == "no quorum"


def test_leader_transfer_times_out_sooner_than_membership_change() -> None:
    operators = Operations(10, 100)
    operators.add(TRANSFER, 1, now=0, wall=0)
    operators.add(Step((1, 2), StepKind.CHANGE_PEER, 4, 3), 1, now=0, wall=0)
    assert [f.operation.step for f in operators.expire(11)] == [TRANSFER]
    assert len(operators.expire(101)) == 1 and not operators.running


@pytest.mark.parametrize(("advances", "learner", "survives"), [(True, 4, True), (False, 4, False), (True, 5, False)])
def test_membership_change_times_out_only_without_progress(advances: bool, learner: int, survives: bool) -> None:
    operations = Operations(transfer_timeout=10, change_timeout=1800)
    operations.add(Step((1, 1), StepKind.CHANGE_PEER, 4, 3), 1, now=0, wall=0)
    for now in range(600, 36000, 600):
        report = LeaderReport(
            1, 1, 1, (1, 2, 3), (learner,), ChangeState.RUNNING, change_progress=now if advances else 7
        )
        operations.on_report((1, 1), report, now)
        operations.expire(now)
    assert bool(operations.running) == survives
    assert bool(operations.failed_attempts) != survives
