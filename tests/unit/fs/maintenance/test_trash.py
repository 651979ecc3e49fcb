"""Tests for keeping, restoring and purging deleted files and quota directories."""

import os
import stat
from pathlib import PurePosixPath
from typing import Any
from unittest.mock import Mock

import pytest

from curve_storage.errors import AlreadyExists, FailedPrecondition
from curve_storage.fs.admin import paths
from curve_storage.fs.maintenance import deletions, trash, undelete
from curve_storage.fs.metadata.ops import store_shortage, tenant_trash
from curve_storage.fs.metadata.ops import trash as rules
from curve_storage.fs.protocol import model
from curve_storage.fs.protocol.model import ROOT_INO, Slice, SpaceUsage
from curve_storage.fs.protocol.requests.directories import CreateInode, Link, Remove, Rename
from curve_storage.fs.protocol.requests.partitions import DescribePartition
from curve_storage.fs.protocol.requests.quotas import CreateQuotaDirectory, DeleteQuotaDirectory, GetUsage, SetQuota
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.fs.protocol.requests.space import GetSpace, ReportStore, RequestSpace
from curve_storage.fs.protocol.requests.trash import ExpireTrash, ListTrash, PurgeTrash, SetTrashRetention
from curve_storage.objectstore.api import StoreSpace
from curve_storage.telemetry.claims import labels_for


@pytest.fixture
async def claim(worker: Any) -> int:
    """Enable the trash, and return the inode number of the directory /claim, whose quota is 1,000 bytes."""
    await worker.do(SetTrashRetention(100))
    await worker.do(CreateQuotaDirectory(b"claim", 0o777, 1, 1000, 0))
    return (await paths.resolve(worker.metadata, "claim")).ino


async def create(worker: Any, parent: int, name: str, size: int = 400, *, remove: bool = False) -> int:
    ino = (await worker.do(CreateInode(parent, os.fsencode(name), stat.S_IFREG, 0, 0, 0, 1))).inode.ino
    await worker.do(Write(ino, [Slice(0, size, data=bytes(size))], 1))
    if remove:
        await worker.do(Remove(parent, os.fsencode(name), False, 1))
    return ino


async def maintain(worker: Any, seconds: int = 0) -> list[str]:
    """Let time pass, purge and collect what is due, and return the paths that are left in the trash."""
    worker.world.wait(seconds)
    while (await worker.do(ExpireTrash())).purged:
        assert worker.problems() == []
    worker.world.wait(3)
    await worker.collect()
    assert worker.problems() == []
    return [str(each.path) for each in await trash.list_items(worker.metadata)]


async def restore(worker: Any, path: str, to: str = "", **options: Any) -> undelete.RestoreReport:
    source = PurePosixPath(path)
    items = deletions.last_deletion(
        trash.select(await trash.list_items(worker.metadata), source), deletions.DEFAULT_MAX_GAP
    )
    return await undelete.restore(worker.metadata, items, source, PurePosixPath(to or path), **options)


async def test_file_is_kept_outside_the_quota_until_it_expires(worker: Any, claim: int) -> None:
    await create(worker, claim, "a", remove=True)
    assert await maintain(worker, 90) == ["/claim/a"] and (await worker.ask(GetUsage(claim))).usage.bytes == 0
    assert (await worker.ask(GetSpace())).usage == SpaceUsage(trash=400, small=400, trash_entries=1, slice_records=44)
    assert await maintain(worker, 10) == [] and (await worker.ask(GetSpace())).usage == SpaceUsage()


async def test_each_accepted_rescue_restarts_the_retention_time_once(worker: Any, claim: int) -> None:
    await create(worker, claim, "a", remove=True)
    for history in (7, 3):
        worker.world.wait(110)
        assert not (await worker.do(ExpireTrash(history=history))).purged
        assert not (await worker.ask(GetSpace())).trash_due
    worker.world.wait(90)
    assert not (await worker.do(ExpireTrash(history=3))).purged
    worker.world.wait(10)
    assert (await worker.do(ExpireTrash(history=3))).purged == 1


async def test_restore_undoes_only_the_last_deletion_and_must_fit_into_the_quota(worker: Any, claim: int) -> None:
    await create(worker, claim, "old", remove=True)
    await maintain(worker, 70)
    await create(worker, claim, "new", remove=True)
    await restore(worker, "/claim")
    await create(worker, claim, "filler")
    with pytest.raises(FailedPrecondition, match="does not fit"):
        await restore(worker, "/claim")
    with pytest.raises(FailedPrecondition, match="must stay in its quota directory"):
        await restore(worker, "/claim/old", "/outside")
    assert await maintain(worker) == ["/claim/old"]


