"""Test that a sweeper runs one loop, and only while its table has entries."""

import asyncio
from unittest.mock import Mock

import pytest

from curve_storage.aio.repeat import loop_reports
from curve_storage.aio.sweeper import Sweeper

pytestmark = pytest.mark.virtual_time
INTERVAL = 4.0


def remove_one_in_each_round(table: list[int]) -> Sweeper:
    async def sweep() -> None:
        table.pop()

    return Sweeper("test", table, sweep, interval=INTERVAL, log=Mock())


async def test_loop_ends_when_the_table_is_empty_and_can_start_again() -> None:
    table: list[int] = []
    sweeper = remove_one_in_each_round(table)
    for _ in range(2):
        for entry in (1, 2):
            table.append(entry)
            sweeper.start()
        await asyncio.sleep(1.5 * INTERVAL)
        assert table == [1]
        await asyncio.sleep(INTERVAL)
        assert table == []
        assert loop_reports() == []


async def test_stop_ends_the_loop_although_entries_remain() -> None:
    table = [1]
    sweeper = remove_one_in_each_round(table)
    sweeper.start()
    await asyncio.sleep(0)
    await sweeper.stop()
    assert table == [1]
    assert loop_reports() == []
