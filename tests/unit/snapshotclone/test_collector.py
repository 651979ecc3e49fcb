"""Test that the collector deletes unused backup data late and nothing else, and that it verifies the rest."""

import asyncio
from typing import Any

import pytest

from curve_storage.errors import Corruption, DeadlineExceeded, NotLeader, PermissionDenied, Unavailable
from curve_storage.snapshotclone.maintenance import collector
from curve_storage.snapshotclone.state.tasks import ENDED
from curve_storage.snapshotclone.steps import packs, parent_check
from curve_storage.snapshotclone.store import repository
from curve_storage.snapshotclone.store.format import PIECE_BYTES, VOLUME_PAGE_BYTES, BackupHeader
from curve_storage.units import MiB
from tests.unit.snapshotclone.rig import FOREIGN_SEALER, Service, Volume

PAGE = VOLUME_PAGE_BYTES // PIECE_BYTES


async def two_backups(service: Service, volume: Volume) -> tuple[BackupHeader, BackupHeader]:
    """Return two backups. The second uses the data pack of the first, but has its own list packs."""
    volume.fill(0, 1)
    first = await service.back_up(volume)
    volume.fill(2)
    return first, await service.back_up(volume)


async def interrupted_backup(service: Service, volume: Volume) -> Any:
    """Return a backup that has handled the volume's first page and waits for the second."""
    read = volume.read
    run = service.begin(volume)

    async def read_first_page(offset: int, length: int) -> bytes:
        if offset >= VOLUME_PAGE_BYTES:
            raise DeadlineExceeded("the volume does not answer")
        return await read(offset, length)

    volume.read = read_first_page
    with pytest.raises(DeadlineExceeded):
        await service.finish(run)
    volume.read = read
    return run


async def test_data_is_deleted_by_the_second_pass_also_after_a_restart() -> None:
    service = Service()
    volume = Volume()
    first, second = await two_backups(service, volume)
    await service.repository.delete_index(first.id)
    before = set(service.bucket.objects)
    await service.collect()
    assert before < set(service.bucket.objects)
    service.restart()
    await service.collect()
    assert sorted(name.split("/")[1][:4] for name in before - set(service.bucket.objects)) == [
        "chec",
        "dele",
        "list",
        "list",
    ]
    assert await service.restores_to(second, volume.pieces())
    await service.repository.delete_index(second.id)
    await service.collect(2)
    assert not service.bucket.objects


async def test_deletion_can_be_undone_between_the_passes() -> None:
    service = Service()
    volume = Volume()
    volume.fill(0)
    backup = await service.back_up(volume)
    index = service.bucket.objects[name := f"index/{backup.id}"]
    for _ in range(3):
        await service.repository.delete_index(backup.id)
        await service.collect()
        service.bucket.objects[name] = index
        await service.collect()
    assert await service.restores_to(backup, volume.pieces())


@pytest.mark.virtual_time
async def test_deposed_instance_does_not_repeat_the_write_of_an_index() -> None:
    service = Service()
    volume = Volume()
    requests = asyncio.Queue[str]()
    put = service.bucket.put

    async def refuse(task: Any) -> None:
        requests.put_nowait("etcd")
        raise NotLeader("deposed")

    async def depose_during_the_write(name: str, data: bytes) -> None:
        if not name.startswith("index/"):
            return await put(name, data)
        requests.put_nowait("index")
        service.table.put = refuse
        raise Unavailable("the store does not answer")

    service.bucket.put = depose_during_the_write
    backup = asyncio.create_task(service.back_up(volume))
    try:
        assert [await requests.get() for _ in range(2)] == ["index", "etcd"]
    finally:
        backup.cancel()


async def test_index_that_arrives_after_its_data_was_collected_restores_nothing_and_is_reported() -> None:
    """A store cannot refuse the one request of a deposed instance that is already on its way."""
    service = Service()
    volume = Volume()
    volume.fill(0, 1)
    late = await service.back_up(volume)
    pieces = volume.pieces()
    index = service.bucket.objects[name := f"index/{late.id}"]
    await service.repository.delete_index(late.id)
    await service.collect(2)
    service.bucket.objects[name] = index
    await service.collect()
    assert service.bucket.names("damaged-")
    volume.fill(0)
    assert await service.restores_to(await service.back_up(volume), volume.pieces())
    with pytest.raises(Corruption, match="it is missing") as raised:
        await service.restores_to(late, pieces)
    assert "/data-" in raised.value.where


