"""Test that the results of verifications are kept, and that the list of the latest backups has them."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from curve_storage.errors import Unavailable
from curve_storage.proto import backups_pb2 as pb
from curve_storage.snapshotclone.store import format, repository
from tests.unit.snapshotclone.rig import Service, Volume
from tests.unit.snapshotclone.test_catalog import OTHER_KEYRING, catalog_of, store
from tests.unit.snapshotclone.test_collector import two_backups


async def list_latest(service: Service) -> dict[str, str]:
    """Return the result of each listed backup's verification, as a new instance of the service knows it."""
    service.restart()
    return {
        each.backup.id: "damaged" if each.damaged else "intact" if each.verified_ms else ""
        for each in await catalog_of(service).list_latest()
    }


async def test_pass_marks_only_the_backups_that_use_a_lost_object() -> None:
    service = Service()
    volume = Volume()
    first, second = await two_backups(service, volume)
    assert await list_latest(service) == {second.id: ""}
    await service.collect()
    assert await list_latest(service) == {first.id: "", second.id: "intact"}

    older, newer = [(await service.repository.read_index(each.id)).packs for each in (first, second)]
    lost = repository.pack_name(min(newer.keys() - older.keys()))
    (name,) = [each for each in service.bucket.objects if each.endswith(lost)]
    content = service.bucket.objects.pop(name)
    await service.collect()
    assert await list_latest(service) == {first.id: "intact", second.id: "damaged"}
    service.bucket.objects[name] = content
    await service.collect()
    assert (await list_latest(service))[second.id] == "intact"


async def test_all_backups_that_share_a_lost_object_are_listed() -> None:
    service = Service()
    first, second = await two_backups(service, Volume())
    older, newer = [(await service.repository.read_index(each.id)).packs for each in (first, second)]
    lost = repository.pack_name(min(newer.keys() & older.keys()))
    (name,) = [each for each in service.bucket.objects if each.endswith(lost)]
    del service.bucket.objects[name]
    await service.collect()
    assert await list_latest(service) == {first.id: "damaged", second.id: "damaged"}


async def test_damage_from_a_full_verification_outlasts_a_pass_but_not_its_backup() -> None:
    service = Service()
    first, second = await two_backups(service, Volume())
    await service.context.verifications.record_full(second.id, 1, is_damaged=True)
    await service.collect()
    assert await list_latest(service) == {first.id: "intact", second.id: "damaged"}
    await service.context.verifications.record_full(format.make_id(bytes(8), "gone", 1, 0), 1, is_damaged=False)
    for each in (first, second):
        await service.repository.delete_index(each.id)
    await service.collect()
    assert set(service.table.states) == {"collector"}


async def test_list_of_the_latest_does_not_grow_with_the_history() -> None:
    service = Service()
    volume = Volume()
    store(service, 50)
    newest = store(service, 5, created_ms=7, labels={"manifest": "large"})
    store(service, 20, OTHER_KEYRING)
    running = service.begin(volume).task.id
    listed = await catalog_of(service).list_latest()
    by_state = {state: [each for each in listed if each.backup.state == state] for state in pb.State.values()}
    assert {each.backup.id for each in by_state[pb.STATE_DONE]} == set(newest)
    assert [each.backup.id for each in by_state[pb.STATE_RUNNING]] == [running]
    assert len({each.series for each in by_state[pb.STATE_FAILED]}) == len(by_state[pb.STATE_FAILED]) == 5
    assert not any(each.backup.labels for each in listed)


async def test_work_for_the_list_of_the_latest_does_not_grow_with_the_history(monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service()
    store(service, 1000), store(service, 500, OTHER_KEYRING)
    earlier = store(service, 5, created_ms=7)
    newest = store(service, 5, created_ms=8)
    backups = catalog_of(service)
    await backups.list_latest()
    await service.repository.delete_index(newest[0])
    monkeypatch.setattr(format, "series_of", series_of := Mock(wraps=format.series_of))
    service.bucket.requests.clear()
    complete = {each.backup.id for each in await backups.list_latest() if each.backup.state == pb.STATE_DONE}
    assert complete == {earlier[0], *newest[1:]}
    assert series_of.call_count < 50 and not service.bucket.requests.total()


async def test_list_of_the_latest_waits_for_a_large_listing_only_after_one_has_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    service = Service()
    loop = asyncio.get_running_loop()
    store(service, 1000)
    backups = catalog_of(service)
    time = loop.time
    refused = asyncio.Event()
    await backups.list_latest()

    async def list_directory(directory: str) -> dict[str, int]:
        await refused.wait()
        raise Unavailable("the listing has failed")

    monkeypatch.setattr(service.repository, "_list", list_directory)
    with monkeypatch.context() as later:
        later.setattr(loop, "time", lambda: time() + 3600)
        assert len(await backups.list_latest()) == 5
        refused.set()
        for call in (service.repository.list_ids, backups.list_latest):
            with pytest.raises(Unavailable, match="the listing has failed"):
                await call()


async def test_backups_that_leave_the_cache_during_a_listing_are_still_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service()
    ids = store(service, 4)
    backups = catalog_of(service)
    read_header = service.repository.read_header
    await backups.list_latest()
    service.repository.known.invalidate(ids[0])

    async def read_during_a_change_of_keys(key: str) -> Any:
        if key == ids[0]:
            service.repository.known.invalidate_all()
        return await read_header(key)

    monkeypatch.setattr(service.repository, "read_header", read_during_a_change_of_keys)
    assert {each.backup.id for each in await backups.list_latest()} == set(ids)
