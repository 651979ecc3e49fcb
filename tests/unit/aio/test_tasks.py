"""Tests for task sets and for the two ways of running coroutines concurrently."""

import asyncio
from typing import Any

import pytest

from curve_storage.aio.tasks import TaskSet, gather_all, gather_or_cancel


async def fail() -> None:
    raise ValueError("failed")


async def slow(events: list[str]) -> None:
    try:
        await asyncio.sleep(0.01)
        events.append("finished")
    except asyncio.CancelledError:
        await asyncio.sleep(0)
        events.append("cancelled")
        raise


async def test_failed_task_leaves_the_set_and_does_not_cancel_the_others() -> None:
    done: list[asyncio.Task[Any]] = []
    tasks = TaskSet(done.append)
    failing = tasks.spawn(fail(), name="failing")
    waiting = tasks.spawn(asyncio.sleep(60))
    with pytest.raises(ValueError, match="failed"):
        await tasks.join()
    assert done == [failing] and failing.get_name() == "failing"
    assert list(tasks) == [waiting] and not waiting.done()
    await tasks.cancel_and_wait()


async def test_cancel_and_wait_returns_after_the_tasks_have_cleaned_up() -> None:
    tasks = TaskSet()
    events = list[str]()
    tasks.spawn(slow(events))
    await asyncio.sleep(0)
    await tasks.cancel_and_wait()
    assert events == ["cancelled"] and not tasks


async def test_gather_all_lets_the_other_work_finish_before_it_raises() -> None:
    events: list[str] = []
    with pytest.raises(ValueError, match="failed"):
        await gather_all([slow(events), fail()])
    assert events == ["finished"]


async def test_gather_all_raises_the_error_of_the_first_work_even_if_it_fails_last() -> None:
    async def fail_later() -> None:
        await asyncio.sleep(0)
        raise KeyError("the cause")

    with pytest.raises(KeyError, match="the cause"):
        await gather_all([fail_later(), fail()])


async def test_gather_or_cancel_ends_the_other_work_before_it_raises() -> None:
    async def cancelled_in_time(events: list[str]) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            events.append("cancelled")

    events: list[str] = []
    with pytest.raises(ValueError, match="failed"):
        await gather_or_cancel([cancelled_in_time(events), fail()])
    assert events == ["cancelled"]
