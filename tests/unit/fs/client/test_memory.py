"""Test that a mount frees what it keeps in memory for data and files that nobody uses any more."""

import asyncio
import os
import stat
from typing import Any

import pytest

from curve_storage.fs.client import background
from curve_storage.fs.protocol.model import PIECE_SIZE, ROOT_INO
from curve_storage.fuse.request import Request
from curve_storage.units import KiB, MiB
from tests.unit.fs.client.test_cache import gets_of, until

STEP = 16 * KiB


def new_request(world: Any) -> Request:
    return Request(next(world.numbers), False, 0, 0, 0)


async def start_sequential_reader(world: Any) -> Any:
    """Return a mount that has the file open and has read so far that it has downloaded more ahead."""
    await world.mount(1).write(bytes(MiB), flags=os.O_DSYNC)
    reader = world.mount(2)
    await reader.open(os.O_RDONLY)
    for offset in (0, STEP):
        await reader.files.read(world.node, offset, STEP, 0)
    assert await asyncio.gather(*[each.task for each in reader.files.objects.downloads._downloads])
    return reader


async def test_read_ahead_is_kept_while_the_reader_continues(world: Any) -> None:
    reader = await start_sequential_reader(world)
    gets = gets_of(reader)
    for offset in range(2 * STEP, 6 * STEP, STEP):
        reader.files.objects.downloads.evict_idle()
        await reader.files.read(world.node, offset, STEP, 0)
    # A read that had missed would have downloaded a single piece.
    assert PIECE_SIZE not in [length for _, length in gets]


async def test_slow_reader_downloads_only_what_it_reads(world: Any) -> None:
    reader = await start_sequential_reader(world)
    gets = gets_of(reader)
    for _ in range(2):
        reader.files.objects.downloads.evict_idle()
    await reader.files.read(world.node, 2 * STEP, STEP, 0)
    assert 0 < sum(length for _, length in gets) < MiB / 4


@pytest.mark.parametrize("read_only", [False, True])
async def test_read_ahead_is_freed_although_the_file_stays_open(
    world: Any, monkeypatch: pytest.MonkeyPatch, read_only: bool
) -> None:
    monkeypatch.setattr(background, "READ_AHEAD_IDLE_SECONDS", 0.01)
    reader = await start_sequential_reader(world)
    background.BackgroundTasks(reader.files).start(read_only=read_only)
    try:
        await until(lambda: not reader.files.objects.downloads._downloads)
        assert await reader.read() == bytes(MiB)
    finally:
        reader.files._tasks.cancel()


@pytest.mark.parametrize("removal", [None, "unlink", "rename"])
async def test_only_a_deleted_file_is_forgotten_when_the_kernel_drops_it(world: Any, removal: str | None) -> None:
    mount = world.mount(1)
    name = memoryview(b"file")
    await mount.requests._lookup(new_request(world), ROOT_INO, name)
    handle = await mount.open()
    before = await mount.files.files[world.node].content.refresh()
    await mount.write(b"data", handle=handle)
    mount.files.pages.on_used(world.node, handle)
    await mount.release(handle)
    if removal == "unlink":
        await mount.requests._unlink(new_request(world), ROOT_INO, name)
    elif removal == "rename":
        await mount.requests._create_inode(new_request(world), ROOT_INO, b"new", stat.S_IFREG, 0)
        await mount.requests._move(new_request(world), ROOT_INO, ROOT_INO, [b"new", b"file"], 0)
    # Until the kernel drops the inode, a delayed reply to one of its requests must not hide the write.
    assert mount.files.local_view(before).size == 4
    hints = (mount.files.pages._released_versions, mount.requests.directories._quota_dirs)
    assert all(world.node in each for each in hints)

    mount.requests.forget(world.node, 1)
    assert not any(world.node in each for each in hints)
    assert mount.files.local_view(before).size == (0 if removal else 4)
