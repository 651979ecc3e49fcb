"""Tests for attaching volumes, fencing earlier writers, client sessions and segment allocation."""

import asyncio
from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.errors import (
    Aborted,
    FailedPrecondition,
    Fenced,
    InUse,
    InvalidArgument,
    NotFound,
    OutOfRange,
    PermissionDenied,
    Unavailable,
)
from curve_storage.mds.view.reports import OnlineState
from curve_storage.model.holder import NodeHolder
from curve_storage.units import CHUNKS_PER_SEGMENT, GiB
from curve_storage.wire.messages import MessageType

Cluster = Any


async def attach(cluster: Cluster, path: str, node: str, *, force: bool = False, read_only: bool = False) -> Any:
    return await cluster.term.attachments.attach(
        path, 0, holder=NodeHolder(node), read_only=read_only, force=force, timeout=3
    )


async def open_(cluster: Cluster, path: str, *, epoch: int = 0, write: bool = True, host: str = "") -> Any:
    return await cluster.term.opener.open(path, 0, epoch=epoch, write=write, client="c", timeout=3, host=host)


async def allocate(cluster: Cluster, opened: Any, offset: int = 0) -> Any:
    return await cluster.term.segments.allocate(
        opened.entry.id, offset, session=opened.session.id, epoch=opened.session.epoch, timeout=3
    )


async def test_attach_is_idempotent_and_exclusive(pooled: Cluster) -> None:
    await pooled.term.namespace.create_volume("/a", GiB)
    first = await attach(pooled, "/a", "n1")
    assert (first.epoch, first.holder) == (2, NodeHolder("n1"))
    assert (await attach(pooled, "/a", "n1")).epoch == first.epoch
    with pytest.raises(InUse, match="node n1") as caught:
        await attach(pooled, "/a", "n2")
    assert "force" in caught.value.todo
    taken = await attach(pooled, "/a", "n2", force=True)
    assert (taken.epoch, taken.holder) == (3, NodeHolder("n2"))
    # A release by a node that does not hold the volume changes nothing.
    released = await pooled.term.attachments.release("/a", 0, holder=NodeHolder("n1"))
    assert released.holder == NodeHolder("n2")
    assert (await pooled.term.attachments.release("/a", 0, holder=None)).holder is None


async def test_forced_attach_fences_every_copyset_before_returning(pooled: Cluster) -> None:
    made = await pooled.term.namespace.create_volume("/a", 3 * GiB)
    await attach(pooled, "/a", "n1")
    opened = await open_(pooled, "/a")
    await allocate(pooled, opened)
    used = set(pooled.term.context.tables.segments[made.id].copysets())
    assert len(used) == 6
    pooled.frames.clear()

    stored: list[int] = []
    pooled.before_frame = lambda kind, key: stored.append(pooled.term.context.tables.entries[made.id].epoch)
    taken = await attach(pooled, "/a", "n2", force=True)
    assert set(pooled.fences()) == {(made.id, 3, key) for key in used}
    # The new epoch was persisted before the first FENCE request was sent.
    assert set(stored) == {3}
    assert taken.fenced_epoch == 3

    with pytest.raises(Fenced):
        await open_(pooled, "/a", epoch=opened.session.epoch)
    with pytest.raises(Fenced):
        await allocate(pooled, opened, GiB)
    with pytest.raises(Fenced):
        await pooled.term.opener.refresh(made.id, opened.session.id)
    with pytest.raises(InvalidArgument, match="never had epoch 9"):
        await open_(pooled, "/a", epoch=9)


async def test_fence_without_quorum_names_copyset_and_completes_on_retry(pooled: Cluster) -> None:
    made = await pooled.term.namespace.create_volume("/a", GiB)
    await attach(pooled, "/a", "n1")
    opened = await open_(pooled, "/a")
    await allocate(pooled, opened)
    for disk in pooled.disks[:2]:
        disk.up = False
    with pytest.raises(Unavailable, match=r"copyset 1/\d") as caught:
        await attach(pooled, "/a", "n2", force=True)
    assert caught.value.todo
    # The epoch has been incremented. No client may open the volume until fencing completes, even after an MDS failover.
    await pooled.lead()
    assert pooled.term.context.tables.entries[made.id].epoch == 3
    with pytest.raises(Unavailable):
        await open_(pooled, "/a")
    with pytest.raises(Fenced):
        await pooled.term.opener.refresh(made.id, opened.session.id)
    for disk in pooled.disks:
        disk.up = True
    await pooled.beats(2)
    pooled.frames.clear()
    assert (await attach(pooled, "/a", "n2")).epoch == 3
    assert len(pooled.fences()) == 6
    assert (await open_(pooled, "/a")).session.epoch == 3


