"""Test replication between two clusters, with the real service, MDS, chunkservers and client."""

import asyncio
import itertools
import random
from collections.abc import Callable, Iterator
from contextlib import aclosing, contextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.crypto.encryption import Sealer
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import FailedPrecondition, Fenced, InvalidArgument, NoSpace, Unavailable
from curve_storage.mds.snapshots import registry, usage
from curve_storage.mds.view.space_reserve import SpaceReserve
from curve_storage.model.holder import ReplicationHolder
from curve_storage.model.standby_content import PointId, Reverting
from curve_storage.model.volume_properties import VolumeProperties
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.proto.mds_pb2 import VolumeRef
from curve_storage.rpc import holder_messages
from curve_storage.snapshotclone.replication import blocks, format, receiver, reverting, runner
from curve_storage.snapshotclone.replication.metrics import ReplicationMetrics
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB, KiB, MiB
from tests.simulation.cluster.two_sites import ServiceMachine, Site, sites
from tests.simulation.runtime.loop import RUNNING, Killed

pytestmark = pytest.mark.timeout(900)
slow = pytest.mark.slow
FIRST = {"data": "aaaa", "log": "a.a."}
SECOND = {"data": "bbbb", "log": "bbb."}
THIRD = {"data": "cccc", "log": "cccc"}


@pytest.fixture
def small_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each extent its own object, so that a small point can be half applied."""
    monkeypatch.setattr(blocks, "MAX_EXTENTS", 1)
    monkeypatch.setattr(receiver, "OBJECTS_PER_MARK", 2)
    monkeypatch.setattr(reverting, "_REVERTED_CHUNKS", 2)


@contextmanager
def replicating(interval: int = 2, **options: Any) -> Iterator[list[Site]]:
    """Yield the primary and the standby once they have the point FIRST."""
    with sites(**options) as started:
        a, b = started[:2]
        for key, content in FIRST.items():
            a.do(a.admin.create(f"/{key}", content))
        b.apply(pb.ROLE_STANDBY, interval_seconds=interval)
        a.apply(pb.ROLE_PRIMARY, *FIRST, interval_seconds=interval, description="group")
        b.wait_for_point(**FIRST)
        yield started


def write_at_once(site: Site, contents: dict[str, str]) -> None:
    """Change the volumes between two points."""
    paths = {key: site.path(key) for key in contents}
    site.stop()
    for key, content in contents.items():
        site.do(site.admin.write(paths[key], content))
    site.start()


def withhold_last_object(site: Site) -> list[str]:
    """Make the store fail for the changes from 1 GiB on, and return the growing list of those requests."""
    refused: list[str] = []

    async def refuse(name: str) -> None:
        if name.endswith(f"{GiB:016x}"):
            refused.append(name)
            raise Unavailable("the object is withheld")

    site.store.on_get = refuse
    return refused


def apply_half(a: Site, b: Site, contents: dict[str, str] = SECOND) -> None:
    refused = withhold_last_object(b)
    write_at_once(a, contents)
    b.until(lambda: len(refused) > 1)


def heal(site: Site) -> None:
    site.store.on_get = lambda name: asyncio.sleep(0)


def attach(site: Site, key: str, **options: Any) -> None:
    request = mds_pb2.AttachVolumeRequest(
        volume=VolumeRef(path=site.path(key)), holder=holder_messages.for_node("n1"), **options
    )
    site.call(site.admin.mds.namespace.AttachVolume, request)


def lose_snapshot(site: Site, name: str) -> None:
    """Delete a snapshot even if it belongs to a standby's point."""
    path, _, name = name.partition("@")
    reference = snapshots_pb2.SnapshotRef(volume=VolumeRef(path=path), name=name)
    site.call(site.admin.mds.snapshots.Delete, snapshots_pb2.DeleteRequest(snapshot=reference, by_replication=True))


def read_diverged(site: Site) -> dict[str, str]:
    return {each.key: site.do(site.admin.read(f"{each.path}@{each.name}")) for each in site.status().diverged}


def scatter(site: Site, count: int) -> dict[int, bytes]:
    """Write incompressible blocks far apart, and return them by offset."""
    written = {at: random.randbytes(BLOCK_SIZE) for at in random.sample(range(MiB, CHUNK_SIZE, 16 * KiB), count)}
    device = site.do(site.admin.open(site.path("data")))
    for offset, data in written.items():
        site.do(device.write(offset, data))
    site.do(device.close())
    return written


def dump(site: Site, key: str = "data") -> dict[int, bytes]:
    """Return all data of a volume in the last point."""

    async def read(name: str) -> dict[int, bytes]:
        async with aclosing(await site.admin.reader(name)) as reader:
            return {offset: await reader.read(offset, length) async for offset, length in reader.extents()}

    return site.do(read(f"{site.path(key)}@{site.status().last_point.snapshot}"))


def list_volumes(site: Site) -> list[mds_pb2.Volume]:
    reply = site.call(site.admin.mds.namespace.ListDirectory, mds_pb2.ListDirectoryRequest(recursive=True))
    return [each for each in reply.entries if not each.directory]


# ---- Moving


