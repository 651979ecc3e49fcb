"""Test to whom the space of files, snapshots and clones is charged, and the limits on it."""

import errno
import random
import stat

import pytest

from curve_storage.errors import SnapshotSpaceFull
from curve_storage.fs.admin import paths, quotas
from curve_storage.fs.client import write_budget
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import snapshot_pages, store_space, trash_shares, write_budgets
from curve_storage.fs.metadata.partition import fail
from curve_storage.fs.protocol.model import MAX_INT64, SpaceUsage
from curve_storage.fs.protocol.requests.attributes import SetXattr
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.directories import Link, Remove, Rename
from curve_storage.fs.protocol.requests.sessions import RenewMaintenance
from curve_storage.fs.protocol.requests.slices import Allocate
from curve_storage.fs.protocol.requests.snapshots import AddSnapshotPage, BeginCapture, EndCapture
from curve_storage.fs.protocol.requests.space import GetSpace, GetWriteBudget, ReportStore
from curve_storage.fs.protocol.requests.trash import ExpireTrash, ListTrash, SetTrashRetention
from curve_storage.fs.snapshots import capture, restore
from curve_storage.fs.snapshots.restore import Target
from curve_storage.model import snapshot_space
from curve_storage.telemetry.claims import labels_for
from curve_storage.units import KiB, MiB
from tests.unit.fs.maintenance.conftest import Maintenance
from tests.unit.fs.maintenance.test_snapshots import start_session
from tests.unit.fs.maintenance.trees import BLOCK, Trees

SMALL = 12 * KiB


@pytest.fixture
async def trees(worker: Maintenance) -> Trees:
    """Provide the PVC shop/a, whose quota is two blocks."""
    made = Trees(worker)
    await add_claim(made, "a")
    return made


async def add_claim(trees: Trees, name: str, namespace: str = "shop", size: int = 2 * BLOCK) -> None:
    await trees.claim(name, size)
    await set_labels(trees, name, labels_for(namespace, name, name))


async def set_labels(trees: Trees, name: str, labels: dict[str, str]) -> None:
    await quotas.set_labels(trees.session.metadata, await quotas.get(trees.metadata, "test", name), labels)


async def usage_of(trees: Trees, name: str) -> SpaceUsage:
    return trees.partitions()[0].space(await trees.ino(name))


def metaserver_bytes(trees: Trees) -> int:
    pairs = trees.world.engine.scan(b"", b"\xff", MAX_INT64)
    return sum(len(key) + len(value) for key, value in pairs if key[8:9] != keys.SESSION)


async def snapshots_until_refused(trees: Trees, kept_bytes: int = 0) -> tuple[int, str]:
    """Write a block, take a snapshot and truncate the file, repeatedly. Return the count and the refusal."""
    for number in range(12):
        await trees.write(path := f"a/{number}")
        try:
            await capture.create(trees.session, str(number), "a")
        except SnapshotSpaceFull as error:
            return number, error.what
        await trees.truncate(path, kept_bytes)
    raise AssertionError("no snapshot was refused")


@pytest.mark.parametrize(("kept_bytes", "taken"), [(0, 4), (1, 5)])
async def test_limit_refuses_only_the_next_snapshot_or_clone_of_that_claim(
    trees: Trees, kept_bytes: int, taken: int
) -> None:
    count, refusal = await snapshots_until_refused(trees, kept_bytes)
    assert count == taken and "shop/a hold" in refusal and snapshot_space.PARAMETER in refusal
    with pytest.raises(SnapshotSpaceFull):
        await restore.clone(trees.session, "a", Target("clone"))
    await trees.truncate(f"a/{count}")
    await trees.write("a/still-writable")
    await restore.restore(trees.session, "0", Target("restored"))
    await capture.create(trees.session, "backup", "a", for_backup=True)
    await add_claim(trees, "b")
    await capture.create(trees.session, "neighbour", "b")
    for name in ("backup", *map(str, range(1, count))):
        await trees.delete_snapshot(name)
    await trees.collect()
    await capture.create(trees.session, "next", "a")


async def test_storage_class_sets_the_limit_and_a_new_claim_name_keeps_it(trees: Trees) -> None:
    await set_labels(trees, "a", {snapshot_space.PARAMETER: "50"})
    await set_labels(trees, "a", labels_for("shop", "renamed", "a"))
    assert (await snapshots_until_refused(trees))[0] == 1


