"""Tests for the sharing of transfer slots between tasks."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from curve_storage.aio.tasks import TaskSet
from curve_storage.snapshotclone.steps import slots
from curve_storage.snapshotclone.steps.slots import TransferSlots, TransferState


@pytest.fixture
async def tasks() -> AsyncIterator[TaskSet]:
    running = TaskSet()
    yield running
    await running.cancel_and_wait()


async def test_restore_goes_first_but_backups_still_move(tasks: TaskSet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slots, "_POLL_SECONDS", 0)
    shared = TransferSlots(2)
    order = list[bool]()

    async def transfer(state: TransferState, count: int) -> None:
        for _ in range(count):
            async with shared.hold(state, lambda: 0):
                order.append(state.is_urgent)
            await asyncio.sleep(0)

    for _ in range(8):
        tasks.spawn(transfer(TransferState(is_urgent=False), 1000))
    await transfer(TransferState(is_urgent=True), 100)
    assert 5 <= order.count(False) <= 10


async def test_stuck_tasks_hold_up_no_other_and_take_bounded_memory(
    tasks: TaskSet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slots, "LATE_SECONDS", 0.01)
    shared = TransferSlots(1)
    timeout = asyncio.Event()
    inside = list[TransferState]()
    stuck = [TransferState(is_urgent=True) for _ in range(2)]

    async def hang(state: TransferState, until: asyncio.Event) -> None:
        async with shared.hold(state, lambda: 0):
            inside.append(state)
            await until.wait()
            inside.remove(state)
            raise TimeoutError

    async def back_up() -> None:
        async with asyncio.timeout(30):
            for _ in range(30):
                async with shared.hold(TransferState(is_urgent=False), lambda: 0):
                    pass

    attempts = asyncio.gather(*(hang(each, timeout) for each in stuck), return_exceptions=True)
    await asyncio.sleep(0)
    await back_up()
    assert inside == stuck
    timeout.set()
    await attempts
    for each in stuck * 20:
        tasks.spawn(hang(each, asyncio.Event()))
    await back_up()
    assert len(inside) == 1

    await tasks.cancel_and_wait()
    async with shared.hold(stuck[0], lambda: 0):
        pass
    assert not stuck[0].is_late