def test_planned_move_loses_nothing_and_deletion_leaves_only_the_volumes() -> None:
    with replicating(interval=3600) as (a, b):
        assert (b.status().description, b.status().volumes[1].description) == ("group", "about log")
        attach(a, "log")
        b.apply(pb.ROLE_PRIMARY)
        a.apply(pb.ROLE_STANDBY)
        a.sleep(2)
        a.write(**SECOND)
        a.sleep(1)  # The status may still show the writer of /data.
        assert "no node uses /log" in a.status().message and b.status().phase == pb.PHASE_PROMOTING
        a.call(a.admin.mds.namespace.ReleaseVolume, mds_pb2.ReleaseVolumeRequest(volume=VolumeRef(path="/log")))
        b.promote()
        assert b.read() == SECOND

        namespace = a.admin.mds.namespace
        data = VolumeRef(path="/data")
        for misuse in (
            lambda: attach(a, "data", force=True),
            lambda: attach(a, "data", sharing=mds_pb2.SHARING_AUTOMATIC),
            lambda: a.call(namespace.ReleaseVolume, mds_pb2.ReleaseVolumeRequest(volume=data)),
            lambda: a.write(data="x..."),
            lambda: a.do(a.admin.snapshot("/data@half")),
            lambda: a.do(a.admin.clone("/data", "/half")),
            lambda: a.do(a.admin.delete("/data")),
        ):
            with pytest.raises(FailedPrecondition, match=r"standby copy.*curve replication promote shop"):
                misuse()
        earlier = holder_messages.encode(ReplicationHolder("shop", Reverting("old")))
        delayed = snapshots_pb2.CreateRequest(volumes=[data], name="late", holder=earlier)
        with pytest.raises(FailedPrecondition, match="no longer attached"):
            a.call(a.admin.mds.snapshots.Create, delayed)
        with pytest.raises(FailedPrecondition, match="no longer attached"):
            attach(a, "data", from_holder=delayed.holder)
        assert not a.call(a.admin.mds.admin.ListNodes, mds_pb2.ListNodesRequest()).nodes

        b.write(**THIRD)
        b.demote()
        a.promote()
        assert a.read() == THIRD
        samples = {each.metric.name: each.labels for each in ReplicationMetrics(lambda: [a.status()]).samples()}
        assert samples["curve_replication_info"] == ("shop", "Primary", "Replicating")
        for site in (a, b):
            site.delete()
            assert not site.snapshots()
            assert [(each.HasField("holder"), dict(each.labels)) for each in list_volumes(site)] == [(False, {})] * 2
        assert not a.store.objects


def test_failback_sends_only_changes_and_keeps_the_abandoned_writes() -> None:
    with replicating(encrypted=True) as (a, b):
        secret = scatter(a, 60)
        a.write(log="...z")
        b.wait_for_point(data="aaaa", log="a.az")
        a.store.away = True
        a.write(data="xx..", log=".x..")
        b.promote(force=True)
        changed = scatter(b, 50)
        b.write(data=".b..")
        a.store.away = False
        a.wait_for(pb.PHASE_SUPERSEDED)
        device = a.do(a.admin.open("/data"))
        a.do(device.write(GiB, b"y" * BLOCK_SIZE))

        before = b.store.uploaded_bytes
        stored = list[bytes]()
        b.store.on_delete = lambda name: stored.append(b.store.objects[name])
        a.demote(force=True)
        with pytest.raises(Fenced):
            a.do(device.write(GiB, b"!" * BLOCK_SIZE))
        a.wait_for_point(data="abaa", log="a.az")
        assert b.store.uploaded_bytes - before <= 1.05 * 51 * BLOCK_SIZE
        b.demote()
        assert dump(a) == dump(b) and (secret | changed).items() <= dump(a).items()
        assert read_diverged(a) == {"data": "xxay", "log": "axaz"}
        assert all(each.encrypted for each in list_volumes(b))
        assert stored and not any(data[:32] in b"".join(stored) for data in changed.values())
        a.delete()
        assert ["@diverged-" in name for name in a.snapshots()] == [True, True]


def test_failback_undoes_abandoned_discards_and_first_writes() -> None:
    with replicating() as (a, b):
        a.store.away = True
        a.write(log=".x..")
        device = a.do(a.admin.open("/data"))
        a.do(device.discard(GiB, BLOCK_SIZE))
        a.do(device.close())
        b.promote(force=True)
        b.write(data="b...")
        a.store.away = False
        a.demote(force=True)
        a.wait_for_point(data="baaa", log="a.a.")
        b.demote()
        assert dump(a, "log") == dump(b, "log")


@slow
def test_force_that_stays_in_a_request_works_only_once() -> None:
    with replicating() as (a, b):
        take_over = b.status().force_token
        give_up = a.status().force_token
        b.apply(pb.ROLE_PRIMARY, force=take_over)
        a.wait_for(pb.PHASE_SUPERSEDED)
        a.apply(pb.ROLE_STANDBY, force=give_up)
        b.demote()
        a.promote()
        b.apply(pb.ROLE_PRIMARY, force=take_over)
        b.sleep(10)
        assert b.status().role == pb.ROLE_STANDBY

        b.promote(force=True)
        a.write(**SECOND)
        a.apply(pb.ROLE_STANDBY, force=give_up)
        a.wait_for(pb.PHASE_FAILING, "writes that the other site lacks")
        # Even without its final point, the site must not fall back to an older one.
        for name in a.snapshots():
            lose_snapshot(a, name)
        a.sleep(45)
        a.promote(force=True)
        assert a.read() == SECOND
        b.wait_for(pb.PHASE_SUPERSEDED)
        b.demote(force=True)
        b.wait_for_point(**SECOND)


