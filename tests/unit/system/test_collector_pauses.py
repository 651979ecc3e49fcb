"""Test that the survivors of a slow garbage collection are left out of later ones."""

import gc
from itertools import count

import pytest

from curve_storage.system import collector_pauses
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


def test_frozen_table_can_be_collected_once_it_is_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collector_pauses, "_limiter", limiter := PauseLimiter(count(0.0, 1.0).__next__))
    collector_pauses.limit_pauses()
    try:
        table: list[object] = []
        table.append(table)
        gc.collect()
        del table
        assert not gc.collect()
        collector_pauses.unfreeze_tables()
        assert gc.collect()
    finally:
        gc.callbacks.remove(limiter)
        gc.unfreeze()
