"""Tests for who is charged for the space of a pool, for the limit on snapshots, and for how the trash gives way."""

import random
from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest

from curve_storage.errors import AlreadyExists, CurveError, InvalidArgument, PoolFull, SnapshotSpaceFull, Unavailable
from curve_storage.mds.api import convert
from curve_storage.mds.snapshots.clones import CloneTarget
from curve_storage.mds.state.records import DELETING, SnapshotRecord
from curve_storage.mds.view import trash
from curve_storage.mds.view.ledger import SpaceLedger
from curve_storage.mds.view.reports import DiskState
from curve_storage.model.snapshot_space import LIMIT_REACHED, PARAMETER, RESERVED_LABEL, TASK_LABEL
from curve_storage.model.standby import POINT_LABEL
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.units import CHUNK_SIZE, GiB, MiB, TiB
from curve_storage.wire.messages import MessageType
from curve_storage.wire.snapshots import VolumeUsage
from tests.unit.mds.conftest import MiniCluster


class Pool:
    """A pool of 100 GiB. The path of a volume is /TENANT-NAME."""

    def __init__(self, cluster: MiniCluster) -> None:
        self.cluster = cluster
        self.term = cluster.term
        self.tables = cluster.term.context.tables

    def id(self, name: str) -> int:
        return self.term.namespace.find_with_deleted(f"/{name}", 0)[0]

    async def create(self, name: str, size: int, written: float = 0, **labels: str) -> None:
        """Create a volume with its first segment, and make it store `written` GiB."""
        labels[CLAIM_LABEL] = name.replace("-", "/")
        volume = (await self.term.namespace.create_volume(f"/{name}", size * GiB, labels=labels)).id
        session = (await self.term.opener.open("", volume, epoch=0, write=True, client="", timeout=5)).session
        await self.term.segments.allocate(volume, 0, session=session.id, epoch=session.epoch, timeout=5)
        await self.term.opener.close(volume, session.id)
        await self.stores(name, allocated=written, unshared=written)

    async def stores(self, name: str, allocated: float, held: float = 0, unshared: float = 0, **shared: float) -> None:
        sources = {self.id(source.replace("_", "-")): int(size * GiB) for source, size in shared.items()}
        sizes = (int(each * GiB) for each in (allocated + held, allocated, unshared))
        self.cluster.usage[self.id(name)] = VolumeUsage(*sizes, sources)
        await self.term.meter.measure_all()

    async def snapshot(self, name: str, title: str = "s") -> SnapshotRecord:
        return (await self.term.snapshots.create([self.id(name)], title, timeout=1))[0]

    async def clone(self, source: str, sn: int, name: str) -> None:
        target = CloneTarget(f"/{name}", labels={CLAIM_LABEL: name.replace("-", "/")})
        await self.term.clones.clone(self.id(source), sn, target, 5)

    async def delete_snapshot(self, snapshot: SnapshotRecord) -> None:
        await self.term.snapshots.delete([snapshot])

    async def delete(self, name: str, *, purge: bool = False) -> None:
        self.cluster.clock.advance(0.01)
        await self.term.namespace.delete(f"/{name}", 0, force=purge, keep_snapshots=True)
        await self.term.meter.measure(self.id(name))

    async def trash(self) -> list[str]:
        await self.term.garbage_collector.run_once()
        return sorted(each.original_path[1:] for each in self.tables.trashed() if each.status != DELETING)

    async def blocked_at(self, full: float) -> list[str]:
        """Fill this fraction of a disk, and return the volumes that get no more space on it."""
        self.cluster.disks[0].used = int(self.cluster.disks[0].capacity * full)
        await self.cluster.beats()
        await self.term.meter.run_once()
        return sorted(self.tables.entries[each].name for each in self.term.meter.reserve.volumes)

    @property
    def charged(self) -> float:
        return self.term.space.provisioned_bytes("default") / GiB


