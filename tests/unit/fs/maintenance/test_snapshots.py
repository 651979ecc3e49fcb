"""Test snapshots, restores and clones against the real metadata rules, garbage collector and compactor."""

import asyncio
import dataclasses
import errno
import itertools
import random
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.errors import (
    AlreadyExists,
    Corruption,
    InUse,
    InvalidArgument,
    NoSpace,
    NotFound,
    OutOfRange,
    Unavailable,
)
from curve_storage.fs.admin import dump_importer, lifecycle, paths, quotas, snapshot_list
from curve_storage.fs.client.data.sequences import ReadSequence
from curve_storage.fs.maintenance import orphans
from curve_storage.fs.maintenance.compactor import load_chunk
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import sharing
from curve_storage.fs.metaserver import exports
from curve_storage.fs.protocol.model import INO_BITS, OBJECT_SIZE, QuotaUsage, Slice
from curve_storage.fs.protocol.requests.attributes import SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import Reply, RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import Command, Query, decode_reply
from curve_storage.fs.protocol.requests.directories import Link
from curve_storage.fs.protocol.requests.leases import LEASE_TTL, AcquireLease
from curve_storage.fs.protocol.requests.quotas import GetUsage, SetQuota
from curve_storage.fs.protocol.requests.sessions import EvictSession, RenewMaintenance
from curve_storage.fs.protocol.requests.slices import Allocate, Append, Write
from curve_storage.fs.protocol.requests.snapshots import (
    AddSnapshotPage,
    BeginCapture,
    EndCapture,
    ListSnapshots,
    QuiesceWriters,
    ReadView,
    ResumeWriters,
)
from curve_storage.fs.protocol.requests.space import GetWriteBudget, ReportStore
from curve_storage.fs.protocol.requests.trash import PurgeTrash
from curve_storage.fs.protocol.snapshots import SnapshotTree, TreeInode, TreeItem, TreeLink, TreeSlice
from curve_storage.fs.snapshots import capture, object_copier, restore, tree_reader
from curve_storage.fs.snapshots.restore import Target
from curve_storage.objectstore.api import MARKER_NAME, StoreSpace
from curve_storage.objectstore.directory import DirectoryStore
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.units import MiB
from tests.unit.fs.conftest import World
from tests.unit.fs.maintenance.conftest import Maintenance
from tests.unit.fs.maintenance.trees import BLOCK, Trees


@pytest.fixture
async def trees(worker: Maintenance, monkeypatch: pytest.MonkeyPatch) -> Trees:
    """Provide the quota directory `a` with two files, and make all pages tiny."""
    monkeypatch.setattr(tree_reader, "ITEMS_PER_PAGE", 3)
    monkeypatch.setattr(exports, "_PAGE_BYTES", 100)
    made = Trees(worker)
    await made.claim("a", 100 * MiB)
    await made.write("a/one")
    await made.write("a/two")
    return made


@pytest.fixture
async def elsewhere(tmp_path: Path) -> AsyncIterator[Trees]:
    """Provide a second file system."""
    (tmp_path / "second").mkdir()
    world = World(tmp_path / "second")
    filesystem = pb.Filesystem(id=2, name="second")
    (world.store / MARKER_NAME).write_bytes(world.stores().marker(0))
    worker = await start_session(world, 2000)
    worker.session = dataclasses.replace(worker.session, filesystem=filesystem)
    yield Trees(worker)
    assert worker.problems() == []
    world.engine.close()


async def start_session(world: Any, session_id: int = 1001) -> Maintenance:
    made = Maintenance(world, session_id)
    await made.do(RenewMaintenance())
    return made


