"""Test a file system with several stores: placement, drains, tiering, checks and collection."""

import asyncio
import os
import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from curve_storage.client.token_bucket import TokenBucket
from curve_storage.errors import Aborted, FailedPrecondition, InvalidArgument, NoSpace, NotFound, Unavailable
from curve_storage.fs.admin import dump_importer, fsck
from curve_storage.fs.admin.stores import StoreAdmin
from curve_storage.fs.client.background import BackgroundTasks
from curve_storage.fs.maintenance import orphans, tiering
from curve_storage.fs.maintenance.deletion_gate import DeletionPausedError
from curve_storage.fs.maintenance.drain import Drain
from curve_storage.fs.metaserver.inventory import describe_partition, iter_partitions
from curve_storage.fs.protocol.model import ROOT_INO, Slice
from curve_storage.fs.protocol.requests.attributes import SetAttributes
from curve_storage.fs.protocol.requests.quotas import GetUsage
from curve_storage.fs.protocol.requests.sessions import EvictSession, RenewSession
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.fs.protocol.requests.stores import ListUnchangedFiles
from curve_storage.fs.protocol.store_table import StorePhase
from curve_storage.fs.snapshots import capture, restore
from curve_storage.objectstore.api import StoreSpace
from curve_storage.objectstore.directory import DirectoryStore
from tests.unit.fs.maintenance.trees import Trees

SIZE = 20_000


def block(number: int) -> bytes:
    return random.Random(number).randbytes(SIZE)


class Site:
    """A file system with an administrator, a worker and one running mount. `paths` are the stores' directories."""

    def __init__(self, worker: Any) -> None:
        self.worker = worker
        self.world = worker.world
        self.mount = self.world.mount(1)
        self.admin = StoreAdmin(self.world.mount(0).files.metadata, self.world.stores(), lambda _: asyncio.sleep(0))
        self.paths: list[Path] = [self.world.store]
        self.content = b""

    async def add(self, cold_after: int = 0) -> None:
        self.paths.append(self.world.folder / f"store{len(self.paths)}")
        await self.admin.commit(await self.admin.prepare(str(self.paths[-1]), cold_after))
        await self.renew()

    async def renew(self, *, mount: bool = True) -> None:
        """Renew the sessions twice: once to learn the table, and once to acknowledge it."""
        for partition_ino in 2 * self.worker.metadata.partition_inos:
            await self.worker.session.renew(partition_ino)
            if mount:
                await BackgroundTasks(self.mount.files, 10**6)._renew(partition_ino)

    async def upload(self) -> Slice:
        """Upload the next block of the file, without committing it."""
        offset = len(self.content)
        self.content += block(offset)
        return await self.mount.files.objects.write(self.world.node, offset, SIZE, lambda *_: block(offset))

    async def commit(self, *slices: Slice, time: int = 1) -> None:
        await self.mount.files.metadata.execute(self.world.node, Write(self.world.node, list(slices), time))

    async def append(self, count: int) -> None:
        await self.commit(*[await self.upload() for _ in range(count)])

    async def advance(self, store_id: int) -> bool:
        return await Drain(self.admin, await self.admin.load(), store_id, TokenBucket(0, 0.0)).advance()

    async def drain(self, store_id: int, target: int) -> None:
        await self.admin.start_drain(store_id, target)
        while self.admin.stores.table.entries[store_id].phase is not StorePhase.REMOVED:
            await self.renew()
            assert await self.advance(store_id)
        assert not self.paths[store_id].exists()

    def counts(self) -> list[int]:
        return [len(list(path.glob("*/*"))) for path in self.paths]

    async def check(self) -> fsck.FsckReport:
        return await fsck.check_filesystem(self.worker.metadata, self.world.stores(), read_data=True)

    async def verify(self) -> None:
        reader = self.world.mount(2)
        reader.files.objects.stores.update(await self.admin.load())
        await reader.open()
        assert await reader.read() == self.content

    @contextmanager
    def outage(self, store_id: int, *, empty: bool = False) -> Iterator[None]:
        """Make a store unreachable, or put an empty one in its place."""
        path = self.paths[store_id]
        away = path.rename(path.with_suffix(".away"))
        if empty:
            path.mkdir()
        yield
        away.rename(path)