async def test_snapshots_of_one_claim_do_not_fill_a_store_that_is_smaller_than_its_limit(trees: Trees) -> None:
    await set_labels(trees, "a", {snapshot_space.PARAMETER: "10000"})
    await trees.worker.do(ReportStore(6 * BLOCK, 6 * BLOCK))
    count, refusal = await snapshots_until_refused(trees)
    assert count == 2 and "object store has left" in refusal


async def test_snapshot_is_refused_if_the_next_overwrite_would_fill_the_store(trees: Trees) -> None:
    await trees.worker.do(ReportStore(7 * BLOCK // 2, 7 * BLOCK // 2))
    assert (await snapshots_until_refused(trees))[0] == 1
    assert store_space.room(trees.partitions()[0]) > BLOCK


async def test_claim_that_fills_most_of_the_store_can_have_snapshots(trees: Trees) -> None:
    await trees.worker.do(ReportStore(5 * BLOCK // 2, 5 * BLOCK // 2))
    await trees.write("a/file", 2 * BLOCK)
    for name in "123":
        await capture.create(trees.session, name, "a")


async def test_snapshot_that_a_metaserver_refuses_names_the_remedy_and_leaves_nothing(
    trees: Trees, monkeypatch: pytest.MonkeyPatch
) -> None:
    await trees.write("a/file")
    monkeypatch.setattr(snapshot_pages, "add_page", lambda *_: fail(errno.ENOSPC))
    with pytest.raises(SnapshotSpaceFull, match="metaserver's disk is nearly full"):
        await capture.create(trees.session, "s", "a")
    await trees.delete_claim("a")
    await trees.assert_empty()


async def test_deleted_snapshots_do_not_accumulate_on_the_metaservers(
    trees: Trees, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_pages, "_DROPPED_TTL_MS", 5000)
    rng = random.Random(1)
    ids = [rng.getrandbits(63) for _ in range(100)]
    for each in ids:
        trees.world.wait(1)
        await trees.worker.do(EndCapture(each, drop=True))
    assert len(trees.partitions()[0].scan_prefix(keys.DROPPED_SNAPSHOT)) < 20
    for each in ids[-5:]:
        with pytest.raises(OSError, match="Stale"):
            await trees.worker.do(BeginCapture(each, 0))


async def report_room(trees: Trees, percent: int) -> None:
    """Report a store of 100 blocks with this much free, and make the mount ask for a new write budget."""
    await trees.worker.do(ReportStore(100 * BLOCK, percent * BLOCK))
    trees.files._budgets._budgets.clear()


async def collect_deleted_files(trees: Trees) -> None:
    for _ in range(trees.partitions()[0].state.retention_ms // 5000 + 20):
        trees.world.wait(5)
        await trees.worker.do(RenewMaintenance())
    await trees.collect()


async def refused(trees: Trees) -> list[int]:
    return [each.quota_dir for each in (await trees.worker.ask(GetSpace())).directories if each.refused]


@pytest.mark.parametrize("change", ["overwrite", "overwrite a part", "delete"])
async def test_nearly_full_store_refuses_only_the_claim_that_exceeds_its_size_with_snapshots(
    trees: Trees, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_budget, "_REFUSAL_SECONDS", 3600)
    await add_claim(trees, "b")
    for name in "ab":
        await trees.write(f"{name}/file", 2 * BLOCK if name == "a" else BLOCK)
        await capture.create(trees.session, name, name)
    if change == "delete":
        await trees.metadata.execute(claim := await trees.ino("a"), Remove(claim, b"file", False, 1))
        await collect_deleted_files(trees)
    await trees.write("a/file", BLOCK if change == "overwrite a part" else 2 * BLOCK)
    await report_room(trees, 16)
    assert not await refused(trees) and (await trees.worker.ask(GetWriteBudget(await trees.ino("a")))).bytes

    await report_room(trees, 14)
    expected = await trees.describe("a")
    for _ in range(2):
        with pytest.raises(OSError) as raised:
            await trees.write("a/file")
        assert raised.value.errno == errno.ENOSPC and await trees.describe("a") == expected
    assert await refused(trees) == [await trees.ino("a")]
    await trees.write("b/file")
    # The pages of a memory mapping have been accepted already.
    await trees.files.write(next(trees.world.numbers), ino := await trees.ino("a/file"), 0, memoryview(b"page"), 0)
    assert bytes(await trees.files.read(ino, 0, 4, 0)) == b"page"
    await trees.truncate("a/file", BLOCK)

    await trees.delete_snapshot("a")
    await trees.collect()
    await report_room(trees, 5)
    await trees.write("a/file")


async def test_nearly_full_store_does_not_refuse_a_claim_for_deleted_files_that_no_snapshot_has(trees: Trees) -> None:
    await trees.write("a/file")
    await capture.create(trees.session, "s", "a")
    await trees.write("a/scratch")
    await trees.metadata.execute(claim := await trees.ino("a"), Remove(claim, b"scratch", False, 1))
    await trees.write("a/scratch")
    await report_room(trees, 14)
    await trees.write("a/scratch")


async def test_nearly_full_store_does_not_refuse_the_source_of_a_clone_that_has_no_snapshots(trees: Trees) -> None:
    await trees.write("a/file", 2 * BLOCK)
    await restore.clone(trees.session, "a", Target("clone"))
    await trees.write("a/file")
    await compact_and_collect(trees)
    await report_room(trees, 14)
    await trees.write("a/file")


async def clone_claim(trees: Trees, source: str, name: str, namespace: str = "shop") -> None:
    await restore.clone(trees.session, source, Target(name))
    await set_labels(trees, name, labels_for(namespace, name, name))


@pytest.mark.parametrize("to_trash", [False, True])
@pytest.mark.parametrize("snapshot_of", "ab")
async def test_nearly_full_store_counts_a_deleted_claim_with_the_clone_that_takes_its_place(
    trees: Trees, snapshot_of: str, to_trash: bool
) -> None:
    await trees.write("a/file", 2 * BLOCK)
    await clone_claim(trees, "a", "foreign", "other")
    for name in ("gone", "b", "c"):
        await clone_claim(trees, "a", name)
    await capture.create(trees.session, "s", snapshot_of)
    for name in ("gone", "a"):
        await trees.delete_claim(name, to_trash=to_trash)
    await trees.collect()
    await report_room(trees, 1)
    assert not await refused(trees)
    await report_room(trees, 50)
    for name in ("foreign", "b", "c"):
        await trees.write(f"{name}/file", 2 * BLOCK)
    await trees.collect()
    await report_room(trees, 1)
    assert await refused(trees) == [await trees.ino("b")]
    await trees.delete_claim("b")
    await trees.collect()
    assert await refused(trees) == [await trees.ino("c")]
    await trees.delete_snapshot("s")
    await trees.collect()
    await report_room(trees, 1)
    assert not await refused(trees)
    if not to_trash:
        for name in ("foreign", "c"):
            await trees.delete_claim(name)
        await trees.assert_empty()


async def test_deleted_source_counts_towards_the_limit_of_its_clone(trees: Trees) -> None:
    await add_claim(trees, "large", size=100 * BLOCK)
    await trees.write("a/file", 2 * BLOCK)
    await clone_claim(trees, "a", "b")
    await set_labels(trees, "b", {snapshot_space.PARAMETER: "50"})
    await capture.create(trees.session, "0", "b")
    await trees.delete_claim("a")
    await trees.collect()
    await capture.create(trees.session, "1", "b")
    await trees.write("b/file", 2 * BLOCK)
    with pytest.raises(SnapshotSpaceFull, match="shop/b hold"):
        await capture.create(trees.session, "2", "b")
    for name in ("first", "second"):
        await capture.create(trees.session, name, "b", {snapshot_space.TASK_LABEL: name}, for_backup=True)
    with pytest.raises(SnapshotSpaceFull):
        await capture.create(trees.session, "third", "b", for_backup=True)


@pytest.mark.parametrize("kind", ["writes", "names", "names in the trash", "preallocation"])
async def test_metadata_of_one_file_is_charged_and_returns(trees: Trees, kind: str) -> None:
    def estimate() -> int:
        partition = trees.partitions()[0]
        return trash_shares.metaserver_bytes(partition, partition.get_quota_dir(claim))

    await add_claim(trees, "b", size=1024 * MiB)
    await trees.worker.do(SetTrashRetention(3600))
    claim = await trees.ino("b")
    ino = await trees.make("b/file")
    stored = metaserver_bytes(trees)
    charged = estimate()
    for number in range(100):
        if kind == "writes":
            await trees.write("b/file", 1, 200_000 + 2 * number)
        elif kind == "preallocation":
            await trees.metadata.execute(
                ino,
                Allocate(
                    ino=ino, offset=number * MiB, length=1, time=1, preallocate=True, clear=False, keep_size=False
                ),
            )
        else:
            await trees.metadata.execute(ino, Link(ino, claim, b"short", 1))
            await trees.metadata.execute(ino, Rename(claim, b"short", claim, name := b"%255d" % number, time=1))
            if kind == "names in the trash":
                await trees.metadata.execute(ino, Remove(claim, name, False, 1))
    assert estimate() - charged == pytest.approx(metaserver_bytes(trees) - stored, rel=0.3)
    assert not trees.worker.problems()
    for each in "ab":
        await trees.delete_claim(each)
    await trees.worker.do(ExpireTrash())
    await trees.assert_empty()


@pytest.mark.parametrize("small_files", [False, True])
async def test_refusal_keeps_the_limit_on_small_files(
    trees: Trees, monkeypatch: pytest.MonkeyPatch, small_files: bool
) -> None:
    monkeypatch.setattr(write_budgets, "MIN_SMALL_FILE_BYTES", SMALL + small_files)
    await trees.write("a/small", SMALL)
    await trees.write("a/file", BLOCK)
    await capture.create(trees.session, "s", "a")
    await trees.write("a/file", BLOCK)
    await report_room(trees, 1)
    reply = await trees.metadata.query(claim := await trees.ino("a"), GetWriteBudget(claim), expected=(errno.ENOSPC,))
    assert (reply.errno, reply.small_files) == (errno.ENOSPC, small_files)


async def test_claim_that_exceeds_its_size_waits_for_trash_that_can_be_purged(trees: Trees) -> None:
    await add_claim(trees, "deleted", "other", 30 * BLOCK)
    await trees.write("deleted/file", 30 * BLOCK)
    await trees.delete_claim("deleted", to_trash=True)
    await trees.write("a/file", 2 * BLOCK)
    await capture.create(trees.session, "s", "a")
    await trees.write("a/file", 2 * BLOCK)
    await report_room(trees, 5)
    budget = GetWriteBudget(await trees.ino("a"))
    assert not (await trees.worker.ask(budget)).bytes
    await trees.worker.do(ExpireTrash())
    assert not (await trees.worker.ask(budget)).bytes
    await trees.collect()
    await trees.write("a/file")


@pytest.mark.parametrize("to_trash", [False, True])
async def test_recreating_a_claim_does_not_escape_the_limit(trees: Trees, to_trash: bool) -> None:
    await add_claim(trees, "neighbour", "other")
    with pytest.raises(SnapshotSpaceFull, match="deleted PVCs in its namespace"):
        for number in range(12):
            await trees.write("a/file")
            await capture.create(trees.session, str(number), "a")
            await trees.delete_claim("a", to_trash=to_trash)
            await trees.collect()
            await add_claim(trees, "a")
    assert number == 4
    await capture.create(trees.session, "neighbour", "neighbour")
    await trees.delete_snapshot("0")
    await trees.collect()
    await capture.create(trees.session, "next", "a")


async def test_shared_data_is_charged_to_the_source_until_one_clone_is_its_last_user(trees: Trees) -> None:
    async def charged() -> list[int]:
        await trees.collect()
        return [(await usage_of(trees, name)).total // BLOCK for name in "abc"]

    await trees.write("a/file")
    await restore.clone(trees.session, "a", Target("b"))
    await restore.clone(trees.session, "b", Target("c"))
    assert await charged() == [1, 0, 0]
    await trees.truncate("a/file")
    assert await charged() == [1, 0, 0] and not (await usage_of(trees, "a")).held_bytes
    await trees.truncate("b/file")
    assert await charged() == [0, 0, 1]
    await capture.create(trees.session, "s", "c")
    await trees.truncate("c/file")
    assert await charged() == [0, 0, 1] and (await usage_of(trees, "c")).held == BLOCK


async def compact_and_collect(trees: Trees) -> None:
    await trees.worker.scanner().scan()
    await trees.collect()


async def test_truncated_data_leaves_with_the_last_snapshot_from_before_the_truncation(trees: Trees) -> None:
    await trees.write("a/file")
    await capture.create(trees.session, "0", "a")
    await trees.truncate("a/file", 1)
    await compact_and_collect(trees)
    assert (await usage_of(trees, "a")).held == BLOCK
    await capture.create(trees.session, "1", "a")
    await trees.delete_snapshot("0")
    await compact_and_collect(trees)
    assert not trees.worker.objects()


async def test_clones_in_the_trash_do_not_keep_data_that_nothing_can_read(trees: Trees) -> None:
    await trees.write("a/file")
    for name in "bc":
        await restore.clone(trees.session, "a", Target(name))
        await trees.truncate(f"{name}/file", 1)
        await trees.delete_claim(name, to_trash=True)
    await trees.truncate("a/file")
    await compact_and_collect(trees)
    assert not trees.worker.objects()


async def trash_in_a_full_store(trees: Trees) -> list[bytes]:
    await trees.collect()
    await trees.worker.do(ReportStore(15 * BLOCK, 0, 15 * BLOCK))
    await trees.worker.do(ExpireTrash())
    return [each.name for each in (await trees.worker.ask(ListTrash())).entries]


async def test_deleted_clones_use_up_a_share_only_with_data_that_purging_them_can_free(trees: Trees) -> None:
    await add_claim(trees, "real")
    for path in ("a/file", "real/file"):
        await trees.write(path)
    await trees.delete_claim("real", to_trash=True)
    for name in "bc":
        await restore.clone(trees.session, "a", Target(name))
        await set_labels(trees, name, labels_for("shop", name, name))
        await trees.delete_claim(name, to_trash=True)
    assert await trash_in_a_full_store(trees) == [b"real", b"b", b"c"]
    await trees.truncate("a/file")
    assert b"real" not in await trash_in_a_full_store(trees)


@pytest.mark.parametrize("deleted", [b"a", b"file"])
async def test_trash_uses_up_no_share_with_data_that_a_snapshot_keeps(trees: Trees, deleted: bytes) -> None:
    await trees.worker.do(SetTrashRetention(3600))
    await add_claim(trees, "real")
    await trees.write("real/file")
    await trees.delete_claim("real", to_trash=True)
    await trees.write("a/file", 2 * BLOCK)
    await capture.create(trees.session, "s", "a")
    if deleted == b"a":
        await trees.delete_claim("a", to_trash=True)
    else:
        await trees.metadata.execute(claim := await trees.ino("a"), Remove(claim, deleted, False, 1))
    assert await trash_in_a_full_store(trees) == [b"real", deleted]
    await trees.delete_snapshot("s")
    assert deleted not in await trash_in_a_full_store(trees)


async def test_source_and_clone_that_are_both_in_the_trash_give_way(trees: Trees) -> None:
    await trees.write("a/file", 2 * BLOCK)
    await restore.clone(trees.session, "a", Target("clone"))
    for name in ("a", "clone"):
        await trees.delete_claim(name, to_trash=True)
    assert [await trash_in_a_full_store(trees) for _ in range(2)] == [[b"clone"], []]


async def test_snapshots_do_not_copy_small_files_and_hold_those_that_change(trees: Trees) -> None:
    await add_claim(trees, "photos", size=MiB)
    for number in range(10):
        await trees.write(f"photos/{number}", SMALL)
    expected = await trees.describe("photos")
    before = metaserver_bytes(trees)
    for number in range(4):
        await capture.create(trees.session, str(number), "photos")
    growth = metaserver_bytes(trees) - before
    assert growth < SMALL / 2 and (await usage_of(trees, "photos")).held_bytes == pytest.approx(growth, rel=0.25)
    await trees.write("photos/0", SMALL)
    await trees.write("photos/1", 10)
    await trees.worker.compactor.compact_tree(await paths.resolve(trees.metadata, "photos"), 1)
    assert (await usage_of(trees, "photos")).held == 2 * SMALL
    await restore.restore(trees.session, "0", Target("restored"))
    assert await trees.describe("restored") == expected


async def test_small_files_that_change_while_the_snapshot_is_read_are_kept(trees: Trees) -> None:
    await trees.write("a/file", SMALL)
    expected = await trees.describe("a")
    other = await start_session(trees.world)

    async def overwrite(command: Command) -> None:
        if isinstance(command, AddSnapshotPage):
            for _ in range(3):
                await trees.write("a/file", SMALL)

    other.metadata.calls.before = overwrite
    await capture.create(other.session, "s", "a")
    await restore.restore(trees.session, "s", Target("b"))
    assert await trees.describe("b") == expected and (await usage_of(trees, "a")).held == SMALL


async def test_small_files_beyond_the_limit_go_to_the_store(trees: Trees, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_budgets, "MIN_SMALL_FILE_BYTES", SMALL)
    await trees.write("a/first", SMALL)
    trees.files = trees.world.mount(3).files  # A new mount asks for a budget at once.
    await trees.write("a/second", SMALL)
    await trees.write("a/second", 10)
    expected = await trees.describe("a")
    await trees.worker.compactor.compact_tree(await paths.resolve(trees.metadata, "a"), 1)
    await trees.collect()
    assert (await usage_of(trees, "a")).small == SMALL and list(trees.worker.objects().values()) == [SMALL]
    assert await trees.describe("a") == expected


async def test_restore_of_a_backup_keeps_the_limit_on_small_files(
    trees: Trees, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "xyz":
        await trees.write(f"a/{name}", SMALL)
    monkeypatch.setattr(write_budgets, "MIN_SMALL_FILE_BYTES", SMALL)
    await trees.copy("a", "b")
    assert (await usage_of(trees, "b")).small == SMALL and list(trees.worker.objects().values()) == [SMALL, SMALL]
    assert await trees.describe("b") == await trees.describe("a")


@pytest.mark.parametrize("seed", range(3))
async def test_charged_bytes_equal_the_stored_bytes_and_all_of_them_return(trees: Trees, seed: int) -> None:
    rng = random.Random(seed)
    snapshots = {}
    empty = metaserver_bytes(trees)
    await trees.delete_claim("a")
    await trees.claim("first")
    claims = ["first"]
    for name in map(str, range(60)):
        claim = rng.choice(claims)
        choice = rng.randrange(10)
        path = f"{claim}/{rng.choice('xyz')}"
        if choice < 4:
            await trees.write(path, rng.choice((SMALL, 5 * BLOCK)), rng.choice((0, 0, 100, BLOCK)))
        elif choice == 4:
            await trees.truncate(path, rng.choice((0, 50)))
        elif choice == 5:
            await trees.metadata.execute(ino := await trees.make(path), SetXattr(ino, b"user.a", bytes(SMALL), 1))
            await trees.make(f"{claim}/{name}", stat.S_IFLNK, target=b"x" * 1000)
            if rng.random() < 0.5:
                await trees.metadata.execute(ino, SetXattr(ino, b"user.a", None, 1))
        elif choice == 6:
            await capture.create(trees.session, name, claim)
            snapshots[name] = await trees.describe(claim)
        elif choice == 7:
            claims += await restore.clone(trees.session, claim, Target(name))
        elif choice == 8:
            await trees.worker.compactor.compact_tree(await paths.resolve(trees.metadata, claim), 1)
        elif len(claims) > 1:
            await trees.delete_claim(claim)
            claims.remove(claim)
        await trees.collect()
        files = {each.ino: each.usage.files for each in await quotas.list_directories(trees.metadata)}
        owners = {*files, *(each.ino for each in await quotas.list_records(trees.metadata, 1, removed=True))}
        directories = (await trees.worker.ask(GetSpace())).directories
        assert {each.quota_dir for each in directories} <= owners and not trees.worker.problems()
        charged = sum(
            each.usage.allocated_bytes(files.get(each.quota_dir, 0)) + each.usage.held_bytes for each in directories
        )
        stored = sum(trees.worker.objects().values()) + metaserver_bytes(trees) - empty
        assert charged == pytest.approx(stored, rel=0.02, abs=KiB)
    for name, expected in snapshots.items():
        claims += await restore.restore(trees.session, name, Target(name))
        await trees.delete_snapshot(name)
        assert await trees.describe(name) == expected
    for claim in claims:
        await trees.delete_claim(claim)
    await trees.assert_empty()
