"""Test snapshots, clones and rollback with the real MDS, chunkservers and client, also with a fault at every step."""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial
from typing import Any

import pytest

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.block.snapshots.groups import GroupControllerService
from curve_csi.proto import csi_pb2 as csi
from curve_storage.block.client.volume import BlockVolume
from curve_storage.errors import DeadlineExceeded, Fenced, InUse, SnapshotGone, SnapshotSpaceFull
from curve_storage.mds.api import snapshot_service
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.snapshots.chains import LONG_CHAIN
from curve_storage.mds.snapshots.pending_clones import PendingClones
from curve_storage.mds.state.cluster_state import ClusterState
from curve_storage.mds.state.records import CounterRecord
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.cuts import Cuts
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.model.snapshot_space import PARAMETER
from curve_storage.proto import mds_pb2
from curve_storage.rpc import holder_messages
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from curve_storage.wire.messages import MessageType
from tests.simulation.cluster.administrator import OFFSETS, Administrator, run_scenario

pytestmark = pytest.mark.timeout(600)


def simulated(scenario: Callable[[Administrator], Awaitable[None]]) -> Callable[[], None]:
    def test() -> None:
        run_scenario(scenario)

    return test


@simulated
async def test_clones_of_clones_outlive_their_flattened_sources(admin: Administrator) -> None:
    await admin.create("/v", "aaa.")
    await admin.snapshot("/v@s")
    await admin.write("/v", "b..b")
    await admin.clone("/v@s", "/c")
    await admin.write("/c", ".c.c")
    await admin.clone("/c", "/d")
    await admin.write("/c", "e...")
    await admin.expect({"/v@s": "aaa.", "/v": "baab", "/c": "ecac", "/d": "acac"})
    with pytest.raises(InUse, match="/v@s"):
        await admin.delete("/v")
    await admin.flatten("/c")
    await admin.delete("/v@s")
    await admin.delete("/v")
    await admin.settle()
    await admin.expect({"/c": "ecac", "/d": "acac"})
    await admin.flatten("/d")
    await admin.delete("/c")
    await admin.settle()
    await admin.expect({"/d": "acac"})
    await admin.check_nothing_leaks()


@simulated
async def test_deleted_sources_serve_clones_without_a_copy_and_go_with_the_last(admin: Administrator) -> None:
    await admin.create("/v", "aaaa")
    source = (await admin.snapshot("/v@s")).volume_id
    await admin.write("/v", "bbbb")
    assert admin.count_layers()
    await admin.delete("/v", keep_snapshots=True)
    await admin.until("what only the purged volume held is freed", lambda: not admin.count_layers())
    files = admin.chunk_files()
    for path in ("/c", "/d"):
        await admin.clone("/v@s", path)
    await admin.delete("/v@s")
    await admin.delete("/c")
    await admin.settle()
    await asyncio.sleep(10)
    await admin.expect({"/d": "aaaa"})
    assert (await admin.snapshots(), admin.chunk_files()) == ([], files)
    await admin.delete("/d")
    await admin.until("the source is removed", lambda: source not in admin.tables.entries)
    await admin.check_nothing_leaks()


@pytest.mark.parametrize("operation", ["clone", "rollback"])
def test_repeated_restores_keep_a_short_chain_and_free_the_rest(operation: str) -> None:
    async def scenario(admin: Administrator) -> None:
        await admin.create(path := "/v", "aaaa")
        for number in range(2 * LONG_CHAIN + 2):
            await admin.snapshot(name := f"{path}@s")
            await admin.write(path, "x.x.")
            if operation == "clone":
                await admin.delete(path, keep_snapshots=True)
                await admin.clone(name, path := f"/v{number}")
            else:
                await admin.rollback(name)
            await admin.delete(name)
            await admin.expect({path: f"{str(number - 1) if number else 'a'}aaa"})
            await admin.write(path, f"{number}...")
            await admin.settle()
            assert sum(map(len, admin.tables.snapshots.values())) <= LONG_CHAIN
        # Three chunks on three disks, and a layer of the first chunk for each link.
        await admin.until("the rest is freed", lambda: len(admin.chunk_files()) <= 3 * (3 + LONG_CHAIN))
        await admin.check_nothing_leaks()

    run_scenario(scenario)


