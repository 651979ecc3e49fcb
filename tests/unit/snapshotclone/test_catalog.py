"""Test that lookups and listings of backups are complete, and that their cost does not grow with the store."""

import asyncio
import os
import uuid
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from curve_csi.block.snapshots.backups import BlockBackups
from curve_csi.snapshots.handles import BACKUP_BY_NAME
from curve_csi.spec.labels import CREATOR_LABEL
from curve_storage.client.backups import name_tag
from curve_storage.crypto.encryption import Sealer
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import FailedPrecondition, NotFound
from curve_storage.proto import backups_pb2 as pb
from curve_storage.snapshotclone.store import format, index_listing
from curve_storage.snapshotclone.store.format import BackupHeader, Index
from curve_storage.snapshotclone.tasks import catalog
from curve_storage.snapshotclone.tasks.catalog import Catalog
from tests.unit.snapshotclone.rig import KEYRING, Service, Volume

OTHER_KEYRING = Keyring("other", {"other": b"2" * 32})


def catalog_of(service: Service) -> Catalog:
    return Catalog(service.context, Mock(get=service.table.tasks.__getitem__, get_error=lambda task: None))


def store(service: Service, count: int, keyring: Keyring = KEYRING, **fields: Any) -> list[str]:
    """Add the empty backups b0, b1 and so on to the bucket, as another process would, and return their IDs."""
    ids = [format.make_id(os.urandom(8), keyring.active, number % 5, 0) for number in range(count)]
    for number, backup_id in enumerate(ids):
        index = Index(BackupHeader(id=backup_id, name=f"b{number}", **fields))
        service.bucket.objects[f"index/{backup_id}"] = format.encode_index(index, Sealer(keyring))
    return ids


async def test_lookup_by_name_looks_at_no_other_backup_and_follows_changes() -> None:
    service = Service()
    wanted = Mock(return_value=True)
    ids = store(service, 50)
    backups = catalog_of(service)
    await asyncio.gather(*(backups.list_backups(name="b7") for _ in range(5)))
    assert service.bucket.requests["get"] == 50
    assert [each.id for each in (await backups.list_page(wanted, name="b7"))[0]] == [ids[7]]
    assert await service.repository.list_ids(name="b7") == {ids[7]}
    added = store(service, 8, labels={"long": os.urandom(8000).hex()})
    del service.bucket.objects[f"index/{ids[7]}"]
    assert [each.id for each in await backups.list_backups(name="b7")] == [added[7]]


async def test_backups_with_another_key_are_not_downloaded_for_each_lookup() -> None:
    service = Service()
    (own,), foreign, backups = store(service, 1), store(service, 100, OTHER_KEYRING), catalog_of(service)
    assert sum(each.state == pb.STATE_FAILED for each in await backups.list_backups()) == 100
    service.bucket.requests.clear()
    assert [each.id for each in await backups.list_backups(name="b0")] == [own]
    assert not service.bucket.requests["get"]
    index = Index(BackupHeader(id=foreign[0], name="recovered"))
    service.bucket.objects[f"index/{foreign[0]}"] = format.encode_index(index, service.sealer)
    await service.collect()
    assert len(await backups.list_backups(name="recovered")) == 1
    service.repository.sealer = Sealer(Keyring("k1", {**KEYRING.keys, **OTHER_KEYRING.keys}))
    assert len(await backups.list_backups(name="b9")) == 1


async def test_unread_and_unreadable_backups_delay_and_block_only_lookups_of_their_own_name() -> None:
    service = Service()
    names = [f"snapshot-{uuid.uuid4()}" for _ in range(3)]
    store(service, 50), store(service, 50, OTHER_KEYRING)
    intact, damaged = (format.make_id(os.urandom(4) + name_tag(name), "own", 1, 0) for name in names[:2])
    service.bucket.objects[f"index/{intact}"] = format.encode_index(
        Index(BackupHeader(id=intact, name=names[0])), service.sealer
    )
    service.bucket.objects[f"index/{damaged}"] = bytes(100)
    backups = catalog_of(service)
    assert [each.id for each in await backups.list_backups(name=names[0])] == [intact]
    assert service.bucket.requests["get"] == 1

    driver = BlockBackups(Mock(backups=backups))
    for _ in range(2):
        with pytest.raises(NotFound):
            await driver.get(BACKUP_BY_NAME + names[2])
        with pytest.raises(FailedPrecondition, match=damaged):
            await driver.get(BACKUP_BY_NAME + names[1])
        # Any of the unreadable backups may have a name that has no tag.
        with pytest.raises(FailedPrecondition, match="unreadable"):
            await driver.get(BACKUP_BY_NAME + "nightly")


