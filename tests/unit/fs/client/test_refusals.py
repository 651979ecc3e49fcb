"""Test that writes fail on a full quota, and that dropped writes are reported by fsync and never reappear."""

import asyncio
import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from curve_storage.errors import NoSpace
from curve_storage.fs.client import admission, open_file
from curve_storage.fs.client.cache.cache_directory import CacheLimits
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import INLINE_LIMIT, ROOT_INO, FileLock
from curve_storage.fs.protocol.requests.attributes import SetAttributes
from curve_storage.fs.protocol.requests.base import RequestHeader
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from curve_storage.fs.protocol.requests.quotas import SetQuota
from curve_storage.fs.protocol.requests.sessions import EndSession
from curve_storage.fs.protocol.requests.slices import SetWriteError
from curve_storage.units import KiB, MiB

LARGE = b"x" * 2 * INLINE_LIMIT
"""Data that is too large to be stored inline with the metadata, so it needs the object store."""


def quota(world: Any, size: int) -> None:
    world.apply(RequestHeader(1, 1, 0), SetQuota(size, None))


def state(world: Any) -> Any:
    return Partition(world.engine, 1, 0).state


def no_space() -> Any:
    return pytest.raises(OSError, match="No space")


@contextmanager
def full_store(mount: Any) -> Iterator[None]:
    async def refuse(name: str, data: bytes) -> None:
        raise NoSpace("the store is full")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mount.files.objects.stores.client(0), "put", refuse)
        yield


async def another_file(world: Any, mount: Any, name: bytes) -> int:
    inode = await mount.files.change_inode(ROOT_INO, CreateInode(ROOT_INO, name, stat.S_IFREG, 0, 0, 0, 1), 0)
    await mount.files.open(next(world.numbers), inode.ino, os.O_RDWR)
    return inode.ino


async def write_to(world: Any, mount: Any, node: int, data: bytes, flags: int = 0) -> None:
    await asyncio.create_task(mount.files.write(next(world.numbers), node, 0, memoryview(data), flags))


async def renewing(mounts: list[Any], work: Any) -> None:
    """Await `work` while the mounts renew their reservations, as their background tasks do."""
    task = asyncio.create_task(work)
    while not task.done():
        for mount in mounts:
            await mount.files.admission.renew(ROOT_INO)
        await asyncio.sleep(0.01)
    await task


# ---- the quota


async def test_write_fails_at_the_quota_and_everything_acknowledged_is_stored(world: Any) -> None:
    quota(world, 100 * KiB)
    mount = world.mount(1)
    size = 0
    handle = await mount.open()
    with no_space():
        while size < MiB:
            await mount.write(b"x" * KiB, size, handle=handle)
            size += KiB
    await mount.write(b"overwrite", 0, handle=handle)
    await mount.sync(handle)
    assert size == 100 * KiB and await world.mount(2).read() == b"overwrite".ljust(size, b"x")


@pytest.mark.parametrize("flags", [0, os.O_APPEND, os.O_DSYNC])
@pytest.mark.parametrize("session", [1, 2], ids=["same mount", "other mount"])
async def test_staged_writes_reserve_quota_and_exact_remainder_stays_available(
    world: Any, session: int, flags: int
) -> None:
    quota(world, 100 * KiB)
    first = world.mount(1)
    second = first if session == 1 else world.mount(2)
    handle = await first.open()
    node = await another_file(world, second, b"filler")
    await first.write(b"a" * 40 * KiB)
    assert state(world).usage.bytes == 0, "the write was not staged"
    with no_space():
        await renewing([first, second], write_to(world, second, node, bytes(60 * KiB + 1), flags))
    await renewing([first, second], write_to(world, second, node, bytes(60 * KiB), flags))
    await first.sync(handle)
    await second.files.flush_all()
    assert state(world).usage.bytes == 100 * KiB and await world.mount(3).read() == b"a" * 40 * KiB


@pytest.mark.parametrize("end", ["idle", "silent", "unmounted"])
async def test_quota_reservation_is_released_on_idle_expiry_or_unmount(world: Any, end: str) -> None:
    quota(world, MiB)
    mount = world.mount(1)
    await mount.write(b"a")
    await mount.flush()
    assert state(world).reservations
    if end == "idle":
        for _ in range(2):
            await mount.files.admission.renew(ROOT_INO)
    elif end == "silent":
        world.wait(int(LEASE_TTL) + 1)
    else:
        await mount.files.metadata.execute(ROOT_INO, EndSession())
    assert not state(world).reservations


