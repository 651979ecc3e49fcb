"""Tests for the collection of snapshot requests into sets."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from curve_csi.snapshots.barrier import MAX_WAITING, Barrier
from curve_storage.clock import ManualClock
from curve_storage.errors import Aborted


async def test_incomplete_sets_cannot_occupy_all_workers_of_the_sidecar() -> None:
    barrier = Barrier(ManualClock())
    take = AsyncMock()
    waiting = [asyncio.create_task(barrier.join(key, 2, f"s{key}", "v", take)) for key in range(MAX_WAITING)]
    await asyncio.sleep(0)
    with pytest.raises(Aborted):
        await asyncio.wait_for(barrier.join("other", 2, "a", "1", take), 5)
    await barrier.join("other", 2, "b", "2", take)
    take.assert_awaited_once_with({"a": "1", "b": "2"})
    for task in waiting:
        task.cancel()
    await asyncio.wait(waiting)


async def test_request_that_has_left_gets_no_snapshot() -> None:
    clock = ManualClock()
    take = AsyncMock()
    barrier = Barrier(clock, wait_seconds=0)
    for name in "ab":
        with pytest.raises(Aborted):
            await barrier.join("key", 3, name, name, take)
    barrier.leave("a")
    clock.advance(200)
    await barrier.join("key", 3, "b", "b", take)
    take.assert_awaited_once_with({"b": "b"})
