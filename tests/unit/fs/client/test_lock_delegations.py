"""Test that locks which a mount grants by itself behave like those of the metaservers."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.fs.client import lock_delegations
from curve_storage.fs.protocol.model import FileLock
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.locks import (
    MAX_DELEGATED_LOCKS,
    DelegateLocks,
    ListLocks,
    RecallLocks,
    ReturnLocks,
    SetLock,
)
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL, RenewSession


def byte(at: int, owner: int = 1, *, exclusive: bool = True) -> FileLock:
    return FileLock(0, owner, at, at, exclusive)


class Locker:
    """A mount that has the file open. `sent` has the commands that it has sent."""

    def __init__(self, world: Any, session: int, generation: int = 1, handle: int = 0) -> None:
        self.mount = world.mount(session, generation)
        self.ino = world.node
        self.handle = handle
        self.sent: list[Command] = []
        self.mount.calls.before = self._record

    async def _record(self, command: Command) -> None:
        self.sent.append(command)
        await asyncio.sleep(0)

    async def lock(self, lock: FileLock) -> None:
        self.handle = self.handle or await self.mount.open()
        await self.mount.locking.acquire(self.ino, self.handle, lock)

    async def unlock(self, lock: FileLock) -> None:
        await self.mount.locking.unlock(self.ino, lock)

    async def be_busy(self) -> None:
        for _ in range(3):
            await self.lock(byte(1000))
            await self.unlock(byte(1000))

    def end_delegation(self) -> None:
        self.mount.locking._delegations._by_ino[self.ino].ending.set()

    async def wait_until_sent(self, kind: type) -> None:
        async with asyncio.timeout(20):
            while not any(isinstance(each, kind) for each in self.sent):
                await asyncio.sleep(0.001)


@pytest.fixture
async def busy(world: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Locker]:
    """Yield a mount that has the file's delegation, and keeps it until the test ends it."""
    monkeypatch.setattr(lock_delegations, "DELEGATION_SECONDS", 600.0)
    monkeypatch.setattr(lock_delegations, "LEASE_VALID_SECONDS", 600.0)
    monkeypatch.setattr(lock_delegations, "MIN_REQUESTS_PER_SECOND", 1)
    locker = Locker(world, 1)
    await locker.be_busy()
    assert [type(each) for each in locker.sent] == [SetLock, DelegateLocks]
    locker.sent.clear()
    yield locker
    locker.mount.files.stop()
    await asyncio.sleep(0)


async def test_delegated_locks_exclude_each_other_without_commands(busy: Locker) -> None:
    await busy.lock(byte(0))
    with pytest.raises(BlockingIOError):
        await busy.lock(byte(0, owner=2, exclusive=False))
    assert (await busy.mount.locking.find_conflict(busy.ino, byte(0, owner=2))).owner == 1
    await busy.mount.locking.on_close(busy.ino, 1)
    await busy.lock(byte(0, owner=2))
    assert not busy.sent


async def test_other_mount_waits_for_the_delegation_and_then_sees_its_locks(world: Any, busy: Locker) -> None:
    await busy.lock(byte(0))
    other = Locker(world, 2)
    free = asyncio.create_task(other.lock(byte(1)))
    taken = asyncio.create_task(other.lock(byte(0)))
    tested = asyncio.create_task(other.mount.locking.find_conflict(world.node, byte(0)))
    await other.wait_until_sent(RecallLocks)
    await asyncio.sleep(0.02)
    assert not (free.done() or taken.done() or tested.done())
    busy.end_delegation()
    await free
    with pytest.raises(BlockingIOError):
        await taken
    assert (await tested).session == 1
    await other.unlock(byte(1))
    for each in (busy, other):
        await each.be_busy()
        assert not any(isinstance(command, DelegateLocks) for command in each.sent)


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_flock", [False, True])
async def test_non_blocking_calls_do_not_wait_for_a_failed_node(world: Any, busy: Locker, is_flock: bool) -> None:
    other = Locker(world, 2)
    lock = replace(byte(0), is_flock=is_flock)
    locking = other.mount.locking
    handle = await other.mount.open()
    blocking = asyncio.create_task(locking.acquire_blocking(world.node, handle, lock))
    # All calls together wait only once.
    async with asyncio.timeout(5):
        for _ in range(3):
            with pytest.raises(BlockingIOError):
                await locking.acquire_nonblocking(world.node, handle, lock)
            assert await locking.find_conflict(world.node, lock) is not None
    assert not blocking.done()
    busy.end_delegation()
    await asyncio.wait_for(blocking, 20)
    other.mount.files.stop()


