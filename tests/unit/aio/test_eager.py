"""Errands: what a task would do, with a task only for those that wait."""

from __future__ import annotations

import asyncio

import pytest

from curve_storage.aio import eager


async def test_one_that_waits_for_nothing_is_over_at_once() -> None:
    seen: list[object] = []

    async def work() -> None:
        eager.when_over(seen.append)
        seen.append("done")

    assert eager.begin(work()) is None
    assert seen == ["done", False]


async def test_one_that_waits_is_over_when_its_task_is() -> None:
    seen: list[object] = []
    shared: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def work() -> None:
        eager.when_over(seen.append)
        seen.append(await shared)
        eager.when_over(seen.append)

    tasks = [eager.begin(work()), eager.begin(work())]
    await asyncio.sleep(0)
    assert not seen
    shared.set_result(7)
    await asyncio.gather(*tasks)
    assert seen == [7, 7, False, False, False, False]


async def test_what_it_waits_for_may_end_before_its_task_begins() -> None:
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def work() -> None:
        await future

    task = eager.begin(work())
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
        eager.when_over(seen.append)
        try:
            await eager.apart(inner())
        finally:
            seen.append("outer")

    task = eager.begin(outer())
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert seen == ["inner", "outer", True]


async def test_one_within_another_has_an_end_of_its_own() -> None:
    seen: list[str] = []

    async def inner() -> None:
        eager.when_over(lambda _: seen.append("inner"))
        raise KeyError

    async def outer() -> None:
        with pytest.raises(KeyError):
            await eager.apart(inner())
        eager.when_over(lambda _: seen.append("outer"))
        seen.append("between")

    eager.begin(outer())
    assert seen == ["inner", "between", "outer"]


async def test_a_timeout_ends_the_errand_and_not_who_has_begun_it() -> None:
    async def work() -> None:
        await eager.in_a_task()
        async with asyncio.timeout(0):
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        await eager.apart(work())
    assert not asyncio.current_task().cancelling()
