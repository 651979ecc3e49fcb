"""Tests for tracking node liveness at the MDS and fencing unresponsive nodes."""

from typing import Any

import pytest

from curve_storage.errors import FailedPrecondition, Fenced, PermissionDenied, Unavailable
from curve_storage.mds.api import convert
from curve_storage.mds.state.records import MountRecord
from curve_storage.model.holder import NodeHolder
from curve_storage.rpc.overload import MAX_STRETCH, MIN_LATE_CALLS, OverloadDetector
from curve_storage.units import GiB

Cluster = Any  # At run time, this is conftest.MiniCluster.


async def written(cluster: Cluster, path: str, node: str) -> Any:
    term = cluster.term
    await term.namespace.create_volume(path, GiB)
    await term.attachments.attach(
        path, 0, holder=NodeHolder(node), read_only=False, force=False, timeout=3, by="driver"
    )
    opened = await term.opener.open(path, 0, epoch=0, write=True, client="c", timeout=3)
    await term.segments.allocate(opened.entry.id, 0, session=opened.session.id, epoch=opened.session.epoch, timeout=3)
    term.node_liveness.record_session_contact(opened.entry, opened.session)
    return opened


async def test_fencing_unresponsive_node_affects_only_requested_volumes_it_holds(pooled: Cluster) -> None:
    a, b, c = [await written(pooled, *each) for each in (("/a", "n1"), ("/b", "n1"), ("/c", "n2"))]
    await pooled.beats(19)
    with pytest.raises(FailedPrecondition, match="silent for only 19 s"):
        # A node is never fenced before it has missed two refreshes, even if the caller asks for a shorter wait.
        await pooled.term.node_liveness.fence("n1", 1, [a.entry.id], 3)
    await pooled.beats(1)
    pooled.frames.clear()
    for _ in range(2):
        await pooled.term.node_liveness.fence("n1", 20, [a.entry.id, c.entry.id], 3)
        assert {each[:2] for each in pooled.fences()} == {(a.entry.id, a.session.epoch + 1)}
    term = await pooled.lead()
    await pooled.beats(1)
    with pytest.raises(Fenced):
        await term.opener.refresh(a.entry.id, a.session.id)
    for other in (b, c):
        await term.opener.refresh(other.entry.id, other.session.id)
    assert len(term.node_liveness.holdings()["n1"].volumes) == 2, "it stays the holder"


async def test_one_session_of_each_node_is_its_heartbeat_until_it_falls_silent(pooled: Cluster) -> None:
    opened = [await written(pooled, *each) for each in (("/a", "n1"), ("/b", "n1"), ("/c", "n2"))]

    def refresh(*numbers: int) -> list[int]:
        return [pooled.term.node_liveness.record_session_contact(opened[n].entry, opened[n].session) for n in numbers]

    for _ in range(5):
        await pooled.beats(2)
        assert refresh(1, 0, 2) == [0, 2000, 2000]
    await pooled.beats(10)
    assert refresh(1, 0) == [2000, 0]


async def test_node_silence_timer_restarts_after_mds_failover(pooled: Cluster) -> None:
    opened = await written(pooled, "/a", "n1")
    await pooled.beats(40)
    assert pooled.term.node_liveness.holdings()["n1"].silent == 40
    term = await pooled.lead()
    await pooled.beats(5)
    assert term.node_liveness.holdings()["n1"].silent <= 5
    with pytest.raises(FailedPrecondition):
        await term.node_liveness.fence("n1", 30, [opened.entry.id], 3)


async def test_overload_of_the_mds_neither_ends_sessions_nor_lets_a_node_be_fenced(pooled: Cluster) -> None:
    opened = await written(pooled, "/a", "n1")
    term = pooled.term
    detector = OverloadDetector(pooled.clock.monotonic, term.allow_for_overload)

    async def serve(seconds: int, waits: list[float]) -> None:
        for _ in range(seconds):
            await pooled.beats()
            for wait in waits:
                detector.record_wait("RefreshSession", wait)

    await serve(100, [3.0] * 200)
    assert not await term.sessions.expire()
    with pytest.raises(FailedPrecondition):
        await term.node_liveness.fence("n1", 30, [opened.entry.id], 3)
    # Late calls from one slow node are no overload.
    await serve(31, [0.0, *[3.0] * 50])
    assert await term.sessions.expire() == [opened.session]
    await term.node_liveness.fence("n1", 30, [opened.entry.id], 3)


async def test_lasting_overload_does_not_keep_a_dead_node_from_being_fenced(pooled: Cluster) -> None:
    opened = await written(pooled, "/a", "n1")
    term = pooled.term
    detector = OverloadDetector(pooled.clock.monotonic, term.allow_for_overload)
    for _ in range(MAX_STRETCH * 31):
        await pooled.beats()
        for _ in range(MIN_LATE_CALLS):
            detector.record_wait("RefreshSession", 1000.0)
    assert await term.sessions.expire() == [opened.session]
    await term.node_liveness.fence("n1", 30, [opened.entry.id], 3)


