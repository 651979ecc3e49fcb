"""Tests for the periodic backups of the metadata, with a bucket in memory."""

import asyncio
import hashlib
import io
import os
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.aio import repeat
from curve_storage.crypto.encryption import Sealer, WrongKey
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import Corruption, CurveError, InvalidArgument, NotFound, Unavailable
from curve_storage.proto import mds_pb2, metadata_pb2
from curve_storage.snapshotclone.config import MetadataConfig
from curve_storage.snapshotclone.maintenance import metadata_schedule
from curve_storage.snapshotclone.maintenance.metadata_schedule import MetadataSchedule
from curve_storage.snapshotclone.store import metadata_store
from curve_storage.snapshotclone.store.metadata_store import Manifest, MetadataStore
from tests.support.memory_bucket import MemoryBucket
from tests.unit.snapshotclone.rig import FOREIGN_SEALER, KEYRING, Service

HOUR = 3600
NOW = 1_800_000_000.0
SECRET = b"the secret of a disk"


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metadata_store, "PART_BYTES", 1000)


class Site:
    """A cluster whose etcd snapshot is `snapshot`, and the schedule of its current term."""

    def __init__(self, bucket: MemoryBucket, cluster_id: str = "own", sealer: Sealer | None = None) -> None:
        self.cluster_id = cluster_id
        self.wall = NOW
        self.has_pool = True
        self.service = Service(sealer=sealer)
        self.sealer = self.service.sealer
        self.store = MetadataStore(bucket, 60, lambda: self.sealer)
        self.key_uses: list[list[dict[str, Any]]] = []
        self.change()
        self.restart()

    def change(self) -> None:
        body = os.urandom(2500) + SECRET
        self.snapshot = body + hashlib.sha256(body).digest()

    def restart(self) -> None:
        async def get_status(_: Any) -> Any:
            return mds_pb2.StatusReply(pools=[mds_pb2.Pool()] * self.has_pool)

        async def list_keys(_: Any) -> Any:
            return mds_pb2.KeyUses(keys=self.key_uses.pop(0) if self.key_uses else [])

        async def get_piece(request: Any) -> Any:
            return metadata_pb2.BackupPiece(data=self.snapshot[request.offset :][:700])

        async def get_cluster_id() -> str:
            return self.cluster_id

        context: Any = SimpleNamespace(
            config=SimpleNamespace(metadata=MetadataConfig(keep=2)),
            clock=SimpleNamespace(wall=lambda: self.wall),
            mds=SimpleNamespace(
                admin=SimpleNamespace(GetStatus=get_status, ListKeys=list_keys),
                metadata=SimpleNamespace(Backup=get_piece),
            ),
            get_cluster_id=get_cluster_id,
            get_accepted_sealer=self.service.context.get_accepted_sealer,
        )
        self.schedule = MetadataSchedule(context, self.store)

    async def back_up(self) -> Manifest:
        self.change()
        await self.schedule.back_up()
        assert self.schedule.newest
        return self.schedule.newest

    async def restore(self, cluster_id: str = "") -> bytes:
        self.skipped: list[CurveError] = []
        await self.store.download(await self.store.choose(cluster_id, self.skipped.append), file := io.BytesIO())
        return file.getvalue()

    async def run(self, pauses: int, monkeypatch: pytest.MonkeyPatch) -> list[float]:
        """Run the schedule until it has begun so many pauses, and return their lengths."""
        seen: list[float] = []

        async def sleep(seconds: float) -> None:
            seen.append(seconds)
            if len(seen) == pauses:
                running.cancel()
                await asyncio.sleep(0)

        for module in (metadata_schedule, repeat):
            monkeypatch.setattr(module, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": sleep}))
        running = asyncio.create_task(self.schedule.run())
        await asyncio.wait([running])
        return seen


async def test_newest_backups_are_kept_and_restored_whatever_the_clock_says() -> None:
    bucket = MemoryBucket()
    site = Site(bucket)
    other = Site(bucket, "other")
    made = [await other.back_up()]
    for site.wall in (NOW * 2, NOW, NOW + HOUR, 5):
        site.restart()
        made.append(await site.back_up())
    kept = [made[0], *made[-2:]]
    assert bucket.objects.keys() == {name for each in kept for name in (each.name, *each.part_names())}
    assert await site.restore("own") == site.snapshot and SECRET not in b"".join(bucket.objects.values())
    with pytest.raises(InvalidArgument, match="other, own"):
        await site.restore()


@pytest.mark.parametrize(
    "sealer", [FOREIGN_SEALER, Sealer(Keyring("k1", {"k1": b"2" * 32}))], ids=["other-name", "same-name"]
)
async def test_forged_backups_are_not_restored_and_displace_none(sealer: Sealer) -> None:
    bucket = MemoryBucket()
    site = Site(bucket)
    forger = Site(bucket, sealer=sealer)
    first = await site.back_up()
    for serial in (100, 101):
        forged = await forger.store.upload(io.BytesIO(forger.snapshot), sealer, "own", serial, 0)
    bucket.objects[first.name.replace("-00000001-", "-00000102-")] = bucket.objects[first.name]
    assert await site.restore() == site.snapshot
    assert [type(each) for each in site.skipped] == [Corruption, WrongKey, WrongKey]
    assert site.skipped[1].where.endswith(forged.name)
    await forger.store.upload(io.BytesIO(forger.snapshot), sealer, "own", 10**18 - 1, 0)
    await site.back_up()
    assert first.name in bucket.objects
    assert await site.restore() == site.snapshot


async def test_backups_that_the_keyring_cannot_read_expire_and_never_count_as_newer() -> None:
    bucket = MemoryBucket()
    foreign = Site(bucket, sealer=FOREIGN_SEALER)
    site = Site(bucket)
    for _ in range(5):
        last_foreign = await foreign.back_up()
    await site.back_up()
    assert last_foreign.name in bucket.objects
    both = Sealer(Keyring("k1", KEYRING.keys | FOREIGN_SEALER.keyring.keys))
    assert await Site(bucket, sealer=both).restore() == site.snapshot
    await site.back_up()
    assert not bucket.names(last_foreign.name)


@pytest.mark.parametrize("damage", ["flip", "delete", "exchange"])
async def test_damaged_part_is_named(damage: str) -> None:
    bucket = MemoryBucket()
    site = Site(bucket)
    older = (await site.back_up()).part_names()[1]
    part = (await site.back_up()).part_names()[1]
    if damage == "flip":
        bucket.flip(part, 200)
    elif damage == "delete":
        del bucket.objects[part]
    else:
        bucket.objects[part] = bucket.objects[older]
    with pytest.raises(Corruption, match=part):
        await site.restore()


@pytest.mark.parametrize("created_ms", [2**62, -1])
async def test_invalid_manifest_affects_only_its_own_backup(created_ms: int) -> None:
    site = Site(MemoryBucket())
    await site.back_up()
    with pytest.raises(Corruption, match="not a valid manifest"):
        await site.store.upload(io.BytesIO(b"forged"), site.sealer, "own", 9, created_ms)
    assert await site.restore() == site.snapshot and len(site.skipped) == 1


async def test_wrong_listings_and_refused_deletions_lose_no_backup() -> None:
    bucket = MemoryBucket()
    site = Site(bucket)
    bucket.refused = {"delete"}
    made = [await site.back_up() for _ in range(3)]
    bucket.refused, bucket.hidden = set(), (made[2].name,)
    assert (await site.back_up()).serial == 4
    assert {made[1].name, made[2].name, *made[2].part_names()} <= bucket.objects.keys()
    bucket.hidden = ("",)
    with pytest.raises(Unavailable, match="does not list"):
        await site.back_up()


async def test_damaged_snapshot_is_not_stored() -> None:
    site = Site(MemoryBucket())
    site.snapshot = site.snapshot[:-1]
    with pytest.raises(Corruption):
        await site.schedule.back_up()
    with pytest.raises(NotFound):
        await site.restore()


@pytest.mark.parametrize(("age", "pause", "serial"), [(600, HOUR - 600, 1), (HOUR, HOUR, 2), (-9 * HOUR, HOUR, 2)])
async def test_new_term_continues_the_schedule(age: int, pause: int, serial: int, monkeypatch: Any) -> None:
    site = Site(MemoryBucket())
    await site.back_up()
    site.wall += age
    site.restart()
    assert await site.run(2, monkeypatch) == [pause, HOUR]
    assert site.schedule.newest and site.schedule.newest.serial == serial + 1


async def test_lasting_failure_is_reported_until_a_backup_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    bucket = MemoryBucket()
    site = Site(bucket)
    site.has_pool = False
    bucket.full = True
    await site.run(9, monkeypatch)
    assert site.schedule.error is None and not bucket.requests
    site.has_pool = True
    await site.run(2, monkeypatch)
    assert site.schedule.error is None
    assert max(await site.run(12, monkeypatch)) < 400 and "full" in str(site.schedule.error)
    bucket.full = False
    assert await site.run(1, monkeypatch) == [HOUR] and site.schedule.error is None


@pytest.mark.parametrize("left", [0, 1])
async def test_manifest_that_uses_up_the_serial_numbers_is_named_and_can_be_deleted(left: int) -> None:
    bucket = MemoryBucket()
    site = Site(bucket)
    await site.back_up()
    await site.store.upload(io.BytesIO(b"forged"), site.sealer, "own", 10**18 - 1 - left, 0)
    for _ in range(left):
        await site.back_up()
    before = set(bucket.objects)
    with pytest.raises(Corruption, match="serial number") as raised:
        await site.back_up()
    assert bucket.objects.keys() == before and raised.value.where.rpartition("/")[2] in before
    for name in bucket.names("-9999999999"):
        del bucket.objects[name]
    await site.back_up()
    assert await site.restore() == site.snapshot


async def test_nothing_is_stored_under_a_key_that_the_mds_does_not_accept() -> None:
    site = Site(bucket := MemoryBucket())
    site.service.context.mds.admin.ListKeys.return_value = mds_pb2.KeyUses(accepted_key="")
    with pytest.raises(Unavailable, match="does not accept"):
        await site.back_up()
    assert not bucket.objects


async def test_manifest_names_the_master_keys_of_volumes_from_before_and_after_the_snapshot() -> None:
    site = Site(MemoryBucket())
    site.key_uses = [[{"key": "unused"}, {"key": "old", "deleted_volumes": 1}], [{"key": "new", "volumes": 1}]]
    assert (await site.back_up()).master_keys == ("new", "old")


async def test_backup_still_needs_a_master_key_after_it_was_renamed() -> None:
    old, new = os.urandom(32), os.urandom(32)
    site = Site(MemoryBucket(), sealer=Sealer(Keyring("new", {"old": old, "new": new})))
    site.key_uses = [[{"key": "old", "volumes": 1}]]
    backup = await site.back_up()
    site.sealer = Sealer(Keyring("new", {"renamed": old, "old": os.urandom(32), "new": new}))
    assert (await site.store.read_manifest(backup.name)).master_keys == ("renamed",)
