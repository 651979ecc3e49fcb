"""Chunks that have found no space here: left to other replicas, filled later, never spread as they are."""

from __future__ import annotations

import asyncio
import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, HEADER_SIZE
from curve_storage.block.chunkserver.integrity import verified_read
from curve_storage.block.chunkserver.integrity.repair import FetchRequest, Repairer
from curve_storage.block.chunkserver.space import deferred_drain as relief_module
from curve_storage.block.chunkserver.space.peer_chunks import PlacedChunks
from curve_storage.block.chunkserver.space.peer_space import AbsentMembers, SpaceNotices
from curve_storage.clock import ManualClock
from curve_storage.consensus.api import Membership, Piece
from curve_storage.errors import StoreReadOnly, Unavailable
from curve_storage.units import BLOCK_SIZE, MiB
from tests.unit.block.chunkserver.replica_group import CRC_BYTES, Group, block


async def test_writes_to_a_chunk_without_content_wait_for_every_replica(tmp_path: Path, parts: SimpleNamespace) -> None:
    """A replica that was away may be the only one left afterwards; it gets its own copy back in a snapshot."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    mine, third = group.mine, group.machines[3]
    group.write(3, 1, 77, nodes=(1, 2))
    await group.relief().copyset(mine)
    assert mine.deferred.chunks() == [3], "replica 3 has not shown it"
    await mine.checkpoint()
    group.disks[1].open()
    mine = group.machines[1] = group.disks[1].load()
    mine.on_membership(third.membership)
    group.replicas.down = {2}
    wanted = block(3) + block(77) + bytes(BLOCK_SIZE)
    assert bytes(await group.read(3, 0, 3)) == wanted
    mine.around.others = group.repairer
    source, sink = await mine.snapshot(), await third.restore()
    async for piece in source.pieces():
        await sink.piece(piece)
    await sink.commit(source.index)
    assert third.chunks.hollow == set() and third.retry()
    assert bytes(await verified_read.read(third, 3, 0, 3 * BLOCK_SIZE, group.repairer)) == wanted


async def test_a_chunk_is_left_to_others_only_with_all_its_changes(tmp_path: Path, parts: SimpleNamespace) -> None:
    group = Group(tmp_path, parts, files=2)
    group.disks[1].file_system_full = True
    for chunk in (1, 2, 3):
        group.write(chunk, 0, chunk)
    changes, shown = group.mine.deferred.of(3), group.mine.applied
    group.write(3, 1, 99)  # while the others are asked
    group.mine.forgo(3, changes, shown)
    assert bytes(await group.read(3, 0, 2)) == block(3) + block(99)
    await group.relief().copyset(group.mine)
    assert group.mine.chunks.hollow == {3}
    group.write(3, 1, 55)
    assert bytes(await group.read(3, 0, 3)) == block(3) + block(55) + bytes(BLOCK_SIZE)


async def test_what_a_new_member_has_left_to_others_is_kept_by_them(tmp_path: Path, parts: SimpleNamespace) -> None:
    """Replica 3 is about to take the place of 2. It had no space for a chunk that both voters had; then 1 is started
    again, makes its chunks anew from the log, and finds no space any more."""
    group = Group(tmp_path, parts)
    for machine in group.machines.values():
        machine.on_membership(Membership(voters=(1, 2), learners=(3,)))
    group.use_up(3)
    command = group.write(3, 0, 7)
    await group.relief(3).copyset(group.machines[3])
    assert group.machines[3].chunks.hollow == {3}
    restart(group)
    group.mine.on_membership(Membership(voters=(1, 2), learners=(3,)))
    group.use_up(1)
    group.apply(command, nodes=(1,))
    await group.relief().copyset(group.mine)
    for machine in group.machines.values():
        machine.on_membership(Membership(voters=(1, 3), epoch=2))
    group.replicas.down = {2}
    assert bytes(await group.read(3, 0, 1)) == block(7)


async def test_a_new_member_that_is_still_being_filled_holds_up_nobody(tmp_path: Path, parts: SimpleNamespace) -> None:
    group = Group(tmp_path, parts)
    group.mine.on_membership(Membership(voters=(1, 2), learners=(3,)))
    group.use_up(1)
    group.write(3, 0, 7, nodes=(1, 2))
    await group.relief().copyset(group.mine)
    assert group.mine.chunks.hollow == {3}


async def half_filled(tmp_path: Path, parts: SimpleNamespace) -> Group:
    """Replica 1 had no space for chunk 3, then made a file for it, of which block 1 alone has been written."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    group.seq += 1
    group.apply(parts.delete(1, group.seq))
    group.disks[1].settle()
    group.write(3, 1, 77, nodes=(1, 2))
    await group.mine.checkpoint()
    return group