@simulated
async def test_rollback_keeps_older_and_newer_snapshots_and_fences_readers(admin: Administrator) -> None:
    await admin.create("/v", "aa..")
    await admin.snapshot("/v@old")
    await admin.write("/v", ".bbb")
    await admin.snapshot("/v@new")
    await admin.write("/v", "x..x")
    reader = await admin.open("/v", read_only=True)
    await reader.read(0, BLOCK_SIZE)
    await admin.rollback("/v@old")
    with pytest.raises(Fenced):
        await reader.read(0, BLOCK_SIZE)
    await reader.close()
    await admin.write("/v", "c...")
    await admin.snapshot("/v@last")
    await admin.settle()
    await admin.expect({"/v": "ca..", "/v@old": "aa..", "/v@new": "abbb"})
    await admin.rollback("/v@new")
    for name in ("/v@new", "/v@old"):
        await admin.delete(name)
    await admin.settle()
    await admin.expect({"/v": "abbb", "/v@last": "ca.."})
    await admin.delete("/v@last")
    await admin.settle()
    await admin.expect({"/v": "abbb"})
    await admin.flatten("/v")
    await admin.until("the replaced segments are freed", lambda: not admin.tables.held)
    await admin.expect({"/v": "abbb"})
    await admin.check_nothing_leaks()


def test_changed_blocks_are_listed_between_snapshots_and_across_a_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_service, "SEGMENTS_PER_PAGE", 1)

    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "aaa.")
        first = await admin.snapshot("/v@1")
        await admin.write("/v", ".b.b")
        second = await admin.snapshot("/v@2")
        assert await admin.extents("/v@1") == [(0, 2 * BLOCK_SIZE), (CHUNK_SIZE, BLOCK_SIZE)]
        assert await admin.extents("/v@1", offset=BLOCK_SIZE) == [(BLOCK_SIZE, BLOCK_SIZE), (CHUNK_SIZE, BLOCK_SIZE)]
        assert await admin.extents("/v@2", first.sn) == [(BLOCK_SIZE, BLOCK_SIZE), (GiB, BLOCK_SIZE)]
        await admin.rollback("/v@1")
        await admin.snapshot("/v@3")
        assert await admin.extents("/v@3", second.sn) == await admin.extents("/v@2", first.sn)
        assert await admin.extents("/v@3", first.sn) == []
        await admin.delete("/v@2")
        with pytest.raises(SnapshotGone):
            await admin.extents("/v@3", second.sn)

    run_scenario(scenario)


@pytest.mark.slow
@simulated
async def test_replicas_from_raft_snapshots_list_the_changes_across_a_rollback(admin: Administrator) -> None:
    def is_rebuilt(lost: int) -> bool:
        copysets = admin.tables.copysets.values()
        return all(len(each.members) == 3 and lost not in each.members for each in copysets)

    await admin.create("/v", "aaaa")
    base = await admin.snapshot("/v@1")
    await admin.write("/v", "b.b.")
    await admin.rollback("/v@1")
    device = await admin.open("/v")
    await device.write(BLOCK_SIZE, b"c" * BLOCK_SIZE)
    await device.discard(GiB, BLOCK_SIZE)
    await device.close()
    for machine in admin.world.chunkservers:
        lost = machine.host.member_id
        admin.crash(machine.process)
        machine.format()
        await admin.until("the replicas are rebuilt", partial(is_rebuilt, lost))
        await asyncio.sleep(5)
    await admin.snapshot("/v@2")
    assert await admin.extents("/v@2", base.sn) == [(BLOCK_SIZE, BLOCK_SIZE), (GiB, BLOCK_SIZE)]


@pytest.mark.parametrize("seed", [1, *(pytest.param(each, marks=pytest.mark.slow) for each in range(2, 7))])
def test_changes_turn_any_snapshot_into_any_later_one_after_rollbacks_and_crashes(seed: int) -> None:
    rng = random.Random(seed)

    async def apply_changes(admin: Administrator, content: str, base_sn: int, name: str) -> str:
        result = list(content)
        async with aclosing(await admin.reader(name)) as reader:
            async for change in reader.chunks(base_sn):
                for position, offset in enumerate(OFFSETS):
                    bit = 1 << offset % CHUNK_SIZE // BLOCK_SIZE if offset // CHUNK_SIZE == change.index else 0
                    if bit & change.discarded:
                        result[position] = "."
                    elif bit & change.bitmap:
                        result[position] = chr((await reader.read(offset, BLOCK_SIZE))[0])
        return "".join(result)

    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "aa..")
        snapshots: dict[str, tuple[int, str]] = {}
        for letter in "bcdefghijklm":
            if snapshots and rng.random() < 0.5:
                await admin.rollback(rng.choice(list(snapshots)))
            device = await admin.open("/v")
            await device.write(rng.choice(OFFSETS), letter.encode() * BLOCK_SIZE)
            await device.discard(rng.choice(OFFSETS), rng.choice((BLOCK_SIZE, BLOCK_SIZE, CHUNK_SIZE)))
            await device.close()
            name = f"/v@{letter}"
            sn = (await admin.snapshot(name)).sn
            if len(snapshots) > 3:
                await admin.delete(deleted := rng.choice(list(snapshots)))
                del snapshots[deleted]
            if rng.random() < 0.15:
                await admin.flatten("/v")
            if rng.random() < 0.25:
                admin.crash(rng.choice(admin.world.chunkservers).process)
                await asyncio.sleep(3)
            content = await admin.read(name)
            for base_sn, earlier in snapshots.values():
                assert await apply_changes(admin, earlier, base_sn, name) == content
            snapshots[name] = (sn, content)

    run_scenario(scenario)