async def test_file_replaced_by_a_rename_is_restored_without_overwriting(worker: Any, claim: int) -> None:
    old = await create(worker, claim, "a")
    _ = await create(worker, claim, "a.new")
    await worker.do(Rename(claim, b"a.new", claim, b"a", 1))
    assert len((await restore(worker, "/claim/a", skip_existing=True)).skipped) == 1
    await restore(worker, "/claim/a", "/claim/a.old")
    assert (await paths.resolve(worker.metadata, "/claim/a.old")).ino == old


async def test_oldest_entries_are_purged_when_the_trash_exceeds_the_quota(worker: Any, claim: int) -> None:
    await create(worker, ROOT_INO, "other", remove=True)
    for name in "abc":
        await create(worker, claim, name, remove=True)
    assert await maintain(worker) == ["/other", "/claim/b", "/claim/c"]


async def test_nearly_full_store_purges_only_what_it_needs_and_leaves_each_share(worker: Any, claim: int) -> None:
    await create(worker, claim, "kept")
    await worker.do(DeleteQuotaDirectory(claim, 1, to_trash=True))
    for name in "ab":
        await create(worker, ROOT_INO, name, remove=True)
    await worker.do(ReportStore(10_000, 1400, 20_000))
    assert await maintain(worker) == ["/claim", "/a", "/b"]
    await worker.do(ReportStore(10_000, 1400, 10_000))
    assert await maintain(worker) == await maintain(worker) == ["/claim", "/b"]
    await worker.do(ReportStore(10_000, 0, 10_000))
    assert await maintain(worker) == ["/claim", "/b"]
    assert (await worker.do(RequestSpace(ROOT_INO))).expected
    assert await maintain(worker) == ["/claim"], "a tenant's own share gives way to its own write"
    assert not (await worker.do(RequestSpace(ROOT_INO))).expected


async def test_frequent_requests_do_not_add_up_the_trash(
    worker: Any, claim: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tenant_trash, "measure", add_up := Mock(wraps=tenant_trash.measure))
    await create(worker, claim, "a", remove=True)
    await worker.do(ReportStore(10_000, 0, 10_000))
    await worker.ask(DescribePartition())
    assert all([(await worker.do(RequestSpace(claim))).expected for _ in range(5)]) and add_up.call_count <= 2


async def add_claim(worker: Any, namespace: str, name: str) -> int:
    await worker.do(CreateQuotaDirectory(name.encode(), 0o777, 1, 1000, 0))
    await worker.do(SetQuota(None, None, name.encode(), labels_for(namespace, name, name)))
    return (await paths.resolve(worker.metadata, name)).ino


async def test_share_survives_a_refusal_that_another_tenants_trash_has_caused(worker: Any, claim: int) -> None:
    await create(worker, claim, "thesis", remove=True)
    await create(worker, busy := await add_claim(worker, "busy", "job"), "file", 900)
    await worker.do(DeleteQuotaDirectory(busy, 1, to_trash=True))
    await worker.do(ReportStore(10_000, 0, 10_000))
    assert (await worker.do(RequestSpace(claim))).expected
    assert await maintain(worker) == await maintain(worker) == ["/claim/thesis"]


async def test_share_survives_a_refusal_that_is_older_than_the_free_space(worker: Any, claim: int) -> None:
    await create(worker, claim, "thesis", remove=True)
    await worker.do(ReportStore(100 << 20, 8 << 20, 100 << 20))
    assert (await worker.do(RequestSpace(claim))).expected
    assert await maintain(worker) == ["/claim/thesis"]


async def test_share_gives_way_only_as_far_as_its_own_write_needs(
    worker: Any, claim: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_shortage, "_BYTES_TO_FREE_AFTER_REFUSAL", 400)
    for name in "ab":
        await create(worker, claim, name, remove=True)
    await worker.do(ReportStore(10_000, 0, 10_000))
    await worker.do(RequestSpace(claim))
    assert await maintain(worker) == await maintain(worker) == ["/claim/b"]


async def test_tenant_with_many_deleted_claims_loses_its_own_trash_and_its_files_first(worker: Any, claim: int) -> None:
    await create(worker, claim, "oldest", 600, remove=True)
    for name in "abcd":
        await create(worker, ino := await add_claim(worker, "busy", name), "file", 300)
        await worker.do(DeleteQuotaDirectory(ino, 1, to_trash=True))
    await create(worker, await add_claim(worker, "busy", "e"), "newest", 300, remove=True)
    await worker.do(ReportStore(10_000, 1000, 10_000))
    assert await maintain(worker) == ["/claim/oldest", "/b", "/c", "/d"]


