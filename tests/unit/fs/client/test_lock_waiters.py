"""Test that blocking lock requests are served in order, cost nothing while they wait, and always have an exit."""

import asyncio
import errno
from collections.abc import AsyncIterator
from typing import Any

import pytest

from curve_storage.errors import Fenced
from curve_storage.fs.client import local_locks, lock_waiters, locks
from curve_storage.fs.metaserver import lock_queues
from curve_storage.fs.protocol.model import FileLock
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.delegations import AcquireDelegation
from curve_storage.fs.protocol.requests.locks import TakeLocks
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL

pytestmark = pytest.mark.virtual_time

SLOWDOWN = 10
"""Stretches the product's timers, so that the time which a busy machine takes for the work does not matter."""
POLL_TIMEOUT = SLOWDOWN * lock_queues.POLL_TIMEOUT
WAITER_TTL = SLOWDOWN * lock_queues.WAITER_TTL
PROMPTLY = POLL_TIMEOUT / 10
"""Seconds within which a waiter must have been woken, which is long before its mount would poll again."""


class Process:
    """A process that requests one lock on the world's file."""

    def __init__(self, world: Any, mount: Any, start: int = 0, last: int = 0, *, exclusive: bool = True) -> None:
        self._mount = mount
        self._ino = world.node
        self._lock = FileLock(0, next(world.numbers), start, last, exclusive)
        self._handle = 0

    async def start_waiting(self) -> asyncio.Task[None]:
        self._handle = self._handle or await self._mount.open()
        wait = asyncio.create_task(self._mount.locking.acquire_blocking(self._ino, self._handle, self._lock))
        await asyncio.sleep(PROMPTLY)
        return wait

    async def try_lock(self) -> None:
        self._handle = self._handle or await self._mount.open()
        await self._mount.locking.acquire_nonblocking(self._ino, self._handle, self._lock)

    async def unlock(self) -> None:
        await self._mount.locking.unlock(self._ino, self._lock)


@pytest.fixture
async def mounts(world: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[Any]]:
    monkeypatch.setattr(lock_queues, "POLL_TIMEOUT", POLL_TIMEOUT)
    monkeypatch.setattr(lock_queues, "WAITER_TTL", WAITER_TTL)
    monkeypatch.setattr(locks, "_WAITER_DELAYS", [SLOWDOWN * delay for delay in locks._WAITER_DELAYS])
    made = [world.mount(session) for session in (1, 2, 3)]
    yield made
    for each in made:
        each.files.stop()
    await asyncio.sleep(0)


@pytest.fixture
async def holder(world: Any, mounts: list[Any]) -> Process:
    """Return a process on the first mount that holds the lock."""
    process = Process(world, mounts[0])
    await process.try_lock()
    return process


async def granted(waits: list[asyncio.Task[None]]) -> list[bool]:
    await asyncio.sleep(PROMPTLY)
    return [wait.done() and wait.result() is None for wait in waits]


@pytest.mark.parametrize("leader_changes", [False, True])
async def test_waiters_are_served_in_order_and_the_holder_cannot_overtake_them(
    world: Any, mounts: list[Any], holder: Process, leader_changes: bool
) -> None:
    processes = [Process(world, mounts[number]) for number in (1, 2, 0, 2, 1)]
    waits = [await process.start_waiting() for process in processes]
    if leader_changes:
        world.change_leader()
        await asyncio.sleep(2 * POLL_TIMEOUT)
    await holder.unlock()
    waits.append(await holder.start_waiting())
    for served, process in enumerate([*processes, holder], 1):
        assert await granted(waits) == [True] * served + [False] * (len(waits) - served)
        await process.unlock()


async def test_waiting_costs_one_long_poll_for_each_mount(world: Any, mounts: list[Any], holder: Process) -> None:
    waits = [await Process(world, mounts[1]).start_waiting() for _ in range(20)]
    commands: list[Command] = []

    async def record(command: Command) -> None:
        commands.append(command)

    mounts[1].calls.before = record
    mounts[1].calls.queries.clear()
    await asyncio.sleep(10)
    assert not commands and len(mounts[1].calls.queries) <= 10 / POLL_TIMEOUT + 1
    for wait in waits:
        wait.cancel()
    await asyncio.sleep(PROMPTLY)
    mounts[1].calls.queries.clear()
    await asyncio.sleep(10)
    assert not mounts[1].calls.queries