@pytest.mark.usefixtures("small_objects")
@pytest.mark.parametrize(
    "ending", ["promote", *(pytest.param(each, marks=slow) for each in ("finish", "hang", "cut", "delete"))]
)
def test_half_applied_point_is_never_exposed(ending: str) -> None:
    with replicating() as (a, b):
        apply_half(a, b)
        a.stop()
        paths = {key: b.path(key) for key in FIRST}
        began = b.now
        if ending == "finish":
            heal(b)
        elif ending == "hang":
            b.store.on_get = lambda name: asyncio.sleep(1000 if name.startswith("data-") else 9)
        elif ending == "cut":
            b.world.network.set_cut({("service", "store")})
        b.delete() if ending == "delete" else b.promote(force=True)
        assert b.now - began < 30
        assert {key: b.do(b.admin.read(path)) for key, path in paths.items()} == (
            SECOND if ending == "finish" else FIRST
        )


@slow
@pytest.mark.usefixtures("small_objects")
def test_incomplete_first_copy_cannot_be_promoted_and_is_deleted() -> None:
    with sites() as (a, b):
        a.do(a.admin.create("/data", "aaaa"))
        refused = withhold_last_object(b)
        a.apply(pb.ROLE_PRIMARY, "data")
        b.apply(pb.ROLE_STANDBY)
        b.until(lambda: refused)
        b.delete()
        assert not list_volumes(b)
        b.apply(pb.ROLE_PRIMARY, force=b.apply(pb.ROLE_STANDBY).force_token)
        b.wait_for(pb.PHASE_PROMOTING, "no complete point")
        assert not b.status().volumes
        heal(b)
        b.wait_for_point(data="aaaa")
        b.sleep(5)
        assert b.status().role == pb.ROLE_STANDBY


# ---- The group


@slow
def test_volumes_join_grow_are_trimmed_rolled_back_recreated_and_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "BATCH_BYTES", 64 * KiB)
    with replicating() as (a, b):
        namespace = a.admin.mds.namespace
        labels = {"csi.claim": "other/tenant"}
        b.apply(standby=pb.StandbySpec(directory="/copies", owner="me", labels={"site": "b"}))
        request = mds_pb2.CreateVolumeRequest(
            path="/new", size=2 * GiB, labels=labels, properties={"sectorSize": "512"}
        )
        a.call(namespace.CreateVolume, request)
        a.apply(0, "data", "log", "new")
        a.call(namespace.ExtendVolume, mds_pb2.ExtendVolumeRequest(volume=VolumeRef(path="/data"), size=3 * GiB))
        a.do(a.admin.snapshot("/data@mine"))
        device = a.do(a.admin.open("/data"))
        large = random.randbytes(64 * KiB)
        a.do(device.write(2 * GiB, large))
        a.do(device.discard(BLOCK_SIZE, 2 * CHUNK_SIZE))
        a.do(device.close())
        b.wait_for_point(data="a..a", log="a.a.", new="....")
        assert dump(b) == {0: b"a" * BLOCK_SIZE, GiB: b"a" * BLOCK_SIZE, 2 * GiB: large}
        [new] = [each for each in list_volumes(b) if each.path.startswith("/copies/")]
        assert (new.owner, new.labels["site"], new.properties["sectorSize"]) == ("me", "b", "512")
        assert "csi.claim" not in new.labels

        a.do(a.admin.rollback("/data@mine"))
        for path in ("/log", "/new"):
            a.do(a.admin.delete(path, keep_snapshots=True))
        a.do(a.admin.create("/log", "...n"))
        a.apply(0, "data", "log")
        b.wait_for_point(data="aaaa", log="...n")
        b.until(lambda: len(b.status().retained) == 2)
        assert [b.do(b.admin.read(each.path)) for each in b.status().retained] == ["a.a.", "...."]
        a.until(lambda: len(a.snapshots()) == 3)
        with pytest.raises(FailedPrecondition, match="belongs to replication shop"):
            a.apply(pb.ROLE_PRIMARY, "log", name="other")
        with pytest.raises(InvalidArgument, match="the limit is 32"):
            a.apply(0, *map(str, range(33)))


@slow
def test_failback_after_the_group_has_changed_at_the_old_primary() -> None:
    with replicating() as (a, b):
        a.store.away = True
        a.do(a.admin.create("/new", "n..."))
        a.apply(0, "data", "new")
        a.do(a.admin.write("/log", "xxxx"))
        b.promote(force=True)
        b.apply(volumes=[pb.VolumeSpec(key="data", volume=VolumeRef(path=b.path("data")))])
        b.write(log=".b..")
        a.store.away = False
        a.demote(force=True)
        a.wait_for_point(data="aaaa", log="aba.")
        a.until(lambda: a.status().retained)
        a.do(a.admin.expect({"/new": "n...", "/log": "xxxx"}))