@pytest.fixture
async def site(worker: Any) -> Site:
    """Provide two stores, of which the second was added while the mount was running."""
    made = Site(worker)
    await made.renew()
    await made.add()
    return made


async def refuse(*_: Any) -> None:
    raise NoSpace("the store is full")


async def test_writer_spreads_objects_and_skips_unreachable_and_full_stores(site: Site) -> None:
    await site.append(4)
    assert site.counts() == [2, 2]
    with site.outage(0):
        await site.append(2)
    assert site.counts() == [2, 4]
    site.mount.files.objects.stores.client(1).put = refuse
    await site.append(2)
    assert site.counts() == [4, 4]
    await site.verify()
    site.mount.files.objects.stores.client(0).put = refuse
    with pytest.raises(NoSpace):
        await site.upload()


async def test_free_space_is_the_sum_of_the_writable_stores(site: Site) -> None:
    await site.add(cold_after=60)
    stores = site.worker.session.stores
    for store_id in range(3):
        stores.client(store_id).space = lambda: asyncio.sleep(0, StoreSpace(100, 30, 200))
    await site.worker.session.report_store(ROOT_INO)
    usage = await site.worker.ask(GetUsage())
    assert (usage.store_free_now, usage.store_free) == (60, 260)
    with site.outage(1), pytest.raises(Unavailable):
        await stores.space()


async def test_data_survives_a_chain_of_drains_and_is_collected_afterwards(site: Site) -> None:
    await site.append(4)
    await site.add()
    await site.drain(0, 1)
    await site.append(2)
    await site.drain(1, 2)
    await site.verify()
    assert site.counts() == [0, 0, 6] and not (await site.check()).problems
    await site.worker.compact(threshold=1)
    await site.worker.collect()
    assert site.counts() == [0, 0, 1]
    await site.verify()
    with pytest.raises(FailedPrecondition, match="cannot be used again"):
        await site.admin.prepare(str(site.paths[1]))


async def test_drain_waits_for_an_absent_mount_and_keeps_its_uncommitted_objects(site: Site) -> None:
    await site.admin.start_drain(0)
    await site.renew(mount=False)
    assert not await site.advance(0)
    assert await site.admin.find_lagging_sessions(await site.admin.load()) == [1]
    late = [await site.upload() for _ in range(2)]
    assert site.counts() == [1, 1]
    await site.renew()
    assert await site.advance(0)
    await site.renew(mount=False)
    assert not await site.advance(0), "the mount still reads the originals"
    await site.drain(0, 1)
    await site.commit(*late)
    await site.verify()


async def test_drain_continues_when_a_mount_that_never_returns_is_released(site: Site) -> None:
    await site.append(4)
    await site.admin.start_drain(0)
    await site.renew(mount=False)
    assert not await site.advance(0)
    for partition_ino in site.admin.metadata.partition_inos:
        await site.admin.metadata.execute(partition_ino, EvictSession(1))
    for _ in (StorePhase.MOVED, StorePhase.REMOVED):
        await site.renew(mount=False)
        assert await site.advance(0)
    await site.verify()


async def test_drain_waits_for_an_upload_in_progress(site: Site) -> None:
    store = site.mount.files.objects.stores.client(0)
    reached = asyncio.Event()
    resume = asyncio.Event()

    async def slow_put(name: str, data: bytes, put: Any = store.put) -> None:
        reached.set()
        await resume.wait()
        await put(name, data)

    store.put = slow_put
    writing = asyncio.create_task(site.append(2))
    await reached.wait()
    await site.admin.start_drain(0)
    await site.renew()
    assert not await site.advance(0)
    resume.set()
    await writing
    await site.drain(0, 1)
    await site.verify()


