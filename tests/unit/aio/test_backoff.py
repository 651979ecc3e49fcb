"""Tests for the delays of retry loops."""

import pytest

from curve_storage.aio.backoff import Backoff


def test_delay_doubles_up_to_the_cap_with_jitter() -> None:
    backoff = Backoff(0.1, 1.0)
    delays = [backoff.next() for _ in range(2000)]
    assert delays == pytest.approx([0.1, 0.2, 0.4, 0.8] + [1.0] * 1996, rel=0.2)
    assert len(set(delays)) > 1000


def test_reset_returns_to_the_first_delay() -> None:
    backoff = Backoff(0.1, 1.0)
    backoff.next()
    backoff.reset()
    assert backoff.next() == pytest.approx(0.1, rel=0.2)
