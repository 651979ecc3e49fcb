"""Test that a namespace's use of the backup target is bounded, and that its PVCs stay protected."""

from collections import Counter
from contextlib import suppress

import pytest
from msgspec.structs import replace

from curve_storage.errors import FailedPrecondition, InUse, NotFound
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.store.format import PIECE_BYTES, BackupHeader
from curve_storage.snapshotclone.tasks.namespace_limit import NamespaceLimit
from curve_storage.telemetry.claims import NAMESPACE_LABEL, NAMESPACE_UID_LABEL
from tests.unit.snapshotclone.rig import Service, Volume

HOUR = 3600.0


class Tenant:
    """Backs up PVCs of 256 KiB, which are rewritten completely each time, under the default limit."""

    def __init__(self) -> None:
        self.service = Service()
        self.now = 0.0
        self.existing: set[int] = set()
        self.backups: dict[str, BackupHeader] = {}
        self.in_use = ""
        context = self.service.context
        context.clock.wall = context.clock.monotonic = lambda: self.now
        context.get_volume = self._get_volume
        self.limit = NamespaceLimit(context, self.delete)

    async def _get_volume(self, reference: mds_pb2.VolumeRef) -> mds_pb2.Volume:
        if reference.id not in self.existing:
            raise NotFound("there is no such volume")
        return mds_pb2.Volume(size=PIECE_BYTES)

    async def back_up(self, number: int, uid: str = "first", *, has_bad_block: bool = False) -> BackupHeader:
        self.existing.add(number)
        volume = Volume(number)
        volume.fill(0, length=PIECE_BYTES)
        volume.bad_blocks = {0} if has_bad_block else set()
        run = self.service.begin(volume)
        del self.service.table.tasks[run.task.id]
        labels = {NAMESPACE_LABEL: "shop", NAMESPACE_UID_LABEL: uid}
        source = replace(
            run.task.source, labels=labels, volume_id=number, size=PIECE_BYTES, created_ms=int(self.now * 1000)
        )
        await run.save(source=source, is_excess=await self.limit.admit(source))
        self.backups[source.id] = await self.service.finish(run)
        return source

    async def delete(self, backup_id: str) -> None:
        if backup_id == self.in_use:
            raise InUse("a restore task is reading it")
        await self.service.delete(self.backups.pop(backup_id))

    async def fill(self, number: int) -> set[str]:
        """Make backups until one is refused, and return their IDs."""
        with pytest.raises(FailedPrecondition, match="only one a day"):
            while True:
                self.now += 1
                await self.back_up(number)
        return set(self.backups)

    async def pass_day(self) -> None:
        self.now += 24 * HOUR
        await self.limit.check(24 * HOUR)
        await self.service.collect()

    def is_over_limit(self) -> bool:
        return bool(list(self.limit.samples())[-1].values[0])


async def test_nightly_backups_continue_over_the_limit_and_a_deletion_ends_it() -> None:
    tenant = Tenant()
    manual = await tenant.fill(1)
    assert 7 <= len(manual) <= 10
    nightly: list[BackupHeader] = []
    for _ in range(20):
        await tenant.pass_day()
        nightly.append(await tenant.back_up(1))
        if len(nightly) > 3:
            await tenant.delete(nightly.pop(0).id)
    assert tenant.is_over_limit() and manual < tenant.backups.keys()
    await tenant.back_up(2, uid="another namespace of the same name")
    await tenant.back_up(2, uid="another namespace of the same name")
    for backup_id in manual:
        await tenant.delete(backup_id)
    for _ in range(4):
        await tenant.pass_day()
    assert not tenant.is_over_limit()
    assert not any(each.excess for each in (await tenant.service.context.records.read()).values())
    await tenant.back_up(1)
    await tenant.back_up(1)


async def test_backups_that_nobody_deletes_stop_growing_but_the_newest_stays() -> None:
    tenant = Tenant()
    manual = await tenant.fill(1)
    for _ in range(35):
        await tenant.pass_day()
        newest = await tenant.back_up(1)
    assert len(tenant.backups) == len(manual) + 30
    for _ in range(31):
        await tenant.pass_day()
    assert tenant.backups.keys() == manual | {newest.id}
    tenant.existing.clear()
    await tenant.pass_day()
    assert tenant.backups.keys() == manual and not tenant.is_over_limit()


@pytest.mark.medium
async def test_last_intact_backup_stays_while_all_later_ones_are_damaged() -> None:
    tenant = Tenant()
    manual = await tenant.fill(1)
    await tenant.pass_day()
    intact = await tenant.back_up(1)
    for _ in range(35):
        await tenant.pass_day()
        await tenant.back_up(1, has_bad_block=True)
    assert intact.id in tenant.backups and len(tenant.backups) == len(manual) + 31


@pytest.mark.medium
async def test_backup_that_is_being_restored_does_not_keep_later_ones_from_expiring() -> None:
    tenant = Tenant()
    manual = await tenant.fill(1)
    await tenant.pass_day()
    tenant.in_use = (await tenant.back_up(1)).id
    for _ in range(35):
        await tenant.pass_day()
        await tenant.back_up(1)
    assert tenant.is_over_limit() and len(tenant.backups) == len(manual) + 31


async def test_replacing_pvcs_gains_no_backups() -> None:
    tenant = Tenant()
    await tenant.fill(1)
    made = Counter[int]()
    for hour in range(1, 40):
        tenant.now += HOUR
        tenant.existing.clear()
        with suppress(FailedPrecondition):
            await tenant.back_up(1 + hour)
            made[hour] += 1
    assert made == {1: 1, 21: 1}