async def test_copyset_is_fenced_before_volume_allocates_first_segment_in_it(pooled: Cluster) -> None:
    made = await pooled.term.namespace.create_volume("/a", 3 * GiB)
    await attach(pooled, "/a", "n1")
    await open_(pooled, "/a")
    await pooled.term.attachments.release("/a", 0, holder=NodeHolder("n1"))
    assert (await attach(pooled, "/a", "n1")).epoch == 3
    opened = await open_(pooled, "/a")
    assert not pooled.fences()
    present: list[int] = []
    pooled.before_frame = lambda kind, key: present.append(len(pooled.term.context.tables.segments.get(made.id, ())))
    await allocate(pooled, opened)
    assert len(pooled.fences()) == 6 and set(present) == {0}
    await allocate(pooled, opened, GiB)
    # These copysets are already fenced at this epoch, so no further request is sent.
    assert len(pooled.fences()) == 6
    for disk in pooled.disks[:2]:
        disk.up = False


async def test_fence_follows_redirect_to_new_copyset_leader(pooled: Cluster) -> None:
    await pooled.term.namespace.create_volume("/a", GiB)
    await attach(pooled, "/a", "n1")
    await allocate(pooled, await open_(pooled, "/a"))
    for key, (epoch, members, leader) in list(pooled.groups.items()):
        other = next(m for m in members if m != leader)
        # Change the leader without reporting the change to the MDS.
        pooled.groups[key] = (epoch, members, other)
    pooled.frames.clear()
    await attach(pooled, "/a", "n2", force=True)
    assert len(pooled.fences()) == 6


async def test_each_open_for_write_increments_generation(pooled: Cluster) -> None:
    made = await pooled.term.namespace.create_volume("/a", GiB)
    await attach(pooled, "/a", "n1")
    first = await open_(pooled, "/a")
    second = await open_(pooled, "/a")
    assert (first.session.generation, second.session.generation) == (1, 2)
    with pytest.raises(Fenced, match="newer writer"):
        await pooled.term.opener.refresh(made.id, first.session.id)
    reader = await open_(pooled, "/a", write=False)
    assert reader.session.generation == 2
    assert reader.token.startswith(f"volume:{made.id}|2|r|".encode())
    assert second.token.startswith(f"volume:{made.id}|2|rw|".encode())
    with pytest.raises(PermissionDenied):
        await allocate(pooled, reader)
    # The generation is persisted, so it survives an MDS failover.
    await pooled.lead()
    assert (await open_(pooled, "/a")).session.generation == 3


async def test_delayed_open_attempt_does_not_fence_its_own_client(pooled: Cluster) -> None:
    made = await pooled.term.namespace.create_volume("/a", GiB)
    await attach(pooled, "/a", "n1")

    async def attempt(number: int, opener: int = 7) -> Any:
        return await pooled.term.opener.open(
            "/a", 0, epoch=0, write=True, client="c", timeout=3, opener=opener, attempt=number
        )

    second = await attempt(2)
    assert (await attempt(2)).session.id == second.session.id, "sent twice, by a retry on another connection"
    for _ in range(2):
        with pytest.raises(Aborted, match="attempt 1 to open the volume came after attempt 2"):
            await attempt(1)
        # The next MDS leader must reject the delayed attempt too.
        await pooled.lead()
    await pooled.term.opener.refresh(made.id, second.session.id)
    third = await attempt(3)
    assert third.session.generation == second.session.generation + 1
    other = await attempt(1, opener=8)
    assert other.session.generation == third.session.generation + 1, "another one's count says nothing of ours"
    with pytest.raises(Fenced):
        await pooled.term.opener.refresh(made.id, third.session.id)