@pytest.fixture
async def pool(pooled: MiniCluster) -> Pool:
    return Pool(pooled)


async def test_deleted_volumes_are_charged_what_they_store(pool: Pool) -> None:
    for number in range(4):
        await pool.create(f"a-{number}", 90, 1 / 64)
        await pool.delete(f"a-{number}")
    await pool.create("b-data", 99)
    assert pool.charged == 99 + 4 / 64 and len(await pool.trash()) == 4


async def test_measurement_from_before_a_deletion_is_not_trusted(pool: Pool) -> None:
    await pool.create("a-data", 5, 0)
    await pool.term.namespace.delete("/a-data", 0, force=False)
    assert pool.charged == 1


async def test_temporary_clones_of_a_third_of_the_pool_take_no_space_in_the_trash(pool: Pool) -> None:
    await pool.create("a-data", 33, 1)
    for run in range(24):
        snapshot = await pool.snapshot("a-data", str(run))
        await pool.clone("a-data", snapshot.sn, f"a-{run}")
        assert pool.charged == 66
        await pool.delete(f"a-{run}")
        await pool.delete_snapshot(snapshot)
    await pool.create("b-data", 67)


async def test_one_clone_takes_the_place_of_its_deleted_source(pool: Pool) -> None:
    await pool.create("a-old", 70, 70)
    snapshot = await pool.snapshot("a-old")
    await pool.stores("a-old", 70, held=5, unshared=5)
    await pool.delete("a-old")
    await pool.clone("a-old", snapshot.sn, "a-new")
    assert pool.charged == 75 and await pool.trash() == ["a-old"]
    with pytest.raises(PoolFull):
        await pool.clone("a-old", snapshot.sn, "a-second")
    await pool.stores("a-new", 10, unshared=10, a_old=60)
    assert pool.charged == 85


async def test_snapshot_is_refused_at_the_limit_but_can_still_be_restored(pool: Pool) -> None:
    await pool.create("a-data", 10, 10, **{PARAMETER: "50"})
    await pool.create("b-data", 10, 10)
    snapshot = await pool.snapshot("a-data")
    pool.cluster.usage[pool.id("a-data")] = VolumeUsage(15 * GiB, 10 * GiB)
    for request in (pool.snapshot("a-data", "next"), pool.clone("a-data", 0, "a-copy")):
        with pytest.raises(SnapshotSpaceFull, match=f"PVC a/data hold 5 GiB, and {PARAMETER} allows 5 GiB"):
            await request
    assert pool.charged == 25 and await pool.snapshot("a-data") == snapshot
    await pool.clone("a-data", snapshot.sn, "a-restored")
    await pool.snapshot("b-data")
    await pool.term.namespace.extend("/a-data", 0, 11 * GiB)
    await pool.snapshot("a-data", "next")


async def test_backups_are_taken_far_beyond_the_limit_unless_they_pile_up(pool: Pool) -> None:
    await pool.create("a-data", 10, 10)
    await pool.snapshot("a-data")
    await pool.stores("a-data", 10, held=60)
    back_up = partial(pool.term.snapshots.create, [pool.id("a-data")], timeout=1, for_backup=True)
    first = await back_up("first", labels={TASK_LABEL: "1"})
    await back_up("second", labels={RESERVED_LABEL: "true"})
    with pytest.raises(SnapshotSpaceFull, match=LIMIT_REACHED):
        await back_up("third")
    await pool.term.snapshots.create([pool.id("a-data")], "point", timeout=1, labels={POINT_LABEL: "1"})
    await pool.term.snapshots.delete(first)
    await back_up("third")


async def test_snapshots_stop_before_they_take_the_space_that_a_neighbour_was_promised(pool: Pool) -> None:
    await pool.create("a-data", 20, 20)
    await pool.create("b-data", 50)
    await pool.snapshot("a-data")
    await pool.stores("a-data", 20, held=20)
    with pytest.raises(SnapshotSpaceFull, match="hold 20 GiB, which is more than the 10 GiB that pool default has"):
        await pool.snapshot("a-data", "next")
    await pool.snapshot("b-data")


