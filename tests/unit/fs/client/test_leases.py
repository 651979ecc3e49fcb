"""Test write-behind with the real client and metadata logic, over a link that the test can pause or cut."""

import asyncio
import errno
import os
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from curve_storage.clock import SystemClock
from curve_storage.errors import StoreReadOnly
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.write_behind.lease_policy import (
    BACKOFF_FACTOR,
    INITIAL_BACKOFF,
    MIN_CHANGES_PER_SECOND,
    LeasePolicy,
)
from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.mount.fuse_ops import FilesystemOperations
from curve_storage.fs.protocol.model import ROOT_INO, FileLock, Slice, SpaceUsage
from curve_storage.fs.protocol.requests.attributes import SetAttributes
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, META_OP, META_READ, RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import decode_command, decode_query, decode_reply
from curve_storage.fs.protocol.requests.directories import CreateInode, ListDirectory, Lookup, Remove, Rename
from curve_storage.fs.protocol.requests.leases import (
    LEASE_TTL,
    AcquireLease,
    ReleaseLeases,
)
from curve_storage.fs.protocol.requests.locks import SetLock
from curve_storage.fs.protocol.requests.quotas import CreateQuotaDirectory, GetUsage
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.fs.protocol.requests.slices import Append, GetSlices
from curve_storage.fuse import abi
from curve_storage.fuse.request import Request
from tests.support.lease_client import DIRECTORY, FILE, Client, Mount


async def test_leased_changes_do_not_wait_for_metaserver_and_are_visible_to_other_mounts(mount: Mount) -> None:
    one = await mount(1)
    other = await mount(2)
    work = await one.busy_in(b"a")
    one.link.up.clear()
    nodes = [await one.make(work, b"%03d" % number) for number in range(100)]
    await one.write(nodes[7], b"seven")
    listing = asyncio.create_task(other.names(work))
    assert not (await asyncio.wait([listing], timeout=0.05))[0], "it has seen a state that the holder has left"
    one.link.up.set()
    assert await listing == [b"%03d" % number for number in range(100)]
    assert (await other.behind.query(work, GetSlices(nodes[7], 0))).slices[0][1].data == b"seven"


async def test_file_that_is_older_than_its_lease_is_read_without_a_recall_and_not_written_locally(mount: Mount) -> None:
    """Another mount may have it open, and would get no invalidation for a write that is only in the journal."""
    one = await mount(1)
    other = await mount(2, take_leases=False)
    work = await one.busy_in(b"a")
    ino = await other.make(work, b"empty")
    one.behind._acquirer.policy.should_acquire = lambda *_: True
    await one.do(work, Rename(work, b"empty", work, b"log", 1, False, False))
    reply = await other.behind.query(ino, GetSlices(ino, 0, no_recall=True))
    assert reply.is_leased_elsewhere and one.behind._leases.find(ino) is not None
    await one.write(ino, b"new")
    assert (await other.behind.query(ino, GetSlices(ino, 0, no_recall=True))).inode.size == 3


@pytest.mark.parametrize("rejected", [False, True])
async def test_space_usage_includes_all_entries_of_a_batch_or_none(mount: Mount, world: Any, rejected: bool) -> None:
    one = await mount(1)
    other = await mount(2)
    work = await one.busy_in(b"a")
    kept = await one.make(work, b"kept")
    await one.behind.sync(work)
    one.link.up.clear()
    await one.write(kept, b"12345")
    await one.write(await one.make(work, b"removed"), b"123")
    await one.do(work, Remove(work, b"removed", False, 1))
    if rejected:
        world.wait(int(LEASE_TTL) + 1)
        await other.make(work, b"conflict")
    one.link.up.set()
    await one.behind.release_leases()
    assert Partition(world.engine, 1, 0).space() == (
        SpaceUsage() if rejected else SpaceUsage(live=5, unlinked=3, small=8, slice_records=88)
    )


