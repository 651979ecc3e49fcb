"""Tests that each cluster health reason is reported exactly when it applies."""

from typing import Any

import pytest

from curve_storage.mds.view.builder import PENDING, READWRITE
from curve_storage.mds.view.reports import OnlineState, ReplicaReport

Cluster = Any


async def test_silent_chunkserver_is_reported_after_grace_period(pooled: Cluster) -> None:
    pooled.disks[2].up = False
    await pooled.lead()
    await pooled.beats(11)
    word, codes = pooled.words()
    assert word == "unavailable" or "chunkserver_unstable" in codes
    assert pooled.term.context.monitor.online(3, pooled.clock.monotonic()) is OnlineState.UNSTABLE


async def test_health_state_follows_chunkserver_failures(pooled: Cluster) -> None:
    assert pooled.words() == ("healthy", [])
    for disk in pooled.disks[:2]:
        disk.up = False
    await pooled.beats(6)
    word, codes = pooled.words()
    assert word == "unavailable" and codes[0] == "copyset_unavailable"
    for reason in pooled.term.health.evaluate():
        assert len(reason.message) > 20
    for disk in pooled.disks:
        disk.up = True
    await pooled.beats(1)
    pooled.disks[0].used = 99 << 30
    pooled.disks[1].used = pooled.disks[2].used = 90 << 30
    await pooled.beats(1)
    assert pooled.words() == ("degraded", ["pool_nearly_full"])


async def test_drain_without_target_is_reported_as_stuck(pooled: Cluster) -> None:
    await pooled.term.admin_states.set_state(2, PENDING)
    await pooled.drive()
    assert pooled.words() == ("degraded", ["drain_stuck"])
    (reason,) = pooled.term.health.evaluate()
    assert "chunkserver 2 " in reason.message and "curve chunkserver activate 2" in reason.message
    await pooled.term.admin_states.set_state(2, READWRITE)
    assert pooled.words() == ("healthy", [])


async def test_zone_change_does_not_leave_two_replicas_in_one_zone(cluster: Cluster) -> None:
    await cluster.with_pool(disks=6, copysets=12)
    moved = cluster.disks[0]
    moved.zone = cluster.disks[1].zone
    version = cluster.term.context.tables.address_version
    await moved.register()
    assert cluster.term.context.tables.address_version == version, "nobody has to be told of an address"
    assert cluster.words() == ("degraded", ["zone_shared"])
    # A new MDS leader must detect the shared zone too.
    await cluster.lead()
    await cluster.beats(12)
    await cluster.drive(80)
    assert cluster.words() == ("healthy", [])
    zones = {disk.id: disk.zone for disk in cluster.disks}
    assert all(len({zones[m] for m in members}) == 3 for _, members, _ in cluster.groups.values())


async def test_lost_disk_being_drained_is_reported_as_draining(cluster: Cluster) -> None:
    await cluster.with_pool(disks=4, copysets=4)
    cluster.disks[0].up = False
    await cluster.beats(6)
    await cluster.term.admin_states.set_state(1, PENDING)
    (reason,) = cluster.term.health.evaluate()
    assert reason.code == "chunkserver_unstable"
    assert "is being drained" in reason.message and "rebuilt elsewhere" not in reason.message


@pytest.mark.parametrize(("disks", "is_possible"), [(3, False), (4, True)])
async def test_rebuild_is_announced_only_if_a_disk_can_take_the_replicas(
    cluster: Cluster, disks: int, is_possible: bool
) -> None:
    await cluster.with_pool(disks=disks, copysets=4)
    cluster.lose(cluster.disks[0])
    await cluster.beats(6)
    (reason,) = cluster.term.health.evaluate()
    assert ("rebuilt elsewhere" in reason.message) == is_possible
    assert ("cannot be rebuilt, because no other disk" in reason.message) != is_possible
    await cluster.beats(700)
    reasons = {reason.code: reason.message for reason in cluster.term.health.evaluate()}
    assert ("not being moved" in reasons["chunkserver_offline"]) == ("recovery_stuck" in reasons) != is_possible


async def test_cluster_stays_healthy_while_drain_makes_progress(cluster: Cluster) -> None:
    await cluster.with_pool(disks=6, copysets=12)
    await cluster.term.admin_states.set_state(1, PENDING)
    for _ in range(80):
        assert cluster.words() == ("healthy", [])
        await cluster.drive(1)
    assert not cluster.term.context.tables.copysets_of.get(1)


async def test_disabled_scheduler_is_reported_only_when_it_blocks_recovery(cluster: Cluster) -> None:
    await cluster.with_pool(disks=4, copysets=8)
    for name in ("recover", "copyset"):
        await cluster.term.scheduler_loop.set_enabled(name, False)
    assert cluster.words() == ("healthy", [])
    lost = cluster.disks[0]
    cluster.lose(lost)
    await cluster.beats(6)
    assert not any("rebuilt elsewhere" in reason.message for reason in cluster.term.health.evaluate())
    await cluster.beats(700)
    reasons = {reason.code: reason.message for reason in cluster.term.health.evaluate()}
    assert "not being moved" in reasons["chunkserver_offline"]
    assert "curve scheduler enable recover" in reasons["scheduler_off"]
    await cluster.term.scheduler_loop.set_enabled("recover", True)
    assert "scheduler_off" not in cluster.words()[1]


async def test_leader_transfer_is_not_reported_as_outage(pooled: Cluster) -> None:
    """The old leader reports first. The copyset counts as unavailable only if no new leader reports in time."""
    key = min(pooled.groups)
    _, members, leader = pooled.groups[key]
    old = next(d for d in pooled.disks if d.id == leader)
    old.replicas[key] = ReplicaReport(leader=False, term=2, epoch=1, voters=members)
    await old.beat(obey=False)
    assert pooled.words() == ("healthy", [])
    record = pooled.term.context.tables.copysets[key]
    # No new chunks are allocated in the copyset until its new leader is known.
    assert not pooled.term.context.monitor.is_available(record, pooled.clock.monotonic())
    for _ in range(6):
        pooled.clock.advance(1.0)
        for disk in pooled.disks:
            await disk.beat(full=False, obey=False)
    assert pooled.words()[0] == "unavailable"


async def test_cluster_without_pool_is_degraded(cluster: Cluster) -> None:
    await cluster.add_disks(3)
    assert cluster.words() == ("degraded", ["no_pool"])