@simulated
async def test_writer_cannot_block_snapshots_with_a_forged_number(admin: Administrator) -> None:
    await admin.create("/v", "aaaa")
    writer = await BlockVolume.open(admin.connection, path="/v", timeout=1)
    for lead in (1, 3600, 1 << 31):
        writer._session.sn = int(admin.process.wall()) + lead
        with suppress(DeadlineExceeded):
            await writer.write(0, b"a" * BLOCK_SIZE)
        await admin.snapshot(f"/v@{lead}")
        await admin.expect({f"/v@{lead}": "aaaa"})
    await writer.close()


class CountingWriter:
    """Writes 1, 2, 3 and so on to all blocks of some volumes in turn, each after the previous one is acknowledged."""

    def __init__(self, admin: Administrator, volumes: list[str], pause: float) -> None:
        self._admin = admin
        self._volumes = volumes
        self._pause = pause
        self.acknowledged = 0
        self._stopping = False
        self._task = asyncio.ensure_future(self._write())

    async def _write(self) -> None:
        devices = [await self._admin.open(volume) for volume in self._volumes]
        places = itertools.cycle(itertools.product(OFFSETS, devices))
        while not self._stopping:
            offset, device = next(places)
            await device.write(offset, (self.acknowledged + 1).to_bytes(BLOCK_SIZE))
            self.acknowledged += 1
            await asyncio.sleep(self._pause)
        for device in devices:
            await device.close()

    async def stop(self) -> None:
        self._stopping = True
        await self._task

    async def last_write_in(self, name: str) -> int:
        """Return the last write in a snapshot, after checking that it has all earlier ones."""
        numbers = []
        for volume in self._volumes:
            async with aclosing(await self._admin.reader(f"{volume}@{name}")) as reader:
                numbers += [int.from_bytes(await reader.read(offset, BLOCK_SIZE)) for offset in OFFSETS]
        assert sorted(numbers) == list(range(min(numbers), max(numbers) + 1)), f"{name} is inconsistent: {numbers}"
        return max(numbers)

    async def take_snapshot(self, name: str) -> int:
        await self._admin.until("all blocks are written", lambda: self.acknowledged > len(self._volumes) * len(OFFSETS))
        before = self.acknowledged
        await self._admin.snapshot(*(f"{volume}@{name}" for volume in self._volumes))
        after = self.acknowledged
        last = await self.last_write_in(name)
        assert before <= last <= after + 1
        return last


def test_group_snapshot_is_consistent_when_one_cut_is_late() -> None:
    # The second delay exceeds the hold, so that attempt must fail and be repeated.
    send = Cuts.send
    delays = itertools.cycle((0, 0.3, 0, 1.5, 0, 0.1))

    async def send_late(self: Cuts, *arguments: Any, **options: Any) -> None:
        await asyncio.sleep(next(delays))
        await send(self, *arguments, **options)

    async def scenario(admin: Administrator) -> None:
        for volume in ("/data", "/wal"):
            await admin.create(volume, "aaaa")
        writer = CountingWriter(admin, ["/data", "/wal"], 0.02)
        for number in range(5):
            await writer.take_snapshot(str(number))
        await writer.stop()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Cuts, "send", send_late)
        run_scenario(scenario)


@pytest.mark.slow
@simulated
async def test_deleting_100_snapshots_in_random_order_under_load_frees_all_layers(admin: Administrator) -> None:
    await admin.create("/v", "aaaa")
    writer = CountingWriter(admin, ["/v"], 0.1)
    rng = random.Random(1)
    taken = {}
    for number in range(100):
        taken[str(number)] = await writer.take_snapshot(str(number))
        await asyncio.sleep(0.2)
    await admin.until("the layers are charged", lambda: admin.world.term().space.ledger.totals("default").held)
    assert admin.count_layers() > 300
    for name in rng.sample(sorted(taken), len(taken)):
        assert await writer.last_write_in(name) == taken[name]
        await admin.delete(f"/v@{name}")
        await asyncio.sleep(0.2)
    await admin.until("no layer is left", lambda: not admin.count_layers())
    await admin.world.term().meter.measure_all()
    assert admin.world.term().space.provisioned_bytes("default") == 2 * GiB
    await writer.take_snapshot("last")
    await writer.stop()


