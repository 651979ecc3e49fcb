"""Test that locks which a mount grants by itself behave like those of the metaservers."""

import asyncio
import errno
import os
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.fs.client import local_locks
from curve_storage.fs.protocol.model import FileLock
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.delegations import AcquireDelegation
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from curve_storage.fs.protocol.requests.locks import MAX_LOCAL_LOCKS, ListLocks, ReturnLocks, SetLock, TakeLocks
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL
from tests.unit.fs.client.test_write_delegations import stored

pytestmark = pytest.mark.virtual_time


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
            await asyncio.sleep(0.01)

    async def wait_for_return(self) -> None:
        async with asyncio.timeout(20):
            while not any(isinstance(each, ReturnLocks) for each in self.sent):
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.1)

    @property
    def table(self) -> Any:
        return self.mount.files.files[self.ino].delegation.locks


@pytest.fixture(autouse=True)
async def first_request_is_enough(world: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[None]:
    monkeypatch.setattr(local_locks, "LOCAL_SECONDS", 600.0)
    monkeypatch.setattr(local_locks, "MIN_REQUESTS", 1)
    yield
    for mount in world.mounts.values():
        mount.files.stop()
    await asyncio.sleep(0)


@pytest.fixture
async def busy(world: Any) -> AsyncIterator[Locker]:
    """Yield a mount that has the file's delegation and its locks."""
    locker = Locker(world, 1)
    await locker.lock(byte(1000))
    await asyncio.sleep(0.01)
    await locker.unlock(byte(1000))
    assert [type(each) for each in locker.sent] == [SetLock, AcquireDelegation, TakeLocks]
    locker.sent.clear()
    yield locker
    locker.mount.files.stop()


async def test_local_locks_exclude_each_other_without_commands(busy: Locker) -> None:
    await busy.lock(byte(0))
    with pytest.raises(BlockingIOError):
        await busy.lock(byte(0, owner=2, exclusive=False))
    assert (await busy.mount.locking.find_conflict(busy.ino, byte(0, owner=2))).owner == 1
    await busy.mount.locking.on_close(busy.ino, 1)
    await busy.lock(byte(0, owner=2))
    assert not busy.sent


@pytest.mark.parametrize("request_kind", ["lock", "test", "open"])
async def test_one_recall_returns_the_locks_and_the_writes(world: Any, request_kind: str) -> None:
    other = Locker(world, 2)
    other.handle = await other.mount.open()
    busy = Locker(world, 1)
    await busy.be_busy()
    await busy.lock(byte(0))
    await busy.mount.write(b"staged")
    assert busy.table.held and not stored(world).size
    if request_kind == "lock":
        await other.lock(byte(1))
    elif request_kind == "test":
        assert await other.mount.locking.find_conflict(world.node, byte(1)) is None
    else:
        await other.mount.open()
    assert busy.table is None and stored(world).size == 6
    with pytest.raises(BlockingIOError):
        await other.lock(byte(0))


async def test_locks_return_by_themselves_and_a_writer_keeps_the_delegation(
    world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_locks, "LOCAL_SECONDS", 0.1)
    writer = Locker(world, 1)
    await writer.lock(byte(0))
    await writer.wait_for_return()
    assert [type(each) for each in writer.sent[-2:]] == [TakeLocks, ReturnLocks] and stored(world).delegated_to == 1


@pytest.mark.parametrize("end", ["return", "close", "crash"])
async def test_reader_has_the_delegation_only_with_the_locks(world: Any, end: str) -> None:
    reader = Locker(world, 1)
    reader.handle = await reader.mount.open(os.O_RDONLY)
    await reader.be_busy()
    assert reader.table is not None and stored(world).delegated_to == 1
    if end == "close":
        await reader.mount.release(reader.handle)
    elif end == "crash":
        reader.mount.files.stop()
        reader = Locker(world, 1, 2)
    else:
        reader.table.end()
    await reader.wait_for_return()
    assert not stored(world).delegated_to


async def test_read_only_mount_asks_for_no_delegation(world: Any) -> None:
    reader = Locker(world, 1)
    reader.mount.files.is_read_only = True
    await reader.be_busy()
    assert {type(each) for each in reader.sent} == {SetLock}


async def test_locks_are_not_taken_without_the_delegation(world: Any) -> None:
    assert (await world.mount(1).files.metadata.execute(world.node, TakeLocks(world.node))).held is None


async def test_locks_are_not_taken_while_another_mount_has_one(world: Any) -> None:
    one = Locker(world, 1)
    other = Locker(world, 2)
    other.mount.files.is_read_only = True
    await other.lock(byte(0))
    await one.be_busy()
    with pytest.raises(BlockingIOError):
        await one.lock(byte(0))
    assert sum(isinstance(each, TakeLocks) for each in one.sent) == 1


@pytest.mark.parametrize("is_flock", [False, True])
async def test_locks_outlast_a_revoked_delegation(world: Any, busy: Locker, is_flock: bool) -> None:
    held = replace(byte(0), is_flock=is_flock)
    await busy.lock(held)
    del world.mounts[1]
    world.wait(int(LEASE_TTL) + 1)
    other = Locker(world, 2)
    handle = await other.mount.open()
    locking = other.mount.locking
    assert not stored(world).delegated_to
    with pytest.raises(BlockingIOError):
        await locking.acquire_nonblocking(world.node, handle, held)
    assert await locking.find_conflict(world.node, held) is not None
    blocking = asyncio.create_task(locking.acquire_blocking(world.node, handle, held))
    await asyncio.sleep(1)
    world.mounts[1] = busy.mount
    busy.table.end()
    await asyncio.sleep(1)
    await busy.mount.write(b"still locked", flags=os.O_DSYNC)
    assert not blocking.done()
    await busy.unlock(held)
    await asyncio.wait_for(blocking, 1)


@pytest.mark.parametrize("cause", ["too many locks", "full disk"])
async def test_locks_that_cannot_be_saved_go_to_the_metaserver(busy: Locker, cause: str) -> None:
    count = MAX_LOCAL_LOCKS if cause == "too many locks" else 2
    for number in range(count):
        await busy.lock(byte(2 * number))
    if cause == "full disk":
        with open("/dev/full", "wb") as full:
            os.dup2(full.fileno(), busy.table.descriptor)
    await busy.lock(byte(500))
    assert [type(each) for each in busy.sent] == [ReturnLocks, SetLock]
    assert len((await busy.mount.files.metadata.query(busy.ino, ListLocks(busy.ino))).locks) == count + 1


async def test_last_close_returns_the_delegation(world: Any, busy: Locker) -> None:
    await busy.lock(byte(0))
    await busy.mount.release(busy.handle)
    assert not list((world.folder / "mount1" / "locks").iterdir())
    assert not stored(world).delegated_to
    await Locker(world, 2).lock(byte(0))


async def test_next_data_process_keeps_the_local_locks(world: Any, busy: Locker) -> None:
    await busy.lock(byte(0))
    busy.mount.files.stop()
    successor = Locker(world, 1, 2, busy.handle)
    other = Locker(world, 2)
    with pytest.raises(BlockingIOError):
        await other.lock(byte(0))
    await successor.unlock(byte(0))
    await other.lock(byte(0))


@pytest.mark.parametrize("fault", ["node fails", "corrupt state", "missing state"])
async def test_lost_locks_free_the_file_and_fence_its_writes(world: Any, busy: Locker, fault: str) -> None:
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
    else:
        del world.mounts[1]
        world.wait(int(SESSION_TTL) + 1)
    await asyncio.wait_for(other.lock(byte(0)), 20)
    if holder is busy:
        busy.table.end()
    with pytest.raises(OSError) as raised:
        await holder.mount.write(b"late", flags=os.O_DSYNC)
    assert raised.value.errno == errno.EIO


async def test_lock_shows_a_write_that_another_mount_made_without_a_lock(world: Any, busy: Locker) -> None:
    dropped: list[int] = []
    await world.mount(2).write(b"new", flags=os.O_DSYNC)
    busy.mount.files.kernel.invalidate_pages = dropped.append
    await busy.lock(byte(0))
    assert dropped == [world.node] and await busy.mount.read() == b"new"


async def test_recall_keeps_the_pages_of_a_mount_that_had_only_shared_locks(world: Any) -> None:
    reader = Locker(world, 1)
    await reader.lock(byte(0, exclusive=False))
    await asyncio.sleep(0.01)
    dropped: list[int] = []
    reader.mount.files.kernel.invalidate_pages = dropped.append
    assert reader.table is not None
    await world.mount(2).read()
    assert reader.table is None and not dropped
