"""Test replication through events that overlap: role changes, lost volumes, rollbacks, restores and old states."""

import asyncio
import random
from typing import Any

import pytest

from curve_storage.crypto.encryption import Sealer
from curve_storage.errors import FailedPrecondition, Unavailable
from curve_storage.proto import mds_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.proto.mds_pb2 import VolumeRef
from curve_storage.snapshotclone.replication import blocks
from curve_storage.snapshotclone.replication.volumes import LocalVolumes
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from tests.simulation.cluster.lost_disks import declare_lost
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.two_sites import Site, sites
from tests.simulation.cluster.world import StorageMachine
from tests.simulation.runtime.loop import Killed
from tests.simulation.scenarios.test_encryption import replace_key
from tests.simulation.scenarios.test_replication import (
    FIRST,
    SECOND,
    apply_half,
    fill,
    heal,
    lose_points,
    lose_snapshot,
    read_diverged,
    replicating,
    scatter,
    small_objects,  # noqa: F401
    withhold_last_object,
    write_at_once,
)

pytestmark = [pytest.mark.timeout(900), pytest.mark.slow]
POOL = "local@node"


def replicate_to_local_disk(a: Site, b: Site) -> StorageMachine:
    """Replicate FIRST. The standby's copy of `log` is in a local pool, on the returned machine."""
    machine = StorageMachine(b.world, 2, "b", pool=POOL, server="node")
    machine.scrub_interval = 1e6
    b.world.chunkservers.append(machine)
    machine.process.start()
    b.do(retry_until_ready(lambda: b.admin.mds.topology.CreatePool(mds_pb2.CreatePoolRequest(name=POOL), timeout=10)))
    for key, content in FIRST.items():
        a.do(a.admin.create(f"/{key}", content))
    b.apply(pb.ROLE_STANDBY, interval_seconds=2)
    a.apply(pb.ROLE_PRIMARY, "data", interval_seconds=2)
    b.wait_for_point(data="aaaa")
    b.apply(standby=pb.StandbySpec(pool=POOL))
    a.apply(0, *FIRST)
    b.wait_for_point(**FIRST)
    b.apply(standby=pb.StandbySpec(pool="default"))
    return machine


def lose_local_disk(site: Site, machine: StorageMachine) -> None:
    disk = machine.host.member_id
    site.world.kill(machine.process, power=True)
    site.do(declare_lost(site.admin, [disk]))
    site.stop()
    site.start()
    site.sleep(5)


def trash(site: Site, path: str) -> None:
    request = mds_pb2.DeleteVolumeRequest(volume=VolumeRef(path=path), keep_snapshots=True)
    site.call(site.admin.mds.namespace.DeleteVolume, request)


def recover(site: Site, path: str) -> None:
    site.call(site.admin.mds.namespace.RecoverVolume, mds_pb2.RecoverVolumeRequest(volume=VolumeRef(path=path)))


def test_standby_that_lost_a_volume_gets_it_again() -> None:
    with sites() as (a, b):
        machine = replicate_to_local_disk(a, b)
        a.store.away = True
        a.sleep(3)
        lose_local_disk(b, machine)
        a.store.away = False
        a.write(**SECOND)
        b.until(lambda: b.read_point() == SECOND, 60, 2)


