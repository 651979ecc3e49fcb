"""When the kernel keeps its pages of a file, when it must drop them, and who waits for that."""

import asyncio
import os
import stat
import threading
from typing import Any

import pytest

from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.attributes import SetAttributes
from curve_storage.fs.protocol.requests.invalidations import ChangedRange
from curve_storage.fuse import abi, threads
from curve_storage.fuse.request import Request
from curve_storage.units import MiB
from tests.unit.fs.client.test_races import until

THREAD = 100


class Reader:
    """A mount that has the file open and has read it. `notified` lists what its kernel has been told since."""

    def __init__(self, world: Any) -> None:
        self.mount = world.mount(1)
        self.files = self.mount.files
        self.ino = world.node
        self.notified: list[object] = []
        self.may_drop = threading.Event()
        self.may_drop.set()
        self.files.kernel.invalidate_pages = lambda _: (self.may_drop.wait(), self.notified.append("drop"))
        self.files.kernel.extend_size = lambda _, size: self.notified.append(size)
        self.files.kernel.invalidate_range = lambda _, start, end: self.notified.append((start, end))
        self._world = world

    async def open(self, flags: int = os.O_RDONLY) -> bool:
        self.handle, keeps_pages = await self.files.open(next(self._world.numbers), self.ino, flags)
        return keeps_pages

    async def read(self) -> bytes:
        return bytes(await self.mount.requests.read(Request(0, False, 0, 0, THREAD), self.ino, self.handle, 0, 99))

    async def getattr(self) -> None:
        await self.mount.requests._getattr(Request(0, False, 0, 0, THREAD), self.ino, memoryview(b""))

    async def change_elsewhere(self, data: bytes) -> None:
        await self._world.mount(next(self._world.numbers) + 1).write(data, flags=os.O_DSYNC)


@pytest.fixture
async def reader(world: Any) -> Reader:
    made = Reader(world)
    await made.change_elsewhere(b"old")
    await made.open()
    await made.read()
    return made


async def test_further_opens_keep_the_pages_until_the_file_changes(reader: Reader) -> None:
    assert await reader.open() and await reader.open()
    await reader.change_elsewhere(b"new")
    assert not await reader.open()


async def test_open_does_not_keep_pages_that_an_unfinished_open_has_yet_to_drop(world: Any) -> None:
    reader = Reader(world)
    assert [await reader.open(), await reader.open()] == [False, False]
    await reader.read()
    assert await reader.open()


async def test_pages_from_an_earlier_open_are_not_kept_after_an_append(reader: Reader) -> None:
    await reader.mount.release(reader.handle)
    assert await reader.open(os.O_WRONLY | os.O_DIRECT)
    request = Request(1000, False, 0, 0, THREAD)
    await asyncio.create_task(reader.mount.requests.write(request, reader.ino, reader.handle, 0, memoryview(b"new")))
    assert not await reader.open()


async def test_invalidation_drops_the_pages_and_raises_the_size(reader: Reader) -> None:
    await reader.change_elsewhere(b"longer")
    await reader.files.revalidate(reader.ino, [])
    assert reader.notified == ["drop", 6] and await reader.read() == b"longer"
    await reader.getattr()
    assert reader.notified == ["drop", 6]


async def test_append_raises_the_size_beyond_what_another_mount_has_appended(reader: Reader) -> None:
    await reader.open(os.O_WRONLY | os.O_APPEND)
    await reader.change_elsewhere(b"longer")
    request = Request(1000, False, 0, 0, THREAD)
    request.flags = os.O_APPEND
    await asyncio.create_task(reader.mount.requests.write(request, reader.ino, reader.handle, 3, memoryview(b"!")))
    assert reader.notified == ["drop", 7]