async def test_read_only_attachment_cannot_be_opened_for_writing(pooled: Cluster) -> None:
    await pooled.term.namespace.create_volume("/a", GiB)
    await attach(pooled, "/a", "n1", read_only=True)
    with pytest.raises(PermissionDenied, match="read-only"):
        await open_(pooled, "/a")
    await open_(pooled, "/a", write=False)


@pytest.mark.parametrize("read_only", [False, True])
async def test_reattach_with_other_access_mode_is_rejected(pooled: Cluster, read_only: bool) -> None:
    await pooled.term.namespace.create_volume("/a", GiB)
    held = await attach(pooled, "/a", "n1", read_only=read_only)
    with pytest.raises(FailedPrecondition, match="already"):
        await attach(pooled, "/a", "n1", read_only=not read_only)
    assert pooled.term.namespace.find("/a", 0) == held
    # A restarted data process reopens the volume in the same way.
    await open_(pooled, "/a", epoch=held.epoch, write=not read_only)
    await pooled.term.attachments.release("/a", 0, holder=NodeHolder("n1"))
    assert (await attach(pooled, "/a", "n1", read_only=not read_only)).read_only_attach is not read_only


async def test_expired_session_can_be_renewed_if_no_other_writer_opened_volume(pooled: Cluster) -> None:
    made = await pooled.term.namespace.create_volume("/a", GiB)
    opened = await open_(pooled, "/a")
    pooled.clock.advance(20)
    await pooled.term.opener.refresh(made.id, opened.session.id)
    pooled.clock.advance(20)
    assert not await pooled.term.sessions.expire()
    pooled.clock.advance(11)
    assert [s.id for s in await pooled.term.sessions.expire()] == [opened.session.id]
    assert not pooled.term.sessions.live_writers(made.id)
    # The client was only paused. No other client has opened the volume, so it may continue.
    await pooled.term.opener.refresh(made.id, opened.session.id)
    assert len(pooled.term.sessions.live_writers(made.id)) == 1
    with pytest.raises(InvalidArgument):
        await pooled.term.opener.refresh(made.id, "nonsense")
    with pytest.raises(NotFound):
        await pooled.term.opener.refresh(12345, opened.session.id)


async def test_mds_pause_does_not_count_towards_liveness_timeouts(pooled: Cluster) -> None:
    await pooled.term.namespace.create_volume("/a", GiB)
    await open_(pooled, "/a")
    await pooled.beats(1)
    monitor = pooled.term.context.monitor
    presence = pooled.term.node_liveness
    await pooled.term.namespace.create_volume("/b", GiB)
    await pooled.term.attachments.attach("/b", 0, holder=NodeHolder("n1"), read_only=False, force=False, timeout=5)
    presence.record_contact("n1", "session")
    pooled.clock.advance(31)
    pooled.term.resume(30)
    assert presence.holdings()["n1"].silent == pytest.approx(1)
    assert {monitor.online(each, pooled.clock.monotonic()) for each in monitor.servers} == {OnlineState.ONLINE}
    assert not await pooled.term.sessions.expire()
    pooled.clock.advance(30)
    assert await pooled.term.sessions.expire()


async def test_session_survives_mds_failover(pooled: Cluster) -> None:
    made = await pooled.term.namespace.create_volume("/a", 2 * GiB)
    opened = await open_(pooled, "/a")
    pooled.clock.advance(29)
    await pooled.lead()
    await pooled.beats(3)
    await pooled.term.opener.refresh(made.id, opened.session.id)
    assert (await allocate(pooled, opened, GiB)).index == 1


