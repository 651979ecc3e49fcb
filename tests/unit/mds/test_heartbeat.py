"""Tests for registration, pools, heartbeats and recovery, using fake chunkservers."""

from dataclasses import replace
from typing import Any

import msgspec
import pytest

from curve_storage.errors import AlreadyExists, FailedPrecondition, NotFound, Unauthenticated, Unavailable
from curve_storage.mds.state.records import PoolRecord, decode
from curve_storage.mds.topology.orders import OrderKind
from curve_storage.mds.topology.registry import Registration
from curve_storage.mds.view import failing_disks
from curve_storage.mds.view.builder import PENDING, READWRITE, RETIRED
from curve_storage.mds.view.model import StepKind
from curve_storage.mds.view.operations import ChangeState
from curve_storage.mds.view.reports import DiskState, ReplicaReport, ServerReport
from curve_storage.units import GiB

Cluster = Any


# ---- Registration


async def test_registration_is_idempotent_and_requires_chunkserver_secret(cluster: Cluster) -> None:
    await cluster.add_disks(1)
    disk = cluster.disks[0]
    first = disk.id
    await disk.register()
    assert disk.id == first
    secret = disk.secret
    disk.secret = "wrong"
    with pytest.raises(Unauthenticated) as caught:
        await disk.register()
    assert "identity file" in caught.value.todo
    with pytest.raises(Unauthenticated):
        await disk.beat()
    # Once a chunkserver has presented its secret, it can no longer register without it.
    disk.secret = ""
    with pytest.raises(Unauthenticated):
        await disk.register()
    disk.secret = secret
    await cluster.lead()
    await disk.register()
    assert disk.id == first


async def test_registration_can_be_retried_after_lost_reply(cluster: Cluster) -> None:
    wish = Registration(uuid="u", secret="", address="h:1", server="s", zone="z")
    first = await cluster.term.topology.register(wish)
    assert (await cluster.term.topology.register(wish)) == first
    with pytest.raises(Unauthenticated, match="does not know the disk with the uuid"):
        await cluster.term.topology.register(replace(wish, uuid="other", secret="x"))


async def test_chunkserver_address_changes_are_propagated(pooled: Cluster) -> None:
    one, two, _ = pooled.disks
    one.address = two.address
    two.address = "10.0.9.9:8200"
    await one.beat()
    # The second chunkserver's old address now belongs to the first one.
    assert pooled.term.context.tables.address_of(two.id) == ""
    await two.beat()
    answer = await one.beat()
    assert answer.addresses[two.id] == "10.0.9.9:8200"
    assert answer.addresses[one.id] == one.address
    await pooled.lead()
    assert pooled.term.context.tables.address_of(two.id) == "10.0.9.9:8200"


async def test_registration_rejects_conflicting_zone_or_pool(cluster: Cluster) -> None:
    register = cluster.term.topology.register
    await register(Registration(uuid="a", secret="", address="h:1", server="s", zone="z1"))
    with pytest.raises(FailedPrecondition, match="server s is in zone z1"):
        await register(Registration(uuid="b", secret="", address="h:2", server="s", zone="z2"))
    with pytest.raises(FailedPrecondition, match="belongs to pool default and cannot change"):
        await register(Registration(uuid="a", secret="", address="h:1", server="s", zone="z1", pool="fast"))


# ---- Pools


async def test_pool_creation_reports_missing_zones_and_is_idempotent(cluster: Cluster) -> None:
    creation = cluster.term.pool_creation
    await cluster.add_disks(2)
    with pytest.raises(FailedPrecondition, match="3 zones"):
        await creation.create_pool("default")
    assert not cluster.term.context.tables.pools
    await cluster.add_disks(1)
    with pytest.raises(FailedPrecondition, match="no chunkserver has registered for it"):
        await creation.create_pool("other")
    made = await creation.create_pool("default", copysets=5)
    assert (await creation.create_pool("default", copysets=5)) == made
    assert (await creation.create_pool("default")) == made
    with pytest.raises(AlreadyExists, match="copysets 5, not 6"):
        await creation.create_pool("default", copysets=6)
    assert len(cluster.term.context.tables.copysets) == 5


