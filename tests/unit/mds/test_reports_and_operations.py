"""Tests for evaluating chunkserver reports and tracking scheduler operations, without a cluster."""

from __future__ import annotations

import msgspec
import pytest

from curve_storage.mds.state.records import CopysetRecord
from curve_storage.mds.view.model import Step, StepKind
from curve_storage.mds.view.operations import Change, LeaderReport, Operators, Verdict, judge
from curve_storage.mds.view.reports import Beat, Limits, Monitor, Online, Replica

# ---- Report evaluation


def test_silent_chunkserver_becomes_unstable_then_offline() -> None:
    monitor = Monitor(Limits(unhealthy_after=5, offline_after=60, grace=10), started=100)
    assert monitor.online(1, 109) is Online.ONLINE  # not heard of, but within the grace
    assert monitor.online(1, 111) is Online.UNSTABLE
    assert monitor.online(1, 161) is Online.OFFLINE
    monitor.beat(1, Beat(), 200, 0)
    assert [monitor.online(1, t) for t in (204, 206, 261)] == [Online.ONLINE, Online.UNSTABLE, Online.OFFLINE]


def test_a_lost_replica_needs_a_full_report() -> None:
    monitor = Monitor(Limits(), started=0)
    monitor.beat(1, Beat(), 1, 0)
    record = CopysetRecord(pool=1, id=1, members=(1, 2, 3), established=True)
    assert not monitor.lost(record, 1)
    monitor.full_report(1, set(), {(1, 1)}, 1)
    assert not monitor.lost(record, 5)
    assert monitor.lost(record, 11) == {1}
    assert not monitor.lost(msgspec.structs.replace(record, established=False), 11)
    monitor.report(1, (1, 1), Replica(leader=False, term=1, epoch=1, voters=(1, 2, 3)))
    assert not monitor.lost(record, 11)
    monitor.report(1, (1, 1), Replica(leader=False, term=1, epoch=1, voters=(1, 2, 3), corrupt=True))
    assert monitor.lost(record, 11) == {1}


def report(
    leader: int = 1, epoch: int = 1, voters: tuple[int, ...] = (1, 2, 3), change: Change = Change.NONE
) -> LeaderReport:
    return LeaderReport(leader, 1, epoch, voters, change=change, change_error="no quorum")


CHANGE = Step((1, 1), StepKind.CHANGE_PEER, 4, 3)
TRANSFER = Step((1, 1), StepKind.TRANSFER_LEADER, 2)


@pytest.mark.parametrize(
    ("step", "said", "verdict"),
    [
        (CHANGE, report(), Verdict.ORDER),
        (CHANGE, report(change=Change.RUNNING), Verdict.WAIT),
        (CHANGE, report(epoch=2, voters=(1, 2, 4)), Verdict.DONE),
        (CHANGE, report(epoch=2, voters=(1, 2, 5)), Verdict.FAILED),
        (TRANSFER, report(), Verdict.ORDER),
        (TRANSFER, report(leader=2), Verdict.DONE),
        (TRANSFER, report(epoch=2, voters=(1, 3, 4)), Verdict.FAILED),
        (Step((1, 1), StepKind.ADD_PEER, 4), report(epoch=2, voters=(1, 2, 3, 4)), Verdict.DONE),
        (Step((1, 1), StepKind.REMOVE_PEER, 3), report(epoch=2, voters=(1, 2)), Verdict.DONE),
    ],
)
def test_operation_state_is_derived_from_leader_report(step: Step, said: LeaderReport, verdict: Verdict) -> None:
    operators = Operators(10, 100)
    assert operators.add(step, 1, now=0, wall=0)
    assert not operators.add(TRANSFER, 1, now=0, wall=0)  # one per copyset
    assert judge(operators.running[1, 1], said)[0] is verdict


def test_earlier_failure_is_not_attributed_to_new_operation() -> None:
    """The leader's FAILED may be about an earlier change: it counts only after this one was seen running."""
    operators = Operators(10, 100)
    operators.add(CHANGE, 1, now=0, wall=0)
    assert operators.on_report((1, 1), report(change=Change.FAILED), 1)[0] is not None
    assert operators.on_report((1, 1), report(change=Change.RUNNING), 2) == (None, None)
    _, finished = operators.on_report((1, 1), report(change=Change.FAILED), 3)
    assert finished is not None and finished.why == "no quorum"
    assert not operators.add(CHANGE, 1, now=4, wall=0)  # cooling down
    assert operators.add(CHANGE, 1, now=60, wall=0)


def test_repeatedly_rejected_membership_change_is_abandoned() -> None:
    operators = Operators(10, 100)
    operators.add(CHANGE, 1, now=0, wall=0)
    outcomes = [operators.on_report((1, 1), report(change=Change.FAILED), n) for n in range(6)]
    assert all(order is not None for order, _ in outcomes[:5])
    assert outcomes[5][1] is not None and outcomes[5][1].why == "no quorum"


def test_operations_time_out() -> None:
    operators = Operators(10, 100)
    operators.add(TRANSFER, 1, now=0, wall=0)
    operators.add(Step((1, 2), StepKind.CHANGE_PEER, 4, 3), 1, now=0, wall=0)
    assert [f.operator.step for f in operators.expire(11)] == [TRANSFER]
    assert len(operators.expire(101)) == 1 and not operators.running