async def test_segment_allocation_is_idempotent_and_balanced(pooled: Cluster) -> None:
    made = await pooled.term.namespace.create_volume("/a", 3 * GiB)
    opened = await open_(pooled, "/a")
    assert pooled.term.segments.get(made.id, 5) is None
    both = await asyncio.gather(allocate(pooled, opened), allocate(pooled, opened))
    assert both[0] == both[1]
    second = await allocate(pooled, opened, 2 * GiB)
    ids = [chunk for segment in (both[0], second) for chunk, _ in segment.chunks()]
    assert len(set(ids)) == 2 * CHUNKS_PER_SEGMENT
    tally = pooled.term.context.tables.chunks_in
    assert sum(tally.values()) == 2 * CHUNKS_PER_SEGMENT
    assert max(tally.values()) - min(tally.values()) <= 2
    with pytest.raises(OutOfRange):
        await allocate(pooled, opened, 3 * GiB)
    entry = pooled.term.namespace.find_volume("/a", 0)
    assert pooled.term.context.tables.allocated(entry.id) == 2 * GiB


@pytest.mark.parametrize("width", [1, 4])
async def test_segment_spans_configured_number_of_copysets(cluster: Cluster, width: int) -> None:
    cluster.config = cluster.config.model_copy(update={"copysets_per_segment": width})
    await cluster.lead()
    await cluster.with_pool()
    await cluster.term.namespace.create_volume("/a", 3 * GiB)
    opened = await open_(cluster, "/a")
    segments = [await allocate(cluster, opened, index * GiB) for index in range(3)]
    copysets = [{copyset for _, copyset in segment.chunks()} for segment in segments]
    assert [len(each) for each in copysets] == [width] * 3
    assert len(set.union(*copysets)) == min(3 * width, len(cluster.groups)), "on others, while there are any"


@pytest.mark.parametrize(("disks", "replicas", "width"), [(3, 3, 1), (6, 3, 2), (12, 3, 4), (18, 3, 4), (6, 1, 1)])
async def test_segment_spans_more_copysets_by_default_if_the_pool_has_disks_for_them(
    cluster: Cluster, disks: int, replicas: int, width: int
) -> None:
    cluster.config = cluster.config.model_copy(update={"copysets_per_segment": None})
    await cluster.lead()
    await cluster.with_pool(disks, copysets=2 * disks, replicas=replicas)
    await cluster.term.namespace.create_volume("/a", GiB)
    segment = await allocate(cluster, await open_(cluster, "/a"), 0)
    assert len({copyset for _, copyset in segment.chunks()}) == width


async def allocate_in_turns(cluster: Cluster, paths: list[str], segments: int) -> list[Counter[int]]:
    """Allocate new volumes completely, and return for each the number of its segments in each copyset."""
    tallies = [Counter[int]() for _ in paths]
    for path in paths:
        await cluster.term.namespace.create_volume(path, segments * GiB)
    sessions = [await open_(cluster, path) for path in paths]
    for index in range(segments):
        for opened, tally in zip(sessions, tallies, strict=True):
            segment = await allocate(cluster, opened, index * GiB)
            tally.update({copyset for _, copyset in segment.chunks()})
    return tallies


async def start_with_default_placement(cluster: Cluster, capacity: int, copysets: int = 24) -> None:
    cluster.config = cluster.config.model_copy(update={"copysets_per_segment": None})
    await cluster.lead()
    await cluster.with_pool(3, copysets=copysets, capacity=capacity)
    await cluster.drive(100)


async def test_volume_stays_with_few_copysets_and_one_leader_on_the_same_disks(cluster: Cluster) -> None:
    await start_with_default_placement(cluster, 1000 * GiB)
    first, second = await allocate_in_turns(cluster, ["/a", "/b"], 48)
    leaders = {key[1]: leader for key, (_, _, leader) in cluster.groups.items()}
    for tally in first, second:
        assert len(tally) == 2 and len({leaders[copyset] for copyset in tally}) == 1
    assert not first.keys() & second.keys()


@pytest.mark.parametrize(("capacity", "segments", "largest"), [(48, 8, 2), (240, 36, 10), (1200, 180, 50)])
async def test_copyset_is_not_packed_beyond_what_can_be_balanced(
    cluster: Cluster, capacity: int, segments: int, largest: int
) -> None:
    await start_with_default_placement(cluster, capacity * GiB)
    (tally,) = await allocate_in_turns(cluster, ["/a"], segments)
    assert max(tally.values()) == largest and len(tally) == 4


