"""Test read leases with the real client and metadata logic, over a link that the test can pause or cut."""

import asyncio
import errno
import os
import stat
import time
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.clock import SystemClock
from curve_storage.fs.admin import dump, dump_importer, fsck
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.data.reader import ContentReader
from curve_storage.fs.client.read_cache import cache, inodes, lease, policy
from curve_storage.fs.client.write_behind.lease_policy import MIN_CHANGES_PER_SECOND
from curve_storage.fs.metadata import keys, queries
from curve_storage.fs.metadata.ops import leases, read_leases
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import INLINE_LIMIT, ROOT_INO, FileLock, Slice
from curve_storage.fs.protocol.requests.attributes import GetInode, GetXattr, SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, META_OP, Reply
from curve_storage.fs.protocol.requests.codec import decode_command
from curve_storage.fs.protocol.requests.directories import (
    INODES_PER_LISTING_GROUP,
    CreateInode,
    GetListings,
    Link,
    ListDirectory,
    Lookup,
    Remove,
    Rename,
)
from curve_storage.fs.protocol.requests.leases import LEASE_TTL, LEASE_VALID_SECONDS, AcquireLease, ReplayJournal
from curve_storage.fs.protocol.requests.locks import SetLock
from curve_storage.fs.protocol.requests.read_leases import (
    MAX_READ_LEASES_PER_MOUNT,
    AcquireReadLease,
    ReleaseReadLease,
    read_range_of,
)
from curve_storage.fs.protocol.requests.sessions import EvictSession, RenewMaintenance
from curve_storage.fs.protocol.requests.slices import FILES_PER_GROUP, Allocate, Append, GetSlices, GetSmallFiles, Write
from curve_storage.fs.protocol.requests.trash import SetTrashRetention
from curve_storage.fs.snapshots import restore
from curve_storage.objectstore.api import MARKER_NAME
from tests.support.lease_client import DIRECTORY, FILE, Client, Mount
from tests.unit.fs.maintenance.conftest import Maintenance
from tests.unit.fs.maintenance.trees import BLOCK, Trees

FILES = policy.MIN_INODES + 8
TTL = int(LEASE_TTL)


async def settle() -> None:
    """Let the background tasks of the mounts finish the requests that they have begun."""
    for _ in range(50):
        await asyncio.sleep(0)


async def is_blocked(task: asyncio.Task[Any]) -> bool:
    return not (await asyncio.wait([task], timeout=0.05))[0]


async def walk(client: Client, directory: int) -> dict[bytes, Any]:
    """Return what listings, lookups and requests for inodes and extended attributes report about a tree."""
    query = client.behind.query
    found: dict[bytes, Any] = {
        b".": (await query(directory, GetInode(directory))).inode,
        b"absent?": (await query(directory, Lookup(directory, b"absent"), expected=(errno.ENOENT,))).errno,
    }
    for entry in (await query(directory, ListDirectory(directory, 0, MAX_PAGE_ITEMS))).entries:
        ino = entry.inode.ino
        found[entry.name] = (
            entry.inode,
            (await query(directory, Lookup(directory, entry.name))).inode,
            (await query(ino, GetInode(ino))).inode,
            (await query(ino, GetXattr(ino, None))).data,
            await walk(client, ino) if entry.inode.is_directory else None,
        )
    return found


async def slices_of(client: Client, ino: int) -> list[bytes]:
    return [each.data for _, each in (await client.behind.query(ino, GetSlices(ino, 0))).slices]