async def test_size_is_raised_only_after_the_kernel_has_processed_a_reply_to_setattr(
    reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    runnable = {THREAD: 1.0}
    monkeypatch.setattr(threads, "cpu_time_if_runnable", runnable.get)
    body = memoryview(bytes(abi.SETATTR_IN.size))
    await reader.mount.requests._setattr(Request(0, False, 0, 0, THREAD), reader.ino, body)
    await reader.change_elsewhere(b"longer")
    revalidation = asyncio.create_task(reader.files.revalidate(reader.ino, []))
    done, _ = await asyncio.wait([revalidation], timeout=0.05)
    runnable.clear()
    await revalidation
    assert not done and reader.notified == ["drop", 6]


async def test_read_beyond_a_new_end_is_answered_after_the_read_that_finds_the_end(world: Any, reader: Reader) -> None:
    await reader.change_elsewhere(b"x" * 9000)
    await reader.getattr()
    reader.notified.clear()
    await world.mount(99).files.flush_and_execute(0, SetAttributes(reader.ino, 5, size=5000))
    await reader.files.revalidate(reader.ino, [])
    assert reader.notified == ["drop", 5000, (4999, 5000)]
    answered = []

    async def read(offset: int) -> None:
        data = await reader.mount.requests.read(
            Request(0, False, 0, 0, THREAD), reader.ino, reader.handle, offset, 8192
        )
        answered.append(len(data))

    await asyncio.gather(read(0), read(8192))
    assert answered == [5000, 0]


async def test_change_of_attributes_keeps_the_pages(world: Any, reader: Reader) -> None:
    await world.mount(2).files.flush_and_execute(0, SetAttributes(reader.ino, 5, mode=0o600))
    await reader.files.revalidate(reader.ino, [])
    assert not reader.notified


async def test_every_reader_waits_until_the_pages_have_been_dropped(reader: Reader) -> None:
    await reader.change_elsewhere(b"new")
    reader.may_drop.clear()
    readers = [asyncio.create_task(reader.getattr()) for _ in range(3)]
    done, _ = await asyncio.wait(readers, timeout=0.05)
    reader.may_drop.set()
    await asyncio.gather(*readers)
    assert not done and reader.notified == ["drop", 3]


async def test_invalidation_does_not_wait_for_a_page_that_a_write_has_locked(reader: Reader) -> None:
    """The write may be waiting for the very mount whose change waits for this invalidation."""
    await reader.change_elsewhere(b"new")
    reader.may_drop.clear()
    try:
        revalidation = asyncio.create_task(reader.files.revalidate(reader.ino, []))
        assert not (await asyncio.wait([revalidation], timeout=0.05))[0]
        with reader.files.using(reader.ino, is_change=True):
            assert (await asyncio.wait([revalidation], timeout=2))[0]
        assert not reader.files.pages.is_current(reader.ino)
    finally:
        reader.may_drop.set()
    await reader.getattr()
    assert reader.files.pages.is_current(reader.ino)


@pytest.mark.parametrize(("offset", "notified"), [(MiB, [(0, 6), 6]), (100, [])])
async def test_invalidation_during_a_write_drops_the_changed_pages_unless_the_write_has_them(
    reader: Reader, offset: int, notified: list[object]
) -> None:
    await reader.change_elsewhere(b"longer")
    reader.may_drop.clear()
    writing = reader.files.pages.writing(reader.ino, offset, memoryview(b"x"), is_cached=True)
    try:
        with writing, reader.files.using(reader.ino, is_change=True):
            await asyncio.wait_for(reader.files.revalidate(reader.ino, [ChangedRange(reader.ino, 0, 6)]), 2)
        assert reader.notified == notified
    finally:
        reader.may_drop.set()


async def test_invalidation_drops_the_pages_while_another_mount_keeps_the_delegation(
    world: Any, reader: Reader
) -> None:
    """That mount's commits wait for the invalidation, and so must not be awaited by it or by a read."""
    writer = world.mount(2)
    await writer.open()
    await writer.write(b"new")
    await writer.flush()
    writer.files.on_recalled = lambda _: None
    try:
        await asyncio.wait_for(reader.files.revalidate(reader.ino, []), 2)
        assert reader.notified == ["drop", 3] and await asyncio.wait_for(reader.read(), 2) == b"new"
        await writer.write(b"NEWER")
        del writer.files.on_recalled
        await until(lambda: reader.notified == ["drop", 3, "drop", 5])
    finally:
        reader.files.stop()


async def test_read_has_the_data_of_a_write_whose_pages_were_dropped_before_its_commit(reader: Reader) -> None:
    await reader.open(os.O_RDWR)
    is_sent = asyncio.Event()
    may_commit = asyncio.Event()

    async def delay(_: object) -> None:
        is_sent.set()
        await may_commit.wait()

    reader.mount.calls.before = delay
    request = Request(1000, False, 0, 0, THREAD)
    write = asyncio.create_task(reader.mount.requests.write(request, reader.ino, reader.handle, 2, memoryview(b"ive")))
    await is_sent.wait()
    found = await reader.read()
    may_commit.set()
    await write
    assert found == b"olive"


async def test_open_raises_a_size_that_has_grown_since_the_lookup(world: Any) -> None:
    reader = Reader(world)
    await reader.change_elsewhere(b"longer")
    await reader.files.open(1000, reader.ino, os.O_RDONLY, 6, 6)
    assert not reader.notified
    await reader.files.open(1001, reader.ino, os.O_RDONLY, 3, 3)
    assert reader.notified == [6]


async def test_create_returns_a_change_that_was_invalidated_before_its_reply(world: Any) -> None:
    reader = Reader(world)
    requests = reader.mount.requests

    async def change(_: object) -> None:
        await reader.change_elsewhere(b"new")
        await requests._cache.invalidate([reader.ino], [], {reader.ino})

    reader.mount.calls.after = change
    body = abi.CREATE_IN.pack(os.O_CREAT, stat.S_IFREG, 0, 0) + b"file\0"
    await asyncio.create_task(requests._create(Request(1000, False, 0, 0, THREAD), ROOT_INO, memoryview(body)))
    assert await reader.mount.read() == b"new"


async def test_files_whose_pages_are_locked_do_not_delay_the_others(reader: Reader) -> None:
    reader.files.kernel.invalidate_pages = lambda ino: ino == reader.ino or reader.may_drop.wait()
    reader.may_drop.clear()
    blocked = [asyncio.create_task(reader.files.pages.write_back(1000 + number)) for number in range(40)]
    try:
        await asyncio.wait_for(asyncio.create_task(reader.files.pages.write_back(reader.ino)), 5)
    finally:
        reader.may_drop.set()
    await asyncio.gather(*blocked)


async def test_attributes_of_an_open_file_are_cached_again_after_an_invalidation(reader: Reader) -> None:
    requests = reader.mount.requests
    await reader.getattr()
    await requests._cache.invalidate([reader.ino], [], {reader.ino})
    reply = await requests._getattr(Request(0, False, 0, 0, THREAD), reader.ino, memoryview(b""))
    assert any(abi.ATTR_OUT_HEAD.unpack_from(reply))


async def test_reply_to_setattr_is_not_cached_while_the_pages_are_outdated(reader: Reader) -> None:
    requests = reader.mount.requests
    requests._cache._now = lambda: 1.0

    async def timeout_of_setattr() -> int:
        request = Request(0, False, 0, 0, THREAD)
        reply = await requests._setattr(request, reader.ino, memoryview(bytes(abi.SETATTR_IN.size)))
        return abi.ATTR_OUT_HEAD.unpack_from(reply)[0]

    assert await timeout_of_setattr() == 1
    await reader.change_elsewhere(b"new")
    assert await timeout_of_setattr() == 0


@pytest.mark.parametrize("end", ["stat", "recall", "many reads"])
async def test_own_write_keeps_the_pages_until(world: Any, end: str) -> None:
    reader = Reader(world)
    requests = reader.mount.requests
    requests._cache._now = lambda: 1.0
    await reader.open(os.O_RDWR)
    write = requests.write(Request(1000, False, 0, 0, THREAD), reader.ino, reader.handle, MiB, memoryview(b"x"))
    await asyncio.create_task(write)
    reader.files.kernel.invalidate_attributes = reader.notified.append

    async def is_check_spared() -> bool:
        reader.notified.clear()
        await requests._getattr(Request(0, False, 0, 0, THREAD), reader.ino, memoryview(b"\1" + bytes(15)))
        return reader.notified == [reader.ino]

    assert await is_check_spared() and await is_check_spared()
    if end == "stat":
        await reader.getattr()
    elif end == "recall":
        await world.mount(2).read()
    else:
        for _ in range(6):
            assert await is_check_spared()
    assert not await is_check_spared()
