"""Layer files stay intact when they are repaired, scrubbed, copied, or left to the other replicas of a full disk."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from curve_storage.block.chunkserver.copyset import layer_commands, raft_snapshot_incoming
from curve_storage.block.chunkserver.copyset.layer_moves import Move
from curve_storage.block.chunkserver.copyset.layer_stack import NEW_LAYER, PRESENT
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.block.chunkserver.integrity.layered_read import read_view, read_view_into
from curve_storage.clock import ManualClock
from curve_storage.wire.snapshots import CloneRequest, CutRequest
from tests.unit.block.chunkserver.replica_group import Group, block

EXPECTED = [block(1) + block(1), block(2) + block(1), block(3) + block(1)]


@pytest.fixture
def group(tmp_path: Path, parts: SimpleNamespace) -> Group:
    made = Group(tmp_path, parts)
    made.write(1, 0, 1, 1)
    return made


def overwrite_after_two_snapshots(group: Group) -> None:
    for number, live in ((2, [10]), (3, [10, 20])):
        group.apply(layer_commands.encode(CutRequest(0, 5, number, live[-1] + 1, live)))
        group.apply(group.parts.write(1, 0, block(number), number, sn=live[-1] + 1))


async def read_views(group: Group) -> list[bytearray]:
    async def barrier(_group: int) -> None: ...

    return [await read_view(group.mine, 1, 5, view, 0b11, group.repairer, barrier) for view in (10, 20, PRESENT)]


@pytest.mark.parametrize("scrub", [False, True])
async def test_every_layer_is_repaired_with_its_own_data(group: Group, scrub: bool) -> None:
    overwrite_after_two_snapshots(group)
    for file in (1, NEW_LAYER + 1, NEW_LAYER + 2):
        group.rot(file, 0)
    if scrub:
        clock = ManualClock()
        scrubber = group.scrubber(clock, interval=100)
        clock.advance(100)
        await scrubber.scrub_copyset(group.mine)
        group.replicas.down = {2, 3}
    assert await read_views(group) == EXPECTED


async def test_full_replica_serves_every_view_and_fetches_its_layers_later(group: Group) -> None:
    group.use_up(1)
    overwrite_after_two_snapshots(group)
    assert group.mine.has_deferred_writes
    assert (await read_views(group), group.replicas.asked) == (EXPECTED, [])
    await group.relief().drain_copyset(group.mine)
    assert len(group.mine.chunks.missing_chunks) == 2
    assert await read_views(group) == EXPECTED
    group.disks[1].file_system_full = False
    await group.scrubber(ManualClock()).scrub_copyset(group.mine)
    group.replicas.down = {2, 3}
    assert await read_views(group) == EXPECTED


async def test_read_is_repeated_if_a_peer_has_already_merged_the_layer_under_repair(group: Group) -> None:
    overwrite_after_two_snapshots(group)
    group.apply(layer_commands.encode(CutRequest(0, 5, 9, 21, [])))
    move = group.mine.layers.next_move(1)
    assert move is not None
    merge = layer_commands.move_header(move), block(3)
    group.apply(merge, nodes=(2, 3))
    group.rot(move.source, 0)
    await group.repairer.repair(group.mine, move.source, [0])
    assert not read_view_into(group.mine, 1, 5, PRESENT, 0, memoryview(bytearray(block(0))))

    async def barrier(_group: int) -> None:
        if group.mine.applied < group.machines[2].applied:
            group.apply(merge, nodes=(1,))

    assert await read_view(group.mine, 1, 5, PRESENT, 0b1, group.repairer, barrier) == block(3)


async def test_layer_that_a_full_receiver_replaces_early_does_not_enter_the_pool(group: Group) -> None:
    overwrite_after_two_snapshots(group)
    source = await group.machines[2].snapshot()
    sink = await group.mine.restore()
    pool = group.disks[1].pool
    before = pool.used, pool.free
    async for piece in source.pieces():
        await sink.piece(piece)
    assert await sink._space.replace_early()
    await sink.commit(source.index)
    group.disks[1].settle()
    assert (pool.used, pool.free) == before
    assert await read_views(group) == EXPECTED


async def test_receiver_keeps_a_limited_number_of_layers_open(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(raft_snapshot_incoming, "MAX_OPEN_LAYERS", 1)
    overwrite_after_two_snapshots(group)
    source = await group.machines[2].snapshot()
    sink = await group.mine.restore()
    async for piece in source.pieces():
        await sink.piece(piece)
        assert sum(name.startswith("layer_") for name in sink._incoming.handles) <= 1
    await sink.commit(source.index)
    assert await read_views(group) == EXPECTED


async def test_layer_that_a_full_sender_fetches_from_its_peers_stays_sparse(group: Group) -> None:
    group.use_up(1)
    overwrite_after_two_snapshots(group)
    await group.relief().drain_copyset(group.mine)
    group.mine.context.peers = group.repairer
    pieces = [each async for each in (await group.mine.snapshot()).pieces() if each.name.startswith("layer_")]
    assert [bytes(each.data) for each in pieces if each.offset >= DATA_START] == [block(2), block(3)]


async def test_layer_that_is_written_and_emptied_in_one_batch_leaves_no_file(group: Group) -> None:
    group.apply(layer_commands.encode(CutRequest(0, 5, 1, 11, [10])))
    group.apply(layer_commands.encode(CloneRequest(0, 6, 11, 5, 10, [(100, 1, 1)])))
    group.apply(layer_commands.encode(CutRequest(0, 5, 2, 11, [])))
    group.apply((layer_commands.move_header(Move(100, 0, 100, ALL_BLOCKS ^ 0b1, 0b10)), block(1)))
    # The write to the clone completes its flattening, so the last write goes to the source's base again.
    for seq, (chunk, volume) in enumerate([(1, 5), (100, 6), (1, 5)], 2):
        header, payload = group.parts.write(chunk, 0, block(seq), seq, sn=11, volume=volume)
        group.apply((header, payload), nodes=(2,))
        group.mine.apply(group.mine.applied + 1, 1, header, memoryview(payload))
    group.mine.flush_applied()
    assert group.mine.chunks.ids() == group.machines[2].chunks.ids() == [1, 100]
