"""Test races in a mount between locks, releases, reads, other mounts and crashes of the data process."""

import asyncio
import errno
import fcntl
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from curve_storage.errors import NoSpace
from curve_storage.fs.protocol.model import INLINE_LIMIT, MAX_INT64, OBJECT_SIZE, FileLock
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from curve_storage.fs.protocol.requests.locks import CloseLocks, SetLock
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.fuse import abi


async def killed(_: Command) -> None:
    raise asyncio.CancelledError


async def until(condition: Callable[[], Any]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.001)


async def lose_the_lock(world: Any, loser: Any, handle: int) -> Any:
    """Let the loser's lock expire, and return a second mount that has taken it and written."""
    await loser.lock(handle)
    await loser.write(b"loser!")
    # The loser is out of contact, so no recall reaches it.
    del world.mounts[loser.files.metadata.session]
    world.wait(int(SESSION_TTL) + 1)
    winner = world.mount(2)
    await winner.lock(await winner.open())
    await winner.write(b"winner", flags=os.O_DSYNC)
    return winner


async def test_writes_under_lost_lock_are_not_stored_on_release(world: Any) -> None:
    loser = world.mount(1)
    handle = await loser.open()
    winner = await lose_the_lock(world, loser, handle)
    with pytest.raises(OSError) as raised:
        await loser.flush()
    assert raised.value.errno == errno.EIO
    await loser.release(handle)
    assert await winner.read(os.O_DIRECT) == b"winner"
    await loser.open()
    await loser.write(b"afresh", flags=os.O_DSYNC)


async def test_lost_lock_state_is_cleared_when_two_handles_close_concurrently(world: Any) -> None:
    loser = world.mount(1)
    handles = [await loser.open(), await loser.open()]
    await lose_the_lock(world, loser, handles[0])
    await asyncio.gather(*map(loser.release, handles))
    await loser.open()
    await loser.write(b"afresh", flags=os.O_DSYNC)


async def test_delayed_release_does_not_drop_later_lock(world: Any) -> None:
    one = world.mount(1)
    other = world.mount(2)
    old = await one.open()
    await one.lock(old, exclusive=False)

    sent: list[Command] = []

    async def to_a_former_leader(command: Command) -> None:
        sent.append(command)
        await asyncio.sleep(0.05 if isinstance(command, CloseLocks) else 0)

    one.calls.before = to_a_former_leader
    releasing = asyncio.create_task(one.release(old))
    await until(lambda: any(isinstance(each, CloseLocks) for each in sent))
    await one.lock(await one.open(), exclusive=False)
    await releasing
    with pytest.raises(BlockingIOError):
        await other.lock(await other.open())


async def test_locks_waiting_for_read_do_not_exhaust_object_store_threads(world: Any) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
    writer = world.mount(1)
    reader = world.mount(2)
    handles = [await reader.open() for _ in range(2)]
    await writer.write(b"x" * 2 * INLINE_LIMIT, flags=os.O_DSYNC)
    answered = threading.Event()
    blocked = threading.Event()
    # The kernel blocks like this while a page is being read.
    reader.files.kernel.invalidate_pages = lambda _: (blocked.set(), answered.wait())
    locks = asyncio.gather(*(reader.lock(handle, exclusive=False) for handle in handles))
    try:
        await until(blocked.is_set)
        assert await asyncio.wait_for(reader.read(), 5) == b"x" * 2 * INLINE_LIMIT
    finally:
        answered.set()
        await locks


async def test_read_on_append_handle_sees_appends_of_other_mounts(world: Any) -> None:
    one = world.mount(1)
    other = world.mount(2)
    await one.open(os.O_RDWR | os.O_APPEND)
    await one.write(b"one", flags=os.O_APPEND)
    assert await one.read(os.O_APPEND) == b"one"
    await other.write(b"two", flags=os.O_APPEND)
    assert await one.read(os.O_APPEND) == b"onetwo"


