"""Test that programs which change or remove whole trees need few commands, and lease little that others use."""

import random
import stat
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.fs.client.write_behind import lease_table
from curve_storage.fs.client.write_behind.tree_walks import AHEAD_PER_CHANGED_INODE, MAX_PAUSE_SECONDS, WalkDetector
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import ROOT_INO, FileLock
from curve_storage.fs.protocol.requests.attributes import GetInode, GetXattr, SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, RequestHeader, encode
from curve_storage.fs.protocol.requests.directories import CreateInode, ListDirectory, ListedEntry, Lookup, Remove
from curve_storage.fs.protocol.requests.leases import (
    LEASE_TTL,
    MAX_LEASE_AHEAD,
    AcquireLease,
    AcquireReply,
    EntryName,
    LeaseAhead,
    ReplayJournal,
)
from curve_storage.fs.protocol.requests.locks import SetLock
from curve_storage.fs.protocol.requests.quotas import CreateQuotaDirectory
from curve_storage.fs.protocol.requests.read_leases import READ_RANGE_BITS, AcquireReadLease, read_range_of
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.units import KiB
from tests.support.lease_client import DIRECTORY, Client, Mount

Order = Callable[[list[ListedEntry]], list[ListedEntry]]
ORDERS: dict[str, Order] = {
    "listed": list,
    "reversed": lambda entries: entries[::-1],
    "shuffled": lambda entries: random.Random(1).sample(entries, len(entries)),
}
GROUP = 2000


