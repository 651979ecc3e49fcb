"""Test the node's disk cache, readahead and background uploads."""

import asyncio
import errno
import mmap
import os
import random
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from curve_storage.errors import NoSpace, Unavailable
from curve_storage.fs.client import admission, open_file
from curve_storage.fs.client.cache import cache_directory, cached_file, disk_cache
from curve_storage.fs.client.cache.cache_directory import CacheLimits
from curve_storage.fs.client.cache.cached_file import CacheOwner
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.data import object_io
from curve_storage.fs.client.data.sequences import ReadSequence
from curve_storage.fs.protocol import warmup
from curve_storage.fs.protocol.model import OBJECT_SIZE, PIECE_SIZE, Inode
from curve_storage.fs.protocol.requests.attributes import GetInode, SetAttributes
from curve_storage.fs.protocol.requests.base import RequestHeader
from curve_storage.fs.protocol.requests.quotas import SetQuota
from curve_storage.fs.protocol.requests.slices import Allocate, Write
from curve_storage.playground.processes import holds_open
from curve_storage.units import KiB, MiB

DATA = random.Random(1).randbytes(5 * PIECE_SIZE + 77)


@pytest.fixture(autouse=True)
def _cached(world: Any) -> None:
    world.cache_size = 64 * MiB


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.001)


def gets_of(mount: Any) -> list[tuple[str, int]]:
    """Return a list that records the name and length of every later object read."""
    store = mount.files.objects.stores.client(0)
    seen = []
    get = store.get

    async def counted(name: str, offset: int, length: int) -> Any:
        seen.append((name, length))
        return await get(name, offset, length)

    store.get = counted
    return seen


async def change(rng: random.Random, world: Any, mount: Any, model: bytearray) -> None:
    """Make a random change to the file and the model, and flush it."""
    kind = rng.random()
    for _ in range(rng.choice((1, 1, 2, 25)) if kind < 0.7 else 1):
        offset = max(0, rng.randrange(7) * PIECE_SIZE + rng.choice((0, 0, rng.randint(-PIECE_SIZE, PIECE_SIZE))))
        data = rng.randbytes(rng.choice((1, 1, 3000, 3000, PIECE_SIZE, 2 * PIECE_SIZE + 1)))
        if kind < 0.8:
            await mount.write(data, offset, 0 if kind < 0.7 else os.O_DSYNC)
            model[:] = model.ljust(offset, b"\0")
            model[offset : offset + len(data)] = data
        elif kind < 0.85:
            await mount.write(data, flags=os.O_APPEND)
            model += data
        elif kind < 0.95:
            await mount.files.flush_and_execute(0, SetAttributes(world.node, 1, size=offset))
            model[:] = model[:offset].ljust(offset, b"\0")
        else:
            await mount.files.flush_and_execute(0, Allocate(world.node, offset, len(data), True, True, 1))
            model[offset : offset + len(data)] = bytes(len(model[offset : offset + len(data)]))
    await mount.flush()


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
async def test_reads_and_fully_cached_file_match_latest_content_from_any_mount(world: Any, seed: int) -> None:
    rng = random.Random(seed)
    model = bytearray()
    whole = 0
    one = world.mount(1)
    other = world.mount(2)
    await one.open()
    for number in range(2, 100):
        await change(rng, world, one if rng.random() < 0.85 else other, model)
        if rng.random() < 0.1:
            one.files.stop()
            one = world.mount(1, generation=number)
        inode = await one.files.query_inode(world.node, GetInode(world.node))
        if model and (found := await one.files.cache.read(inode, 0, inode.size)) is not None:
            whole += 1
            assert found == model
        offset, size = rng.choice(((0, MiB), (rng.randrange(6 * PIECE_SIZE), rng.randint(1, 2 * PIECE_SIZE))))
        assert await one.files.read(world.node, offset, size, os.O_DIRECT) == model[offset : offset + size]
    assert whole