@simulated
async def test_metadata_restore_keeps_a_newer_snapshot_clone_and_rollback(admin: Administrator) -> None:
    await admin.create("/v", "aaa.")
    await admin.snapshot("/v@kept")
    await admin.snapshot("/v@deleted")
    backup = admin.back_up_metadata()
    await admin.delete("/v@deleted")
    await admin.write("/v", "b..b")
    await admin.snapshot(newer := "/v@newer")
    clone = str((await admin.clone(newer, "/c")).id)
    await admin.rollback("/v@kept")
    await admin.flatten("/v")
    writer = await admin.open("/v")
    await writer.write(BLOCK_SIZE, b"c" * BLOCK_SIZE)

    findings = await admin.restore_metadata(backup)
    await admin.snapshot("/v@next")
    await writer.write(GiB, b"d" * BLOCK_SIZE)
    await writer.close()
    await admin.settle()
    await admin.expect({"/v": "acad", "/v@kept": "aaa.", newer: "baab", clone: "baab", "/v@next": "aca."})
    assert await admin.snapshots() == ["/v@kept", newer, "/v@next"]
    assert not findings
    await admin.delete(newer)
    await admin.settle()
    await admin.expect({clone: "baab"})
    assert admin.tables.entries[int(clone)].sources
    await admin.check_nothing_leaks()


def back_up_pending_clones(admin: Administrator, patch: pytest.MonkeyPatch) -> list[dict[str, bytes]]:
    """Return a list that receives a backup of the metadata before each clone or rollback is carried out."""
    complete = PendingClones.complete
    backups = []

    async def back_up_and_complete(*arguments: Any) -> None:
        backups.append(admin.back_up_metadata())
        await complete(*arguments)

    patch.setattr(PendingClones, "complete", back_up_and_complete)
    return backups


def test_restore_of_a_backup_with_a_pending_rollback_keeps_a_later_one(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "aaaa")
        await admin.snapshot("/v@a")
        await admin.write("/v", "bbbb")
        await admin.snapshot("/v@b")
        backups = back_up_pending_clones(admin, monkeypatch)
        await admin.rollback("/v@a")
        await admin.rollback("/v@b")
        await admin.settle()
        await admin.restore_metadata(backups[0])
        await admin.settle()
        await admin.expect({"/v": "bbbb", "/v@a": "aaaa", "/v@b": "bbbb"})

    run_scenario(scenario)


@pytest.mark.parametrize("name", ["clone", "rollback", "clone that is reattached"])
def test_restore_of_a_backup_with_a_pending_operation_keeps_later_writes(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "aaa.")
        await admin.snapshot("/v@s")
        backups = back_up_pending_clones(admin, monkeypatch)
        path = "/v" if name == "rollback" else "/c"
        await (admin.rollback("/v@s") if name == "rollback" else admin.clone("/v@s", path))
        await admin.write(path, "b..b")
        async with AsyncExitStack() as writers:
            if name == "clone that is reattached":
                request = mds_pb2.AttachVolumeRequest(
                    volume=mds_pb2.VolumeRef(path=path), holder=holder_messages.for_node("node")
                )
                epoch = (await admin.call(admin.mds.namespace.AttachVolume, request)).volume.epoch
                writers.push_async_callback((await BlockVolume.open(admin.connection, path=path, epoch=epoch)).close)
            await admin.restore_metadata(backups[0])
        await admin.settle()
        await admin.expect({path: "baab", "/v@s": "aaa."})

    run_scenario(scenario)


@simulated
async def test_restore_does_not_mistake_a_discarded_segment_for_a_rollback(admin: Administrator) -> None:
    await admin.create("/v", "aaaa")
    backup = admin.back_up_metadata()
    writer = await admin.open("/v")
    await writer.discard(GiB, CHUNK_SIZE)
    await writer.close()
    await admin.write("/v", "...b")
    await admin.snapshot("/v@s")
    await admin.restore_metadata(backup)
    await admin.settle()
    await admin.expect({"/v": "aaab"})


async def discard_second_segment(admin: Administrator) -> None:
    writer = await admin.open("/v")
    await writer.discard(GiB, CHUNK_SIZE)
    await writer.close()


