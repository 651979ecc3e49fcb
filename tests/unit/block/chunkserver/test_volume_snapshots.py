"""Snapshots and clones through a chunkserver's data port."""

import asyncio
import json
import random
from pathlib import Path
from typing import Any

import msgspec
import pytest
from typer.testing import CliRunner

from curve_storage.block.chunkserver.copyset.layer_stack import NEW_LAYER
from curve_storage.block.chunkserver.disk.block_bitmap import to_mask
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, FILE_SIZE
from curve_storage.block.chunkserver.inventory import build_inventory
from curve_storage.block.chunkserver.space.compaction import Compactor
from curve_storage.cli.main import app
from curve_storage.clock import SystemClock
from curve_storage.errors import (
    Aborted,
    ChunkNotExist,
    FailedPrecondition,
    InvalidArgument,
    NoSpace,
    NotFound,
    OldSequence,
    PermissionDenied,
    SnapshotGone,
)
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.inventory import InventoryRequest, SegmentPart
from curve_storage.wire.messages import MessageType
from curve_storage.wire.snapshots import ChunkChanges, LayerStatus, VolumeUsage
from curve_storage.wire.token import snapshot_scope, volume_scope
from tests.unit.block.chunkserver.data_port_node import (  # noqa: F401
    VOLUME,
    Node,
    block,
    call,
    packed,
    read,
    running_node,
    write,
)