async def test_interrupted_pool_creation_is_resumed(cluster: Cluster) -> None:
    await cluster.add_disks(3)
    await cluster.term.pool_creation.create_pool("default", copysets=250)
    # Simulate an MDS crash after the transaction that stored the first batch of copysets.
    for key in [k for k in cluster.pairs if k.startswith("state/copyset/")][100:]:
        del cluster.pairs[key]
    (pool_key,) = [k for k in cluster.pairs if k.startswith("state/pool/")]
    pool = decode(pool_key, cluster.pairs[pool_key])
    assert isinstance(pool, PoolRecord)
    await cluster.lead()
    await cluster.term.context.state.commit(msgspec.structs.replace(pool, complete=False))
    await cluster.beats(2)
    assert "pool_incomplete" in cluster.words()[1]
    with pytest.raises(FailedPrecondition):
        await cluster.term.namespace.create_volume("/a", 1 << 30)
    again = await cluster.term.pool_creation.create_pool("default", copysets=250)
    assert again.id == pool.id and again.complete
    assert len(cluster.term.context.tables.copysets) == 250


# ---- Orders in heartbeat replies


async def test_create_order_is_repeated_until_replica_is_reported(cluster: Cluster) -> None:
    await cluster.add_disks(3)
    await cluster.term.pool_creation.create_pool("default", copysets=4)
    disk = cluster.disks[0]
    for _ in range(2):
        answer = await disk.beat(obey=False)
        assert [order.kind for order in answer.orders] == [OrderKind.CREATE] * 4
        assert all(set(order.members) == {1, 2, 3} for order in answer.orders)
    assert cluster.words()[0] == "degraded"
    await cluster.beats(2)
    assert not (await disk.beat(obey=False)).orders
    assert cluster.words() == ("healthy", [])


async def test_new_copyset_gets_no_data_while_a_working_member_has_yet_to_create_its_replica(cluster: Cluster) -> None:
    await cluster.add_disks(3)
    await cluster.term.pool_creation.create_pool("default", copysets=1)
    entry = await cluster.term.namespace.create_volume("/a", GiB)
    *early, late = cluster.disks
    for disk in early:
        await disk.beat()
    cluster.groups[1, 1] = (1, (1, 2, 3), early[0].id)
    cluster.sync()
    for disk in early:
        await disk.beat()
    assert [order.kind for order in (await late.beat(obey=False)).orders] == [OrderKind.CREATE]
    with pytest.raises(Unavailable):
        cluster.term.segments.choose(entry)
    await cluster.beats(2)
    cluster.term.segments.choose(entry)


async def test_established_copyset_is_never_recreated(pooled: Cluster) -> None:
    """A lost replica must not be recreated as a voter with an empty log."""
    key = min(pooled.groups)
    victim = next(d for d in pooled.disks if d.id != pooled.groups[key][2])
    pooled.holders[key].discard(victim.id)
    pooled.sync()
    answer = await victim.beat(obey=False)
    assert not [order for order in answer.orders if order.kind is OrderKind.CREATE]
    # The replica is not reported as lost yet, because the chunkserver may still be loading it.
    assert "replica_lost" not in pooled.words()[1]
    await pooled.beats(11)
    assert "replica_lost" in pooled.words()[1]
    await pooled.drive()
    # The member was removed, recreated as an empty replica and added again, which takes two membership changes.
    assert pooled.groups[key][:2] == (3, (1, 2, 3))
    assert pooled.term.context.tables.copysets[key].epoch == 3
    assert pooled.words() == ("healthy", [])


async def test_membership_is_accepted_only_from_leader_with_newer_epoch(pooled: Cluster) -> None:
    await pooled.add_disks(1)
    key = min(pooled.groups)
    _, members, leader = pooled.groups[key]
    before = pooled.term.context.tables.copysets[key].members
    disk = next(d for d in pooled.disks if d.id == leader)
    disk.replicas[key] = ReplicaReport(leader=True, term=9, epoch=1, voters=(1, 2, 4))
    await disk.beat(obey=False)
    assert pooled.term.context.tables.copysets[key].members == before
    other = next(d for d in pooled.disks if d.id in members and d.id != leader)
    other.replicas[key] = ReplicaReport(leader=False, term=9, epoch=2, voters=(1, 2, 4))
    # This report has a newer epoch, but it comes from a follower.
    await other.beat(obey=False)
    assert pooled.term.context.tables.copysets[key].members == before
    disk.replicas[key] = ReplicaReport(leader=True, term=9, epoch=2, voters=(1, 2, 4))
    await disk.beat(obey=False)
    assert pooled.term.context.tables.copysets[key].members == (1, 2, 4)