@slow
def test_drill_delays_no_point_and_flattens_nothing() -> None:
    with replicating(interval=10) as (a, b):
        b.do(b.admin.clone(f"{b.path('data')}@{b.status().last_point.snapshot}", "/drill"))
        for letter in "bcdef":
            b.do(b.admin.write("/drill", f"{letter.upper()}..."))
            a.write(data=letter * 4)
            began = a.now
            b.wait_for_point(data=letter * 4, log="a.a.")
            assert a.now - began < 15
        [drill] = [each for each in list_volumes(b) if each.path == "/drill"]
        assert drill.dependent and not drill.flattening and b.do(b.admin.read("/drill")) == "Faaa"
        a.demote()
        assert dump(a) == dump(b)


# ---- Cost


@slow
def test_200_rounds_leave_two_snapshots_and_one_point_in_the_store() -> None:
    with replicating(interval=1) as (a, b):
        for number in range(200):
            a.write(data=(content := chr(ord("a") + (number + 1) % 26) + "aaa"))
            b.wait_for_point(data=content, log="a.a.")
            assert max(len(a.snapshots()), len(b.snapshots())) <= 2 * len(FIRST)
            assert len(a.store.objects) <= 3
        assert max(a.admin.count_layers(), b.admin.count_layers()) < 60


@slow
@pytest.mark.parametrize("clock_error", [0, 86400 * 400, -86400 * 400])
def test_default_interval_keeps_the_age_and_the_requests_low_whatever_the_clock(clock_error: int) -> None:
    with replicating(interval=60) as (a, b):
        a.service.process.wall_offset += clock_error
        a.write(data="x...")
        a.sleep(70)
        before = a.store.requests + b.store.requests
        began = a.now
        written_at = 0.0
        taken = dict[str, float]()
        oldest = 0.0
        while a.now - began < 180:
            # Idle volumes would get no new points.
            if a.now - written_at > 20:
                a.write(data="x...")
                written_at = a.now
            for name in a.snapshots():
                taken.setdefault(name.partition("@")[2], a.now)
            oldest = max(oldest, a.now - taken[b.status().last_point.snapshot], a.status().age_seconds)
            a.sleep(0.5)
        assert 55 < oldest < 65
        # Each point's data object is uploaded, downloaded, listed and deleted.
        assert a.store.requests + b.store.requests - before <= 3 * (35 + 4)
        a.stop()
        a.sleep(30)
        assert b.status().age_seconds > 29


@slow
@pytest.mark.usefixtures("small_objects")
def test_points_are_taken_early_by_the_time_that_their_delivery_takes() -> None:
    with replicating(interval=30) as (a, b):
        # A point has three objects, so its delivery takes 9 seconds and a poll.
        b.store.on_get = lambda name: asyncio.sleep(3 if name.startswith("data-") else 0)
        began = a.now
        ages = list[float]()
        while a.now - began < 120:
            a.write(data="xxx.")
            a.sleep(1)
            # The primary cannot foresee the first slow delivery.
            if a.now - began > 50:
                ages.append(b.status().age_seconds)
        assert 26 < max(ages) < 34


# ---- Faults


@contextmanager
def stopping_at_step(site: Site, step: int, stop: Callable[[], None]) -> Iterator[list[bool]]:
    """Call `stop` as the service is about to make its request number `step` that changes something."""
    steps = itertools.count()
    stopped = list[bool]()
    call = site.world.rpc.call
    process = site.service.process

    def count(*_: object) -> None:
        if RUNNING.process is process and next(steps) == step:
            stopped.append(True)
            stop()

    def counting(loop: Any, address: str, method: str, *arguments: Any) -> Any:
        if method.rpartition("/")[2].startswith(("Txn", "Create", "Close")):
            count()
        return call(loop, address, method, *arguments)

    site.world.rpc.call = counting
    site.store.on_upload = count
    yield stopped
    site.world.rpc.call = call
    site.store.on_upload = lambda process: None


def crash(site: Site) -> None:
    site.stop()
    site.world.scheduler.later(0.1, site.start)
    raise Killed


def depose(site: Site) -> None:
    """Pause the service until a successor is at work, and then let it continue."""
    old = site.service
    old.is_stubborn, old.process.paused_until = True, site.now + random.uniform(2.2, 5)
    site.service = ServiceMachine(site.world, f"service{len(site.clients)}", site.store)
    site.clients.append(site.service.process)
    site.world.scheduler.later(0, site.start)
    site.world.scheduler.later(10, lambda: site.world.kill(old.process, power=False))


@slow
@pytest.mark.usefixtures("small_objects")
@pytest.mark.parametrize(("fault", "stride"), [(crash, 1), (depose, 3)])
@pytest.mark.parametrize("victim", [0, 1])
def test_service_fails_at_every_step_of_a_life_cycle(victim: int, stride: int, fault: Callable[[Site], None]) -> None:
    """Each operation is interrupted at its first step in the first cycle, at its second in the next, and so on."""
    with sites() as (a, b):
        for step in range(0, 100, stride):
            if not run_life_cycle(a, b, (a, b)[victim], step, fault):
                break
        assert 10 < step < 99


