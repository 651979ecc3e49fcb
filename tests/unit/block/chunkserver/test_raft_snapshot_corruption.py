"""Tests that a snapshot from a replica with a corrupt block never destroys a good copy of that block."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from curve_storage.block.chunkserver.copyset import raft_snapshot_source
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.block.chunkserver.integrity import verified_read
from curve_storage.block.chunkserver.integrity.repair import Repairer
from curve_storage.consensus.api import Membership, SnapshotPiece
from curve_storage.errors import Unavailable
from curve_storage.units import BLOCK_SIZE
from tests.unit.block.chunkserver.replica_group import Group, block
from tests.unit.block.chunkserver.system_call_faults import refuse_writes


async def copied(source: Copyset, target: Copyset) -> None:
    taken = await source.snapshot()
    sink = await target.restore()
    taken.exclude_existing(sink.held)
    async for piece in taken.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    taken.close()
    await sink.commit(taken.index)


@pytest.fixture
def group(tmp_path: Path, parts: SimpleNamespace) -> Group:
    found = Group(tmp_path, parts)
    found.mine.context.peers = found.repairer
    return found


async def test_corrupt_block_does_not_spread_during_disk_replacement(
    group: Group, tmp_path: Path, parts: SimpleNamespace
) -> None:
    """The disks are replaced one by one from the same leader, whose corrupt block has not been read."""
    group.write(1, 0, *range(1, 9))
    await group.mine.checkpoint()
    group.rot(1, 3)
    for old, new in ((2, 4), (3, 5)):
        group.disks[new] = parts.Disk(tmp_path / str(new), files=6)
        group.machines[new] = group.replicas.machines[new] = group.disks[new].create()
        group.mine.on_membership(Membership(voters=(1, *({2, 3, 4} - {new, 2 if new == 5 else 0})), learners=(new,)))
        await copied(group.mine, group.machines[new])
        group.replicas.down.add(old)
    group.mine.on_membership(Membership(voters=(1, 4, 5)))
    assert bytes(await group.read(1, 0, 8)) == b"".join(map(block, range(1, 9)))


async def test_receiver_keeps_good_block_when_snapshot_has_corrupt_one(group: Group) -> None:
    group.write(1, 0, *range(1, 9))
    group.write(1, 6, 77, nodes=(1, 3))
    await group.mine.checkpoint()
    group.rot(1, 3)
    group.replicas.down = {3}
    await copied(group.mine, group.machines[2])
    assert bytes(await group.read(1, 0, 8)) == b"".join(map(block, (1, 2, 3, 4, 5, 6, 77, 8)))


async def read_from_receiver(group: Group, first: int, count: int) -> bytes:
    repairer = Repairer(2, group.replicas, sleep=group.sleep)
    return bytes(await verified_read.read(group.machines[2], 1, first * BLOCK_SIZE, count * BLOCK_SIZE, repairer))


@pytest.mark.parametrize("damage", ["bad block", "wrong checksum", "lost file"])
async def test_receiver_keeps_the_last_copy_of_a_block_in_a_chunk_that_has_not_changed(
    group: Group, damage: str
) -> None:
    """The chunk is sent only because the receiver lacks another of its blocks."""
    group.write(1, 0, 11, 12, 13)
    group.write(2, 0, 21, nodes=(1, 3))
    group.machines[2].chunks.get(1).mark_bad([2])
    file = group.mine.chunks.get(1)
    if damage == "bad block":
        file.mark_bad([0])
    elif damage == "wrong checksum":
        file.table[0] ^= 4
    else:
        file.mark_all_bad()
    group.replicas.down = {3}
    await copied(group.mine, group.machines[2])
    assert await read_from_receiver(group, 0, 2) == block(11) + block(12)
    assert await read_from_receiver(group, 3, 1) == bytes(BLOCK_SIZE)
    assert group.machines[2].chunks.get(1).bad == ({2} if damage == "lost file" else set())
    assert bytes(await group.read(1, 0, 2)) == block(11) + block(12)


@pytest.mark.parametrize("has_changed", [False, True])
async def test_receiver_keeps_the_last_copy_of_a_block_that_it_has_only_as_a_deferred_write(
    group: Group, monkeypatch: pytest.MonkeyPatch, has_changed: bool
) -> None:
    group.write(1, 0, 11, 12)
    descriptor = group.machines[2].chunks.get(1).fd
    with monkeypatch.context() as patch:
        refuse_writes(patch, lambda *place: place == (descriptor, DATA_START))
        group.write(1, 0, 111)
        group.write(1 if has_changed else 2, 1, 22, nodes=(1, 3))
        if has_changed:
            group.rot(1, 0)
        else:
            group.mine.chunks.get(1).mark_bad([0])
        group.replicas.down = {3}
        assert group.machines[2].deferred.chunks() == [1]
    await copied(group.mine, group.machines[2])
    assert await read_from_receiver(group, 0, 1) == block(111)


async def test_bad_block_is_repaired_before_it_is_sent_although_its_chunk_has_a_deferred_write(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    group.write(1, 0, 1, 2)
    file = group.mine.chunks.get(1)
    file.mark_bad([0])
    refuse_writes(monkeypatch, lambda *place: place == (file.fd, DATA_START + BLOCK_SIZE))
    group.write(1, 1, 22, nodes=(1, 3))
    assert group.mine.deferred.chunks() == [1]
    await copied(group.mine, group.machines[2])
    received = group.machines[2].chunks.get(1)
    data = received.read_blocking(0, BLOCK_SIZE)
    assert not received.find_bad_blocks(0, data) and data == block(1)


async def test_snapshot_does_not_wait_for_unresponsive_repair_source(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The receiver may be needed for a majority."""
    for chunk in (1, 2):
        group.write(chunk, 0, *range(1, 9))
        group.write(chunk, 6, 77, nodes=(1, 3))
        group.rot(chunk, 3)
    monkeypatch.setattr(raft_snapshot_source, "_REPAIR_TIMEOUT", 0.05)
    asked = 0

    async def silence(*_: object, **__: object) -> None:
        nonlocal asked
        asked += 1
        await asyncio.sleep(3600)

    monkeypatch.setattr(group.repairer, "repair", silence)
    await copied(group.mine, group.machines[2])
    assert asked == 1, "and not again for the next block"