async def test_restarted_data_process_replays_journal_once_and_repeats_its_replies(mount: Mount, world: Any) -> None:
    one = await mount(1)
    work = await one.busy_in(b"a")
    await one.make(work, b"sent")
    await one.behind.sync(work)
    one.link.up.clear()
    command = CreateInode(work, b"unanswered", FILE, 0, 0, 0, 1)
    first = await one.do(work, command, unique=5000)
    one.behind.stop()
    for generation in (2, 3):
        successor = await mount(1, generation, settled=False)
        assert (await successor.do(work, command, unique=5000)).inode.ino == first.inode.ino
        assert await successor.names(work) == [b"sent", b"unanswered"]
        successor.behind.stop()
    await (await mount(1, 4)).behind.execute(ROOT_INO, RenewSession())
    assert not list((world.folder / "mount1" / "journals").iterdir())


@pytest.mark.parametrize("refused_before_crash", [False, True])
async def test_restarted_data_process_never_replies_from_rejected_journal_entries(
    mount: Mount, world: Any, refused_before_crash: bool
) -> None:
    one = await mount(1)
    other = await mount(2)
    work = await one.busy_in(b"a")
    applied, refused = (CreateInode(work, name, FILE, 0, 0, 0, 1) for name in (b"applied", b"refused"))
    first = await one.do(work, applied, unique=5000)
    await one.behind.sync(work)
    one.link.up.clear()
    await one.do(work, refused, unique=5002)
    world.wait(int(LEASE_TTL) + 1)
    await other.make(work, b"winner")
    if refused_before_crash:
        (lease,) = one.behind._leases.all
        # The journal stays, as it does while the kernel still waits for a reply.
        lease._unanswered.was_any_cancelled = True
        one.link.up.set()
        await lease.release()
    one.behind.stop()
    for generation in (2, 3):
        successor = await mount(1, generation, settled=False)
        assert (await successor.do(work, applied, unique=5000)).inode.ino == first.inode.ino
        created = await successor.do(work, refused, unique=5002)
        assert created.inode.ino == (await other.behind.query(work, Lookup(work, b"refused"))).inode.ino
        successor.behind.stop()
    await (await mount(1, 4)).behind.execute(ROOT_INO, RenewSession())
    assert not list((world.folder / "mount1" / "journals").iterdir())


async def test_a_damaged_journal_is_sent_up_to_the_damage(mount: Mount, world: Any) -> None:
    one = await mount(1)
    work = await one.busy_in(b"a")
    one.link.up.clear()
    for name in (b"first", b"second", b"third"):
        await one.make(work, name)
    one.behind.stop()
    (journal,) = (world.folder / "mount1" / "journals").iterdir()
    journal.write_bytes(journal.read_bytes().replace(b"second", b"secoNd"))
    assert await (await mount(1, 2)).names(work) == [b"first"]


async def test_journal_of_expired_lease_is_accepted_if_others_only_read(mount: Mount, world: Any) -> None:
    one = await mount(1)
    other = await mount(2)
    work = await one.busy_in(b"a")
    one.link.up.clear()
    node = await one.make(work, b"late")
    world.wait(int(LEASE_TTL) + 1)
    assert await other.names(work) == []
    one.link.up.set()
    await one.behind.sync(node)
    assert await other.names(work) == [b"late"]


async def test_a_journal_beyond_the_time_limit_is_refused(mount: Mount, world: Any) -> None:
    one = await mount(1)
    other = await mount(2)
    await one.behind.execute(ROOT_INO, RenewSession(limit=60_000))
    work = await one.busy_in(b"a")
    one.link.up.clear()
    node = await one.make(work, b"late")
    world.wait(61)
    one.link.up.set()
    with pytest.raises(OSError) as raised:
        await one.behind.sync(node)
    assert raised.value.errno == errno.EIO
    assert await other.names(work) == []


