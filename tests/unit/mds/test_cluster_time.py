"""Tests that one wrong clock, including the MDS's own, does not affect cluster time."""

from dataclasses import replace
from typing import Any

import pytest

from curve_storage.clock import ManualClock
from curve_storage.mds.view.cluster_time import ClusterClock, majority_offset
from curve_storage.units import GiB

YEAR_MS = 365 * 86_400_000
Cluster = Any


@pytest.mark.parametrize(
    ("offsets", "correction"),
    [
        ([], 0), ([0, 0, 7200], 0), ([0, 7200, 7200], 7200), ([-7200] * 3, -7200), ([0, 7200], 0),
        ([-7200, 0, 7200], 0), ([5, -20, 10], 0), ([100, 5000, -4000, 90000], 0),
    ],
)  # fmt: skip
def test_clock_correction_requires_majority(offsets: list[float], correction: float) -> None:
    assert majority_offset(offsets) == correction


def test_clock_majority_is_counted_over_all_servers() -> None:
    own = ManualClock()
    time = ClusterClock(own)
    time.record_sample("s1", own.wall() + 7200, lambda: 3)
    assert time.correction == 0
    time.record_sample("s2", own.wall() + 7200, lambda: 3)
    assert time.correction == 7200
    own.advance(601)
    time.record_sample("s3", own.wall(), lambda: 3)
    assert time.correction == 7200, "the others were silent: what they said still holds"


def test_clock_correction_is_recomputed_once_per_second_in_large_cluster() -> None:
    own = ManualClock()
    looks = 0

    def count() -> int:
        nonlocal looks
        looks += 1
        return 1000

    time = ClusterClock(own)
    for number in range(1000):
        time.record_sample(f"s{number}", own.wall() + 7200, count)
    assert looks < 50
    own.advance(1)
    time.record_sample("s0", own.wall() + 7200, count)
    assert time.correction == 7200


def test_stale_clock_reports_are_ignored() -> None:
    own = ManualClock()
    time = ClusterClock(own)
    time.record_sample("s1", own.wall() + 7200)
    assert time.wall() == own.wall() + 7200 and time.skewed_servers() == {"": -7200}
    own.advance(601)
    time.record_sample("s2", own.wall())
    assert time.wall() == own.wall() and not time.skewed_servers()


async def tell(cluster: Cluster, ahead_ms: int, disks: Any = None) -> None:
    """Send a heartbeat from each chunkserver with a clock `ahead_ms` ahead of the MDS."""
    for disk in disks or cluster.disks:
        disk.state = replace(disk.state, now_ms=int(cluster.clock.wall() * 1000) + ahead_ms)
        await disk.beat()


async def test_mds_clock_a_year_ahead_does_not_purge_trash(pooled: Cluster) -> None:
    await tell(pooled, 0)
    volume = await pooled.term.namespace.create_volume("/a", GiB)
    await pooled.term.namespace.delete("/a", 0, force=False)
    # The clock of the next MDS leader is a year ahead.
    pooled.clock.ahead = YEAR_MS / 1000
    await pooled.lead()
    await pooled.term.garbage_collector.run_once()
    assert volume.id in pooled.term.context.tables.entries, "before any chunkserver was heard"
    for _ in range(2):
        await tell(pooled, -YEAR_MS)
        await pooled.term.garbage_collector.run_once()
    assert volume.id in pooled.term.context.tables.entries
    (reason,) = pooled.term.health.evaluate()
    assert reason.code == "clock_wrong" and "leading MDS (m1) is 31536000 s ahead" in reason.message
    pooled.clock.advance(pooled.config.trash_retention + 1)
    await tell(pooled, -YEAR_MS)
    await pooled.term.garbage_collector.run_once()
    assert volume.id not in pooled.term.context.tables.entries, "its time is up by the others' clocks"


async def test_chunkservers_receive_cluster_time_once_it_is_known(pooled: Cluster) -> None:
    pooled.clock.ahead = -7200.0
    await pooled.lead()
    now_ms = int(pooled.clock.wall() * 1000) + 7_200_000
    told = []
    for disk in pooled.disks:
        disk.state = replace(disk.state, now_ms=now_ms)
        told.append((await disk.beat()).now_ms)
    assert told == [0, now_ms, now_ms]


async def test_health_names_server_with_wrong_clock(pooled: Cluster) -> None:
    await tell(pooled, 0)
    await tell(pooled, 7_200_000, pooled.disks[1:2])
    (reason,) = pooled.term.health.evaluate()
    assert reason.code == "clock_wrong" and "server server-2 is 7200 s ahead of the others" in reason.message
    assert pooled.term.context.clock.correction == 0


async def test_one_reporting_chunkserver_alone_does_not_set_cluster_time(pooled: Cluster) -> None:
    volume = await pooled.term.namespace.create_volume("/a", GiB)
    await pooled.term.namespace.delete("/a", 0, force=False)
    await pooled.beats()
    await tell(pooled, YEAR_MS, pooled.disks[2:])
    await pooled.term.garbage_collector.run_once()
    assert volume.id in pooled.term.context.tables.entries, "it is in the trash for its time"
    assert pooled.term.context.clock.correction == 0


async def test_trash_is_not_purged_while_clocks_disagree(pooled: Cluster) -> None:
    await tell(pooled, 0)
    volume = await pooled.term.namespace.create_volume("/a", GiB)
    await pooled.term.namespace.delete("/a", 0, force=False)
    # The clock of the next MDS leader is a year ahead.
    pooled.clock.ahead = YEAR_MS / 1000
    await pooled.lead()
    pooled.clock.advance(60.0)
    await tell(pooled, -YEAR_MS, pooled.disks[:1])
    await pooled.term.garbage_collector.run_once()
    assert volume.id in pooled.term.context.tables.entries
