"""Tests for the series that the MDS computes when it is scraped."""

from typing import Any

from curve_storage.cli.output import message_to_dict
from curve_storage.mds.api import convert
from curve_storage.mds.metrics import MdsMetrics
from curve_storage.mds.state.records import SegmentRecord, pack_ids
from curve_storage.mds.view.builder import PENDING
from curve_storage.telemetry import claims, metrics
from curve_storage.units import CHUNKS_PER_SEGMENT, GiB


def read(cluster: Any, name: str, by: str = "") -> dict[str, float]:
    """Return the values of a metric by one of its labels."""
    families = MdsMetrics(lambda: cluster.term, lambda: True).collect()
    samples = [each for family in families for each in family.samples if each.name == name]
    values = {each.labels.get(by, ""): each.value for each in samples}
    assert len(values) == len(samples), "Prometheus rejects duplicate series"
    return values


async def create_claim(cluster: Any, name: str, copyset: tuple[int, int]) -> None:
    """Create a detached volume whose data is all in one copyset."""
    entry = await cluster.term.namespace.create_volume(f"/{name}", GiB, labels=claims.labels_for("shop", name, "pv"))
    copysets = pack_ids([copyset[1]] * CHUNKS_PER_SEGMENT)
    await cluster.term.context.state.commit(
        SegmentRecord(volume=entry.id, index=0, pool=copyset[0], first_chunk=entry.id << 32, copysets=copysets)
    )


async def test_former_leader_exports_no_cluster_series(pooled: Any) -> None:
    collector = MdsMetrics(iter([pooled.term, None]).__next__, lambda: True)
    assert "curve_mds_volumes" in {each.name for each in collector.collect()}
    assert {each.name: each.samples[0].value for each in collector.collect()} == {
        "curve_mds_leader": 0,
        "curve_mds_etcd_up": 1,
    }


async def test_health_disks_and_copysets_follow_failures(pooled: Any) -> None:
    none = {"healthy": 0, "degraded": 0, "unavailable": 0}
    followers_first = sorted(pooled.disks, key=lambda disk: len(pooled.term.context.monitor.servers[disk.id].leads))
    for down, state in enumerate(none):
        for disk in followers_first[:down]:
            pooled.lose(disk)
        await pooled.beats(12)
        assert read(pooled, "curve_cluster_health", "state") == none | {state: 1}
        assert read(pooled, "curve_mds_copysets", "state") == none | {state: 6}
        assert read(pooled, "curve_disk_up", "disk") == {str(disk.id): disk.up for disk in pooled.disks}
        assert read(pooled, "curve_cluster_health_reason", "reason").keys() == set(pooled.words()[1])


async def test_only_volumes_on_a_lost_disk_lose_redundancy(cluster: Any) -> None:
    await cluster.with_pool(disks=6, copysets=12)
    tables = cluster.term.context.tables
    disk = cluster.disks[0]
    await create_claim(cluster, "affected", min(tables.copysets_of[disk.id]))
    await create_claim(cluster, "spared", min(tables.copysets.keys() - tables.copysets_of[disk.id]))
    cluster.lose(disk)
    await cluster.beats(6)
    assert read(cluster, "curve_volume_healthy_replicas", "persistentvolumeclaim") == {"affected": 2, "spared": 3}


async def test_new_leader_omits_figures_that_need_reports(pooled: Any) -> None:
    await create_claim(pooled, "data", min(pooled.groups))
    await pooled.lead()
    for name in ("curve_volume_healthy_replicas", "curve_pool_used_bytes", "curve_disk_used_bytes"):
        assert not read(pooled, name)
    for disk in pooled.disks:
        disk.used = 5 * GiB
    await pooled.beats(2)
    assert read(pooled, "curve_pool_used_bytes", "pool") == {"default": 5 * GiB}


async def test_disk_that_failed_before_the_election_does_not_lower_the_used_space(pooled: Any) -> None:
    # The times of heartbeats must be after 1970.
    pooled.clock.ahead = 2e9
    for disk in pooled.disks:
        disk.used = 6 * GiB
    await pooled.beats(1)
    pooled.lose(pooled.disks[0])
    term = await pooled.lead()
    assert not convert.pools(term)[0].HasField("used")
    await pooled.beats(12)
    assert convert.pools(term)[0].used == 6 * GiB
    listed = [message_to_dict(convert.chunkserver(term.context, each)) for each in term.context.tables.disks()]
    assert [each["used"] for each in listed] == [None, 6 * GiB, 6 * GiB]


async def test_remaining_rebuild_bytes_fall_to_zero_during_drain(cluster: Any) -> None:
    await cluster.with_pool(disks=6, copysets=12)
    for disk in cluster.disks:
        disk.used = 6 * GiB
    await cluster.beats(1)
    await cluster.term.admin_states.set_state(1, PENDING)
    assert read(cluster, "curve_rebuild_remaining_bytes") == {"": 6 * GiB}
    await cluster.drive(80)
    assert read(cluster, "curve_rebuild_remaining_bytes") == {"": 0}


def test_early_purges_are_counted() -> None:
    recorder = MdsMetrics(lambda: None, lambda: True)
    before = metrics.registry().get_sample_value("curve_mds_early_purges_total") or 0
    recorder.event("volume_purged_for_space")
    assert metrics.registry().get_sample_value("curve_mds_early_purges_total") == before + 1