async def test_uncommitted_membership_epoch_is_rolled_back(pooled: Cluster) -> None:
    """Otherwise no order would match the copyset's epoch, and a lost member could never be replaced."""
    await pooled.add_disks(1)
    key = min(pooled.groups)
    first, second = pooled.disks[:2]
    # This leader has removed a learner, but the change is never committed.
    first.replicas[key] = ReplicaReport(leader=True, term=8, epoch=2, voters=(1, 2, 3))
    await first.beat(obey=False)
    second.replicas[key] = ReplicaReport(leader=True, term=9, epoch=1, voters=(1, 2, 3), learners=(4,))
    await second.beat(obey=False)
    assert pooled.term.context.tables.copysets[key].epoch == 1
    second.replicas[key] = ReplicaReport(leader=True, term=9, epoch=2, voters=(1, 2, 4))
    await second.beat(obey=False)
    assert pooled.term.context.tables.copysets[key].members == (1, 2, 4)


async def test_old_disk_failure_is_not_stored_again_on_each_heartbeat(pooled: Cluster) -> None:
    record = msgspec.structs.replace(pooled.term.context.tables.chunkservers[1], disk_failures=(20, 30, 40))
    assert failing_disks.record_failure(record, 10, "by a clock that was behind", 50) is record


async def test_leader_report_with_higher_term_wins(pooled: Cluster) -> None:
    key = min(pooled.groups)
    monitor = pooled.term.context.monitor
    leader = monitor.leaders[key].leader
    new = next(d for d in pooled.disks if d.id != leader)
    stale = next(d for d in pooled.disks if d.id == leader)
    new.replicas[key] = ReplicaReport(leader=True, term=5, epoch=1, voters=(1, 2, 3))
    await new.beat(full=False, obey=False)
    # The old leader still reports itself as the leader of term 1.
    await stale.beat(obey=False)
    assert monitor.leaders[key].leader == new.id
    assert key not in monitor.servers[stale.id].leads


async def test_orphan_replica_is_removed_only_after_leader_report(pooled: Cluster) -> None:
    await pooled.add_disks(1)
    key = min(pooled.groups)
    ghost = pooled.disks[3]
    ghost.replicas[key] = ReplicaReport(leader=False, term=1, epoch=1, voters=(1, 2, 3))
    # This replica belongs to an unknown pool, so it must be left alone.
    ghost.replicas[7, 7] = ReplicaReport(leader=False, term=1, epoch=1, voters=(1, 2, 4))
    answer = await ghost.beat(obey=False)
    assert [(o.kind, o.copyset) for o in answer.orders] == [(OrderKind.REMOVE_REPLICA, key)]

    # A new MDS leader has not yet received a report from this copyset's leader.
    await pooled.lead()
    ghost.replicas[key] = ReplicaReport(leader=False, term=1, epoch=1, voters=(1, 2, 3))
    assert not (await ghost.beat(obey=False)).orders
    leader = next(d for d in pooled.disks if d.id == pooled.groups[key][2])
    leader.replicas[key] = ReplicaReport(
        leader=True, term=1, epoch=1, voters=(1, 2, 3), learners=(4,), change=ChangeState.RUNNING
    )  # The previous MDS leader ordered a change that is still adding this chunkserver.
    await leader.beat(obey=False)
    assert not (await ghost.beat(obey=False)).orders
    leader.replicas[key] = ReplicaReport(leader=True, term=1, epoch=1, voters=(1, 2, 3))
    await leader.beat(obey=False)
    assert [o.kind for o in (await ghost.beat(obey=False)).orders] == [OrderKind.REMOVE_REPLICA]


# ---- Recovery, draining and failover


