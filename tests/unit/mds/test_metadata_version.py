"""Tests that the MDS refuses to serve when etcd has been rolled back, and only then."""

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from curve_storage.clock import ManualClock
from curve_storage.errors import FailedPrecondition, Fenced, NoSpace, Unauthenticated, Unavailable
from curve_storage.mds import leader_term as term
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.topology.metadata_mark import KEPT_TERMS, MetadataMark, is_from_lost_history
from curve_storage.mds.topology.registry import Registration
from curve_storage.mds.view.reports import DiskState, ServerReport
from curve_storage.model.feature_level import LEVEL
from curve_storage.model.holder import NodeHolder
from curve_storage.units import GiB
from curve_storage.wire.messages import MessageType
from tests.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from conftest import MiniCluster as Cluster
else:
    Cluster = Any


@pytest.fixture
def mini(cluster: Cluster) -> type[Cluster]:
    """Return the cluster class, to create a cluster with a different clock."""
    return type(cluster)


async def restore(cluster: Cluster, backup: dict[str, bytes]) -> None:
    cluster.pairs.clear()
    cluster.pairs.update(backup)
    await cluster.lead()


async def changed(cluster: Cluster) -> None:
    """Run the background work and heartbeats that follow a metadata change."""
    await cluster.term.version_guard.stamp()
    # After an MDS failover, the first round of heartbeats is needed to confirm the metadata.
    await cluster.beats(2)


async def refused(cluster: Cluster, path: str) -> None:
    """Assert that the MDS issues no orders, rejects requests and reports the reason."""
    for disk in cluster.disks:
        with pytest.raises(Unavailable, match="older than the data"):
            await disk.beat()
    stored = dict(cluster.pairs)
    for work in (
        cluster.term.version_guard.wait_confirmed(0),
        cluster.term.attachments.attach(path, 0, holder=NodeHolder("n9"), read_only=False, force=True, timeout=1),
        cluster.term.namespace.create_volume("/new", GiB),
        cluster.term.namespace.delete(path, 0, force=True),
    ):
        with pytest.raises(Unavailable, match="older than the data"):
            await work
    assert cluster.pairs == stored
    (reason,) = cluster.term.health.evaluate()
    assert reason.critical
    assert "newest data directory" in reason.message


async def test_outdated_etcd_backup_is_refused_until_newest_data_returns(pooled: Cluster) -> None:
    await pooled.term.namespace.create_volume("/a", GiB)
    await changed(pooled)
    backup = dict(pooled.pairs)
    await pooled.term.attachments.attach("/a", 0, holder=NodeHolder("n1"), read_only=False, force=False, timeout=1)
    await changed(pooled)
    newest = dict(pooled.pairs)
    await restore(pooled, backup)
    await refused(pooled, "/a")
    # The next leader must refuse too, regardless of which chunkserver reports first.
    await pooled.lead()
    await refused(pooled, "/a")
    await restore(pooled, newest)
    await pooled.beats()
    await pooled.term.version_guard.wait_confirmed(0)
    assert pooled.term.namespace.find_volume("/a", 0).holder == NodeHolder("n1")