@pytest.mark.parametrize("killed", [False, True])
async def test_conflicting_journal_of_expired_lease_is_rejected_and_fsync_fails(
    mount: Mount, world: Any, killed: bool
) -> None:
    one = await mount(1)
    other = await mount(2)
    work = await one.busy_in(b"a")
    apart = await one.make(work, b"apart", DIRECTORY)
    file = await one.make(work, b"file")
    await one.behind.sync(work)
    one.link.up.clear()
    await one.make(apart, b"nobody has met this directory")
    for _ in range(3):
        believed = (await one.write(file, b"loser")).inode
    world.wait(int(LEASE_TTL) + 1)
    await other.write(file, b"winner")
    if killed:
        one.behind.stop()
        one = await mount(1, 2)
    one.link.up.set()
    for node in (apart, file):
        with pytest.raises(OSError) as raised:
            await one.behind.sync(node)
        assert raised.value.errno == errno.EIO
    assert await other.names(apart) == []
    found = await one.behind.query(file, GetSlices(file, 0))
    assert [record.data for _, record in found.slices] == [b"winner"]
    assert found.inode.change > believed.change and found.inode.version > believed.version


async def test_duplicate_of_command_blocked_by_lease_never_takes_effect(mount: Mount, world: Any) -> None:
    one = await mount(1)
    other = await mount(2, take_leases=False)
    work = await one.busy_in(b"a")
    one.link.up.clear()
    making = asyncio.create_task(other.make(work, b"once"))
    while not isinstance(other.link.commands[-1][1], CreateInode):
        await asyncio.sleep(0)
    other.link.up.clear()
    one.link.up.set()
    await one.behind.release_leases()
    head, command = other.link.commands[-1]
    assert decode_reply(command, world.apply(head, command)).leased is not None
    other.link.up.set()
    await making


async def test_quota_is_enforced_exactly_with_concurrent_leases(mount: Mount, world: Any) -> None:
    world.apply(RequestHeader(1, 1, 0), CreateQuotaDirectory(b"claim", 0o777, 1, 0, 300))
    one = await mount(1)
    other = await mount(2)
    tree = (await one.behind.query(ROOT_INO, Lookup(ROOT_INO, b"claim"))).inode.ino

    async def fill(client: Client, work: int) -> None:
        with pytest.raises(OSError) as raised:
            for number in range(301):
                await client.make(work, b"%d" % number)
        assert raised.value.errno == errno.ENOSPC

    places = await one.busy_in(b"a", tree), await other.busy_in(b"b", tree)
    await asyncio.gather(*map(fill, (one, other), places, strict=True))
    assert (await one.behind.query(tree, GetUsage(tree))).usage.files == 300


async def test_locked_file_is_not_leased(mount: Mount) -> None:
    one = await mount(1)
    other = await mount(2)
    work = await one.busy_in(b"a")
    file = await one.make(work, b"file")
    await one.do(file, SetLock(file, FileLock(1, 1, 0, 9, True)))
    await one.do(work, Rename(work, b"file", work, b"renamed", 1))
    one.link.up.clear()
    with pytest.raises(BlockingIOError):
        await other.do(file, SetLock(file, FileLock(2, 1, 0, 9, True)))


@pytest.mark.parametrize("expires", [False, True])
async def test_listing_shows_own_changes_whose_journal_overtakes_its_reply(
    mount: Mount, world: Any, expires: bool
) -> None:
    one = await mount(1)
    work = await one.busy_in(b"a")
    file = await one.make(work, b"file")
    await one.behind.sync(work)
    call = one.link.call

    async def answer_listing_before_journal(kind: int, group: int, pack: Any, payload: bytes, *, length: int) -> Any:
        if kind != META_READ or not isinstance(query := decode_query(payload), ListDirectory):
            return await call(kind, group, pack, payload, length=length)
        reply = world.query(RequestHeader(1, 1, 0, 1), query)
        one.link.up.set()
        await one.behind.sync(work)
        return SimpleNamespace(payload=encode(reply))

    one.link.call = answer_listing_before_journal
    one.link.up.clear()
    await one.write(file, b"unsent")
    world.wait(int(LEASE_TTL) + 1 if expires else 0)
    (entry,) = (await one.behind.query(work, ListDirectory(work, 0, 10))).entries
    assert entry.inode.size == len(b"unsent")


def _stored_lease(world: Any, node: int) -> int:
    return Partition(world.engine, 1, 0).inode(node).lease