async def test_retried_uploads_do_not_purge_more_trash_than_the_first_refusal(
    worker: Any, claim: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_shortage, "_BYTES_TO_FREE_AFTER_REFUSAL", 400)
    for name in "ab":
        await create(worker, claim, name, remove=True)
    for _ in range(2):
        await worker.do(RequestSpace(claim))
        assert await maintain(worker) == ["/claim/b"]


async def test_large_store_with_a_small_share_of_free_space_keeps_its_trash(worker: Any, claim: int) -> None:
    await create(worker, claim, "a", remove=True)
    await worker.do(ReportStore(1000 << 30, 10 << 30, 1000 << 30))
    assert await maintain(worker) == ["/claim/a"]


async def test_quota_directory_is_restored_with_its_quota_and_ignores_a_delayed_deletion(
    worker: Any, claim: int
) -> None:
    await create(worker, claim, "a")
    await create(worker, claim, "removed", remove=True)
    before = await worker.ask(GetUsage(claim))
    deletion = DeleteQuotaDirectory(claim, 1, to_trash=True)
    await worker.do(deletion)
    with pytest.raises(OSError, match="Stale"):
        await create(worker, claim, "late")
    assert (await worker.ask(GetUsage())).usage.bytes == (await worker.ask(GetSpace())).usage.live == 0
    await restore(worker, "/claim", "/rescued")
    await worker.do(deletion)
    assert await maintain(worker) == ["/rescued/removed"] and await worker.ask(GetUsage(claim)) == before


async def test_expired_quota_directory_takes_its_trash_with_it(
    worker: Any, claim: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "QUOTA_DIR_RETENTION_MS", 10_000)
    await worker.do(Link(await create(worker, claim, "a"), claim, b"link", 1))
    await worker.do(Remove(claim, b"a", False, 1))
    await create(worker, claim, "b", remove=True)
    await worker.do(DeleteQuotaDirectory(claim, 1, to_trash=True))
    assert await maintain(worker, 10) == [] and (await worker.ask(GetSpace())).usage == SpaceUsage()


async def test_overwritten_data_does_not_push_a_file_out_of_the_trash(worker: Any, claim: int) -> None:
    ino = await create(worker, claim, "database", 600)
    await worker.do(Write(ino, [Slice(0, 500, data=bytes(500))], 1))
    await worker.do(Remove(claim, b"database", False, 1))
    assert await maintain(worker) == ["/claim/database"]
    await worker.scanner().scan()
    assert (await worker.ask(GetSpace())).usage == SpaceUsage(trash=600, small=600, trash_entries=1, slice_records=44)


