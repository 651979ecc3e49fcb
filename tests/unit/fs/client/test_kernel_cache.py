"""The timeouts and invalidations of the kernel's cache, in cases that are hard to produce with a real kernel."""

import asyncio
import errno
import os
import stat
import threading
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.clock import ManualClock
from curve_storage.fs.mount.cached_names import UNCACHED_NAMES_SECONDS
from curve_storage.fs.mount.invalidation_poller import InvalidationPoller
from curve_storage.fs.mount.kernel_cache import UNCACHED_REPLIES, KernelCache
from curve_storage.fs.mount.pending_replies import KernelReply
from curve_storage.fs.protocol.model import ROOT_INO, Inode
from curve_storage.fs.protocol.requests.attributes import SetXattr
from curve_storage.fs.protocol.requests.invalidations import (
    CACHE_SECONDS,
    HOLD_SECONDS,
    InvalidationsReply,
    WatchInvalidations,
)
from curve_storage.fuse import abi, threads
from curve_storage.fuse.abi import Opcode
from curve_storage.fuse.request import Request

DIRECTORY = 5
FILE = 7
THREAD = 100


def inode(xattr_list_size: int = 0, mode: int = 0o100644) -> Inode:
    return Inode(FILE, mode, 0, 0, 1, 0, 0, 0, xattr_list_size=xattr_list_size)


