"""Test that the survivors of a slow garbage collection are left out of later ones."""

from __future__ import annotations

import gc
from itertools import count

import pytest

from curve_storage.system.collector_pauses import MAX_PAUSE_SECONDS, PauseLimiter


@pytest.mark.parametrize(("pause", "is_visited_again"), [(MAX_PAUSE_SECONDS / 2, True), (MAX_PAUSE_SECONDS * 2, False)])
def test_only_a_slow_collection_freezes_its_survivors(pause: float, is_visited_again: bool) -> None:
    table: list[list[int]] = [[]]
    gc.callbacks.append(limiter := PauseLimiter(count(0.0, pause).__next__))
    try:
        gc.collect()
        assert any(each is table for each in gc.get_objects()) == is_visited_again
    finally:
        gc.callbacks.remove(limiter)
        gc.unfreeze()
