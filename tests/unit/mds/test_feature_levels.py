"""Tests for raising the cluster feature level and rejecting daemons below it.

Most of them run the MDS as a release that supports the level after this one.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

import pytest
from msgspec.structs import replace as replace_record

from curve_storage.errors import FailedPrecondition, NewerVersion, Unavailable
from curve_storage.mds import feature_level
from curve_storage.mds.api import convert
from curve_storage.mds.feature_level import FeatureLevelManager
from curve_storage.mds.state.records import LevelRecord
from curve_storage.mds.topology.registry import Registration
from curve_storage.mds.view.builder import PENDING, LazyCopysetViews
from curve_storage.mds.view.reports import ServerReport
from curve_storage.model.feature_level import LEVEL, OLDEST, FeatureLevel

DAY = 86400.0
NEXT = LEVEL + 1


@pytest.fixture
def next_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feature_level, "LEVEL", NEXT)


async def registered(cluster: object, levels: list[int]) -> None:
    for number, level in enumerate(levels, 1):
        await cluster.term.topology.register(  # type: ignore[attr-defined]
            Registration(f"u{number}", "", f"h{number}:1", f"s{number}", f"z{number}", capacity=1 << 40, level=level)
        )


def levels_of(cluster: object, members: Mapping[str, int]) -> FeatureLevelManager:
    return FeatureLevelManager(cluster.term.context, lambda: members)  # type: ignore[attr-defined]


async def pass_time(cluster: object, work: Callable[[], object], seconds: float, step: float = 600.0) -> None:
    for _ in range(int(seconds / step)):
        cluster.clock.advance(step)  # type: ignore[attr-defined]
        await work()  # type: ignore[misc]


@pytest.mark.usefixtures("next_release")
async def test_level_rises_a_day_after_the_last_daemon_was_upgraded(cluster) -> None:  # type: ignore[no-untyped-def]
    await registered(cluster, [NEXT, NEXT, OLDEST])
    members = {"m1": NEXT, "m2": OLDEST}
    levels = levels_of(cluster, members)
    await pass_time(cluster, levels.run_once, 3 * DAY)
    assert cluster.term.context.tables.level == OLDEST
    assert "MDS m2, chunkserver 3 (s3)" in levels.note()
    with pytest.raises(FailedPrecondition, match="not supported by MDS m2"):
        await levels.raise_now()
    members["m2"] = NEXT
    await pass_time(cluster, levels.run_once, DAY)
    assert cluster.term.context.tables.level == OLDEST, "one chunkserver has not come back yet"
    await registered(cluster, [NEXT, NEXT, NEXT])
    await pass_time(cluster, levels.run_once, DAY - 3600)
    assert cluster.term.context.tables.level == OLDEST
    assert "until then a rollback to the previous release is possible" in levels.note()
    await pass_time(cluster, levels.run_once, 2 * 3600)
    assert cluster.term.context.tables.level == NEXT
    assert levels.note() == "" and levels.pending_level() is None


@pytest.mark.usefixtures("next_release")
async def test_level_countdown_survives_failover_except_via_old_release(cluster) -> None:  # type: ignore[no-untyped-def]
    await registered(cluster, [NEXT])
    members = {"m1": NEXT}
    await pass_time(cluster, levels_of(cluster, members).run_once, DAY / 2)
    await cluster.lead()
    levels = levels_of(cluster, members)
    await levels.run_once()
    assert levels.pending_level().left == pytest.approx(DAY / 2, abs=DAY / 20)  # type: ignore[union-attr]
    # This leader never checks feature levels, like an MDS that does not support the next one.
    await cluster.lead()
    await cluster.lead()
    levels = levels_of(cluster, members)
    await levels.run_once()
    assert levels.pending_level().left == DAY  # type: ignore[union-attr]


@pytest.mark.usefixtures("next_release")
async def test_level_can_be_raised_manually_while_automatic_increase_is_disabled(cluster) -> None:  # type: ignore[no-untyped-def]
    await registered(cluster, [NEXT])
    with pytest.raises(Unavailable, match="not discovered the other MDSs"):
        await levels_of(cluster, {}).raise_now()
    levels = levels_of(cluster, {"m1": NEXT})
    await cluster.term.scheduler_loop.set_enabled("level", False)
    await pass_time(cluster, levels.run_once, 3 * DAY)
    assert cluster.term.context.tables.level == OLDEST and "increase is disabled" in levels.note()
    await levels.raise_now()
    assert cluster.term.context.tables.level == NEXT
    await levels.raise_now()
    await cluster.lead()
    assert cluster.term.context.tables.level == NEXT, "it is stored"


@pytest.mark.usefixtures("next_release")
async def test_chunkserver_below_cluster_level_is_rejected_with_remedy(pooled) -> None:  # type: ignore[no-untyped-def]
    disk = pooled.disks[0]
    disk.state = ServerReport(level=OLDEST)
    term = pooled.term
    await term.context.state.commit(LevelRecord(level=NEXT))
    with pytest.raises(
        FailedPrecondition, match=f"only feature level 1, but the cluster is at level {NEXT}.*Upgrade it"
    ):
        await disk.register()
    with pytest.raises(FailedPrecondition, match="Upgrade it"):
        await disk.beat()
    answer = await term.heartbeats.report(
        disk.id,
        disk.secret,
        address=disk.address,
        full=True,
        beat=ServerReport(level=NEXT),
        replicas=(),
        mark=disk.mark,
    )
    assert answer.level == NEXT


@pytest.mark.parametrize("obstacle", [None, "old chunkserver", "old MDS", "disabled"])
@pytest.mark.usefixtures("next_release")
async def test_level_rises_with_the_first_pool_of_a_new_cluster(cluster, obstacle: str | None) -> None:  # type: ignore[no-untyped-def]
    await registered(cluster, [NEXT, NEXT, OLDEST if obstacle == "old chunkserver" else NEXT])
    levels = levels_of(cluster, {"m1": NEXT, "m2": OLDEST if obstacle == "old MDS" else NEXT})
    if obstacle == "disabled":
        await cluster.term.scheduler_loop.set_enabled("level", False)
    await levels.raise_for_first_pool()
    assert cluster.term.context.tables.level == (NEXT if obstacle is None else OLDEST)


async def test_mds_below_cluster_level_refuses_to_lead(cluster) -> None:  # type: ignore[no-untyped-def]
    await cluster.term.context.state.commit(LevelRecord(level=NEXT))
    with pytest.raises(NewerVersion, match=f"feature level {NEXT}, but this MDS supports only up to level {LEVEL}"):
        await cluster.lead()


def test_level_that_a_daemon_has_learned_never_decreases() -> None:
    level = FeatureLevel()
    assert level.number == OLDEST
    level.update(NEXT)
    level.update(OLDEST)
    assert level.number == NEXT


async def test_halted_replicas_are_reported_and_not_made_leader(pooled) -> None:  # type: ignore[no-untyped-def]
    core = pooled.term.context
    assert pooled.term.health.count_copysets().healthy == 6
    disk = pooled.disks[0]
    why = "log entry 7: command 9 of format 1 is not known to this version"
    for key, replica in disk.replicas.items():
        disk.replicas[key] = replace(replica, leader=False, halted=(why, 1_766_000_000_000))
        epoch, members, leader = pooled.groups[key]
        pooled.groups[key] = epoch, members, leader if leader != disk.id else max(members)
    kept = dict(disk.replicas)
    pooled.sync()
    disk.replicas = kept
    for each in pooled.disks:
        await each.beat(obey=False)
    (reason,) = [reason for reason in pooled.term.health.evaluate() if reason.code == "replica_halted"]
    assert f"6 replicas on chunkserver {disk.id}" in reason.message and "2025-12-17" in reason.message
    assert why in reason.message and "Upgrade their daemon" in reason.message
    assert (pooled.term.health.count_copysets().healthy, pooled.term.health.count_copysets().available) == (0, 6)
    assert not core.monitor.lost(next(iter(core.tables.copysets.values())), core.clock.monotonic()), (
        "nothing is rebuilt"
    )
    groups = LazyCopysetViews(core.tables, core.monitor, core.clock.monotonic())
    assert all(group.unreached == {disk.id} for group in groups.values()), "the scheduler of leaders passes over it"


@pytest.mark.usefixtures("next_release")
async def test_level_rises_once_an_old_disk_that_never_returns_is_drained(cluster) -> None:  # type: ignore[no-untyped-def]
    await cluster.with_pool(disks=4)
    context = cluster.term.context
    lost, *upgraded = cluster.disks
    levels = levels_of(cluster, {"m1": NEXT})

    async def is_blocked() -> bool:
        # The heartbeats of the simulated disks have this version's level, so the next one is recorded each time.
        for disk in upgraded:
            await context.state.commit(replace_record(context.tables.chunkservers[disk.id], level=NEXT))
        return convert.feature_level(context, levels).is_blocked

    cluster.lose(lost)
    await cluster.beats(int(context.config.heartbeat.offline_after) + 1)
    assert await is_blocked()
    await cluster.term.admin_states.set_state(lost.id, PENDING)
    await cluster.drive(80)
    assert await cluster.term.admin_states.retire_drained() == [lost.id]
    assert not await is_blocked()
    await levels.raise_now()
    assert context.tables.level == NEXT
