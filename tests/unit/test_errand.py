"""Errands: what a task would do, with a task only for those that wait."""

from __future__ import annotations

import asyncio

import pytest

from curve_storage import errand


async def test_one_that_waits_for_nothing_is_over_at_once() -> None:
    seen: list[object] = []

    async def work() -> None:
        errand.when_over(seen.append)
        seen.append("done")

    assert errand.begin(work()) is None
    assert seen == ["done", False]


async def test_one_that_waits_is_over_when_its_task_is() -> None:
    seen: list[object] = []
    shared: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def work() -> None:
        errand.when_over(seen.append)
        seen.append(await shared)
        errand.when_over(seen.append)

    tasks = [errand.begin(work()), errand.begin(work())]
    await asyncio.sleep(0)
    assert not seen
    shared.set_result(7)
    await asyncio.gather(*tasks)
    assert seen == [7, 7, False, False, False, False]


async def test_what_it_waits_for_may_end_before_its_task_begins() -> None:
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def work() -> None:
        await future

    task = errand.begin(work())
    future.set_exception(KeyError())
    with pytest.raises(KeyError):
        await task


@pytest.mark.parametrize("turns", [0, 2])
async def test_a_cancellation_reaches_what_it_waits_for_and_waits_for_that(turns: int) -> None:
    seen: list[object] = []

    async def inner() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            seen.append("inner")

    async def outer() -> None:
        errand.when_over(seen.append)
        try:
            await errand.apart(inner())
        finally:
            seen.append("outer")

    task = errand.begin(outer())
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert seen == ["inner", "outer", True]


async def test_one_within_another_has_an_end_of_its_own() -> None:
    seen: list[str] = []

    async def inner() -> None:
        errand.when_over(lambda _: seen.append("inner"))
        raise KeyError

    async def outer() -> None:
        with pytest.raises(KeyError):
            await errand.apart(inner())
        errand.when_over(lambda _: seen.append("outer"))
        seen.append("between")

    errand.begin(outer())
    assert seen == ["inner", "between", "outer"]


async def test_a_timeout_ends_the_errand_and_not_who_has_begun_it() -> None:
    async def work() -> None:
        await errand.in_a_task()
        async with asyncio.timeout(0):
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        await errand.apart(work())
    assert not asyncio.current_task().cancelling()