@pytest.mark.parametrize("rescued", ["primary", "standby"])
def test_sites_become_equal_after_a_rescue_has_made_their_common_point_differ(
    rescued: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with replicating() as (a, b):
        # The sites then differ in a block of which no copyset records a later change.
        with monkeypatch.context() as patch:
            patch.setattr(blocks, "write", lambda *_: asyncio.sleep(0))
            a.write(data="...x")
            first = b.status().last_point.snapshot
            b.until(lambda: b.status().last_point.snapshot != first)
            a.sleep(10)
        assert b.read_point() == FIRST
        site = a if rescued == "primary" else b
        term = site.world.term()
        leader = next(each for each in site.world.mds if each.daemon._term is term)
        site.do(term.rescue._volumes.fence(term.context.tables.copysets.keys()), leader.process)
        a.write(data="b...")
        if rescued == "primary":
            a.sleep(40)
            assert b.read_point() == FIRST, "the standby's copy was replaced with data that nobody has checked"
            assert "curve rescue --accept" in a.status().message
            a.call(a.admin.mds.topology.AcceptRescue, mds_pb2.Empty())
        b.until(lambda: b.read_point().get("data") == "baax", 60, 2)


def test_standby_keeps_its_intact_copy_of_a_volume_that_the_primary_has_lost() -> None:
    with sites() as (a, b):
        machine = replicate_to_local_disk(a, b)
        a.demote()
        b.promote()
        b.write(**SECOND)
        a.wait_for_point(**SECOND)
        lose_local_disk(b, machine)
        with pytest.raises(FailedPrecondition, match="the other site may still have the data"):
            b.call(b.admin.mds.topology.AcceptLoss, VolumeRef(path=b.path("log")))
        b.write(data="zzzz")
        a.until(lambda: a.read_point() == SECOND | {"data": "zzzz"}, 300, 5)


def test_planned_move_does_not_complete_without_a_volume() -> None:
    with sites() as (a, b):
        machine = replicate_to_local_disk(a, b)
        a.write(**SECOND)
        a.demote()
        lose_local_disk(b, machine)
        b.promote()
        assert b.read() == SECOND


@pytest.mark.parametrize("has_arrived", [False, True])
@pytest.mark.parametrize("is_new", [False, True])
def test_planned_move_needs_the_whole_final_point_even_if_its_source_loses_a_volume(
    has_arrived: bool, is_new: bool
) -> None:
    with sites() as (a, b):
        machine = replicate_to_local_disk(a, b)
        a.demote()
        b.promote()
        b.apply(interval_seconds=3600)
        if is_new:
            # This point stays complete when `log` is lost, and must not pass for the final one.
            specs = [pb.VolumeSpec(key=key, volume=VolumeRef(path=b.path(key))) for key in FIRST]
            b.apply(volumes=specs)
            b.apply(volumes=specs[:1])
            write_at_once(b, {"data": "oooo"})
            a.wait_for_point(data="oooo")
            b.apply(volumes=specs)
        b.sleep(5)
        b.write(**SECOND)
        a.store.away = not has_arrived
        b.apply(pb.ROLE_STANDBY)
        b.sleep(20)
        lose_local_disk(b, machine)
        a.store.away = False
        a.apply(pb.ROLE_PRIMARY)
        a.sleep(40)
        if has_arrived:
            assert a.status().role == pb.ROLE_PRIMARY and a.read() == SECOND
        else:
            assert "waiting for the final point" in a.status().message


def test_old_point_does_not_pass_for_a_final_point_of_which_nothing_is_left() -> None:
    with sites() as (a, b):
        machine = replicate_to_local_disk(a, b)
        a.demote()
        b.promote()
        b.apply(interval_seconds=3600)
        b.sleep(8)
        b.write(**SECOND)
        a.store.away = True
        trash(b, b.path("data"))
        b.apply(pb.ROLE_STANDBY)
        b.sleep(20)
        lose_local_disk(b, machine)
        a.store.away = False
        a.apply(pb.ROLE_PRIMARY)
        a.sleep(40)
        assert "waiting for the final point" in a.status().message


def test_failover_does_not_preserve_a_point_that_was_never_complete() -> None:
    def crash_at_snapshot(loop: Any, address: str, method: str, *arguments: Any) -> Any:
        if method.endswith("Snapshots/Create"):
            b.world.rpc.call = call
            b.store.away = True
            b.stop()
            b.world.scheduler.later(0.1, b.start)
            raise Killed
        return call(loop, address, method, *arguments)

    with replicating(interval=3600) as (a, b):
        call = b.world.rpc.call
        b.world.rpc.call = crash_at_snapshot
        write_at_once(a, SECOND)
        b.until(lambda: b.store.away)
        b.promote(force=True)
        assert b.read() == FIRST and not b.status().diverged


def test_primary_deletes_what_is_left_of_a_point_even_during_an_outage() -> None:
    with replicating() as (a, b):
        b.stop()
        a.store.away = True
        a.sleep(5)
        for name in a.snapshots():
            if name.startswith("/log@"):
                a.do(a.admin.delete(name))
        a.until(lambda: not a.snapshots(), 60, 2)


def test_points_of_a_group_whose_volumes_were_all_deleted_stay_only_at_the_standby() -> None:
    with replicating() as (a, b):
        for key in FIRST:
            a.do(a.admin.delete(f"/{key}", keep_snapshots=True))
        a.until(lambda: not a.snapshots(), 60, 2)
        assert b.read_point() == FIRST
        a.do(a.admin.create("/new", "nnnn"))
        a.apply(0, "new")
        b.wait_for_point(new="nnnn")
        b.until(lambda: len(b.status().retained) == len(FIRST))


def test_old_point_does_not_pass_for_the_final_point_of_an_empty_group() -> None:
    with sites() as (a, b):
        a.do(a.admin.create("/data", "aaaa"))
        b.apply(pb.ROLE_STANDBY, interval_seconds=2)
        a.apply(pb.ROLE_PRIMARY, "data", interval_seconds=2)
        b.wait_for_point(data="aaaa")
        trash(a, "/data")
        a.until(lambda: not a.status().volumes)
        recover(a, "/data")
        a.do(a.admin.write("/data", "bbbb"))
        b.apply(pb.ROLE_PRIMARY)
        a.apply(pb.ROLE_STANDBY)
        b.sleep(15)
        assert b.status().role == pb.ROLE_STANDBY and "waiting for the final point" in b.status().message


def test_plain_promotion_does_not_trust_a_state_that_it_can_no_longer_read() -> None:
    with replicating() as (a, b):
        a.demote()
        b.sleep(3)
        b.store.away = True
        a.promote(force=True)  # This is the only way to call a planned move off.
        a.write(**SECOND)
        b.sleep(15)
        b.apply(pb.ROLE_PRIMARY)
        b.sleep(5)
        assert b.status().role == pb.ROLE_STANDBY


@pytest.mark.usefixtures("small_objects")
def test_forced_promotion_does_not_wait_for_the_full_copy_after_a_rollback() -> None:
    with replicating(interval=3600) as (a, b):
        scatter(a, 20)
        write_at_once(a, SECOND)
        b.wait_for_point(**SECOND)
        b.stop()
        a.stop()
        a.do(a.admin.snapshot("/data@mine"))
        a.do(a.admin.rollback("/data@mine"))
        # Without this, the changes could be traced across the rollback, and there would be none.
        a.do(a.admin.flatten("/data"))
        a.start()
        a.until(lambda: len(a.data_objects()) > 20)
        a.sleep(2)
        a.stop()
        b.store.on_get = lambda name: asyncio.sleep(3 if name.startswith("data-") else 0)
        b.start()
        b.status()
        began = b.now
        b.promote(force=True)
        assert b.now - began < 30


def test_one_old_state_of_the_standby_causes_no_full_upload() -> None:
    with replicating() as (a, b):
        path = f"state-shop/{a.status().peer_cluster_id}"
        old = a.store.objects[path]
        scatter(a, 100)
        a.write(**SECOND)
        b.wait_for_point(**SECOND)
        a.sleep(8)
        before = a.store.uploaded_bytes
        get = a.store.get
        answers = [old]

        async def get_old_once(name: str, offset: int, length: int) -> bytes:
            return answers.pop() if name == path and answers else await get(name, offset, length)

        a.store.get = get_old_once
        a.sleep(8)
        assert not answers and a.store.uploaded_bytes - before < 20 * BLOCK_SIZE


def test_move_after_two_demotions_survives_a_crash_between_two_volumes() -> None:
    def crash_at_second_attach(loop: Any, address: str, method: str, *arguments: Any) -> Any:
        if method.endswith("/AttachVolume") and (attaches.append(method) or len(attaches) == 2):
            b.world.rpc.call = call
            b.stop()
            b.world.scheduler.later(0.1, b.start)
            raise Killed
        return call(loop, address, method, *arguments)

    with replicating(interval=3600) as (a, b):
        a.store.away = b.store.away = True
        b.promote(force=True)
        b.write(**SECOND)
        a.write(data="xxxx")
        for site, force in ((a, a.status().force_token), (b, "")):
            site.apply(pb.ROLE_STANDBY, force=force)
            site.until(lambda site=site: site.status().role == pb.ROLE_STANDBY)
        a.sleep(2)
        call = b.world.rpc.call
        attaches = list[str]()
        b.world.rpc.call = crash_at_second_attach
        a.store.away = b.store.away = False
        a.apply(pb.ROLE_PRIMARY)
        a.until(lambda: a.status().role == pb.ROLE_PRIMARY, 60, 1)
        assert a.read() == SECOND


def test_restore_of_an_earlier_replication_of_the_name_does_not_freeze_the_last_point() -> None:
    with replicating(interval=1) as (a, b):
        a.sleep(12)
        backup = b.world.etcd.backup()
        a.delete()
        b.delete()
        b.apply(pb.ROLE_STANDBY, interval_seconds=2)
        a.apply(pb.ROLE_PRIMARY, *FIRST, interval_seconds=3600)
        b.wait_for_point(**FIRST)
        b.do(b.admin.revert_etcd(backup))
        b.do(b.admin.restore_metadata({}))
        write_at_once(a, SECOND)
        a.wait_for_point(**SECOND)
        assert b.status().last_point.snapshot == a.status().last_point.snapshot


def test_failover_while_the_first_copy_of_a_new_volume_fills_the_standby() -> None:
    with replicating() as (a, b):
        b.do(b.admin.create("/neighbour", "...."))
        fill(b, "/neighbour", range(30))
        a.do(a.admin.create("/new", "...."))
        fill(a, "/new", range(15))
        a.stop()
        a.do(a.admin.write("/data", "bbbb"))
        a.start()
        a.apply(0, "data", "log", "new")
        a.wait_for(pb.PHASE_FAILING, "the other site reports", 200)
        point = b.read_point()
        began = b.now
        b.promote(force=True)
        assert b.now - began < 30 and b.read() == point


@pytest.mark.usefixtures("small_objects")
@pytest.mark.parametrize("seed", [1, 2])
def test_random_life_of_a_cloned_volume_with_small_sectors(seed: int) -> None:
    rng = random.Random(seed)
    places = [0, BLOCK_SIZE, CHUNK_SIZE - BLOCK_SIZE, CHUNK_SIZE, GiB, GiB + BLOCK_SIZE, 2 * GiB, 3 * GiB]

    async def load(site: Site, name: str) -> dict[int, bytes]:
        source = await (site.admin.reader(name) if "@" in name else site.admin.open(name, read_only=True))
        found = {at: bytes(await source.read(at, BLOCK_SIZE)) for at in places if at < source.size}
        await source.close()
        return {at: data for at, data in found.items() if any(data)}

    def change(site: Site) -> None:
        path = site.path("data")
        admin = site.admin
        for _ in range(4):
            mine = [each for each in site.snapshots() if "@mine" in each]
            kind = rng.choice(["write"] * 4 + ["trim", "trim", "snapshot", "rollback", "forget", "grow", "flatten"])
            if kind in ("write", "trim"):
                device = site.do(admin.open(path))
                at = rng.choice([each for each in places if each < device.size])
                if kind == "write":
                    site.do(device.write(at + 512 * rng.randrange(8), rng.randbytes(512)))
                else:
                    site.do(device.discard(at, min(rng.choice([512, BLOCK_SIZE, CHUNK_SIZE, GiB]), device.size - at)))
                site.do(device.close())
            elif kind == "snapshot":
                site.do(admin.snapshot(f"{path}@mine{rng.randrange(10**6)}"))
            elif kind == "rollback" and mine:
                site.do(admin.rollback(rng.choice(mine)))
            elif kind == "forget" and mine:
                site.do(admin.delete(rng.choice(mine)))
            elif kind == "grow":
                size = rng.choice([3, 4]) * GiB
                site.call(
                    admin.mds.namespace.ExtendVolume,
                    mds_pb2.ExtendVolumeRequest(volume=VolumeRef(path=path), size=size),
                )
            elif kind == "flatten":
                site.call(admin.mds.snapshots.Flatten, VolumeRef(path=path))

    def point(site: Site) -> dict[int, bytes]:
        return site.do(load(site, f"{site.path('data')}@{site.status().last_point.snapshot}"))

    with sites(encrypted=seed == 1, pool_files=120) as (a, b):
        a.do(a.admin.create("/source", "ssss"))
        request = mds_pb2.UpdateVolumeRequest(volume=VolumeRef(path="/source"), properties={"sectorSize": "512"})
        a.call(a.admin.mds.namespace.UpdateVolume, request)
        a.do(a.admin.clone("/source", "/data"))
        a.do(a.admin.snapshot("/data@mine"))
        b.apply(pb.ROLE_STANDBY, interval_seconds=2)
        a.apply(pb.ROLE_PRIMARY, "data", interval_seconds=2)
        b.wait_for_point(data="ssss")
        assert dict(b.status().volumes[0].properties) == {"sectorSize": "512"}
        for _ in range(10):
            change(a)
            if rng.random() < 0.5:
                expected = a.do(load(a, a.path("data")))
                a.demote()
                b.promote()
                assert b.do(load(b, b.path("data"))) == expected
            else:
                withhold_last_object(b)
                change(a)
                a.sleep(4)
                b.promote(force=True)
                b.store.on_get = lambda name: asyncio.sleep(0)
                assert b.do(load(b, b.path("data"))) == point(b)
                change(a)
                change(b)
                abandoned = a.do(load(a, a.path("data")))
                expected = b.do(load(b, b.path("data")))
                a.demote(force=True)
                kept = max(a.status().diverged, key=lambda each: each.sn)
                a.until(lambda a=a, expected=expected: point(a) == expected, 60, 1)
                assert a.do(load(a, f"{kept.path}@{kept.name}")) == abandoned
            a, b = b, a


@pytest.mark.usefixtures("small_objects")
def test_key_is_replaced_at_both_sites_during_a_transfer() -> None:
    with replicating(encrypted=True) as (a, b):
        apply_half(a, b)
        a.do(replace_key(a.admin))
        new, old = a.world.master_keys, b.world.master_keys
        b.world.rotate_key = lambda: setattr(b.world, "master_keys", type(new)(new.active, {**old.keys, **new.keys}))
        b.do(replace_key(b.admin))
        for site in (a, b):
            site.stop()
            site.service.sealer = Sealer(new)
            site.start()
        b.store.on_get = lambda name: asyncio.sleep(0)
        b.wait_for_point(**SECOND)


@pytest.mark.usefixtures("small_objects")
def test_bucket_from_before_a_move_is_restored() -> None:
    with replicating() as (a, b):
        apply_half(a, b)
        old = dict(a.store.objects)
        b.store.on_get = lambda name: asyncio.sleep(0)
        a.demote()
        b.promote()
        b.write(data="c...")
        a.wait_for_point(data="cbbb", log="bbb.")
        a.store.objects.clear()
        a.store.objects.update(old)
        b.write(data=".d..")
        b.apply(pb.ROLE_STANDBY)
        a.apply(pb.ROLE_PRIMARY)
        a.until(lambda: a.status().role == pb.ROLE_PRIMARY, 120, 1)
        assert a.read() == {"data": "cdbb", "log": "bbb."}


@pytest.mark.usefixtures("small_objects")
def test_plain_promotion_notices_a_move_that_was_called_off_during_the_transfer() -> None:
    async def delay_changes(name: str) -> None:
        if name.startswith("data-"):
            reads.append(name)
            await asyncio.sleep(4)

    reads: list[str] = []
    with replicating(interval=3600) as (a, b):
        b.store.on_get = delay_changes
        a.write(**SECOND)
        b.apply(pb.ROLE_PRIMARY)
        a.apply(pb.ROLE_STANDBY)
        b.until(lambda: reads)
        a.promote(force=True)
        a.write(data="cccc")
        a.sleep(2)
        assert b.status().role == pb.ROLE_STANDBY
        b.sleep(35)
        assert (a.status().role, b.status().role) == (pb.ROLE_PRIMARY, pb.ROLE_STANDBY)


def test_failover_serves_the_point_that_it_reports_after_the_standby_lost_a_new_volume() -> None:
    with sites() as (a, b):
        machine = replicate_to_local_disk(a, b)
        a.apply(interval_seconds=3600)
        a.sleep(4)
        a.do(a.admin.create("/new", "nnnn"))
        b.apply(standby=pb.StandbySpec(pool=POOL))
        a.apply(0, "data")
        write_at_once(a, {"data": "oooo"})
        b.wait_for_point(data="oooo")
        a.sleep(4)
        a.apply(0, "data", "new")
        write_at_once(a, {"data": "bbbb"})
        b.wait_for_point(data="bbbb", new="nnnn")
        a.stop()
        newest = b.status().last_point.snapshot
        lose_local_disk(b, machine)
        b.promote(force=True)
        assert b.read() == b.read_point() == {"data": "oooo"} and b.status().last_point.snapshot != newest
        assert read_diverged(b) == {"data": "bbbb"}


def return_to_first_point(a: Site, b: Site) -> None:
    """Imitate a primary whose disks and etcd return to an earlier time, after the standby has received newer data."""
    a.sleep(5)
    backup = a.world.etcd.backup()
    write_at_once(a, SECOND)
    b.wait_for_point(**SECOND)
    a.stop()
    a.sleep(2)
    while names := a.snapshots():
        lose_snapshot(a, names[0])
    for key, content in FIRST.items():
        a.do(a.admin.write(f"/{key}", content))
    a.do(a.admin.revert_etcd(backup))
    a.do(a.admin.restore_metadata({}))


def test_primary_that_went_back_in_time_overwrites_the_standby_only_after_a_forced_demotion() -> None:
    with replicating(interval=3600) as (a, b):
        return_to_first_point(a, b)
        a.start()
        b.wait_for(pb.PHASE_FAILING, "writes that the other site lacks")
        assert b.read_point() == SECOND
        b.demote(force=True)
        b.wait_for_point(**a.read())
        assert read_diverged(b) == SECOND


@pytest.mark.parametrize("force", [False, True])
def test_retried_demotion_of_a_primary_that_went_back_in_time_keeps_the_newer_point(
    force: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_once(*arguments: Any, **options: Any) -> None:
        if options["check_marks"] and errors:
            raise errors.pop()
        await take_point(*arguments, **options)

    take_point = LocalVolumes.take_point
    errors = [Unavailable("the snapshot took too long")]
    with replicating(interval=3600) as (a, b):
        return_to_first_point(a, b)
        monkeypatch.setattr(LocalVolumes, "take_point", fail_once)
        a.store.away = True
        a.start()
        a.apply(pb.ROLE_STANDBY, force=a.status().force_token * force)
        a.sleep(20)
        a.store.away = False
        a.sleep(40)
        b.promote(force=True)
        assert not errors and b.read() == SECOND
        a.demote(force=True)
        a.until(lambda: a.status().last_point.snapshot and a.read_point() == SECOND, 150, 2)


def test_new_primary_that_gave_up_its_points_needs_no_forced_demotion() -> None:
    with replicating(interval=3600) as (a, b):
        a.demote()
        a.stop()
        b.promote()
        lose_points(b)
        b.start()
        a.start()
        b.write(**SECOND)
        b.apply(pb.ROLE_STANDBY)
        a.until(lambda: a.read_point() == SECOND, 30, 2)


def lose_newest_point(site: Site) -> None:
    newest = site.status().last_point.snapshot
    site.stop()
    site.sleep(2)
    while names := [each for each in site.snapshots() if each.endswith(newest)]:
        lose_snapshot(site, names[0])


def test_older_disks_with_a_surviving_record_overwrite_nothing() -> None:
    with replicating(interval=3600) as (a, b):
        a.sleep(5)
        write_at_once(a, SECOND)
        b.wait_for_point(**SECOND)
        a.sleep(5)
        a.stop()
        a.sleep(2)
        while names := a.snapshots():
            lose_snapshot(a, names[0])
        for key, content in FIRST.items():
            a.do(a.admin.write(f"/{key}", content))
        a.do(a.admin.restore_metadata({}))
        a.start()
        a.sleep(40)
        assert b.read_point() == SECOND


def test_site_promoted_from_an_older_point_does_not_overwrite_the_one_that_it_has_lost() -> None:
    with replicating(interval=3600) as (a, b):
        a.demote()
        a.stop()
        b.promote()
        b.write(**SECOND)
        b.apply(pb.ROLE_STANDBY)
        b.sleep(3)
        b.stop()
        b.start()
        b.sleep(8)
        a.start()
        a.wait_for_point(**SECOND)
        b.demote()
        lose_newest_point(a)
        a.store.away = True
        a.start()
        a.promote(force=True)
        assert a.read() == FIRST
        b.stop()
        a.store.away = False
        a.sleep(30)
        b.start()
        a.sleep(40)
        assert b.read_point() == SECOND


def test_standby_that_lost_its_newest_point_catches_up() -> None:
    with replicating(interval=3600) as (a, b):
        a.sleep(5)
        write_at_once(a, SECOND)
        b.wait_for_point(**SECOND)
        a.sleep(5)
        lose_newest_point(b)
        b.start()
        b.sleep(200)
        assert b.read_point() == SECOND


def test_standby_that_lost_one_volume_keeps_the_only_copy_of_the_other() -> None:
    with sites() as (a, b):
        machine = replicate_to_local_disk(a, b)
        a.apply(interval_seconds=3600)
        return_to_first_point(a, b)
        path = b.path("data")
        lose_local_disk(b, machine)
        a.start()
        b.sleep(40)
        kept = [b.do(b.admin.read(each)) for each in b.snapshots() if each.startswith(path + "@")]
        assert SECOND["data"] in kept
        b.demote(force=True)
        a.apply(interval_seconds=2)
        b.until(lambda: len(b.status().volumes) == 2 and b.read_point() == a.read(), 60, 2)
        assert [b.do(b.admin.read(f"{each.path}@{each.name}")) for each in b.status().diverged] == [SECOND["data"]]


@pytest.mark.usefixtures("small_objects")
@pytest.mark.parametrize("ending", ["delete", "demote"])
def test_standby_that_lost_one_volume_keeps_the_last_point_of_a_half_applied_one(ending: str) -> None:
    with sites() as (a, b):
        machine = replicate_to_local_disk(a, b)
        apply_half(a, b)
        a.stop()
        path = b.path("data")
        lose_local_disk(b, machine)
        if ending == "delete":
            b.delete()
            assert b.do(b.admin.read(path)) == FIRST["data"]
            return
        a.start()
        a.delete()
        heal(b)
        a.apply(pb.ROLE_PRIMARY, *FIRST, interval_seconds=2)
        b.wait_for(pb.PHASE_FAILING, "writes that the other site lacks")
        b.demote(force=True)
        # The lost volume was half written too, so it keeps a snapshot, of which nothing can be read here.
        diverged = {each.key: f"{each.path}@{each.name}" for each in b.status().diverged}
        assert diverged.keys() == FIRST.keys() and b.do(b.admin.read(diverged["data"])) == FIRST["data"]
        b.wait_for_point(**SECOND)


def test_standby_that_lost_the_first_point_after_a_move_catches_up() -> None:
    with replicating(interval=3600) as (a, b):
        a.demote()
        b.promote()
        b.sleep(20)
        lose_newest_point(a)
        a.start()
        write_at_once(b, SECOND)
        a.sleep(170)
        assert a.status().phase != pb.PHASE_FAILING
        assert a.read_point() == SECOND


@pytest.mark.usefixtures("small_objects")
def test_half_applied_volume_that_loses_a_disk_keeps_the_rest_of_its_last_point() -> None:
    with sites() as (a, b):
        machines = [StorageMachine(b.world, number, "x", pool="split") for number in (2, 3)]
        b.world.chunkservers += machines
        for machine in machines:
            machine.process.start()
        b.until(lambda: len(b.admin.tables.chunkservers) == 3)
        pool = mds_pb2.CreatePoolRequest(name="split", copysets=2, replicas=1)
        b.do(retry_until_ready(lambda: b.admin.mds.topology.CreatePool(pool, timeout=10)))
        a.do(a.admin.create("/data", "aaaa"))
        b.apply(pb.ROLE_STANDBY, standby=pb.StandbySpec(pool="split"))
        a.apply(pb.ROLE_PRIMARY, "data", interval_seconds=2)
        b.wait_for_point(data="aaaa")
        apply_half(a, b, {"data": "bbbb"})
        a.stop()
        b.store.away = True
        (copy,) = b.status().volumes
        segment = b.admin.tables.segments_of(copy.volume_id)[0]
        (disk,) = b.admin.tables.copysets[segment.pool, segment.copyset_ids()[1]].members
        lose_local_disk(b, next(each for each in machines if each.host.member_id == disk))
        b.until(lambda: b.status().retained)
        kept = b.snapshots()
        assert kept, "the volume is a mix of two points, and its snapshots are gone"
        b.until(lambda: kept == [f"{each.path}@{each.name}" for each in b.status().diverged])

        b.store.away = False
        b.delete()
        b.call(b.admin.mds.topology.AcceptLoss, VolumeRef(path=copy.path))
        assert b.do(b.admin.read(copy.path)).startswith("bb.")
        b.do(b.admin.rollback(kept[0]))
        assert b.do(b.admin.read(copy.path)).startswith("aa.")


@pytest.mark.usefixtures("small_objects")
def test_point_of_which_a_snapshot_has_become_diverged_can_be_received_again() -> None:
    with sites() as (a, b):
        standby_machine = replicate_to_local_disk(a, b)
        a.apply(interval_seconds=3600)
        primary_machine = a.add_pool("other")
        a.do(a.admin.create("/cache", "aaaa", pool="other"))
        a.apply(0, *FIRST, "cache")
        apply_half(a, b)
        # The primary gives up the half-applied point, whose full copy it cannot read, and sends the one before.
        a.world.kill(primary_machine.process, power=False)
        lose_local_disk(b, standby_machine)
        heal(b)
        b.until(lambda: b.status().diverged)
        b.until(lambda: b.read_point() == SECOND, 400, 2)
