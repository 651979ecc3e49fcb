"""Test that a caller with many requests delays only its own."""

import asyncio

import pytest

from curve_storage.aio.fair_queue import FairQueue
from curve_storage.errors import Overloaded


async def test_callers_take_turns() -> None:
    queue = FairQueue(slots=1)
    order = []

    async def request(caller: str) -> None:
        await queue.pause(caller, 0)
        order.append(caller)

    await asyncio.gather(*map(request, "aaaaabbc"))
    assert "".join(order) == "abcabaaa"


async def test_full_queue_of_one_caller_refuses_only_that_caller_until_it_has_room() -> None:
    queue = FairQueue(max_requests=2)
    waiting = [asyncio.create_task(queue.pause("a", 100)) for _ in range(2)]
    await asyncio.sleep(0)
    with pytest.raises(Overloaded):
        await queue.pause("a", 0)
    await queue.pause("b", 0)
    for task in waiting:
        task.cancel()
    await asyncio.wait(waiting)
    await queue.pause("a", 0)
    assert not queue._callers