async def add_every_kind_of_file(trees: Trees) -> None:
    directory = await trees.make("a/sub", stat.S_IFDIR | 0o2750)
    await trees.make("a/sub/empty", stat.S_IFDIR | 0o700)
    await trees.make("a/sub/soft", stat.S_IFLNK | 0o777, target=b"../one")
    await trees.make("a/device\udcff", stat.S_IFCHR | 0o600, device=259)
    await trees.write("a/sub/inline", 100)
    ino = await trees.write("a/one", offset=BLOCK // 2)
    await trees.truncate("a/two", 100)
    await trees.truncate("a/two", 2 * BLOCK)
    for name in (b"hard", b"harder"):
        await trees.metadata.execute(ino, Link(ino, directory, name, 3))
    for each in (ino, directory, await trees.ino("a")):
        await trees.metadata.execute(each, SetXattr(each, b"user.note", b"%d" % each, 4))


async def test_preallocation_survives_clones_copies_and_compaction(trees: Trees) -> None:
    ino = await trees.ino("a/one")
    await trees.truncate("a/one", 10 * MiB)
    for offset in (0, 20 * MiB):
        await trees.metadata.execute(ino, Allocate(ino, offset, MiB, False, True, 1, preallocate=True))
    for _ in range(3):
        await trees.write("a/one", offset=100)
        await trees.write("a/one", offset=101, length=BLOCK - 2)
    await capture.create(trees.session, "s", "a")
    await restore.restore(trees.session, "s", Target("clone"))
    await trees.copy("a", "copy")
    trees.world.node = ino
    await trees.worker.compact()
    for name in ("a", "clone", "copy"):
        inode = await paths.resolve(trees.metadata, f"{name}/one")
        assert inode.preallocated == ((0, MiB), (20 * MiB, 21 * MiB))
        assert (await trees.metadata.query(inode.ino, GetUsage(inode.ino))).usage.bytes == 2 * MiB + BLOCK
    assert trees.worker.problems() == []


async def test_restore_returns_the_tree_of_the_snapshot_without_copying_objects(trees: Trees) -> None:
    await add_every_kind_of_file(trees)
    before = await trees.describe("a")
    objects = trees.worker.objects()
    usage = (await quotas.get(trees.metadata, "test", "a")).usage
    snapshot = await capture.create(trees.session, "s", "a", {"key": "value"})
    await trees.delete_claim("a")
    await trees.collect()
    assert (await trees.usage()).held == 3 * BLOCK + 100
    assert await snapshot_list.list_all(trees.session.metadata) == [snapshot]
    assert await restore.restore(trees.session, "s", Target("b")) == ["b"]
    assert await trees.describe("b") == before and trees.worker.objects() == objects
    assert (await quotas.get(trees.metadata, "test", "b")).usage == usage == snapshot.trees[0].usage
    assert await trees.ino("b/one") == await trees.ino("b/sub/hard")


@pytest.mark.parametrize("seed", range(4))
async def test_deletion_in_any_order_keeps_the_rest_and_empties_the_store(trees: Trees, seed: int) -> None:
    rng = random.Random(seed)
    claims = {"a": await trees.describe("a")}
    snapshots = {}
    for name in map(str, range(6)):
        source = rng.choice(list(claims))
        if rng.random() < 0.5:
            await capture.create(trees.session, name, source)
            snapshots[name] = claims[source]
        else:
            await restore.clone(trees.session, source, Target(name))
            claims[name] = claims[source]
        await trees.write(f"{source}/{rng.choice(('one', 'two'))}", offset=rng.choice((0, 1, BLOCK)))
        await trees.worker.compactor.compact_tree(await paths.resolve(trees.metadata, source), 1)
        claims[source] = await trees.describe(source)
    for name in rng.sample([*claims, *snapshots], 7):
        if name in snapshots:
            await restore.restore(trees.session, name, Target(name))
            await trees.delete_snapshot(name)
            await trees.collect()
        assert await trees.describe(name) == (claims | snapshots)[name]
        await trees.delete_claim(name)
        await trees.collect()
        assert (await trees.usage()).total == sum(trees.worker.objects().values()) and not trees.worker.problems()
    await trees.assert_empty()


async def test_slices_that_are_removed_while_the_snapshot_is_read_are_kept(trees: Trees) -> None:
    before = await trees.describe("a")
    other = await start_session(trees.world)

    async def overwrite(command: Command) -> None:
        if isinstance(command, AddSnapshotPage):
            await trees.write("a/one")
            await trees.truncate("a/two")
            await trees.collect()
            assert not trees.worker.problems()

    other.metadata.calls.before = overwrite
    await capture.create(other.session, "s", "a")
    await trees.collect()
    await restore.restore(trees.session, "s", Target("b"))
    assert await trees.describe("b") == before and len(trees.worker.objects()) == 3


async def test_data_that_is_written_and_removed_while_the_snapshot_is_read_is_freed(trees: Trees) -> None:
    other = await start_session(trees.world)

    async def overwrite(command: Command) -> None:
        if isinstance(command, QuiesceWriters | AddSnapshotPage):
            for _ in range(3):
                await trees.write("a/one")
            await trees.collect()
            objects.append(len(trees.worker.objects()))
            assert not trees.worker.problems()
        elif isinstance(command, ResumeWriters):
            expected["first"] = await trees.describe("a")
        elif isinstance(command, EndCapture) and "second" not in expected:
            expected["second"] = await trees.describe("a")
            await capture.create(trees.session, "second", "a")
            await trees.truncate("a/one")

    other.metadata.calls.before = overwrite
    objects = []
    expected = {}
    await capture.create(other.session, "first", "a")
    assert objects[1:] == [objects[0] + 1] * 2
    await trees.delete_claim("a")
    for name, content in expected.items():
        await trees.collect()
        await restore.restore(trees.session, name, Target(name))
        assert await trees.describe(name) == content
        await trees.delete_claim(name)
        await trees.delete_snapshot(name)
    await trees.assert_empty()


async def test_closing_a_file_does_not_cancel_a_read_of_its_clone(trees: Trees) -> None:
    await restore.clone(trees.session, "a", Target("b"))
    source = await trees.ino("a/one")
    clone = await trees.ino("b/one")
    objects = trees.files.objects
    ((_, original),) = (await load_chunk(trees.metadata, source, 0)).slices
    ((_, borrowed),) = (await load_chunk(trees.metadata, clone, 0)).slices
    objects.downloads.read_ahead(source, original, 0, BLOCK, ReadSequence(0, 0), BLOCK)
    reading = asyncio.create_task(objects.read(clone, borrowed, 0, BLOCK))
    await asyncio.sleep(0)
    objects.downloads.cancel(source)
    assert await asyncio.gather(reading, return_exceptions=True) == [await objects.read(source, original, 0, BLOCK)]


@pytest.mark.parametrize("replaced", [False, True])
async def test_snapshot_starts_again_if_its_view_is_lost(trees: Trees, replaced: bool) -> None:
    world = trees.world
    attempts = []

    async def lose_view(command: Command) -> None:
        if isinstance(command, ResumeWriters):
            attempts.append(command.id)
            if len(attempts) == 1:
                world.exports = exports.ExportViews(world.engine)
                world.engine.write({keys.APPLIED: b"\1"})
                world.query(RequestHeader(1, 1, 0), ReadView(command.id, [], create=replaced))

    trees.session.metadata.calls.before = lose_view
    assert (await capture.create(trees.session, "s", "a")).id == attempts[1]


async def test_crash_after_each_step_is_cleaned_up_and_a_repetition_succeeds(trees: Trees) -> None:
    before = await trees.describe("a")

    async def work(worker: Maintenance) -> None:
        await capture.create(worker.session, "s", "a")
        await restore.restore(worker.session, "s", Target("b"))
        await trees.delete_snapshot("s")
        await Trees(worker).collect()

    for steps in itertools.count():
        victim = await start_session(trees.world, 3000 + steps)
        sent = itertools.count(-steps)

        async def crash(_: Command, sent: Any = sent) -> None:
            if next(sent) >= 0:
                raise Unavailable("the process has crashed")

        victim.metadata.calls.before = crash
        (failure,) = await asyncio.gather(work(victim), return_exceptions=True)
        assert isinstance(failure, Unavailable | None) and not trees.worker.problems()
        assert {each.name for each in await quotas.list_directories(trees.metadata)} <= {b"a", b"b"}
        await trees.worker.do(EvictSession(3000 + steps))
        await work(trees.worker)
        assert await trees.describe("b") == before
        await trees.delete_claim("b")
        if failure is None:
            break
    assert steps > 15
    await trees.delete_claim("a")
    await trees.assert_empty()


async def test_snapshot_includes_journaled_changes_and_leases_return_afterwards(trees: Trees, mount: Any) -> None:
    client = await mount(5)
    metadata = (await mount(6, take_leases=False)).behind.remote
    directory = await client.busy_in(b"busy", await trees.ino("a"))
    idle = await trees.ino("a/one")
    await client.write(await client.make(directory, b"journaled"), b"data")
    await capture.create(dataclasses.replace(trees.session, metadata=metadata), "s", "a")
    await restore.restore(trees.session, "s", Target("b"))
    assert (await paths.resolve(trees.metadata, "b/busy/work/journaled")).size == 4
    await trees.worker.do(BeginCapture(1, 0))
    assert (await trees.metadata.execute(idle, AcquireLease(idle))).grant is None
    trees.world.wait(int(2 * LEASE_TTL))
    assert (await trees.metadata.execute(idle, AcquireLease(idle))).grant is not None


async def test_repeated_and_concurrent_calls_have_one_result(trees: Trees) -> None:
    first, second = await asyncio.gather(*(capture.create(trees.session, "s", "a") for _ in range(2)))
    await asyncio.gather(*(restore.clone(trees.session, "a", Target("b")) for _ in range(2)))
    await trees.delete_claim("a", to_trash=True)
    assert first == second == await capture.create(trees.session, "s", "a")
    assert await restore.clone(trees.session, "a", Target("b")) == []
    for error, call in (
        (AlreadyExists, capture.create(trees.session, "s", "b")),
        (AlreadyExists, restore.restore(trees.session, "s", Target("b"))),
        (AlreadyExists, restore.restore(trees.session, "s", Target("file"))),
        (NotFound, capture.create(trees.session, "t", "a")),
        (NotFound, restore.restore(trees.session, "t", Target("c"))),
        (NotFound, restore.restore(trees.session, "s", Target("c"), tree="b")),
        (InvalidArgument, capture.create(trees.session, "x/y", "b")),
    ):
        with pytest.raises(error):
            await call
    await trees.delete_claim("b")
    await trees.delete_snapshot("s")
    await trees.collect()
    assert len(trees.worker.objects()) == 2
    await trees.worker.do(PurgeTrash([1]))
    await trees.assert_empty()


async def test_restore_survives_the_deletion_of_its_snapshot(trees: Trees) -> None:
    before = await trees.describe("a")
    other = await start_session(trees.world)
    await capture.create(trees.session, "s", "a")
    await trees.delete_claim("a")

    async def delete(_: Command) -> None:
        await trees.delete_snapshot("s")
        await trees.collect()

    other.metadata.calls.after = delete
    await restore.restore(other.session, "s", Target("b"))
    assert await trees.describe("b") == before


async def test_restore_that_does_not_fit_is_refused_before_it_starts(
    trees: Trees, elsewhere: Trees, monkeypatch: pytest.MonkeyPatch
) -> None:
    await capture.create(trees.session, "s", "a")
    counters = [each.partitions()[0].state.ino_counter for each in (trees, elsewhere)]
    for target in (Target("b", max_bytes=2 * BLOCK - 1), Target("b", max_files=2)):
        with pytest.raises(OutOfRange):
            await restore.restore(trees.session, "s", target)
    await trees.worker.do(SetQuota(4 * BLOCK - 1, None))
    with pytest.raises(NoSpace, match="quota has room"):
        await restore.restore(trees.session, "s", Target("b"))
    monkeypatch.setattr(DirectoryStore, "space", lambda _: asyncio.sleep(0, StoreSpace(MiB, BLOCK, MiB)))
    with pytest.raises(NoSpace, match="store has room"):
        await restore.restore(trees.session, "s", Target("b"), into=elsewhere.session)
    assert [each.partitions()[0].state.ino_counter for each in (trees, elsewhere)] == counters
    await trees.worker.do(SetQuota(4 * BLOCK, None))
    trees.world.wait(int(LEASE_TTL) + 1)  # The idle mount's quota reservation expires.
    await restore.restore(trees.session, "s", Target("b", 2 * BLOCK, 3))
    assert (await quotas.get(trees.metadata, "test", "b")).usage == QuotaUsage(2 * BLOCK, 3, 2 * BLOCK, 3)


async def test_clone_into_another_file_system_copies_and_verifies_the_objects(trees: Trees, elsewhere: Trees) -> None:
    await add_every_kind_of_file(trees)
    for offset in range(0, OBJECT_SIZE + MiB, MiB):
        await trees.write("a/large", MiB, offset)
    await trees.worker.compactor.compact_tree(await paths.resolve(trees.metadata, "a/large"), 1)
    await restore.clone(trees.session, "a", Target("b"))
    await restore.clone(trees.session, "b", Target("c"), into=elsewhere.session)
    assert await elsewhere.describe("c") == await trees.describe("a")
    await trees.collect()
    (trees.world.store / min(trees.worker.objects())).write_bytes(bytes(BLOCK))
    with pytest.raises(Corruption):
        await restore.clone(trees.session, "b", Target("d"), into=elsewhere.session)
    assert [each.name for each in await quotas.list_directories(elsewhere.metadata)] == [b"c"]


async def test_compaction_rewrites_shared_slices_only_after_the_snapshot_is_deleted(trees: Trees) -> None:
    async def count_slices() -> int:
        for _ in range(2):
            await trees.worker.scanner().scan()
        return len((await load_chunk(trees.metadata, ino, 0)).slices)

    ino = await trees.write("a/one", offset=1)
    await capture.create(trees.session, "s", "a")
    for offset in (BLOCK, BLOCK + 1):
        await trees.write("a/one", offset=offset)
    before = await trees.describe("a")
    assert await count_slices() == 3
    await trees.collect()
    # Writers would otherwise wait for hidden bytes that nothing frees.
    assert (await trees.worker.ask(GetWriteBudget(await trees.ino("a")))).reclaimable == 0
    await trees.delete_snapshot("s")
    await trees.collect()
    assert await count_slices() == 1 and await trees.describe("a") == before


async def test_writer_that_waits_for_space_continues_soon_after_a_snapshot_is_deleted(trees: Trees) -> None:
    for offset in range(2):
        await trees.write("a/large", 2 * MiB, offset)
    await capture.create(trees.session, "s", "a")
    await trees.worker.do(ReportStore(100 * MiB, 4 * MiB, 100 * MiB))
    claim = await trees.ino("a")
    scanner = trees.worker.scanner()
    scanner.urgent = {claim}
    scanner._now = lambda: 0.0
    await scanner.scan(claim)
    await trees.delete_snapshot("s")
    await trees.collect()
    assert not (await trees.worker.ask(GetWriteBudget(claim))).bytes
    scanner._now = lambda: 10.0
    await scanner.scan(claim)
    await trees.collect()
    assert (await trees.worker.ask(GetWriteBudget(claim))).bytes


async def test_orphan_collection_keeps_held_objects_and_the_check_covers_them(trees: Trees) -> None:
    await capture.create(trees.session, "s", "a")
    await restore.restore(trees.session, "s", Target("b"))
    for name in ("a/one", "b/one"):
        await trees.truncate(name)
    await trees.worker.do(EvictSession(1))
    assert (await orphans.collect(trees.session)).objects == 0
    (trees.world.store / min(trees.worker.objects())).unlink()
    report = await trees.check()
    assert (report.objects, report.problems) == (2, 1) and "of a snapshot is missing" in report.findings[0].what


async def test_check_finds_a_wrong_reference_count(trees: Trees) -> None:
    await capture.create(trees.session, "s", "a")
    partition = trees.partitions()[0]
    key, value = partition.scan_prefix(keys.SHARED)[0]
    trees.world.engine.write({partition.prefix + key: encode(replace(sharing.decode(value), holds=2))})
    assert "a shared slice records" in trees.worker.problems()[0][1]
    trees.world.engine.write({partition.prefix + key: value})


async def test_mount_cannot_forge_a_reference_to_shared_objects(trees: Trees) -> None:
    await capture.create(trees.session, "s", "a")
    one = await trees.ino("a/one")
    two = await trees.ino("a/two")
    ((_, shared),) = (await load_chunk(trees.metadata, one, 0)).slices
    for ino, forged in ((one, shared), (two, replace(shared, objects=replace(shared.objects, origin=one, number=9)))):
        for command in (Write(ino, [forged], 1), Append(ino, [forged], 1)):
            assert (await trees.metadata.execute(ino, command, expected=(errno.EINVAL,))).errno


async def add_claim_in_another_partition(trees: Trees) -> None:
    await trees.session.metadata.execute(trees.world.add_partition(), RenewMaintenance())
    await trees.claim("b", partition=1)
    await trees.write("b/one")


async def test_whole_file_system_is_restored_into_the_partitions_of_its_sources(trees: Trees) -> None:
    await add_claim_in_another_partition(trees)
    await trees.write("file")
    await trees.claim("deleted")
    await trees.delete_claim("deleted", to_trash=True)
    objects = trees.worker.objects()
    await capture.create(trees.session, "s", None)
    assert await restore.restore(trees.session, "s", Target("x")) == ["x", "x-a", "x-b"]
    assert await restore.restore(trees.session, "s", Target("y"), tree="b") == ["y"]
    for source, copy in (("a", "x-a"), ("b", "x-b"), ("b", "y"), ("file", "x/file")):
        assert await trees.describe(source) == await trees.describe(copy)
        assert await trees.ino(source) >> INO_BITS == await trees.ino(copy) >> INO_BITS
    assert list(await trees.describe("x")) == [b"", b"/file"]
    assert trees.worker.objects() == objects and not (await trees.check()).problems
    for name in ("a", "b", "x", "x-a", "x-b", "y"):
        await trees.delete_claim(name)
    await trees.truncate("file")
    await trees.worker.do(PurgeTrash([1]))
    await trees.delete_snapshot("s")
    await trees.assert_empty()


@pytest.mark.parametrize("delay", [0, 3])
async def test_partitions_are_captured_at_one_point_in_time(trees: Trees, delay: int) -> None:
    """Between the opening of the two views, a writer tries to truncate a file in each partition, in that order."""
    await add_claim_in_another_partition(trees)
    world = trees.world
    inos = [await trees.ino(path) for path in ("a/one", "b/one")]
    views = [world.exports, exports.ExportViews(world.engine)]
    replies = []
    query = world.query

    def write_between_views(header: RequestHeader, request: Query) -> Reply:
        world.exports = views[header.partition]
        if isinstance(request, ReadView) and header.partition and not replies:
            world.wait(delay)
            for number, ino in enumerate(inos):
                command = SetAttributes(ino, 1, size=0)
                replies.append(decode_reply(command, world.apply(RequestHeader(1, 1, number, 77), command)))
        return query(header, request)

    world.query = write_between_views
    await restore.clone(trees.session, None, Target("x"))
    assert [reply.leased is None for reply in replies] == [bool(delay)] * 2
    sizes = [(await paths.resolve(trees.metadata, path)).size for path in ("x-a/one", "x-b/one")]
    assert sizes == [0 if delay else BLOCK] * 2


async def test_import_removes_a_snapshot_that_began_between_the_dumps_of_two_partitions(trees: Trees) -> None:
    await add_claim_in_another_partition(trees)
    await capture.create(trees.session, "kept", "b")
    await capture.create(trees.session, "late", "b")
    trees.world.engine.write({keys.prefix(1, 0) + keys.SNAPSHOT + b"late": None})
    dump_importer.abandon_unlisted_snapshots(trees.world.engine, trees.partitions())
    await trees.collect()
    await restore.restore(trees.session, "kept", Target("c"))
    await trees.delete_snapshot("kept")
    for name in "abc":
        await trees.delete_claim(name)
    await trees.assert_empty()


def inode_item(index: int, parent: int = 0, name: bytes = b"x", mode: int = stat.S_IFREG) -> TreeInode:
    return TreeInode(index, parent, name, mode, 0, 0, 0, 0, 0, 10)


async def test_invalid_items_are_refused_and_leave_nothing(trees: Trees) -> None:
    async def pages(item: TreeItem) -> AsyncIterator[list[TreeItem]]:
        yield [inode_item(0, mode=stat.S_IFDIR), inode_item(1, name=b"file")]
        yield [item]
        if not isinstance(item, TreeInode):
            yield [inode_item(2, name=b"last")]

    tree = SnapshotTree(b"", QuotaUsage(), inodes=3)
    read = object_copier.reader_of(trees.session)
    for item in (
        inode_item(1), inode_item(2, parent=1), inode_item(2, parent=2), inode_item(2, name=b"../x"),
        inode_item(2, name=b"file"), inode_item(2, mode=0), TreeLink(0, 0, b"loop"),
        TreeSlice(0, 0, Slice(0, 1, data=b"x")), TreeSlice(1, 0, Slice(0, 2, data=b"x")),
    ):  # fmt: skip
        with pytest.raises(Corruption):
            await restore.fill(trees.session, Target("b"), tree, pages(item), origin="test", read=read)
    await trees.delete_claim("a")
    await trees.assert_empty()


async def test_directories_record_the_origin_that_the_csi_driver_expects(trees: Trees) -> None:
    await capture.create(trees.session, "s", "a")
    await restore.restore(trees.session, "s", Target("snapshot"))
    await restore.clone(trees.session, "a", Target("clone"))
    name = trees.session.filesystem.name
    for kind, source in (("snapshot", "s"), ("clone", "a")):
        recorded = (await quotas.get(trees.metadata, name, kind)).origin
        assert recorded == restore.origin_of(kind, source, name) == f"{kind}:{name}/{source}"


async def test_snapshot_that_is_being_read_prevents_deletion_also_from_a_later_page() -> None:
    unused = SimpleNamespace(time=1, sessions=[])
    being_read = SimpleNamespace(time=2, sessions=[7])
    pages = {b"": ([unused], b"second"), b"second": ([being_read], b"end"), b"end": ([], b"")}

    async def query(_ino: int, request: ListSnapshots) -> SimpleNamespace:
        snapshots, next_after = pages[request.after if request.unnamed else b"end"]
        return SimpleNamespace(snapshots=snapshots, next_after=next_after)

    with pytest.raises(InUse, match="being taken or read"):
        await lifecycle._check_no_snapshots(SimpleNamespace(query=query), "shared", leave_objects=False)
