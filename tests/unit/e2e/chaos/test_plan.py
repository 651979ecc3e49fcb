"""Tests that the fault schedule is reproducible, covers every fault kind and never hits two replicas at once."""

import itertools

import pytest

from e2e.chaos import plan
from e2e.chaos.plan import KINDS, Action, Domain
from e2e.chaos.run import ALL_TARGETS, TARGETS

HOUR = 3600.0


def test_fault_schedule_is_determined_by_seed() -> None:
    assert plan.create_schedule(7, HOUR, 13, TARGETS) == plan.create_schedule(7, HOUR, 13, TARGETS)
    assert plan.create_schedule(7, HOUR, 13, TARGETS) != plan.create_schedule(8, HOUR, 13, TARGETS)


@pytest.mark.parametrize("seed", range(30))
def test_one_hour_schedule_has_at_least_220_faults_and_every_kind(seed: int) -> None:
    faults = plan.create_schedule(seed, HOUR, 13, TARGETS)
    assert len(faults) >= 220
    assert {fault.kind for fault in faults} == {kind for kind in KINDS if kind.targets in TARGETS}
    assert [fault.number for fault in faults] == list(range(1, len(faults) + 1))
    assert all(0 <= fault.at < HOUR and fault.target in TARGETS[fault.kind.targets] for fault in faults)
    assert all(fault.kind.shortest <= fault.seconds <= fault.kind.longest for fault in faults)
    assert sum(fault.kind.action == Action.EXTEND for fault in faults) <= 10


@pytest.mark.parametrize("seed", range(30))
def test_faults_in_same_domain_never_overlap(seed: int) -> None:
    """A copyset must keep its majority, so no chunkserver is hit before the previous one has recovered."""
    for domain in Domain:
        end = 0.0
        for fault in plan.create_schedule(seed, HOUR, 13, TARGETS):
            if domain in fault.kind.domains:
                assert fault.at >= end - 0.05, f"{fault} begins before {domain} is whole"
                end = fault.at + fault.seconds + fault.kind.settle


def test_schedule_with_all_features_has_every_kind_and_later_ends_no_process() -> None:
    faults = plan.create_schedule(1, HOUR, 13, ALL_TARGETS, no_kills_after=HOUR / 2)
    assert {fault.kind for fault in faults} == set(KINDS)
    later = [fault.kind.action for fault in faults if fault.at > HOUR / 2]
    assert len(later) > 100 and plan.ENDS_PROCESSES.isdisjoint(later)


def test_faults_of_different_domains_overlap() -> None:
    faults = plan.create_schedule(1, HOUR, 13, TARGETS)
    pairs = itertools.pairwise(faults)
    assert sum(later.at < earlier.at + earlier.seconds for earlier, later in pairs) > 10


def test_volume_extensions_are_limited_to_requested_count() -> None:
    faults = plan.create_schedule(1, HOUR, 5, TARGETS, extends=2)
    assert sum(fault.kind.action == Action.EXTEND for fault in faults) == 2


def test_fault_kind_names_are_unique() -> None:
    assert len({kind.name for kind in KINDS}) == len(KINDS)
