"""Tests for the collection of orphaned objects."""

import asyncio
import os
from typing import Any

import pytest

from curve_storage.errors import Corruption, CurveError, Fenced, Unavailable
from curve_storage.fs.admin import dump
from curve_storage.fs.client.background import BackgroundTasks
from curve_storage.fs.maintenance import orphans
from curve_storage.fs.maintenance.bloom_filter import BloomFilter
from curve_storage.fs.metadata import keys
from curve_storage.fs.metaserver import exports
from curve_storage.fs.protocol.model import ROOT_INO, Slice
from curve_storage.fs.protocol.requests.base import RequestHeader
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.compaction import Compact
from curve_storage.fs.protocol.requests.gc import CollectGarbage
from curve_storage.fs.protocol.requests.leases import AcquireLease, ReleaseLeases, ReplayJournal
from curve_storage.fs.protocol.requests.sessions import EvictSession, RenewSession
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.fs.protocol.requests.snapshots import ReadView
from curve_storage.objectstore.api import MARKER_NAME

DATA = os.urandom(20_000)


async def upload(world: Any, mount: Any) -> Slice:
    """Upload DATA as the beginning of the file, without committing it."""
    await mount.files.metadata.execute(ROOT_INO, RenewSession())
    return await mount.files.objects.write(world.node, 0, len(DATA), lambda *_: DATA)


@pytest.mark.parametrize(
    ("moment", "step", "orphaned"),
    [
        ("before", Compact, 1),
        ("after", Compact, 0),
        ("before", CollectGarbage, 0),
        ("after", CollectGarbage, 0),
    ],
)
async def test_crash_after_each_step_leaves_a_readable_file_and_only_its_objects(
    world: Any, worker: Any, moment: str, step: type, orphaned: int
) -> None:
    writer = world.mount(1)
    victim = worker.another()
    for number in range(21):
        await writer.write(DATA, number * len(DATA), os.O_DSYNC)

    async def crash(command: Command) -> None:
        if isinstance(command, step):
            raise asyncio.CancelledError

    setattr(victim.metadata.calls, moment, crash)
    with pytest.raises(asyncio.CancelledError):
        await victim.compact()
        await victim.collect()
    assert await world.mount(2).read() == 21 * DATA
    assert (await orphans.collect(worker.session)).objects == 0

    await worker.do(EvictSession(victim.metadata.session))
    listed = (await orphans.collect(worker.session, dry_run=True)).names
    assert len(listed) == orphaned and set(listed) <= set(worker.objects())
    await orphans.collect(worker.session)
    await worker.collect()
    assert set(worker.objects()) == {each.objects.name(world.node, 0) for _, each in (await worker.chunk()).slices}
    assert await world.mount(3).read() == 21 * DATA


async def test_node_that_returns_after_a_collection_can_commit_its_journal(world: Any, worker: Any) -> None:
    lost = world.mount(1)
    lease = (await lost.files.metadata.execute(ROOT_INO, AcquireLease(world.node))).grant.lease
    journaled = await upload(world, lost)
    _ = await upload(world, lost)
    world.wait(700)
    returned = world.mount(1, 2)
    await upload(world, returned)
    assert (await orphans.collect(worker.session)).kept_objects == 3

    for command in (ReplayJournal(lease, 0, [Write(world.node, [journaled], 1)], True), ReleaseLeases()):
        await returned.files.metadata.execute(ROOT_INO, command)
    report = await orphans.collect(worker.session)
    assert (report.objects, report.kept_objects) == (1, 1) and await world.mount(2).read() == DATA


async def test_running_mount_keeps_exactly_the_objects_that_it_may_still_commit(world: Any, worker: Any) -> None:
    mount = world.mount(1)
    given_up = await upload(world, mount)
    pending = await upload(world, mount)
    mount.files.objects.release([given_up])
    await mount.write(DATA, len(DATA), os.O_DSYNC)
    await BackgroundTasks(mount.files)._report_oldest_object(ROOT_INO)
    world.wait(700)
    report = await orphans.collect(worker.session)
    assert (report.names, report.kept_objects) == ([given_up.objects.name(world.node, 0)], 1)
    with pytest.raises(OSError, match="Stale"):
        await mount.files.metadata.execute(ROOT_INO, Write(world.node, [given_up], 1))
    await mount.files.metadata.execute(ROOT_INO, Write(world.node, [pending], 1))
    assert await world.mount(2).read() == 2 * DATA