@simulated
async def test_restore_right_after_a_power_failure_keeps_every_acknowledged_change(admin: Administrator) -> None:
    namespace = admin.mds.namespace
    ref = mds_pb2.VolumeRef
    for path in ("/a", "/b", "/trashed", "/recovered"):
        await admin.create(path, "aaa.")
    await admin.call(namespace.DeleteVolume, mds_pb2.DeleteVolumeRequest(volume=ref(path="/recovered")))
    backup = admin.back_up_metadata()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FactRecorder, "_catch_up", lambda *_: asyncio.sleep(0))
        for old, new in (("/a", "/c"), ("/b", "/a"), ("/c", "/b")):
            await admin.call(namespace.RenameVolume, mds_pb2.RenameVolumeRequest(volume=ref(path=old), target_path=new))
        await admin.call(namespace.UpdateVolume, mds_pb2.UpdateVolumeRequest(volume=ref(path="/a"), labels={"k": "v"}))
        await admin.call(namespace.ExtendVolume, mds_pb2.ExtendVolumeRequest(volume=ref(path="/a"), size=5 * GiB))
        await admin.call(
            namespace.AttachVolume,
            mds_pb2.AttachVolumeRequest(volume=ref(path="/b"), holder=holder_messages.for_node("node")),
        )
        await admin.call(namespace.RecoverVolume, mds_pb2.RecoverVolumeRequest(volume=ref(path="/recovered")))
        await admin.call(namespace.DeleteVolume, mds_pb2.DeleteVolumeRequest(volume=ref(path="/trashed")))
        await admin.call(namespace.CreateVolume, mds_pb2.CreateVolumeRequest(path="/never-written", size=GiB))
        await admin.snapshot("/a@g", "/never-written@g")
        before = admin.tables.entries, admin.tables.snapshots
        for machine in admin.world.chunkservers:
            for copyset in machine.server.copysets.by_group.values():
                machine.process.loop.call_soon(lambda each=copyset: asyncio.ensure_future(each.checkpoint()))
        await asyncio.sleep(1)
        for machine in admin.world.chunkservers:
            admin.crash(machine.process)
        assert not await admin.restore_metadata(backup)
    assert (admin.tables.entries, admin.tables.snapshots) == before


@simulated
async def test_volume_snapshots_that_are_newer_than_the_backup_can_be_deleted_through_csi(admin: Administrator) -> None:
    backend = BlockBackend(admin.mds, "driver")
    controller = ControllerService(backend, None)
    groups = GroupControllerService(backend)
    backup = admin.back_up_metadata()
    handles = []
    capability = {"block": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}
    for name in ("data", "wal"):
        request = csi.CreateVolumeRequest(name=name, volume_capabilities=[capability])
        handles.append((await controller.CreateVolume(request, None)).volume.volume_id)
    hourly = await controller.CreateSnapshot(csi.CreateSnapshotRequest(name="h", source_volume_id=handles[0]), None)
    both = csi.CreateVolumeGroupSnapshotRequest(name="both", source_volume_ids=handles)
    group = (await groups.CreateVolumeGroupSnapshot(both, None)).group_snapshot
    assert not await admin.restore_metadata(backup)
    assert len(await admin.snapshots()) == 3
    await controller.DeleteSnapshot(csi.DeleteSnapshotRequest(snapshot_id=hourly.snapshot.snapshot_id), None)
    members = [each.snapshot_id for each in group.snapshots]
    await groups.DeleteVolumeGroupSnapshot(
        csi.DeleteVolumeGroupSnapshotRequest(group_snapshot_id=group.group_snapshot_id, snapshot_ids=members), None
    )
    assert not await admin.snapshots()


@simulated
async def test_writer_that_misses_the_restore_loses_no_write_to_a_segment_without_data(admin: Administrator) -> None:
    await admin.create("/v", "....")
    backup = admin.back_up_metadata()
    writer = await admin.open("/v")
    await writer._lookup.get(1, allocate=True)
    writer._session._renewal.cancel()
    await admin.restore_metadata(backup)
    await writer.write(GiB, b"a" * BLOCK_SIZE)
    await admin.expect({"/v": "...a"})
    request = mds_pb2.AttachVolumeRequest(volume=mds_pb2.VolumeRef(path="/v"), holder=holder_messages.for_node("other"))
    await admin.call(admin.mds.namespace.AttachVolume, request)
    with pytest.raises(Fenced):
        await writer.write(GiB, b"b" * BLOCK_SIZE)
    await writer.close()
    await admin.expect({"/v": "...a"})