async def test_bulk_write_updates_a_cached_file_but_does_not_add_one(
    world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("curve_storage.fs.client.cache.disk_cache._BULK_WRITE_BYTES", len(DATA))
    mount = world.mount(1)
    await mount.open()
    await mount.write(DATA)
    await mount.flush()
    assert not mount.files.cache.used
    assert await mount.read() == DATA
    await until(lambda: mount.files.cache.used)
    await mount.write(DATA[::-1])
    await mount.flush()
    fetched = gets_of(mount)
    assert await mount.read() == DATA[::-1] and not fetched


async def test_small_write_updates_a_cached_file_but_does_not_add_one(world: Any) -> None:
    creator = world.mount(1)
    mount = world.mount(2)
    await creator.open()
    await creator.write(DATA)
    await creator.flush()
    await mount.open()
    await mount.write(b"first")
    await mount.flush()
    assert not mount.files.cache.used
    assert await mount.read() == b"first" + DATA[5:]
    await until(lambda: mount.files.cache.used)
    await mount.write(b"second")
    await mount.flush()
    fetched = gets_of(mount)
    assert await mount.read() == b"second" + DATA[6:] and not fetched


async def test_cache_is_reused_after_data_process_restart(world: Any) -> None:
    writer = world.mount(1)
    reader = world.mount(2)
    await writer.open()
    for part in (slice(0, 100_000), slice(100_000, None)):
        await writer.write(DATA[part], part.start)
        await writer.flush()
    assert await reader.read() == DATA
    await until(lambda: reader.files.cache.used)
    for session, mount in ((1, writer), (2, reader)):
        mount.files.stop()
        successor = world.mount(session, generation=2)
        fetched = gets_of(successor)
        assert await successor.read() == DATA and not fetched


@pytest.mark.parametrize("damage", ["byte", "cut", "sums", "removed"])
async def test_a_damaged_cache_is_a_miss(world: Any, damage: str) -> None:
    mount = world.mount(1)
    await mount.write(DATA, flags=os.O_DSYNC)
    path = world.folder / "mount1" / "cache" / str(world.node)
    {
        "byte": lambda: path.write_bytes(DATA[:-1] + b"?"),
        "cut": lambda: os.truncate(path, PIECE_SIZE),
        "sums": lambda: os.truncate(f"{path}.sums", 5),
        "removed": path.unlink,
    }[damage]()
    successor = world.mount(1, generation=2)
    fetched = gets_of(successor)
    assert await successor.read() == DATA and fetched


class Killed(BaseException):
    pass


@pytest.mark.parametrize("end", [Killed(), OSError(errno.ENOSPC, "full")], ids=["killed", "full"])
@pytest.mark.parametrize("writes", range(7))
async def test_interrupted_cache_update_never_returns_wrong_data(
    world: Any, monkeypatch: pytest.MonkeyPatch, writes: int, end: BaseException
) -> None:
    mount = world.mount(1)
    write = os.pwrite
    left = iter(range(writes))
    await mount.open()
    await mount.write(DATA, flags=os.O_DSYNC)

    def torn(file: int, data: bytes, offset: int) -> int:
        if next(left, None) is None:
            write(file, data[: len(data) // 2 if offset else 0], offset)
            raise end
        return write(file, data, offset)

    await mount.write(b"x" * 2 * PIECE_SIZE, 1000)
    with monkeypatch.context() as patch:
        patch.setattr(cached_file.os, "pwrite", torn)
        (outcome,) = await asyncio.gather(mount.flush(), return_exceptions=True)
    assert outcome is (end if isinstance(end, Killed) else None) and next(left, None) is None
    successor = world.mount(1, generation=2)
    await successor.flush()
    expected = DATA[:1000] + b"x" * 2 * PIECE_SIZE + DATA[1000 + 2 * PIECE_SIZE :]
    for offset in range(0, len(DATA), PIECE_SIZE):
        assert await successor.files.read(world.node, offset, PIECE_SIZE, 0) == expected[offset : offset + PIECE_SIZE]


async def put(into: DiskCache, node: int, size: int = 100 * KiB) -> Inode:
    inode = Inode(node, 0, 0, 0, 1, 0, 0, 0, size, version=1, stored_bytes=size)
    await into.on_written(None, inode, [(0, size)], lambda _, length: b"x" * length)
    return inode


def cached(directory: Path) -> list[int]:
    return sorted(int(name) for name in os.listdir(directory) if name.isdigit())


async def test_cache_evicts_least_recently_used_files(tmp_path: Path) -> None:
    small = DiskCache(tmp_path / "cache", CacheLimits(450 * KiB, 0), CacheOwner())
    inodes = [await put(small, node) for node in (1, 2, 3, 4)]
    for node in (5, 6, 7, 8):
        assert await small.read(inodes[1], 0, 1) == b"x"
        await put(small, node)
    await put(small, 9, 300 * KiB)
    assert cached(tmp_path / "cache") == [2, 6, 7, 8]
    assert small.used == sum(512 * each.stat().st_blocks for each in (tmp_path / "cache").iterdir()) <= 450 * KiB


@pytest.mark.parametrize("noticed_by", ("write", "read", "background"))
async def test_write_does_not_wait_for_whole_cache_to_be_evicted(tmp_path: Path, noticed_by: str) -> None:
    cache = DiskCache(tmp_path, CacheLimits(64 * MiB, 0), CacheOwner())
    inodes = [await put(cache, node, PIECE_SIZE) for node in range(1, 101)]
    # This has the same effect as another program that fills the disk.
    cache.files.limits = CacheLimits(64 * MiB, 1.0)
    async with asyncio.TaskGroup() as tasks:
        background = tasks.create_task(cache.run())
        if noticed_by == "read":
            cache.fill(inodes[-1], 0, b"x" * PIECE_SIZE)
        elif noticed_by == "background":
            async with asyncio.timeout(30):
                while (tmp_path / "1").exists():
                    await asyncio.sleep(0)
        await put(cache, 101)
        assert len(cached(tmp_path)) > 10
        await until(lambda: not cached(tmp_path))
        background.cancel()


async def test_unused_files_are_closed_but_stay_cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_cache, "_KEEP_OPEN_SECONDS", 1)
    cache = DiskCache(tmp_path, CacheLimits(64 * MiB, 0), CacheOwner())
    inode = await put(cache, 1)
    assert holds_open(os.getpid(), str(tmp_path / "1"))
    background = asyncio.create_task(cache.run())
    await until(lambda: not holds_open(os.getpid(), str(tmp_path / "1")))
    background.cancel()
    assert await cache.read(inode, 0, 1) == b"x"


async def test_number_of_cached_files_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache_directory, "MAX_FILES", 2)
    large = DiskCache(tmp_path / "cache", CacheLimits(64 * MiB, 0), CacheOwner())
    for node in (1, 2, 3):
        await put(large, node)
    assert cached(tmp_path / "cache") == [2, 3]


@pytest.mark.parametrize(
    ("limits", "left"), [(CacheLimits(250 * KiB, 0), 2), (CacheLimits(MiB, 1.0), 0), (CacheLimits(0, 0), 0)]
)
async def test_reopened_cache_is_trimmed_to_its_limits(tmp_path: Path, limits: CacheLimits, left: int) -> None:
    first = DiskCache(tmp_path / "cache", CacheLimits(MiB, 0), CacheOwner())
    for node in range(1, 6):
        await put(first, node)
    second = DiskCache(tmp_path / "cache", limits, CacheOwner())
    keeping = asyncio.create_task(second.run())
    await until(lambda: len(cached(tmp_path / "cache")) <= left)
    keeping.cancel()
    await put(second, 7)
    assert len(cached(tmp_path / "cache")) == left


async def test_only_a_warm_up_adds_a_large_file_if_the_store_is_in_the_cluster(world: Any) -> None:
    mount = world.mount(1)
    cache = mount.files.cache
    cache._is_store_in_cluster = lambda: True
    await mount.open()
    for number in range(6):
        await mount.write(bytes([number]) * MiB, number * MiB, os.O_DSYNC)
        assert (world.node in cache) == (number < 3)
    assert await mount.read() == bytes(MiB)
    assert not cache._pending_bytes and not cache.used
    await mount.requests.xattrs._warmer.serve(world.node, warmup.encode_request("fetch", 0))
    await mount.write(b"new", 0, os.O_DSYNC)
    fetched = gets_of(mount)
    assert await mount.read() == b"new".ljust(MiB, b"\0") and not fetched


async def test_sequential_reads_trigger_readahead_and_random_reads_do_not(world: Any) -> None:
    world.cache_size = 0
    writer = world.mount(1)
    reader = world.mount(2)
    for number in range(4):
        await writer.write(bytes([number]) * OBJECT_SIZE, number * OBJECT_SIZE, os.O_DSYNC)
    await reader.open()
    fetched = gets_of(reader)
    for offset in (3 * OBJECT_SIZE, OBJECT_SIZE + MiB // 2):
        await reader.files.read(world.node, offset, PIECE_SIZE, 0)
    assert [length for _, length in fetched] == [PIECE_SIZE, PIECE_SIZE]
    fetched.clear()
    for offset in range(0, 4 * OBJECT_SIZE, MiB):
        assert await reader.files.read(world.node, offset, MiB, 0) == bytes([offset // OBJECT_SIZE]) * MiB
        if offset == OBJECT_SIZE:
            # The rest of the file is fetched, including the objects of other slices.
            await until(lambda: len(fetched) == 6)
    assert sorted(length for _, length in fetched) == [MiB, MiB, 2 * MiB, *3 * [OBJECT_SIZE]]


async def test_only_large_reads_share_the_memory_of_a_downloaded_object(world: Any) -> None:
    objects = world.mount(1).files.objects
    data = random.Random(3).randbytes(OBJECT_SIZE)
    file_slice = await objects.write(world.node, 0, OBJECT_SIZE, lambda offset, size: data[offset : offset + size])
    objects.downloads.read_ahead(world.node, file_slice, 0, OBJECT_SIZE, ReadSequence(0, 0), OBJECT_SIZE)
    first, second, small = [
        await objects.read(world.node, file_slice, start, end)
        for start, end in ((0, MiB), (MiB, 2 * MiB), (2 * MiB, 2 * MiB + PIECE_SIZE))
    ]
    assert b"".join((first, second, small)) == data[: 2 * MiB + PIECE_SIZE]
    assert memoryview(first).obj is memoryview(second).obj
    assert len(memoryview(small).obj) == PIECE_SIZE


async def test_stalled_disk_keeps_few_downloaded_objects_in_memory(tmp_path: Path) -> None:
    cache = DiskCache(tmp_path, CacheLimits(256 * MiB, 0), CacheOwner())
    resume = threading.Event()
    inode = Inode(7, 0, 0, 0, 1, 0, 0, 0, 128 * MiB, version=1)
    objects = []
    stalled = cache._run_in_worker(resume.wait)
    try:
        for offset in range(0, inode.size, OBJECT_SIZE):
            downloaded = mmap.mmap(-1, OBJECT_SIZE)
            cache.fill(inode, offset, memoryview(downloaded)[:MiB])
            objects.append(weakref.ref(downloaded))
        del downloaded
        assert sum(each() is not None for each in objects) * OBJECT_SIZE <= 2 * disk_cache._MAX_PENDING_BYTES
    finally:
        resume.set()
        await stalled
    assert await cache.count_cached(inode, 0, inode.size) == disk_cache._MAX_PENDING_BYTES


async def test_staging_files_upload_with_bounded_concurrency_and_commit_in_order(
    world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_file, "FLUSH_THRESHOLD", PIECE_SIZE)
    mount = world.mount(1)
    gates = list[asyncio.Event]()
    store = mount.files.objects.stores.client(0)
    really = store.put

    async def held(name: str, data: bytes) -> None:
        if len(gates) < 4:
            gates.append(asyncio.Event())
            await gates[-1].wait()
        await really(name, data)

    store.put = held
    await mount.open()
    for number in range(4):
        await mount.write(bytes([number]) * PIECE_SIZE, number * 1000)
    fifth = asyncio.create_task(mount.write(b"end"))
    await until(lambda: len(gates) == 4)
    for gate in gates[1:]:
        gate.set()
    await until(lambda: len(list(world.store.glob("*/*"))) == 3)
    assert not fifth.done() and await world.mount(2).read() == b""
    gates[0].set()
    await fifth
    await mount.flush()
    assert await world.mount(3).read() == b"end" + bytes(997) + b"\1" * 1000 + b"\2" * 1000 + b"\3" * PIECE_SIZE


async def test_uploads_queued_after_rejected_one_leave_no_objects(world: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(open_file, "FLUSH_THRESHOLD", PIECE_SIZE)
    mount = world.mount(1)
    written = asyncio.Event()
    await mount.open()
    mount.calls.before = lambda command: written.wait() if isinstance(command, Write) else asyncio.sleep(0)
    for offset in range(0, 3 * PIECE_SIZE, PIECE_SIZE):
        await mount.write(DATA[offset : offset + PIECE_SIZE], offset)
    world.apply(RequestHeader(1, 1, 0), SetQuota(1, None))
    written.set()
    with pytest.raises(OSError, match="No space"):
        await mount.sync(0)
    assert list(world.store.glob("*/*")) == []
    world.apply(RequestHeader(1, 1, 0), SetQuota(0, None))
    await mount.flush()
    assert await world.mount(2).read() == await mount.read() == b""


async def test_buffer_of_timed_out_upload_is_not_reused(world: Any) -> None:
    mount = world.mount(1)
    late = []
    store = mount.files.objects.stores.client(0)
    really = store.put

    async def times_out_once(name: str, data: memoryview) -> None:
        if not late:
            late.append((name, data))
            raise Unavailable("no answer")
        await really(name, data)

    store.put = times_out_once
    parts = [random.Random(number).randbytes(OBJECT_SIZE - 7 * number) for number in range(3)]
    for number, part in enumerate(parts):
        await mount.write(part, number * OBJECT_SIZE)
        await mount.flush()
    await really(*late[0])
    for number, part in enumerate(parts):
        assert await world.mount(2).files.read(world.node, number * OBJECT_SIZE, len(part), 0) == part


@pytest.mark.medium
@pytest.mark.parametrize("seed", (7, 38))
async def test_reads_stay_correct_during_uploads_enospc_eviction_and_restarts(
    world: Any, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(open_file, "FLUSH_THRESHOLD", PIECE_SIZE)
    monkeypatch.setattr(open_file, "MAX_SLICES_PER_COMMAND", 2)
    monkeypatch.setattr(object_io, "_MAX_UNBUFFERED_BYTES", PIECE_SIZE)
    monkeypatch.setattr(admission, "_FULL_COOLDOWN_SECONDS", 0)
    rng = random.Random(seed)
    versions = [b""]
    full = False

    def start(generation: int) -> Any:
        made = world.mount(1, generation)
        store = made.files.objects.stores.client(0)
        put = made.files.objects.stores.client(0).put

        async def slow(_: object) -> None:
            await asyncio.sleep(rng.choice((0, 0, 0.002)))

        async def unreliable(name: str, data: Any) -> None:
            await slow(None)
            if full and rng.random() < 0.3:
                raise NoSpace("full")
            await put(name, data)

        made.calls.before = made.calls.after = slow
        store.put = unreliable
        return made

    async def read() -> None:
        while True:
            oldest = len(versions) - 1 - changing
            offset = rng.randrange(8) * PIECE_SIZE
            data = await mount.files.read(world.node, offset, PIECE_SIZE, 0)
            allowed = [each[offset : offset + PIECE_SIZE] for each in versions[oldest:]]
            # A read that races with a write may contain parts of both versions.
            if data not in allowed:
                assert len(data) >= min(map(len, allowed))
                allowed = [each.ljust(PIECE_SIZE, b"\0") for each in allowed]
                assert all(byte in others for byte, *others in zip(data, *allowed, strict=False))
            await asyncio.sleep(0.001)

    for generation in range(1, 5):
        mount = start(generation)
        changing = False
        await mount.open()
        reader = asyncio.create_task(read())
        for _ in range(25):
            kind = rng.random()
            offset = rng.randrange(6 * PIECE_SIZE)
            old = versions[-1]
            data = rng.randbytes(rng.choice((1, 3000, PIECE_SIZE, 2 * PIECE_SIZE)))
            full = False
            # Only let synchronous writes fail, because staged ones would be dropped.
            if 0.6 <= kind < 0.9:
                await mount.flush()
                full = True
            new = old.ljust(offset, b"\0")[:offset]
            versions.append(new + data + old[offset + len(data) :] if kind < 0.9 else new)
            changing = True
            try:
                if kind < 0.9:
                    await mount.write(data, offset, 0 if kind < 0.6 else os.O_DSYNC)
                else:
                    await mount.files.flush_and_execute(0, SetAttributes(world.node, 1, size=offset))
            except NoSpace:
                versions[-1] = old
            changing = False
            if rng.random() < 0.1:
                await mount.files.cache.clear()
            await asyncio.sleep(rng.choice((0, 0.003)))
        reader.cancel()
        with suppress(asyncio.CancelledError):
            await reader
        mount.files.stop()
        await asyncio.sleep(0)
    full = False
    mount = start(9)
    await mount.flush()
    assert await mount.read() == versions[-1] == await world.mount(2).read()