async def test_shared_waiters_are_granted_together(world: Any, mounts: list[Any], holder: Process) -> None:
    waits = [await Process(world, mount, exclusive=False).start_waiting() for mount in mounts]
    await holder.unlock()
    assert all(await granted(waits))


async def test_blocked_waiter_does_not_hold_back_other_requests(world: Any, mounts: list[Any], holder: Process) -> None:
    """The holder may be waiting for the second lock, and the waiter is waiting for the holder."""
    wait = await Process(world, mounts[1], 0, 1).start_waiting()
    assert await granted([wait, await Process(world, mounts[0], 1, 1).start_waiting()]) == [False, True]
    wait.cancel()


async def test_cancelled_waiter_passes_its_turn_on(world: Any, mounts: list[Any], holder: Process) -> None:
    cancelled, second = [await Process(world, mount).start_waiting() for mount in mounts[1:]]
    cancelled.cancel()
    await holder.unlock()
    assert await granted([second]) == [True] and cancelled.cancelled()


@pytest.mark.parametrize("blocking", [False, True])
async def test_dead_waiter_delays_the_next_request_only_briefly(
    world: Any, mounts: list[Any], holder: Process, blocking: bool
) -> None:
    dead = await Process(world, mounts[1]).start_waiting()
    mounts[1].files.stop()
    await holder.unlock()
    other = Process(world, mounts[2])
    async with asyncio.timeout(2 * WAITER_TTL):
        await (await other.start_waiting() if blocking else other.try_lock())
    dead.cancel()


async def test_non_blocking_request_does_not_overtake_a_slow_waiter(
    world: Any, mounts: list[Any], holder: Process
) -> None:
    wait = await Process(world, mounts[1]).start_waiting()
    mounts[1].calls.before = lambda _: asyncio.sleep(3 * WAITER_TTL)
    await holder.unlock()
    with pytest.raises(OSError) as raised:
        await holder.try_lock()
    assert raised.value.errno == errno.EAGAIN
    await wait


async def test_waiter_gets_the_lock_of_a_holder_whose_session_expires(
    world: Any, mounts: list[Any], holder: Process
) -> None:
    wait = await Process(world, mounts[1]).start_waiting()
    world.wait(int(SESSION_TTL) + 1)
    await asyncio.wait_for(wait, 2 * POLL_TIMEOUT)


async def test_wait_fails_when_its_mount_is_fenced(world: Any, mounts: list[Any], holder: Process) -> None:
    wait = await Process(world, mounts[1]).start_waiting()

    async def fenced(*_: Any, **__: Any) -> None:
        raise Fenced("the mount has ended")

    mounts[1].calls.call = fenced
    with pytest.raises(Fenced):
        await asyncio.wait_for(wait, 2 * POLL_TIMEOUT)


async def test_waiter_returns_the_local_locks_of_its_own_mount(
    world: Any, mounts: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_locks, "LOCAL_SECONDS", 600.0)
    monkeypatch.setattr(local_locks, "MIN_REQUESTS", 1)
    first = Process(world, mounts[0])
    await first.try_lock()
    await asyncio.sleep(PROMPTLY)
    assert mounts[0].files.files[world.node].delegation.locks is not None
    wait = await Process(world, mounts[0]).start_waiting()
    await first.unlock()
    again = await first.start_waiting()
    assert await granted([wait, again]) == [True, False]
    again.cancel()


async def test_locks_of_a_file_with_waiters_stay_at_the_metaserver(
    world: Any, mounts: list[Any], holder: Process
) -> None:
    wait = await Process(world, mounts[1]).start_waiting()
    metadata = mounts[0].files.metadata
    await metadata.execute(world.node, AcquireDelegation(world.node, metadata.session))
    assert (await metadata.execute(world.node, TakeLocks(world.node))).held is None
    wait.cancel()


async def test_waiters_beyond_the_limit_fail(
    world: Any, mounts: list[Any], holder: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock_waiters, "MAX_WAITERS_PER_QUOTA_DIR", 1)
    first, second = [await Process(world, mounts[1]).start_waiting() for _ in range(2)]
    with pytest.raises(OSError) as raised:
        await second
    assert raised.value.errno == errno.ENOLCK
    first.cancel()
