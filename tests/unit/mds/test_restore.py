"""Tests for restoring a metadata backup and reconciling it with the copysets."""

import asyncio
import copy
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Iterable, Mapping
from itertools import permutations
from typing import TYPE_CHECKING, Any

import msgspec
import pytest

from curve_storage.clock import ManualClock
from curve_storage.errors import (
    Corruption,
    FailedPrecondition,
    Fenced,
    InUse,
    NotFound,
    NotLeader,
    Unavailable,
)
from curve_storage.mds import feature_level
from curve_storage.mds.rescue import lost_disks
from curve_storage.mds.restore import filesystems, load_backup, procedure
from curve_storage.mds.restore.inventory import ClusterInventory, VolumeTraces
from curve_storage.mds.restore.losses import Losses
from curve_storage.mds.restore.segments import SegmentLayout
from curve_storage.mds.state.records import (
    DELETING,
    CopysetRecord,
    CounterRecord,
    EntryRecord,
    FilesystemRecord,
    LevelRecord,
    MountRecord,
    PendingRescue,
    RestoreRecord,
    SegmentRecord,
    decode,
    encode,
    pack_ids,
)
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.topology import lost_copysets
from curve_storage.mds.topology.registry import Registration
from curve_storage.mds.view.builder import PENDING, RETIRED
from curve_storage.mds.view.lost_data import find_volume_losses
from curve_storage.mds.view.reports import DiskState, ReplicaReport
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.facts import VolumeFacts
from curve_storage.mds.volumes.opening import OpenedVolume
from curve_storage.model.feature_level import LEVEL
from curve_storage.model.holder import NodeHolder
from curve_storage.proto import filesystems_pb2
from curve_storage.units import GiB
from curve_storage.wire.inventory import DELETED, Inventory, PartitionInventory, SegmentPart
from curve_storage.wire.messages import MessageType, split_group
from tests.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from conftest import MiniCluster as Cluster
else:
    Cluster = Any


