"""Test background loops, and what the health endpoint and the metrics say about them, in virtual time."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from structlog.testing import capture_logs

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import (
    HANG_AFTER_SECONDS,
    UNEXPECTED_FAILURE,
    StopRepeating,
    idle,
    loop_reports,
    note_progress,
    repeat,
)
from curve_storage.errors import DiskFailed, Unavailable
from curve_storage.telemetry import logs
from curve_storage.telemetry.loops import LoopCollector, check_liveness

DAY = 86400.0


class Rounds:
    """A step that records when it is called, and raises the given errors in turn. None stands for success."""

    def __init__(self, *errors: BaseException | None) -> None:
        self.times: list[float] = []
        self._errors = list(errors)
        self._started = asyncio.get_running_loop().time()

    async def __call__(self) -> None:
        self.times.append(round(asyncio.get_running_loop().time() - self._started, 3))
        if self._errors and (error := self._errors.pop(0)) is not None:
            raise error


@asynccontextmanager
async def running(
    step: Callable[[], Awaitable[object]], name: str = "test", **options: Any
) -> AsyncIterator[asyncio.Task[None]]:
    task = asyncio.create_task(repeat(name, step, log=logs.get("test"), **{"interval": 10.0, **options}))
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def hang() -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize(("pause_first", "times"), [(False, [0, 10, 20]), (True, [10, 20])])
async def test_rounds_follow_the_interval(pause_first: bool, times: list[float]) -> None:
    rounds = Rounds()
    async with running(rounds, pause_first=pause_first):
        await asyncio.sleep(25)
    assert rounds.times == times


async def test_aligned_rounds_start_at_multiples_of_the_interval() -> None:
    await asyncio.sleep(13 - asyncio.get_running_loop().time() % 10)
    rounds = Rounds()
    async with running(rounds, aligned=True):
        await asyncio.sleep(20)
    assert rounds.times == [0, 7, 17]


async def test_wake_during_a_round_causes_exactly_one_more_round() -> None:
    wake = asyncio.Event()
    rounds = Rounds()

    async def step() -> None:
        await rounds()
        await asyncio.sleep(2)

    async with running(step, interval=math.inf, wake=wake):
        for pause in (1, 9):
            await asyncio.sleep(pause)
            wake.set()
        await asyncio.sleep(DAY)
    assert rounds.times == [0, 2, 10]


async def test_wake_does_not_end_a_pause_that_it_may_not_end() -> None:
    wake = asyncio.Event()
    rounds = Rounds()
    async with running(rounds, wake=wake, may_wake=lambda: len(rounds.times) > 1):
        for pause in (1, 11):
            await asyncio.sleep(pause)
            wake.set()
        await asyncio.sleep(1)
    assert rounds.times == [0, 10, 12]


async def test_outage_keeps_the_interval_and_is_logged_once_a_minute() -> None:
    rounds = Rounds(*[Unavailable("no MDS")] * 8, OSError("no disk"))
    with capture_logs() as lines:
        async with running(rounds, failure="failed to test; will retry", subject="/a"):
            await asyncio.sleep(95)
    assert rounds.times == list(range(0, 100, 10))
    assert [line["error"] for line in lines] == ["no MDS", "no MDS", "no disk"]
    assert lines[0].items() >= {"event": "failed to test; will retry", "loop": "test", "subject": "/a"}.items()


async def test_bug_is_logged_and_retried_with_a_backoff_that_wake_does_not_shorten() -> None:
    wake = asyncio.Event()
    rounds = Rounds(*[KeyError("bug")] * 4)

    async def step() -> None:
        wake.set()
        await rounds()
        raise StopRepeating

    with capture_logs() as lines:
        await repeat("test", step, interval=0.1, wake=wake, log=logs.get("test"))
    assert rounds.times == pytest.approx([0, 1, 3, 7, 15], rel=0.21)
    assert [line["event"] for line in lines] == [UNEXPECTED_FAILURE] * 4
    assert "KeyError" in lines[0]["exception"]


@pytest.mark.parametrize("interval", [0.0, math.inf])
async def test_failed_round_without_an_interval_is_retried_but_does_not_spin(interval: float) -> None:
    rounds = Rounds(*[Unavailable("no MDS")] * 1000)
    async with running(rounds, interval=interval, wake=asyncio.Event()):
        await asyncio.sleep(60)
    assert 5 <= len(rounds.times) <= 8


async def test_success_resets_the_given_backoff() -> None:
    outage = Unavailable("no MDS")
    rounds = Rounds(outage, outage, None, outage, StopRepeating())
    await repeat("test", rounds, interval=1, retry=Backoff(100, 1000), log=logs.get("test"))
    assert rounds.times[4] - rounds.times[3] <= 120 < rounds.times[2] - rounds.times[1]


async def test_fatal_error_ends_the_loop() -> None:
    rounds = Rounds(Unavailable("no MDS"), DiskFailed("fsync failed"))
    with pytest.raises(DiskFailed):
        await repeat("test", rounds, interval=1, fatal=(DiskFailed,), log=logs.get("test"))
    assert len(rounds.times) == 2
    assert not loop_reports()


async def test_no_round_starts_after_the_condition_became_true_in_a_pause() -> None:
    has_ended = asyncio.Event()
    rounds = Rounds()
    async with running(rounds, until=has_ended.is_set) as task:
        await asyncio.sleep(15)
        has_ended.set()
        await task
    assert rounds.times == [0, 10]


async def _fail_in_cleanup() -> None:
    try:
        await hang()
    finally:
        raise Unavailable("the cleanup failed")


@pytest.mark.parametrize("step", [hang, _fail_in_cleanup, lambda: asyncio.sleep(0)])
async def test_cancellation_ends_the_loop(step: Callable[[], Awaitable[None]]) -> None:
    async with running(step) as task:
        await asyncio.sleep(1)
        task.cancel()
        await asyncio.sleep(1)
        assert task.cancelled()
        assert not loop_reports()


async def test_cancellation_of_something_that_a_round_awaits_does_not_end_the_loop() -> None:
    rounds = Rounds(asyncio.CancelledError())
    async with running(rounds):
        await asyncio.sleep(15)
    assert rounds.times == [0, 10]


@pytest.mark.parametrize("restart_helps", [False, True])
async def test_hang_is_named_until_it_ends_and_fails_liveness_only_if_a_restart_helps(restart_helps: bool) -> None:
    released = asyncio.Event()
    async with running(released.wait, "scrub", subject="disk 3", restart_helps=restart_helps):
        await asyncio.sleep(HANG_AFTER_SECONDS - 1)
        assert check_liveness() == (True, "ok\n")
        await asyncio.sleep(2)
        liveness = check_liveness()
        assert liveness.is_alive != restart_helps
        assert liveness.text.endswith('hung: the loop "scrub" of disk 3 has made no progress for 601 s\n')
        assert check_liveness("the disk failed").text.startswith("the disk failed\nhung:")
        assert b'curve_background_loops_hung{loop="scrub"} 1.0' in await LoopCollector().render()
        released.set()
        await asyncio.sleep(1)
        assert check_liveness() == (True, "ok\n")
        assert b'curve_background_loops_hung{loop="scrub"} 0.0' in await LoopCollector().render()


async def _work_in_a_child_task() -> None:
    async def work() -> None:
        for _ in range(100):
            await asyncio.sleep(HANG_AFTER_SECONDS / 2)
            note_progress()

    await asyncio.create_task(work())


async def _wait_idly() -> None:
    with idle():
        await asyncio.sleep(50 * HANG_AFTER_SECONDS)


@pytest.mark.parametrize("legitimate", [_work_in_a_child_task, _wait_idly])
async def test_progress_and_idle_waiting_are_no_hang_but_what_follows_can_be(
    legitimate: Callable[[], Awaitable[None]],
) -> None:
    async def step() -> None:
        await legitimate()
        await hang()

    async with running(step, restart_helps=True):
        for _ in range(101):
            await asyncio.sleep(HANG_AFTER_SECONDS / 2)
            assert check_liveness().is_alive
        await asyncio.sleep(HANG_AFTER_SECONDS)
        assert not check_liveness().is_alive


async def test_long_pause_is_no_hang() -> None:
    async with running(Rounds(), interval=DAY):
        await asyncio.sleep(DAY - 1)
        assert check_liveness() == (True, "ok\n")


async def test_task_of_an_earlier_round_does_not_hide_a_hang() -> None:
    leftovers: list[asyncio.Task[None]] = []

    async def step() -> None:
        if leftovers:
            await hang()
        leftovers.append(asyncio.create_task(_wait_idly()))

    async with running(step):
        await asyncio.sleep(2 * HANG_AFTER_SECONDS)
        assert [report.is_hung for report in loop_reports()] == [True]
    leftovers[0].cancel()


async def test_failures_are_counted_by_cause() -> None:
    rounds = Rounds(Unavailable("no MDS"), TimeoutError(), KeyError("bug"), StopRepeating())
    await repeat("counted", rounds, interval=1, log=logs.get("test"))
    page = await LoopCollector().render()
    assert b'curve_background_loop_failures_total{cause="expected",loop="counted"} 2.0' in page
    assert b'curve_background_loop_failures_total{cause="unexpected",loop="counted"} 1.0' in page


def test_event_loops_do_not_see_each_others_loops() -> None:
    async def start() -> asyncio.Task[None]:
        task = asyncio.create_task(repeat("test", hang, interval=1, log=logs.get("test")))
        await asyncio.sleep(0)
        return task

    async def count() -> int:
        return len(loop_reports())

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as first:
        task = first.run(start())
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as second:
            assert second.run(count()) == 0
        assert first.run(count()) == 1
    assert task.cancelled()