def run_life_cycle(a: Site, b: Site, victim: Site, step: int, fault: Callable[[Site], None]) -> bool:
    """Return whether any operation has reached `step`."""

    def interrupted() -> Any:
        return stopping_at_step(victim, step, lambda: fault(victim))

    a.do(a.admin.create("/data", "aa.a"))
    with interrupted() as seeding:
        b.apply(pb.ROLE_STANDBY, interval_seconds=3600)
        a.apply(pb.ROLE_PRIMARY, "data", interval_seconds=3600)
        b.wait_for_point(data="aa.a")
    apply_half(a, b, {"data": "b.bb"})
    with interrupted() as promoting:
        b.promote(force=True)
    assert b.read() == {"data": "aa.a"}
    heal(b)
    b.write(data=".c..")
    with interrupted() as failing_back:
        a.demote(force=True)
        a.wait_for_point(data="ac.a")
    assert read_diverged(a) == {"data": "babb"}
    b.write(data="d...")
    with interrupted() as moving:
        b.demote()
        a.promote()
    with interrupted() as deleting:
        a.delete()
        b.delete()
    assert len(a.snapshots()) == 1 and not b.snapshots() and not a.store.objects
    for site in (a, b):
        assert [site.do(site.admin.read(each.path)) for each in list_volumes(site)] == ["dc.a"]
        site.do(site.admin.delete_everything())
    return any((seeding, promoting, failing_back, moving, deleting))


@slow
@pytest.mark.usefixtures("small_objects")
@pytest.mark.parametrize("age", ["before the replication", "before the move"])
def test_restore_of_etcd_on_each_side_keeps_roles_and_points(age: str) -> None:
    with sites() as (a, b):
        backups = {each: each.world.etcd.backup() for each in (a, b)}
        for key, content in FIRST.items():
            a.do(a.admin.create(f"/{key}", content))
        a.apply(pb.ROLE_PRIMARY, *FIRST, interval_seconds=2)
        b.apply(pb.ROLE_STANDBY, interval_seconds=2)
        b.wait_for_point(**FIRST)
        if age == "before the move":
            backups = {each: each.world.etcd.backup() for each in (a, b)}
        a.demote()
        b.promote()
        scatter(b, 20)
        b.sleep(8)
        apply_half(b, a)
        before = b.store.uploaded_bytes
        for site in (a, b):
            site.do(site.admin.revert_etcd(backups[site]))
            site.do(site.admin.restore_metadata({}))
        assert (a.status().role, b.status().role) == (pb.ROLE_STANDBY, pb.ROLE_PRIMARY)
        assert (a.read_point(), b.read()) == (FIRST, SECOND)
        heal(a)
        b.write(**THIRD)
        a.wait_for_point(**THIRD)
        assert b.store.uploaded_bytes - before < 20 * BLOCK_SIZE and len(list_volumes(a)) == 2


@slow
@pytest.mark.usefixtures("small_objects")
@pytest.mark.parametrize("fault", ["away", "full", "flaky", "broken link", "hung disk", "hung standby"])
def test_outage_harms_neither_the_application_nor_the_last_point(fault: str) -> None:
    def set_fault(is_on: bool) -> None:
        for site in (a, b):
            if fault == "broken link":
                site.world.network.set_cut({("service", "store")} if is_on else set())
            elif fault == "hung disk":
                site.world.chunkservers[0].process.hang(is_on)
            elif fault == "hung standby":
                b.world.chunkservers[0].process.hang(is_on)
            else:
                setattr(site.store, fault, 0.2 * is_on)

    with replicating(chunkservers=3 if fault == "hung disk" else 1) as (a, b):
        set_fault(True)
        write_at_once(a, SECOND)
        if fault in ("flaky", "hung disk"):
            b.wait_for_point(**SECOND)
        else:
            a.wait_for(pb.PHASE_FAILING)
            assert fault == "hung standby" or b.read_point() == FIRST
        a.write(**THIRD)
        assert len(a.snapshots()) <= 2 * len(FIRST)
        set_fault(False)
        b.wait_for_point(**THIRD)
        a.wait_for(pb.PHASE_REPLICATING)


@slow
@pytest.mark.usefixtures("small_objects")
@pytest.mark.parametrize("damage", ["missing", "flipped", "exchanged", "forged", "everything"])
def test_damaged_objects_are_uploaded_again(damage: str) -> None:
    with replicating(encrypted=True) as (a, b):
        apply_half(a, b)
        objects, [last] = a.store.objects, [name for name in a.data_objects() if name.endswith(f"{GiB:016x}")]
        if damage == "missing":
            del objects[last]
        elif damage == "everything":
            objects.update(dict.fromkeys(objects, b"junk"))
        else:
            objects[last] = {
                "flipped": objects[last][:-1] + bytes([objects[last][-1] ^ 1]),
                "exchanged": objects[a.data_objects()[0]],
                "forged": format.seal(
                    format.Changes(2 * GiB, []), last, Sealer(Keyring("other", {"other": bytes(32)}))
                ),
            }[damage]
        heal(b)
        b.until(lambda: b.read_point() != FIRST, 200, 1)
        assert b.read_point() == SECOND