@pytest.mark.virtual_time
async def test_leader_reloads_when_newest_metadata_returns(pooled: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader's lease exists in both data sets, so swapping etcd's data does not end its term."""
    monkeypatch.setattr(term, "STAMP_INTERVAL", 0.01)
    await changed(pooled)
    backup = dict(pooled.pairs)
    await pooled.term.namespace.create_volume("/a", GiB)
    await changed(pooled)
    newest = dict(pooled.pairs)
    pooled.pairs.clear()
    pooled.pairs.update(backup)
    for disk in pooled.disks:
        disk.up = False
    leader = await pooled.lead(background=True)
    with pytest.raises(Unavailable, match="older than the data"):
        await pooled.disks[0].beat()
    older = dict(pooled.pairs)
    await asyncio.sleep(0.3)
    assert pooled.pairs == older and not leader.ended.is_set(), "no term after the other on refused metadata"
    pooled.pairs.clear()
    pooled.pairs.update(newest)
    async with asyncio.timeout(10):
        await leader.ended.wait()
    assert pooled.pairs == newest
    await pooled.lead()
    for disk in pooled.disks:
        disk.up = True
    await pooled.beats()
    await pooled.term.version_guard.wait_confirmed(0)
    assert pooled.term.namespace.find_volume("/a", 0)


async def test_up_to_date_backup_is_served(pooled: Cluster) -> None:
    await pooled.term.namespace.create_volume("/a", GiB)
    await changed(pooled)
    await restore(pooled, dict(pooled.pairs))
    await changed(pooled)
    await pooled.term.version_guard.wait_confirmed(0)


async def test_backup_from_several_leader_terms_ago_is_refused(pooled: Cluster) -> None:
    await pooled.term.namespace.create_volume("/a", GiB)
    backup = dict(pooled.pairs)
    for _ in range(3):
        await pooled.lead()
        await changed(pooled)
    await restore(pooled, backup)
    # Start more terms than the rollback discarded, so that the term numbers catch up.
    for _ in range(9):
        await pooled.lead()
    await refused(pooled, "/a")


async def test_chunkserver_that_missed_several_terms_does_not_look_like_rollback(pooled: Cluster) -> None:
    absent = pooled.disks[0]
    absent.up = False
    for number in range(5):
        await pooled.lead()
        await pooled.term.namespace.create_volume(f"/v{number}", GiB)
        await changed(pooled)
    absent.up = True
    await pooled.beats()
    await pooled.term.version_guard.wait_confirmed(0)


def test_metadata_versions_older_than_term_history_are_classified_correctly() -> None:
    terms = [(term, 10 * term) for term in range(100, 100 + KEPT_TERMS)]
    newest = terms[-1][1] + 3
    for mark, expected in (
        (MetadataMark("c", 100, 1000), False),
        (MetadataMark("c", 100, 1009), False),
        # This version has a known term, but a stamp from after the start of the next term.
        (MetadataMark("c", 100, 1010), True),
        (MetadataMark("c", terms[-1][0], newest), False),
        (MetadataMark("c", terms[-1][0], newest + 1), True),
        # This version is from a term before the retained history.
        (MetadataMark("c", 7, 999), False),
        (MetadataMark("c", 7, 1000), True),
    ):
        assert is_from_lost_history(terms, newest, mark) is expected, mark
    assert is_from_lost_history(terms[1:], newest, MetadataMark("c", 7, 999)), (
        "all terms are known: this is none of them"
    )


async def test_metadata_versions_from_other_clusters_or_old_releases_are_ignored(pooled: Cluster) -> None:
    pooled.disks[0].mark = MetadataMark()
    pooled.disks[1].mark = MetadataMark("another cluster", 5, 1 << 40)
    await pooled.beats()
    await pooled.term.version_guard.wait_confirmed(0)


async def test_disk_failure_report_does_not_confirm_metadata(pooled: Cluster) -> None:
    """The report carries no metadata version, although the disk may have seen a newer one."""
    await pooled.term.namespace.create_volume("/a", GiB)
    backup = dict(pooled.pairs)
    await pooled.term.namespace.create_volume("/b", GiB)
    await changed(pooled)
    await restore(pooled, backup)
    pooled.clock.advance(20.0)
    for disk in pooled.disks[:2]:
        beat = ServerReport(disk=DiskState.ERROR, failed_ms=1, failure="I/O error", level=LEVEL)
        await pooled.term.heartbeats.report(
            disk.id, disk.secret, address=disk.address, full=False, beat=beat, replicas=()
        )
    with pytest.raises(Unavailable, match="0 of 3 chunkservers have reported"):
        await pooled.term.version_guard.wait_confirmed(0)
    await refused(pooled, "/a")


async def test_new_leader_waits_for_chunkserver_reports_before_serving(pooled: Cluster) -> None:
    await pooled.lead()
    with pytest.raises(Unavailable, match="0 of 3 chunkservers have reported"):
        await pooled.term.version_guard.wait_confirmed(0)
    await pooled.disks[0].beat()
    await pooled.disks[1].beat()
    with pytest.raises(Unavailable, match="2 of 3"):
        # The third chunkserver may have seen a newer version.
        await pooled.term.version_guard.wait_confirmed(0)
    pooled.clock.advance(1.0)
    # The third chunkserver has not reported in time, so a majority is enough.
    await pooled.term.version_guard.wait_confirmed(0)


async def test_calls_that_wait_for_a_new_leader_continue_one_at_a_time(pooled: Cluster) -> None:
    guard = (await pooled.lead()).version_guard
    calls = [asyncio.create_task(guard.wait_confirmed(60)) for _ in range(200)]
    with pytest.raises(Unavailable, match="0 of 3"):
        await guard.wait_confirmed(0.01)
    for disk in pooled.disks:
        await disk.beat()
    await calls[0]
    assert sum(call.done() for call in calls) < 10
    await asyncio.gather(*calls)


async def test_new_leader_stops_waiting_for_permanently_lost_chunkservers(pooled: Cluster) -> None:
    await pooled.lead()
    pooled.clock.advance(60.0)
    with pytest.raises(Unavailable, match="0 of 3"):
        # Without any report, the leader cannot tell whether its metadata is the newest.
        await pooled.term.version_guard.wait_confirmed(0)
    await pooled.lead()
    await pooled.disks[0].beat()
    pooled.clock.advance(9.0)
    with pytest.raises(Unavailable, match="1 of 3"):
        await pooled.term.version_guard.wait_confirmed(0)
    pooled.clock.advance(1.0)
    # The leader must eventually serve, so that the replicas of the lost chunkservers can be rebuilt.
    await pooled.term.version_guard.wait_confirmed(0)


async def test_new_disks_can_join_after_all_old_disks_are_lost(pooled: Cluster) -> None:
    """A new disk cannot confirm the metadata, however early it registers."""
    for disk in pooled.disks:
        disk.up = False
    await pooled.lead()
    fresh = Registration("uuid-9", "", "10.0.0.9:8200", "server-9", "zone-9")
    await pooled.term.topology.register(fresh)
    pooled.clock.advance(pooled.config.heartbeat.offline_after - 1)
    with pytest.raises(Unavailable, match="0 of 3"):
        await pooled.term.version_guard.wait_confirmed(0)
    pooled.clock.advance(1.0)
    await pooled.term.version_guard.wait_confirmed(0)


async def test_rejected_metadata_does_not_update_versions_on_disks(pooled: Cluster) -> None:
    """The MDS starts on old etcd data, and a chunkserver that was offline reports first."""
    absent = pooled.disks[0]
    await changed(pooled)
    absent.up = False
    old = dict(pooled.pairs)
    await pooled.term.namespace.create_volume("/a", GiB)
    await changed(pooled)
    newest = dict(pooled.pairs)
    absent.up = True
    await restore(pooled, old)
    await absent.beat()
    with pytest.raises(Unavailable, match="older than the data"):
        await pooled.disks[1].beat()
    await restore(pooled, newest)
    await pooled.beats()
    await pooled.term.version_guard.wait_confirmed(0)


async def test_leader_serves_when_etcd_is_too_full_for_version_update(
    pooled: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pooled.term.namespace.create_volume("/a", GiB)
    await changed(pooled)
    before = [disk.mark for disk in pooled.disks]

    async def full(*_: object) -> None:
        raise NoSpace("etcd's database is full")

    with monkeypatch.context() as patch:
        patch.setattr(MemoryStore, "commit", full)
        await pooled.lead()
        await pooled.beats(2)
        await pooled.term.version_guard.wait_confirmed(0)
        with pytest.raises(NoSpace):
            await pooled.term.namespace.create_volume("/b", GiB)
        assert [disk.mark for disk in pooled.disks] == before
    await pooled.term.namespace.create_volume("/b", GiB)
    backup = dict(pooled.pairs)
    await changed(pooled)
    assert all(disk.mark.stamp > old.stamp for disk, old in zip(pooled.disks, before, strict=True))
    await restore(pooled, backup)
    await refused(pooled, "/a")


async def test_session_ttl_starts_when_metadata_is_confirmed(pooled: Cluster) -> None:
    """Clients cannot renew their sessions before then."""
    entry = await pooled.term.namespace.create_volume("/a", GiB)
    await pooled.term.opener.open("/a", 0, epoch=0, write=True, client="database", timeout=1)
    await pooled.lead()
    pooled.clock.advance(2 * pooled.config.session_ttl)
    await pooled.disks[0].beat()
    await pooled.term.version_guard.wait_confirmed(0)
    assert pooled.term.sessions.live_writers(entry.id)


async def test_ids_are_not_reused_after_undetected_rollback(mini: type[Cluster], config: MdsConfig) -> None:
    """Epochs, generations and chunk IDs are derived from time, which covers rollbacks too short to detect."""
    cluster = mini(config, ManualClock())
    await cluster.lead()
    await cluster.with_pool()
    entry = await cluster.term.namespace.create_volume("/a", GiB)

    async def use(node: str) -> tuple[int, int, int]:
        attach = cluster.term.attachments.attach(
            "/a", 0, holder=NodeHolder(node), read_only=False, force=True, timeout=1
        )
        epoch = (await attach).epoch
        open_ = cluster.term.opener.open("/a", 0, epoch=epoch, write=True, client=node, timeout=1)
        session = (await open_).session
        allocate = cluster.term.segments.allocate(entry.id, 0, session=session.id, epoch=epoch, timeout=1)
        return epoch, session.generation, (await allocate).first_chunk

    await cluster.term.opener.open("/a", 0, epoch=0, write=True, client="x", timeout=1)
    lagging = dict(cluster.pairs)
    lost = await use("n1")
    await restore(cluster, lagging)
    cluster.clock.advance(2.0)
    await cluster.beats()
    assert all(new > old for new, old in zip(await use("n2"), lost, strict=True))
    # Even with an MDS clock in the next century, epochs and generations must leave room for further increments.
    cluster.clock.advance(2.6e9)
    await cluster.beats()
    assert max((await use("n3"))[:2]) < 1 << 31


async def test_session_newer_than_volume_record_is_fenced(pooled: Cluster) -> None:
    entry = await pooled.term.namespace.create_volume("/a", GiB)
    old = dict(pooled.pairs)
    opened = await pooled.term.opener.open("/a", 0, epoch=0, write=True, client="c", timeout=1)
    await restore(pooled, old)
    with pytest.raises(Fenced, match="has not issued"):
        await pooled.term.opener.refresh(entry.id, opened.session.id)
    # A client's newer session affects only its own volume. The MDS continues to serve other requests.
    await pooled.term.namespace.create_volume("/b", GiB)


async def test_version_seen_by_only_one_disk_is_eventually_ignored(pooled: Cluster) -> None:
    """The other disks have moved on, so stopping the cluster would lose more than it could recover."""
    await changed(pooled)
    old = dict(pooled.pairs)
    await pooled.term.namespace.create_volume("/lost", GiB)
    await pooled.term.version_guard.stamp()
    away = pooled.disks[0]
    # Only this chunkserver receives the new version.
    await away.beat()
    away.up = False
    await restore(pooled, old)
    await pooled.beats(int(pooled.config.heartbeat.offline_after))
    await changed(pooled)
    away.up = True
    for _ in range(2):
        await pooled.beats(2)
        await pooled.term.namespace.create_volume(f"/later{pooled.term_number}", GiB)
        await pooled.lead()
    await pooled.beats(2)
    gone_on = dict(pooled.pairs)
    await pooled.term.namespace.create_volume("/new", GiB)
    await changed(pooled)
    await restore(pooled, gone_on)
    await refused(pooled, "/later3")


async def test_newer_version_is_not_ignored_while_most_disks_are_silent(pooled: Cluster) -> None:
    await pooled.term.namespace.create_volume("/a", GiB)
    backup = dict(pooled.pairs)
    await pooled.term.namespace.create_volume("/b", GiB)
    await changed(pooled)
    await restore(pooled, backup)
    pooled.clock.advance(10 * pooled.config.heartbeat.offline_after)
    await pooled.term.version_guard.wait_confirmed(0)
    await pooled.term.version_guard.stamp()
    for disk in pooled.disks:
        with pytest.raises(Unavailable, match="older than the data"):
            await disk.beat()


async def test_unknown_disk_stops_mds_only_if_it_belongs_to_this_cluster(pooled: Cluster) -> None:
    cluster = pooled.term.context.tables.cluster
    assert cluster is not None
    wish = Registration("uuid-9", "secret", "10.0.0.9:8200", "server-9", "zone-9", mark=MetadataMark("another"))
    with pytest.raises(Unauthenticated, match="does not know"):
        await pooled.term.topology.register(wish)
    # A disk of another cluster is rejected without affecting this one.
    await pooled.beats()
    wish = replace(wish, mark=MetadataMark(cluster.cluster_id))
    with pytest.raises(Unavailable, match="is not in the metadata"):
        await pooled.term.topology.register(wish)
    with pytest.raises(Unavailable, match="is not in the metadata"):
        await pooled.term.namespace.create_volume("/a", GiB)


@pytest.mark.parametrize("taken_id", [1, 2], ids=["in use", "declared lost"])
async def test_survivor_is_not_told_to_erase_itself_after_an_empty_disk_has_taken_its_id(
    cluster: Cluster, taken_id: int
) -> None:
    await cluster.add_disks(2)
    await cluster.term.rescue.declare_lost([2])
    survivor = cluster.disks[0]
    survivor.secret = "from the former cluster"
    survivor.mark = MetadataMark("former", 5, 100)
    survivor.id = taken_id
    with pytest.raises(Unauthenticated, match="do not erase"):
        await survivor.beat()
    assert cluster.words()[1] == ["metadata_lost"]


async def test_registration_also_detects_metadata_rollback(pooled: Cluster) -> None:
    await pooled.term.namespace.create_volume("/a", GiB)
    await pooled.lead()
    for disk in pooled.disks:
        await disk.register()
    await pooled.term.version_guard.wait_confirmed(0)
    backup = dict(pooled.pairs)
    await pooled.term.namespace.create_volume("/b", GiB)
    await changed(pooled)
    await restore(pooled, backup)
    with pytest.raises(Unavailable, match="older than the data"):
        await pooled.disks[0].register()


async def test_version_guard_requests_report_from_every_chunkserver(
    pooled: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = []

    async def call(address: str, type: int, meta: bytes, timeout: float) -> None:
        asked.append((address, type))
        raise Unavailable("not there")

    monkeypatch.setattr(pooled.term.version_guard, "_transport", type("Wire", (), {"call": staticmethod(call)}))
    await pooled.term.version_guard.request_reports()
    assert sorted(asked) == [(disk.address, MessageType.REPORT) for disk in pooled.disks]


async def test_attach_fails_when_copyset_has_newer_epoch_than_metadata(pooled: Cluster) -> None:
    """This catches changes made too shortly before the rollback for any disk to have recorded their version."""
    from curve_storage.errors import Fenced

    entry = await pooled.term.namespace.create_volume("/a", GiB)
    opened = await pooled.term.opener.open("/a", 0, epoch=0, write=True, client="c", timeout=1)
    await pooled.term.segments.allocate(entry.id, 0, session=opened.session.id, epoch=1, timeout=1)

    def refuse(kind: int, key: tuple[int, int]) -> None:
        raise Fenced("a newer writer has the volume (epoch 8)")

    pooled.before_frame = refuse
    with pytest.raises(FailedPrecondition, match="newer writer than the metadata"):
        await pooled.term.attachments.attach("/a", 0, holder=NodeHolder("n1"), read_only=False, force=True, timeout=1)