@pytest.mark.parametrize(("limit", "free"), [("MAX_STAGED_BYTES", 0), ("MIN_STAGED_BYTES", 2)])
async def test_staged_bytes_are_limited_across_files(
    world: Any, monkeypatch: pytest.MonkeyPatch, limit: str, free: float
) -> None:
    monkeypatch.setattr(admission, limit, 2 * MiB)
    world.cache_size = MiB
    mount = world.mount(1)
    mount.files.cache.files.limits = CacheLimits(0, free)
    for number in range(8):
        await write_to(world, mount, await another_file(world, mount, b"%d" % number), bytes(MiB // 2))
    staged = sum(path.stat().st_size for path in (world.folder / "mount1" / "staged").iterdir())
    assert 0 < staged <= 2 * MiB
    await mount.files.flush_all()
    assert state(world).usage.bytes == 4 * MiB


async def test_successor_keeps_the_quota_of_inherited_writes(world: Any) -> None:
    quota(world, 100 * KiB)
    mount = world.mount(1)
    handle = await mount.open()
    node = await another_file(world, mount, b"other")
    await mount.write(bytes(60 * KiB))
    mount = world.mount(1, generation=2)
    with no_space():
        await renewing([mount], write_to(world, mount, node, bytes(60 * KiB)))
    await mount.sync(handle)


async def test_writes_refused_by_a_quota_do_not_make_the_mount_synchronous(world: Any) -> None:
    mount = world.mount(1)
    await mount.write(LARGE)
    quota(world, 1)
    await mount.files.flush_all()
    quota(world, 0)
    await mount.write(LARGE)
    assert state(world).usage.bytes == 0, "the write was not staged"


# ---- dropped writes


async def drop_writes(world: Any, mount: Any, how: str) -> None:
    """Simulate a writer that ignores the result of close while the object store is full."""
    handle = await mount.open()
    if how != "mapping":
        await mount.write(LARGE, handle=handle)
    with full_store(mount):
        if how == "close":
            with pytest.raises(NoSpace):
                await mount.files.close(world.node, handle)
        elif how == "chmod":
            await mount.files.flush_and_execute(0, SetAttributes(world.node, 1, mode=0o600))
        elif how == "background":
            await mount.files.flush_all()
        elif how == "mapping":
            mount.files.admission.on_out_of_space()
            with pytest.raises(NoSpace):
                await mount.files.write_back(0, world.node, 0, memoryview(LARGE), 0)
        await mount.release(handle)


@pytest.mark.parametrize("where", ["same process", "successor", "other mount"])
@pytest.mark.parametrize("how", ["close", "release", "chmod", "background", "mapping"])
async def test_fsync_through_a_later_descriptor_reports_dropped_writes_once(world: Any, how: str, where: str) -> None:
    mount = world.mount(1)
    await drop_writes(world, mount, how)
    if where != "same process":
        mount = world.mount(1, generation=2) if where == "successor" else world.mount(2)
    closed = await mount.open()
    # Closing must not consume the error.
    await mount.files.close(world.node, closed)
    await mount.release(closed)
    handle = await mount.open(os.O_RDONLY)
    with no_space():
        await mount.sync(handle)
    await mount.sync(handle)
    third = world.mount(3)
    await third.sync(await third.open())


async def test_fsync_on_another_mount_does_not_hide_the_error_from_the_writer_s_mount(world: Any) -> None:
    mount = world.mount(1)
    other = world.mount(2)
    await drop_writes(world, mount, "release")
    for each in (other, mount):
        with no_space():
            await each.sync(await each.open())


@pytest.mark.parametrize("generation", [1, 2], ids=["same process", "successor"])
async def test_descriptor_that_was_open_on_another_mount_reports_dropped_writes(world: Any, generation: int) -> None:
    other = world.mount(2)
    handle = await other.open()
    await drop_writes(world, world.mount(1), "release")
    with no_space():
        await (other if generation == 1 else world.mount(2, generation)).sync(handle)


async def test_crash_before_the_error_is_recorded_keeps_the_writes(world: Any) -> None:
    async def crash(command: Command) -> None:
        if isinstance(command, SetWriteError):
            raise asyncio.CancelledError

    mount = world.mount(1)
    await mount.write(LARGE)
    mount.calls.before = crash
    with full_store(mount):
        await asyncio.gather(mount.flush(), return_exceptions=True)
    await world.mount(1, generation=2).flush()
    assert await world.mount(2).read() == LARGE


async def test_writer_gets_the_error_from_write_close_and_fsync_until_it_writes_again(world: Any) -> None:
    mount = world.mount(1)
    handle = await mount.open()
    await mount.write(LARGE, handle=handle)
    with full_store(mount):
        await mount.files.flush_all()
    mount = world.mount(1, generation=2)
    with no_space():
        await mount.write(b"more", len(LARGE), handle=handle)
    with no_space():
        await mount.files.close(world.node, handle)
    for _ in range(2):
        with no_space():
            await mount.sync(handle)
    await mount.write(b"rolled back", handle=handle)
    await mount.sync(handle)
    assert await world.mount(2).read() == b"rolled back"


async def test_write_fails_directly_after_the_store_was_found_full(world: Any) -> None:
    mount = world.mount(1)
    await drop_writes(world, mount, "close")
    with full_store(mount), pytest.raises(NoSpace):
        await mount.write(LARGE, handle=await mount.open())


async def test_refused_writes_do_not_come_back_while_a_reader_has_the_file_open(world: Any) -> None:
    mount = world.mount(1)
    other = world.mount(2)
    reader = await mount.open(os.O_RDONLY)
    await drop_writes(world, mount, "close")
    handle = await other.open()
    await other.files.flush_and_execute(0, SetAttributes(world.node, 1, size=0))
    await other.write(b"repeated")
    # The truncation has cleared the error.
    await other.sync(handle)
    assert await mount.read(os.O_DIRECT) == b"repeated"
    await mount.release(reader)
    await world.mount(1, generation=2).files.flush_all()
    assert await other.read(os.O_DIRECT) == b"repeated"


async def test_flush_that_is_refused_midway_keeps_its_committed_part_and_leaves_no_objects(
    world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_file, "MAX_SLICES_PER_COMMAND", 1)
    mount = world.mount(1)
    handle = await mount.open()
    await mount.write(LARGE)
    await mount.write(LARGE, MiB // 2)
    quota(world, len(LARGE))
    with no_space():
        await mount.sync(handle)
    assert await mount.read() == LARGE and len(list(world.store.glob("*/*"))) == 1


async def test_truncation_works_on_a_full_store(world: Any) -> None:
    mount = world.mount(1)
    await mount.write(b"old", flags=os.O_DSYNC)
    await mount.write(LARGE)
    with full_store(mount):
        await mount.files.flush_and_execute(0, SetAttributes(world.node, 1, size=0))
    await mount.sync(await mount.open())
    assert await world.mount(2).read() == b""


@pytest.mark.parametrize("how", ["unlock", "downgrade", "close", "release"])
async def test_refused_writes_do_not_outlast_their_lock(world: Any, how: str) -> None:
    """Otherwise they would be stored once there is space again, overwriting the next lock holder's data."""
    one = world.mount(1)
    other = world.mount(2)
    node = world.node
    handle = await one.open()
    second = await one.open()
    lock = FileLock(0, 7, 0, 9, True)
    await one.locking.acquire(node, handle, lock)
    await one.write(b"stale")
    quota(world, 1)
    await {
        "unlock": lambda: one.locking.unlock(node, lock),
        "downgrade": lambda: one.locking.acquire(node, handle, FileLock(0, 7, 0, 9, False)),
        "close": lambda: one.locking.on_close(node, lock.owner),
        "release": lambda: one.release(handle),
    }[how]()
    quota(world, 0)
    await other.write(b"newer", flags=os.O_DSYNC)
    for each in [second] if how == "release" else [handle, second]:
        with pytest.raises(OSError) as raised:
            await one.sync(each)
        assert raised.value.errno == errno.ENOSPC
    assert await other.read(os.O_DIRECT) == await one.read(os.O_DIRECT) == b"newer"