@pytest.mark.parametrize("lost", [False, True])
async def test_corrupt_block_on_peer_does_not_abort_snapshot_of_dropped_chunk(
    tmp_path: Path, parts: SimpleNamespace, lost: bool
) -> None:
    """A block with no good copy is marked bad, and the new replica is still created."""
    group = Group(tmp_path, parts, files=2)
    group.mine.context.peers = group.repairer
    await group.run_out_of_space()
    group.rot(3, 0, node=2)
    group.rot(3, 0 if lost else 1, node=3)
    if not lost:
        assert bytes(await group.read(3, 0, 2)) == block(3) + block(13)
    new = parts.Disk(tmp_path / "4", files=6).create()
    await copied(group.mine, new)
    received = new.chunks.get(3)
    assert received is not None
    data = received.read_blocking(0, 3 * BLOCK_SIZE)
    assert received.find_bad_blocks(0, data) == ([0] if lost else [])
    assert bytes(data[BLOCK_SIZE:]) == block(13) + bytes(BLOCK_SIZE)


@pytest.mark.parametrize("has_file", [False, True])
async def test_corrupt_block_does_not_prevent_replacing_dead_member(
    tmp_path: Path, parts: SimpleNamespace, has_file: bool
) -> None:
    """The dead node stays a member until its replacement has caught up, and the replacement is also queried."""
    group = Group(tmp_path, parts, files=2)
    group.mine.context.peers = group.repairer
    await group.run_out_of_space()
    if has_file:
        group.seq += 1
        group.apply(parts.delete(1, group.seq))
        group.disks[1].settle()
        assert group.mine.chunks.materialize(3)
    group.rot(3, 0, node=2)
    new = group.machines[4] = group.replicas.machines[4] = parts.Disk(tmp_path / "4", files=6).create()
    group.mine.on_membership(Membership(voters=(1, 2, 3), learners=(4,)))
    group.replicas.down = {2, 3}
    with pytest.raises(Unavailable):
        await copied(group.mine, new)  # whoever has the chunk may come back
    group.replicas.down = {3}
    await copied(group.mine, new)
    received = new.chunks.get(3)
    assert received is not None
    data = received.read_blocking(0, 3 * BLOCK_SIZE)
    assert received.find_bad_blocks(0, data) == [0]
    assert bytes(data[BLOCK_SIZE:]) == block(13) + bytes(BLOCK_SIZE)