async def test_backlog_of_other_calls_does_not_keep_a_dead_node_from_being_fenced(pooled: Cluster) -> None:
    opened = await written(pooled, "/a", "n1")
    term = pooled.term
    detector = OverloadDetector(pooled.clock.monotonic, term.resume)
    for _ in range(31):
        await pooled.beats()
        for _ in range(200):
            detector.record_wait("/curve.mds.v1.Namespace/OpenVolume", 3.0)
    assert await term.sessions.expire() == [opened.session]
    await term.node_liveness.fence("n1", 30, [opened.entry.id], 3)


async def test_remote_reader_or_new_attachment_does_not_prove_node_alive(pooled: Cluster) -> None:
    await written(pooled, "/a", "n1")
    await pooled.beats(10)
    term = pooled.term
    reader = await term.opener.open("/a", 0, epoch=0, write=False, client="c", timeout=3)
    term.node_liveness.record_session_contact(reader.entry, reader.session)
    await term.namespace.create_volume("/b", GiB)
    await term.attachments.attach("/b", 0, holder=NodeHolder("n1"), read_only=False, force=False, timeout=3)
    assert term.node_liveness.holdings()["n1"].silent == 10


async def test_failed_node_fence_is_completed_on_retry(pooled: Cluster) -> None:
    opened = await written(pooled, "/a", "n1")
    await pooled.beats(30)
    for disk in pooled.disks:
        disk.up = False
    with pytest.raises(Unavailable):
        await pooled.term.node_liveness.fence("n1", 30, [opened.entry.id], 0.5)
    for disk in pooled.disks:
        disk.up = True
    pooled.frames.clear()
    await pooled.term.node_liveness.fence("n1", 30, [opened.entry.id], 3)
    assert {each[:2] for each in pooled.fences()} == {(opened.entry.id, opened.session.epoch + 1)}


async def test_attached_by_is_cleared_on_release(pooled: Cluster) -> None:
    assert (await written(pooled, "/a", "n1")).entry.attached_by == "driver"
    attachments = pooled.term.attachments
    assert (await attachments.release("/a", 0, holder=NodeHolder("n1"))).attached_by == ""
    again = await attachments.attach("/a", 0, holder=NodeHolder("n1"), read_only=False, force=False, timeout=3)
    assert again.attached_by == ""


async def test_mount_that_a_restore_has_found_is_listed_without_a_node(pooled: Cluster) -> None:
    term = pooled.term
    await term.context.state.commit(MountRecord(id=7, filesystem=9, node="", path=""))
    reply = await convert.nodes(term.context, term.node_liveness.holdings(), 0)
    assert not reply.nodes
    assert [(each.id, each.filesystem) for each in reply.unclaimed_mounts] == [(7, "")]


async def test_node_fenced_before_opening_volume_cannot_open_it_later(pooled: Cluster) -> None:
    """Its kubelet resumes staging when it returns, possibly with a certificate that has no node name."""
    term = pooled.term
    attachments = pooled.term.attachments
    await term.namespace.create_volume("/a", GiB)
    old = await attachments.attach("/a", 0, holder=NodeHolder("n1"), read_only=False, force=False, timeout=3)
    term.node_liveness.holdings()
    await pooled.beats(30)
    await term.node_liveness.fence("n1", 30, [old.id], 3)
    await attachments.release("/a", 0, holder=NodeHolder("n1"))
    new = await attachments.attach("/a", 0, holder=NodeHolder("n2"), read_only=False, force=False, timeout=3)
    opened = await pooled.term.opener.open("/a", 0, epoch=new.epoch, write=True, client="c", timeout=3, host="two")
    with pytest.raises(Fenced):
        await pooled.term.opener.open("/a", 0, epoch=old.epoch, write=True, client="c", timeout=3, host="one")
    await pooled.term.opener.refresh(old.id, opened.session.id)


async def test_node_reports_only_its_own_volumes_as_broken_and_must_repeat_that(pooled: Cluster) -> None:
    own, other = [(await written(pooled, *each)).entry.id for each in (("/a", "n1"), ("/b", "n2"))]
    broken = pooled.term.broken_volumes
    with pytest.raises(PermissionDenied):
        broken.report("n2", other, "read-only", caller="n1")
    for volume in (own, other, 999):
        broken.report("n1", volume, "read-only", caller="n1")
    await pooled.beats(9)
    assert broken.current() == [("n1", own, "read-only")]
    await pooled.beats(2)
    assert not broken.current()


async def test_mount_is_silent_although_another_mount_of_its_node_is_not(pooled: Cluster) -> None:
    mounts = [MountRecord(id=number, filesystem=9, node="n1", path="/mnt") for number in (7, 8)]
    await pooled.term.context.state.commit(*mounts)
    liveness = (await pooled.lead()).node_liveness
    await pooled.beats(40)
    liveness.record_mount_contact(mounts[1])
    assert liveness.holdings()["n1"].silent == liveness.mount_silence(mounts[1]) == 0
    assert liveness.mount_silence(mounts[0]) > 30
    liveness.extend_deadlines(30)
    assert 0 < liveness.mount_silence(mounts[0]) <= 10
    assert (await pooled.lead()).node_liveness.mount_silence(mounts[0]) < 10
