"""Test that a volume which cannot take part in the points of its group holds up no other."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from curve_storage.proto import backups_pb2, mds_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication import absence
from curve_storage.units import GiB
from tests.simulation.cluster.two_sites import Site, sites
from tests.simulation.cluster.world import StorageMachine
from tests.simulation.scenarios.test_replication import replicating

pytestmark = pytest.mark.timeout(900)


@contextmanager
def with_second_pool(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Site, Site, StorageMachine]]:
    """Yield two sites that replicate `data` and `cache`, and the primary's chunkserver that stores only `cache`."""
    monkeypatch.setattr(absence, "GRACE_SECONDS", 10)
    with sites() as (a, b):
        machine = a.add_pool("other")
        a.do(a.admin.create("/data", "aaaa"))
        a.do(a.admin.create("/cache", "aaaa", pool="other"))
        b.apply(pb.ROLE_STANDBY)
        a.apply(pb.ROLE_PRIMARY, "data", "cache", interval_seconds=5)
        b.wait_for_point(data="aaaa", cache="aaaa")
        yield a, b, machine


def take_unsent_point(site: Site, **contents: str) -> None:
    """Fill the store, and wait for a point with these contents."""
    site.apply(interval_seconds=3600)
    site.sleep(5)
    site.write(**contents)
    taken = set(site.snapshots())
    site.store.full = True
    site.apply(interval_seconds=5)
    site.until(lambda: set(site.snapshots()) - taken)


def test_points_go_on_without_an_unavailable_volume_which_rejoins_with_its_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with with_second_pool(monkeypatch) as (a, b, machine):
        copy = b.path("cache")
        a.stop()
        a.do(a.admin.write("/cache", "b..."))
        a.world.kill(machine.process, power=False)
        a.start()
        for content in ("bbbb", "cccc", "dddd"):
            a.write(data=content)
            b.wait_for_point(data=content, cache="aaaa")
        for site in (a, b):
            site.wait_for(pb.PHASE_REPLICATING, "cache: it is left out of the points, because some of its data")
        consistent = b.status().message.split()[-1]
        assert b.do(b.admin.read(f"{b.path('data')}@{consistent}")) == "aaaa"

        machine.process.start()
        b.wait_for_point(data="dddd", cache="baaa")
        assert b.path("cache") == copy and not b.status().retained
        for site in (a, b):
            site.until(lambda site=site: not site.status().message and consistent not in "".join(site.snapshots()))


def test_point_that_cannot_be_read_any_more_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    with with_second_pool(monkeypatch) as (a, b, machine):
        take_unsent_point(a, data="bbbb", cache="bbbb")
        a.world.kill(machine.process, power=False)
        a.store.full = False
        b.until(lambda: b.read_point() == {"data": "bbbb", "cache": "aaaa"}, 400, 2)


def test_demotion_leaves_the_volumes_usable_until_the_unavailable_one_is_back(monkeypatch: pytest.MonkeyPatch) -> None:
    with with_second_pool(monkeypatch) as (a, b, machine):
        a.write(cache="b...")
        a.world.kill(machine.process, power=False)
        a.apply(pb.ROLE_STANDBY)
        a.wait_for(pb.PHASE_DEMOTING, "waiting for cache", 150)
        a.sleep(5)
        a.write(data="bbbb")
        machine.process.start()
        b.promote()
        assert b.read() == {"data": "bbbb", "cache": "baaa"}


def test_failback_after_a_failover_from_a_point_without_one_volume(monkeypatch: pytest.MonkeyPatch) -> None:
    with with_second_pool(monkeypatch) as (a, b, machine):
        a.stop()
        a.do(a.admin.write("/cache", "x..."))
        a.world.kill(machine.process, power=False)
        a.start()
        a.write(data="bbbb")
        b.wait_for_point(data="bbbb", cache="aaaa")
        b.promote(force=True)
        b.write(cache=".c..")
        machine.process.start()
        a.demote(force=True)
        a.wait_for_point(data="bbbb", cache="acaa")


def test_volume_that_is_being_restored_holds_up_neither_points_nor_a_demotion() -> None:
    with replicating() as (a, b):
        volume = mds_pb2.CreateVolumeRequest(path="/restored", size=2 * GiB)
        a.call(a.admin.mds.restores.Begin, backups_pb2.BeginRestoreRequest(volume=volume, task="t", segments=b"\1"))
        a.apply(0, "data", "log", "restored")
        a.write(data="bbbb")
        b.wait_for_point(data="bbbb", log="a.a.")
        assert "restored: it joins the points when its restore" in a.status().message
        # Only what has been overwritten can be sent, because this scenario has no backup.
        device = a.do(a.admin.open("/restored"))
        a.do(device.discard(0, GiB))
        a.do(device.close())
        a.write(restored="r..r")
        a.demote()
        b.promote()
        assert b.read()["restored"] == "r..r"


@pytest.mark.slow
@pytest.mark.parametrize("deletion", ["none", "trash", "force"])
def test_point_is_replaced_if_its_unavailable_volume_is_removed(deletion: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with with_second_pool(monkeypatch) as (a, b, machine):
        take_unsent_point(a, data="bbbb", cache="bbbb")
        a.world.kill(machine.process, power=False)
        a.apply(0, "data", interval_seconds=3600)
        if deletion != "none":
            volume = mds_pb2.VolumeRef(path="/cache")
            request = mds_pb2.DeleteVolumeRequest(volume=volume, force=deletion == "force", keep_snapshots=True)
            a.call(a.admin.mds.namespace.DeleteVolume, request)
        a.store.full = False
        b.until(lambda: b.read_point() == {"data": "bbbb"}, 300, 2)
        b.until(lambda: [b.do(b.admin.read(each.path)) for each in b.status().retained] == ["aaaa"])
