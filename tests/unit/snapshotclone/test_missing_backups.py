"""Test that a backup which vanishes from the store counts as damage, and that a deleted one does not."""

import asyncio
import os

import pytest
from msgspec.structs import replace

from curve_storage.cli.commands.status import _describe_backups
from curve_storage.diagnosis import convert
from curve_storage.diagnosis.findings import derive_findings
from curve_storage.proto import backups_pb2 as pb
from curve_storage.snapshotclone.maintenance.missing_backups import check_backups
from curve_storage.snapshotclone.state import backup_records
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.missing_objects import MISSING_SECONDS
from curve_storage.telemetry import metrics
from tests.unit.diagnosis.states import cluster
from tests.unit.snapshotclone.rig import FOREIGN_SEALER, Service, Volume
from tests.unit.snapshotclone.test_catalog import catalog_of
from tests.unit.snapshotclone.test_collector import two_backups
from tests.unit.snapshotclone.test_restore_holds import waiting_service


def count_damage() -> float:
    return metrics.registry().get_sample_value("curve_snapshotclone_damaged_objects_total") or 0


async def list_states(service: Service) -> dict[str, pb.State.ValueType]:
    return {each.id: each.state for each in await catalog_of(service).list_backups()}


async def test_vanished_backups_are_damage_and_keep_their_data_until_they_are_back() -> None:
    service = Service()
    volume = Volume()
    first, second = await two_backups(service, volume)
    indexes = {name: service.bucket.objects.pop(name) for name in service.bucket.names("index/")}
    for _ in range(3):
        service.restart()
        before = count_damage()
        await service.collect()
        assert count_damage() > before
    catalog = catalog_of(service)
    assert await list_states(service) == dict.fromkeys((first.id, second.id), pb.STATE_FAILED)
    assert "has vanished" in (await catalog.find(first.id)).error.what
    assert await catalog.list_damaged() == {first.id, second.id}
    assert [(each.damaged, each.backup.name) for each in await catalog.list_latest()] == [(True, "backup")] * 2

    service.bucket.objects |= indexes
    assert set((await list_states(service)).values()) == {pb.STATE_DONE}
    before = count_damage()
    await service.collect()
    assert count_damage() == before and not await service.context.records.list_missing()
    assert await service.restores_to(second, volume.pieces())