@slow
def test_offer_of_a_compromised_site_touches_no_other_volume() -> None:
    with replicating() as (a, b):
        b.do(b.admin.create("/victim", "vvvv"))
        primary, [victim] = b.status().peer_cluster_id, [v for v in list_volumes(b) if v.path == "/victim"]
        a.stop()
        path = f"state-shop/{primary}"
        state = format.unseal(a.store.objects[path], path, a.service.sealer, format.State)
        forged = format.OfferedVolume(
            uid=f"{victim.id:016x}", key="/victim", description="", size=2 * GiB, pool="../x", encrypted=False,
            properties=VolumeProperties(), is_full=True, has_changes=True,
        )  # fmt: skip
        offer = format.Offer(point=PointId(999, state.id, "0" * 8), base=None, volumes=(forged,))
        a.store.objects[path] = format.seal(replace(state, offer=offer), path, a.service.sealer)
        path = f"data-shop-{primary}/{format.changes_name(offer.id, forged.uid, 0)}"
        changes = format.Changes(2 * GiB, [format.Extent(0, BLOCK_SIZE, b"!" * BLOCK_SIZE)])
        a.store.objects[path] = format.seal(changes, path, a.service.sealer)
        b.wait_for_point(**{"/victim": "!..."})
        assert b.do(b.admin.read("/victim")) == "vvvv"


@slow
def test_third_site_is_refused_and_a_recreated_primary_overwrites_nothing() -> None:
    with replicating(count=3) as (a, b, c):
        c.apply(pb.ROLE_STANDBY)
        c.wait_for(pb.PHASE_FAILING, "has two sites")
        c.delete()
        a.delete()
        a.do(a.admin.write("/data", "xxxx"))
        a.apply(pb.ROLE_PRIMARY, *FIRST)
        b.wait_for(pb.PHASE_FAILING, "writes that the other site lacks")
        b.sleep(10)
        assert b.read_point() == FIRST
        b.demote(force=True)
        b.wait_for_point(data="xxxx", log="a.a.")
        assert read_diverged(b) == FIRST and len(list_volumes(b)) == 2


def fill(site: Site, path: str, chunks: range, letter: bytes = b"f") -> None:
    device = site.do(site.admin.open(path))
    for chunk in chunks:
        site.do(device.write(chunk * CHUNK_SIZE, letter * BLOCK_SIZE))
    site.do(device.close())


@slow
@pytest.mark.parametrize("ending", ["space is freed", "promote"])
def test_full_standby_keeps_its_last_point(ending: str) -> None:
    with replicating() as (a, b):
        b.do(b.admin.create("/neighbour", "...."))
        fill(b, "/neighbour", range(30))
        a.stop()
        fill(a, "/data", range(15))
        a.start()
        a.wait_for(pb.PHASE_FAILING, "the other site reports", 200)
        assert b.read_point() == FIRST
        a.write(**SECOND)
        if ending == "promote":
            b.promote(force=True)
            assert b.read() == FIRST
        else:
            b.do(b.admin.delete("/neighbour"))
            b.wait_for_point(**SECOND)


@slow
def test_primary_gives_up_its_points_before_they_block_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "SPACE_PAUSE_SECONDS", 20.0)
    with replicating() as (a, b):
        fill(a, "/data", range(25))
        a.write(log="...z")
        b.wait_for_point(data="fafa", log="a.az")
        b.stop()
        a.sleep(15)
        device = a.do(a.admin.open("/data"))
        a.do(device.discard(0, GiB))
        # Together with the chunks that only the points hold, these do not fit on the disk.
        for chunk in range(25, 45):
            began = a.now
            a.do(device.write(chunk * CHUNK_SIZE, b"g" * BLOCK_SIZE))
            assert a.now - began < 1
            a.sleep(8)
        a.do(device.discard(0, GiB))
        b.start()
        b.world.chunkservers[0].enlarge(40)
        b.wait_for_point(data="...a", log="a.az")
        assert not b.status().diverged


@slow
@pytest.mark.usefixtures("small_objects")
def test_failover_during_a_second_full_copy_rewrites_nothing() -> None:
    async def list_rewritten(path: str, base_sn: int) -> list[int]:
        await b.admin.snapshot(f"{path}@now")
        async with aclosing(await b.admin.reader(f"{path}@now")) as reader:
            return [offset async for offset, _ in reader.extents(base_sn)]

    with replicating() as (a, b):
        lose_points(a)
        refused = withhold_last_object(b)
        a.start()
        b.until(lambda: refused)
        b.promote(force=True)
        assert b.read() == FIRST
        assert b.do(list_rewritten(b.path("data"), b.status().volumes[0].sn)) == []


def lose_points(site: Site) -> None:
    """Stop the service, and delete all snapshots."""
    site.stop()
    for name in site.snapshots():
        site.do(site.admin.delete(name))


@slow
@pytest.mark.usefixtures("small_objects")
def test_second_full_copy_removes_what_was_trimmed() -> None:
    with replicating() as (a, b):
        lose_points(a)
        for path, offset, length in (("/data", 0, BLOCK_SIZE), ("/data", GiB, GiB), ("/log", 0, 2 * GiB)):
            device = a.do(a.admin.open(path))
            a.do(device.discard(offset, length))
            a.do(device.close())
        a.start()
        b.wait_for_point(data=".aa.", log="....")


