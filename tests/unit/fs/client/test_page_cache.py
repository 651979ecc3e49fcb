"""When the kernel keeps its pages of a file, when it must drop them, and who waits for that."""

from __future__ import annotations

import asyncio
import os
import threading
from typing import Any

import pytest

from curve_storage.fs.protocol.requests.attributes import SetAttributes
from curve_storage.fuse import abi
from curve_storage.fuse.request import Request
from curve_storage.units import MiB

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
    await reader.files.revalidate(reader.ino)
    assert reader.notified == ["drop", 6] and await reader.read() == b"longer"
    await reader.getattr()
    assert reader.notified == ["drop", 6]


async def test_change_of_attributes_keeps_the_pages(world: Any, reader: Reader) -> None:
    await world.mount(2).files.flush_and_execute(0, SetAttributes(reader.ino, 5, mode=0o600))
    await reader.files.revalidate(reader.ino)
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
        revalidation = asyncio.create_task(reader.files.revalidate(reader.ino))
        assert not (await asyncio.wait([revalidation], timeout=0.05))[0]
        with reader.files.using(reader.ino, is_change=True):
            assert (await asyncio.wait([revalidation], timeout=2))[0]
        assert not reader.files.pages.is_current(reader.ino)
    finally:
        reader.may_drop.set()
    await reader.getattr()
    assert reader.files.pages.is_current(reader.ino)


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