@pytest.mark.parametrize(("restores", "backed_up"), [(1, "bbbb"), (2, "bbbb"), (2, "bbb.")])
def test_empty_segment_does_not_make_an_interrupted_rollback_lose_writes(restores: int, backed_up: str) -> None:
    """The rollback has cloned the first segment, but has not replaced the second, which the snapshot lacks."""

    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "aaa.")
        await admin.snapshot("/v@s")
        await admin.write("/v", backed_up)
        backup = admin.back_up_metadata()
        await admin.write("/v", "bbbb")
        if restores == 1:
            await discard_second_segment(admin)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ChunkAllocations, "_send", lambda *_, **__: asyncio.sleep(10_000))
            running = asyncio.ensure_future(admin.rollback("/v@s"))
            await asyncio.wait([running], timeout=1)
            assert running.cancel()
        await admin.restore_metadata(backup)
        await admin.settle()
        await admin.expect({"/v": "aaa."})
        await admin.write("/v", "cccc")
        if restores == 2:
            await discard_second_segment(admin)
            await admin.restore_metadata(backup)
            await admin.settle()
        await admin.expect({"/v": "cccc" if restores == 1 else "ccc.", "/v@s": "aaa."})

    run_scenario(scenario)


async def interrupt_rollback(admin: Administrator, name: str) -> None:
    """Start a rollback whose empty segments are allocated in only one of the two copysets."""
    send = ChunkAllocations._send
    late = min(admin.tables.copysets)

    async def send_to_one(allocations: ChunkAllocations, key: Any, *arguments: Any, **options: Any) -> None:
        await (asyncio.sleep(10_000) if key == late else send(allocations, key, *arguments, **options))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ChunkAllocations, "_send", send_to_one)
        running = asyncio.ensure_future(admin.rollback(name))
        await asyncio.wait([running], timeout=1)
        assert running.cancel()


@pytest.mark.parametrize("second", ["same", "newer"])
def test_two_restores_agree_on_a_rollback_with_a_partly_allocated_segment(second: str) -> None:
    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "aaa.")
        await admin.snapshot("/v@s")
        backups = {"same": admin.back_up_metadata()}
        await admin.write("/v", "bbbb")
        if second == "newer":
            await discard_second_segment(admin)
            backups["newer"] = admin.back_up_metadata()
        await interrupt_rollback(admin, "/v@s")
        await admin.restore_metadata(backups["same"])
        await admin.settle()
        await admin.write("/v", "ccc.")
        await discard_second_segment(admin)
        await admin.restore_metadata(backups[second])
        await admin.settle()
        await admin.expect({"/v": "ccc.", "/v@s": "aaa."})

    run_scenario(scenario)


@pytest.mark.parametrize("rollback", ["interrupted", "complete"])
def test_restore_of_a_backup_from_after_a_rollback_keeps_the_writes_since_an_earlier_restore(rollback: str) -> None:
    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "aaa.")
        await admin.snapshot("/v@s")
        older = admin.back_up_metadata()
        await admin.write("/v", "bbbb")
        if rollback == "interrupted":
            await interrupt_rollback(admin, "/v@s")
        else:
            await discard_second_segment(admin)
            await admin.snapshot("/v@t")
            await admin.rollback("/v@s")
            await admin.settle()
        newer = admin.back_up_metadata()
        await admin.restore_metadata(older)
        await admin.settle()
        await admin.expect({"/v": "aaa."})
        await admin.write("/v", "cccc")
        assert not await admin.restore_metadata(newer)
        await admin.settle()
        await admin.expect({"/v": "cccc", "/v@s": "aaa."} | ({"/v@t": "bbb."} if rollback == "complete" else {}))
        await admin.check_nothing_leaks()

    run_scenario(scenario)


@simulated
async def test_second_restore_does_not_carry_out_a_rollback_that_only_its_backup_has(admin: Administrator) -> None:
    await admin.create("/v", "aaaa")
    await admin.snapshot("/v@s")
    older = admin.back_up_metadata()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FactRecorder, "_attempt", lambda *_, **__: asyncio.sleep(10_000))
        running = asyncio.ensure_future(admin.rollback("/v@s"))
        await asyncio.wait([running], timeout=1)
        assert running.cancel()
        newer = admin.back_up_metadata()
    await admin.restore_metadata(older)
    await admin.write("/v", "cccc")
    await admin.restore_metadata(newer)
    await admin.settle()
    await admin.expect({"/v": "cccc", "/v@s": "aaaa"})