@pytest.mark.parametrize("size", [3, 2 * INLINE_LIMIT])
async def test_restarted_data_process_does_not_repeat_committed_write(world: Any, size: int) -> None:
    first = world.mount(1)
    other = world.mount(2)
    await first.open()
    await first.write(b"a" * size)
    first.calls.after = killed
    with pytest.raises(asyncio.CancelledError):
        await first.flush()
    del world.mounts[1]
    world.wait(int(LEASE_TTL) + 1)
    assert await other.read() == b"a" * size
    await other.write(b"b" * size, flags=os.O_DSYNC)
    successor = world.mount(1, generation=2)
    await successor.flush()
    assert await other.read(os.O_DIRECT) == await successor.read() == b"b" * size


async def test_flush_failing_on_full_store_leaves_no_objects(world: Any) -> None:
    mount = world.mount(1)
    store = mount.files.objects.stores.client(0)
    put = store.put
    stored = []
    both_stored = asyncio.Event()

    async def room_for_two(name: str, data: bytes) -> None:
        if len(data) == 7:
            await both_stored.wait()
            raise NoSpace("the store is full")
        await put(name, data)
        stored.append(name)
        if len(stored) == 2:
            both_stored.set()

    store.put = room_for_two
    await mount.open()
    await mount.write(b"x" * 2 * INLINE_LIMIT)
    await mount.write(bytes(OBJECT_SIZE + 7), OBJECT_SIZE)
    with pytest.raises(NoSpace):
        await mount.flush()
    assert list(world.store.glob("*/*")) == []


@pytest.mark.parametrize("answer_seen", [False, True])
@pytest.mark.parametrize("size", [3, 2 * INLINE_LIMIT])
async def test_synchronous_write_resent_by_kernel_is_applied_once(world: Any, size: int, answer_seen: bool) -> None:
    def write(mount: Any) -> asyncio.Task[None]:
        return asyncio.create_task(mount.files.write(1000, world.node, 0, memoryview(b"a" * size), os.O_DSYNC))

    first = world.mount(1)
    other = world.mount(2)
    await first.open()
    if not answer_seen:
        first.calls.after = killed
    await asyncio.wait([write(first)])
    assert await other.read() == b"a" * size
    await other.write(b"b" * size, flags=os.O_DSYNC)
    successor = world.mount(1, generation=2)
    await write(successor)
    await successor.flush()
    assert await other.read(os.O_DIRECT) == await successor.read(os.O_DIRECT) == b"b" * size


@pytest.mark.parametrize("slow", [SetLock, CloseLocks])
async def test_lock_taken_during_concurrent_close_can_be_released(world: Any, slow: type) -> None:
    one = world.mount(1)
    other = world.mount(2)
    handle = await one.open()
    lock = FileLock(0, 7, 0, 9, True, False)
    await one.locking.acquire(world.node, handle, lock)

    async def held_up(command: Command) -> None:
        await asyncio.sleep(0.02 if isinstance(command, slow) else 0)

    setattr(one.calls, "before" if slow is SetLock else "after", held_up)
    await asyncio.gather(one.locking.on_close(world.node, lock.owner), one.locking.acquire(world.node, handle, lock))
    await one.locking.unlock(world.node, lock)
    await other.locking.acquire(world.node, await other.open(), lock)


@pytest.mark.parametrize("kind", [fcntl.F_UNLCK, fcntl.F_WRLCK], ids=["unlock", "conversion"])
async def test_signal_interrupts_lock_wait_but_not_unlock(world: Any, kind: int) -> None:
    """Without LOCK_NB, flock(2) arrives as an interruptible request even when it unlocks."""
    one = world.mount(1)
    other = world.mount(2)
    handle = await one.open()
    others = await other.open()
    await one.lock(handle, exclusive=False)
    await other.lock(others, exclusive=False)
    await one.write(b"x" * 2 * INLINE_LIMIT)

    async def signal(command: Command) -> None:
        if isinstance(command, Write):
            call.cancel()
        await asyncio.sleep(0)

    one.calls.before = signal
    body = memoryview(abi.LK_IN.pack(handle, handle, 0, MAX_INT64, kind, 0, abi.LK_FLOCK, 0))
    call = asyncio.create_task(one.requests.locks.setlk(world.node, body, wait=True))
    await asyncio.wait([call])
    assert call.cancelled() == (kind == fcntl.F_WRLCK)
    await other.lock(others)
    assert await other.read() == b"x" * 2 * INLINE_LIMIT