@pytest.mark.parametrize("name", ["nightly", f"snapshot-{uuid.UUID(int=1)}"])
async def test_backup_that_becomes_readable_during_a_lookup_is_not_reported_as_absent(name: str) -> None:
    service = Service()
    key = format.make_id((bytes(8) + name_tag(name))[-8:], "own", 1, 0)
    header = BackupHeader(id=key, name=name, labels={CREATOR_LABEL: "driver"})
    service.bucket.objects[f"index/{key}"] = bytes(100)
    backups = catalog_of(service)

    async def list_backups(name: str) -> list[pb.Backup]:
        found = await backups.list_backups(name=name)
        service.bucket.objects[f"index/{key}"] = format.encode_index(Index(header), service.sealer)
        return found

    driver = BlockBackups(Mock(backups=Mock(list_backups=list_backups)))
    with suppress(FailedPrecondition):
        await driver.get(BACKUP_BY_NAME + name)
    assert (await driver.get(BACKUP_BY_NAME + name)).id == key


async def test_repeated_request_does_not_replace_an_unreadable_backup_with_later_data() -> None:
    service, (name, other) = Service(), (f"snapshot-{uuid.uuid4()}" for _ in range(2))
    damaged = format.make_id(os.urandom(4) + name_tag(name), "own", 1, 0)
    service.bucket.objects[f"index/{damaged}"] = bytes(100)
    client = Mock(list_backups=catalog_of(service).list_backups, rpc=AsyncMock())
    driver = BlockBackups(Mock(backups=client, driver="driver", get=AsyncMock(return_value=Mock(id=1))))
    with pytest.raises(FailedPrecondition, match=damaged):
        await driver.create(name, "volume", {})
    await driver.create(other, "volume", {})
    assert [call.args[0].name for call in client.rpc.Create.await_args_list] == [other]


def test_id_reveals_nothing_about_a_name_that_can_be_guessed() -> None:
    assert not name_tag("nightly") and not name_tag("20261231-120000")


async def test_pages_have_each_backup_once_and_read_only_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog, "BACKUPS_PER_PAGE", 10)
    service = Service()
    ids = store(service, 100)
    backups = catalog_of(service)
    ids += [service.begin(Volume()).task.id for _ in range(10)]
    for _ in range(2):
        listed, more = await backups.list_page(lambda header: True)
        assert len(listed) < 60
        while more:
            page, more = await backups.list_page(lambda header: True, after=listed[-1].id)
            listed += page
        assert [each.id for each in listed] == sorted(ids)


async def test_lookup_in_a_large_store_does_not_wait_for_the_next_listing(monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service()
    loop = asyncio.get_running_loop()
    listed = asyncio.Event()
    names = {format.make_id(os.urandom(8), "own", 1, 0): 1 for _ in range(1000)}

    async def list_directory(directory: str) -> dict[str, int]:
        await listed.wait()
        listed.clear()
        return names

    monkeypatch.setattr(index_listing, "_LISTING_SECONDS_PER_PAGE", 1000)
    monkeypatch.setattr(service.repository, "_list", list_directory)
    listed.set()
    await service.repository.list_ids()
    names[format.make_id(os.urandom(8), "own", 2, 0)] = 1
    time = loop.time
    with monkeypatch.context() as later:
        later.setattr(loop, "time", lambda: time() + 1500)
        assert len(await service.repository.list_ids()) == 1000
        later.setattr(loop, "time", lambda: time() + 2500)
        loop.call_soon(listed.set)
        assert len(await service.repository.list_ids()) == 1001