async def test_offline_chunkserver_is_replaced_after_timeout(cluster: Cluster) -> None:
    await cluster.with_pool(disks=6, copysets=12)
    lost = cluster.disks[0]
    held = {key for key, (_, members, _) in cluster.groups.items() if lost.id in members}
    cluster.lose(lost)
    for _ in range(6):
        await cluster.beats()
    assert cluster.words() == ("degraded", ["chunkserver_unstable"])
    # Nothing is rebuilt yet, because the chunkserver may still return.
    assert not cluster.term.scheduler_loop.run_once()
    cluster.clock.advance(cluster.config.heartbeat.offline_after - 3)
    await cluster.beats(5)
    assert "chunkserver_offline" in cluster.words()[1]
    await cluster.drive(80)
    assert not any(lost.id in members for _, members, _ in cluster.groups.values())
    assert not cluster.term.context.tables.copysets_of[lost.id]
    lost.up = True
    answer = await lost.beat(obey=False)
    assert {o.copyset for o in answer.orders if o.kind is OrderKind.REMOVE_REPLICA} == held
    await cluster.drive()
    await cluster.lead()
    zones = {d.id: d.zone for d in cluster.disks}
    for record in cluster.term.context.tables.copysets.values():
        assert len({zones[m] for m in record.members}) == 3


async def test_interrupted_replacement_resumes_on_only_available_chunkserver(pooled: Cluster) -> None:
    """One of four chunkservers is lost. The only spare one holds a partial copy that an earlier leader started."""
    await pooled.add_disks(1)
    lost = next(d for d in pooled.disks if d.zone == pooled.disks[3].zone)
    key, (_, members, leader) = next(item for item in sorted(pooled.groups.items()) if item[1][2] != lost.id)
    lost.up = False
    half = ReplicaReport(leader=False, term=2, epoch=1, voters=members, learners=(4,))
    pooled.disks[3].replicas[key] = half
    leads = next(d for d in pooled.disks if d.id == leader)
    leads.replicas[key] = replace(half, leader=True)
    pooled.clock.advance(pooled.config.heartbeat.offline_after)
    for disk in pooled.disks:
        if disk.up:
            await disk.beat(obey=False)
    steps = [step for step in pooled.term.scheduler_loop.run_once() if step.copyset == key]
    assert [(step.kind, step.target, step.old) for step in steps] == [(StepKind.CHANGE_PEER, 4, lost.id)]


async def test_scheduler_removes_a_leftover_learner(pooled: Cluster) -> None:
    await pooled.add_disks(1)
    key, (_, members, leader) = min(pooled.groups.items())
    half = ReplicaReport(leader=False, term=2, epoch=1, voters=members, learners=(4,))
    pooled.disks[3].replicas[key] = half
    leads = next(d for d in pooled.disks if d.id == leader)
    leads.replicas[key] = replace(half, leader=True)
    for disk in pooled.disks:
        await disk.beat(obey=False)
    steps = pooled.term.scheduler_loop.run_once()
    assert [step.kind for step in steps if step.copyset == key] == [StepKind.REMOVE_PEER]


async def test_chunkserver_receives_only_one_replica_copy_at_a_time(cluster: Cluster) -> None:
    await cluster.with_pool(disks=6, copysets=12)
    lost = cluster.disks[0]
    cluster.lose(lost)
    await cluster.beats(6)
    cluster.clock.advance(cluster.config.heartbeat.offline_after)
    await cluster.beats(1)
    steps = cluster.term.scheduler_loop.run_once()
    targets = [s.target for s in steps if s.kind is StepKind.CHANGE_PEER]
    assert targets and len(targets) == len(set(targets))
    assert not [s for s in cluster.term.scheduler_loop.run_once() if s.kind is StepKind.CHANGE_PEER]


