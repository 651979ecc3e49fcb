"""Moments that recur are the same for all processes of a machine."""

import runpy
import time

import pytest

from curve_storage import clock as clock_module
from curve_storage.clock import ManualClock, seconds_to_next_tick
from curve_storage.model.cluster_clock import ClusterClock


@pytest.mark.parametrize(
    ("now", "wait"),
    [(100.0, 2.0), (100.5, 1.5), (101.75, 0.25), (101.9, 2.1)],
    ids=["on it", "after it", "before the next", "so near that it is the one after"],
)
def test_wait_ends_at_the_next_multiple_of_the_interval(now: float, wait: float) -> None:
    assert seconds_to_next_tick(2.0, now) == pytest.approx(wait)


def test_system_clock_counts_the_time_for_which_the_machine_was_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a lease would still be trusted after another node has taken over."""
    suspended = 0.0
    real = time.clock_gettime
    monkeypatch.setattr(
        time, "clock_gettime", lambda kind: real(kind) + (suspended if kind == time.CLOCK_BOOTTIME else 0)
    )
    clock = runpy.run_path(clock_module.__file__)["SystemClock"]()
    before = clock.monotonic()
    suspended = 3600.0
    assert clock.monotonic() - before >= suspended


def test_cluster_clock_follows_the_mds_time() -> None:
    own = ManualClock()
    clock = ClusterClock(own, max_extrapolation=30.0)
    assert clock.wall() == own.wall(), "nothing was heard yet"
    for told in (own.wall() - 7200, 0.0, own.wall() + 1e9):
        clock.update(told)
        own.advance(10.0)
        assert clock.wall() == told + 10
    assert clock.monotonic() == own.monotonic()


def test_cluster_clock_stops_advancing_without_updates_from_the_mds() -> None:
    own = ManualClock()
    clock = ClusterClock(own, max_extrapolation=30.0)
    clock.update(1000.0)
    own.advance(86400.0)
    assert clock.wall() == 1030.0
    clock.update(87400.0)
    assert clock.wall() == 87400.0