class Port:
    """Sends the requests of the MDS and of clients. Blocks are represented by the number that fills them."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.channel = node.client("cluster")
        self.sn = self.version = 0

    async def send(self, kind: MessageType, volume: int = VOLUME, **fields: Any) -> bytes:
        return await call(self.channel, kind, packed(group=self.node.parts.GROUP, volume=volume, **fields))

    async def cut(self, *live: int, **fields: Any) -> None:
        self.version += 1
        self.sn = max([self.sn, *(snapshot + 1 for snapshot in live)])
        await self.send(MessageType.CUT, **{"version": self.version, "sn": self.sn, "live": live, **fields})

    async def clone(self, volume: int, first: int, snapshot: int, source: int = 1, source_volume: int = VOLUME) -> None:
        fields = {"source_volume": source_volume, "snapshot": snapshot, "ranges": [(first, 2, source)]}
        await self.send(MessageType.CLONE, volume, sn=self.sn, **fields)

    async def write(self, chunk: int, first: int, *numbers: int, **keys: int) -> None:
        data = b"".join(map(block, numbers))
        await write(self.node, self.channel, chunk, first * BLOCK_SIZE, data, **{"sn": self.sn, **keys})

    async def discard(self, chunk: int, offset: int = 0, length: int = CHUNK_SIZE, **keys: int) -> None:
        await call(self.channel, MessageType.CHUNK_DISCARD, self.node.meta(chunk, offset, length, sn=self.sn, **keys))

    async def read(self, chunk: int, snapshot: int = -1, count: int = 3, **keys: int) -> list[int]:
        try:
            data = await read(self.node, self.channel, chunk, 0, count * BLOCK_SIZE, sn=snapshot + 1, **keys)
        except ChunkNotExist:
            return [0] * count
        numbers = list(memoryview(data).cast("I")[:: BLOCK_SIZE // 4])
        assert data == b"".join(map(block, numbers))
        return numbers

    async def changes(self, snapshot: int, base: int | None = None) -> list[tuple[int, int, int]]:
        reply = await self.send(MessageType.CHANGED_BLOCKS, snapshot=snapshot, base=base, chunks=[1, 2])
        found = msgspec.msgpack.decode(reply, type=list[ChunkChanges])
        return [(each.version, to_mask(each.changed), to_mask(each.allocated)) for each in found]

    async def describe(self, snapshot: int, **fields: bool) -> ChunkChanges:
        reply = await self.send(MessageType.CHANGED_BLOCKS, snapshot=snapshot, chunks=[1], **fields)
        return msgspec.msgpack.decode(reply, type=list[ChunkChanges])[0]

    async def status(self, volume: int = VOLUME, kind: MessageType = MessageType.LAYER_STATUS) -> LayerStatus:
        return msgspec.msgpack.decode(await self.send(kind, volume), type=LayerStatus)

    async def usage(self, volume: int = 0) -> dict[int, VolumeUsage]:
        return msgspec.msgpack.decode(await self.send(MessageType.USAGE, volume), type=dict[int, VolumeUsage])

    def compactor(self) -> Compactor:
        node = self.node
        return Compactor(
            node.host, node.copysets.by_group, node.repairer, node.service.space.check_move, SystemClock(), 1 << 50
        )

    async def compact(self) -> None:
        compactor = self.compactor()
        while await compactor.compact_once():
            pass

    def files(self, kind: str = "layer") -> list[Path]:
        self.node.disk.pool.released.recycle_batch(1000)
        return sorted(self.node.machine.path.glob(f"{kind}_*"))


@pytest.fixture
async def port(node: Node) -> Port:
    """A volume whose chunk 1 holds the blocks [1, 2, 0] in snapshot 10."""
    made = Port(node)
    await made.write(1, 0, 1, 2)
    await made.cut(10)
    return made


@pytest.mark.parametrize("leased", [True, False])
async def test_write_after_a_snapshot_goes_to_a_sparse_layer(port: Port, leased: bool) -> None:
    port.node.host.leased = leased
    await port.write(1, 1, 3)
    assert (await port.read(1), await port.read(1, 10)) == ([1, 3, 0], [1, 2, 0])
    (layer,) = port.files()
    assert layer.stat().st_blocks * 512 < 4 * DATA_START
    assert (await port.status()).layer_bytes == {11: DATA_START + BLOCK_SIZE}


async def test_chunk_first_written_after_a_snapshot_needs_no_layer(port: Port) -> None:
    await port.write(2, 0, 7)
    assert (await port.read(2), await port.read(2, 10), port.files()) == ([7, 0, 0], [0, 0, 0], [])


async def test_discard_of_blocks_without_data_is_no_change(port: Port) -> None:
    await port.discard(1, BLOCK_SIZE, BLOCK_SIZE)
    await port.cut(20)
    await port.compact()
    before = await port.describe(20, with_tags=True)
    assert before.version == 11 and before.tags
    await port.cut(20)
    await port.discard(1, BLOCK_SIZE, CHUNK_SIZE - BLOCK_SIZE)
    await port.cut(30)
    assert await port.describe(30, with_tags=True) == before and await port.read(1) == [1, 0, 0]


async def test_discard_removes_the_data_of_a_write_that_is_not_applied_yet(port: Port) -> None:
    await asyncio.gather(port.write(1, 2, 3), port.discard(1, 2 * BLOCK_SIZE, BLOCK_SIZE))
    assert await port.read(1) == [1, 2, 0]


async def test_late_duplicate_of_a_discard_without_effect_is_recognized(port: Port) -> None:
    await port.discard(1, 2 * BLOCK_SIZE, BLOCK_SIZE, seq=50)
    await port.write(1, 2, 3, seq=51)
    await port.discard(1, 2 * BLOCK_SIZE, BLOCK_SIZE, seq=50)
    assert await port.read(1) == [1, 2, 3]


async def test_estimate_has_the_version_of_a_chunk_and_opens_no_file(port: Port) -> None:
    exact = await port.describe(10)
    await port.node.machine.checkpoint()
    port.node.machine.load()
    assert port.node.machine.chunks.is_closed(1)
    estimate = await port.describe(10, estimate=True)
    assert (estimate.version, estimate.stamp) == (exact.version, exact.stamp)
    assert to_mask(estimate.allocated) & 3 == to_mask(exact.allocated) and port.node.machine.chunks.is_closed(1)


async def test_write_with_an_old_number_is_refused_and_can_be_repeated(port: Port) -> None:
    with pytest.raises(OldSequence) as refused:
        await port.write(1, 0, 9, sn=0, seq=50)
    await port.write(1, 0, 9, sn=refused.value.sn, seq=50)
    assert await port.read(1) == [9, 2, 0]


async def test_write_that_overtakes_its_cut_stays_out_of_the_snapshot(port: Port) -> None:
    await port.write(1, 0, 3)
    await port.write(1, 0, 4, sn=21)
    await port.cut()  # The deletion of snapshot 10 was delayed too.
    await port.compact()
    with pytest.raises(FailedPrecondition, match="consistent snapshot"):
        await port.cut(20, hold_ms=1000)
    await port.cut(20)
    assert await port.read(1, 20) == [3, 2, 0]


async def test_older_cut_has_no_effect_and_a_deleted_snapshot_stays_deleted(port: Port) -> None:
    await port.cut(20)
    await port.cut(10, version=1)
    assert await port.read(1, 20) == [1, 2, 0]
    await port.cut(10, 20)
    with pytest.raises(SnapshotGone):
        await port.read(1, 10)
    with pytest.raises(SnapshotGone):
        await port.clone(6, 100, 10)


async def test_write_with_a_number_from_the_future_is_refused(port: Port) -> None:
    with pytest.raises(Aborted, match="has not announced"):
        await port.write(1, 0, 4, sn=int(SystemClock().wall()) + 3600)


async def test_writer_can_raise_the_number_only_once_between_two_cuts(port: Port) -> None:
    results = await asyncio.gather(*(port.write(1, 0, sn, sn=sn) for sn in range(20, 30)), return_exceptions=True)
    assert results[0] is None and all(isinstance(each, Aborted) for each in results[1:])
    assert len(port.files()) == 1 and (await port.usage())[VOLUME].unannounced_sn == 20
    await port.cut(10, sn=20)
    await port.write(1, 0, 5, sn=21)


async def test_unchanged_chunk_is_shared_while_a_snapshot_or_a_clone_includes_it(port: Port) -> None:
    shared = VolumeUsage(CHUNK_SIZE, CHUNK_SIZE, 0)
    assert await port.usage(VOLUME) == {VOLUME: shared}
    await port.clone(6, 100, 10)
    await port.cut()
    assert await port.usage(VOLUME) == {VOLUME: shared}
    await port.send(MessageType.FLATTEN, 6)
    await port.compact()
    assert await port.usage(VOLUME) == {VOLUME: VolumeUsage(CHUNK_SIZE, CHUNK_SIZE, CHUNK_SIZE)}


async def test_usage_counts_each_file_once_for_its_owner(port: Port) -> None:
    layer = DATA_START + BLOCK_SIZE
    await port.write(1, 1, 3)
    await port.write(2, 0, 7)
    await port.clone(6, 100, 10)
    await port.write(100, 2, 3, volume=6)
    clone = VolumeUsage(layer, layer, layer, {VOLUME: CHUNK_SIZE - BLOCK_SIZE})
    assert await port.usage() == {
        VOLUME: VolumeUsage(2 * CHUNK_SIZE + layer, 2 * CHUNK_SIZE, CHUNK_SIZE + layer),
        6: clone,
    }
    assert await port.usage(6) == {6: clone}
    await port.cut()
    await port.send(MessageType.RETIRE, chunks=[1, 2])
    assert await port.usage() == {VOLUME: VolumeUsage(CHUNK_SIZE, 0, 0), 6: clone}


async def test_hold_survives_a_restart_and_delays_replies_until_its_release(port: Port) -> None:
    await port.cut(10, 20, hold_ms=60_000)
    await port.node.machine.checkpoint()
    port.node.machine.holds.set(VOLUME, 0)
    port.node.machine.load()
    writes = [asyncio.create_task(port.write(1, 0, 5, sn=sn)) for sn in (11, 21)]
    await port.send(MessageType.RELEASE, version=port.version - 1)
    port.node.machine.allocations.add([(500, 6)])
    await port.write(500, 0, 1, volume=6, sn=0)
    assert not any(each.done() for each in writes)
    await port.send(MessageType.RELEASE, version=port.version)
    refused, written = await asyncio.gather(*writes, return_exceptions=True)
    assert isinstance(refused, OldSequence) and written is None


async def test_hold_ends_without_a_release(port: Port) -> None:
    await port.cut(10, 20, hold_ms=20)
    await port.write(1, 0, 5)
    assert not port.node.machine.holds.active


async def test_discarded_chunk_stays_in_its_snapshot_until_that_is_deleted(port: Port) -> None:
    await port.discard(1)
    await port.node.machine.checkpoint()
    assert (await port.read(1), await port.read(1, 10)) == ([0, 0, 0], [1, 2, 0])
    await port.cut()
    await port.compact()
    assert port.files("chunk") == port.files() == []


async def test_deleting_100_snapshots_in_random_order_under_writes_frees_all_layers(port: Port) -> None:
    rng = random.Random(1)
    present = [1, 2, *[0] * 14]
    images = {}

    async def change() -> None:
        at = rng.randrange(16)
        present[at] = rng.randrange(1, 1000) if rng.random() < 0.8 else 0
        await (port.write(1, at, present[at]) if present[at] else port.discard(1, at * BLOCK_SIZE, BLOCK_SIZE))

    for snapshot in range(20, 120):
        images[snapshot] = list(present)
        await port.cut(*images)
        await change()
    assert len(port.files()) > 60
    for snapshot in rng.sample(sorted(images), 100):
        assert await port.read(1, snapshot, 16) == images.pop(snapshot)
        await port.cut(*images)
        await asyncio.gather(change(), port.compact())
    await port.compact()
    assert await port.read(1, count=16) == present
    assert (port.node.machine.layers.size, port.files()) == (0, [])


async def test_changed_blocks_and_versions_do_not_depend_on_merging(port: Port) -> None:
    await port.write(1, 2, 3)
    await port.discard(1, 0, BLOCK_SIZE)
    await port.cut(10, 20)
    await port.write(2, 1, 4)
    await port.cut(10, 20, 30)
    assert await port.changes(20, 10) == [(11, 0b101, 0b100), (0, 0, 0)]
    await port.cut(20, 30)
    await port.compact()
    assert await port.changes(30, 20) == [(11, 0, 0), (21, 0b10, 0b10)]
    with pytest.raises(SnapshotGone):
        await port.changes(30, 10)
    with pytest.raises(InvalidArgument):
        await port.changes(20, 30)


async def test_comparison_neither_opens_nor_lists_unchanged_chunks(port: Port) -> None:
    await port.write(2, 0, 5)
    await port.cut(10, 20)
    await port.write(2, 1, 6)
    await port.cut(10, 20, 30)
    chunks = port.node.machine.chunks
    for number in (1, 2):
        chunks.get(number).flush()
        chunks.close(chunks.get(number))
    reply = await port.send(MessageType.CHANGED_BLOCKS, snapshot=30, base=20, chunks=[1, 2], base_chunks=[1, 2])
    [found] = msgspec.msgpack.decode(reply, type=list[ChunkChanges])
    assert (found.chunk, to_mask(found.changed)) == (2, 0b10)
    assert chunks.is_closed(1) and chunks.is_closed(2)


@pytest.mark.parametrize(("chunk", "base_chunk"), [(100, 100), (1, 100), (100, 1)])
async def test_comparison_refuses_the_chunks_of_another_volume(port: Port, chunk: int, base_chunk: int) -> None:
    await port.clone(6, 100, 10)
    await port.cut(10, 20)
    with pytest.raises(PermissionDenied):
        await port.send(MessageType.CHANGED_BLOCKS, snapshot=20, base=10, chunks=[chunk], base_chunks=[base_chunk])


async def test_clone_of_a_clone_outlives_its_sources_once_it_is_flattened(port: Port) -> None:
    await port.clone(6, 100, 10)
    await port.write(100, 2, 3, volume=6)
    await port.cut(20, volume=6)
    await port.clone(7, 200, 20, 100, 6)
    await port.write(200, 0, 4, volume=7)
    await port.cut()
    await port.write(1, 0, 8, 8, 8)
    await port.compact()
    assert await port.read(200, volume=7) == [4, 2, 3]
    with pytest.raises(FailedPrecondition, match="clones still read"):
        await port.send(MessageType.DELETE_VOLUME, 6, chunks=[100, 101])
    assert (await port.status(7, MessageType.FLATTEN)).dependent_chunks == 2
    await port.compact()
    assert await port.status(7) == LayerStatus()
    await port.send(MessageType.DELETE_VOLUME, 6, chunks=[100, 101])
    await port.send(MessageType.DELETE_VOLUME, chunks=[1, 2])
    assert (await port.read(200, volume=7), len(port.files("chunk")), port.files()) == ([4, 2, 3], 1, [])


async def test_flattening_leaves_a_tenth_of_the_pool_to_clients(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    await port.clone(6, 100, 10)
    await port.status(6, MessageType.FLATTEN)
    pool = port.node.disk.pool
    for free_files, flattened in ((10, False), (11, True)):
        monkeypatch.setattr(type(pool), "nominal_size", 100)
        monkeypatch.setattr(type(pool), "available", free_files)
        await port.compact()
        assert (await port.status(6)).dependent_chunks == (0 if flattened else 1)
        assert await port.read(100, volume=6) == [1, 2, 0]


async def test_flattening_frees_each_chunk_of_a_purged_source_before_it_copies_the_next(port: Port) -> None:
    await port.write(2, 0, 7)
    await port.cut(10, 20)
    await port.clone(6, 100, 20)
    await port.cut()
    await port.send(MessageType.RETIRE, chunks=[1, 2])
    await port.compact()
    await port.status(6, MessageType.FLATTEN)
    compactor = port.compactor()
    counts = []
    while await compactor.compact_once():
        counts.append(len(port.files("chunk")))
    assert counts == [3, 2, 3, 2]
    assert (await port.read(100, volume=6), await port.read(101, volume=6)) == ([1, 2, 0], [7, 0, 0])


async def test_tokens_reach_only_their_own_volume_or_snapshot(port: Port) -> None:
    node = port.node
    await port.write(1, 0, 3)
    await port.cut(10, 20)
    await port.clone(6, 100, 10)
    await port.send(MessageType.FENCE, epoch=9)
    volume = node.client(volume_scope(VOLUME), 9)
    snapshot = node.client(snapshot_scope(VOLUME), 10, "r")
    assert await read(node, snapshot, 1, 0, BLOCK_SIZE, sn=11) == block(1)
    assert await read(node, node.client(volume_scope(6)), 100, 0, BLOCK_SIZE, volume=6) == block(1)
    changes = packed(group=node.parts.GROUP, volume=VOLUME, snapshot=20, chunks=[1])
    attempts = [
        read(node, volume, 1, 0, BLOCK_SIZE, sn=11),
        read(node, snapshot, 1, 0, BLOCK_SIZE, sn=21),
        read(node, snapshot, 1, 0, BLOCK_SIZE, epoch=9),
        write(node, snapshot, 1, 0, block(1), sn=21, epoch=9),
        call(volume, MessageType.CHANGED_BLOCKS, changes),
        call(snapshot, MessageType.CHANGED_BLOCKS, changes),
        call(volume, MessageType.CHUNK_CHECKSUMS, packed(group=node.parts.GROUP, chunk=1)),
        call(volume, MessageType.CUT, packed(group=node.parts.GROUP, volume=VOLUME, version=9, sn=21, live=[])),
    ]
    for chunk in (100, NEW_LAYER + 1):
        attempts += [
            read(node, volume, chunk, 0, BLOCK_SIZE, epoch=9),
            read(node, snapshot, chunk, 0, BLOCK_SIZE, sn=11),
            write(node, volume, chunk, 0, block(1), sn=21, epoch=9),
            call(volume, MessageType.CHUNK_CHECKSUMS, packed(group=node.parts.GROUP, chunk=chunk)),
        ]
    results = await asyncio.gather(*attempts, return_exceptions=True)
    assert [type(result) for result in results] == [PermissionDenied] * len(attempts)


async def test_layers_count_against_the_pool_and_stop_growing_when_it_is_used_up(port: Port) -> None:
    pool = port.node.disk.pool
    await port.write(1, 0, 3)
    free = pool.free
    pool.set_layer_bytes(free * FILE_SIZE)
    assert pool.free == 0
    with pytest.raises(NoSpace):
        await port.write(1, 1, 4)
    await port.write(1, 0, 5)
    await port.cut()
    await port.write(1, 1, 4)
    await port.compact()
    pool.set_layer_bytes(port.node.machine.layers.size)
    port.node.disk.settle()
    assert (await port.read(1), pool.free, port.files()) == ([5, 4, 0], free, [])


async def test_inventory_reports_snapshots_and_unwritten_clones(port: Port) -> None:
    await port.write(1, 0, 3)
    await port.clone(6, 100, 10)
    inventory = await build_inventory(port.node.machine, InventoryRequest(0))
    assert inventory.cuts == {VOLUME: (1, 11), 6: (0, 11)}
    assert SegmentPart(6, 64, 3 << 36, 3 << 36) in inventory.segments
    assert [part.written for part in inventory.segments if part.volume == VOLUME and part.written] == [1 << 1]


async def test_copyset_keeps_the_newest_facts_until_their_volume_is_deleted(port: Port) -> None:
    for version, facts in ((1, b"first"), (3, b"newest"), (2, b"delayed")):
        await port.send(MessageType.FACTS, version=version, facts=facts)
    machine = port.node.machine
    await machine.checkpoint()
    machine.load()
    assert (await build_inventory(machine, InventoryRequest(0))).facts == {VOLUME: (3, b"newest")}
    await port.send(MessageType.DELETE_VOLUME, chunks=[])
    await port.send(MessageType.FACTS, version=4, facts=b"late")
    assert not machine.state.facts


async def test_chunk_show_decodes_a_layer_and_reports_a_corrupt_header(port: Port) -> None:
    await port.clone(6, 100, 10)
    await port.write(100, 4, 1, 1, volume=6)
    await port.discard(100, 0, BLOCK_SIZE, volume=6)
    await port.node.machine.checkpoint()
    (layer,), (base,) = port.files(), port.files("chunk")

    def show(path: Path, *options: str) -> Any:
        return CliRunner().invoke(app, ["chunk", "show", str(path), *options])

    expected = {"chunk": 100, "sn": 11, "written": "4-5", "owned": "0,4-5", "origin": "5@10:0000000000000001"}
    assert json.loads(show(layer, "-o", "json").stdout).items() >= expected.items()
    assert "(valid)" in show(base).stdout
    with base.open("r+b") as file:
        file.seek(100)
        file.write(b"x")
    assert show(base).exit_code == 8
    assert isinstance(show(base.with_name("meta")).exception, InvalidArgument)
    assert isinstance(show(base.with_name("absent")).exception, NotFound)


async def test_copyset_keeps_the_newest_key_record_until_its_volume_is_deleted(port: Port) -> None:
    for record in (b"1", b"3", b"2"):
        await port.send(MessageType.KEY_RECORDS, records={VOLUME: record})
    machine = port.node.machine
    await machine.checkpoint()
    machine.load()
    assert (await build_inventory(machine, InventoryRequest(0))).key_records == {VOLUME: b"3"}
    await port.send(MessageType.DELETE_VOLUME, chunks=[])
    await port.send(MessageType.KEY_RECORDS, records={VOLUME: b"4", VOLUME + 1: b"1"})
    assert machine.state.key_records == {VOLUME + 1: b"1"}
