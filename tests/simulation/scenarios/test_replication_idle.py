"""Test that idle volumes get no new points, and that no write goes unnoticed because of that."""

from collections.abc import Callable
from typing import Any

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.proto import mds_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication import idleness
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from tests.simulation.cluster.two_sites import Site, sites
from tests.simulation.scenarios.test_replication import FIRST, fill, replicating

pytestmark = pytest.mark.timeout(900)
slow = pytest.mark.slow
INTERVAL = 8


def wait_until_idle(standby: Site) -> str:
    """Wait until the standby's last point has been confirmed, and return its name."""
    first_seen: dict[str, int] = {}

    def is_confirmed() -> bool:
        point = standby.status().last_point
        return first_seen.setdefault(point.snapshot, point.taken_ms) != point.taken_ms

    standby.until(is_confirmed, pause=0.5)
    return standby.status().last_point.snapshot


def open_data(site: Site) -> BlockVolume:
    """Open the volume `data`, and rewrite a block, after which the writer can do without the MDS."""
    device: BlockVolume = site.do(site.admin.open("/data"))
    site.do(device.write(0, b"a" * BLOCK_SIZE))
    return device


def expect_in_every_later_point(a: Site, b: Site, data: str) -> None:
    """Check that the standby never reports a time from now on for a point that lacks this content."""
    written_ms = a.service.process.wall() * 1000
    b.until(lambda: b.status().last_point.taken_ms > written_ms, pause=0.5)
    assert b.read_point() == FIRST | {"data": data}


def restart_mds(site: Site) -> None:
    site.admin.crash(site.world.mds[0].process)
    site.sleep(12)


def cut_writer_from_mds(site: Site) -> None:
    """Let the writer's session expire, while it can still reach the chunkservers."""
    site.world.network.set_cut({(site.admin.process.name, site.world.mds[0].process.name)})
    site.sleep(2 * INTERVAL)


def cut_writer_and_restart_mds(site: Site) -> None:
    cut_writer_from_mds(site)
    restart_mds(site)
    site.sleep(2 * INTERVAL)


def restart_chunkserver(site: Site) -> None:
    site.admin.crash(site.world.chunkservers[0].process)


def restart_service(site: Site) -> None:
    site.stop()
    site.start()


def set_clocks_wrong(site: Site) -> None:
    site.admin.process.wall_offset -= 600
    site.world.mds[0].process.wall_offset += 600


def do_nothing(site: Site) -> None:
    pass


_FAULTS = (restart_mds, cut_writer_from_mds, restart_chunkserver, restart_service, set_clocks_wrong)


@pytest.mark.parametrize(
    "fault", [do_nothing, cut_writer_and_restart_mds, *(pytest.param(each, marks=slow) for each in _FAULTS)]
)
def test_write_to_an_idle_volume_is_in_every_later_point(fault: Callable[[Site], None]) -> None:
    with replicating(INTERVAL, chunkservers=3 if fault is restart_chunkserver else 1) as (a, b):
        device = open_data(a)
        wait_until_idle(b)
        fault(a)
        a.do(device.write(0, b"x" * BLOCK_SIZE))
        expect_in_every_later_point(a, b, "xaaa")


@slow
def test_every_kind_of_change_ends_the_idleness() -> None:
    with replicating(INTERVAL) as (a, b):
        a.do(a.admin.snapshot("/data@mine"))
        device = open_data(a)
        wait_until_idle(b)
        a.do(device.discard(GiB, BLOCK_SIZE))
        expect_in_every_later_point(a, b, "aaa.")

        wait_until_idle(b)
        a.do(device.write(0, b"x" * BLOCK_SIZE))
        a.do(device.close())
        expect_in_every_later_point(a, b, "xaa.")

        wait_until_idle(b)
        a.write(data=".y..")
        expect_in_every_later_point(a, b, "xya.")

        wait_until_idle(b)
        a.do(a.admin.rollback("/data@mine"))
        expect_in_every_later_point(a, b, "aaaa")

        wait_until_idle(b)
        request = mds_pb2.ExtendVolumeRequest(volume=mds_pb2.VolumeRef(path="/data"), size=3 * GiB)
        a.call(a.admin.mds.namespace.ExtendVolume, request)
        b.until(lambda: b.status().volumes[0].size == 3 * GiB, 2 * INTERVAL)

        wait_until_idle(b)
        a.apply(description="changed")
        b.until(lambda: b.status().description == "changed", 2 * INTERVAL)


@slow
def test_write_that_is_unfinished_at_a_renewal_is_not_missed() -> None:
    """The write begins before a point and is applied after it, so the number of mutations is the same both times."""
    with replicating(INTERVAL) as (a, b):
        device = open_data(a)
        wait_until_idle(b)
        a.world.network.set_cut({(a.admin.process.name, a.world.chunkservers[0].process.name)})
        a.world.scheduler.later(3 * INTERVAL, lambda: a.world.network.set_cut(set()))
        a.do(device.write(0, b"x" * BLOCK_SIZE))
        expect_in_every_later_point(a, b, "xaaa")