@pytest.mark.parametrize("through_clone", [False, True])
async def test_snapshots_of_deleted_volumes_are_limited_for_each_tenant(pool: Pool, through_clone: bool) -> None:
    async def keep_data(number: int) -> SnapshotRecord:
        name = f"a-{number}"
        await pool.create(name, 10, 10)
        if through_clone:
            await pool.clone(name, 0, f"{name}c")
            await pool.stores(name, 10)
            await pool.delete(name)
            name += "c"
            await pool.stores(name, 0, **{f"a_{number}": 10})
        snapshot = await pool.snapshot(name)
        if not through_clone:
            await pool.stores(name, 10)
        await pool.delete(name)
        return snapshot

    snapshots = [await keep_data(number) for number in range(3)]
    with pytest.raises(SnapshotSpaceFull, match=r"deleted volumes of its namespace hold 30 GiB, .* allows 20 GiB"):
        await keep_data(3)
    await pool.create("b-data", 10)
    await pool.snapshot("b-data")
    await pool.delete_snapshot(snapshots[0])
    await pool.snapshot("a-3")


async def test_deleted_volume_is_not_flattened_beyond_the_limit_of_its_tenant(pool: Pool) -> None:
    await pool.create("a-0", 1, 1)
    for number in range(4):
        await pool.clone(f"a-{number}", 0, f"a-{number + 1}")
    snapshot = await pool.snapshot("a-4")
    await pool.stores("a-4", 0)
    await pool.create("a-large", 30, 30)
    await pool.snapshot("a-large")
    await pool.stores("a-large", 30)
    for name in ("a-4", "a-large"):
        await pool.delete(name)
    await pool.clone("a-4", snapshot.sn, "a-5")
    assert not pool.tables.entries[snapshot.volume].flattening


async def test_large_volume_that_was_restored_from_its_snapshot_returns_from_the_trash(pool: Pool) -> None:
    await pool.create("a-old", 70, 70)
    snapshot = await pool.snapshot("a-old")
    await pool.stores("a-old", 70)
    await pool.delete("a-old")
    await pool.clone("a-old", snapshot.sn, "a-new")
    await pool.delete_snapshot(snapshot)
    await pool.stores("a-new", 1, unshared=1, a_old=69)
    await pool.delete("a-new")
    await pool.term.namespace.recover("/a-new", 0, target_path="")
    assert pool.charged == 71


async def test_new_leader_neither_purges_nor_refuses_on_an_estimate(pool: Pool) -> None:
    await pool.create("a-data", 1, 1)
    for run in range(12):
        await pool.clone("a-data", 0, f"a-{run}")
        await pool.stores(f"a-{run}", 1 / 64, unshared=1 / 64)
        await pool.delete(f"a-{run}")
    await pool.cluster.lead()
    pool = Pool(pool.cluster)
    pool.cluster.disks[0].state = replace(pool.cluster.disks[0].state, disk=DiskState.FULL)
    await pool.cluster.beats()
    await pool.term.garbage_collector.relieve_full_disks()
    with pytest.raises(Unavailable, match="12 deleted volumes is still being measured"):
        await pool.term.namespace.create_volume("/b-data", 98 * GiB)
    await pool.term.meter.run_once()
    await pool.term.namespace.create_volume("/b-data", 98 * GiB)
    assert len(await pool.trash()) == 12


async def test_volume_that_was_just_deleted_does_not_have_the_age_of_its_deleted_source(pool: Pool) -> None:
    await pool.create("a-first", 30, 30)
    await pool.clone("a-first", 0, "a-restored")
    await pool.stores("a-first", 30)
    await pool.delete("a-first", purge=True)
    await pool.create("a-older", 30, 30)
    await pool.delete("a-older")
    await pool.delete("a-restored")
    await pool.create("a-new", 50)
    assert await pool.trash() == ["a-restored"]