async def test_chunk_ids_stay_unique_across_leader_changes(pooled: Cluster) -> None:
    await pooled.term.namespace.create_volume("/a", 20 * GiB)
    opened = await open_(pooled, "/a")
    ids: list[int] = []
    for index in range(8):
        segment = await allocate(pooled, opened, index * GiB)
        ids += [chunk for chunk, _ in segment.chunks()]
        await pooled.lead()
        await pooled.beats(1)
    assert len(ids) == len(set(ids)) == 8 * CHUNKS_PER_SEGMENT


async def test_allocation_without_copyset_leaders_raises_unavailable(pooled: Cluster) -> None:
    await pooled.term.namespace.create_volume("/a", GiB)
    opened = await open_(pooled, "/a")
    for disk in pooled.disks:
        disk.up = False
    pooled.clock.advance(20)
    with pytest.raises(Unavailable, match="no copyset of pool default has a leader"):
        await allocate(pooled, opened)


async def test_pool_name_does_not_turn_unavailable_into_no_space(cluster: Cluster) -> None:
    await cluster.add_pool("full-flash")
    await cluster.term.namespace.create_volume("/a", GiB, pool="full-flash")
    opened = await open_(cluster, "/a")
    for disk in cluster.disks:
        disk.up = False
    cluster.clock.advance(20)
    with pytest.raises(Unavailable, match="no copyset of pool full-flash has a leader"):
        await allocate(cluster, opened)


async def test_freed_segments_are_deleted_with_the_volume(pooled: Cluster) -> None:
    term = pooled.term
    made = await term.namespace.create_volume("/a", 2 * GiB)
    opened = await open_(pooled, "/a")
    first = await allocate(pooled, opened)
    await term.context.state.commit(first.as_freed(), delete=[first])
    assert term.segments.get(made.id, 0) is None and term.context.tables.allocated(made.id) == 0
    again = await allocate(pooled, opened)
    ids = [{chunk for chunk, _ in segment.chunks()} for segment in (first, again)]
    assert not ids[0] & ids[1]
    # No delete may be sent while the volume exists, because that would fence its writers.
    pooled.frames.clear()
    assert await term.garbage_collector.run_once() == 0 and not pooled.frames
    await term.opener.close(made.id, opened.session.id)
    await term.namespace.delete("/a", 0, force=True)
    assert await term.garbage_collector.run_once() == 1
    deleted = {c for kind, _, body in pooled.frames if kind == MessageType.DELETE_VOLUME for c in body["chunks"]}
    assert deleted == ids[0] | ids[1]


async def test_volume_deletion_waits_for_copysets_and_resumes_after_failover(pooled: Cluster) -> None:
    term = pooled.term
    made = await term.namespace.create_volume("/a", 2 * GiB)
    opened = await open_(pooled, "/a")
    segments = [await allocate(pooled, opened, i * GiB) for i in range(2)]
    await term.opener.close(made.id, opened.session.id)
    for disk in pooled.disks:
        disk.up = False
    await term.namespace.delete("/a", 0, force=True)
    assert await term.garbage_collector.run_once() == 0
    assert term.context.tables.allocated(made.id) == 2 * GiB
    assert made.id in term.garbage_collector.blocked
    for disk in pooled.disks:
        disk.up = True
    # The next MDS leader resumes the deletion.
    await pooled.lead()
    await pooled.beats(1)
    assert await pooled.term.garbage_collector.run_once() == 1
    deleted = {c for kind, _, body in pooled.frames if kind == MessageType.DELETE_VOLUME for c in body["chunks"]}
    assert deleted == {chunk for s in segments for chunk, _ in s.chunks()}
    assert made.id not in pooled.term.context.tables.entries
    assert not pooled.term.context.tables.chunks_in
    assert not [key for key in pooled.pairs if f"{made.id:016x}" in key]


# ---- Two machines with the same node name