class Scene:
    """The quota directory `top` with small files in `directory`, a mount that caches, and one that does not."""

    def __init__(self, world: Any, reader: Client, writer: Client, trees: Trees) -> None:
        self.world = world
        self.reader = reader
        self.writer = writer
        self.trees = trees
        self.cache = reader.behind.read_cache
        self.top = self.directory = 0
        self.files: list[int] = []

    async def add_files(self, count: int) -> None:
        for number in range(len(self.files), len(self.files) + count):
            self.files.append(await self.writer.make(self.directory, b"%d" % number))
            await self.writer.write(self.files[-1], b"data %d" % number)

    async def fill_cache(self, reader: Client | None = None) -> dict[bytes, Any]:
        """Walk the tree until the reader has a lease and answers from its cache, and return what it has seen."""
        reader = reader or self.reader
        for _ in range(2):
            await walk(reader, self.top)
            await settle()
        reader.link.queries.clear()
        seen = await walk(reader, self.top)
        assert reader.link.queries == []
        return seen

    def has_lease(self) -> bool:
        return bool(read_leases._load(Partition(self.world.engine, 1, 0)).leases)

    def chmod(self) -> asyncio.Task[Reply]:
        return asyncio.create_task(self.writer.do(self.files[0], SetAttributes(self.files[0], 2, mode=FILE | 0o111)))

    async def mode_seen_by_reader(self) -> int:
        return (await self.reader.behind.query(self.files[0], GetInode(self.files[0]))).inode.mode & 0o777


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Stop the monotonic clock of the mounts. A test advances it by adding to `now`."""
    made = SimpleNamespace(now=time.monotonic())
    monkeypatch.setattr(SystemClock, "monotonic", lambda _: made.now)
    return made


@pytest.fixture
async def scene(clock: SimpleNamespace, mount: Mount, world: Any) -> Scene:
    (world.store / MARKER_NAME).write_bytes(world.stores().marker(0))
    worker = Maintenance(world, 1000)
    # The worker needs a link that delivers its recalls.
    worker.metadata.calls = (await mount(9)).link
    worker.metadata._stall = StallMonitor(SystemClock(), "test")
    worker.metadata.on_own_lease = None
    await worker.do(RenewMaintenance())
    made = Scene(world, await mount(2), await mount(3, take_leases=False), Trees(worker))
    await made.trees.claim("a")
    made.top = await made.trees.ino("a")
    made.directory = await made.writer.make(made.top, b"directory", DIRECTORY)
    await made.add_files(FILES)
    made.cache.enabled = True
    return made


# ---- Caching


async def test_walk_of_a_cached_tree_sends_no_requests(scene: Scene) -> None:
    await scene.fill_cache()
    hits = scene.cache.hits
    misses = scene.cache.misses
    scene.reader.link.up.clear()
    assert await asyncio.wait_for(walk(scene.reader, scene.top), 5) == await walk(scene.writer, scene.top)
    assert scene.cache.hits >= hits + 3 * FILES and scene.cache.misses == misses > 0


async def test_disabled_cache_acquires_no_lease(scene: Scene) -> None:
    scene.cache.enabled = False
    await walk(scene.reader, scene.top)
    await settle()
    assert not scene.has_lease()


async def test_lease_is_acquired_only_after_many_different_inodes_were_read(scene: Scene) -> None:
    for ino in scene.files[: policy.MIN_INODES - 1] * 2:
        await scene.reader.behind.query(ino, GetInode(ino))
    await settle()
    assert not scene.has_lease()
    await scene.reader.behind.query(scene.files[-1], GetInode(scene.files[-1]))
    await settle()
    assert scene.has_lease()


async def test_root_directory_is_not_cached(scene: Scene) -> None:
    # This leases the root's own range, in the part of the file system that is outside of all quota directories.
    for ino in [await scene.writer.make(ROOT_INO, b"%d" % number) for number in range(FILES)]:
        await scene.reader.behind.query(ino, GetInode(ino))
    await settle()
    before = await scene.reader.names(ROOT_INO)
    await scene.reader.behind.query(ROOT_INO, Lookup(ROOT_INO, b"new"), expected=(errno.ENOENT,))
    created = await scene.writer.make(ROOT_INO, b"new")
    assert scene.has_lease()
    assert (await scene.reader.behind.query(ROOT_INO, Lookup(ROOT_INO, b"new"))).inode.ino == created
    assert await scene.reader.names(ROOT_INO) == sorted([*before, b"new"])


async def test_reply_that_was_sent_before_the_lease_began_is_not_cached(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = scene.reader.link.call
    deliver = asyncio.Event()

    async def delay_one_reply(*arguments: Any, **named: Any) -> Any:
        monkeypatch.setattr(scene.reader.link, "call", call)
        reply = await call(*arguments, **named)
        await deliver.wait()
        return reply

    monkeypatch.setattr(scene.reader.link, "call", delay_one_reply)
    delayed = asyncio.create_task(scene.mode_seen_by_reader())
    await settle()
    await scene.chmod()
    await scene.reader.names(scene.directory)
    await settle()
    deliver.set()
    assert scene.has_lease() and await delayed == 0o644
    assert await scene.mode_seen_by_reader() == 0o755


# ---- Changes

Change = Callable[[Client, int, int], Awaitable[Any]]
CHANGES: dict[str, Change] = {
    "write": lambda client, _, ino: client.write(ino, b"new and longer"),
    "append": lambda client, _, ino: client.do(ino, Append(ino, [Slice(0, 4, data=b"more")], 2)),
    "truncate": lambda client, _, ino: client.do(ino, SetAttributes(ino, 2, size=0)),
    "punch a hole": lambda client, _, ino: client.do(ino, Allocate(ino, 0, 100, True, True, 2)),
    "chmod": lambda client, _, ino: client.do(ino, SetAttributes(ino, 2, mode=FILE | 0o111)),
    "xattr": lambda client, _, ino: client.do(ino, SetXattr(ino, b"user.a", b"value", 2)),
    "rename": lambda client, parent, _: client.do(parent, Rename(parent, b"0", parent, b"absent", 2)),
    "replace": lambda client, parent, _: client.do(parent, Rename(parent, b"1", parent, b"0", 2)),
    "link": lambda client, parent, ino: client.do(parent, Link(ino, parent, b"absent", 2)),
    "unlink": lambda client, parent, _: client.do(parent, Remove(parent, b"0", False, 2)),
    "create": lambda client, parent, _: client.make(parent, b"absent"),
}
"""Each change takes the mount that makes it, the directory and the file `0` in it."""


@pytest.mark.parametrize("own", [False, True], ids=["another mount", "the reader"])
@pytest.mark.parametrize("change", CHANGES)
async def test_change_is_visible_to_the_reader_as_soon_as_it_returns(scene: Scene, change: str, own: bool) -> None:
    before = await scene.fill_cache()
    ino = scene.files[0]
    for each in scene.files[1], ino, ino:
        await slices_of(scene.reader, each)
    assert scene.cache.answer(ino, GetSlices(ino, 0)) is not None
    await CHANGES[change](scene.reader if own else scene.writer, scene.directory, ino)
    seen = await slices_of(scene.reader, ino), await walk(scene.reader, scene.top)
    assert seen == (await slices_of(scene.writer, ino), await walk(scene.writer, scene.top)) and seen[1] != before


async def test_change_recalls_the_leases_of_all_readers(scene: Scene, mount: Mount) -> None:
    second = await mount(4)
    second.behind.read_cache.enabled = True
    before = await scene.fill_cache(), await scene.fill_cache(second)
    await scene.chmod()
    assert await walk(second, scene.top) == await walk(scene.reader, scene.top) not in before


async def test_change_in_another_quota_directory_does_not_recall_the_lease(scene: Scene) -> None:
    await scene.trees.claim("b")
    other = await scene.trees.ino("b")
    await scene.fill_cache()
    scene.reader.link.up.clear()
    await asyncio.wait_for(scene.writer.make(other, b"file"), 5)
    assert read_range_of(other) == read_range_of(scene.top) and scene.has_lease()


@pytest.mark.parametrize("own", [False, True], ids=["another mount", "the reader"])
async def test_changes_under_a_write_lease_are_visible_to_the_reader(scene: Scene, mount: Mount, own: bool) -> None:
    holder = scene.reader if own else await mount(4)
    # These changes make the holder request a write lease for its next change.
    for number in range(MIN_CHANGES_PER_SECOND):
        await holder.make(ROOT_INO, b"%d" % number)
    await holder.behind.sync(ROOT_INO)
    await scene.fill_cache()
    holder.link.commands.clear()
    created = await holder.make(scene.directory, b"absent")
    sent = {type(command) for _, command in holder.link.commands}
    assert AcquireLease in sent and CreateInode not in sent
    assert (await scene.reader.behind.query(scene.directory, Lookup(scene.directory, b"absent"))).inode.ino == created
    # A third mount's listing ends the write lease, which would otherwise hide a stale cache from its holder.
    await scene.writer.names(scene.directory)
    assert b"absent" in await scene.reader.names(scene.directory)


async def test_reader_sees_its_own_journaled_change_after_its_write_lease_has_expired(
    scene: Scene, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader = scene.reader
    call = scene.reader.link.call
    deliver = asyncio.Event()
    for number in range(MIN_CHANGES_PER_SECOND):
        await reader.make(ROOT_INO, b"%d" % number)
    ino = await reader.make(scene.directory, b"inner", DIRECTORY)
    await reader.behind.sync(ino)

    async def delay_journal(kind: int, group: int, pack: Any, payload: bytes, *, length: int) -> Any:
        if kind == META_OP and isinstance(decode_command(payload), ReplayJournal):
            await deliver.wait()
        return await call(kind, group, pack, payload, length=length)

    monkeypatch.setattr(reader.link, "call", delay_journal)
    directory = scene.directory
    await reader.do(directory, SetAttributes(directory, 2, mode=DIRECTORY | 0o777))
    scene.world.wait(TTL + 1)
    clock.now += TTL + 1
    for each in scene.files:
        await reader.behind.query(each, GetInode(each))
    await settle()
    # The metaserver reports the directory as it was before the journal, and without a write lease.
    listing = asyncio.create_task(reader.names(scene.top))
    assert await is_blocked(listing) and scene.has_lease()
    reading = asyncio.create_task(reader.behind.query(directory, GetInode(directory)))
    await settle()
    deliver.set()
    assert (await reading).inode.mode & 0o777 == 0o777
    await listing


async def test_late_journal_of_another_mount_recalls_the_lease(scene: Scene, mount: Mount) -> None:
    holder = await mount(4)
    work = await holder.busy_in(b"busy", scene.directory)
    holder.link.up.clear()
    await holder.make(work, b"late")
    scene.world.wait(TTL + 1)
    await scene.fill_cache()
    holder.link.up.set()
    await holder.behind.sync(work)
    assert await scene.reader.names(work) == [b"late"]


async def block_late_journal(scene: Scene, holder: Client) -> tuple[int, asyncio.Task[None]]:
    """Let a journal that creates `late` wait for a dead reader. Return its directory and the task that syncs it."""
    work = await holder.busy_in(b"busy", scene.directory)
    holder.link.up.clear()
    await holder.make(work, b"late")
    scene.world.wait(TTL + 1)
    await scene.fill_cache()
    scene.reader.link.up.clear()
    holder.link.up.set()
    syncing = asyncio.create_task(holder.behind.sync(work))
    assert await is_blocked(syncing)
    return work, syncing


async def test_third_mount_does_not_overtake_a_late_journal_that_waits_for_a_reader(scene: Scene, mount: Mount) -> None:
    holder = await mount(4)
    work, syncing = await block_late_journal(scene, holder)
    # A lock needs no read lease to end, but it would take the inode away from the expired write lease.
    lock = FileLock(session=0, owner=1, start=0, last=100, exclusive=False)
    locking = asyncio.create_task(scene.writer.do(work, SetLock(work, lock)))
    assert await is_blocked(locking)
    holder.link.up.clear()
    scene.world.wait(TTL + 1)
    creating = asyncio.create_task(scene.writer.make(work, b"later"))
    assert await is_blocked(creating)
    holder.link.up.set()
    await asyncio.wait_for(asyncio.gather(syncing, locking, creating), 5)
    assert await scene.writer.names(work) == [b"late", b"later"]


async def test_resent_late_journal_still_waits_for_the_reader_and_gets_no_grant(scene: Scene, mount: Mount) -> None:
    holder = await mount(4)
    work, syncing = await block_late_journal(scene, holder)
    journal = [command for _, command in holder.link.commands if isinstance(command, ReplayJournal)][-1]
    assert (await holder.behind.remote.try_execute(work, journal)).leased.shared
    assert (await holder.behind.remote.try_execute(work, ReplayJournal(journal.lease, 0, []))).grant is None
    syncing.cancel()


async def test_later_change_of_the_same_mount_does_not_overtake_a_late_journal(scene: Scene, mount: Mount) -> None:
    holder = await mount(4)
    work, syncing = await block_late_journal(scene, holder)
    # No read lease covers this directory.
    elsewhere = await scene.writer.make(ROOT_INO, b"elsewhere", DIRECTORY)
    creating = asyncio.create_task(holder.make(elsewhere, b"done"))
    assert await is_blocked(creating)
    scene.world.wait(TTL + 1)
    await asyncio.wait_for(creating, 5)
    assert await scene.writer.names(work) == [b"late"]
    await syncing


@pytest.mark.parametrize("reinstated", [False, True])
async def test_mount_with_a_late_journal_gets_no_other_lease(scene: Scene, mount: Mount, reinstated: bool) -> None:
    holder = (await mount(4)).behind.remote
    ino = scene.files[0]
    lease_id = (await holder.execute(ino, AcquireLease(ino, True, None))).grant.lease
    in_other_range = await scene.writer.make(scene.top, b"other")
    scene.world.wait(TTL + 1)
    if reinstated:
        await scene.reader.behind.remote.execute(ino, AcquireReadLease(scene.top, 0, [read_range_of(ino)]))
        assert (await holder.try_execute(ino, ReplayJournal(lease_id, 0, [SetAttributes(ino, 2, uid=1)]))).leased
    reply = await holder.try_execute(in_other_range, AcquireLease(in_other_range, False, None))
    assert reply.leased.lease == lease_id


async def test_late_journal_of_a_dead_mount_stops_blocking_others(scene: Scene, mount: Mount) -> None:
    holder = await mount(4)
    work, syncing = await block_late_journal(scene, holder)
    holder.link.up.clear()
    syncing.cancel()
    scene.world.wait(2 * TTL)
    await asyncio.wait_for(scene.writer.make(work, b"later"), 5)


async def test_late_journal_is_protected_for_as_long_as_it_makes_progress(scene: Scene, mount: Mount) -> None:
    holder = (await mount(4)).behind.remote
    ino = scene.files[0]
    lease_id = (await holder.execute(ino, AcquireLease(ino, False, None))).grant.lease
    batches = [ReplayJournal(lease_id, first, [SetAttributes(ino, 2, uid=first)]) for first in range(4)]
    scene.world.wait(TTL + 1)
    await scene.fill_cache()
    scene.reader.link.up.clear()
    assert (await holder.try_execute(ino, batches[0])).leased
    scene.world.wait(TTL + 1)
    for batch in batches:
        await holder.execute(ino, batch)
        scene.world.wait(TTL - 1)
        assert (await scene.writer.behind.remote.try_execute(ino, SetAttributes(ino, 2, gid=1))).leased


async def test_recovered_journal_does_not_wait_behind_one_that_a_reader_blocks(scene: Scene, mount: Mount) -> None:
    await scene.trees.claim("b")
    holder = await mount(4)
    blocked, other = [await holder.busy_in(b"busy", each) for each in (scene.directory, await scene.trees.ino("b"))]
    holder.link.up.clear()
    for directory in blocked, other:
        await holder.make(directory, b"late")
    holder.behind.stop()
    scene.world.wait(TTL + 1)
    await scene.fill_cache()
    scene.reader.link.up.clear()
    recovering = asyncio.create_task(mount(4, 2))
    async with asyncio.timeout(5):
        while not await scene.writer.names(other):
            await settle()
        assert not recovering.done()
        scene.world.wait(TTL + 1)
        await recovering
    assert await scene.writer.names(blocked) == await scene.writer.names(other) == [b"late"]


async def test_reinstated_leases_count_towards_the_limit(
    scene: Scene, mount: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "MAX_LEASES", 2)
    expired = []
    for session, ino in enumerate(scene.files[:3], 4):
        holder = (await mount(session)).behind.remote
        expired.append((holder, ino, (await holder.execute(ino, AcquireLease(ino, False, None))).grant.lease))
        scene.world.wait(TTL + 1)
    await scene.fill_cache()
    for holder, ino, lease_id in expired:
        assert (await holder.try_execute(ino, ReplayJournal(lease_id, 0, [SetAttributes(ino, 2, uid=1)]))).leased
    assert len(Partition(scene.world.engine, 1, 0).state.leases) == 2


async def test_clone_of_a_cached_tree_is_visible_and_independent(scene: Scene) -> None:
    before = await scene.fill_cache()
    behind = scene.reader.behind
    assert (await behind.query(ROOT_INO, Lookup(ROOT_INO, b"b"), expected=(errno.ENOENT,))).errno
    await restore.clone(scene.trees.session, "a", restore.Target("b"))
    clone = (await behind.query(ROOT_INO, Lookup(ROOT_INO, b"b"))).inode.ino
    assert await walk(scene.reader, scene.top) == await walk(scene.writer, scene.top)
    source = scene.top
    scene.top = clone
    assert await scene.fill_cache() == await walk(scene.writer, clone)
    await scene.writer.make(clone, b"absent")
    assert await scene.reader.names(clone) == [b"absent", b"directory"]
    assert (await walk(scene.reader, source)).keys() == before.keys()


@pytest.mark.parametrize("to_trash", [False, True])
async def test_deletion_of_the_quota_directory_is_visible_to_the_reader(scene: Scene, to_trash: bool) -> None:
    async def outcome(client: Client) -> object:
        try:
            return await walk(client, scene.top)
        except OSError as error:
            return error.errno

    await scene.trees.worker.do(SetTrashRetention(600))
    before = await scene.fill_cache()
    await scene.trees.delete_claim("a", to_trash=to_trash)
    assert await outcome(scene.reader) == await outcome(scene.writer) != before


async def test_file_is_readable_after_compaction_and_garbage_collection(scene: Scene) -> None:
    trees = scene.trees
    behind = scene.reader.behind
    for number in range(4):
        ino = await trees.write("a/directory/large", offset=number * BLOCK // 2)
    objects = SliceStore(scene.world.stores(), behind, StallMonitor(SystemClock(), "test"), 1)
    await scene.fill_cache()
    for each in scene.files[-1], ino:
        await slices_of(scene.reader, each)
    assert scene.cache.answer(ino, GetSlices(ino, 0)) is not None
    content = await ContentReader(ino, behind, objects).read(0, 4 * BLOCK)
    old_objects = trees.worker.objects()
    await trees.worker.compactor.compact_tree((await trees.worker.ask(GetInode(ino))).inode, 2)
    await trees.collect()
    assert old_objects and old_objects.keys().isdisjoint(trees.worker.objects())
    objects = SliceStore(scene.world.stores(), behind, StallMonitor(SystemClock(), "test"), 1)
    assert await ContentReader(ino, behind, objects).read(0, 4 * BLOCK) == content


# ---- The end of a lease


async def test_dead_reader_delays_a_writer_until_its_lease_expires(scene: Scene) -> None:
    await scene.fill_cache()
    scene.reader.link.up.clear()
    scene.reader.behind.stop()
    writing = scene.chmod()
    scene.world.wait(TTL - 1)
    assert await is_blocked(writing)
    scene.world.wait(2)
    await asyncio.wait_for(writing, 5)


async def test_reader_that_ignores_recalls_cannot_renew_or_replace_its_lease(scene: Scene) -> None:
    async def acquire(number: int) -> int:
        request = AcquireReadLease(scene.top, number, [read_range_of(scene.top)])
        return (await scene.reader.behind.remote.execute(scene.top, request)).lease

    number = await acquire(0)
    assert await acquire(number) == number != 0
    writing = scene.chmod()
    assert await is_blocked(writing)
    for _ in range(TTL + 1):
        assert await acquire(number) == await acquire(0) == 0
        scene.world.wait(1)
    await asyncio.wait_for(writing, 5)
    scene.world.wait(read_leases.CONTENDED_MS // 1000 - TTL)
    assert await acquire(0)


async def test_reader_cannot_block_a_command_by_leasing_its_ranges_in_turn(scene: Scene) -> None:
    async def acquire(ino: int) -> int:
        request = AcquireReadLease(scene.top, 0, [read_range_of(ino)])
        return (await scene.reader.behind.remote.execute(scene.top, request)).lease

    writer = scene.writer.behind.remote
    grant = (await writer.execute(scene.top, AcquireLease(scene.top, True, None))).grant
    await writer.execute(scene.top, ReplayJournal(grant.lease, 0, [], last=True))
    far = await scene.writer.make(scene.directory, b"far")
    assert read_range_of(far) != read_range_of(scene.directory)
    assert await acquire(scene.directory)
    removing = asyncio.create_task(scene.writer.do(scene.directory, Remove(scene.directory, b"far", False, 2)))
    assert await is_blocked(removing)
    await scene.reader.behind.remote.execute(scene.top, ReleaseReadLease(999))
    for _ in range(TTL + 1):
        assert not await acquire(far)
        scene.world.wait(1)
    await asyncio.wait_for(removing, 5)


def test_contention_in_one_quota_directory_does_not_delay_leases_in_another() -> None:
    reads = policy.ReadPolicy()
    inos = list(range(policy.MIN_INODES))
    reads.on_contention(5, 0, 0.0)
    assert [reads.on_read(quota_dir, 0, inos, 1.0) for quota_dir in (5, 6)] == [False, True]
    assert reads.on_read(5, 0, inos, policy.RETRY_SECONDS)


async def test_one_mount_cannot_take_all_read_leases(scene: Scene) -> None:
    request = AcquireReadLease(scene.top, 0, [0])
    granted = [(await scene.reader.behind.remote.execute(scene.top, request)).lease for _ in range(20)]
    assert sum(map(bool, granted)) == MAX_READ_LEASES_PER_MOUNT


async def test_lock_on_a_formerly_write_leased_file_does_not_recall_read_leases(scene: Scene) -> None:
    writer = scene.writer.behind.remote
    ino = scene.files[0]
    grant = (await writer.execute(ino, AcquireLease(ino, False, None))).grant
    await writer.execute(ino, ReplayJournal(grant.lease, 0, [], last=True))
    await scene.fill_cache()
    lock = SetLock(ino, FileLock(0, 1, 0, 100, False, True))
    assert (await writer.try_execute(ino, lock)).leased is None


async def test_range_can_be_leased_again_soon_after_its_holder_has_released_it(scene: Scene, mount: Mount) -> None:
    await scene.fill_cache()
    await asyncio.wait_for(scene.chmod(), 5)
    other = (await mount(4)).behind.remote
    request = AcquireReadLease(scene.top, 0, [0])
    assert not (await other.execute(scene.top, request)).lease
    scene.world.wait(3)
    assert (await other.execute(scene.top, request)).lease


async def test_reader_that_is_cut_off_stops_using_its_cache_before_the_writer_proceeds(
    scene: Scene, clock: SimpleNamespace
) -> None:
    await scene.fill_cache()
    scene.reader.link.up.clear()
    writing = scene.chmod()
    assert await is_blocked(writing) and await scene.mode_seen_by_reader() == 0o644
    clock.now += LEASE_VALID_SECONDS + 0.001
    scene.world.wait(int(LEASE_VALID_SECONDS) + 1)
    reading = asyncio.create_task(scene.mode_seen_by_reader())
    assert await is_blocked(reading) and await is_blocked(writing)
    scene.world.wait(TTL)
    await asyncio.wait_for(writing, 5)
    scene.reader.link.up.set()
    assert await reading == await scene.mode_seen_by_reader() == 0o755


async def test_lease_is_renewed_while_it_is_used_and_released_when_idle(
    scene: Scene, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease, "_RENEW_INTERVAL", 0.001)

    async def pass_time(seconds: int) -> None:
        for _ in range(seconds):
            clock.now += 1
            scene.world.wait(1)
            await asyncio.sleep(0.002)
            await settle()

    await scene.fill_cache()
    for _ in range(TTL):
        await pass_time(2)
        await scene.mode_seen_by_reader()
    assert scene.reader.link.queries == []
    await pass_time(int(lease.IDLE_TIMEOUT) + 1)
    assert not scene.has_lease()


@pytest.mark.parametrize("event", ["handover", "restart"])
async def test_lease_ends_with_its_data_process(scene: Scene, mount: Mount, event: str) -> None:
    await scene.fill_cache()
    if event == "handover":
        await scene.reader.behind.release_leases()
    else:
        scene.reader.behind.stop()
        await settle()
        assert scene.has_lease()
        await mount(2, 2)
    assert not scene.has_lease()


async def test_lease_of_an_evicted_mount_lasts_until_it_expires(scene: Scene) -> None:
    await scene.fill_cache()
    scene.reader.link.up.clear()
    await scene.trees.worker.do(EvictSession(2))
    writing = scene.chmod()
    assert await is_blocked(writing)
    scene.world.wait(TTL + 1)
    await asyncio.wait_for(writing, 5)


@pytest.mark.parametrize("enabled", [True, False])
async def test_lookup_waits_for_the_unsent_journal_of_an_expired_write_lease(
    scene: Scene, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, enabled: bool
) -> None:
    reader = scene.reader
    call = scene.reader.link.call
    deliver = asyncio.Event()

    async def delay_journals(kind: int, group: int, pack: Any, payload: bytes, *, length: int) -> Any:
        if kind == META_OP and isinstance(decode_command(payload), ReplayJournal):
            await deliver.wait()
        return await call(kind, group, pack, payload, length=length)

    scene.cache.enabled = enabled
    for number in range(MIN_CHANGES_PER_SECOND):
        await reader.make(ROOT_INO, b"%d" % number)
    await reader.behind.sync(await reader.make(scene.directory, b"inner", DIRECTORY))
    monkeypatch.setattr(reader.link, "call", delay_journals)
    await reader.do(scene.directory, SetAttributes(scene.directory, 2, mode=0o700))
    scene.world.wait(TTL + 1)
    clock.now += TTL + 1
    lookup = asyncio.create_task(reader.behind.query(scene.top, Lookup(scene.top, b"directory")))
    assert await is_blocked(lookup)
    deliver.set()
    assert (await asyncio.wait_for(lookup, 5)).inode.mode & 0o777 == 0o700


async def test_lease_ends_when_its_cache_exceeds_the_memory_limit(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Missing names take no memory in a directory that has been listed, so `top` must not be.
    monkeypatch.setattr(cache, "MISSES_BEFORE_LISTING", 1000)
    await acquire_lease(scene)
    await scene.reader.behind.query(scene.top, GetInode(scene.top))
    (held,) = scene.cache._leases
    limit = held.inodes.memory_estimate + 10_000
    monkeypatch.setattr(cache, "MAX_MEMORY", limit)
    for number in range(100):
        await scene.reader.behind.query(scene.top, Lookup(scene.top, b"%0200d" % number), expected=(errno.ENOENT,))
        assert held.inodes.memory_estimate <= limit
    await settle()
    assert held.ended and not scene.has_lease()


# ---- Listings


async def acquire_lease(scene: Scene) -> None:
    """Give the reader a lease whose cache is still empty."""
    await scene.reader.names(scene.directory)
    await settle()
    assert scene.has_lease()
    scene.reader.link.queries.clear()


async def add_directories(scene: Scene, count: int) -> list[int]:
    """Create directories with one file each in the quota directory."""
    directories = [await scene.writer.make(scene.top, b"sub%d" % number, DIRECTORY) for number in range(count)]
    for each in directories:
        await scene.writer.make(each, b"file")
    return directories


async def prefetch_listings(scene: Scene) -> None:
    hits = scene.cache.hits
    for number in range(cache.MISSES_BEFORE_LISTING):
        await scene.reader.behind.query(scene.top, Lookup(scene.top, b"absent%d" % number), expected=(errno.ENOENT,))
    assert scene.reader.link.queries[-1] == GetListings(scene.top) and scene.cache.hits == hits
    scene.reader.link.queries.clear()


async def test_first_walk_of_many_directories_needs_few_requests(scene: Scene) -> None:
    await add_directories(scene, 50)
    await acquire_lease(scene)
    assert await walk(scene.reader, scene.top) == await walk(scene.writer, scene.top)
    assert [type(each) for each in scene.reader.link.queries] == [GetInode, Lookup, ListDirectory, GetListings]


@pytest.mark.parametrize("limit", [1, 7, FILES, FILES + 1])
async def test_pages_of_a_prefetched_listing_equal_those_of_the_metaserver(scene: Scene, limit: int) -> None:
    await acquire_lease(scene)
    await prefetch_listings(scene)
    query = ListDirectory(scene.directory, 0, limit)
    is_last = False
    while not is_last:
        page = await scene.writer.behind.query(scene.directory, query)
        assert await scene.reader.behind.query(scene.directory, query) == page
        if not (is_last := page.is_last):
            query = ListDirectory(scene.directory, page.entries[-1].position, limit)
    assert scene.reader.link.queries == []


@pytest.mark.parametrize(("name", "error"), [(b"absent", errno.ENOENT), (b"x" * 256, errno.ENAMETOOLONG)])
async def test_lookup_that_causes_a_prefetch_fails_as_on_the_metaserver(scene: Scene, name: bytes, error: int) -> None:
    await acquire_lease(scene)
    for number in range(cache.MISSES_BEFORE_LISTING):
        with pytest.raises(OSError) as failure:
            await scene.reader.behind.query(scene.top, Lookup(scene.top, name + b"%d" % number))
        assert failure.value.errno == error
    assert any(isinstance(each, GetListings) for each in scene.reader.link.queries)


@pytest.mark.parametrize("change", CHANGES)
async def test_change_is_visible_after_listings_were_prefetched(scene: Scene, change: str) -> None:
    await acquire_lease(scene)
    await prefetch_listings(scene)
    before = await walk(scene.reader, scene.top)
    assert scene.reader.link.queries == []
    await CHANGES[change](scene.writer, scene.directory, scene.files[0])
    after = await walk(scene.reader, scene.top)
    assert after != before
    assert after == await walk(scene.writer, scene.top)


async def test_prefetched_listings_do_not_displace_what_a_sparse_reader_needs(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in cache, queries:
        monkeypatch.setattr(module, "INODES_PER_LISTING_GROUP", 16)
    monkeypatch.setattr(cache, "MAX_MEMORY", 200_000)
    directories = []
    for number in range(20):
        directories.append(await scene.writer.make(scene.top, b"sub%d" % number, DIRECTORY))
        for name in range(15):
            await scene.writer.make(directories[-1], b"%d" % name)
    await acquire_lease(scene)
    for _ in range(2):
        scene.reader.link.queries.clear()
        for each in directories:
            await scene.reader.behind.query(each, GetInode(each))
            for name in range(cache.MISSES_BEFORE_LISTING):
                await scene.reader.behind.query(each, Lookup(each, b"%d" % name))
    assert scene.reader.link.queries == []


async def test_listings_omit_directories_that_are_large_removed_leased_or_in_another_quota_directory(
    scene: Scene, mount: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "MAX_PAGE_ITEMS", FILES - 1)
    names = b"plain", b"removed", b"leased", b"with a leased file"
    plain, _, leased, parent = [await scene.writer.make(scene.directory, name, DIRECTORY) for name in names]
    await scene.writer.do(scene.directory, Remove(scene.directory, b"removed", True, 2))
    await scene.trees.claim("b")
    holder = await mount(4)
    for ino in leased, await scene.writer.make(parent, b"file"):
        assert (await holder.behind.remote.execute(ino, AcquireLease(ino, False, None))).grant
    assert await scene.trees.ino("b") < INODES_PER_LISTING_GROUP
    reply = await asyncio.wait_for(scene.reader.behind.query(leased, GetListings(leased)), 5)
    assert [each.inode.ino for each in reply.listings] == [scene.top, plain]


async def test_listings_with_long_symbolic_links_fit_into_a_reply(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "_MAX_REPLY_BYTES", 10_000)
    directories = await add_directories(scene, 4)
    for each in directories:
        await scene.writer.do(each, CreateInode(each, b"link", stat.S_IFLNK | 0o777, 0, 0, 0, 1, target=b"x" * 4000))
    reply = await scene.reader.behind.query(scene.top, GetListings(scene.top))
    assert [each.inode.ino for each in reply.listings] == [scene.top, scene.directory, *directories[:2]]


# ---- Small files


async def test_small_files_are_fetched_in_groups_and_only_recent_ones_are_kept(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inodes, "_MAX_PREFETCHED_FILES", 2 * FILES_PER_GROUP)
    await scene.add_files(3 * FILES_PER_GROUP)
    await scene.fill_cache()
    for number, ino in enumerate(scene.files):
        assert await slices_of(scene.reader, ino) == [b"data %d" % number]
    groups = len({ino // FILES_PER_GROUP for ino in scene.files})
    assert [type(each) for each in scene.reader.link.queries] == [GetSlices] + [GetSmallFiles] * groups
    kept = [ino for ino in scene.files if scene.cache.answer(ino, GetSlices(ino, 0)) is not None]
    assert kept == scene.files[-2 * FILES_PER_GROUP :]


async def test_prefetched_files_are_announced_in_the_order_of_reading(scene: Scene) -> None:
    await scene.add_files(3 * FILES_PER_GROUP)
    await scene.fill_cache()
    announced: list[int] = []
    scene.cache.on_prefetched = lambda files: announced.extend(each.inode.ino for each in files)
    group = [ino for ino in scene.files if ino // FILES_PER_GROUP == 1]
    for ino in group[-1] + 1, group[-1]:
        await slices_of(scene.reader, ino)
    assert announced == group[::-1]


async def test_group_omits_files_that_are_large_unlinked_leased_or_in_another_quota_directory(
    scene: Scene, mount: Mount
) -> None:
    large, unlinked, leased = scene.files[1:4]
    for offset in 0, INLINE_LIMIT:
        await scene.writer.do(large, Write(large, [Slice(offset, INLINE_LIMIT, data=os.urandom(INLINE_LIMIT))], 2))
    await scene.writer.do(scene.directory, Remove(scene.directory, b"2", False, 2))
    assert (await (await mount(4)).behind.remote.execute(leased, AcquireLease(leased, False, None))).grant
    reply = await asyncio.wait_for(scene.reader.behind.query(large, GetSmallFiles(large)), 5)
    group = {ino for ino in scene.files if ino < FILES_PER_GROUP}
    assert scene.world.node < FILES_PER_GROUP
    assert {each.inode.ino for each in reply.files} == group - {large, unlinked, leased}


# ---- Dumps and checks


async def test_fsck_accepts_a_partition_with_read_leases(scene: Scene) -> None:
    await scene.fill_cache()
    report = await fsck.check_filesystem(scene.trees.session.metadata, scene.trees.session.stores)
    assert scene.has_lease() and report.findings == []


async def test_import_of_a_dump_drops_the_read_leases(scene: Scene, mount: Mount) -> None:
    before = await scene.fill_cache()
    world = scene.world
    scene.reader.behind.stop()
    with dump.temporary_store() as saved:
        async for page in dump.export_pages(scene.trees.session.metadata, 1):
            saved.write(dict(page))
        assert Partition(saved, 1, 0).get(keys.READ_LEASES) is not None
        world.engine.write({}, [(keys.prefix(1, 0), keys.prefix(2, 0))])
        await dump_importer.import_partitions(world.mount(0).files.metadata, "copy", [Partition(saved, 1, 0)])
    assert not scene.has_lease() and await walk(await mount(4), scene.top) == before


async def test_writer_gets_its_lease_after_recalling_many_readers(scene: Scene, mount: Mount) -> None:
    for session in range(10, 15):
        reader = await mount(session)
        reader.behind.read_cache.enabled = True
        await scene.fill_cache(reader)
    writer = await mount(4)
    await writer.busy_in(b"elsewhere")
    await writer.do(scene.directory, Remove(scene.directory, b"0", False, 1))
    assert not any(isinstance(command, Remove) for _, command in writer.link.commands)