def restart(group: Group) -> None:
    group.disks[1].open()
    group.machines[1] = group.disks[1].load()
    group.mine.on_membership(Membership(voters=(1, 2, 3)))
    group.mine.around.others = group.repairer
    group.disks[1].copysets.by_group[group.parts.GROUP] = group.mine


@pytest.mark.parametrize("restarted", [True, False])
async def test_a_half_filled_chunk_never_replaces_a_good_copy(
    restarted: bool, tmp_path: Path, parts: SimpleNamespace
) -> None:
    """Nor is it forgotten what it lacks when its file is closed."""
    group = await half_filled(tmp_path, parts)
    third = group.machines[3]
    if restarted:
        restart(group)
    else:
        chunk = group.mine.chunks.get(3)
        assert chunk is not None
        group.mine.chunks.close(chunk)
        group.mine.around.others = group.repairer
    group.replicas.down = {2}
    source, sink = await group.mine.snapshot(), await third.restore()
    async for piece in source.pieces():
        await sink.piece(piece)
    await sink.commit(source.index)
    group.replicas.down = {1, 2}
    wanted = block(3) + block(77) + bytes(BLOCK_SIZE)
    assert bytes(await verified_read.read(third, 3, 0, 3 * BLOCK_SIZE, group.repairer)) == wanted


async def test_a_half_filled_chunk_is_filled_after_a_restart(tmp_path: Path, parts: SimpleNamespace) -> None:
    group = await half_filled(tmp_path, parts)
    restart(group)
    copysets = group.disks[1].copysets
    assert copysets.suspect() == {parts.GROUP}
    await group.scrubber(ManualClock()).copyset(group.mine)
    assert copysets.suspect() == set()
    group.replicas.down = {2, 3}
    assert bytes(await group.read(3, 0, 3)) == block(3) + block(77) + bytes(BLOCK_SIZE)