class Mount:
    """A `KernelCache` with a clock that only sleeping advances, and the notifications that its kernel has received."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.notified: list[Any] = []
        self.runnable_until = float("-inf")
        self.cpu_share = 0.0
        self.tasks: list[asyncio.Task[None]] = []
        self.files: Any = SimpleNamespace(
            clock=self.clock,
            kernel=SimpleNamespace(invalidate_attributes=self.notified.append),
            expire_names=self._expire_names,
            start=self._start,
            has_kernel=True,
            files={},
            handles=SimpleNamespace(by_inode={}),
        )
        self.cache = KernelCache(self.files, inherited=False)

    def _start(self, work: Any) -> asyncio.Task[None]:
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]

    def cpu_time_if_runnable(self, tid: int) -> float | None:
        now = self.clock.monotonic()
        return now * self.cpu_share if now < self.runnable_until else None

    async def _expire_names(self, names: list[Any]) -> None:
        self.notified += names

    def begin(self, *, resent: bool = False, thread: int = THREAD) -> KernelReply:
        self.clock.advance(2**-10)
        return self.cache.begin(Request(0, resent, 0, 0, thread))

    def look_up(self, parent: int = DIRECTORY) -> float:
        reply = self.begin()
        self.cache.cache_attributes(inode(), reply)
        return self.cache.cache_name(parent, b"file", FILE, reply)

    async def seconds_to_invalidate(self) -> float:
        start = self.clock.monotonic()
        await self.cache.invalidate([FILE], [FILE], {FILE})
        return self.clock.monotonic() - start


@pytest.fixture
def mount(monkeypatch: pytest.MonkeyPatch) -> Mount:
    made = Mount()

    async def sleep(seconds: float) -> None:
        made.clock.advance(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(threads, "cpu_time_if_runnable", made.cpu_time_if_runnable)
    return made


async def test_timeouts_count_from_the_start_of_the_request(mount: Mount) -> None:
    since = mount.begin()
    mount.clock.advance(0.75)
    assert (
        mount.cache.cache_name(DIRECTORY, b"file", FILE, since) == mount.cache.cache_attributes(inode(), since) == 0.25
    )
    mount.clock.advance(0.75)
    assert mount.cache.cache_attributes(inode(), since) == 0


async def test_names_are_not_cached_just_after_another_mount_has_changed_the_owner(mount: Mount) -> None:
    mount.cache.cache_attributes(replace(inode(), uid=1000), mount.begin())
    assert (mount.look_up(), mount.look_up()) == (0, 0)
    mount.clock.advance(HOLD_SECONDS)
    assert mount.look_up() == CACHE_SECONDS


async def test_names_stay_cached_after_this_mount_has_changed_the_owner(mount: Mount) -> None:
    mount.cache.cache_attributes(replace(inode(), uid=1000), mount.begin())
    mount.cache.on_attributes_set(inode())
    assert mount.look_up() == CACHE_SECONDS


async def test_reply_to_a_resent_request_or_an_invisible_thread_is_not_cached(mount: Mount) -> None:
    assert mount.cache.cache_attributes(inode(), mount.begin(resent=True)) == 0
    assert mount.cache.cache_attributes(inode(), mount.begin(thread=0)) == 0


async def test_reply_that_was_in_flight_during_an_invalidation_is_not_cached(mount: Mount) -> None:
    since = mount.begin()
    assert await mount.seconds_to_invalidate() == 0
    assert mount.cache.cache_name(DIRECTORY, b"file", FILE, since) == mount.cache.cache_attributes(inode(), since) == 0
    assert mount.look_up() == CACHE_SECONDS


@pytest.mark.parametrize(
    ("runnable_seconds", "cpu_share", "seconds"),
    [(0, 0, 0), (5, 0, 5), (5, 1, 0)],
    ids=["sleeping", "starved", "running"],
)
async def test_invalidation_waits_until_the_thread_has_processed_its_reply(
    mount: Mount, runnable_seconds: float, cpu_share: float, seconds: float
) -> None:
    mount.look_up()
    mount.runnable_until = mount.clock.monotonic() + runnable_seconds
    mount.cpu_share = cpu_share
    assert await mount.seconds_to_invalidate() == pytest.approx(seconds, abs=0.06)
    assert mount.notified == [FILE, (DIRECTORY, b"file")]


async def test_next_request_of_a_thread_shows_that_it_has_processed_its_reply(mount: Mount) -> None:
    mount.look_up()
    mount.runnable_until = mount.clock.monotonic() + 5
    mount.begin()
    assert await mount.seconds_to_invalidate() == 0


async def test_failed_invalidation_is_carried_out_when_it_is_sent_again(
    mount: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(tid: int) -> None:
        raise OSError(errno.EMFILE, "too many open files")

    mount.cache.cache_attributes(inode(), mount.begin())
    with monkeypatch.context() as patch, pytest.raises(OSError, match="too many"):
        patch.setattr(threads, "cpu_time_if_runnable", fail)
        await mount.seconds_to_invalidate()
    await mount.seconds_to_invalidate()
    assert mount.notified == [FILE]


async def test_starved_thread_does_not_keep_other_names_in_memory(mount: Mount) -> None:
    mount.look_up()
    mount.runnable_until = float("inf")
    for number in range(100):
        mount.clock.advance(HOLD_SECONDS / 2)
        mount.cache._pending.check()
        mount.cache.cache_name(DIRECTORY, b"%d" % number, FILE + 1, mount.begin(thread=THREAD + 1))
    assert len(mount.cache.names._names) < 5


async def test_name_is_expired_although_a_listing_has_shown_its_new_inode(mount: Mount) -> None:
    mount.look_up()
    mount.cache.cache_name(DIRECTORY, b"file", FILE + 1, mount.begin())
    await mount.seconds_to_invalidate()
    assert (DIRECTORY, b"file") in mount.notified


async def test_names_that_wait_for_a_directory_lock_do_not_block_its_holder(world: Any) -> None:
    """A lookup or a listing drops stale pages while it holds the lock."""
    files = world.mount(1).files
    unlocked = threading.Event()
    files.kernel.expire_names = lambda _: unlocked.wait()
    expiring = [asyncio.create_task(files.expire_names([])) for _ in range(40)]
    try:
        await asyncio.wait_for(asyncio.create_task(files.pages._drop_pages(world.node)), 10)
    finally:
        unlocked.set()
    await asyncio.gather(*expiring)


async def test_changed_inode_is_not_cached_for_some_replies(mount: Mount) -> None:
    mount.cache.cache_attributes(inode(), mount.begin())
    await mount.seconds_to_invalidate()
    assert [mount.cache.may_cache_getattr(FILE) for _ in range(UNCACHED_REPLIES + 1)][-2:] == [False, True]


async def test_old_kernel_waits_for_the_timeout_and_then_caches_no_names(mount: Mount) -> None:
    mount.cache.names.can_expire = False
    assert mount.look_up() == CACHE_SECONDS
    assert await mount.seconds_to_invalidate() == pytest.approx(HOLD_SECONDS)
    assert (mount.notified, mount.look_up(ROOT_INO)) == ([FILE], 0)
    mount.clock.advance(UNCACHED_NAMES_SECONDS)
    assert mount.look_up() == CACHE_SECONDS


async def test_locked_directory_is_awaited_only_until_its_names_time_out(mount: Mount) -> None:
    unlocked = asyncio.Event()

    async def expire_names(_: Any) -> None:
        mount.clock.advance(CACHE_SECONDS)
        await unlocked.wait()

    mount.files.expire_names = expire_names
    mount.look_up()
    mount.cache._pending.check()
    mount.clock.advance(HOLD_SECONDS - 0.01)
    await mount.seconds_to_invalidate()
    assert (mount.look_up(), mount.look_up(ROOT_INO)) == (0, CACHE_SECONDS)
    unlocked.set()


async def test_name_is_expired_where_a_concurrent_rename_has_moved_it(mount: Mount) -> None:
    async def expire_names(names: list[Any]) -> None:
        if mount.notified == [FILE]:
            mount.cache.on_renamed((DIRECTORY, b"file"), (DIRECTORY, b"moved"), exchange=False)
        mount.notified += names

    mount.files.expire_names = expire_names
    mount.look_up()
    await mount.seconds_to_invalidate()
    assert mount.notified[-1] == (DIRECTORY, b"moved")


async def test_new_data_process_waits_for_the_replies_of_its_predecessor(mount: Mount) -> None:
    mount.cache = KernelCache(mount.files, inherited=True)
    assert await mount.seconds_to_invalidate() == HOLD_SECONDS


async def test_mount_acknowledges_invalidations_and_stops_polling_when_idle(mount: Mount) -> None:
    polls: list[WatchInvalidations] = []

    async def query(ino: int, poll: WatchInvalidations) -> InvalidationsReply:
        polls.append(poll)
        mount.clock.advance(HOLD_SECONDS)
        return InvalidationsReply(attributes=[FILE], term=3, number=9) if len(polls) == 1 else InvalidationsReply()

    metadata: Any = SimpleNamespace(query_partition=query, calls=SimpleNamespace(fatal_error=None))
    poller = InvalidationPoller(mount.files, mount.cache, metadata)
    for _ in range(2):
        poller.watch(ROOT_INO)
    await asyncio.gather(*mount.tasks)
    assert polls == [WatchInvalidations(), WatchInvalidations(3, 9)]


@pytest.mark.parametrize("event", ["timeout", "invalidation", "own change", "newer reply"])
async def test_absence_of_extended_attributes_is_cached_until(mount: Mount, event: str) -> None:
    cache = mount.cache
    since = mount.begin()
    cache.cache_attributes(inode(), since)
    assert cache.has_no_xattrs(FILE) and not cache.has_no_xattrs(DIRECTORY)
    if event == "timeout":
        mount.clock.advance(CACHE_SECONDS)
    elif event == "invalidation":
        await mount.seconds_to_invalidate()
    elif event == "own change":
        cache.on_xattr_set(FILE)
    else:
        cache.cache_attributes(inode(7), mount.begin())
    cache.cache_attributes(inode(), since)
    assert not cache.has_no_xattrs(FILE)


@pytest.mark.parametrize("how", ["LOOKUP", "GETATTR", "SETATTR", "LINK", "CREATE"])
async def test_mode_of_an_inode_with_an_acl_never_comes_without_it(world: Any, how: str) -> None:
    """With an ACL, the group bits of the mode are its mask. Without the ACL they would admit the whole group."""
    requests = world.mount(1).requests
    node = world.node
    requests._cache._now = lambda: 1.0

    async def ask(opcode: Opcode, node: int, body: bytes) -> Any:
        request = Request(next(world.numbers), False, 0, 0, THREAD)
        return await requests.handlers[opcode](requests, request, node, memoryview(body))

    await ask(Opcode.READDIRPLUS, ROOT_INO, abi.IO_IN_START.pack(0, 0, 4096))
    await world.mount(2).files.change_inode(node, SetXattr(node, b"user.a", b"new", 1), 0)
    assert await ask(Opcode.LISTXATTR, node, abi.XATTR_SIZE.pack(99, 0)) == b""
    about = {
        "LOOKUP": (ROOT_INO, b"file\0"),
        "LINK": (ROOT_INO, abi.LINK_IN.pack(node) + b"second\0"),
        "CREATE": (ROOT_INO, abi.CREATE_IN.pack(os.O_CREAT, stat.S_IFREG, 0, 0) + b"file\0"),
    }
    await ask(Opcode[how], *about.get(how, (node, bytes(abi.SETATTR_IN.size))))
    assert await ask(Opcode.GETXATTR, node, abi.XATTR_SIZE.pack(99, 0) + b"user.a\0") == b"new"