@slow
def test_points_that_take_no_space_survive_an_outage_on_a_nearly_full_disk() -> None:
    with replicating() as (a, b):
        b.stop()
        a.do(a.admin.create("/neighbour", "...."))
        fill(a, "/neighbour", range(32))
        a.sleep(20)
        [disk] = a.call(a.admin.mds.topology.ListChunkServers, mds_pb2.ListChunkServersRequest()).chunkservers
        assert disk.used > 0.9 * disk.capacity
        assert a.read_point() == FIRST


@slow
def test_points_do_not_block_the_writes_of_a_volume_that_has_left() -> None:
    with replicating() as (a, b):
        fill(a, "/data", range(19))
        a.write(log="...z")
        b.wait_for_point(data="fafa", log="a.az")
        b.stop()
        a.sleep(4)
        a.do(a.admin.create("/new", "...."))
        a.apply(0, "new")
        device = a.do(a.admin.open("/data"))
        a.do(device.discard(0, GiB))
        for chunk in range(19, 34):
            a.do(device.write(chunk * CHUNK_SIZE, b"g" * BLOCK_SIZE))
        a.until(lambda: not a.snapshots(), 25)


@slow
@pytest.mark.usefixtures("small_objects")
def test_offer_whose_objects_are_all_unreadable_is_repaired_in_few_rounds() -> None:
    """This happens when the key of an offer is retired before the standby has received it."""
    with replicating(interval=3600) as (a, b):
        b.stop()
        written = scatter(a, 30)
        write_at_once(a, SECOND)
        a.until(lambda: len(a.data_objects()) >= 35)
        a.sleep(1)
        a.store.objects.update(dict.fromkeys(a.data_objects(), b"junk"))
        b.start()
        b.until(lambda: b.read_point() == SECOND, 30, 1)
        assert written.items() <= dump(b).items()


@slow
def test_clock_that_jumps_ahead_deletes_no_points() -> None:
    with replicating(interval=3600) as (a, b):
        a.do(a.admin.create("/neighbour", "...."))
        fill(a, "/neighbour", range(31))
        a.do(a.admin.open("/data"))
        a.service.process.wall_offset += 86400
        a.sleep(15)
        assert a.read_point() == b.read_point() == FIRST


@slow
def test_point_that_completes_during_a_forced_promotion_is_not_lost() -> None:
    """The other site takes a point that this one holds for received, and so keeps no diverged snapshot of it."""

    def hang_at_snapshot(loop: Any, address: str, method: str, *arguments: Any) -> Any:
        if method.endswith("Snapshots/Create"):
            b.store.away = True
            b.world.rpc.call = call
            disk.hang(True)
            b.world.scheduler.later(0.7, lambda: disk.hang(False))
        return call(loop, address, method, *arguments)

    with replicating(interval=3600) as (a, b):
        call = b.world.rpc.call
        disk = b.world.chunkservers[0].process
        b.world.rpc.call = hang_at_snapshot
        a.write(**SECOND)
        a.apply(pb.ROLE_STANDBY)
        b.until(lambda: b.store.away, pause=0.02)
        b.sleep(0.05)
        b.promote(force=True)
        b.store.away = False
        a.until(lambda: b.status().last_point.snapshot.startswith("replication-shop-3"), 30)
        assert (a.read_point(), b.read()) == (SECOND, SECOND)


@slow
def test_clone_is_replicated_across_its_own_snapshots_and_the_deletion_of_its_source() -> None:
    with replicating() as (a, b):
        a.do(a.admin.create("/source", "ssss"))
        a.do(a.admin.clone("/source", "/data2"))
        a.apply(0, "data2")
        b.wait_for_point(data2="ssss")
        a.stop()
        device = a.do(a.admin.open("/data2"))
        a.do(device.discard(GiB, GiB))
        a.do(a.admin.snapshot("/data2@mine"))
        a.do(device.write(0, b"x" * BLOCK_SIZE))
        a.do(device.close())
        for name in ("/data2@mine", "/source"):
            a.do(a.admin.delete(name))
        a.sleep(10)
        a.start()
        b.wait_for_point(data2="xss.")


@slow
@pytest.mark.usefixtures("small_objects")
def test_full_standby_fails_over_after_half_of_a_point_with_a_trim(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "SPACE_PAUSE_SECONDS", 20.0)
    with replicating() as (a, b):
        b.do(b.admin.create("/neighbour", "...."))
        fill(b, "/neighbour", range(30))
        a.stop()
        device = a.do(a.admin.open("/data"))
        a.do(device.discard(0, GiB))
        a.do(device.close())
        fill(a, "/data", range(5, 20))
        a.start()
        a.wait_for(pb.PHASE_FAILING, "the other site reports", 200)
        b.promote(force=True)
        assert b.read() == FIRST

        b.do(b.admin.delete("/neighbour"))
        b.write(data=".b..")
        a.demote(force=True)
        a.wait_for_point(data="abaa", log="a.a.")


