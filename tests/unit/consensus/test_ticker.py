"""Tests for the timer of the Raft host."""

from curve_storage.clock import ManualClock
from curve_storage.consensus.host.ticker import Ticker


async def test_timer_is_late_only_for_a_deadline_that_it_was_not_set_for() -> None:
    """The host asks after every flush, so a needless yes would make each request recompute all deadlines."""
    clock = ManualClock()
    now = clock.monotonic()
    ticker = Ticker(clock, 0.04, lambda _now: now + 1.0, lambda _now: None)
    ticker.start()
    assert not ticker.is_late_for(now + 1.0, now)
    assert ticker.is_late_for(now + 0.5, now)
    assert not ticker.is_late_for(now + 0.5, now + 0.99), "the next tick is nearer than the minimum interval"
    ticker.stop()