async def test_released_mount_cannot_commit_and_foreign_objects_are_kept(world: Any, worker: Any) -> None:
    released = world.mount(1)
    uploaded = await upload(world, released)
    foreign = f"{1:016x}/notes"
    (world.store / foreign).write_bytes(b"x")
    await worker.do(EvictSession(1))
    await orphans.collect(worker.session)
    assert list(worker.objects()) == [foreign]
    with pytest.raises(Fenced):
        await released.files.metadata.execute(ROOT_INO, Write(world.node, [uploaded], 1))


@pytest.mark.parametrize("fault", ["listing", "export", "marker", "missing object", "short object"])
async def test_nothing_is_deleted_after_a_read_error_or_a_finding(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    await world.mount(2).write(DATA, flags=os.O_DSYNC)
    await upload(world, world.mount(1))
    await worker.do(EvictSession(1))
    orphan, committed = sorted(worker.objects())
    listing = worker.session.stores.client(0).listing
    read = world.exports.read

    async def list_only_first_page(after: str) -> Any:
        if after:
            raise Unavailable("the listing failed")
        return await listing(after)

    def read_only_first_page(header: RequestHeader, query: ReadView) -> Any:
        if not query.create:
            raise Corruption("a table file is corrupt")
        return read(header, query)

    if fault == "listing":
        worker.session.stores.client(0).listing = list_only_first_page
    elif fault == "export":
        monkeypatch.setattr(exports, "_PAGE_BYTES", 1)
        world.exports.read = read_only_first_page
    elif fault == "short object":
        os.truncate(world.store / committed, 1)
    else:
        (world.store / (MARKER_NAME if fault == "marker" else committed)).unlink()
    with pytest.raises(CurveError):
        await orphans.collect(worker.session)
    assert orphan in worker.objects()


@pytest.mark.parametrize("cause", ["conflict", "release"])
async def test_objects_of_a_rejected_journal_are_collected(world: Any, worker: Any, cause: str) -> None:
    lost = world.mount(1)
    execute = lost.files.metadata.execute
    lease = (await execute(ROOT_INO, AcquireLease(world.node))).grant.lease
    write = Write(world.node, [await upload(world, lost)], 1)
    world.wait(60)
    if cause == "conflict":
        await world.mount(2).write(b"x", flags=os.O_DSYNC)
        with pytest.raises(OSError, match="Stale"):
            await execute(ROOT_INO, ReplayJournal(lease, 0, [write], True))
        await execute(ROOT_INO, ReplayJournal(lease, 0, [], True))
    await worker.do(EvictSession(1))
    await orphans.collect(worker.session)
    assert not worker.objects()


@pytest.mark.parametrize("damaged", [None, b"unreadable"])
async def test_objects_of_a_lost_slice_are_kept(world: Any, worker: Any, damaged: bytes | None) -> None:
    await world.mount(1).write(DATA, flags=os.O_DSYNC)
    await worker.do(EvictSession(1))
    prefix = keys.prefix(1, 0) + keys.SLICE
    ((key, value),) = world.engine.scan(prefix, keys.prefix_end(prefix), 2)
    world.engine.write({key: damaged})
    with pytest.raises(Corruption, match="were not deleted"):
        await orphans.collect(worker.session)
    assert len(worker.objects()) == 1
    world.engine.write({key: value})


async def test_object_that_is_committed_during_the_scan_by_a_mount_that_then_ends_is_kept(
    world: Any, worker: Any
) -> None:
    mount = world.mount(1)
    uploaded = await upload(world, mount)
    store = worker.session.stores.client(0)
    listing = store.listing

    async def commit_and_list(after: str) -> Any:
        if not after:
            await mount.files.metadata.execute(ROOT_INO, Write(world.node, [uploaded], 1))
            await worker.do(EvictSession(1))
        return await listing(after)

    store.listing = commit_and_list
    assert (await orphans.collect(worker.session)).objects == 0
    assert await world.mount(2).read() == DATA


async def test_scan_needs_no_disk_and_leaves_what_exceeds_its_memory_to_the_next_one(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(dump, "temporary_store")
    monkeypatch.setattr(orphans, "MAX_CANDIDATES", 2)
    mount = world.mount(1)
    for _ in range(5):
        await upload(world, mount)
    await worker.do(EvictSession(1))
    assert [(await orphans.collect(worker.session)).objects for _ in range(4)] == [2, 2, 1, 0]


def test_bloom_filter_contains_all_added_names_and_errs_differently_with_each_salt() -> None:
    wrong = []
    for salt in (1, 2):
        names = BloomFilter(5000, salt)
        for number in range(5000):
            names.add(f"added {number}")
        assert all(f"added {number}" in names for number in range(5000))
        wrong.append({number for number in range(5000) if f"other {number}" in names})
    assert 150 < len(wrong[0]) < 350 and len(wrong[0] & wrong[1]) < 50