@pytest.mark.parametrize("cause", ["limit", "request"])
async def test_owner_of_a_source_cannot_purge_the_share_of_the_owner_of_its_clone(pool: Pool, cause: str) -> None:
    await pool.create("a-image", 2, 2)
    await pool.clone("a-image", 0, "b-vm")
    await pool.delete("b-vm")
    await pool.stores("a-image", 2, held=2, unshared=2)
    with suppress(PoolFull):
        await (pool.snapshot("a-image") if cause == "limit" else pool.create("a-new", 98))
    assert await pool.trash() == ["b-vm"]


async def test_empty_clones_do_not_pile_up_in_the_trash(pool: Pool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trash, "_MIN_SEGMENTS_BYTES", 0)
    for name, written in (("a-real", 0.1), ("b-empty", 0)):
        await pool.create(name, 1, written)
        await pool.delete(name)
    await pool.create("a-data", 1, 1)
    snapshot = await pool.snapshot("a-data")
    for run in range(200):
        await pool.clone("a-data", snapshot.sn, f"a-{run}")
        await pool.delete(f"a-{run}")
    await pool.term.purger.limit_trashed_segments()
    assert set(await pool.trash()) == {"a-real", "b-empty", *(f"a-{run}" for run in range(2, 200))}


async def test_pool_reports_the_space_that_returns_after_an_outage(pool: Pool) -> None:
    await pool.create("a-data", 10, 1)
    (before,) = convert.pools(pool.term)
    for disk in pool.cluster.disks[1:]:
        disk.up = False
    await pool.cluster.beats(3600)
    (during,) = convert.pools(pool.term)
    assert (before.offline, during.offline) == (0, 100 * GiB)
    assert (during.left, during.left_with_offline) == (0, before.left)