async def test_delegation_ends_by_itself(world: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_delegations, "MIN_REQUESTS_PER_SECOND", 1)
    one = Locker(world, 1)
    await one.lock(byte(0))
    await one.wait_until_sent(ReturnLocks)


async def test_locks_are_not_delegated_while_another_mount_has_one(world: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    one = Locker(world, 1)
    other = Locker(world, 2)
    await other.lock(byte(0))
    monkeypatch.setattr(lock_delegations, "MIN_REQUESTS_PER_SECOND", 1)
    await one.be_busy()
    with pytest.raises(BlockingIOError):
        await one.lock(byte(0))
    assert sum(isinstance(each, DelegateLocks) for each in one.sent) == 1


@pytest.mark.parametrize("cause", ["too many locks", "full disk"])
async def test_locks_that_cannot_be_saved_go_to_the_metaserver(busy: Locker, cause: str) -> None:
    count = MAX_DELEGATED_LOCKS if cause == "too many locks" else 2
    for number in range(count):
        await busy.lock(byte(2 * number))
    if cause == "full disk":
        with open("/dev/full", "wb") as full:
            os.dup2(full.fileno(), busy.mount.locking._delegations._by_ino[busy.ino].descriptor)
    await busy.lock(byte(500))
    assert [type(each) for each in busy.sent] == [ReturnLocks, SetLock]
    assert len((await busy.mount.files.metadata.query(busy.ino, ListLocks(busy.ino))).locks) == count + 1


async def test_last_close_returns_the_delegation(world: Any, busy: Locker) -> None:
    await busy.lock(byte(0))
    await busy.mount.release(busy.handle)
    assert not list((world.folder / "mount1" / "locks").iterdir())
    other = Locker(world, 2)
    await other.lock(byte(0))
    assert not any(isinstance(each, RecallLocks) for each in other.sent)
    other.mount.files.stop()


async def test_next_data_process_keeps_the_delegated_locks(world: Any, busy: Locker) -> None:
    await busy.lock(byte(0))
    busy.mount.files.stop()
    successor = Locker(world, 1, 2, busy.handle)
    other = Locker(world, 2)
    with pytest.raises(BlockingIOError):
        await other.lock(byte(0))
    await successor.unlock(byte(0))
    await other.lock(byte(0))
    for each in (successor, other):
        each.mount.files.stop()


@pytest.mark.parametrize("fault", ["node fails", "never returned", "corrupt state", "missing state"])
async def test_lost_delegation_frees_the_file_and_fences_its_writes(world: Any, busy: Locker, fault: str) -> None:
    await busy.lock(byte(0))
    holder = busy
    other = Locker(world, 2)
    if fault.endswith("state"):
        busy.mount.files.stop()
        (path,) = (world.folder / "mount1" / "locks").iterdir()
        path.write_bytes(path.read_bytes()[:9]) if fault == "corrupt state" else path.unlink()
        holder = Locker(world, 1, 2, busy.handle)
        with pytest.raises(OSError, match="Input/output error"):
            await holder.lock(byte(5))
    waiting = asyncio.create_task(other.lock(byte(0)))
    if holder is busy:
        await other.wait_until_sent(RecallLocks)
        for _ in range(3 if fault == "node fails" else 5):
            await asyncio.sleep(0.01)
            assert not waiting.done()
            if fault == "never returned":
                await busy.mount.files.metadata.execute(world.node, RenewSession())
            world.wait(int(SESSION_TTL * 0.45))
    await asyncio.wait_for(waiting, 20)
    with pytest.raises(OSError) as raised:
        await holder.mount.write(b"late", flags=os.O_DSYNC)
    assert raised.value.errno == errno.EIO
    other.mount.files.stop()


async def test_delegated_lock_shows_a_write_that_another_mount_made_without_a_lock(world: Any, busy: Locker) -> None:
    dropped: list[int] = []
    busy.mount.files.kernel.invalidate_pages = dropped.append
    await world.mount(2).write(b"new", flags=os.O_DSYNC)
    await busy.mount.requests._cache.invalidate([world.node], [], {world.node})
    await busy.lock(byte(0))
    assert dropped == [world.node] and await busy.mount.read() == b"new" and not busy.sent