async def test_second_machine_with_same_node_name_fences_the_first(pooled: Cluster) -> None:
    """Every copyset of the volume is fenced before the second machine's open returns."""
    await pooled.term.namespace.create_volume("/a", 4 * GiB)
    epoch = (await attach(pooled, "/a", "node-2")).epoch
    old = await open_(pooled, "/a", epoch=epoch, host="machine-1")
    segments = [await allocate(pooled, old, n * GiB) for n in range(4)]
    copysets = {(s.pool, number) for s in segments for number in s.copyset_ids()}

    assert (await attach(pooled, "/a", "node-2")).epoch == epoch, "by its name alone it is the same node"
    new = await open_(pooled, "/a", epoch=epoch, host="machine-2")
    assert new.session.epoch > old.session.epoch
    assert {key for _, at, key in pooled.fences() if at == new.session.epoch} == copysets
    with pytest.raises(Fenced):
        await pooled.term.opener.refresh(old.entry.id, old.session.id)
    with pytest.raises(Fenced, match=r"another machine with the same node name \(node-2\)"):
        await open_(pooled, "/a", epoch=epoch, host="machine-1")
    with pytest.raises(Fenced):
        await open_(pooled, "/a", host="machine-1")


async def test_machine_can_reopen_with_original_attach_epoch(pooled: Cluster) -> None:
    """Kubernetes keeps the epoch of the first attachment even after the node has been replaced twice."""
    await pooled.term.namespace.create_volume("/a", GiB)
    epoch = (await attach(pooled, "/a", "node-2")).epoch
    seen = []
    for host in ("machine-1", "machine-1", "machine-2", "machine-2", "machine-3"):
        seen.append((await open_(pooled, "/a", epoch=epoch, host=host)).session.epoch)
        await pooled.lead()
    assert seen[0] == seen[1] < seen[2] == seen[3] < seen[4]
    assert (await open_(pooled, "/a", epoch=epoch, host="machine-3", write=False)).session.epoch == seen[4]
    # After release and reattach, any machine may open the volume.
    await pooled.term.attachments.release("/a", 0, holder=NodeHolder("node-2"))
    again = await attach(pooled, "/a", "node-2")
    assert again.epoch > seen[4]
    with pytest.raises(Fenced):
        await open_(pooled, "/a", epoch=epoch, host="machine-3")
    assert (await open_(pooled, "/a", epoch=again.epoch, host="machine-1")).session.epoch == again.epoch


async def test_writer_without_machine_id_gets_its_own_epoch_but_replaces_no_machine(
    pooled: Cluster,
) -> None:
    """The machine may have a read lease, for which only a new epoch waits."""
    await pooled.term.namespace.create_volume("/a", GiB)
    epoch = (await attach(pooled, "/a", "node-2")).epoch
    seen = []
    for host in ("", "", "machine-1", "machine-1", "", "", "machine-1"):
        seen.append((await open_(pooled, "/a", epoch=epoch, host=host)).session.epoch)
        await pooled.lead()
    assert epoch == seen[0] == seen[1] < seen[2] == seen[3] < seen[4] == seen[5] < seen[6]
    assert (await open_(pooled, "/a", epoch=epoch, write=False)).session.epoch == seen[6]


async def test_write_token_is_not_issued_without_an_open(pooled: Cluster) -> None:
    """A lost node gets no new epoch if it has not opened the volume, so it must not be able to write."""
    made = await pooled.term.namespace.create_volume("/a", GiB)
    epoch = (await attach(pooled, "/a", "n1")).epoch
    with pytest.raises(InvalidArgument):
        await pooled.term.opener.refresh(made.id, f"w.{epoch}.0.{0:016x}", "n1")


@pytest.mark.parametrize("numbers", [f"1.{-(10**30)}", "1.-1", "-1.0", f"0.{1 << 32}", f"{1 << 64}.0"])
async def test_invalid_session_id_is_rejected_without_losing_leadership(pooled: Cluster, numbers: str) -> None:
    made = await pooled.term.namespace.create_volume("/a", GiB)
    await attach(pooled, "/a", "n1")
    with pytest.raises(InvalidArgument, match="is not a valid session ID"):
        await pooled.term.opener.refresh(made.id, f"r.{numbers}.{0:016x}", "n1")


async def test_unencodable_record_does_not_end_leadership(pooled: Cluster) -> None:
    made = await pooled.term.namespace.create_volume("/a", GiB)
    with pytest.raises(OverflowError):
        await pooled.term.context.state.commit(replace(made, generation=1 << 64))
    await pooled.term.namespace.create_volume("/b", GiB)
