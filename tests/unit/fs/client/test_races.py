"""What meets what in a mount: locks, releases, reads, other mounts, and the end of its data process."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from curve_storage.errors import NoSpace
from curve_storage.fs.protocol import requests as r
from curve_storage.fs.protocol.model import BLOCK, INLINE, LARGEST, Lock
from curve_storage.fs.protocol.requests import SESSION_TTL
from curve_storage.fuse import abi
from curve_storage.fuse.request import Request


async def killed(_: r.Command) -> None:
    raise asyncio.CancelledError


async def lose_the_lock(world: Any, loser: Any, handle: int) -> Any:
    """The mount that has taken it, and written."""
    await loser.lock(handle)
    await loser.write(b"loser!")
    world.wait(int(SESSION_TTL) + 1)
    winner = world.mount(2)
    await winner.lock(await winner.open())
    await winner.write(b"winner", flags=os.O_DSYNC)
    return winner


async def test_what_was_written_under_a_lost_lock_is_not_stored_at_the_release(world: Any) -> None:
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


async def test_a_lost_lock_is_forgotten_when_two_handles_go_at_once(world: Any) -> None:
    loser = world.mount(1)
    handles = [await loser.open(), await loser.open()]
    await lose_the_lock(world, loser, handles[0])
    await asyncio.gather(*map(loser.release, handles))
    await loser.open()
    await loser.write(b"afresh", flags=os.O_DSYNC)


async def test_a_release_that_is_held_up_takes_no_later_lock_away(world: Any) -> None:
    one, other = world.mount(1), world.mount(2)
    old = await one.open()
    await one.lock(old, exclusive=False)

    async def to_a_former_leader(command: r.Command) -> None:
        await asyncio.sleep(0.05 if isinstance(command, r.CloseLocks) else 0)

    one.calls.before = to_a_former_leader
    releasing = asyncio.create_task(one.release(old))
    await asyncio.sleep(0.01)
    await one.lock(await one.open(), exclusive=False)
    await releasing
    with pytest.raises(BlockingIOError):
        await other.lock(await other.open())


async def test_locks_that_wait_for_a_read_leave_it_the_threads_of_the_store(world: Any) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
    writer, reader = world.mount(1), world.mount(2)
    handles = [await reader.open() for _ in range(2)]
    await writer.write(b"x" * 2 * INLINE, flags=os.O_DSYNC)
    answered = threading.Event()
    reader.files.kernel.invalidate_pages = lambda _: answered.wait()  # as the kernel does for a page that is being read
    locks = asyncio.gather(*(reader.lock(handle, exclusive=False) for handle in handles))
    await asyncio.sleep(0.01)
    try:
        assert await asyncio.wait_for(reader.read(), 5) == b"x" * 2 * INLINE
    finally:
        answered.set()
        await locks


async def test_who_reads_what_it_opened_for_appending_sees_the_appends_of_others(world: Any) -> None:
    one, other = world.mount(1), world.mount(2)
    await one.open(os.O_RDWR | os.O_APPEND)
    await one.write(b"one", flags=os.O_APPEND)
    assert await one.read(os.O_APPEND) == b"one"
    await other.write(b"two", flags=os.O_APPEND)
    assert await one.read(os.O_APPEND) == b"onetwo"


@pytest.mark.parametrize("size", [3, 2 * INLINE])
async def test_a_successor_does_not_store_again_what_was_committed(world: Any, size: int) -> None:
    first, other = world.mount(1), world.mount(2)
    await first.open()
    await first.write(b"a" * size)
    first.calls.after = killed
    with pytest.raises(asyncio.CancelledError):
        await first.flush()
    assert await other.read() == b"a" * size
    await other.write(b"b" * size, flags=os.O_DSYNC)
    successor = world.mount(1, generation=2)
    await successor.flush()
    assert await other.read(os.O_DIRECT) == await successor.read() == b"b" * size


async def test_a_flush_that_the_store_has_no_room_for_leaves_no_objects(world: Any) -> None:
    mount = world.mount(1)
    store = mount.files.objects.store
    put, stored = store.put, asyncio.Semaphore(0)

    async def room_for_two(name: str, data: bytes) -> None:
        if len(data) == 7:
            await stored.acquire()
            await stored.acquire()
            raise NoSpace("the store is full")
        await put(name, data)
        stored.release()

    store.put = room_for_two
    await mount.open()
    await mount.write(b"x", INLINE)
    await mount.write(bytes(BLOCK + 7), BLOCK)
    with pytest.raises(NoSpace):
        await mount.flush()
    assert list(world.store.glob("*/*")) == []


@pytest.mark.parametrize("answer_seen", [False, True])
@pytest.mark.parametrize("size", [3, 2 * INLINE])
async def test_a_synced_write_that_the_kernel_repeats_is_done_once(world: Any, size: int, answer_seen: bool) -> None:
    def write(mount: Any) -> asyncio.Task[None]:
        return asyncio.create_task(mount.files.write(1000, world.node, 0, memoryview(b"a" * size), os.O_DSYNC))

    first, other = world.mount(1), world.mount(2)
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


@pytest.mark.parametrize("slow", [r.SetLock, r.CloseLocks])
async def test_a_lock_that_is_taken_while_another_thread_closes_can_be_given_up(world: Any, slow: type) -> None:
    one, other = world.mount(1), world.mount(2)
    handle, lock = await one.open(), Lock(0, 7, 0, 9, True, False)
    await one.locking.take(world.node, handle, lock)

    async def held_up(command: r.Command) -> None:
        await asyncio.sleep(0.02 if isinstance(command, slow) else 0)

    setattr(one.calls, "before" if slow is r.SetLock else "after", held_up)
    await asyncio.gather(one.locking.closed(world.node, lock.owner), one.locking.take(world.node, handle, lock))
    await one.locking.give_up(world.node, lock)
    await other.locking.take(world.node, await other.open(), lock)


@pytest.mark.parametrize("kind", [fcntl.F_UNLCK, fcntl.F_WRLCK], ids=["unlock", "conversion"])
async def test_a_signal_breaks_off_the_wait_for_a_lock_but_not_the_end_of_one(world: Any, kind: int) -> None:
    """flock(2) without LOCK_NB comes as a request that may be interrupted, also to unlock."""
    one, other = world.mount(1), world.mount(2)
    handle, others = await one.open(), await other.open()
    await one.lock(handle, exclusive=False)
    await other.lock(others, exclusive=False)
    await one.write(b"x" * 2 * INLINE)

    async def signal(command: r.Command) -> None:
        if isinstance(command, r.Write):
            call.cancel()
        await asyncio.sleep(0)

    one.calls.before = signal
    body = memoryview(abi.LK_IN.pack(handle, handle, 0, LARGEST, kind, 0, abi.LK_FLOCK, 0))
    call = asyncio.create_task(one.requests._setlkw(Request(0, False, 0, 0, 0), world.node, body))
    await asyncio.wait([call])
    assert call.cancelled() == (kind == fcntl.F_WRLCK)
    await other.lock(others)
    assert await other.read() == b"x" * 2 * INLINE
