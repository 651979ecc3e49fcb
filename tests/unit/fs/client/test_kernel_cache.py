"""The tracking of the kernel's cached names, in cases that are hard to produce with a real kernel."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

from curve_storage.fs.mount.kernel_cache import CacheTimeouts, KernelCache
from curve_storage.fs.mount.replies import MAX_CACHE_SECONDS
from curve_storage.fs.mount.retries import RetryTracker
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.attributes import GetInode
from curve_storage.fuse import abi
from curve_storage.fuse.request import Request


async def test_lock_waits_for_cached_names_on_a_kernel_that_cannot_expire_them(world: Any) -> None:
    files = world.mount(1).files
    inode, now = await files.query_inode(world.node, GetInode(world.node)), files.clock.monotonic
    cache, start = KernelCache(files, CacheTimeouts(entry=0.2), inherited=False), now()
    assert cache.cache_name(ROOT_INO, b"file", inode, cache.epoch) == 0.2
    await cache.expire(can_expire_names=False)
    assert now() - start >= 0.2
    assert cache.cache_name(ROOT_INO, b"file", inode, cache.epoch) == 0


async def test_lock_waits_for_a_locked_directory_only_until_its_names_time_out(world: Any) -> None:
    files, unlocked = world.mount(1).files, threading.Event()
    files.kernel.expire_names = lambda _: unlocked.wait()
    inode = await files.query_inode(world.node, GetInode(world.node))
    cache, start = KernelCache(files, CacheTimeouts(entry=0.05), inherited=False), files.clock.monotonic()
    cache.cache_name(ROOT_INO, b"file", inode, cache.epoch)
    try:
        await asyncio.wait_for(cache.expire(can_expire_names=True), 30)
        assert files.clock.monotonic() - start >= 0.05
    finally:
        unlocked.set()


async def test_lock_waits_for_cache_entries_of_previous_data_process_to_expire(world: Any) -> None:
    files = world.mount(1).files
    start = files.clock.monotonic()
    await KernelCache(files, CacheTimeouts(), inherited=True).expire(can_expire_names=True)
    assert files.clock.monotonic() - start >= MAX_CACHE_SECONDS


async def test_reply_that_was_requested_before_a_lock_is_not_cached(world: Any) -> None:
    files = world.mount(1).files
    cache = KernelCache(files, CacheTimeouts(), inherited=False)
    since, inode = cache.epoch, await files.query_inode(world.node, GetInode(world.node))
    await cache.expire(can_expire_names=True)
    assert (cache.cache_name(ROOT_INO, b"file", inode, since), cache.cache_attributes(inode.ino, since)) == (0, 0)
    assert cache.cache_name(ROOT_INO, b"file", inode, cache.epoch) == MAX_CACHE_SECONDS


async def test_reply_that_reports_another_mounts_change_of_an_open_file_is_not_cached(world: Any) -> None:
    reader, writer = world.mount(1), world.mount(2)

    async def getattr_timeout() -> int:
        reply = await reader.requests._getattr(Request(0, False, 0, 0, 0), world.node, memoryview(b""))
        return abi.ATTR_OUT_HEAD.unpack_from(reply)[0]

    await reader.open()
    await reader.write(b"own")
    await reader.flush()
    assert await getattr_timeout() == 1
    await writer.write(b"new")
    await writer.flush()
    assert [await getattr_timeout(), await getattr_timeout()] == [0, 1]


async def test_open_that_a_lock_has_overtaken_still_checks_its_name(world: Any) -> None:
    files, writer = world.mount(1).files, world.mount(2)
    files.kernel.expire_names = lambda _: None
    cache = KernelCache(files, CacheTimeouts(), inherited=False)
    inode = await files.query_inode(world.node, GetInode(world.node))
    assert cache.doubtful_names(inode) is None
    cache.cache_name(ROOT_INO, b"file", inode, cache.epoch)
    assert cache.doubtful_names(inode) == []
    await writer.write(b"new")
    await writer.flush()
    await cache.expire(can_expire_names=True)
    assert cache.doubtful_names(await files.query_inode(world.node, GetInode(world.node))) == [(ROOT_INO, b"file")]


def test_next_data_process_recognizes_a_retry(tmp_path: Path) -> None:
    def is_retry(request_id: int, thread: int = 70_000) -> bool:
        return RetryTracker(tmp_path / "retries").consume_retry(Request(request_id, True, 0, 0, thread))

    RetryTracker(tmp_path / "retries").on_refused(Request(2, False, 0, 0, 70_000))
    assert not is_retry(4, thread=7)
    assert [is_retry(request_id) for request_id in (2, 6, 6, 8)] == [False, True, True, False]