@pytest.mark.parametrize("rollback", [False, True])
def test_restore_of_an_older_and_then_a_newer_backup_keeps_the_writes_in_between(rollback: bool) -> None:
    """Only the newer backup records an empty segment."""

    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "aaa.")
        older = admin.back_up_metadata()
        await admin.write("/v", "...x")
        await discard_second_segment(admin)
        await admin.snapshot("/v@s")
        newer = admin.back_up_metadata()

        await admin.restore_metadata(older)
        if rollback:
            await admin.rollback(*await admin.snapshots())
        await admin.write("/v", contents := "bbb." if rollback else "bbbb")
        await admin.snapshot(between := "/v@between")
        await admin.restore_metadata(newer)
        await admin.snapshot("/v@last")
        await admin.settle()
        await admin.expect({"/v": contents, "/v@s": "aaa.", between: contents, "/v@last": contents})
        await admin.check_nothing_leaks()

    run_scenario(scenario)


@pytest.mark.parametrize("second", ["same", "newer"])
def test_second_restore_finds_the_chunks_that_were_unwritten_at_the_first(second: str) -> None:
    """A restore must keep unwritten chunks in their original copysets, or a second one misses later writes."""

    async def scenario(admin: Administrator) -> None:
        contents = {f"/v{number}": "a..." if number % 2 else "..a." for number in range(4)}
        for path in contents:
            await admin.create(path, "....")
        backups = {"same": admin.back_up_metadata()}
        for path, blocks in contents.items():
            await admin.write(path, blocks)
        backups["newer"] = admin.back_up_metadata()
        await admin.restore_metadata(backups["same"])
        for path in contents:
            await admin.write(path, "bbb.")
        taken = [f"{path}@s" for path in contents]
        await admin.snapshot(*taken)
        await admin.restore_metadata(backups[second])
        for name in (*contents, *taken):
            await admin.expect({name: "bbb."})

    run_scenario(scenario)


# ---- A fault at every step