async def test_command_that_needs_metaserver_is_not_starved_by_leased_changes(mount: Mount) -> None:
    one = await mount(1)
    work = await one.busy_in(b"a")
    apart = await one.make(work, b"apart", DIRECTORY)
    nameless = asyncio.create_task(one.do(apart, CreateInode(apart, None, FILE, 0, 0, 0, 1)))
    for number in range(300):
        await one.behind.execute(work, CreateInode(work, b"%d" % number, FILE, 0, 0, 0, 1))
        await asyncio.sleep(0)
    assert nameless.done()


async def test_directory_rename_within_quota_directory_needs_no_lease_on_root(mount: Mount, world: Any) -> None:
    world.apply(RequestHeader(1, 1, 0), CreateQuotaDirectory(b"claim", 0o777, 1, 0, 0))
    one = await mount(1)
    other = await mount(2)
    tree = (await one.behind.query(ROOT_INO, Lookup(ROOT_INO, b"claim"))).inode.ino
    work = await one.busy_in(b"a", tree)
    into = await one.make(work, b"into", DIRECTORY)
    for name in (b"first", b"second"):
        await one.make(work, name, DIRECTORY)
    await one.do(work, Rename(work, b"first", into, b"first", 1))
    assert ROOT_INO not in [each.ino for _, each in one.link.commands if isinstance(each, AcquireLease)]
    await one.behind.release_leases()
    await other.busy_in(b"b")
    await other.make(ROOT_INO, b"in the root")
    assert _stored_lease(world, ROOT_INO)
    other.link.up.clear()
    await asyncio.wait_for(one.do(work, Rename(work, b"second", into, b"second", 1)), 5)


async def test_recalled_directory_is_not_leased_again_as_rename_target(mount: Mount, world: Any) -> None:
    one = await mount(1)
    other = await mount(2, take_leases=False)
    shared = await other.make(ROOT_INO, b"shared", DIRECTORY)
    work = await one.busy_in(b"a")
    for name in (b"first", b"second"):
        await one.make(work, name)
    await one.do(work, Rename(work, b"first", shared, b"first", 1))
    await other.make(shared, b"other")
    one.behind._acquirer.policy._paused_until = float("-inf")
    await one.do(work, Rename(work, b"second", shared, b"second", 1))
    assert not _stored_lease(world, shared)


async def test_slow_lease_release_delays_next_lease_so_that_waiter_is_served(mount: Mount, world: Any) -> None:
    one = await mount(1)
    other = await mount(2, take_leases=False)
    fresh = await other.make(ROOT_INO, b"fresh", DIRECTORY)
    work = await one.busy_in(b"a")
    (lease,), now = one.behind._leases.all, one.behind.clock.monotonic()
    one.behind.clock = SimpleNamespace(monotonic=lambda: now)
    listing = asyncio.create_task(other.names(work))
    while not lease.ending:
        await asyncio.sleep(0)
    # Releasing the lease takes two seconds.
    now += 2
    await lease.release()
    for number in range(MIN_CHANGES_PER_SECOND):
        await one.make(fresh, b"%d" % number)
    assert not _stored_lease(world, fresh)
    await listing


async def test_mount_continues_after_journal_of_valid_lease_is_rejected(mount: Mount, world: Any) -> None:
    """The journal is rejected because another mount has used one of its inode numbers."""
    one = await mount(1)
    other = await mount(2)
    work = await one.busy_in(b"a")
    elsewhere = await other.busy_in(b"b")
    await one.make(work, b"sent")
    await one.behind.sync(work)
    one.link.up.clear()
    node = await one.make(work, b"refused")
    other.behind._acquirer._contexts[0].ino_pool._ranges.insert(0, range(node, node + 1))
    await other.behind.sync(await other.make(elsewhere, b"thief"))
    one.link.up.set()
    with pytest.raises(OSError) as raised:
        await asyncio.wait_for(one.behind.sync(work), 5)
    assert raised.value.errno == errno.EIO
    assert await one.names(work) == [b"sent"]