@slow
@pytest.mark.usefixtures("small_objects")
def test_failover_in_half_of_a_point_writes_nothing_and_the_failback_sends_only_changes() -> None:
    with replicating() as (a, b):
        kept = scatter(a, 40)
        a.write(log="...z")
        b.wait_for_point(data="aaaa", log="a.az")
        apply_half(a, b)
        a.store.away = True
        b.promote(force=True)
        b.do(b.admin.snapshot(f"{b.path('data')}@promoted"))
        assert b.do(b.admin.extents(f"{b.path('data')}@promoted", b.status().volumes[0].sn)) == []

        changed = scatter(b, 5)
        device = b.do(b.admin.open(b.path("data")))
        b.do(device.discard(GiB, BLOCK_SIZE))
        b.do(device.close())
        heal(b)
        before = b.store.uploaded_bytes
        a.store.away = False
        a.demote(force=True)
        a.wait_for_point(data="aaa.", log="a.az")
        assert b.store.uploaded_bytes - before < 10 * BLOCK_SIZE
        b.demote()
        assert dump(a) == dump(b) and (kept | changed).items() <= dump(a).items()


@slow
@pytest.mark.usefixtures("small_objects")
def test_last_point_cannot_be_deleted_during_a_transfer() -> None:
    with replicating(interval=3600) as (a, b):
        apply_half(a, b)
        name = b.status().last_point.snapshot
        refusals = []
        one = snapshots_pb2.SnapshotRef(volume=VolumeRef(path=b.path("log")), name=name)
        for request in (snapshots_pb2.DeleteRequest(snapshot=one), snapshots_pb2.DeleteRequest(group=name)):
            try:
                b.call(b.admin.mds.snapshots.Delete, request)
            except FailedPrecondition as error:
                refusals.append("replication shop" in str(error))
        assert (b.read_point(), refusals) == (FIRST, [True, True])


@slow
def test_offer_that_fills_the_store_is_received_and_acknowledged() -> None:
    async def put_within_quota(name: str, data: bytes) -> None:
        if b.data_objects():
            raise NoSpace("the quota is used up, even for replacing an object")
        await put(name, data)

    with replicating(interval=3600) as (a, b):
        b.stop()
        write_at_once(a, SECOND)
        a.sleep(4)
        put = b.store.put
        b.store.put = put_within_quota
        b.start()
        a.until(lambda: a.read_point() == SECOND, 25, 2)
        assert b.read_point() == SECOND


@slow
@pytest.mark.parametrize("field", ["term", "points"])
def test_forged_counter_does_no_lasting_harm(field: str) -> None:
    with replicating() as (a, b):
        path = f"state-shop/{b.status().peer_cluster_id}"
        highest = 2**64 - 1
        a.stop()
        state = format.unseal(a.store.objects[path], path, a.service.sealer, format.State)
        forged = highest if field == "term" else (PointId(highest, state.id, "0" * 8),)
        a.store.objects[path] = format.seal(replace(state, offer=None, **{field: forged}), path, a.service.sealer)
        b.apply(pb.ROLE_PRIMARY, force=b.status().force_token)
        b.until(lambda: b.status().role == pb.ROLE_PRIMARY, 5)
        b.write(**SECOND)
        b.apply(pb.ROLE_STANDBY)
        b.sleep(2)
        a.start()
        a.demote(force=True)
        a.until(lambda: a.read_point() == SECOND, 20, 2)


@slow
def test_segments_are_compared_concurrently(monkeypatch: pytest.MonkeyPatch) -> None:
    async def call_slowly(*arguments: Any) -> bytes:
        await asyncio.sleep(0.1)
        return await call(*arguments)

    async def list_written() -> list[int]:
        async with aclosing(await a.admin.reader("/large@now")) as reader:
            return [at async for batch in blocks.divide(reader, reader.chunks()) for at, _ in batch.written]

    call = SnapshotReader._call
    offsets = range(0, 20 * GiB, GiB)
    monkeypatch.setattr(SnapshotReader, "_call", call_slowly)
    with sites(count=1) as (a,):
        a.call(a.admin.mds.namespace.CreateVolume, mds_pb2.CreateVolumeRequest(path="/large", size=offsets.stop))
        fill(a, "/large", range(0, offsets.stop // CHUNK_SIZE, GiB // CHUNK_SIZE))
        a.do(a.admin.snapshot("/large@now"))
        began = a.now
        assert a.do(list_written()) == list(offsets)
        assert a.now - began < 1


@slow
@pytest.mark.usefixtures("small_objects")
@pytest.mark.parametrize("limit", ["reserved space", "number of snapshots"])
def test_limits_of_the_mds_do_not_prevent_a_failover(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with replicating(interval=3600) as (a, b):
        device = a.do(a.admin.open("/data"))
        a.do(device.discard(0, GiB))
        a.do(device.close())
        apply_half(a, b, {"data": "...b"})
        if limit == "reserved space":
            b.do(b.admin.create("/neighbour", "...."))
            fill(b, "/neighbour", range(29))
            # The MDS chooses only volumes that hold more than their size, which is too much data to simulate.
            [disk] = b.call(b.admin.mds.topology.ListChunkServers, mds_pb2.ListChunkServersRequest()).chunkservers
            reserve = SpaceReserve(tuple(each.volume_id for each in b.status().volumes), (disk.id,))
            monkeypatch.setattr(usage, "compute_reserve", lambda *_: reserve)
            b.sleep(8)
        else:
            monkeypatch.setattr(registry, "MAX_SNAPSHOTS_PER_VOLUME", 1)
        began = b.now
        b.promote(force=True)
        assert b.now - began < 30 and b.read() == FIRST
