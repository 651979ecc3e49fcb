"""Test replication across a rescue at either site, in which the survivor has missed writes."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.client import metadata_backup
from curve_storage.errors import Unavailable
from curve_storage.mds.state.records import EPOCH_JUMP
from curve_storage.model.standby_content import AtPoint
from curve_storage.proto import mds_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication import absence, blocks
from curve_storage.snapshotclone.replication.format import Changes
from curve_storage.snapshotclone.replication.volumes import LocalVolumes
from curve_storage.units import GiB, MiB
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.two_sites import NAME, Site, sites
from tests.simulation.scenarios.test_replication import (
    FIRST,
    SECOND,
    THIRD,
    heal,
    lose_snapshot,
    read_diverged,
    replicating,
    write_at_once,
)
from tests.simulation.scenarios.test_replication_absence import take_unsent_point

pytestmark = [pytest.mark.timeout(900), pytest.mark.slow]


def stop_survivor(site: Site) -> None:
    """Stop the disk that `rescue` continues from, so that it misses what follows."""
    site.sleep(1)
    site.world.kill(site.world.chunkservers[0].process, power=True)


def rescue(site: Site, metadata: dict[str, bytes] | None = None) -> None:
    """Erase the other two disks, start the survivor, restore `metadata` if given, and wait for the rescue."""
    survivor, *others = site.world.chunkservers
    for machine in others:
        site.world.kill(machine.process, power=True)
    site.sleep(4)
    for machine in others:
        machine.format()
    for machine in (survivor, *others):
        machine.process.start()
    site.sleep(3)
    if metadata:
        site.do(retry_until_ready(lambda: metadata_backup.load(site.admin.mds, metadata, force=True)))
        site.until(lambda: (term := site.world.term()) and "curve rescue" in term.restore.status)
    site.call(site.admin.mds.topology.Rescue, mds_pb2.RescueRequest(disks=[each.process.name for each in others]))
    site.until(lambda: all(each.epoch > EPOCH_JUMP and not each.rescue for each in site.admin.tables.copysets.values()))


def accept(site: Site) -> None:
    site.call(site.admin.mds.topology.AcceptRescue, mds_pb2.Empty())


def replace_volumes(site: Site, contents: dict[str, str]) -> None:
    """Replicate new volumes under the same keys, as after a restore of the PVCs from a backup."""
    for key, content in contents.items():
        site.do(site.admin.create(f"/new-{key}", content))
    site.apply(volumes=[pb.VolumeSpec(key=key, volume=mds_pb2.VolumeRef(path=f"/new-{key}")) for key in contents])


def get_local(site: Site) -> LocalVolumes:
    return site.service.manager._runners[NAME].local


def expect_next_point(standby: Site, contents: dict[str, str]) -> None:
    """Check the contents of the first point that the standby takes from now on."""
    last = standby.status().last_point.snapshot
    standby.until(lambda: standby.status().last_point.snapshot != last)
    assert standby.read_point() == contents


@contextmanager
def paused_uploads(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[blocks.Batch]]:
    """Let uploads read their changes only after this context, and yield the growing list of those that wait."""
    waiting: list[blocks.Batch] = []
    is_paused = True
    read = blocks.read

    async def read_after_pause(reader: SnapshotReader, batch: blocks.Batch) -> Changes:
        waiting.append(batch)
        while is_paused:
            await asyncio.sleep(0.5)
        return await read(reader, batch)

    monkeypatch.setattr(blocks, "read", read_after_pause)
    yield waiting
    is_paused = False


def test_rescued_primary_gets_its_lost_writes_back_after_a_failover() -> None:
    with replicating(chunkservers=3) as (a, b):
        stop_survivor(a)
        a.write(**SECOND)
        b.wait_for_point(**SECOND)
        rescue(a)
        assert a.read() == FIRST
        b.promote(force=True)
        a.demote(force=True)
        a.until(lambda: b.status().last_point.snapshot == a.status().last_point.snapshot and not a.status().message)
        b.demote()
        a.promote()
        assert a.read() == SECOND


def test_rescued_standby_receives_a_volume_again_that_it_had_finished() -> None:
    with replicating(chunkservers=3, interval=3600) as (a, b):
        log = next(uid for uid, each in get_local(a).record.active.items() if each.key == "log")

        async def withhold_log(name: str) -> None:
            if log in name:
                await asyncio.sleep(5)
                raise Unavailable("the object is withheld")

        stop_survivor(b)
        b.store.on_get = withhold_log
        write_at_once(a, SECOND)
        local = get_local(b)
        data = next(each for each in local.record.members if each.key == "data")
        b.until(lambda: isinstance(content := local.content(data), AtPoint) and content.point not in local.points)
        rescue(b)
        heal(b)
        expect_next_point(b, SECOND)


def test_idle_primary_does_not_confirm_a_point_that_the_standby_has_lost() -> None:
    with replicating(chunkservers=3) as (a, b):
        stop_survivor(b)
        a.write(**SECOND)
        b.wait_for_point(**SECOND)
        b.sleep(15)
        rescue(b)
        b.sleep(60)
        assert b.status().age_seconds < 10
        assert b.read_point() == SECOND


def test_planned_move_does_not_continue_from_a_final_point_that_a_rescue_has_damaged() -> None:
    with replicating(chunkservers=3, interval=3600) as (a, b):
        stop_survivor(b)
        a.write(**SECOND)
        a.demote()
        rescue(b)
        accept(b)
        b.promote()
        assert b.read() == SECOND


def test_upload_that_a_rescue_interrupts_does_not_reach_the_standby(monkeypatch: pytest.MonkeyPatch) -> None:
    with replicating(chunkservers=3, interval=3600) as (a, b):
        stop_survivor(a)
        with paused_uploads(monkeypatch) as waiting:
            write_at_once(a, SECOND)
            a.until(lambda: len(waiting) == 2)
            last = b.status().last_point.snapshot
            rescue(a)
        a.sleep(40)
        assert b.status().last_point.snapshot == last
        assert "curve rescue --accept" in a.status().message


def test_rescued_primary_sends_a_volume_that_ends_inside_a_segment() -> None:
    with sites(chunkservers=3) as (a, b):
        a.call(a.admin.mds.namespace.CreateVolume, mds_pb2.CreateVolumeRequest(path="/data", size=GiB + 100 * MiB))
        a.do(a.admin.write("/data", "aaaa"))
        b.apply(pb.ROLE_STANDBY, interval_seconds=2)
        a.apply(pb.ROLE_PRIMARY, "data", interval_seconds=2)
        b.wait_for_point(data="aaaa")
        stop_survivor(a)
        rescue(a)
        accept(a)
        a.write(data="b...")
        b.until(lambda: b.read_point() == {"data": "baaa"}, 60, 2)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_rescued_volume_that_is_replaced_does_not_overwrite_its_intact_copy(is_deleted: bool) -> None:
    with replicating(chunkservers=3) as (a, b):
        stop_survivor(a)
        a.write(**SECOND)
        b.wait_for_point(**SECOND)
        copies = {key: b.path(key) for key in SECOND}
        rescue(a)
        a.until(lambda: "curve rescue --accept" in a.status().message)
        replace_volumes(a, THIRD)
        for key in FIRST if is_deleted else ():
            a.do(a.admin.delete(f"/{key}", keep_snapshots=True))
        b.wait_for_point(**THIRD)
        assert {key: b.do(b.admin.read(path)) for key, path in copies.items()} == SECOND


def test_forced_demotion_preserves_rescued_volumes_whose_point_has_no_snapshots(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise Unavailable("the snapshot took too long")

    with replicating(chunkservers=3, interval=3600) as (a, b):
        with monkeypatch.context() as patch:
            write_at_once(a, SECOND)
            a.until(a.data_objects)
            patch.setattr(LocalVolumes, "take_point", fail)
            b.until(lambda: get_local(b).incomplete)
            a.stop()
            b.store.away = True
            stop_survivor(b)
            rescue(b)
        # After a restart, the standby does not know whether the other site has the point.
        b.stop()
        b.start()
        b.demote(force=True)
        assert sorted(b.do(b.admin.read(f"{each.path}@{each.name}")) for each in b.status().diverged) == sorted(
            [*FIRST.values(), *SECOND.values()]
        )


def lose_snapshots_of(site: Site, key: str) -> None:
    """Make all points of a standby incomplete, as the loss of one volume does, and restart its service."""
    path = site.path(key)
    site.stop()
    while names := [each for each in site.snapshots() if each.startswith(f"{path}@")]:
        lose_snapshot(site, names[0])
    site.start()


def test_rescued_primary_does_not_overwrite_what_is_left_of_an_incomplete_point() -> None:
    with replicating(chunkservers=3) as (a, b):
        stop_survivor(a)
        a.write(**SECOND)
        b.wait_for_point(**SECOND)
        path = b.path("data")
        rescue(a)
        lose_snapshots_of(b, "log")
        b.sleep(40)
        assert SECOND["data"] in [b.do(b.admin.read(each)) for each in b.snapshots() if each.startswith(f"{path}@")]


def test_volume_that_was_rolled_back_to_a_damaged_point_receives_that_point_again() -> None:
    with replicating(chunkservers=3, interval=3600) as (a, b):
        stop_survivor(b)
        write_at_once(a, SECOND)
        a.wait_for_point(**SECOND)
        b.store.away = True
        rescue(b)
        lose_snapshots_of(b, "log")
        b.demote(force=True)
        b.store.away = False
        b.until(lambda: get_local(b).points, 200, 2)
        b.sleep(1)
        assert b.read_point() == SECOND


def test_rescued_standby_gets_its_full_copy_while_a_volume_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(absence, "GRACE_SECONDS", 10)
    with sites(chunkservers=3) as (a, b):
        machine = a.add_pool("other")
        a.do(a.admin.create("/data", "aaaa"))
        a.do(a.admin.create("/cache", "aaaa", pool="other"))
        b.apply(pb.ROLE_STANDBY)
        a.apply(pb.ROLE_PRIMARY, "data", "cache", interval_seconds=5)
        b.wait_for_point(data="aaaa", cache="aaaa")
        a.world.kill(machine.process, power=False)
        stop_survivor(b)
        a.write(data="bbbb")
        b.wait_for_point(data="bbbb", cache="aaaa")
        rescue(b)
        b.until(lambda: b.read_point().get("data") == "bbbb", 300, 5)
        assert [b.do(b.admin.read(each.path)) for each in b.status().retained] == ["aaaa"]
        machine.process.start()
        b.wait_for_point(data="bbbb", cache="aaaa")


def test_first_point_after_the_acceptance_has_the_repairs() -> None:
    with replicating(chunkservers=3) as (a, b):
        stop_survivor(a)
        a.write(**SECOND)
        b.wait_for_point(**SECOND)
        rescue(a)
        a.until(lambda: "curve rescue --accept" in a.status().message)
        a.write(**THIRD)
        a.apply(interval_seconds=3600)
        a.stop()
        accept(a)
        a.start()
        expect_next_point(b, THIRD)


def test_point_from_before_a_rescue_is_not_sent_after_an_outage_of_the_store() -> None:
    with replicating(chunkservers=3) as (a, b):
        stop_survivor(a)
        a.write(**SECOND)
        b.wait_for_point(**SECOND)
        copies = {key: b.path(key) for key in SECOND}
        take_unsent_point(a, data="x...")
        a.stop()
        a.store.full, a.store.away = False, True
        rescue(a)
        a.start()
        # A rescued pool has no capacity until its new disks have joined.
        a.sleep(15)
        replace_volumes(a, THIRD)
        accept(a)
        a.store.away = False
        b.wait_for_point(**THIRD)
        assert {key: b.do(b.admin.read(path)) for key, path in copies.items()} == SECOND


@pytest.mark.parametrize("event", ["restart", "shortage of space", "restore of the metadata"])
def test_upload_from_before_a_rescue_stays_on_offer(event: str) -> None:
    with replicating(chunkservers=3, interval=3600) as (a, b):
        b.stop()
        backup = a.admin.back_up_metadata()
        stop_survivor(a)
        write_at_once(a, SECOND)
        a.until(a.data_objects)
        a.sleep(3)
        a.stop()
        rescue(a, backup if event == "restore of the metadata" else None)
        a.start()
        if event == "shortage of space":
            a.status()
            a.service.manager._runners[NAME].report_shortage("a disk is nearly full")
            a.until(lambda: not a.snapshots())
        a.sleep(8)
        b.start()
        b.promote(force=True)
        assert b.read() == SECOND


def test_upload_from_before_a_rescue_is_received_although_the_primary_has_lost_its_base() -> None:
    with replicating(chunkservers=3, interval=3600) as (a, b):
        backup = a.admin.back_up_metadata()
        stop_survivor(a)
        write_at_once(a, SECOND)
        a.wait_for_point(**SECOND)
        a.until(lambda: not a.data_objects())
        b.stop()
        write_at_once(a, THIRD)
        a.until(a.data_objects)
        a.sleep(3)
        a.stop()
        rescue(a, backup)
        a.start()
        a.sleep(8)
        b.store.on_get = lambda name: asyncio.sleep(5 if name.startswith("data-") else 0)
        b.start()
        b.until(lambda: b.status().peer_role)
        assert "--force" not in b.status().message
        heal(b)
        b.wait_for_point(**THIRD)
        # The primary has never heard of these writes, so the standby keeps them even after the acceptance.
        accept(a)
        b.sleep(40)
        b.wait_for(pb.PHASE_FAILING, "demote this one with --force")
        b.demote(force=True)
        b.wait_for_point(**a.read())
        assert read_diverged(b) == THIRD


def test_standby_finishes_an_interrupted_upload_whose_point_the_primary_has_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    take_point = LocalVolumes.take_point

    async def fail_at_standby(local: LocalVolumes, *arguments: Any, **options: Any) -> None:
        if local.record.settings.role == "standby":
            raise Unavailable("the snapshot took too long")
        await take_point(local, *arguments, **options)

    with replicating(chunkservers=3, interval=3600) as (a, b):
        backup = a.admin.back_up_metadata()
        stop_survivor(a)
        with monkeypatch.context() as patch:
            patch.setattr(LocalVolumes, "take_point", fail_at_standby)
            write_at_once(a, SECOND)
            b.until(lambda: get_local(b).incomplete)
            b.stop()
        # The primary's service keeps running, so it sees the volumes as soon as the restore ends.
        rescue(a, backup)
        a.sleep(15)
        assert a.data_objects()
        b.start()
        b.promote(force=True)
        assert b.read() == SECOND


def test_upload_that_spans_a_rescue_and_its_acceptance_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    with replicating(chunkservers=3, interval=3600) as (a, b):
        stop_survivor(a)
        with paused_uploads(monkeypatch) as waiting:
            write_at_once(a, SECOND)
            a.until(lambda: len(waiting) == 2)
            rescue(a)
            a.write(**THIRD)
            accept(a)
        expect_next_point(b, THIRD)


def test_outdated_point_is_not_sent_while_a_backup_reads_it() -> None:
    with replicating(chunkservers=3) as (a, b):
        stop_survivor(a)
        a.write(**SECOND)
        b.wait_for_point(**SECOND)
        copies = {key: b.path(key) for key in SECOND}
        rescue(a)
        a.until(lambda: "curve rescue --accept" in a.status().message)
        points = get_local(a).points
        snapshot, _ = points[max(points)].snapshots.values()
        tasks = a.service.context.table.tasks
        tasks["backup"] = SimpleNamespace(source=snapshot, ended=False)
        replace_volumes(a, THIRD)
        accept(a)
        a.sleep(20)
        del tasks["backup"]
        b.wait_for_point(**THIRD)
        assert {key: b.do(b.admin.read(path)) for key, path in copies.items()} == SECOND


def test_old_state_of_the_standby_does_not_let_a_rescued_primary_overwrite_it() -> None:
    with sites(chunkservers=3) as (a, b):
        b.apply(pb.ROLE_STANDBY)
        b.until(lambda: b.store.objects)
        without_points = dict(b.store.objects)
        a.do(a.admin.create("/data", "aaaa"))
        a.apply(pb.ROLE_PRIMARY, "data", interval_seconds=2)
        b.wait_for_point(data="aaaa")
        stop_survivor(a)
        a.write(data="bbbb")
        b.wait_for_point(data="bbbb")
        rescue(a)
        a.until(lambda: "curve rescue --accept" in a.status().message)
        a.store.objects.update(without_points)
        a.sleep(30)
        assert b.read_point() == {"data": "bbbb"}


def test_offer_whose_repair_spans_a_rescue_is_not_announced_again(monkeypatch: pytest.MonkeyPatch) -> None:
    with replicating(chunkservers=3, interval=3600) as (a, b):
        stop_survivor(a)
        write_at_once(a, SECOND)
        a.wait_for_point(**SECOND)
        a.until(lambda: not a.data_objects())
        b.stop()
        write_at_once(a, THIRD)
        a.until(a.data_objects)
        a.sleep(3)
        for name in a.data_objects():
            del a.store.objects[name]
        with paused_uploads(monkeypatch) as waiting:
            b.start()
            a.until(lambda: len(waiting) == 2)
            rescue(a)
        # The standby forgets that it has reported the damage.
        b.stop()
        b.start()
        b.sleep(40)
        assert b.read_point() == SECOND