async def test_copies_of_an_interrupted_drain_are_no_orphans_and_are_completed(site: Site) -> None:
    await site.append(4)
    await site.admin.start_drain(0)
    for length, path in zip((SIZE, 5), site.paths[0].glob("*/*"), strict=True):
        (site.paths[1] / path.relative_to(site.paths[0])).write_bytes(path.read_bytes()[:length])
    await site.worker.do(EvictSession(1))
    site.mount = site.world.mount(3)
    assert not (await orphans.collect(site.worker.session)).objects
    await site.drain(0, 1)
    await site.verify()


@pytest.mark.parametrize("is_emptied", [False, True])
async def test_repair_of_copies_waits_for_a_source_that_is_down_but_not_for_an_emptied_one(
    site: Site, is_emptied: bool
) -> None:
    async def fail(*_: Any) -> None:
        raise Unavailable("the store is down")

    await site.append(4)
    await site.admin.start_drain(0)
    await site.renew()
    assert await site.advance(0)
    drain = Drain(site.admin, await site.admin.load(), 0, TokenBucket(0, 0.0))
    source = site.admin.stores.client(0)
    if is_emptied:
        await source.clear()
    else:
        (site.paths[1] / next(site.paths[0].glob("*/*")).relative_to(site.paths[0])).unlink()
        with pytest.MonkeyPatch.context() as patch, pytest.raises(Unavailable):
            patch.setattr(source, "_run", fail)
            await drain.repair_copies()
    await drain.repair_copies()
    await site.drain(0, 1)
    await site.verify()


async def test_cancelled_drain_cannot_be_finished_by_a_delayed_worker(site: Site) -> None:
    await site.admin.start_drain(0)
    delayed = Drain(site.admin, await site.admin.load(), 0, TokenBucket(0, 0.0))
    await site.admin.cancel_drain(0)
    await site.renew()
    with pytest.raises(Aborted):
        await delayed.advance()
    await site.append(2)
    assert site.counts() == [1, 1]


@pytest.mark.parametrize("empty", [False, True])
async def test_unreachable_or_replaced_store_is_never_taken_for_an_empty_one(site: Site, empty: bool) -> None:
    await site.append(2)
    lost = [await site.upload() for _ in range(2)]
    await site.admin.start_drain(1)
    await site.renew()
    await site.worker.do(EvictSession(1))
    with site.outage(1, empty=empty):
        for operation in (site.check, lambda: orphans.collect(site.worker.session), lambda: site.advance(1)):
            with pytest.raises(FailedPrecondition if empty else Unavailable):
                await operation()
        (stores := site.world.stores()).update(await site.admin.load())
        with pytest.raises(Unavailable):
            await stores.get(1, lost[0].objects.name(site.world.node, 0), 0, 1)
    assert site.counts() == [2, 2]
    assert (await orphans.collect(site.worker.session)).objects == 2 and site.counts() == [1, 1]


async def test_check_reports_an_object_that_is_in_the_wrong_store(site: Site) -> None:
    await site.append(2)
    (path,) = site.paths[1].glob("*/*")
    path.rename(site.paths[0] / path.relative_to(site.paths[1]))
    (finding,) = (await site.check()).findings
    assert finding.path == "/file" and "is missing" in finding.what


async def test_garbage_of_an_unreachable_store_is_postponed_and_blocks_no_other(site: Site) -> None:
    await site.append(2)
    await site.commit(Slice(0, 2 * SIZE, data=bytes(2 * SIZE)))
    with site.outage(0), pytest.raises(Unavailable):
        await site.worker.collect()
    assert site.counts() == [1, 0]
    site.world.wait(11)
    await site.worker.collect()
    assert site.counts() == [0, 0]