async def test_listings_that_never_show_an_index_delete_nothing() -> None:
    service = Service()
    volume = Volume()
    volume.fill(0)
    first, second = await service.back_up(volume), await service.back_up(volume)
    await service.repository.delete_index(first.id)
    service.bucket.hidden = ("index/",)
    for _ in range(3):
        service.restart()
        await service.collect()
    assert await service.restores_to(second, volume.pieces())


@pytest.mark.parametrize("fault", ["damaged", "no key"])
async def test_unreadable_index_keeps_the_data_of_its_volume_only(fault: str) -> None:
    service = Service()
    volume = Volume()
    other = Volume(2)
    first, second = await two_backups(service, volume)
    kept = set(service.bucket.names("data-"))
    other.fill(0)
    for backup in (first, await service.back_up(other)):
        await service.delete(backup)
    if fault == "damaged":
        service.bucket.flip(f"index/{second.id}", 200)
    else:
        service.repository.sealer = FOREIGN_SEALER
    await service.collect(3)
    records_of_deletions = service.bucket.names("/deleted-") + service.bucket.names("/marks-")
    assert set(service.bucket.names("data-")).difference(records_of_deletions) == kept


@pytest.mark.parametrize("collecting", ["own", "other"])
async def test_backup_that_runs_for_days_keeps_its_uploads_and_its_deleted_parent(collecting: str) -> None:
    service = Service()
    volume = Volume()
    volume.fill(0, 1, PAGE)
    parent = await service.back_up(volume)
    site = service if collecting == "own" else Service(service.bucket, cluster_id="other")
    volume.fill(PAGE, 2)
    run = await interrupted_backup(service, volume)
    await service.repository.delete_index(parent.id)
    before = set(service.bucket.objects)
    for day in range(4):
        await site.collect()
        if collecting == "other":
            service.bucket.objects[f"{min(before).partition('/')[0]}/pack-{day:032x}"] = b"the upload goes on"
    assert before <= set(service.bucket.objects)
    assert await service.restores_to(await service.finish(run), volume.pieces())


async def test_day_for_undoing_a_deletion_also_holds_for_a_backup_that_ran_during_a_pass() -> None:
    service = Service()
    volume = Volume()
    await service.back_up(volume)
    volume.fill(0, PAGE)
    run = await interrupted_backup(service, volume)
    await service.collect()
    backup = await service.finish(run)
    index = service.bucket.objects[name := f"index/{backup.id}"]
    await service.repository.delete_index(backup.id)
    await service.collect()
    service.bucket.objects[name] = index
    assert await service.restores_to(backup, volume.pieces())


async def test_packs_that_pass_from_one_running_backup_to_the_next_are_kept() -> None:
    """Each pass comes just before a backup stores its index, and after the deletion of that backup's parent."""
    service = Service()
    volume = Volume()
    await service.back_up(volume)
    volume.fill(0)
    backup = await service.back_up(volume)
    put = service.bucket.put

    async def collect_first(name: str, data: bytes) -> None:
        if name.startswith("index/"):
            await service.repository.delete_index(backup.id)
            await service.collect()
        await put(name, data)

    service.bucket.put = collect_first
    for _ in range(3):
        backup = await service.back_up(volume)
        assert await service.restores_to(backup, volume.pieces())


async def test_uploads_of_a_volume_whose_backups_always_fail_are_deleted() -> None:
    service = Service()
    volume = Volume()
    volume.fill(0, PAGE)
    for _ in range(5):
        await (await interrupted_backup(service, volume)).save(step=ENDED)
        await service.collect()
    assert len(service.bucket.names("/pack-")) == 1


async def test_uploads_of_a_lost_cluster_are_deleted_and_its_backups_stay() -> None:
    lost = Service()
    volume = Volume()
    volume.fill(0, PAGE)
    backup = await lost.back_up(volume)
    pieces = volume.pieces()
    before = set(lost.bucket.objects)
    volume.fill(0, PAGE)
    run = await interrupted_backup(lost, volume)
    new = Service(lost.bucket, cluster_id="new")
    await new.collect(2)
    assert set(lost.bucket.objects) == before and await new.restores_to(backup, pieces)
    # The cluster was not lost after all, and notices that its uploads are gone.
    assert await new.restores_to(await lost.finish(run), volume.pieces())