class Steps:
    """Counts the MDS's transactions and requests to copysets, and calls `action` just before one of them."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.left = -1
        self.action: Callable[[], Awaitable[None]]
        commit = ClusterState.commit
        call = CopysetCaller.call

        async def counted_commit(state: ClusterState, *puts: Any, **options: Any) -> None:
            if not all(isinstance(each, CounterRecord) for each in puts) or options:
                await self.step()
            await commit(state, *puts, **options)

        async def counted_call(caller: CopysetCaller, key: Any, kind: int, *more: Any) -> bytes:
            if kind not in (MessageType.LAYER_STATUS, MessageType.USAGE):
                await self.step()
            return await call(caller, key, kind, *more)

        patch.setattr(ClusterState, "commit", counted_commit)
        patch.setattr(CopysetCaller, "call", counted_call)

    async def step(self) -> None:
        self.left -= 1
        if self.left == -1:
            await self.action()

    def disarm(self) -> bool:
        """Cancel the scheduled fault, and return whether it had already been injected."""
        was_called = self.left < 0
        self.left = -1
        return was_called


async def delete_and_flatten(admin: Administrator) -> None:
    await admin.delete("/v@s")
    await admin.flatten("/c")


BEFORE = {"/v": "baab", "/v@s": "aaa.", "/c": "aca."}
OPERATIONS: dict[str, tuple[Callable[[Administrator], Awaitable[object]], dict[str, str]]] = {
    "snapshot": (lambda admin: admin.snapshot("/v@t"), BEFORE | {"/v@t": "baab"}),
    "group": (lambda admin: admin.snapshot("/v@t", "/c@t"), BEFORE | {"/v@t": "baab", "/c@t": "aca."}),
    "clone": (lambda admin: admin.clone("/v@s", "/d"), BEFORE | {"/d": "aaa."}),
    "clone-of-volume": (lambda admin: admin.clone("/v", "/d"), BEFORE | {"/d": "baab"}),
    "rollback": (lambda admin: admin.rollback("/v@s"), BEFORE | {"/v": "aaa."}),
    "delete-and-flatten": (delete_and_flatten, {"/v": "baab", "/c": "aca."}),
}


async def prepare(admin: Administrator) -> None:
    await admin.create("/v", "aaa.")
    await admin.snapshot("/v@s")
    await admin.write("/v", "b..b")
    await admin.clone("/v@s", "/c")
    await admin.write("/c", ".c..")


async def read_everything(admin: Administrator) -> dict[str, str]:
    tables = admin.tables
    volumes = [tables.path(each) for each in tables.entries.values() if not (each.directory or each.deleted_ms)]
    return {name: await admin.read(name) for name in (*volumes, *await admin.snapshots())}


def at_every_step(patch: pytest.MonkeyPatch, attempt: Callable[[Administrator, Steps], Awaitable[bool]]) -> None:
    """Run `attempt` with its action at the first step, the second and so on, until it returns False."""
    steps = Steps(patch)

    async def scenario(admin: Administrator) -> None:
        for step in itertools.count():
            print(f"step {step}")
            await prepare(admin)
            steps.left = step
            if not await attempt(admin, steps):
                break
            await admin.delete_everything()
        assert step >= 4
        await admin.check_nothing_leaks()

    run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["mds", "cs1", "cs2", "cs3"])
@pytest.mark.parametrize("name", OPERATIONS)
def test_operation_survives_a_crash_at_every_step(name: str, victim: str, monkeypatch: pytest.MonkeyPatch) -> None:
    operation, expected = OPERATIONS[name]

    async def attempt(admin: Administrator, steps: Steps) -> bool:
        # An attempt can finish while the chunkserver that the previous one has crashed is still down.
        while not all(each.alive for each in admin.world.daemons()):
            await asyncio.sleep(0.5)
        steps.action = lambda: admin.crash_during_request(victim)
        await operation(admin)
        await admin.settle()
        has_crashed = steps.disarm()
        await admin.expect(expected)
        assert set(await admin.snapshots()) == {each for each in expected if "@" in each}
        return has_crashed

    at_every_step(monkeypatch, attempt)


@pytest.mark.slow
@pytest.mark.parametrize("name", OPERATIONS)
def test_completed_operation_survives_the_restore_of_a_backup_from_every_step(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    operation, expected = OPERATIONS[name]

    async def attempt(admin: Administrator, steps: Steps) -> bool:
        backup: dict[str, bytes] = {}

        async def back_up() -> None:
            backup.update(admin.back_up_metadata())

        steps.action = back_up
        await operation(admin)
        await admin.settle()
        if not steps.disarm():
            return False
        assert not await admin.restore_metadata(backup)
        await admin.settle()
        assert await read_everything(admin) == expected
        return True

    at_every_step(monkeypatch, attempt)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in OPERATIONS if name != "delete-and-flatten"])
def test_operation_interrupted_by_the_loss_of_etcd_is_done_or_gone_in_every_restore(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    operation, expected = OPERATIONS[name]

    async def attempt(admin: Administrator, steps: Steps) -> bool:
        older = admin.back_up_metadata()
        steps.action = lambda: asyncio.sleep(10_000)
        running = asyncio.ensure_future(operation(admin))
        await asyncio.wait([running], timeout=1)
        running.cancel()
        if not steps.disarm():
            return False
        newer = admin.back_up_metadata()
        await admin.restore_metadata(older)
        await admin.settle()
        found = await read_everything(admin)
        assert found in (BEFORE, expected)

        # What remains of the operation must not mislead a later restore, even if that backup has more of it.
        await admin.write("/v", "xxxx")
        await admin.restore_metadata(newer)
        await admin.settle()
        assert await read_everything(admin) == found | {"/v": "xxxx"}
        await admin.snapshot("/v@later")
        await admin.rollback("/v@s")
        await admin.restore_metadata(older)
        assert await read_everything(admin) == found | {"/v": "aaa.", "/v@later": "xxxx"}
        return True

    at_every_step(monkeypatch, attempt)


CHECKS = {
    "group": test_group_snapshot_is_consistent_when_one_cut_is_late,
    "facts": test_restore_right_after_a_power_failure_keeps_every_acknowledged_change,
    "restore": test_metadata_restore_keeps_a_newer_snapshot_clone_and_rollback,
}
"""The scenarios that detect mutations."""


@simulated
async def test_deleted_snapshot_of_a_rollback_does_not_prevent_snapshots_for_good(admin: Administrator) -> None:
    """A failover leaves a volume in this state, and its user has no snapshot to delete."""
    await admin.create("/v", "aaaa")
    update = mds_pb2.UpdateVolumeRequest(volume=mds_pb2.VolumeRef(path="/v"), labels={PARAMETER: "1"})
    await admin.call(admin.mds.namespace.UpdateVolume, update)
    await admin.snapshot("/v@older")
    await admin.snapshot("/v@point")
    await admin.rollback("/v@point")
    await admin.delete("/v@point")
    device = await admin.open("/v")
    for start in (0, CHUNK_SIZE, GiB):
        await device.discard(start + 2 * BLOCK_SIZE, CHUNK_SIZE - 2 * BLOCK_SIZE)
    await device.close()
    await admin.settle()

    # Flattening would only take more space while another snapshot keeps the same data.
    with pytest.raises(SnapshotSpaceFull):
        await admin.snapshot("/v@next")
    assert not any(each.flattening for each in admin.tables.entries.values())
    await admin.delete("/v@older")
    with pytest.raises(SnapshotSpaceFull):
        await admin.snapshot("/v@next")
    await admin.settle()
    await asyncio.sleep(30)
    await admin.snapshot("/v@next")
    await admin.expect({"/v@next": "aaaa"})