@pytest.mark.parametrize("cause", ["segments", "full disk"])
async def test_outage_does_not_shrink_the_trash(pool: Pool, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    monkeypatch.setattr(trash, "_MIN_SEGMENTS_BYTES", 0)
    await pool.create("a-data", 1, 1)
    await pool.delete("a-data")
    survivor, *others = pool.cluster.disks
    survivor.state = replace(survivor.state, disk=DiskState.FULL)
    for disk in others:
        disk.up = False
    await pool.cluster.beats(3600)
    assert convert.pools(pool.term)[0].capacity == 0
    collector = pool.term.garbage_collector
    await (pool.term.purger.limit_trashed_segments() if cause == "segments" else collector.relieve_full_disks())
    assert [each.status != DELETING for each in pool.tables.trashed()] == [True]


async def test_large_disks_are_measured_less_often(pool: Pool) -> None:
    await pool.create("a-data", 1, 0)
    pool.tables.chunks_on[pool.cluster.disks[0].id] += 15 * TiB // CHUNK_SIZE
    await pool.term.meter.run_once()
    pool.cluster.usage[pool.id("a-data")] = VolumeUsage(stored=GiB)
    for seconds, charged in ((440, 1), (20, 2)):
        await pool.cluster.beats(seconds)
        await pool.term.meter.run_once()
        assert pool.charged == charged


async def test_invalid_limit_is_rejected(pool: Pool) -> None:
    with pytest.raises(InvalidArgument, match="without a percent sign"):
        await pool.create("a-data", 1, **{PARAMETER: "50%"})


async def test_chain_of_deleted_sources_counts_towards_the_limit(pool: Pool) -> None:
    await pool.create("a-0", 10, 10)
    for number in range(2):
        await pool.clone(f"a-{number}", 0, f"a-{number + 1}")
        await pool.stores(f"a-{number}", 10)
        await pool.delete(f"a-{number}", purge=True)
        await pool.stores(f"a-{number + 1}", 10, unshared=10)
    with pytest.raises(SnapshotSpaceFull, match="hold 20 GiB"):
        await pool.clone("a-2", 0, "a-3")
    assert pool.tables.entries[pool.id("a-2")].flattening


@pytest.mark.parametrize("cause", ["limit", "neighbour"])
async def test_deleted_clone_gives_way_if_it_keeps_a_deleted_snapshot(pool: Pool, cause: str) -> None:
    await pool.create("a-data", 30, 30)
    await pool.clone("a-data", 0, "a-copy")
    await pool.delete("a-copy")
    await pool.stores("a-data", 30, held=30, unshared=30)
    assert await pool.trash() == ["a-copy"]
    await (pool.snapshot("a-data") if cause == "limit" else pool.create("b-data", 70))
    assert await pool.trash() == []


async def test_own_trash_gives_way_first_and_then_what_exceeds_the_share_of_others(pool: Pool) -> None:
    for name, size in (("b-oldest", 20), ("b-older", 20), ("c-small", 3), ("b-newest", 3), ("a-own", 20)):
        await pool.create(name, size, size)
        await pool.delete(name)
    assert pool.term.space.unprovisioned_bytes("default") == 100 * GiB
    await pool.create("a-1", 50)
    assert await pool.trash() == ["b-newest", "b-older", "b-oldest", "c-small"]
    await pool.term.namespace.extend("/a-1", 0, 60 * GiB)
    assert await pool.trash() == ["b-newest", "b-older", "c-small"]
    with pytest.raises(PoolFull, match=r"trash of other tenants, .* takes 6 GiB"):
        await pool.create("a-2", 35)
    assert await pool.trash() == ["b-newest", "b-older", "c-small"]
    await pool.create("a-2", 34)
    assert await pool.trash() == ["b-newest", "c-small"] and pool.charged == 100


async def test_deleted_source_gives_way_together_with_its_deleted_clones(pool: Pool) -> None:
    await pool.create("a-data", 40, 40)
    await pool.clone("a-data", 0, "a-copy")
    await pool.stores("a-data", 40)
    await pool.delete("a-data", purge=True)
    await pool.delete("a-copy")
    assert pool.charged == 40
    await pool.create("b-data", 100)
    assert await pool.trash() == []


async def test_trash_is_not_purged_in_vain(pool: Pool) -> None:
    await pool.create("a-kept", 40, 40)
    await pool.snapshot("a-kept")
    await pool.stores("a-kept", 40)
    await pool.create("a-plain", 40, 40)
    await pool.delete("a-kept")
    await pool.delete("a-plain")
    with pytest.raises(AlreadyExists), pool.term.space.reserve_space("default", 60 * GiB):
        raise AlreadyExists("the request fails after its admission")
    assert await pool.trash() == ["a-kept", "a-plain"] and pool.charged == 80
    await pool.create("a-new", 60)
    assert await pool.trash() == ["a-kept"]


async def test_recovery_purges_other_volumes_but_not_itself(pool: Pool) -> None:
    for name, size in (("a-wanted", 70), ("a-other", 40)):
        await pool.create(name, size, 40)
        await pool.delete(name)
    await pool.term.namespace.recover("/a-wanted", 0, target_path="")
    assert await pool.trash() == [] and pool.charged == 70


async def test_trash_beyond_the_shares_gives_way_to_a_full_disk(pool: Pool) -> None:
    for name, size in (("b-small", 2), ("a-old", 20), ("a-new", 20)):
        await pool.create(name, size, size)
        await pool.delete(name)
    for state, left in (
        (DiskState.NORMAL, ["a-new", "a-old", "b-small"]),
        (DiskState.FULL, ["a-new", "b-small"]),
        (DiskState.FULL, ["b-small"]),
        (DiskState.FULL, ["b-small"]),
    ):
        pool.cluster.disks[0].state = replace(pool.cluster.disks[0].state, disk=state)
        await pool.cluster.beats()
        await pool.term.garbage_collector.relieve_full_disks()
        assert await pool.trash() == left


async def test_end_of_a_disk_is_denied_to_the_volumes_that_take_promised_space(pool: Pool) -> None:
    for name, size in (("a-large", 30), ("b-small", 30), ("c-thin", 30)):
        await pool.create(name, size)
        await pool.snapshot(name)
    await pool.stores("b-small", 30, held=1)
    await pool.stores("c-thin", 2, held=4)
    disk = pool.cluster.disks[0]
    for held, full, expected in (
        (20, 0.89, []),
        (5, 0.95, []),
        (20, 0.95, ["a-large"]),
        (20, 0.5, []),
    ):
        await pool.stores("a-large", 30, held=held)
        disk.used = int(disk.capacity * full)
        await pool.cluster.beats()
        await pool.term.meter.run_once()
        reserve = (await pool.cluster.disks[1].beat()).reserve
        assert reserve == (tuple(map(pool.id, expected)), (disk.id,) if expected else ())
        reasons = [each for each in pool.term.health.evaluate() if each.code == "snapshots_block_writes"]
        assert [each.volume_ids for each in reasons] == [reserve.volumes] * len(expected)


async def test_clone_that_overwrites_its_deleted_source_is_blocked_instead_of_its_neighbour(pool: Pool) -> None:
    for name, size in (("a-old", 60), ("b-data", 35)):
        await pool.create(name, size, size)
        await pool.snapshot(name)
        await pool.stores(name, size)
    await pool.stores("b-data", 35, held=1)
    (snapshot,) = pool.term.snapshots.select([pool.id("a-old")])
    await pool.delete("a-old")
    await pool.clone("a-old", snapshot.sn, "a-new")
    await pool.stores("a-new", 20, unshared=20, a_old=40)
    assert await pool.blocked_at(0.95) == ["a-new"]


async def test_protected_trash_does_not_hide_that_promised_space_is_taken(pool: Pool) -> None:
    await pool.create("a-trash", 10, 10)
    await pool.delete("a-trash")
    await pool.create("a-data", 30, 30)
    await pool.create("b-data", 60, 45)
    await pool.snapshot("a-data")
    await pool.stores("a-data", 30, held=10)
    assert await pool.blocked_at(0.95) == ["a-data"]


async def test_no_write_waits_for_space_that_the_trash_will_give_up(pool: Pool) -> None:
    await pool.create("b-trash", 30, 30)
    await pool.delete("b-trash")
    await pool.create("a-data", 30, 30)
    await pool.create("b-data", 40, 0)
    await pool.snapshot("a-data")
    await pool.stores("a-data", 30, held=35)
    assert await pool.blocked_at(0.95) == []
    assert await pool.blocked_at(0.99) == ["a-data"]


async def test_clone_in_the_trash_does_not_keep_its_source_blocked(pool: Pool) -> None:
    pool.term.context.config = pool.term.context.config.model_copy(update={"over_provisioning": 2})
    await pool.create("a-data", 30, 30)
    await pool.create("b-data", 90, 60)
    await pool.clone("a-data", 0, "a-copy")
    await pool.stores("a-data", 30, held=5)
    assert await pool.blocked_at(0.95) == ["a-data"]
    await pool.delete("a-copy")
    assert await pool.blocked_at(0.95) == []


async def test_writes_resume_soon_on_large_disks(pool: Pool) -> None:
    await pool.create("a-data", 90, 90)
    snapshot = await pool.snapshot("a-data")
    await pool.stores("a-data", 90, held=20)
    pool.tables.chunks_on[pool.cluster.disks[0].id] += 15 * TiB // CHUNK_SIZE
    assert await pool.blocked_at(0.95) == ["a-data"]
    await pool.delete_snapshot(snapshot)
    pool.cluster.usage[pool.id("a-data")] = VolumeUsage(90 * GiB, 90 * GiB)
    await pool.cluster.beats(30)
    assert await pool.blocked_at(0.95) == []


@pytest.mark.parametrize(("cause", "left"), [("no quorum", ["a-new", "a-old"]), ("slow removal", ["a-new"])])
async def test_full_disk_purges_no_more_while_that_cannot_help(pool: Pool, cause: str, left: list[str]) -> None:
    for name in ("a-old", "a-new"):
        await pool.create(name, 20, 20)
        await pool.delete(name)
    full, *others = pool.cluster.disks
    full.state = replace(full.state, disk=DiskState.FULL)
    for disk in others:
        disk.up = cause != "no quorum"
    for _ in range(3):
        await pool.cluster.beats(10)
        await pool.term.garbage_collector.relieve_full_disks()
    assert await pool.trash() == left


async def test_volumes_are_measured_early_when_a_disk_fills_quickly(pool: Pool) -> None:
    await pool.create("a-data", 10, 10)
    await pool.snapshot("a-data")
    await pool.term.meter.run_once()
    pool.cluster.usage[pool.id("a-data")] = VolumeUsage(17 * GiB, 10 * GiB, 0)
    for full, charged in ((0.01, 10), (0.03, 17)):
        pool.cluster.disks[0].used = int(pool.cluster.disks[0].capacity * full)
        await pool.cluster.beats()
        await pool.term.meter.run_once()
        assert pool.charged == charged


async def test_figures_are_kept_while_a_copyset_does_not_answer(pool: Pool) -> None:
    await pool.create("a-data", 10, 10)
    await pool.snapshot("a-data")
    await pool.stores("a-data", 10, held=7)
    pool.cluster.disks[0].up = pool.cluster.disks[1].up = False
    await pool.term.meter.measure(pool.id("a-data"))
    assert not await pool.term.meter.measure_all() and pool.charged == 17


async def test_forged_snapshot_number_is_adopted_unless_layers_pile_up(pool: Pool) -> None:
    await pool.create("a-data", 1, 1)
    volume = pool.id("a-data")
    for held, sn in ((5 * GiB, 0), (MiB, 7)):
        pool.cluster.usage[volume] = VolumeUsage(stored=held, unannounced_sn=7)
        await pool.term.meter.measure_all()
        await pool.term.snapshot_cleaner.run_once()
        assert {body["sn"] for kind, _, body in pool.cluster.frames if kind == MessageType.CUT} == {sn} - {0}


async def test_accounts_that_are_kept_up_to_date_equal_new_ones(pool: Pool) -> None:
    rng = random.Random(1)
    names = []
    for step in range(150):
        name = rng.choice(names or ["a-0"])
        action = rng.randrange(8) if names else 0
        snapshots = pool.term.snapshots.select()
        with suppress(CurveError):
            if action == 0:
                await pool.create(f"a-{step}", rng.randint(1, 30), 1)
                names.append(f"a-{step}")
            elif action == 1:
                await pool.snapshot(name, str(step))
            elif action == 2:
                await pool.clone(name, 0, f"b-{step}")
                names.append(f"b-{step}")
            elif action == 3:
                await pool.delete(name, purge=rng.random() < 0.3)
            elif action == 4 and snapshots:
                await pool.delete_snapshot(rng.choice(snapshots))
            elif action == 5:
                await pool.stores(name, 1, held=rng.random(), unshared=rng.random())
            elif action == 6:
                await pool.term.namespace.recover(f"/{name}", 0, target_path="")
        await pool.trash()
        await pool.term.meter.measure_all()
        changed = pool.tables.changed_volumes
        fresh = SpaceLedger(pool.tables)
        pool.tables.changed_volumes = changed
        for entry in pool.tables.entries.values():
            fresh.record(entry, pool.term.space.ledger.usage(entry.id) or VolumeUsage())
        assert fresh.totals("default") == pool.term.space.ledger.totals("default"), step
