"""Test when volumes are due for a trim."""

from collections import Counter

import pytest

from curve_csi.block.trim_schedule import MAX_RECORDS, TrimSchedule

HOUR = 3600
DAY = 86400
WEEK = 604800
START = 1_800_000_000


def trim_due(schedule: TrimSchedule, volumes: list[int], now: float) -> int:
    schedule.observe(volumes, now)
    due = [volume for volume in volumes if schedule.due_offset(volume, now) is not None]
    for volume in due:
        schedule.record_completion(volume, now)
    return len(due)


def test_trims_are_spread_over_the_interval_despite_daily_restarts() -> None:
    schedule = TrimSchedule(WEEK)
    trims = Counter[int]()
    for day in range(8):
        schedule = TrimSchedule(WEEK, schedule.encode())
        trims[day] = trim_due(schedule, list(range(700)), START + day * DAY)
    assert (trims[0], trims.total()) == (0, 700)
    assert max(trims.values()) < 130


def test_volume_that_moves_to_a_new_node_every_day_is_trimmed_every_week() -> None:
    trims = 0
    for start in range(START, START + 4 * WEEK, DAY):
        node = TrimSchedule(WEEK)
        trims += trim_due(node, [1], start) + trim_due(node, [1], start + DAY)
    assert trims == 4


@pytest.mark.parametrize("jump", [-2000 * WEEK, 2000 * WEEK])
def test_jump_of_the_clock_causes_one_extra_trim(jump: int) -> None:
    schedule = TrimSchedule(WEEK)
    trim_due(schedule, [1], START)
    assert sum(trim_due(schedule, [1], START + jump + passed) for passed in range(0, 2 * WEEK + 1, HOUR)) == 3


def test_only_the_volumes_that_left_first_are_forgotten() -> None:
    schedule = TrimSchedule(WEEK)
    for volume in range(1, MAX_RECORDS + 1):
        schedule.observe([0, volume], START)
    assert [trim_due(schedule, [volume], START + WEEK) for volume in (0, 2, 1)] == [1, 1, 0]