async def test_repeatedly_failing_disk_is_drained(cluster: Cluster) -> None:
    """The chunkserver reports a failure before it exits and after it restarts. A single failure is tolerated."""
    await cluster.with_pool(disks=4, copysets=8)
    bad = cluster.disks[0]

    async def fail(at: int) -> None:
        bad.state = ServerReport(disk=DiskState.ERROR, disk_message="I/O error", failed_ms=at, failure="I/O error")
        await bad.beat(full=False)
        bad.state = replace(bad.state, disk=DiskState.NORMAL, disk_message="")
        await cluster.drive()

    def admin() -> int:
        return int(cluster.term.context.tables.chunkservers[bad.id].admin)

    week = 7 * 86_400_000
    for at in (1, 2, 2, week + 2, week + 3):
        cluster.clock.advance(max(0.0, at / 1000 - cluster.clock.wall()))
        await fail(at)
        assert admin() == READWRITE and cluster.words() == ("healthy", []), "the first ones are long past"
    assert cluster.term.context.tables.copysets_of[bad.id]
    # The failures are persisted, so a new MDS leader counts them too.
    await cluster.lead()
    await fail(week + 4)
    assert admin() == PENDING and not cluster.term.context.tables.copysets_of.get(bad.id)
    (reason,) = cluster.term.health.evaluate()
    assert reason.code == "disk_error" and "failed 3 times" in reason.message
    assert f"curve chunkserver activate {bad.id}" in reason.message
    await cluster.term.admin_states.retire_drained()
    # The chunkserver can still register after a restart, for example during an upgrade.
    await bad.register()
    await cluster.term.admin_states.set_state(bad.id, READWRITE)
    assert admin() == READWRITE


async def test_simultaneous_failure_of_all_disks_drains_none(cluster: Cluster) -> None:
    """The shared backing storage is down for a minute, so every chunkserver restart fails."""
    await cluster.with_pool(disks=6, copysets=8)
    for at in (10_000, 25_000, 50_000):
        for disk in cluster.disks:
            disk.state = ServerReport(failed_ms=at + disk.number, failure="I/O error")
            await disk.beat()
    await cluster.drive()
    core = cluster.term.context
    assert {record.admin for record in core.tables.chunkservers.values()} == {READWRITE}
    assert ["Other disks failed at the same time" in reason.message for reason in cluster.term.health.evaluate()] == [
        True
    ] * 6
    for at in (10_000_000, 20_000_000, 30_000_000):
        cluster.disks[0].state = ServerReport(failed_ms=at, failure="I/O error")
        await cluster.disks[0].beat()
    assert core.tables.chunkservers[cluster.disks[0].id].admin == PENDING, "it goes on alone"
    cluster.clock.advance(8 * 86_400 - cluster.clock.wall())
    await cluster.drive()
    assert len([reason for reason in cluster.term.health.evaluate() if "Other disks failed" in reason.message]) == 0, (
        "long past"
    )


async def test_administrator_can_reactivate_failed_disk(cluster: Cluster) -> None:
    await cluster.with_pool(disks=4, copysets=8)
    bad = cluster.disks[0]
    for at in (1, 2, 3):
        bad.state = ServerReport(failed_ms=at, failure="I/O error")
        await bad.beat()
    record = cluster.term.context.tables.chunkservers[bad.id]
    assert record.admin == PENDING and record.disk_failures == (1, 2, 3)
    await cluster.term.admin_states.set_state(bad.id, READWRITE)
    await cluster.drive()
    assert cluster.words() == ("healthy", []), "the last failure is still shown by its heartbeats"
    for at in (4, 5):
        bad.state = ServerReport(failed_ms=at, failure="I/O error")
        await bad.beat()
    assert cluster.term.context.tables.chunkservers[bad.id].admin == READWRITE


async def test_failed_disk_that_stays_down_is_replaced_immediately(cluster: Cluster) -> None:
    await cluster.with_pool(disks=4, copysets=8)
    bad = cluster.disks[0]
    bad.state = ServerReport(disk=DiskState.ERROR, disk_message="I/O error", failed_ms=1, failure="I/O error")
    await bad.beat(full=False)
    bad.up = False
    for key, (epoch, members, leader) in list(cluster.groups.items()):
        if leader == bad.id:
            cluster.groups[key] = (epoch, members, next(m for m in members if m != bad.id))
    cluster.sync()
    await cluster.drive()
    assert not cluster.term.context.tables.copysets_of.get(bad.id)
    assert cluster.words() == ("degraded", ["disk_error"])