@slow
@pytest.mark.parametrize("has_expired", [False, True])
def test_write_of_a_replaced_writer_is_not_missed(has_expired: bool) -> None:
    """A copyset rejects the earlier writer of an epoch only once the later one has written to it."""
    with replicating(INTERVAL) as (a, b):
        device = open_data(a)
        wait_until_idle(b)
        cut = {(a.admin.process.name, a.world.mds[0].process.name)}
        a.world.network.set_cut(cut)
        a.sleep(2 * INTERVAL * has_expired)
        successor = a.do(BlockVolume.open(a.service.context.cluster, path="/data"), a.service.process)
        a.do(successor.close(), a.service.process)
        a.sleep(2 * INTERVAL)
        a.do(device.write(0, b"x" * BLOCK_SIZE))
        expect_in_every_later_point(a, b, "xaaa")


@slow
def test_volume_of_a_crashed_writer_becomes_idle_once_its_token_has_expired() -> None:
    with replicating(INTERVAL) as (a, b):
        context = a.world.term().context
        context.config = context.config.model_copy(update={"token_ttl": 2.0 * INTERVAL})
        open_data(a)
        a.world.kill(a.admin.process, power=True)
        a.sleep(2 * INTERVAL)
        wait_until_idle(b)


@slow
def test_write_of_a_writer_that_returns_after_its_token_has_expired_is_not_missed() -> None:
    """The writer closes the volume before the next interval, so the replication never sees its session again."""
    with replicating(INTERVAL) as (a, b):
        context = a.world.term().context
        context.config = context.config.model_copy(update={"token_ttl": 2.0 * INTERVAL})
        device = open_data(a)
        cut_writer_from_mds(a)
        wait_until_idle(b)
        a.world.network.set_cut(set())
        a.do(device.write(0, b"x" * BLOCK_SIZE))
        a.do(device.close())
        expect_in_every_later_point(a, b, "xaaa")


@slow
def test_idle_primary_notices_a_stopped_standby() -> None:
    with replicating(INTERVAL) as (a, b):
        wait_until_idle(b)
        b.stop()
        a.sleep(3 * INTERVAL)
        assert a.status().age_seconds > 2 * INTERVAL
        b.start()
        a.until(lambda: a.status().age_seconds < INTERVAL, 3 * INTERVAL)


@slow
def test_idle_volumes_get_a_point_now_and_then(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idleness, "MAX_IDLE_SECONDS", 3 * INTERVAL)
    with replicating(INTERVAL) as (_, b):
        idle_point = wait_until_idle(b)
        b.until(lambda: b.status().last_point.snapshot != idle_point, 4 * INTERVAL)


def count_idle_requests(gib: int) -> int:
    """Return the requests of both services in three default intervals, and check the ages that they report."""
    requests = list[str]()

    def count_calls(site: Site) -> None:
        call = site.world.rpc.call

        def counting(loop: Any, address: str, method: str, *arguments: Any) -> Any:
            # The service's other requests are periodic checks, which all its replications share.
            if loop.process is site.service.process and ("Snapshots/" in method or method.endswith("Txn")):
                requests.append(method)
            return call(loop, address, method, *arguments)

        site.world.rpc.call = counting

    with sites(pool_files=gib + 16) as (a, b):
        a.call(a.admin.mds.namespace.CreateVolume, mds_pb2.CreateVolumeRequest(path="/data", size=gib * GiB))
        fill(a, "/data", range(0, gib * GiB // CHUNK_SIZE, GiB // CHUNK_SIZE))
        open_data(a)
        a.sleep(3)
        b.apply(pb.ROLE_STANDBY)
        a.apply(pb.ROLE_PRIMARY, "data")
        wait_until_idle(b)
        snapshots = (a.snapshots(), b.snapshots())
        before = a.store.requests + b.store.requests
        count_calls(a)
        count_calls(b)
        oldest = 0.0
        for _ in range(180):
            a.sleep(1)
            summaries = (site.service.manager.summarize() for site in (a, b))
            oldest = max(oldest, *(status.age_seconds for [status] in summaries))
        in_store = a.store.requests + b.store.requests - before
        print(f"{gib} GiB: {len(requests)} calls, {in_store} requests to the store, an age of at most {oldest:.0f} s")
        assert (a.snapshots(), b.snapshots()) == snapshots
        assert oldest < 65 and in_store <= 3 * 20
        return len(requests) + in_store


@slow
def test_idle_volume_needs_few_requests_whatever_its_size() -> None:
    assert count_idle_requests(64) <= 1.2 * count_idle_requests(1)
