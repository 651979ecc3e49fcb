"""Test that closing a small file under a lease journals its data instead of waiting for the object store."""

import asyncio
import os
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.clock import SystemClock
from curve_storage.errors import NoSpace
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.data.sequences import ReadSequence
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.stores import StoreSet
from curve_storage.fs.client.write_behind import small_files
from curve_storage.fs.client.write_behind.small_files import SmallFileUploader
from curve_storage.fs.protocol.model import INLINE_LIMIT, MAX_JOURNALED_DATA, Slice
from curve_storage.fs.protocol.requests.attributes import SetAttributes
from curve_storage.fs.protocol.requests.base import encode
from curve_storage.fs.protocol.requests.slices import GetSlices, Write
from curve_storage.objectstore.directory import DirectoryStore
from curve_storage.proto import filesystems_pb2
from curve_storage.units import KiB, MiB
from tests.support.lease_client import Client, Mount, recover


class Store(DirectoryStore):
    """A directory store whose puts block while `open` is clear and fail while `full` is true."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.open = asyncio.Event()
        self.open.set()
        self.full = False
        self.gets: list[str] = []

    async def get(self, name: str, offset: int, length: int) -> bytes:
        self.gets.append(name)
        return await super().get(name, offset, length)

    async def put(self, name: str, data: bytes | memoryview) -> None:
        await self.open.wait()
        if self.full:
            raise NoSpace("the store is full")
        await super().put(name, data)


class Process:
    def __init__(self, client: Client, world: Any, store: Store, generation: int = 1) -> None:
        clock = SystemClock()
        self.client = client
        self._numbers = world.numbers
        self.folder = world.folder / f"mount{client.behind.session}"
        stores = StoreSet(filesystems_pb2.Filesystem(), lambda _: store)
        objects = SliceStore(stores, client.behind, StallMonitor(clock, "test"), generation)
        self.cargo = SmallFileUploader(objects, clock)
        self.files = Filesystem(client.behind, objects, self.folder, clock)
        self.files.kernel = SimpleNamespace(invalidate_attributes=lambda _: None)

    async def begin(self) -> int:
        """Return a leased directory, after one successful upload to the store."""
        await recover(self.client.behind, self.folder, self.cargo)
        work = await self.client.busy_in(b"a")
        await self.put(work, b"first", content(0, 20 * KiB))
        await self.files.sync(work)
        return work

    async def put(self, directory: int, name: bytes, data: bytes) -> int:
        node = await self.client.make(directory, name)
        handle, _ = await self.files.open(next(self._numbers), node, os.O_WRONLY)
        await self.files.write(next(self._numbers), node, 0, memoryview(data), 0)
        await self.files.close(node, handle)
        await self.files.release(node, handle)
        return node

    async def get(self, node: int) -> bytes:
        return bytes(await self.files.read(node, 0, MiB, 0))

    async def records(self, node: int) -> list[Slice]:
        return [record for _, record in (await self.client.behind.query(node, GetSlices(node, 0))).slices]


def content(seed: int, size: int) -> bytes:
    return random.Random(seed).randbytes(size)


async def waits(work: asyncio.Task[Any]) -> bool:
    return not (await asyncio.wait([work], timeout=0.1))[0]


@pytest.fixture
def store(world: Any) -> Store:
    return Store(world.store)


@pytest.fixture
async def one(mount: Mount, world: Any, store: Store) -> Process:
    return Process(await mount(1), world, store)


@pytest.fixture
async def other(mount: Mount, world: Any) -> Process:
    return Process(await mount(2), world, Store(world.store))


async def test_prefetched_files_are_downloaded_once_and_within_the_memory_limit(
    one: Process, other: Process, store: Store
) -> None:
    work = await other.begin()
    nodes = [await other.put(work, b"%d" % number, content(number, 20 * KiB)) for number in range(140)]
    await other.files.sync(work)
    files = [await one.client.behind.query(node, GetSlices(node, 0)) for node in nodes]
    one.files.prefetch(files)
    await asyncio.wait([each.task for each in one.files.objects.downloads._downloads])
    assert len(store.gets) == 128
    for number, node in enumerate(nodes):
        assert await one.get(node) == content(number, 20 * KiB)
    assert len(store.gets) == len(nodes) and not one.files.objects.downloads._downloads


async def test_unread_prefetched_files_give_way_to_a_sequential_reader(one: Process, other: Process) -> None:
    work = await other.begin()
    objects = one.files.objects
    nodes = [await other.put(work, b"%d" % number, content(number, 20 * KiB)) for number in range(128)]
    await other.files.sync(work)
    one.files.prefetch([await one.client.behind.query(node, GetSlices(node, 0)) for node in nodes])
    await asyncio.wait([each.task for each in objects.downloads._downloads])
    large = await objects.write(1000, 0, 12 * MiB, lambda _, size: bytes(size))
    objects.downloads.read_ahead(1000, large, 0, 12 * MiB, ReadSequence(0, 0), 12 * MiB)
    assert sum(each.sequence is not None for each in objects.downloads._downloads) == 3
    objects.stop()


async def test_prefetch_skips_the_large_object_of_a_truncated_file(one: Process, other: Process) -> None:
    node = await other.put(await other.begin(), b"large", content(1, MiB))
    await other.files.flush_and_execute(0, SetAttributes(node, 1, size=100))
    await other.files.sync(node)
    one.files.prefetch([await one.client.behind.query(node, GetSlices(node, 0))])
    assert not one.files.objects.downloads._downloads


async def test_read_survives_the_cancellation_of_the_read_ahead_that_it_awaits(one: Process) -> None:
    objects = one.files.objects
    stored = await objects.write(1000, 0, MiB, lambda _, size: b"x" * size)
    objects.downloads.read_ahead(1000, stored, 0, MiB, ReadSequence(0, 0), MiB)
    reading = asyncio.create_task(objects.read(1000, stored, 0, 3))
    await asyncio.sleep(0)
    objects.downloads.cancel(1000)
    assert await reading == b"xxx"


@pytest.mark.virtual_time
async def test_close_does_not_wait_for_upload_but_fsync_and_other_mounts_do(
    one: Process, other: Process, store: Store
) -> None:
    work = await one.begin()
    data = content(1, 100 * KiB)
    store.open.clear()
    node = await asyncio.wait_for(one.put(work, b"file", data), 10)
    assert await one.get(node) == data
    syncing = asyncio.create_task(one.files.sync(node))
    listing = asyncio.create_task(other.client.names(work))
    assert await waits(syncing)
    assert await waits(listing)
    store.open.set()
    await syncing
    assert b"file" in await listing
    assert await other.get(node) == data
    (record,) = await other.records(node)
    assert record.objects is not None
    assert not record.data


async def test_close_of_large_file_waits_for_upload(one: Process, store: Store) -> None:
    work = await one.begin()
    store.open.clear()
    closing = asyncio.create_task(one.put(work, b"file", bytes(MAX_JOURNALED_DATA + 1)))
    assert await waits(closing)
    store.open.set()
    await closing


@pytest.mark.virtual_time
async def test_number_of_pending_small_file_uploads_is_bounded(one: Process, store: Store) -> None:
    work = await one.begin()
    closed = []
    store.open.clear()

    async def write() -> None:
        for number in range(100):
            closed.append(await one.put(work, b"%d" % number, bytes(INLINE_LIMIT + 1)))

    writing = asyncio.create_task(write())
    while len(closed) < 64:
        assert await waits(writing)
    assert await waits(writing)
    assert len(closed) == 64
    store.open.set()
    await writing


@pytest.mark.virtual_time
@pytest.mark.parametrize("how", ["full", "away"])
async def test_failed_small_file_upload_falls_back_to_inline_data(
    one: Process, other: Process, store: Store, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    work = await one.begin()
    size = MAX_JOURNALED_DATA - KiB
    monkeypatch.setattr(small_files, "UPLOAD_TIMEOUT", 1.5 if how == "away" else 60)
    store.open.clear()
    nodes = [await one.put(work, b"%d" % number, content(number, size)) for number in range(6)]
    if how == "full":
        store.full = True
        store.open.set()
    await one.files.sync(work)
    assert all(len(encode(command)) < MiB for _, command in one.client.link.commands)
    store.full = True
    store.open.set()
    with pytest.raises(NoSpace):
        await one.put(work, b"told", bytes(INLINE_LIMIT + 1))
    assert [await other.get(node) for node in nodes] == [content(number, size) for number in range(6)]


async def test_restarted_data_process_uploads_journaled_small_files(
    one: Process, other: Process, store: Store, mount: Mount, world: Any
) -> None:
    work = await one.begin()
    store.open.clear()
    nodes = [await one.put(work, b"%d" % number, content(number, 200 * KiB)) for number in range(6)]
    one.files.stop()
    successor = Process(await mount(1, 2, recovered=False), world, Store(world.store), 2)
    await recover(successor.client.behind, successor.folder, successor.cargo)
    for number, node in enumerate(nodes):
        assert await other.get(node) == content(number, 200 * KiB)
        assert all(record.objects for record in await other.records(node))


async def test_upload_timeout_starts_cooldown_that_skips_further_uploads(
    one: Process, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = Write(2, [Slice(0, INLINE_LIMIT + 1, data=bytes(INLINE_LIMIT + 1))], 1)
    store.open.clear()
    for timeout in (0.01, 60):
        monkeypatch.setattr(small_files, "UPLOAD_TIMEOUT", timeout)
        assert await asyncio.wait_for(one.cargo.upload(command), 10) == command