async def test_new_leader_retires_no_chunkserver_before_receiving_reports(pooled: Cluster) -> None:
    await pooled.add_disks(1)
    await pooled.term.admin_states.set_state(4, PENDING)
    await pooled.lead()
    assert await pooled.term.admin_states.retire_drained() == []
    with pytest.raises(Unavailable, match="just become leader"):
        await pooled.term.admin_states.set_state(4, RETIRED)
    for disk in pooled.disks[:3]:
        await disk.beat()
    assert await pooled.term.admin_states.retire_drained() == [4]


async def test_drained_chunkserver_is_emptied_and_permanently_retired(cluster: Cluster) -> None:
    await cluster.with_pool(disks=6, copysets=12)
    await cluster.term.admin_states.set_state(1, PENDING)
    with pytest.raises(FailedPrecondition, match="still holds"):
        await cluster.term.admin_states.set_state(1, RETIRED)
    await cluster.drive(80)
    assert await cluster.term.admin_states.retire_drained() == [1]
    # A retired chunkserver still receives orders to delete its remaining replicas.
    for _ in range(3):
        assert (await cluster.disks[0].beat()).retired
    assert not cluster.disks[0].replicas
    with pytest.raises(FailedPrecondition, match="retired"):
        await cluster.disks[0].register()
    with pytest.raises(FailedPrecondition, match="permanently retired"):
        await cluster.term.admin_states.set_state(1, 0)
    with pytest.raises(NotFound) as unknown:
        await cluster.term.admin_states.set_state(99, 0)
    assert unknown.value.todo.endswith("curve chunkserver list"), "the list of servers has no numbers of chunkservers"


async def test_draining_lost_disk_starts_rebuild_immediately(pooled: Cluster) -> None:
    """One of three disks in three zones has just been lost, and a new disk has been added to its zone."""
    lost = pooled.disks[0]
    lost.up = False
    await pooled.add_disks(1)
    for key, (epoch, members, leader) in list(pooled.groups.items()):
        if leader == lost.id:
            pooled.groups[key] = (epoch, members, pooled.disks[1].id)
    pooled.sync()
    await pooled.beats(12)
    await pooled.drive()
    assert len(pooled.term.context.tables.copysets_of[lost.id]) == 6, "it may come back"
    await pooled.term.admin_states.set_state(lost.id, PENDING)
    await pooled.drive(80)
    assert not pooled.term.context.tables.copysets_of[lost.id]


async def test_new_leader_schedules_nothing_during_grace_period(pooled: Cluster) -> None:
    await pooled.lead()
    assert pooled.words()[1] == ["collecting_reports"]
    assert not pooled.term.scheduler_loop.run_once()
    # This is longer than `unhealthy_after`, but still within the grace period.
    pooled.clock.advance(6)
    assert pooled.words()[1] == ["collecting_reports"]
    answer = await pooled.disks[0].beat(full=False)
    assert answer.want_full
    assert not (await pooled.disks[0].beat(full=True)).want_full
    await pooled.beats(2)
    assert pooled.words() == ("healthy", [])


async def test_rapid_leader_balancing_works_while_leader_scheduler_is_disabled(cluster: Cluster) -> None:
    await cluster.with_pool(disks=3, copysets=12)
    for key, (epoch, members, _) in list(cluster.groups.items()):
        cluster.groups[key] = (epoch, members, 1)
    cluster.sync()
    await cluster.term.scheduler_loop.set_enabled("leader", False)
    await cluster.beats(12)
    assert not cluster.term.scheduler_loop.run_once()
    # The scheduler stays disabled after an MDS failover.
    await cluster.lead()
    await cluster.beats(12)
    assert not cluster.term.scheduler_loop.enabled("leader")
    assert not cluster.term.scheduler_loop.run_once()
    assert cluster.term.scheduler_loop.rapid_leader(0) == 8
    await cluster.beats(2)
    led = [leader for _, _, leader in cluster.groups.values()]
    assert [led.count(n) for n in (1, 2, 3)] == [4, 4, 4]
    with pytest.raises(NotFound):
        await cluster.term.scheduler_loop.set_enabled("nonsense", True)