async def test_hourly_backups_do_not_keep_the_collector_from_deleting() -> None:
    service = Service()
    volume = Volume()
    volume.fill(0)
    backup = await service.back_up(volume)
    run = None
    for _ in range(8):
        volume.fill(0)
        run = service.begin(volume)
        await service.collect()
        old = backup
        backup = await service.finish(run)
        await service.repository.delete_index(old.id)
    assert len(service.bucket.names("/pack-")) == 3 and run.task.step == ENDED


async def test_keys_that_may_not_delete_leave_backups_restorable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repository, "_DELETE_PAUSES", (0, 0))
    service = Service()
    volume = Volume()
    first, second = await two_backups(service, volume)
    await service.repository.delete_index(first.id)
    service.bucket.refused = {"delete"}
    with pytest.raises(PermissionDenied, match=r"can still be restored.*AccessDenied"):
        await service.repository.delete_index(second.id)
    await service.collect(3)
    assert await service.repository.list_ids() == {second.id} and await service.restores_to(second, volume.pieces())
    service.bucket.refused = {"delete", "get"}
    with pytest.raises(Unavailable):
        await service.repository.delete_index(second.id)


async def test_full_store_gets_space_again() -> None:
    service = Service()
    volume = Volume()
    volume.fill(0)
    backup = await service.back_up(volume)
    service.bucket.full = True
    await service.delete(backup)
    await service.collect(2)
    assert not service.bucket.objects


async def test_interrupted_or_deposed_pass_does_not_count_twice() -> None:
    service = Service()
    volume = Volume()
    volume.fill(0)
    await service.repository.delete_index((await service.back_up(volume)).id)
    before = set(service.bucket.objects)
    write_state = service.table.write_state

    async def crash_after_the_series(name: str, state: collector.CollectorState) -> None:
        if name == "collector" and state.cursor:
            raise NotLeader("deposed")
        await write_state(name, state)

    service.table.write_state = crash_after_the_series
    for _ in range(3):
        with pytest.raises(NotLeader):
            await service.collect()
    service.table.write_state = write_state
    await service.collect()
    service.table.confirm_leadership.side_effect = NotLeader("deposed")
    with pytest.raises(NotLeader):
        await service.collect()
    assert before <= set(service.bucket.objects)


async def test_passes_are_a_day_of_running_time_apart_despite_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service()
    volume = Volume()
    hours = [0.0]
    sleep = asyncio.sleep
    volume.fill(0)
    await service.repository.delete_index((await service.back_up(volume)).id)

    async def count(seconds: float) -> None:
        hours[0] += seconds / 3600
        await sleep(0)

    monkeypatch.setattr(asyncio, "sleep", count)
    while service.bucket.objects:
        service.restart()
        running = asyncio.create_task(service.collector.run())
        began = hours[0]
        while hours[0] < began + 7 and service.bucket.objects:
            await sleep(0)
        running.cancel()
    assert 48 <= hours[0] < 52


@pytest.mark.parametrize(("limit", "passes"), [(100 * MiB, 3), (MiB, 7)])
async def test_every_pack_is_verified_in_turn_and_damage_is_healed(
    limit: int, passes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packs, "PACK_BYTES", 1)
    monkeypatch.setattr(parent_check, "SAMPLE_BYTES", 0)
    monkeypatch.setattr(collector, "MIN_VERIFICATION_PASSES", 3)
    service = Service(verified_bytes_per_day=limit)
    volume = Volume()
    volume.fill(*range(24), length=PIECE_BYTES)
    await service.back_up(volume)
    await service.collect()
    intact = dict(service.bucket.objects)
    for name in service.bucket.names("/pack-"):
        service.bucket.flip(name, 1000)
    await service.collect()
    assert len(service.bucket.names("damaged-")) < 20
    await service.collect(passes - 1)
    assert len(service.bucket.names("damaged-")) == 24
    healed = await service.back_up(volume)
    assert healed.uploaded_bytes == healed.stored_bytes
    service.bucket.objects |= intact
    await service.collect()
    assert not service.bucket.names("damaged-")