async def test_damage_in_a_half_filled_chunk_is_not_healed_from_an_older_replica(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """Replica 3 has what is missing, but not what was written since."""
    group = await half_filled(tmp_path, parts)
    chunk = group.mine.chunks.get(3)
    assert chunk is not None
    os.pwrite(chunk.fd, bytes(CRC_BYTES), HEADER_SIZE + CRC_BYTES)  # the checksum of block 1
    restart(group)
    group.replicas.down = {2}
    assert bytes(await group.read(3, 0, 1)) == block(3)
    with pytest.raises(Unavailable):
        await group.read(3, 1, 1)
    group.replicas.down = set()
    assert bytes(await group.read(3, 0, 2)) == block(3) + block(77)


async def test_fetched_data_that_a_loss_of_power_took_are_fetched_again(tmp_path: Path, parts: SimpleNamespace) -> None:
    """The checkpoint was cut short: the checksum is on the disk, the data are not."""
    group = await half_filled(tmp_path, parts)
    await group.repairer.repair(group.mine, 3, [0])
    chunk = group.mine.chunks.get(3)
    assert chunk is not None
    chunk.flush()
    os.pwrite(chunk.fd, bytes(BLOCK_SIZE), DATA_START)
    restart(group)
    group.replicas.down = {2}
    assert bytes(await group.read(3, 0, 1)) == block(3)


@pytest.mark.parametrize("others_answer", [True, False])
async def test_a_full_disk_that_catches_up_keeps_little_in_memory(
    others_answer: bool, tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unless nobody can show what it lacks: it goes on all the same, for what comes later may free space."""
    monkeypatch.setattr(relief_module, "STEP", 3 * MiB)
    group = Group(tmp_path, parts, files=2)
    group.disks[1].file_system_full = True
    paused: list[bool] = [False]
    relief = group.relief(pause=lambda _group, value: paused.append(value))
    group.disks[1].around.deferring = relief.deferring
    backlog = [parts.write(chunk, 0, bytes([seq]) * MiB, seq) for seq, chunk in enumerate((1, 2, *[3] * 18), 1)]
    for command in backlog:
        group.apply(command, nodes=(2, 3))
    group.replicas.down = set() if others_answer else {2, 3}
    most = looks = 0
    for command in backlog:
        if paused[-1]:
            await relief.look()
            relief.go_on()
            looks += 1
        assert not paused[-1]
        group.apply(command, nodes=(1,))
        most = max(most, group.mine.deferred.size)
    assert looks > 3
    assert most < 5 * MiB if others_answer else most == 18 * MiB
    group.replicas.down = set()
    await relief.look()
    assert not group.mine.crowded
    assert bytes(await group.read(3, 0, 1)) == bytes([20]) * BLOCK_SIZE


async def test_a_full_disk_takes_writes_to_the_chunks_it_has_while_a_third_is_down(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What it lacks waits for space or for the third; writes to the others need neither."""
    group = Group(tmp_path, parts, files=2)
    group.disks[1].file_system_full = True
    group.replicas.down = {3}
    for chunk in (1, 2, 3, 3, 3, 3, 3):
        group.seq += 1
        group.apply(parts.write(chunk, 0, bytes(MiB), group.seq), nodes=(1, 2))
    await group.relief().copyset(group.mine)
    assert group.mine.deferred.size == 5 * MiB
    asking = [PlacedChunks(Repairer(node, group.replicas, sleep=group.sleep).has_file) for node in (1, 2)]
    notices: dict[int, int] = {}
    full = SpaceNotices(group.disks[1].pool, {}, group.disks[1].around.crowded, asking[0], AbsentMembers({}, {}))
    leader = SpaceNotices(group.disks[2].pool, notices, group.disks[2].around.crowded, asking[1], AbsentMembers({}, {}))

    async def taken(by: SpaceNotices, copyset: Copyset, *chunks: int) -> bool:
        notices[1] = full.own()
        for _ in range(20):  # clients repeat what is refused
            try:
                by.check(copyset, chunks)
                return True
            except StoreReadOnly:
                await asyncio.sleep(0)
        return False

    for by, copyset in ((full, group.mine), (leader, group.machines[2])):
        assert await taken(by, copyset, 1) and await taken(by, copyset, 1, 2)
        assert not await taken(by, copyset, 3) and not await taken(by, copyset, 1, 3)
    assert leader.room(group.machines[2]) == 0

    def full_too(*_: object) -> int:
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(os, "pwrite", full_too)  # some file systems refuse even that
    group.write(1, 0, 1, nodes=(1,))
    for by, copyset in ((full, group.mine), (leader, group.machines[2])):
        assert not await taken(by, copyset, 2)
    for each in asking:
        await each.stop()


async def test_a_chunk_without_content_still_belongs_to_its_volume(tmp_path: Path, parts: SimpleNamespace) -> None:
    """Through a restart, when it gets a file again, and in a new replica."""
    group = Group(tmp_path, parts, files=2)
    group.mine.around.others = group.repairer
    await group.run_out_of_space()
    assert group.mine.chunks.hollow == {3} and group.mine.owner(3) == 5
    new = parts.Disk(tmp_path / "4", files=6).create()
    source, sink = await group.mine.snapshot(), await new.restore()
    async for piece in source.pieces():
        await sink.piece(Piece(piece.name, piece.offset, bytes(piece.data)))
    await sink.commit(source.index)
    assert new.owner(3) == 5
    await group.mine.checkpoint()
    group.mine.load()
    assert group.mine.chunks.hollow == {3} and group.mine.owner(3) == 5
    group.disks[1].file_system_full = False
    group.seq += 1
    group.apply(parts.delete(1, group.seq))
    group.disks[1].settle()
    assert group.mine.chunks.materialize(3)
    await group.mine.checkpoint()
    group.mine.load()
    assert group.mine.owner(3) == 5


async def test_a_full_disk_that_was_away_for_long_comes_back(tmp_path: Path, parts: SimpleNamespace) -> None:
    """Its log is too old, it has no free file, and what it had left to the others may stay there."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    group.disks[1].file_system_full = False  # but for the room that checkpoints need
    for chunk in (1, 2, 3):
        group.write(chunk, 1, 70 + chunk, nodes=(2, 3))
    mine, other = group.mine, group.machines[2]
    source, sink = await other.snapshot(), await mine.restore()
    source.leave_out(sink.held)
    async for piece in source.pieces():
        await sink.piece(Piece(piece.name, piece.offset, bytes(piece.data)))
    await sink.commit(source.index)
    group.disks[1].settle()
    assert mine.applied == other.applied and mine.chunks.hollow == {3} and mine.owner(3) == 5
    assert group.disks[1].pool.status().total == 2
    for chunk in (1, 2, 3):
        assert bytes(await group.read(chunk, 0, 2)) == block(chunk) + block(70 + chunk)


async def test_what_was_fetched_is_durable_before_another_replica_relies_on_it(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """Replica 1 has room again for what it had left to the others, and fetches it. Replica 2 is started again and finds
    no space for it any more. Then 1 loses power: the log brings nothing back of what came from elsewhere."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    await group.mine.checkpoint()
    group.seq += 1
    group.apply(parts.delete(1, group.seq))
    group.disks[1].settle()
    await group.repairer.repair(group.mine, 3, range(2))
    assert not group.mine.chunks.hollow
    group.disks[2].open()
    group.use_up(2)
    second = group.machines[2] = group.replicas.machines[2] = group.disks[2].load()
    second.on_membership(Membership(voters=(1, 2, 3)))
    group.seq = 0
    for chunk in (1, 2, 3):
        group.write(chunk, 0, chunk, chunk + 10, nodes=(2,))
    group.apply(parts.delete(1, 4), nodes=(2,))
    await group.relief(2).copyset(second)
    assert second.chunks.hollow == {2, 3}
    restart(group)
    group.replicas.down = {3}
    assert bytes(await group.read(3, 0, 2)) == block(3) + block(13)


async def test_a_copy_from_a_full_disk_does_not_set_chunks_back_before_it_is_whole(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """What waits for space at its sender comes beside the chunks, and the receiver's disk is full, too."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    later = group.write(3, 0, 33, nodes=(1, 3))
    assert group.mine.deferred.chunks() == [3]
    group.mine.around.others, group.replicas.down = group.repairer, {3}
    taken, sink = await group.mine.snapshot(), await group.machines[2].restore()
    async for piece in taken.pieces():  # chunk 3 is the receiver's own
        await sink.piece(Piece(piece.name, piece.offset, bytes(piece.data)))
    group.apply(later, nodes=(2,))
    assert await sink._make_room()  # as for the next chunk
    sink.abort()
    opened = group.machines[2].chunks.get(3)
    assert opened is not None
    assert opened.read_blocking(0, 2 * BLOCK_SIZE) == block(33) + block(13)


async def test_a_copy_from_a_full_disk_to_another_one_comes_to_an_end(tmp_path: Path, parts: SimpleNamespace) -> None:
    """The sender waits until the receiver has what it has no space for itself: more chunks than the receiver has files
    left."""
    group = Group(tmp_path, parts, files=2)
    group.disks[1].file_system_full = group.disks[2].file_system_full = True
    for chunk in range(1, 6):
        group.write(chunk, 0, chunk, chunk + 10)
    await group.relief().copyset(group.mine)
    for chunk in (3, 4, 5):
        group.write(chunk, 0, chunk + 30, nodes=(1, 3))
    assert group.mine.deferred.chunks() == [3, 4, 5] and group.disks[2].pool.free == 1
    group.mine.around.others, group.replicas.down = group.repairer, {2}
    group.disks[2].pool.start()
    taken, sink = await group.mine.snapshot(), await group.machines[2].restore()
    async for piece in taken.pieces():
        await sink.piece(Piece(piece.name, piece.offset, bytes(piece.data)))
    await sink.commit(taken.index)
    group.disks[2].pool.stop()
    for chunk in (3, 4, 5):
        found = await verified_read.read(group.machines[2], chunk, 0, 2 * BLOCK_SIZE, group.repairer)
        assert bytes(found) == block(chunk + 30) + block(chunk + 10)


async def test_what_waited_at_the_sender_of_a_copy_is_read_at_once(tmp_path: Path, parts: SimpleNamespace) -> None:
    """The chunk comes from a replica that is behind: its old block has a good checksum."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    group.write(3, 0, 33, nodes=(1, 3))
    group.mine.around.others, second = group.repairer, group.machines[2]
    taken, sink = await group.mine.snapshot(), await second.restore()
    async for piece in taken.pieces():
        await sink.piece(Piece(piece.name, piece.offset, bytes(piece.data)))
    await sink.commit(taken.index)
    assert bytes(await verified_read.read(second, 3, 0, BLOCK_SIZE, group.repairer)) == block(33)
    assert verified_read.read_now(second, 3, 0, BLOCK_SIZE) in (None, block(33))
    target = memoryview(bytearray(BLOCK_SIZE))
    assert not verified_read.read_into(second, 3, 0, target) or target == block(33)


async def test_a_copy_from_a_full_disk_waits_once_for_a_silent_member(tmp_path: Path, parts: SimpleNamespace) -> None:
    """Not for each MiB: nothing is sent of unwritten ones, and the receiver would give the sender up each time."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    group.mine.around.others, group.replicas.down = group.repairer, {2}
    group.replicas.asked.clear()
    assert [piece async for piece in (await group.mine.snapshot()).pieces()]
    assert [node for node, _, _ in group.replicas.asked].count(2) == 1
    group.replicas.down = {3}
    assert bytes(await group.read(3, 0, 1)) == block(3)


async def test_what_came_with_a_copy_is_not_let_go_by_a_look_from_before_it(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same write waits at both ends, and the file that comes has the block from before it, with a good checksum."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    group.mine.around.others, second = group.repairer, group.machines[2]
    later = group.write(3, 0, 33, nodes=(1,))
    real = os.pwrite

    def pwrite(descriptor: int, data: bytes, offset: int) -> int:
        if Path(os.readlink(f"/proc/self/fd/{descriptor}")).parent == second.path:
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(descriptor, data, offset)

    with monkeypatch.context() as full:
        full.setattr(os, "pwrite", pwrite)
        last = group.write(1, 0, 31, nodes=(1,))
        taken, sink = await group.mine.snapshot(), await second.restore()
        async for piece in taken.pieces():
            await sink.piece(Piece(piece.name, piece.offset, bytes(piece.data)))
        group.apply(later, nodes=(2,))
        for command in (later, last):
            group.apply(command, nodes=(3,))
        group.apply(parts.delete(2, group.seq + 1), nodes=(1, 3))
        group.disks[1].settle()
        assert group.mine.retry()
        fetch = group.replicas.fetch

        async def slowly(node: int, request: FetchRequest) -> object:
            if node == 3:
                await sink.commit(taken.index)
            return await fetch(node, request)

        full.setattr(group.replicas, "fetch", slowly)
        await group.relief(2).copyset(second)
    assert second.applied == taken.index
    assert bytes(await verified_read.read(second, 3, 0, BLOCK_SIZE, Repairer(2, group.replicas))) == block(33)