@pytest.mark.parametrize("ending", ["put back", "deleted", "cluster lost"])
async def test_collector_of_another_cluster_keeps_the_data_of_vanished_backups(ending: str) -> None:
    service = Service()
    volume = Volume()
    backups = await two_backups(service, volume)
    standby = Service(service.bucket, cluster_id="standby")
    packs = service.bucket.names("/pack-")
    indexes = {name: service.bucket.objects.pop(name) for name in service.bucket.names("index/")}
    await check_backups(service.context)
    for day in range(40):
        await standby.collect(2 if day == 0 else 1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(service.context.clock, "wall", lambda day=day: day * 86400.0)
            await service.collect()
    assert service.bucket.names("/pack-") == packs

    if ending == "put back":
        service.bucket.objects |= indexes
        await service.collect(2)
        assert await service.restores_to(backups[1], volume.pieces()) and not service.bucket.names("/missing-")
    elif ending == "deleted":
        for each in backups:
            await service.delete(each)
        await service.collect(2)
        assert not service.bucket.names("/pack-")
    else:
        await standby.collect(32)
        assert not service.bucket.names("/pack-")


@pytest.mark.parametrize("ending", ["put back", "deleted"])
async def test_successor_of_a_cluster_lists_its_vanished_backups(ending: str) -> None:
    service = Service()
    first, second = await two_backups(service, Volume())
    index = service.bucket.objects.pop(f"index/{second.id}")
    await check_backups(service.context)
    successor = Service(service.bucket, cluster_id="successor")

    async def list_all() -> dict[str, pb.State.ValueType]:
        backups, _ = await catalog_of(successor).list_page(lambda header: True, with_reported=True)
        return {each.id: each.state for each in backups}

    assert await list_all() == {first.id: pb.STATE_DONE, second.id: pb.STATE_FAILED}
    assert (await catalog_of(successor).find(second.id)).created_ms == second.created_ms
    if ending == "put back":
        service.bucket.objects[f"index/{second.id}"] = index
        assert await list_all() == dict.fromkeys((first.id, second.id), pb.STATE_DONE)
    else:
        await successor.delete(second)
        assert await list_all() == {first.id: pb.STATE_DONE} and not service.bucket.names("vanished/")


async def test_deleting_a_vanished_backup_accepts_its_loss() -> None:
    service = Service()
    first, second = await two_backups(service, Volume())
    service.bucket.objects.clear()
    await check_backups(service.context)
    assert await catalog_of(service).list_damaged() == {first.id, second.id}
    await service.delete(first)
    assert await list_states(service) == {second.id: pb.STATE_FAILED}
    await service.delete(second)
    assert not await list_states(service) and not service.table.states


@pytest.mark.parametrize("has_key", [True, False])
async def test_deletion_by_another_cluster_counts_only_if_it_is_authentic(has_key: bool) -> None:
    service = Service()
    first, _ = await two_backups(service, Volume())
    other = Service(service.bucket, None if has_key else FOREIGN_SEALER, cluster_id="other")
    await other.delete(first)
    # This cluster is down for a week.
    await other.collect(7)
    await service.collect(2)
    assert await catalog_of(service).list_damaged() == (set() if has_key else {first.id})
    assert bool(service.bucket.names("/deleted-")) != has_key


async def test_records_are_rebuilt_after_a_loss_of_etcd_and_dropped_with_their_target() -> None:
    service = Service()
    first, _ = await two_backups(service, Volume())
    service.table.states.clear()
    service.restart()
    await service.collect()
    del service.bucket.objects[f"index/{first.id}"]
    await check_backups(service.context)
    assert await catalog_of(service).list_damaged() == {first.id}
    service.bucket.where = "s3://another"
    service.bucket.objects.clear()
    service.restart()
    await service.collect()
    assert not await list_states(service)


@pytest.mark.virtual_time
async def test_store_that_looks_empty_for_a_moment_causes_no_report() -> None:
    service = waiting_service()
    await two_backups(service, Volume())
    before = count_damage()
    service.bucket.hidden = service.bucket.withheld = ("",)
    checking = asyncio.create_task(check_backups(service.context))
    await asyncio.sleep(MISSING_SECONDS / 2)
    service.bucket.hidden = service.bucket.withheld = ()
    await checking
    assert count_damage() == before and not await service.context.records.list_missing()


async def test_record_of_very_many_backups_keeps_the_newest() -> None:
    service = Service()
    header = await service.back_up(Volume())
    series = format.series_of(header.id)
    ids = [format.make_id(os.urandom(8), "own", 1, 0) for _ in range(1000)]
    headers = [
        replace(header, id=key, created_ms=9 + n, labels={"a": os.urandom(900).hex()}) for n, key in enumerate(ids)
    ]
    await service.context.records.record_pass(series, headers, 0)
    (record,) = (await service.context.records.read()).values()
    assert ids[-1] in record.ids and ids[0] not in record.ids and len(record.packed) < backup_records.MAX_RECORD_BYTES


async def test_doctor_and_status_report_vanished_backups() -> None:
    service = Service()
    await two_backups(service, Volume())
    service.bucket.objects.clear()
    await check_backups(service.context)
    state = cluster()
    state.backups = [convert.backup(each) for each in await catalog_of(service).list_latest()]
    (finding,) = derive_findings(state)
    assert finding.code == "backup_damaged" and "(and 1 older): " in finding.evidence and "vanished" in finding.evidence
    shown = _describe_backups({"store": "s3://bucket", "metadata": None, "error": "", "damaged": 2})
    assert "missing or damaged backups: 2" in shown.plain
