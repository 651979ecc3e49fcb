"""Tests for restoring a metadata backup and reconciling it with copysets and live writers."""

from __future__ import annotations

import asyncio
from array import array
from collections import defaultdict
from collections.abc import Awaitable, Iterable, Mapping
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
    PermissionDenied,
    Unavailable,
)
from curve_storage.feature_level import LEVEL
from curve_storage.mds import feature_level, health
from curve_storage.mds.api import convert
from curve_storage.mds.restore import filesystems, load_backup, procedure, writer_claims
from curve_storage.mds.restore.inventory import ClusterInventory, collect
from curve_storage.mds.state.records import (
    DELETING,
    CopysetRecord,
    CounterRecord,
    FilesystemRecord,
    LevelRecord,
    MountRecord,
    RestoreRecord,
    SegmentRecord,
    decode,
    encode,
    pack_ids,
)
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.topology.pool_deletion import delete_pool
from curve_storage.mds.topology.registry import Registration
from curve_storage.mds.view.builder import PENDING, RETIRED
from curve_storage.mds.view.reports import DiskState
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.attachment import OpenedVolume
from curve_storage.proto import filesystems_pb2, mds_pb2
from curve_storage.rpc.overload import MAX_STRETCH
from curve_storage.telemetry.claims import SPEC_LABEL
from curve_storage.units import GiB
from curve_storage.wire.inventory import DELETED, Inventory, PartitionInventory, VolumeWriter
from curve_storage.wire.messages import MessageType, split_group
from curve_storage.wire.token import Keyring
from tests.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from conftest import MiniCluster as Cluster
else:
    Cluster = Any


