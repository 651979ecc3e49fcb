"""Test that no collector deletes what a restore needs, and that a backup shares no packs that cannot be read."""

import asyncio
from types import SimpleNamespace

import pytest

from curve_storage.errors import Corruption, Unavailable
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.state.tasks import ENDED, Task, TaskError
from curve_storage.snapshotclone.steps import packs, parent_check
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store import missing_objects
from curve_storage.snapshotclone.store.format import PIECE_BYTES
from curve_storage.snapshotclone.store.missing_objects import MISSING_SECONDS
from tests.support.memory_bucket import MemoryBucket
from tests.unit.snapshotclone.rig import Service, Volume


class Migration:
    """The cluster `target` restores a backup of the cluster `source`."""

    def __init__(self) -> None:
        self.source = Service()
        self.bucket = self.source.bucket
        self.target = Service(self.bucket, cluster_id="target")
        self.volume = Volume()
        self.volume.fill(0, 1)

    async def start(self, *, is_full: bool = False) -> Migration:
        """Start the restore, and let the source delete its backup."""
        backup = await self.source.back_up(self.volume)
        self.bucket.full = is_full
        self.target.table.tasks["restore"] = Task(id="restore", kind="restore", source=backup, step="fill")
        await self.run().open_backup()
        await self.source.repository.delete_index(backup.id)
        return self

    def run(self) -> TaskRun:
        return TaskRun(self.target.context, self.target.table.tasks["restore"])

    async def check_after_restart(self) -> None:
        self.target.restart()
        reader = await self.run().open_backup()
        (page,) = reader.index.pages
        contents = await reader.read_pieces(page, await reader.list_pieces(page))
        assert [each.ljust(PIECE_BYTES, b"\0") for each in contents] == list(self.volume.pieces().values())


async def test_restore_that_takes_months_keeps_its_data_until_it_ends() -> None:
    migration = await Migration().start()
    for day in range(70):
        migration.target.context.clock.wall = lambda day=day: day * 86400.0
        await migration.source.collect()
        await migration.target.collect()
    assert len(migration.bucket.names("/restore-")) < 35, "old renewals are deleted"
    await migration.check_after_restart()
    await migration.run().save(step=ENDED)
    await migration.target.context.holds.maintain()
    await migration.source.collect(2)
    assert not migration.bucket.names("/pack-") and not migration.bucket.names("/restore-")


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_hold_of_a_lost_cluster_is_freed_after_thirty_days(is_damaged: bool) -> None:
    migration = await Migration().start()
    if is_damaged:
        migration.bucket.flip(migration.bucket.names("/restore-")[0], 200)
    for _ in range(31):
        migration.source.restart()
        await migration.source.collect()
    assert migration.bucket.names("/pack-")
    await migration.source.collect()
    assert not migration.bucket.objects


async def test_hold_that_the_store_refused_is_written_later() -> None:
    migration = await Migration().start(is_full=True)
    await migration.target.collect(3)
    migration.bucket.full = False
    await migration.target.context.holds.maintain()
    await migration.source.collect(3)
    await migration.check_after_restart()


async def test_failed_task_keeps_its_hold_while_its_volume_is_incomplete() -> None:
    migration = await Migration().start()
    run = migration.run()
    await run.save(step=ENDED, error=TaskError.of(Corruption("a bug")))
    volume = mds_pb2.Volume(restore={"task": run.task.id, "backup": run.task.source.id})
    migration.target.context.mds.restores.List.return_value = SimpleNamespace(entries=[volume])
    await migration.target.collect(3)
    await migration.check_after_restart()


# ---- Missing objects


async def many_packs(monkeypatch: pytest.MonkeyPatch, service: Service, volume: Volume, count: int) -> list[str]:
    """Make a backup with a pack for each of `count` pieces, and return the names of those packs."""
    monkeypatch.setattr(packs, "PACK_BYTES", 1)
    volume.fill(*range(count))
    await service.back_up(volume)
    return service.bucket.names("/pack-")


def waiting_service() -> Service:
    service = Service()
    service.missing_seconds = MISSING_SECONDS
    service.restart()
    return service


@pytest.mark.virtual_time
async def test_many_missing_packs_are_waited_for_once(monkeypatch: pytest.MonkeyPatch) -> None:
    service = waiting_service()
    for name in await many_packs(monkeypatch, service, Volume(), 20):
        del service.bucket.objects[name]
    began = asyncio.get_running_loop().time()
    await service.collect()
    assert MISSING_SECONDS <= asyncio.get_running_loop().time() - began < 2 * MISSING_SECONDS
    assert len(service.bucket.names("damaged-")) == 20


@pytest.mark.virtual_time
async def test_pack_that_is_listed_but_never_returned_is_missing_in_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(missing_objects, "LISTED_SECONDS", 2 * MISSING_SECONDS)
    service = waiting_service()
    volume = Volume()
    volume.fill(0)
    backup = await service.back_up(volume)
    service.bucket.withheld = tuple(service.bucket.names("/pack-"))
    with pytest.raises(Unavailable, match="lists this object"):
        await service.restores_to(backup, volume.pieces())
    await asyncio.sleep(MISSING_SECONDS)
    with pytest.raises(Corruption, match="it is missing"):
        await service.restores_to(backup, volume.pieces())


# ---- Shared packs


class ArchivingBucket(MemoryBucket):
    """A bucket that lists the objects in `archived`, but refuses to read them."""

    archived: frozenset[str] = frozenset()

    async def get(self, name: str, offset: int, length: int) -> bytes:
        if name in self.archived:
            raise Corruption("the S3 server refuses to read this object (InvalidObjectState)")
        return await super().get(name, offset, length)


async def test_backup_uploads_all_archived_packs_again_although_its_sample_has_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(parent_check, "SAMPLE_BYTES", 0)
    service = Service(ArchivingBucket())
    volume = Volume()
    await many_packs(monkeypatch, service, volume, 20)
    # The oldest packs are now at the end of the volume.
    volume.fill(*range(15))
    await service.back_up(volume)
    (first,) = [each for each in service.table.tasks.values() if not each.parents]
    service.bucket.archived = frozenset(service.bucket.names(f"/pack-{first.id[:8]}"))
    backup = await service.back_up(volume)
    assert await service.restores_to(backup, volume.pieces())
    assert backup.uploaded_bytes == pytest.approx(backup.stored_bytes / 4, rel=0.05)


@pytest.mark.parametrize("damaged", [1, 9])
async def test_backup_trusts_no_unread_pack_after_a_second_damaged_one(
    damaged: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parent_check, "SAMPLE_BYTES", 0)
    monkeypatch.setattr(parent_check, "SECOND_SAMPLE_PACKS", 6)
    service = Service()
    volume = Volume()
    names = await many_packs(monkeypatch, service, volume, 12)
    for name in names[:damaged]:
        service.bucket.flip(name, 100)
    service.bucket.objects[names[0].replace("/pack-", "/damaged-pack-")] = b""
    backup = await service.back_up(volume)
    assert await service.restores_to(backup, volume.pieces())
    assert backup.uploaded_bytes >= damaged * 4096 and (damaged > 1 or backup.uploaded_bytes < 2 * 4096)