async def test_bad_requests_change_nothing(site: Site) -> None:
    admin = site.admin
    before = await site.admin.load()
    await site.append(2)
    admin.stores.client(1).space = lambda: asyncio.sleep(0, StoreSpace(SIZE, 1, SIZE))
    for error, request in (
        (InvalidArgument, admin.prepare("relative")),
        (InvalidArgument, admin.prepare(f"{site.paths[0]}/.")),
        (InvalidArgument, admin.prepare(f"{site.paths[1]}/.")),
        (Unavailable, admin.prepare(f"{site.paths[0]}/no/such")),
        (FailedPrecondition, admin.prepare(str(site.paths[1]), cold_after=5)),
        (NotFound, admin.start_drain(7)),
        (NotFound, admin.start_drain(0, 7)),
        (InvalidArgument, admin.start_drain(0, 0)),
        (NoSpace, admin.start_drain(0)),
    ):
        with pytest.raises(error):
            await request
    assert await admin.load() == await admin.prepare(str(site.paths[1])) == before
    await admin.start_drain(1)
    with pytest.raises(FailedPrecondition, match="no other store"):
        await admin.start_drain(0)


async def test_only_old_and_large_files_move_to_the_cold_store(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def move() -> int:
        sizes: list[int] = []
        await tiering.move_unchanged(site.worker.session, site.worker.compactor, ROOT_INO, sizes.append)
        await site.worker.collect()
        return sum(sizes) // SIZE

    monkeypatch.setattr(tiering, "MIN_FILE_BYTES", 2 * SIZE)
    await site.add(cold_after=3600)
    await site.append(1)
    assert await move() == 0
    ino = site.world.node
    now = int(site.worker.metadata.clock.wall() * 1e9)
    await site.commit(await site.upload(), time=now)
    assert await move() == 0
    await site.worker.do(SetAttributes(ino, now, mtime=1))
    assert await move() == 0, "`cp -p` sets an old modification time"
    await site.worker.do(SetAttributes(ino, 1))
    overwrite = await site.mount.files.objects.write(site.world.node, 100, SIZE, lambda *_: block(1))
    await site.commit(Slice(99, 2, data=b"ab"), overwrite)
    site.content = site.content[:99] + b"a" + block(1) + site.content[SIZE + 100 :]
    before = (await site.worker.chunk()).inode
    assert (await move(), await move(), site.counts()) == (3, 0, [0, 0, 3])
    after = (await site.worker.chunk()).inode
    assert (after.version, after.mtime) == (before.version, before.mtime)
    await site.verify()
    await site.drain(2, 0)
    await site.verify()


async def test_restored_files_stay_for_the_whole_period(site: Site) -> None:
    trees = Trees(site.worker)
    trees.files, trees.metadata = site.mount.files, site.mount.files.metadata
    await trees.claim("a")
    ino = await trees.write("a/file")
    await trees.metadata.execute(ino, SetAttributes(ino, 1, mtime=1))
    site.world.wait(10)
    await restore.clone(site.worker.session, "a", restore.Target("clone"))
    assert (await site.worker.ask(ListUnchangedFiles(5 * 10**9, 1))).inos == [ino]
    assert len((await site.worker.ask(ListUnchangedFiles(15 * 10**9, 1))).inos) == 2


async def test_copies_of_a_cancelled_drain_are_collected_while_their_writers_run(site: Site) -> None:
    await site.mount.write(block(0), 0, os.O_DSYNC)
    await site.mount.write(block(1), 100, os.O_DSYNC)
    copies = {path.relative_to(store): path.read_bytes() for store in site.paths for path in store.glob("*/*")}
    await site.worker.compact(1)
    copies |= {path.relative_to(store): path.read_bytes() for store in site.paths for path in store.glob("*/*")}
    await site.worker.do(SetAttributes(site.world.node, 1, size=0))
    await site.worker.collect()
    for name, data in copies.items():
        (site.paths[1] / name).parent.mkdir(exist_ok=True)
        (site.paths[1] / name).write_bytes(data)
    assert site.counts() == [0, 3]
    await BackgroundTasks(site.mount.files)._report_oldest_object(ROOT_INO)
    await site.worker.compactor.report_progress(ROOT_INO)
    assert (await orphans.collect(site.worker.session)).objects == 3


async def test_session_that_starts_after_a_drain_learns_of_it_in_any_partition(site: Site) -> None:
    partition_ino = site.world.add_partition()
    late = site.world.mount(5).files
    await site.drain(0, 1)
    late.metadata.registration = RenewSession(limit=10**9)
    await late.metadata.query(partition_ino, GetUsage())
    assert late.objects.stores.table.active == [1]
    assert (
        await describe_partition(next(iter_partitions(site.world.engine)))
    ).store_table == site.admin.stores.table.encode()


async def test_snapshots_clones_trash_and_dumps_survive_tiering_and_drains(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tiering, "MIN_FILE_BYTES", 1)
    partition_ino = site.world.add_partition()
    trees = Trees(site.worker)
    session = site.worker.session
    trees.files, trees.metadata = site.mount.files, site.mount.files.metadata
    await site.add(cold_after=60)
    await trees.claim("a", partition=1)
    await trees.claim("trashed")
    for path in ("a/one", "a/two", "trashed/one", "trashed/two"):
        ino = await trees.write(path)
        await trees.metadata.execute(ino, SetAttributes(ino, 1, mtime=1))
    expected = await trees.describe("a")
    await capture.create(session, "snapshot", "a")
    await restore.clone(session, "a", restore.Target("clone"))
    await trees.delete_claim("trashed", to_trash=True)
    await tiering.move_unchanged(session, site.worker.compactor, partition_ino)
    await trees.collect()
    assert site.counts() == [2, 2, 2], "the snapshot keeps the originals, and the clone gets no copy"
    await site.drain(0, 1)
    assert not (await orphans.collect(session)).objects
    await restore.restore(session, "snapshot", restore.Target("restored"))
    for name in ("a", "clone", "restored"):
        assert await trees.describe(name) == expected
    report = await site.check()
    assert (report.objects, report.problems) == (6, 0)

    await (imported := DirectoryStore(site.world.folder / "imported")).prepare()
    sources = [DirectoryStore(path) for path in site.paths[1:]]
    assert len(await dump_importer.copy_objects(trees.partitions(), sources[:1], imported)) == 2
    assert not await dump_importer.copy_objects(trees.partitions(), sources, imported)
    assert len(await imported.listing("")) == 6 and dump_importer.merged_store_table(trees.partitions()).resolve(2) == 0

    await trees.delete_snapshot("snapshot")
    for name in ("a", "clone", "restored"):
        await trees.delete_claim(name)
    await trees.collect()
    assert site.counts() == [0, 2, 0]


async def test_restore_needs_no_cold_store(site: Site) -> None:
    await site.add(cold_after=60)
    trees = Trees(site.worker)
    stores = site.worker.session.stores
    trees.files, trees.metadata = site.mount.files, site.mount.files.metadata
    await trees.claim("a")
    await trees.write("a/file")
    with site.outage(2):
        await trees.copy("a", "b")
        assert await trees.describe("b") == await trees.describe("a")
        await stores.check_all(stores.table.regular)
        with pytest.raises(Unavailable):
            await stores.check_all()
    await site.drain(0, 2)
    assert site.admin.stores.table.regular == [1]


def test_room_includes_growth_and_is_never_less_than_the_free_space() -> None:
    assert [StoreSpace(100, 30, limit).room for limit in (200, 100, 50)] == [130, 30, 30]


async def test_drain_and_search_for_orphans_delete_nothing_at_a_closed_gate(site: Site) -> None:
    async def pause() -> None:
        raise DeletionPausedError

    await site.append(2)
    for _ in range(2):
        await site.upload()
    await site.worker.do(EvictSession(1))
    site.mount = site.world.mount(3)
    site.admin.stores.before_deletion = site.worker.session.stores.before_deletion = pause
    with pytest.raises(DeletionPausedError):
        await orphans.collect(site.worker.session)
    with pytest.raises(DeletionPausedError):
        await site.drain(0, 1)
    assert site.counts() == [2, 4]