async def test_purged_files_that_await_collection_do_not_empty_the_trash(
    worker: Any, claim: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "abcd":
        await create(worker, claim, name, remove=True)
    monkeypatch.setattr(model, "DELETED_BYTES_ALLOWANCE", 500)
    assert await maintain(worker) == ["/claim/c", "/claim/d"]


async def test_restore_does_not_mix_two_directories_that_had_the_same_path(worker: Any, claim: int) -> None:
    for name in ("old", "new"):
        directory = (await worker.do(CreateInode(claim, b"build", stat.S_IFDIR, 0, 0, 0, 1))).inode.ino
        await create(worker, directory, name, remove=True)
        await worker.do(Remove(claim, b"build", True, 1))
    await restore(worker, "/claim/build")
    assert await maintain(worker) == ["/claim/build/old", "/claim/build"]


async def test_directory_is_restored_before_a_file_that_was_removed_from_its_successor(worker: Any, claim: int) -> None:
    for name in ("old", "new"):
        directory = (await worker.do(CreateInode(claim, b"build", stat.S_IFDIR, 0, 0, 0, 1))).inode.ino
        await create(worker, directory, name, remove=True)
        if name == "old":
            await worker.do(Remove(claim, b"build", True, 1))
    assert (await restore(worker, "/claim/build", "/claim/rescued")).restored == 3


async def test_garbage_that_is_collected_while_the_store_is_measured_purges_nothing(
    worker: Any, claim: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create(worker, claim, "kept", remove=True)
    await create(worker, claim, "purged", remove=True)
    await worker.do(PurgeTrash([(await worker.ask(ListTrash())).entries[-1].id]))

    async def measure_then_collect() -> StoreSpace:
        await maintain(worker)
        return StoreSpace(10_000, 1400, 10_000)

    monkeypatch.setattr(worker.session.stores.client(0), "space", measure_then_collect)
    await worker.session.report_store(ROOT_INO)
    assert await maintain(worker) == ["/claim/kept"]


async def test_restore_does_not_put_an_old_log_next_to_a_new_database(worker: Any, claim: int) -> None:
    for name in ("a.db", "a.db-wal"):
        await create(worker, claim, name, 100, remove=True)
    await create(worker, claim, "a.db")
    with pytest.raises(AlreadyExists, match="nothing was restored"):
        await restore(worker, "/claim")
    await worker.do(CreateInode(claim, b"old", stat.S_IFDIR, 0, 0, 0, 1))
    assert (await restore(worker, "/claim", "/claim/old")).restored == 2


async def test_restore_does_not_revive_a_journal_that_was_written_after_the_deletion(worker: Any, claim: int) -> None:
    await create(worker, claim, "report", remove=True)
    await worker.do(CreateInode(claim, b"a.db-journal", stat.S_IFREG, 0, 0, 0, 2))
    await worker.do(Remove(claim, b"a.db-journal", False, 3))
    items = await trash.list_items(worker.metadata)
    path = PurePosixPath("/claim")
    with pytest.raises(FailedPrecondition, match="where the deletion ended"):
        deletions.find_deletion(items, path, first_id=1)
    assert deletions.find_deletion(items, path, first_id=1, last_id=1) == items[:1]


async def test_repeating_an_interrupted_restore_brings_back_the_whole_deletion(worker: Any, claim: int) -> None:
    await worker.do(SetTrashRetention(1000))
    for name in "bac":
        await create(worker, claim, name, 300, remove=True)
        worker.world.wait(40)
    await create(worker, claim, "filler", 600)
    with pytest.raises(FailedPrecondition, match="repeat the command"):
        await restore(worker, "/claim")
    await worker.do(SetQuota(quota_dir=b"claim", max_bytes=2000, max_files=None))
    await restore(worker, "/claim")
    assert await maintain(worker) == []


async def purged(worker: Any, path: str, **options: Any) -> list[str]:
    """Return the purged entries because of which a restore of this path would be reported as incomplete."""
    items = await trash.list_items(worker.metadata)
    return [
        str(each.path) for each in await deletions.find_purged(worker.metadata, items, PurePosixPath(path), **options)
    ]


async def remove_photos(worker: Any, claim: int, pause: int = 0) -> None:
    directory = (await worker.do(CreateInode(claim, b"photos", stat.S_IFDIR, 0, 0, 0, 1))).inode.ino
    for name in "abc":
        await create(worker, directory, name, 200, remove=True)
        worker.world.wait(pause)
    await worker.do(Remove(claim, b"photos", True, 1))


@pytest.mark.parametrize("shortage", ["bytes", "files", "store"])
async def test_saving_by_rename_pushes_nothing_else_out_of_the_trash(worker: Any, claim: int, shortage: str) -> None:
    await remove_photos(worker, claim)
    for _ in range(10):
        await create(worker, claim, "state.tmp", 100)
        await worker.do(Rename(claim, b"state.tmp", claim, b"state", 1))
    await worker.do(SetQuota(1000 * (shortage == "bytes"), 8 * (shortage == "files"), b"claim"))
    if shortage == "store":
        await worker.do(ReportStore(10_000, 1000, 10_000))
    assert (await maintain(worker)).count("/claim/state") == 4
    assert await purged(worker, "/claim/photos") == [] and (await restore(worker, "/claim/photos")).restored == 4


@pytest.mark.parametrize("cause", ["quota", "expiry", "administrator"])
async def test_deletion_that_has_lost_entries_is_recognized(worker: Any, claim: int, cause: str) -> None:
    await remove_photos(worker, claim, pause=20)
    if cause == "quota":
        await create(worker, claim, "large", 600, remove=True)
    elif cause == "administrator":
        await worker.do(PurgeTrash([1]))
    assert (await maintain(worker, 45 if cause == "expiry" else 0))[0] == "/claim/photos/b"
    assert await purged(worker, "/claim/photos") == await purged(worker, "/") == ["/claim/photos/a"]
    assert await purged(worker, "/claim", first_id=2) == ["/claim/photos/a"], "the list hides the real first entry"
    assert await purged(worker, "/claim/photos/b") == await purged(worker, "/claim", first_id=3) == []
    assert await purged(worker, "/claim/photos", max_gap=10) == []


async def test_purged_files_do_not_make_a_quota_directory_incomplete_and_leave_no_keys(worker: Any, claim: int) -> None:
    await remove_photos(worker, claim)
    await worker.do(PurgeTrash([1]))
    await worker.do(DeleteQuotaDirectory(claim, 1, to_trash=True))
    assert await purged(worker, "/claim") == []
    await trash.purge(worker.metadata, await trash.list_items(worker.metadata))
    await maintain(worker)
    assert [each.parent for each in (await worker.ask(ListTrash(purged=True))).entries] == [ROOT_INO]