async def test_late_journal_does_not_conflict_with_command_of_same_mount(mount: Mount, world: Any) -> None:
    one = await mount(1)
    other = await mount(2, take_leases=False)
    outside = await other.make(ROOT_INO, b"outside", DIRECTORY)
    await other.make(outside, b"moved")
    work = await one.busy_in(b"a")
    one.behind._acquirer.policy.on_ineffective(outside, one.behind.clock.monotonic() + 60)
    one.link.up.clear()
    moving = asyncio.create_task(one.do(outside, Rename(outside, b"moved", work, b"moved", 1)))
    for _ in range(10):
        await asyncio.sleep(0)
    node = await one.make(work, b"late")
    world.wait(int(LEASE_TTL) + 1)
    one.link.up.set()
    await moving
    await one.behind.sync(node)
    assert await other.names(work) == [b"late", b"moved"]


async def test_late_journal_does_not_conflict_on_file_that_it_only_releases(mount: Mount, world: Any) -> None:
    one = await mount(1)
    other = await mount(2)
    work = await one.busy_in(b"a")
    file = await one.make(work, b"file")
    await one.behind.sync(work)
    one.link.up.clear()
    node = await one.make(work, b"late")
    appending = asyncio.create_task(one.do(file, Append(file, [Slice(0, 1, data=b"!")], 1)))
    for _ in range(10):
        await asyncio.sleep(0)
    world.wait(int(LEASE_TTL) + 1)
    await other.write(file, b"other")
    one.link.up.set()
    assert (await appending).inode.size == len(b"other!")
    await one.behind.sync(node)
    assert await other.names(work) == [b"file", b"late"]


async def test_fsync_fails_if_metaserver_does_not_know_the_lease(mount: Mount) -> None:
    one = await mount(1)
    work = await one.busy_in(b"a")
    await one.behind.remote.execute(ROOT_INO, ReleaseLeases())
    with pytest.raises(OSError) as raised:
        await one.behind.sync(await one.make(work, b"dropped"))
    assert raised.value.errno == errno.EIO


async def _overtaken(mount: Mount, world: Any) -> tuple[Client, Client, int]:
    """Return a disconnected mount with an unsent write, a second mount that has since written, and the inode."""
    one = await mount(1)
    other = await mount(2)
    work = await one.busy_in(b"a")
    file = await one.make(work, b"file")
    await one.behind.sync(work)
    one.link.up.clear()
    await one.write(file, b"loser")
    world.wait(int(LEASE_TTL) + 1)
    await other.write(file, b"winner")
    await other.busy_in(b"b")
    await other.do(work, Rename(work, b"file", work, b"renamed", 1))
    return one, other, file


@pytest.mark.virtual_time
async def test_restarted_data_process_waits_for_lease_of_dead_mount_to_expire(mount: Mount, world: Any) -> None:
    """It sends no heartbeats before it serves, and only commands advance the partition's clock."""
    one, other, file = await _overtaken(mount, world)
    assert _stored_lease(world, file)
    for client in (one, other):
        client.behind.stop()
        client.link.up.clear()
    world.wait(int(LEASE_TTL) - 1)
    starting = asyncio.create_task(mount(1, 2))
    assert not (await asyncio.wait([starting], timeout=0.1))[0]
    world._wall += 2000
    await asyncio.wait_for(starting, 5)


async def test_lost_write_is_reported_again_if_process_dies_before_replying(mount: Mount, world: Any) -> None:
    one, _, file = await _overtaken(mount, world)
    one.link.up.set()

    async def fsync(client: Client, *, dies: bool) -> None:
        with pytest.raises(OSError):
            await client.behind.sync(file)
        if dies:
            client.behind.stop()

    await asyncio.create_task(fsync(one, dies=True))
    await asyncio.create_task(fsync(await mount(1, 2), dies=False))
    await (await mount(1, 3)).behind.sync(file)


async def test_negative_lookups_count_toward_lease_memory(mount: Mount, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "curve_storage.fs.client.write_behind.entry_fetching._MAX_PREFETCHED_NAMES", 0
    )  # This simulates a directory that is too large to prefetch.
    one = await mount(1)
    await one.busy_in(b"a")
    await one.make(ROOT_INO, b"in the root")
    (lease,) = one.behind._leases.all
    before = lease.memory_estimate
    for number in range(100):
        await one.behind.query(ROOT_INO, Lookup(ROOT_INO, b"%0200d" % number), expected=(errno.ENOENT,))
    assert lease.memory_estimate - before >= 100 * 200