class Walker:
    """Programs that walk trees on one mount. Their changes count as consecutive, however slowly the test runs."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.order: Order = list
        self._names: dict[int, EntryName] = {}
        client.behind.use_names(self._names.get)
        now = client.behind.clock.monotonic()
        client.behind._acquirer._clock = SimpleNamespace(monotonic=lambda: now)

    @property
    def awaited_commands(self) -> int:
        """The commands so far, except for the batches of journals, whose number depends on the elapsed time."""
        return sum(not isinstance(command, ReplayJournal) for _, command in self.client.link.commands)

    async def entries(self, directory: int) -> list[ListedEntry]:
        reply = await self.client.behind.query(directory, ListDirectory(directory, 0, MAX_PAGE_ITEMS))
        assert reply.is_last
        self._names.update({each.inode.ino: EntryName(directory, each.name) for each in reply.entries})
        return self.order(reply.entries)

    async def change(self, ino: int) -> None:
        """Change the group and then the mode, as for an fsGroup."""
        await self.client.do(ino, SetAttributes(ino, 1, gid=GROUP))
        await self.client.do(ino, SetAttributes(ino, 1, mode=0o770))

    async def change_contents(self, directory: int) -> None:
        for entry in await self.entries(directory):
            if entry.inode.is_directory:
                await self.change_contents(entry.inode.ino)
            await self.change(entry.inode.ino)

    async def change_directories_first(self, directory: int) -> None:
        for entry in await self.entries(directory):
            await self.change(entry.inode.ino)
            if entry.inode.is_directory:
                await self.change_directories_first(entry.inode.ino)

    async def remove_contents(self, directory: int) -> None:
        for entry in await self.entries(directory):
            if entry.inode.is_directory:
                await self.remove_contents(entry.inode.ino)
            await self.client.do(directory, Remove(directory, entry.name, entry.inode.is_directory, 1))


@pytest.fixture
async def walker(mount: Mount) -> Walker:
    return Walker(await mount(1))


@pytest.fixture
async def other(mount: Mount) -> Client:
    return await mount(2, take_leases=False)


async def _create_tree(client: Client, shape: tuple[int, ...], name: bytes = b"top") -> tuple[int, list[int]]:
    """Create a tree with the given number of entries in each directory of each level, and files on the last one.

    Returns its top and all other inodes. The directories of a level are filled in turn, as those of a cache are, so the
    files of one directory do not have adjacent inode numbers.
    """
    top = await client.make(ROOT_INO, name, DIRECTORY)
    level = [top]
    created = []
    for depth, count in enumerate(shape, 1):
        mode = stat.S_IFREG if depth == len(shape) else DIRECTORY
        level = [await client.make(parent, b"%d" % number, mode) for number in range(count) for parent in level]
        created += level
    return top, created


def _stored_lease(world: Any, ino: int) -> int:
    return Partition(world.engine, 1, 0).inode(ino).lease


@pytest.mark.parametrize("program", ["change_contents", "change_directories_first", "remove_contents"])
@pytest.mark.parametrize(
    ("shape", "order"),
    [((600,), order) for order in ORDERS]
    + [(shape, order) for shape in ((150, 3), (5, 5, 5, 4)) for order in ("listed", "reversed")],
)
async def test_walk_needs_a_command_for_fewer_than_a_tenth_of_the_files(
    walker: Walker, other: Client, program: str, shape: tuple[int, ...], order: str
) -> None:
    top, inos = await _create_tree(other, shape)
    walker.order = ORDERS[order]
    await getattr(walker, program)(top)
    assert walker.awaited_commands < 0.08 * len(inos)
    if program == "remove_contents":
        assert await other.names(top) == []
    else:
        inodes = [(await other.behind.query(ino, GetInode(ino))).inode for ino in inos]
        assert {(inode.gid, stat.S_IMODE(inode.mode)) for inode in inodes} == {(GROUP, 0o770)}


async def test_walk_stays_batched_while_another_program_creates_files(walker: Walker, other: Client) -> None:
    top, inos = await _create_tree(other, (400,))
    elsewhere = await other.make(ROOT_INO, b"elsewhere", DIRECTORY)
    for entry in await walker.entries(top):
        await walker.client.do(top, Remove(top, entry.name, False, 1))
        await walker.client.make(elsewhere, entry.name)
    assert walker.awaited_commands < 0.08 * len(inos)


async def test_walk_stays_batched_when_its_lease_runs_out_of_memory(
    walker: Walker, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease_table, "MAX_LEASE_MEMORY", 800 * KiB)
    top, inos = await _create_tree(other, (300, 4))
    walker.order = ORDERS["reversed"]
    await walker.change_contents(top)
    assert sum(isinstance(command, ReplayJournal) and command.last for _, command in walker.client.link.commands) > 0
    assert walker.awaited_commands < 0.08 * len(inos)


async def test_links_and_files_with_extended_attributes_are_leased_in_advance(walker: Walker, other: Client) -> None:
    top, files = await _create_tree(other, (200,))
    for ino in files:
        await other.do(ino, SetXattr(ino, b"user.kept", b"%d" % ino, 1))
        await other.do(top, CreateInode(top, b"link%d" % ino, stat.S_IFLNK, 0, 0, 0, 1, target=b"there"))
    for entry in await walker.entries(top):
        await walker.client.do(entry.inode.ino, SetXattr(entry.inode.ino, b"trusted.label", b"new", 1))
    assert walker.awaited_commands < 0.08 * 2 * len(files)
    for client in (walker.client, other):
        for ino in files:
            assert (await client.behind.query(ino, GetXattr(ino, b"user.kept"))).data == b"%d" % ino


async def test_changing_one_file_again_and_again_acquires_no_lease(walker: Walker, other: Client) -> None:
    top, (file, _) = await _create_tree(other, (2,))
    await walker.entries(top)
    for _ in range(10):
        await walker.change(file)
    assert not any(isinstance(command, AcquireLease) for _, command in walker.client.link.commands)


async def test_unused_inodes_are_in_proportion_to_the_changed_ones(walker: Walker, other: Client, world: Any) -> None:
    top, files = await _create_tree(other, (900,))
    changed = (await walker.entries(top))[::90]
    for entry in changed:
        await walker.change(entry.inode.ino)
    assert len(changed) < sum(bool(_stored_lease(world, ino)) for ino in files) < AHEAD_PER_CHANGED_INODE * len(changed)


async def test_locked_file_is_not_leased_in_advance(walker: Walker, other: Client, world: Any) -> None:
    top, files = await _create_tree(other, (40,))
    await other.do(files[22], SetLock(files[22], FileLock(2, 1, 0, 9, True)))
    # Listings show the newest entry first.
    for number in range(39, 24, -1):
        await walker.client.do(top, Remove(top, b"%d" % number, False, 1))
    assert [bool(_stored_lease(world, file)) for file in files[21:24]] == [True, False, True]
    await other.write(files[23], b"written")
    assert (await walker.client.behind.query(files[23], GetInode(files[23]))).inode.size == len(b"written")
    assert len(await other.names(top)) == 25


async def test_files_of_a_late_journal_are_not_leased_in_advance(walker: Walker, mount: Mount, world: Any) -> None:
    late = await mount(2)
    await late.behind.execute(ROOT_INO, RenewSession(limit=3_600_000))
    work = await late.busy_in(b"a")
    kept, *_ = [await late.make(work, b"%d" % number) for number in range(16)]
    await late.behind.sync(work)
    late.link.up.clear()
    await late.write(kept, b"late")
    world.wait(int(LEASE_TTL) + 1)
    for number in range(15, 0, -1):
        await walker.client.do(work, Remove(work, b"%d" % number, False, 1))
    assert any(isinstance(command, AcquireLease) and command.ahead for _, command in walker.client.link.commands)
    late.link.up.set()
    await late.behind.sync(kept)
    assert (await walker.client.behind.query(kept, GetInode(kept))).inode.size == len(b"late")


async def test_removing_only_files_leases_no_subdirectory(walker: Walker, other: Client, world: Any) -> None:
    top, (kept, *_) = await _create_tree(other, (1, 3))
    for number in range(20):
        await other.make(top, b"file%d" % number)
    for number in reversed(range(20)):
        await walker.client.do(top, Remove(top, b"file%d" % number, False, 1))
    assert _stored_lease(world, top) and not _stored_lease(world, kept)


async def test_removing_directories_in_the_root_leases_no_quota_directory(
    walker: Walker, other: Client, world: Any
) -> None:
    world.apply(RequestHeader(1, 1, 0), CreateQuotaDirectory(b"claim", 0o777, 1, 0, 0))
    claim = (await other.behind.query(ROOT_INO, Lookup(ROOT_INO, b"claim"))).inode.ino
    for number in range(20):
        await other.make(ROOT_INO, b"%d" % number, DIRECTORY)
    for number in reversed(range(20)):
        await walker.client.do(ROOT_INO, Remove(ROOT_INO, b"%d" % number, True, 1))
    assert _stored_lease(world, world.node) and not _stored_lease(world, claim)


async def test_removing_a_tree_leases_no_neighboring_tree(walker: Walker, other: Client, world: Any) -> None:
    before, _ = await _create_tree(other, (2,), b"before")
    top, _ = await _create_tree(other, (5, 3))
    after, _ = await _create_tree(other, (2,), b"after")
    await walker.entries(ROOT_INO)
    await walker.remove_contents(top)
    await walker.client.do(ROOT_INO, Remove(ROOT_INO, b"top", True, 1))
    assert _stored_lease(world, ROOT_INO) and not _stored_lease(world, before) and not _stored_lease(world, after)


async def test_recall_stops_the_walk_from_leasing_in_that_directory(walker: Walker, other: Client, world: Any) -> None:
    top, files = await _create_tree(other, (40,))
    entries = await walker.entries(top)
    for entry in entries[:30]:
        await walker.change(entry.inode.ino)
    assert _stored_lease(world, files[0])
    await other.write(files[0], b"written")
    walker.client.behind._acquirer.policy._paused_until = float("-inf")
    walker.client.link.commands.clear()
    for entry in entries[30:]:
        await walker.change(entry.inode.ino)
    assert not any(isinstance(command, AcquireLease) for _, command in walker.client.link.commands)


async def _lease_around(client: Client, directory: int, name: bytes) -> AcquireReply:
    ahead = LeaseAhead([EntryName(directory, name)], MAX_LEASE_AHEAD)
    return await client.behind.remote.try_execute(directory, AcquireLease(directory, ahead=ahead))


async def test_leasing_in_advance_does_not_wait_for_a_read_lease(walker: Walker, other: Client) -> None:
    top, (*_, last) = await _create_tree(other, (1 << READ_RANGE_BITS,))
    await other.do(last, AcquireReadLease(0, 0, [read_range_of(last)]))
    reply = await _lease_around(walker.client, top, b"%d" % ((1 << READ_RANGE_BITS) - 1))
    assert {read_range_of(each.inode.ino) for each in reply.ahead} == {read_range_of(top)}


async def test_large_extended_attributes_do_not_make_the_reply_large(walker: Walker, other: Client) -> None:
    top, files = await _create_tree(other, (20,))
    for ino in files:
        await other.do(ino, SetXattr(ino, b"user.large", bytes(15 * KiB), 1))
    reply = await _lease_around(walker.client, top, b"0")
    assert reply.ahead and len(encode(reply)) < 64 * KiB


def test_changes_with_long_pauses_are_no_walk() -> None:
    detector = WalkDetector()
    pause = MAX_PAUSE_SECONDS + 0.1
    detector.on_subdirectory_changed(5, 0.0)
    assert not detector.on_change(EntryName(5, b"a"), pause)
    assert not detector.on_change(EntryName(5, b"b"), 2 * pause)
    assert detector.on_change(EntryName(5, b"c"), 2 * pause + 0.1)
