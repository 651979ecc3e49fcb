"""Test eager coroutines, which behave like tasks but create a task only if they suspend."""

import asyncio

import pytest

from curve_storage.aio import eager


async def test_eager_coroutine_that_never_suspends_completes_immediately() -> None:
    seen: list[object] = []

    async def work() -> None:
        eager.add_done_callback(seen.append)
        seen.append("done")

    assert eager.start(work()) is None
    assert seen == ["done", False]


async def test_suspended_eager_coroutine_completes_with_its_task() -> None:
    seen: list[object] = []
    shared: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def work() -> None:
        eager.add_done_callback(seen.append)
        seen.append(await shared)
        eager.add_done_callback(seen.append)

    tasks = [eager.start(work()), eager.start(work())]
    await asyncio.sleep(0)
    assert not seen
    shared.set_result(7)
    await asyncio.gather(*tasks)
    assert seen == [7, 7, False, False, False, False]


async def test_awaited_future_may_complete_before_the_task_starts() -> None:
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def work() -> None:
        await future

    task = eager.start(work())
    future.set_exception(KeyError())
    with pytest.raises(KeyError):
        await task


@pytest.mark.parametrize("turns", [0, 2])
async def test_cancellation_propagates_to_the_awaited_future_and_waits_for_it(turns: int) -> None:
    seen: list[object] = []

    async def inner() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            seen.append("inner")

    async def outer() -> None:
        eager.add_done_callback(seen.append)
        try:
            await eager.run_eagerly(inner())
        finally:
            seen.append("outer")

    task = eager.start(outer())
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert seen == ["inner", "outer", True]


async def test_nested_eager_coroutine_completes_independently() -> None:
    seen: list[str] = []

    async def inner() -> None:
        eager.add_done_callback(lambda _: seen.append("inner"))
        raise KeyError

    async def outer() -> None:
        with pytest.raises(KeyError):
            await eager.run_eagerly(inner())
        eager.add_done_callback(lambda _: seen.append("outer"))
        seen.append("between")

    eager.start(outer())
    assert seen == ["inner", "between", "outer"]


async def test_timeout_cancels_the_eager_coroutine_and_not_its_caller() -> None:
    async def work() -> None:
        await eager.ensure_task()
        async with asyncio.timeout(0):
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        await eager.run_eagerly(work())
    assert not asyncio.current_task().cancelling()