@pytest.mark.parametrize("count", [5, MAX_PAGE_ITEMS, MAX_PAGE_ITEMS + 1])
async def test_leased_directory_entries_are_prefetched_and_count_toward_lease_memory(mount: Mount, count: int) -> None:
    one = await mount(1)
    other = await mount(2, take_leases=False)
    await one.busy_in(b"a")
    old = await other.make(ROOT_INO, b"old", DIRECTORY)
    names = [b"%d" % number for number in range(count)]
    for name in names:
        await other.make(old, name)
    for number in range(20):
        await one.make(old, b"new%d" % number)
    await one.do(old, Remove(old, names.pop(), False, 1))
    one.link.up.clear()
    async with asyncio.timeout(5):
        await one.make(old, b"without a question")
        await one.make(old, b"%d" % (count - 1))
        for name in names:
            assert one.behind._leases.find(old).inodes.get(keys.prefix(1, 0) + keys.key(keys.ENTRY, old) + name)
    assert sum(lease.memory_estimate for lease in one.behind._leases.all) >= count * 200


def test_lease_backoff_grows_for_contended_directory() -> None:
    policy = LeasePolicy()

    def asks(directory: int, now: float) -> bool:
        for _ in range(MIN_CHANGES_PER_SECOND):
            policy.on_change(now)
        return policy.should_acquire(directory, now)

    assert not policy.should_acquire(5, 0.0)
    policy.on_contention(5, 0.0)
    assert [asks(6, 0.0), asks(6, 0.25)] == [False, True]
    assert [asks(5, INITIAL_BACKOFF - 0.1), asks(5, INITIAL_BACKOFF)] == [False, True]
    policy.on_contention(5, INITIAL_BACKOFF)
    end = (1 + BACKOFF_FACTOR) * INITIAL_BACKOFF
    assert [asks(5, end - 0.1), asks(5, end)] == [False, True]


@pytest.mark.parametrize("killed", [False, True])
async def test_lost_write_is_reported_to_every_handle_that_was_open(mount: Mount, world: Any, killed: bool) -> None:
    """A spawned child closes its copy of the descriptor and ignores the result, which must not consume the error."""

    def served(client: Client) -> FilesystemOperations:
        files = Filesystem(client.behind, Mock(), world.folder / "mount1", SystemClock())
        files.kernel = Mock()
        return FilesystemOperations(files)

    one, _, file = await _overtaken(mount, world)
    requests = served(one)
    request = Request(0, False, 0, 0, 0)
    handles = [(await requests._files.open(unique, file, os.O_RDWR))[0] for unique in (1, 2)]
    one.link.up.set()
    await one.behind.release_leases()
    with pytest.raises(OSError, match="Input/output"):
        await asyncio.create_task(requests._flush(request, file, memoryview(abi.FLUSH_IN.pack(handles[0], 0, 0, 0))))
    if killed:
        one.behind.stop()
        requests = served(await mount(1, 2))
    for handle in handles:
        with pytest.raises(OSError, match="Input/output"):
            await asyncio.create_task(requests.fsync(request, file, handle, False))
    await requests.fsync(request, file, (await requests._files.open(3, file, os.O_RDWR))[0], False)


async def test_command_waiting_for_disk_space_does_not_pin_cached_replies(mount: Mount, world: Any) -> None:
    one = await mount(1, take_leases=False)
    space = asyncio.Event()
    call = one.link.call

    async def disk_full(kind: int, group: int, pack: Any, payload: bytes, *, length: int) -> Any:
        pack(1, None)
        while kind == META_OP and isinstance(decode_command(payload), CreateInode) and not space.is_set():
            await asyncio.sleep(0)
            pack(1, StoreReadOnly("the metaserver's disk is full"))
        return await call(kind, group, pack, payload, length=length)

    one.link.call = disk_full
    making = asyncio.create_task(one.make(ROOT_INO, b"waits"))
    for _ in range(50):
        await one.do(ROOT_INO, SetAttributes(ROOT_INO, 1))
    kept = len(sessions.load(Partition(world.engine, 1, 0), 1).replies)
    space.set()
    await making
    assert kept <= 3 and await one.names(ROOT_INO) == [b"file", b"waits"]