class RestoreHarness:
    """A cluster whose copysets record their chunks and writers and answer inventory requests."""

    def __init__(self, cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
        self.cluster = cluster
        # Each chunk ID maps to the chunk's copyset and the ID of the volume that owns it.
        self.chunks: dict[int, tuple[tuple[int, int], int]] = {}
        self.writers: dict[int, VolumeWriter] = {}
        # The volume ID of each allocated chunk, by Raft group.
        self.allocated = defaultdict[int, dict[int, int]](dict)
        self.level = LEVEL
        self.keyring = Keyring.generate()
        usual = cluster.call

        async def call(address: str, type: int, meta: bytes, timeout: float) -> bytes:
            await usual(address, type, meta, timeout)
            if type == MessageType.ALLOCATE:
                request = msgspec.msgpack.decode(meta)
                self.allocated[request["group"]].update(request["chunks"])
            return self._inventory(msgspec.msgpack.decode(meta)) if type == MessageType.INVENTORY else b""

        patch.setattr(cluster, "call", call)

    def _inventory(self, wish: dict[str, Any]) -> bytes:
        mine = array("Q", [chunk for chunk, (key, _) in self.chunks.items() if key == split_group(wish["group"])])
        owners = [self.chunks[chunk][1] for chunk in wish["owners"]]
        allocated = self.allocated[wish["group"]]
        inventory = Inventory(mine.tobytes(), owners, list(self.writers.values()), level=self.level)
        inventory.allocated_chunks = array("Q", allocated).tobytes()
        inventory.allocated_volumes = array("Q", allocated.values()).tobytes()
        return msgspec.msgpack.encode(inventory)

    @property
    def term(self) -> Any:
        self.cluster.term.context.signer = self.keyring
        return self.cluster.term

    @property
    def found(self) -> list[tuple[str, int]]:
        return sorted(self.term.context.tables.findings)

    async def opened(self, path: str, size: int = GiB, node: str = "n1") -> OpenedVolume:
        if self.term.namespace.lookup([path[1:]]) is None:
            await self.term.namespace.create_volume(path, size)
        await self.term.attachments.attach(path, 0, node=node, read_only=False, force=True, timeout=1)
        return await self.term.attachments.open(path, 0, epoch=0, write=True, client="c", timeout=1)

    async def write(self, opened: OpenedVolume, index: int, *chunks: int) -> SegmentRecord:
        volume, session = opened.entry.id, opened.session
        segment = await self.term.segments.allocate(
            volume, index * GiB, session=session.id, epoch=session.epoch, timeout=1
        )
        for chunk, copyset in (segment.chunks()[number] for number in chunks):
            self.chunks[chunk] = ((segment.pool, copyset), volume)
            self.writers[volume] = VolumeWriter(volume, session.epoch, session.epoch, session.generation)
        return segment

    def claim(self, opened: OpenedVolume, *segments: SegmentRecord) -> mds_pb2.ClaimVolumeRequest:
        """Build a writer's claim request. Call this before the metadata is lost."""
        entry = self.term.context.tables.entries[opened.entry.id]
        told = [
            mds_pb2.ClaimedSegment(
                index=s.index, pool_id=s.pool, first_chunk=s.first_chunk, copyset_ids=s.copyset_ids()
            )
            for s in segments
        ]
        volume = convert.volume(self.term.context, self.term.sessions, entry)
        return mds_pb2.ClaimVolumeRequest(volume=volume, session=opened.session.id, token=opened.token, segments=told)

    async def say(self, request: mds_pb2.ClaimVolumeRequest) -> None:
        await self.term.restore.claim(writer_claims.validate_claim(self.term.context, self.term.sessions, request), 0)

    async def interrupt(self, work: Awaitable[None], after: int) -> None:
        """Run `work` and fail over to another MDS after `after` commits."""
        usual, last = MemoryStore.commit, self.cluster.store.commits + after

        async def commit(store: MemoryStore, puts: Mapping[str, bytes], deletes: Iterable[str]) -> None:
            store.leader = store.commits < last
            await usual(store, puts, deletes)

        with pytest.MonkeyPatch.context() as patch, pytest.raises(NotLeader):
            patch.setattr(MemoryStore, "commit", commit)
            await work
        await self.cluster.lead()

    async def begin(self, backup: Mapping[str, bytes], *, skip: bool = False) -> None:
        cluster = self.cluster
        await cluster.term.version_guard.stamp()
        await cluster.beats(2)
        cluster.pairs.clear()
        await cluster.lead()
        await load_backup.load(
            self.term.context, load_backup.verify_backup(backup), backup, RestoreRecord(id=1, skip_unreachable=skip)
        )
        await cluster.lead()
        for disk in cluster.disks:
            if disk.up:
                await disk.register()
        await cluster.beats(int(cluster.config.heartbeat.grace) + 1)
        await self.term.restore.begin()

    async def restore(self, backup: Mapping[str, bytes], *said: mds_pb2.ClaimVolumeRequest, skip: bool = False) -> None:
        await self.begin(backup, skip=skip)
        for request in said:
            await self.say(request)
        with pytest.raises(Unavailable, match="being restored"):
            await self.term.version_guard.wait_confirmed(0)
        await self.term.restore.end()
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


async def test_live_writer_keeps_its_segments_after_restore(scene: RestoreHarness) -> None:
    await scene.opened("/a")
    backup = dict(scene.cluster.pairs)
    await scene.term.namespace.extend("/a", 0, 4 * GiB)
    opened = await scene.opened("/a", node="n2")
    written, unwritten = await scene.write(opened, 1, 5), await scene.write(opened, 2)
    await scene.restore(backup, scene.claim(opened, written, unwritten))
    entry = (await scene.term.attachments.refresh(opened.entry.id, opened.session.id)).entry
    assert (entry.attached_node, entry.size, scene.found) == ("n2", 4 * GiB, [])
    assert scene.term.context.tables.segments[entry.id] == {1: written, 2: unwritten}


async def test_restore_fences_unresponsive_writer_in_all_copysets_and_recovers_its_segments(
    scene: RestoreHarness,
) -> None:
    opened = await scene.opened("/a")
    backup = dict(scene.cluster.pairs)
    await scene.term.namespace.extend("/a", 0, 4 * GiB)
    segment = await scene.write(opened, 2, 5, 9)
    request, volume = scene.claim(opened, segment), opened.entry.id
    await scene.restore(backup)
    found = scene.term.segments.get(volume, 2 * GiB).chunks()
    assert [found[5], found[9]] == [segment.chunks()[5], segment.chunks()[9]]
    fenced = {key for _, epoch, key in scene.cluster.fences() if epoch > opened.session.epoch}
    assert fenced == scene.term.context.tables.copysets.keys() and scene.found == [("volume_grown", volume)]
    await scene.say(request)
    with pytest.raises(Fenced):
        await scene.term.attachments.refresh(volume, opened.session.id)
    again = scene.term.attachments.open("/a", 0, epoch=opened.session.epoch, write=True, client="c", timeout=1)
    assert (await again).session.epoch > opened.session.epoch, "its node may open it as it was attached"


async def test_restore_fences_only_copysets_in_which_a_chunk_was_allocated_to_the_volume(scene: RestoreHarness) -> None:
    cluster = scene.cluster
    await scene.term.topology.create_pool("large", copysets=30)
    await cluster.beats(3)
    scene.term.context.config = cluster.config.model_copy(update={"copysets_per_segment": 1})
    opened = await scene.opened("/a", 4 * GiB)
    segments = [await scene.write(opened, 0, 1)]
    backup = dict(cluster.pairs)
    # Only the writer knows the last one, which has no data yet.
    segments += [await scene.write(opened, 1, 1), await scene.write(opened, 2)]
    await scene.restore(backup)
    fenced = {key for _, epoch, key in cluster.fences() if epoch > opened.session.epoch}
    assert {(each.pool, each.copyset_ids()[0]) for each in segments} <= fenced and len(fenced) <= 4


async def test_volume_with_unclaimed_attachment_can_be_attached_elsewhere_after_restore(scene: RestoreHarness) -> None:
    await scene.opened("/a")
    await scene.restore(dict(scene.cluster.pairs))
    await scene.term.attachments.attach("/a", 0, node="n2", read_only=False, force=False, timeout=1)


@pytest.mark.parametrize("of_a_store", [False, True])
async def test_unclaimed_attachment_is_released_and_reported_after_restore(
    scene: RestoreHarness, of_a_store: bool
) -> None:
    """Object server volumes are not reported, because those servers reattach automatically."""
    await scene.opened("/a")
    await scene.term.namespace.update("/a", 0, throttle=None, labels={"object-store": "f" * of_a_store})
    backup = dict(scene.cluster.pairs)
    opened = await scene.opened("/a", node="n2")
    await scene.write(opened, 0, 0)
    await scene.restore(backup)
    assert scene.found == ([] if of_a_store else [("attachment_lost", opened.entry.id)])
    assert not scene.term.namespace.find_volume("/a", 0).attached_node


async def test_claim_is_accepted_only_from_last_writer_for_its_own_volume(scene: RestoreHarness) -> None:
    old, other = await scene.opened("/a"), await scene.opened("/b")
    foreign = await scene.write(other, 0, 0)
    backup, stale = dict(scene.cluster.pairs), scene.claim(old)
    new = await scene.opened("/a", node="n2")
    await scene.write(new, 0, 0)
    greedy, forged = scene.claim(new, foreign), scene.claim(new)
    forged.token = other.token
    await scene.begin(backup)
    for request, error in ((stale, Fenced), (greedy, Fenced), (forged, PermissionDenied)):
        with pytest.raises(error):
            await scene.say(request)


async def test_writer_that_is_told_to_claim_later_is_waited_for(
    scene: RestoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(procedure, "MAX_PENDING_CLAIMS", 1)
    opened = await scene.opened("/a")
    request = scene.claim(opened)
    await scene.begin(dict(scene.cluster.pairs))
    restore, context = scene.term.restore, scene.term.context
    async with context.locks.hold(opened.entry.id):
        claiming = asyncio.create_task(scene.say(request))
        await asyncio.sleep(0)
        with pytest.raises(Unavailable, match="many writers are waiting"):
            restore.admit_claim()
        assert restore._claim_deadline - context.clock.monotonic() > 1.2 * context.config.session_ttl / 3
    await claiming
    restore.admit_claim()


async def test_overload_prolongs_a_restore_only_while_a_writer_is_missing(scene: RestoreHarness) -> None:
    request = scene.claim(await scene.opened("/a"))
    await scene.begin(dict(scene.cluster.pairs))
    term, clock = scene.term, scene.cluster.clock
    started = term.context.monitor.started
    for is_missing in (True, False):
        clock.advance(100)
        term.allow_for_overload(1)
        assert (term.restore._claim_deadline > clock.monotonic()) is is_missing
        await scene.say(request)
    assert term.context.monitor.started == started


async def test_lasting_overload_prolongs_a_restore_only_while_writers_keep_claiming(scene: RestoreHarness) -> None:
    request = scene.claim(await scene.opened("/a"))
    await scene.opened("/b")
    await scene.begin(dict(scene.cluster.pairs))
    term, clock = scene.term, scene.cluster.clock
    limit = MAX_STRETCH * term.context.config.session_ttl
    clock.advance(limit - 1)
    await scene.say(request)
    for seconds, is_waiting in ((limit - 1, True), (2, False)):
        clock.advance(seconds)
        term.allow_for_overload(1)
        assert (term.restore._claim_deadline > clock.monotonic()) is is_waiting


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


async def test_few_large_copysets_are_asked_for_their_inventory_at_a_time(scene: RestoreHarness) -> None:
    tables, asked = scene.term.context.tables, list[int]()
    for index in range(2000 * len(tables.copysets)):
        tables.put(SegmentRecord(volume=9, index=index, pool=1, first_chunk=64 * index, copysets=bytes(4)))

    class Caller:
        in_flight = 0

        async def request(self, *_: object) -> bytes:
            self.in_flight += 1
            asked.append(self.in_flight)
            await asyncio.sleep(0)
            self.in_flight -= 1
            return msgspec.msgpack.encode(Inventory(b""))

    caller: Any = Caller()
    await collect(tables, caller, sorted(tables.copysets), ClusterInventory())
    assert len(asked) == len(tables.copysets) > max(asked) == 2


async def test_writer_with_unverifiable_token_is_fenced(scene: RestoreHarness) -> None:
    """The keyring was lost with etcd, so the segments that the writer has cached are allocated again."""
    opened = await scene.opened("/a")
    backup = dict(scene.cluster.pairs)
    request = scene.claim(opened, await scene.write(opened, 0, 5))
    scene.keyring = Keyring.generate()
    await scene.begin(backup)
    with pytest.raises(Fenced):
        await scene.say(request)


@pytest.mark.parametrize("cut_short", [False, True])
async def test_writer_without_written_chunks_can_claim_after_restore(scene: RestoreHarness, cut_short: bool) -> None:
    await scene.term.namespace.create_volume("/a", GiB)
    backup = dict(scene.cluster.pairs)
    opened = await scene.opened("/a")
    segment = await scene.write(opened, 0)
    request = scene.claim(opened, segment)
    await scene.restore(backup)
    if cut_short:
        await scene.interrupt(scene.say(request), after=1)
    await scene.say(request)
    assert scene.term.segments.get(opened.entry.id, 0) == segment


async def test_freed_segment_is_replaced_by_newer_allocation(scene: RestoreHarness) -> None:
    opened = await scene.opened("/a")
    old = await scene.write(opened, 0)
    backup = dict(scene.cluster.pairs)
    await scene.term.context.state.commit(old.as_freed(), delete=[old])
    new = await scene.write(opened, 0, 3)
    await scene.restore(backup)
    assert scene.term.segments.get(old.volume, 0).first_chunk == new.first_chunk
    assert list(scene.term.context.tables.freed) == [(old.volume, old.first_chunk)]


async def test_unknown_volumes_are_recovered_and_their_ids_not_reused(scene: RestoreHarness) -> None:
    backup = dict(scene.cluster.pairs)
    told, silent, unseen = [await scene.opened(path, 3 * GiB) for path in ("/told", "/silent", "/unseen")]
    await scene.write(silent, 1, 0)
    last = await scene.write(unseen, 0)
    await scene.restore(backup, scene.claim(told))
    await scene.term.garbage_collector.run_once()
    assert scene.term.namespace.find_volume("/told", 0).size == 3 * GiB
    assert scene.term.namespace.find_volume(f"/lost+found/{silent.entry.id}", 0).size == 2 * GiB
    assert scene.found == [("volume_found", each.entry.id) for each in (told, silent)]
    assert scene.cluster.words() == ("degraded", ["restore_findings"])
    new = await scene.opened("/new")
    assert new.entry.id > unseen.entry.id and (await scene.write(new, 0)).first_chunk > last.first_chunk


async def test_chunks_of_an_unknown_volume_are_reported(scene: RestoreHarness) -> None:
    opened = await scene.opened("/a")
    volume, segment = opened.entry.id, await scene.write(opened, 0, 0)
    backup = {key: value for key, value in scene.cluster.pairs.items() if "/segment/" not in key}
    scene.chunks |= {99: ((1, 2), 0), segment.first_chunk + 1: ((1, 3), 0)}
    await scene.restore(backup)
    assert scene.found == [("chunks_nameless", 0)]
    assert scene.term.segments.get(volume, 0).copyset_ids()[1] == 3, "its segment tells whose it is"


@pytest.mark.parametrize("known_to", ["etcd", "the copysets"])
async def test_restore_does_not_lower_the_feature_level(
    scene: RestoreHarness, known_to: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (feature_level, load_backup, procedure):
        monkeypatch.setattr(module, "LEVEL", LEVEL + 1)
    backup = dict(scene.cluster.pairs)
    if known_to == "etcd":
        await scene.term.context.state.commit(LevelRecord(level=LEVEL + 1))
        await load_backup.load(scene.term.context, load_backup.verify_backup(backup), backup, RestoreRecord(id=1))
        await scene.cluster.lead()
    else:
        scene.level = LEVEL + 1
        await scene.begin(backup)
    assert scene.term.context.tables.level == LEVEL + 1


async def test_restore_suspends_trash_purge_and_resumes_deletions(scene: RestoreHarness) -> None:
    namespace = scene.term.namespace
    kept, used, gone = [(await namespace.create_volume(path, GiB)).id for path in ("/kept", "/used", "/gone")]
    for volume in (kept, used):
        await namespace.delete("", volume, force=False)
    backup = dict(scene.cluster.pairs)
    await namespace.recover("", used, target_path="")
    scene.writers[gone] = VolumeWriter(gone, DELETED, 0, 0)
    await scene.restore(backup, scene.claim(await scene.opened("/used")))
    assert await scene.term.namespace.purge(0) == 0 and scene.found == [("volume_trashed", kept)]
    assert scene.term.namespace.find_volume("/used", 0) and scene.term.context.tables.entries[gone].status == DELETING


async def test_restore_reconciles_added_and_removed_chunkservers_and_pools(scene: RestoreHarness) -> None:
    cluster = scene.cluster
    backup = dict(cluster.pairs)
    await cluster.add_disks(3)
    await scene.term.topology.set_state(1, PENDING)
    await cluster.drive()
    pool = await scene.term.topology.create_pool("second", copysets=4)
    await cluster.beats(3)
    cluster.lose(cluster.disks[0])
    before = {key: set(each.members) for key, each in scene.term.context.tables.copysets.items()}
    await scene.restore(backup)
    assert {key: set(each.members) for key, each in scene.term.context.tables.copysets.items()} == before
    assert scene.found == [("chunkserver_gone", 1), ("pool_found", pool.id)]
    await cluster.add_disks(1)
    assert cluster.disks[-1].id > 1000 and (await scene.term.topology.create_pool("third", copysets=3)).id > 1000


async def test_unresponsive_copyset_blocks_restore_unless_skipped(scene: RestoreHarness) -> None:
    cluster, backup = scene.cluster, dict(scene.cluster.pairs)
    for disk in cluster.disks[1:]:
        disk.up = False
    waiting = asyncio.create_task(scene.begin(backup))
    while "--skip-unreachable" not in scene.term.context.restore_status:
        assert not waiting.done()
        await asyncio.sleep(0.01)
    waiting.cancel()
    await scene.begin(backup, skip=True)
    await scene.term.restore.end()
    assert scene.found == [("copysets_skipped", 1)]


async def hide_copyset(scene: RestoreHarness, *, disks_in_backup: bool = True) -> tuple[dict[str, bytes], int]:
    """Take a backup, write to a new copyset 1/9 on chunkservers 4 to 6, and stop those.

    All other copysets keep their quorum. Return the backup and the ID of the volume.
    """
    cluster, state = scene.cluster, scene.term.context.state
    opened = await scene.opened("/a")
    volume, backup = opened.entry.id, dict(cluster.pairs)
    await cluster.add_disks(3)
    if disks_in_backup:
        backup = dict(cluster.pairs)
    for number in (1, 2, 3):
        members = tuple(sorted({1, 2, 3, number + 3} - {number}))
        cluster.groups[1, number], cluster.holders[1, number] = (2, members, members[0]), set(members)
    cluster.sync()
    await state.commit(CopysetRecord(pool=1, id=9, members=(4, 5, 6)))
    await cluster.beats(3)
    chunk = chunk_ids.first_chunk(1, 0)
    await state.commit(SegmentRecord(volume=volume, index=0, pool=1, first_chunk=chunk, copysets=pack_ids([9] * 64)))
    scene.chunks[chunk] = ((1, 9), volume)
    for disk in cluster.disks[3:]:
        disk.up = False
    return backup, volume


async def start_disks(cluster: Cluster, *numbers: int) -> None:
    for number in numbers:
        cluster.disks[number - 1].up = True
        await cluster.disks[number - 1].register()
    await cluster.beats(2)


@pytest.mark.parametrize("disks", ["in the backup", "added later", "one reports a failure"])
async def test_restore_waits_for_chunkservers_that_may_hold_a_whole_unknown_copyset(
    scene: RestoreHarness, disks: str
) -> None:
    backup, volume = await hide_copyset(scene, disks_in_backup=disks != "added later")
    waiting = asyncio.create_task(scene.begin(backup))
    while "chunkservers 4, 5, 6" not in scene.term.context.restore_status:
        assert not waiting.done()
        await asyncio.sleep(0.01)
    if disks == "one reports a failure":
        failed = scene.cluster.disks[5]
        failed.state.disk, failed.replicas = DiskState.ERROR, {}
        await failed.beat(obey=False)
        await asyncio.sleep(0.3)
        assert not waiting.done()
    await start_disks(scene.cluster, 4, 5)
    await waiting
    await scene.term.restore.end()
    assert scene.term.segments.get(volume, 0).copyset_ids()[0] == 9 and scene.found == []


@pytest.mark.parametrize("pool", ["in the backup", "added later"])
async def test_restore_waits_for_added_chunkservers_that_share_no_copyset_with_a_running_one(
    scene: RestoreHarness, pool: str
) -> None:
    cluster, state = scene.cluster, scene.term.context.state
    volume, backup = (await scene.opened("/a")).entry.id, dict(cluster.pairs)
    key, members = ((1, 9), (4, 5, 6)) if pool == "in the backup" else ((2, 9), (4,))
    await cluster.add_disks(len(members))
    if pool == "added later":
        await state.commit(msgspec.structs.replace(state.tables.pools[1], id=2, name="single", replicas=1, zones=1))
    await state.commit(CopysetRecord(pool=key[0], id=key[1], members=members))
    await cluster.beats(3)
    scene.chunks[chunk_ids.first_chunk(1, 0)] = (key, volume)
    for disk in cluster.disks[3:]:
        disk.up = False
    waiting = asyncio.create_task(scene.begin(backup))
    while f"chunkservers {', '.join(map(str, members))}, which" not in scene.term.context.restore_status:
        assert not waiting.done()
        await asyncio.sleep(0.01)
    await cluster.add_disks(1)
    assert cluster.disks[-1].id not in members, "a new disk must not pass for one that is awaited"
    await start_disks(cluster, *members)
    await waiting
    await scene.term.restore.end()
    segment = scene.term.segments.get(volume, 0)
    assert (segment.pool, segment.copyset_ids()[0]) == key


async def test_restore_does_not_wait_for_chunkservers_that_were_added_and_retired(scene: RestoreHarness) -> None:
    cluster, backup = scene.cluster, dict(scene.cluster.pairs)
    await cluster.add_disks(3)
    await cluster.beats(int(cluster.config.heartbeat.grace))
    for disk in cluster.disks[3:]:
        await scene.term.topology.set_state(disk.id, RETIRED)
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
async def test_skipped_copyset_is_reported_and_kept_until_another_restore_adopts_it(
    scene: RestoreHarness, disks_in_backup: bool
) -> None:
    cluster = scene.cluster
    backup, volume = await hide_copyset(scene, disks_in_backup=disks_in_backup)
    await scene.restore(backup, skip=True)
    assert scene.found == [("chunkservers_skipped", 0)]
    await scene.term.context.state.commit(delete=scene.term.context.tables.findings.values())
    await cluster.beats(int(cluster.config.heartbeat.grace))
    # Chunkserver 5 alone cannot elect a leader.
    for returning in ((5,), (4, 6)):
        await start_disks(cluster, *returning)
        (reason,) = [each for each in health.evaluate(scene.term.context) if each.code == "restore_findings"]
        assert "1/9" in reason.message and "--in-place" in reason.message
    with pytest.raises(FailedPrecondition, match="1/9"):
        await delete_pool(scene.term.context, "default")
    assert cluster.holders[1, 9] == {4, 5, 6}
    await scene.restore(dict(cluster.pairs))
    assert scene.term.segments.get(volume, 0).copyset_ids()[0] == 9 and cluster.words() == ("healthy", [])


async def test_unknown_copyset_is_given_up_by_retiring_its_chunkserver(scene: RestoreHarness) -> None:
    await scene.restore((await hide_copyset(scene))[0], skip=True)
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
        load_backup.load(scene.term.context, load_backup.verify_backup(backup), backup, RestoreRecord(id=1)), commits
    )
    assert cluster.words() == ("unavailable", ["metadata_restoring"])
    with pytest.raises(Unavailable, match="interrupted"):
        await scene.term.version_guard.wait_confirmed(0)
    await load_backup.load(scene.term.context, load_backup.verify_backup(backup), backup, RestoreRecord(id=2))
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


@pytest.mark.parametrize("waits_for", ["chunkservers", "writers"])
async def test_restore_timeout_excludes_time_with_uncertain_leader_lease(scene: RestoreHarness, waits_for: str) -> None:
    cluster, leading = scene.cluster, asyncio.Event()
    brief = {"session_ttl": 0.01, "heartbeat": cluster.config.heartbeat.model_copy(update={"grace": 0.01})}
    cluster.config = cluster.config.model_copy(update=brief)
    await scene.opened("/a")
    await scene.term.context.state.commit(RestoreRecord(id=1))
    term = await cluster.lead(settled=leading.wait)
    if waits_for == "writers":
        leading.set()
        await cluster.beats()
    restoring = asyncio.create_task(term.restore.run())
    while waits_for not in term.context.restore_status:
        await asyncio.sleep(0)
    leading.clear()
    cluster.clock.advance(20)
    await asyncio.sleep(0.3)
    term.resume(20)
    leading.set()
    await asyncio.sleep(0.05)
    restoring.cancel()
    assert term.context.restore_status.startswith(f"waiting for {waits_for}")


async def test_surviving_writer_can_reopen_with_original_attach_epoch(scene: RestoreHarness) -> None:
    attached = (await scene.opened("/a")).session.epoch
    backup = dict(scene.cluster.pairs)

    async def reopened(host: str) -> OpenedVolume:
        found: OpenedVolume = await scene.term.attachments.open(
            "/a", 0, epoch=attached, write=True, client="c", timeout=1, host=host
        )
        return found

    await scene.restore(backup)
    request = scene.claim(opened := await reopened("machine"))
    request.attach_epoch, request.host = attached, "machine"
    await scene.restore(backup, request)
    assert (await reopened("machine")).session.epoch == opened.session.epoch > attached
    assert (await reopened("its clone")).session.epoch > opened.session.epoch


async def test_volume_recovered_and_written_after_backup_is_not_purged(scene: RestoreHarness) -> None:
    volume = (await scene.term.namespace.create_volume("/a", GiB)).id
    await scene.term.namespace.delete("", volume, force=False)
    backup = dict(scene.cluster.pairs)
    await scene.term.namespace.recover("", volume, target_path="")
    await scene.write(await scene.opened("/a"), 0, 0)
    await scene.restore(backup)
    # Simulate that an administrator has accepted the restore findings.
    await scene.term.context.state.commit(delete=scene.term.context.tables.findings.values())
    assert await scene.term.namespace.purge(0) == 0 and scene.term.namespace.find_volume("/a", 0).id == volume


async def test_late_claim_does_not_take_volume_from_newer_writer(scene: RestoreHarness) -> None:
    await scene.term.namespace.create_volume("/a", GiB)
    backup = dict(scene.cluster.pairs)
    await scene.opened("/a")
    request = scene.claim(await scene.opened("/a", node="n2"))
    await scene.restore(backup)
    later = await scene.opened("/a", node="n3")
    await scene.write(later, 0, 0)
    await scene.say(request)
    assert (await scene.term.attachments.refresh(later.entry.id, later.session.id)).entry.attached_node == "n3"
    with pytest.raises(Fenced):
        await scene.term.attachments.refresh(later.entry.id, request.session)


async def test_incomplete_fence_without_restore_keeps_attachment_exclusive(scene: RestoreHarness) -> None:
    attachments = scene.term.attachments
    await scene.write(await scene.opened("/a"), 0, 0)
    await attachments.open("/a", 0, epoch=0, write=True, client="c", timeout=1, host="old")
    for disk in scene.cluster.disks:
        disk.up = False
    with pytest.raises(Unavailable):
        await attachments.open("/a", 0, epoch=0, write=True, client="c", timeout=1, host="new")
    with pytest.raises(InUse):
        await attachments.attach("/a", 0, node="n2", read_only=False, force=False, timeout=1)


async def test_claim_with_session_from_after_restore_is_ignored(scene: RestoreHarness) -> None:
    await scene.restore(dict(scene.cluster.pairs))
    opened = await scene.opened("/a")
    request = scene.claim(opened)
    request.session = f"w.{opened.session.epoch}.{opened.session.generation + 1}.{'0' * 16}"
    request.volume.size = 1024 * GiB
    await scene.say(request)
    assert scene.term.namespace.find_volume("/a", 0).size == GiB


async def test_writer_cannot_choose_the_persistent_volume_of_a_restored_claim(scene: RestoreHarness) -> None:
    opened = await scene.opened("/a")
    claim = scene.claim(opened)
    claim.volume.labels.update({SPEC_LABEL: '{"hostPath": {"path": "/"}}', "other": "kept"})
    await scene.restore(dict(scene.cluster.pairs), claim)
    labels = scene.term.context.tables.entries[opened.entry.id].labels
    assert SPEC_LABEL not in labels and labels["other"] == "kept"