class RestoreHarness:
    """A cluster whose copysets keep facts, fences and allocations, and answer inventory requests."""

    def __init__(self, cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
        self.cluster = cluster
        self.copysets = defaultdict[tuple[int, int], Inventory](Inventory)
        self.level = LEVEL
        self.silent: set[tuple[int, int]] = set()
        usual = cluster.call

        async def call(address: str, type: int, meta: bytes, timeout: float) -> bytes:
            if type == MessageType.LIVE_PEERS:
                return msgspec.msgpack.encode([])
            request = msgspec.msgpack.decode(meta)
            if (key := split_group(request["group"])) in self.silent:
                # The caller would retry other errors until its deadline.
                raise FailedPrecondition("no quorum")
            await usual(address, type, meta, timeout)
            copyset = self.copysets[key]
            if type == MessageType.ALLOCATE:
                self.allocate(key, request["chunks"])
            elif type == MessageType.FACTS:
                copyset.facts[request["volume"]] = request["version"], request["facts"]
            elif type == MessageType.FENCE:
                copyset.fences[request["volume"]] = request["epoch"]
            elif type == MessageType.DELETE_VOLUME:
                copyset.facts.pop(request["volume"], None)
                copyset.fences[request["volume"]] = DELETED
            copyset.level = self.level
            return msgspec.msgpack.encode(copyset) if type == MessageType.INVENTORY else b""

        patch.setattr(cluster, "call", call)

    def allocate(self, key: tuple[int, int], chunks: Iterable[tuple[int, int]], *, written: bool = False) -> None:
        parts = self.copysets[key].segments
        for chunk, volume in chunks:
            first = chunk - chunk % 64
            bit = 1 << chunk % 64
            if not (part := next((each for each in parts if each.first_chunk == first), None)):
                parts.append(part := SegmentPart(volume, first, 0, 0))
            part.allocated |= bit
            part.written |= bit * written

    @property
    def term(self) -> Any:
        return self.cluster.term

    @property
    def found(self) -> list[tuple[str, int]]:
        return sorted(self.term.context.tables.findings)

    async def opened(self, path: str, size: int = GiB, node: str = "n1") -> OpenedVolume:
        if self.term.namespace.lookup([path[1:]]) is None:
            await self.term.namespace.create_volume(path, size)
        await self.term.attachments.attach(path, 0, holder=NodeHolder(node), read_only=False, force=True, timeout=1)
        opened = await self.term.opener.open(path, 0, epoch=0, write=True, client="c", timeout=1)
        await self.term.facts.record(opened.entry.id, 8)
        return opened

    async def write(self, opened: OpenedVolume, index: int, *chunks: int) -> SegmentRecord:
        volume = opened.entry.id
        session = opened.session
        segment = await self.term.segments.allocate(
            volume, index * GiB, session=session.id, epoch=session.epoch, timeout=1
        )
        for chunk, copyset in (segment.chunks()[number] for number in chunks):
            self.allocate((segment.pool, copyset), [(chunk, volume)], written=True)
        return segment

    async def interrupt(self, work: Awaitable[None], after: int) -> None:
        """Run `work` and fail over to another MDS after `after` commits."""
        usual = MemoryStore.commit
        last = self.cluster.store.commits + after

        async def commit(store: MemoryStore, puts: Mapping[str, bytes], deletes: Iterable[str]) -> None:
            store.leader = store.commits < last
            await usual(store, puts, deletes)

        with pytest.MonkeyPatch.context() as patch, pytest.raises(NotLeader):
            patch.setattr(MemoryStore, "commit", commit)
            await work
        await self.cluster.lead()

    async def load(self, backup: Mapping[str, bytes]) -> None:
        cluster = self.cluster
        await cluster.term.version_guard.stamp()
        await cluster.beats(2)
        cluster.pairs.clear()
        await cluster.lead()
        await self.term.restore.load(load_backup.verify_backup(backup), backup, RestoreRecord(id=1))
        await cluster.lead()
        for disk in cluster.disks:
            if disk.up:
                await disk.register()
        await cluster.beats(int(cluster.config.heartbeat.grace) + 1)

    async def restore(self, backup: Mapping[str, bytes], *, lost: Iterable[tuple[int, int]] = ()) -> None:
        """Restore a backup, during which a rescue gives up the `lost` copysets."""
        await self.load(backup)
        await lost_copysets.give_up(self.term.context, lost)
        with pytest.raises(Unavailable, match="being restored"):
            await self.term.version_guard.wait_confirmed(0)
        await self.term.restore.run_once()
        # The result must be persisted and pass the rollback check of a new leader.
        await self.cluster.lead()
        await self.cluster.beats(2)
        await self.term.version_guard.wait_confirmed(0)


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def scene(pooled: Cluster, monkeypatch: pytest.MonkeyPatch) -> RestoreHarness:
    return RestoreHarness(pooled, monkeypatch)


def test_chunk_id_encodes_segment_index() -> None:
    first = chunk_ids.first_chunk((1 << 37) - 1, 65535)
    assert (chunk_ids.index_of(first + 63), chunk_ids.serial_of(first + 63)) == (65535, (1 << 37) - 1)
    assert first + 63 < 1 << 62


async def test_live_writer_keeps_its_session_and_segments_after_restore(scene: RestoreHarness) -> None:
    await scene.opened("/a")
    backup = dict(scene.cluster.pairs)
    await scene.term.namespace.extend("/a", 0, 4 * GiB)
    opened = await scene.opened("/a", node="n2")
    written = await scene.write(opened, 1, 5)
    unwritten = await scene.write(opened, 2)
    await scene.restore(backup)
    assert scene.term.sessions.live_writers(opened.entry.id) == [opened.session]
    entry = (await scene.term.opener.refresh(opened.entry.id, opened.session.id)).entry
    assert (entry.holder, entry.size, scene.found) == (NodeHolder("n2"), 4 * GiB, [])
    assert scene.term.context.tables.segments[entry.id] == {1: written, 2: unwritten}
    with pytest.raises(InUse):
        await scene.term.attachments.attach("/a", 0, holder=NodeHolder("n3"), read_only=False, force=False, timeout=1)


async def test_restore_fences_a_writer_whose_takeover_was_interrupted(scene: RestoreHarness) -> None:
    opened = await scene.opened("/a")
    await scene.write(opened, 0, 5)
    backup = dict(scene.cluster.pairs)
    taken = await scene.term.attachments.attach(
        "/a", 0, holder=NodeHolder("n2"), read_only=False, force=True, timeout=1
    )
    await scene.restore(backup)
    fenced = {key for _, epoch, key in scene.cluster.fences() if epoch > taken.epoch}
    assert fenced == scene.term.context.tables.copysets.keys()
    with pytest.raises(Fenced):
        await scene.term.opener.refresh(opened.entry.id, opened.session.id)
    again = scene.term.opener.open("/a", 0, epoch=opened.session.epoch, write=True, client="c", timeout=1)
    assert (await again).session.epoch > taken.epoch, "its node may open it as it was attached"


@pytest.mark.parametrize("with_data", ["older", "newer", "neither"])
async def test_failed_allocation_never_replaces_the_segment_that_the_writer_uses(
    scene: RestoreHarness, with_data: str
) -> None:
    opened = await scene.opened("/a")
    backup = dict(scene.cluster.pairs)
    segments = {}
    for name in ("older", "newer"):
        segments[name] = await scene.write(opened, 0, *[3] * (name == with_data))
        await scene.term.context.state.commit(delete=[segments[name]])
    partial = chunk_ids.first_chunk(await chunk_ids.reserve(scene.term.context), 0)
    scene.allocate((1, 1), [(partial, opened.entry.id)])
    for _ in range(2):
        await scene.restore(backup)
        tables = scene.term.context.tables
        assert tables.segments[opened.entry.id] == {0: segments.get(with_data, segments["newer"])}
        assert len(tables.freed) == 2
        assert bool(scene.term.sessions.live_writers(opened.entry.id)) is (with_data != "neither")


async def test_facts_move_to_another_copyset_only_if_no_home_answers(scene: RestoreHarness) -> None:
    backup = dict(scene.cluster.pairs)
    tables = scene.term.context.tables
    volume = (await scene.opened("/a")).entry.id
    for home, node, homes in zip(tables.homes[volume].copysets, ("n2", "n3"), (2, 4), strict=True):
        scene.silent.add(home)
        await scene.opened("/a", node=node)
        assert len(tables.homes[volume].copysets) == homes
    scene.silent.clear()
    await scene.restore(backup)
    assert scene.term.namespace.find_volume("/a", 0).holder == NodeHolder("n3")
    await scene.term.attachments.release("/a", 0, holder=None)
    await scene.cluster.beats(int(scene.cluster.config.session_ttl))
    await scene.term.namespace.delete("/a", 0, force=True)
    await scene.term.garbage_collector.run_once()
    assert not any(each.facts for each in scene.copysets.values()) and not scene.term.context.tables.homes


@pytest.mark.virtual_time
async def test_change_that_no_copyset_records_is_refused_or_recorded_later(scene: RestoreHarness) -> None:
    backup = dict(scene.cluster.pairs)
    volume = (await scene.term.namespace.create_volume("/d/a", GiB, create_parents=True)).id
    scene.silent.update(scene.term.context.tables.copysets)
    await scene.term.facts.try_to_record(volume)
    with pytest.raises(Unavailable, match="no copyset"):
        await scene.term.facts.record(volume, 1)
    scene.silent.clear()
    await scene.cluster.lead()
    await scene.cluster.beats(2)
    await scene.term.facts.run_once()
    await scene.term.namespace.rename("/d", 0, "/e")
    await scene.term.facts.run_once()
    await scene.restore(backup)
    assert scene.term.namespace.find_volume("/e/a", 0).id == volume


async def test_new_leader_does_not_record_unchanged_volumes(scene: RestoreHarness) -> None:
    await scene.opened("/a")
    await scene.cluster.lead()
    await scene.cluster.beats(2)
    scene.cluster.frames.clear()
    await scene.term.facts.run_once()
    assert not scene.cluster.frames and not scene.term.context.tables.changed_facts


async def test_facts_of_a_volume_with_hourly_snapshots_take_under_4_kib(scene: RestoreHarness) -> None:
    volume = (await scene.opened("/a")).entry.id
    for _ in range(24):
        scene.cluster.clock.advance(3600)
        await scene.cluster.beats()
        labels = {"namespace": "production", "content": f"snapcontent-{uuid.uuid4()}"}
        await scene.term.snapshots.create([volume], f"snapshot-{uuid.uuid4()}", labels=labels, timeout=1)
    scene.cluster.frames.clear()
    await scene.term.facts.record(volume, 1)
    assert [len(body["facts"]) < 4096 for _, _, body in scene.cluster.frames] == [True, True]


async def test_backup_is_verified_in_short_steps_on_the_event_loop(
    scene: RestoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    counters = [CounterRecord(name=f"c{number}", reserved=1) for number in range(5000)]
    backup = {**scene.cluster.pairs, **{each.key: encode(each) for each in counters}}
    decoded: list[object] = []

    def counting_decode(key: str, value: bytes) -> object:
        # This fails in a thread.
        decoded.append(asyncio.get_running_loop())
        return decode(key, value)

    monkeypatch.setattr(load_backup, "decode", counting_decode)
    verifying = asyncio.create_task(load_backup.verify_backup_in_steps(backup))
    while not verifying.done():
        decoded.clear()
        await asyncio.sleep(0)
        assert len(decoded) <= 500
    assert verifying.result() == scene.term.context.tables.cluster
    with pytest.raises(Corruption, match="c4999"):
        await load_backup.verify_backup_in_steps({**backup, counters[-1].key: b""})


async def test_volumes_that_the_backup_lacks_come_back_and_their_ids_are_not_reused(scene: RestoreHarness) -> None:
    backup = dict(scene.cluster.pairs)
    written, unwritten = [await scene.opened(path, 3 * GiB) for path in ("/written", "/unwritten")]
    last = await scene.write(written, 1, 0)
    await scene.restore(backup)
    assert list(scene.term.context.tables.entries.values()) == [written.entry, unwritten.entry]
    assert scene.cluster.words() == ("healthy", [])
    new = await scene.opened("/new")
    assert new.entry.id > unwritten.entry.id and (await scene.write(new, 0)).first_chunk > last.first_chunk


async def test_backup_that_is_newer_than_the_disks_gives_the_volumes_on_the_disks(scene: RestoreHarness) -> None:
    opened = await scene.opened("/a", 2 * GiB)
    segment = await scene.write(opened, 0, 0)
    disks = copy.deepcopy(scene.copysets)
    await scene.write(await scene.opened("/a", node="n2"), 1, 0)
    later = await scene.opened("/later")
    scene.copysets = disks
    await scene.restore(dict(scene.cluster.pairs))
    tables = scene.term.context.tables
    assert (tables.entries[segment.volume], tables.segments[segment.volume]) == (opened.entry, {0: segment})
    assert tables.entries[later.entry.id].status == DELETING


async def test_segment_that_only_a_newer_backup_has_freed_keeps_its_data(scene: RestoreHarness) -> None:
    segment = await scene.write(await scene.opened("/a"), 0, 0)
    await scene.term.context.state.commit(segment.as_freed(), delete=[segment])
    await scene.restore(dict(scene.cluster.pairs))
    tables = scene.term.context.tables
    assert (tables.segments_of(segment.volume), tables.freed) == ({0: segment}, {})


async def test_search_for_a_home_is_short_while_a_large_pool_is_unavailable(
    scene: RestoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = scene.term.context
    examined = list[CopysetRecord]()
    volume = (await scene.term.namespace.create_volume("/a", GiB)).id
    for number in range(10, 8000):
        context.tables.put(CopysetRecord(pool=1, id=number, members=(1, 2, 3)))
    monkeypatch.setattr(type(context.monitor), "is_available", lambda _, record, now: examined.append(record))
    await scene.term.facts.try_to_record(volume)
    assert 0 < len(examined) <= 100


@pytest.mark.parametrize("lost_homes", [1, 2])
async def test_lost_copysets_fence_writers_and_cost_a_volume_its_path_only_with_both_homes(
    scene: RestoreHarness, lost_homes: int
) -> None:
    backup = dict(scene.cluster.pairs)
    opened = await scene.opened("/a", 3 * GiB)
    volume = opened.entry.id
    segment = await scene.write(opened, 1, *range(64))
    lost = scene.term.context.tables.homes[volume].copysets[:lost_homes]
    await scene.restore(backup, lost=lost)
    entry = scene.term.namespace.find_volume("/a" if lost_homes == 1 else f"/lost+found/{volume}", 0)
    assert entry.size == (3 if lost_homes == 1 else 2) * GiB and entry.epoch > opened.entry.epoch
    assert scene.found == [("data_missing", 0), ("volume_found", volume)][:lost_homes]
    with pytest.raises(Unavailable, match="lost disks"):
        scene.term.segments.get(volume, 0)
    await scene.term.context.state.commit(delete=scene.term.context.tables.findings.values())
    for before, after in zip(segment.chunks(), scene.term.segments.get(volume, GiB).chunks(), strict=True):
        assert (1, after[1]) in lost if (1, before[1]) in lost else after == before
    assert scene.term.segments.get(volume, 0) is None


async def test_newer_backup_brings_back_the_snapshots_that_an_older_one_and_lost_homes_lack(
    scene: RestoreHarness,
) -> None:
    backup = dict(scene.cluster.pairs)
    segment = await scene.write(await scene.opened("/a"), 0, *range(64))
    volume = segment.volume
    snapshots = await scene.term.snapshots.create([volume], "s", skip_flush=True, timeout=1)
    await scene.term.facts.run_once()
    newer = dict(scene.cluster.pairs)
    lost = scene.term.context.tables.homes[volume].copysets
    await scene.restore(backup, lost=lost)
    await scene.term.facts.run_once()
    await scene.restore(newer, lost=lost)
    assert scene.term.snapshots.select(scene.term.namespace.find_with_deleted("/a", 0)) == snapshots
    assert scene.term.context.tables.segments_at(volume, snapshots[0].sn)[0].chunks() == segment.chunks()


@pytest.mark.parametrize("commits", range(1, 11))
async def test_interrupted_restore_of_swapped_paths_and_a_rollback_is_repeated(
    scene: RestoreHarness, commits: int
) -> None:
    term = scene.term
    volumes = [await scene.opened(path) for path in ("/a", "/b")]
    volume = (await scene.write(volumes[0], 0, 0)).volume
    backup = dict(scene.cluster.pairs)
    (snapshot,) = await term.snapshots.create([volume], "s", skip_flush=True, timeout=1)
    await term.attachments.release("/a", 0, holder=None)
    await term.opener.close(volume, volumes[0].session.id)
    await term.rollbacks.rollback(volume, snapshot.sn, "", 1)
    tables = term.context.tables
    for chunk, copyset in tables.segments[volume][0].chunks():
        scene.allocate((1, copyset), [(chunk, volume)], written=True)
    for old, new in (("/a", "/c"), ("/b", "/a"), ("/c", "/b")):
        await term.namespace.rename(old, 0, new)
    await term.facts.run_once()
    await scene.load(backup)
    await scene.interrupt(scene.term.restore.run_once(), commits)
    await scene.cluster.beats(int(scene.cluster.config.heartbeat.grace) + 1)
    await scene.term.restore.run_once()
    restored = scene.term.context.tables
    assert (restored.children, restored.segments, restored.findings) == (tables.children, tables.segments, {})
    assert restored.segments_at(volume, snapshot.sn) == tables.segments_at(volume, snapshot.sn)


@pytest.mark.parametrize("known_to", ["etcd", "the copysets"])
async def test_restore_does_not_lower_the_feature_level(
    scene: RestoreHarness, known_to: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (feature_level, load_backup, procedure):
        monkeypatch.setattr(module, "LEVEL", LEVEL + 1)
    backup = dict(scene.cluster.pairs)
    if known_to == "etcd":
        await scene.term.context.state.commit(LevelRecord(level=LEVEL + 1))
        await scene.term.restore.load(load_backup.verify_backup(backup), backup, RestoreRecord(id=1))
        await scene.cluster.lead()
    else:
        scene.level = LEVEL + 1
        await scene.load(backup)
        await scene.term.restore.run_once()
    assert scene.term.context.tables.level == LEVEL + 1


@pytest.mark.parametrize("is_remembered", [True, False])
async def test_restore_keeps_recoveries_and_resumes_removals(scene: RestoreHarness, is_remembered: bool) -> None:
    namespace = scene.term.namespace
    kept, used, gone = [(await namespace.create_volume(path, GiB)).id for path in ("/kept", "/used", "/gone")]
    await namespace.delete("", used, force=False)
    await scene.term.facts.run_once()
    backup = dict(scene.cluster.pairs)
    await namespace.recover("", used, target_path="")
    await namespace.delete("", kept, force=False)
    await namespace.delete("", gone, force=True)
    await scene.term.garbage_collector.run_once()
    successor = await scene.opened("/gone")
    await scene.term.facts.run_once()
    for copyset in () if is_remembered else scene.copysets.values():
        copyset.fences.pop(gone, None)
    await scene.restore(backup)
    tables = scene.term.context.tables
    assert {each.id: each.status == DELETING for each in tables.trashed()} == {kept: False, gone: True}
    assert [scene.term.namespace.find_volume(path, 0).id for path in ("/used", "/gone")] == [used, successor.entry.id]
    assert scene.found == []


async def test_restore_reconciles_added_and_removed_chunkservers_and_pools(scene: RestoreHarness) -> None:
    cluster = scene.cluster
    backup = dict(cluster.pairs)
    await cluster.add_disks(3)
    await scene.term.admin_states.set_state(1, PENDING)
    await cluster.drive()
    pool = await cluster.add_pool("second")
    cluster.lose(cluster.disks[0])
    before = {key: set(each.members) for key, each in scene.term.context.tables.copysets.items()}
    await scene.restore(backup)
    assert {key: set(each.members) for key, each in scene.term.context.tables.copysets.items()} == before
    assert scene.found == [("chunkserver_gone", 1), ("pool_found", pool.id)]
    await cluster.add_disks(1)
    assert cluster.disks[-1].id > 1000 and (await cluster.add_pool("third")).id > 1000
    assert scene.term.pools.require_pool("second").id == pool.id


@pytest.mark.virtual_time
async def test_pool_that_was_recreated_after_the_backup_gets_its_name_back(scene: RestoreHarness) -> None:
    old = await scene.cluster.add_pool("second")
    backup = dict(scene.cluster.pairs)
    await scene.term.pool_deletion.delete_pool("second")
    new = await scene.cluster.add_pool("second")
    await scene.cluster.beats(3)
    scene.silent.update((old.id, number) for number in range(1, old.copysets + 1))
    await asyncio.wait_for(scene.restore(backup), 60)
    assert not scene.term.context.tables.lost
    names = {pool.id: pool.name for pool in scene.term.context.tables.pools.values()}
    assert names == {1: "default", new.id: "second"}
    assert scene.term.pools.require_pool("second").id == new.id


@pytest.mark.virtual_time
async def test_unresponsive_copyset_blocks_restore_until_it_is_given_up(scene: RestoreHarness) -> None:
    cluster = scene.cluster
    backup = dict(scene.cluster.pairs)
    for disk in cluster.disks[1:]:
        disk.up = False
    waiting = asyncio.create_task(scene.restore(backup))
    while "curve rescue" not in scene.term.restore.status:
        assert not waiting.done()
        await asyncio.sleep(0.01)
    await scene.term.rescue.declare_lost(disk.id for disk in cluster.disks[1:])
    await lost_copysets.give_up(scene.term.context, list(scene.term.context.tables.copysets))
    await asyncio.sleep(2)
    waiting.cancel()
    assert ("data_missing", 0) in scene.found and not scene.term.restore.running


async def test_repeated_restore_reports_a_copyset_that_was_given_up_during_the_first(scene: RestoreHarness) -> None:
    await scene.load(dict(scene.cluster.pairs))
    await lost_copysets.give_up(scene.term.context, [(1, 1)])
    await scene.term.context.state.commit(RestoreRecord(id=2))
    await scene.term.restore.run_once()
    assert scene.found == [("data_missing", 0)]


async def hide_copyset(scene: RestoreHarness, *, disks_in_backup: bool = True) -> tuple[dict[str, bytes], int]:
    """Take a backup, write to a new copyset 1/9 on chunkservers 4 to 6, and stop those.

    All other copysets keep their quorum. Return the backup and the ID of the volume.
    """
    cluster = scene.cluster
    state = scene.term.context.state
    opened = await scene.opened("/a")
    volume = opened.entry.id
    backup = dict(cluster.pairs)
    await cluster.add_disks(3)
    if disks_in_backup:
        backup = dict(cluster.pairs)
    for number in (1, 2, 3):
        members = tuple(sorted({1, 2, 3, number + 3} - {number}))
        cluster.groups[1, number] = (2, members, members[0])
        cluster.holders[1, number] = set(members)
    cluster.sync()
    await state.commit(CopysetRecord(pool=1, id=9, members=(4, 5, 6)))
    await cluster.beats(3)
    chunk = chunk_ids.first_chunk(1, 0)
    await state.commit(SegmentRecord(volume=volume, index=0, pool=1, first_chunk=chunk, copysets=pack_ids([9] * 64)))
    scene.allocate((1, 9), [(chunk + number, volume) for number in range(64)], written=True)
    for disk in cluster.disks[3:]:
        disk.up = False
    return backup, volume


async def test_restart_of_etcd_from_a_minority_begins_a_restore_that_a_later_leader_continues(
    scene: RestoreHarness,
) -> None:
    await scene.term.start(background=False, is_rolled_back=True)
    await scene.cluster.lead()
    await scene.cluster.beats(2)
    with pytest.raises(Unavailable, match="being restored"):
        await scene.term.version_guard.wait_confirmed(0)


@pytest.mark.virtual_time
@pytest.mark.parametrize("disks_in_backup", [True, False])
async def test_restore_reports_lost_disks_that_may_have_held_an_unknown_copyset_instead_of_waiting(
    scene: RestoreHarness, disks_in_backup: bool
) -> None:
    backup, _ = await hide_copyset(scene, disks_in_backup=disks_in_backup)
    await scene.load(backup)
    await lost_disks.declare_lost(scene.term.context, [4, 5, 6])
    await asyncio.wait_for(scene.term.restore.run_once(), 60)
    assert ("data_missing", 0) in scene.found


@pytest.mark.virtual_time
async def test_copyset_that_the_backup_lacks_is_rescued_during_the_restore(scene: RestoreHarness) -> None:
    await scene.load(dict(scene.cluster.pairs))
    survivor = scene.cluster.disks[0]
    survivor.replicas[1, 9] = ReplicaReport(leader=False, term=3, epoch=2, voters=(1, 7, 8))
    survivor.state.lost = frozenset({7, 8})
    await survivor.beat(obey=False)
    restoring = asyncio.create_task(scene.term.restore.run_once())
    await asyncio.sleep(1)
    await scene.term.rescue.run_once()
    restoring.cancel()
    assert [order.copyset for order in scene.term.rescue.orders_for(survivor.id)] == [(1, 9)]


async def mark_as_rescued(scene: RestoreHarness) -> None:
    context = scene.term.context
    records = [
        msgspec.structs.replace(each, rescue=PendingRescue(1, 1, 1)) for each in context.tables.copysets.values()
    ]
    await context.state.commit_in_batches(records)


async def test_survivors_that_lack_the_latest_changes_neither_delete_nor_revert_a_volume(scene: RestoreHarness) -> None:
    extended = (await scene.opened("/extended")).entry.id
    lagging = copy.deepcopy(scene.copysets)
    await scene.term.namespace.extend("/extended", 0, 2 * GiB)
    await scene.term.facts.record(extended, 8)
    created = await scene.opened("/created")
    segment = await scene.write(created, 0, 0)
    await scene.load(dict(scene.cluster.pairs))
    scene.copysets = lagging
    await mark_as_rescued(scene)
    await scene.term.restore.run_once()
    tables = scene.term.context.tables
    assert tables.entries[extended].size == 2 * GiB and not tables.entries[created.entry.id].is_deleted
    assert scene.term.segments.get(created.entry.id, 0) == segment


async def test_segment_keeps_its_data_although_one_survivor_has_missed_its_allocation(scene: RestoreHarness) -> None:
    opened = await scene.opened("/a")
    backup = dict(scene.cluster.pairs)
    segment = await scene.write(opened, 0, 0)
    await scene.load(backup)
    for copyset in scene.copysets.values():
        for part in copyset.segments:
            part.allocated &= ~2
    await mark_as_rescued(scene)
    await scene.term.restore.run_once()
    assert scene.term.segments.get(opened.entry.id, 0).chunks()[0] == segment.chunks()[0]


@pytest.mark.parametrize("absent", ["chunk", "segment", "volume"])
async def test_nothing_is_freed_for_its_absence_once_a_disk_is_lost(scene: RestoreHarness, absent: str) -> None:
    opened = await scene.opened("/a")
    backup = dict(scene.cluster.pairs)
    segment = await scene.write(opened, 0)
    await scene.load(backup if absent == "chunk" else dict(scene.cluster.pairs))
    for copyset in scene.copysets.values():
        for part in copyset.segments:
            part.allocated &= ~2
        if absent != "chunk":
            copyset.segments.clear()
    if absent == "volume":
        scene.copysets.clear()
    await scene.term.rescue.declare_lost([99])
    await scene.term.restore.run_once()
    entry = scene.term.namespace.find_volume("/a", 0)
    assert scene.term.segments.get(entry.id, 0).first_chunk == segment.first_chunk
    assert entry.rescued_ms and entry.needs_repair and entry.epoch > opened.entry.epoch
    await scene.term.rescue.run_once()
    assert sum(part.allocated.bit_count() for each in scene.copysets.values() for part in each.segments) == 64


async def test_writer_cannot_open_a_rescued_volume_between_the_restore_and_its_fencing(scene: RestoreHarness) -> None:
    backup = dict(scene.cluster.pairs)
    opened = await scene.opened("/a")
    await scene.write(opened, 0, 0)
    await scene.load(backup)
    await mark_as_rescued(scene)
    await scene.term.restore.run_once()
    assert scene.term.context.tables.entries[opened.entry.id].epoch > opened.entry.epoch
    with pytest.raises(Unavailable, match="rescue"):
        await scene.term.opener.open("/a", 0, epoch=opened.entry.epoch, write=True, client="c", timeout=1)


async def start_disks(cluster: Cluster, *numbers: int) -> None:
    for number in numbers:
        cluster.disks[number - 1].up = True
        await cluster.disks[number - 1].register()
    await cluster.beats(2)


@pytest.mark.virtual_time
@pytest.mark.parametrize("disks", ["in the backup", "added later", "one reports a failure"])
async def test_restore_waits_for_chunkservers_that_may_hold_a_whole_unknown_copyset(
    scene: RestoreHarness, disks: str
) -> None:
    backup, volume = await hide_copyset(scene, disks_in_backup=disks != "added later")
    waiting = asyncio.create_task(scene.restore(backup))
    while "chunkservers 4, 5, 6" not in scene.term.restore.status:
        assert not waiting.done()
        await asyncio.sleep(0.01)
    if disks == "one reports a failure":
        failed = scene.cluster.disks[5]
        failed.state.disk = DiskState.ERROR
        failed.replicas = {}
        await failed.beat(obey=False)
        await asyncio.sleep(0.3)
        assert not waiting.done()
    await start_disks(scene.cluster, 4, 5)
    await waiting
    assert scene.term.segments.get(volume, 0).copyset_ids()[0] == 9 and scene.found == []


@pytest.mark.virtual_time
@pytest.mark.parametrize("pool", ["in the backup", "added later"])
async def test_restore_waits_for_added_chunkservers_that_share_no_copyset_with_a_running_one(
    scene: RestoreHarness, pool: str
) -> None:
    cluster = scene.cluster
    state = scene.term.context.state
    volume = (await scene.opened("/a")).entry.id
    backup = dict(cluster.pairs)
    key, members = ((1, 9), (4, 5, 6)) if pool == "in the backup" else ((2, 9), (4,))
    await cluster.add_disks(len(members), pool="single" if pool == "added later" else "")
    if pool == "added later":
        await state.commit(msgspec.structs.replace(state.tables.pools[1], id=2, name="single", replicas=1, zones=1))
    await state.commit(CopysetRecord(pool=key[0], id=key[1], members=members))
    await cluster.beats(3)
    scene.allocate(key, [(chunk_ids.first_chunk(1, 0) + number, volume) for number in range(64)], written=True)
    for disk in cluster.disks[3:]:
        disk.up = False
    waiting = asyncio.create_task(scene.restore(backup))
    while f"chunkservers {', '.join(map(str, members))}, which" not in scene.term.restore.status:
        assert not waiting.done()
        await asyncio.sleep(0.01)
    await cluster.add_disks(1)
    assert cluster.disks[-1].id not in members, "a new disk must not pass for one that is awaited"
    await start_disks(cluster, *members)
    await waiting
    segment = scene.term.segments.get(volume, 0)
    assert (segment.pool, segment.copyset_ids()[0]) == key


async def test_restore_does_not_wait_for_chunkservers_that_were_added_and_retired(scene: RestoreHarness) -> None:
    cluster = scene.cluster
    backup = dict(scene.cluster.pairs)
    await cluster.add_disks(3)
    await cluster.beats(int(cluster.config.heartbeat.grace))
    for disk in cluster.disks[3:]:
        await scene.term.admin_states.set_state(disk.id, RETIRED)
        disk.up = False
    await asyncio.wait_for(scene.restore(backup), 30)
    assert scene.found == []


async def test_restore_does_not_wait_for_chunkservers_in_too_few_zones_for_a_copyset(scene: RestoreHarness) -> None:
    await scene.cluster.add_disks(6)
    for disk in scene.cluster.disks[3:]:
        disk.up = disk.zone == "zone-0"
    await scene.restore(dict(scene.cluster.pairs))
    assert {kind for kind, _ in scene.found} == {"chunkserver_gone"}


@pytest.mark.parametrize("disks_in_backup", [False, True])
async def test_chunks_of_a_copyset_that_was_added_and_lost_after_the_backup_are_reported_as_lost(
    scene: RestoreHarness, disks_in_backup: bool
) -> None:
    backup, volume = await hide_copyset(scene, disks_in_backup=disks_in_backup)
    scene.allocate((1, 1), [(chunk_ids.first_chunk(1, 0), volume)], written=True)
    await scene.load(backup)
    await scene.term.rescue.declare_lost(await scene.term.rescue.select_disks(["4", "5", "6"]))
    await scene.term.restore.run_once()
    tables = scene.term.context.tables
    assert tables.segments_of(volume)[0].copyset_ids() == (1, *[0] * 63)
    assert [each.entry.id for each in find_volume_losses(tables, tables.lost_copysets.keys())] == [volume]


async def forget_copyset(scene: RestoreHarness) -> int:
    """Leave the metadata without copyset 1/9, as if etcd had lost it unnoticed, and return the ID of its volume."""
    _, volume = await hide_copyset(scene)
    tables = scene.term.context.tables
    await scene.term.context.state.commit(delete=[tables.segments_of(volume)[0], tables.copysets[1, 9]])
    await scene.cluster.lead()
    return volume


async def test_unknown_copyset_is_reported_and_kept_until_a_restore_adopts_it(scene: RestoreHarness) -> None:
    cluster = scene.cluster
    volume = await forget_copyset(scene)
    await cluster.beats(int(cluster.config.heartbeat.grace))
    # Chunkserver 5 alone cannot elect a leader.
    for returning in ((5,), (4, 6)):
        await start_disks(cluster, *returning)
        (reason,) = [each for each in scene.term.health.evaluate() if each.code == "restore_findings"]
        assert "1/9" in reason.message and "--in-place" in reason.message
    with pytest.raises(FailedPrecondition, match="1/9"):
        await scene.term.pool_deletion.delete_pool("default")
    assert cluster.holders[1, 9] == {4, 5, 6}
    await scene.restore(dict(cluster.pairs))
    assert scene.term.segments.get(volume, 0).copyset_ids()[0] == 9 and cluster.words() == ("healthy", [])


async def test_unknown_copyset_is_given_up_by_retiring_its_chunkserver(scene: RestoreHarness) -> None:
    await forget_copyset(scene)
    await start_disks(scene.cluster, 5)
    context = scene.term.context
    assert context.unknown_copysets() == [(1, 9)]
    await context.state.commit(msgspec.structs.replace(context.tables.chunkservers[5], admin=RETIRED))
    assert not context.unknown_copysets()


@pytest.mark.parametrize("commits", range(1, 5))
async def test_partially_restored_backup_is_never_served(scene: RestoreHarness, commits: int) -> None:
    cluster = scene.cluster
    for number in range(101):
        await scene.term.namespace.create_directory(f"/d{number}")
    backup = dict(cluster.pairs)
    for number in range(101):
        await scene.term.namespace.delete(f"/d{number}", 0, force=False)
    await scene.term.namespace.create_directory("/d0")
    await scene.interrupt(
        scene.term.restore.load(load_backup.verify_backup(backup), backup, RestoreRecord(id=1)), commits
    )
    assert cluster.words() == ("unavailable", ["metadata_restoring"])
    with pytest.raises(Unavailable, match="interrupted"):
        await scene.term.version_guard.wait_confirmed(0)
    await scene.term.restore.load(load_backup.verify_backup(backup), backup, RestoreRecord(id=2))
    await cluster.lead()
    assert len(scene.term.context.tables.entries) == 101


async def test_restore_rejects_corrupt_foreign_or_unforced_backup(scene: RestoreHarness) -> None:
    cluster = scene.cluster
    await cluster.beats(2)
    backup = dict(cluster.pairs)
    mine = load_backup.verify_backup(backup).cluster_id
    with pytest.raises(Corruption, match="state/pool"):
        load_backup.verify_backup({key: value[:-1] if "/pool/" in key else value for key, value in backup.items()})
    with pytest.raises(FailedPrecondition, match="--force"):
        load_backup.check_restorable(scene.term.context, mine, {mine}, force=False)
    with pytest.raises(FailedPrecondition, match="belongs to cluster another"):
        load_backup.check_restorable(scene.term.context, "another", {mine}, force=True)

    cluster.pairs.clear()
    await cluster.lead()
    with pytest.raises(NotFound):
        await cluster.disks[0].beat()
    assert cluster.words() == ("unavailable", ["metadata_lost"])
    with pytest.raises(Unavailable, match="lost the metadata"):
        await scene.term.topology.register(Registration("blank", "", "10.0.0.9:8200", "server-9", "zone-9"))
    disks = await scene.term.version_guard.clusters_of_disks()
    with pytest.raises(FailedPrecondition, match="belongs to cluster another"):
        load_backup.check_restorable(scene.term.context, "another", disks, force=True)
    load_backup.check_restorable(scene.term.context, mine, disks, force=False)


@pytest.mark.parametrize("original", [(9, 1), (9, 9, 1, 2), (9, 1, 9, 2, 9, 3), (9, 1, 2, 3)])
def test_restore_finds_the_latest_placement_after_any_series_of_losses(original: tuple[int, ...]) -> None:
    first = chunk_ids.first_chunk(1, 0)
    facts = VolumeFacts(EntryRecord(id=7, parent=1, name="a"), "/a", [], [])

    def restore(generations: dict[tuple[int, int], int], lost: set[int]) -> list[int]:
        parts: dict[tuple[int, int], SegmentPart] = {}
        for (position, copyset), generation in generations.items():
            if copyset not in lost:
                part = parts.setdefault((1, copyset), SegmentPart(7, first, 0, 0))
                part.written = part.allocated = part.allocated | 1 << position
                part.generations += ((position, generation),) if generation else ()
        traces = VolumeTraces(has_data={first: True}, found={first: parts})
        layout = SegmentLayout(Tables(), facts, traces, Losses(trusts_absence=False, gaps={1: (1, 0)}))
        layout.place(0)
        return list(layout.puts[-1].copyset_ids())

    for losses in permutations(sorted(set(original))):
        placement = [original[position % len(original)] for position in range(64)]
        generations = dict.fromkeys(enumerate(placement), 0)
        for generation, copyset in enumerate(losses[:-1], 1):
            lost = set(losses[:generation])
            assert restore(generations, lost) == [0 if each == copyset else each for each in placement]
            placement = [100 + each if each == copyset else each for each in placement]
            generations |= dict.fromkeys(enumerate(placement), generation)
            assert restore(generations, lost) == placement


def test_restore_reconciles_filesystems_and_mounts_with_metaservers() -> None:
    tables = Tables()
    for number, status in (
        (1, filesystems_pb2.FILESYSTEM_STATUS_CREATING),
        (2, filesystems_pb2.FILESYSTEM_STATUS_READY),
    ):
        tables.put(FilesystemRecord(id=number, name=f"f{number}", store="/s", prefix="p", partitions=(), status=status))
    for number in (10, 11):
        tables.put(MountRecord(id=number, filesystem=1, node="n", path="/m"))
    held = [
        PartitionInventory(1, 0, False, [12], [11]),
        PartitionInventory(2, 0, True, [], []),
        PartitionInventory(3, 0, False, [], []),
    ]
    puts, deletes = filesystems.reconcile(tables, ClusterInventory(partitions=[((2, 5), each) for each in held]))
    for record in puts:
        tables.put(record)
    for record in deletes:
        tables.remove(record)
    assert sorted(tables.mounts) == [10, 12], "one that is only silent stays"
    assert {number: each.status for number, each in tables.filesystems.items()} == {1: 1}
    assert sorted(tables.findings) == [("filesystem_deleted", 2), ("filesystem_found", 3)]
    assert tables.findings["filesystem_found", 3].partitions == ((2, 5),)


@pytest.mark.virtual_time
async def test_restore_timeout_excludes_time_with_uncertain_leader_lease(scene: RestoreHarness) -> None:
    cluster = scene.cluster
    leading = asyncio.Event()
    brief = {"heartbeat": cluster.config.heartbeat.model_copy(update={"grace": 0.01})}
    cluster.config = cluster.config.model_copy(update=brief)
    await scene.opened("/a")
    await scene.term.context.state.commit(RestoreRecord(id=1))
    term = await cluster.lead(settled=leading.wait)
    restoring = asyncio.create_task(term.restore.run())
    while "chunkservers" not in term.restore.status:
        await asyncio.sleep(0)
    cluster.clock.advance(20)
    await asyncio.sleep(0.3)
    term.resume(20)
    leading.set()
    await asyncio.sleep(0.05)
    restoring.cancel()
    assert term.restore.status.startswith("waiting for chunkservers to report")


async def test_incomplete_fence_keeps_the_attachment_exclusive(scene: RestoreHarness) -> None:
    attachments = scene.term.attachments
    await scene.write(await scene.opened("/a"), 0, 0)
    await scene.term.opener.open("/a", 0, epoch=0, write=True, client="c", timeout=1, host="old")
    for disk in scene.cluster.disks:
        disk.up = False
    with pytest.raises(Unavailable):
        await scene.term.opener.open("/a", 0, epoch=0, write=True, client="c", timeout=1, host="new")
    with pytest.raises(InUse):
        await attachments.attach("/a", 0, holder=NodeHolder("n2"), read_only=False, force=False, timeout=1)
