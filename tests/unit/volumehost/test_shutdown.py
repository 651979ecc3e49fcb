"""Tests for how long a data process serves after SIGTERM."""

from collections.abc import Callable

import pytest

from curve_storage.volumehost.worker.shutdown import ShutdownTimer


@pytest.mark.parametrize(
    ("is_needed", "is_stalled", "end"),
    [
        (lambda now: False, lambda now: False, 3),
        (lambda now: now <= 20, lambda now: False, 23),
        (lambda now: True, lambda now: False, 30),
        (lambda now: True, lambda now: now > 5, 15),
        # Two elections in a row do not add up.
        (lambda now: True, lambda now: now % 8 != 0, 30),
    ],
)
def test_process_serves_while_it_is_needed_and_makes_progress(
    is_needed: Callable[[int], bool], is_stalled: Callable[[int], bool], end: int
) -> None:
    timer = ShutdownTimer(100.0)
    stops = (
        now
        for now in range(99)
        if timer.reason_to_stop(100.0 + now, is_needed=is_needed(now), is_stalled=is_stalled(now))
    )
    assert next(stops) == end
