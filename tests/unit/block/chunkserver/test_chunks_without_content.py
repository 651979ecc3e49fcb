"""Tests for chunks whose data a full replica dropped because its peers have it.

Such chunks are refilled later and must never overwrite a complete copy.
"""

import asyncio
import errno
import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, HEADER_SIZE
from curve_storage.block.chunkserver.integrity import verified_read
from curve_storage.block.chunkserver.integrity.repair import FetchRequest, Repairer
from curve_storage.block.chunkserver.space import deferred_drain as relief_module
from curve_storage.block.chunkserver.space.peer_chunks import PeerChunkCache
from curve_storage.block.chunkserver.space.peer_space import OfflineMembers, SpaceNotices
from curve_storage.clock import ManualClock
from curve_storage.consensus.api import Membership, SnapshotPiece
from curve_storage.errors import StoreReadOnly, Unavailable
from curve_storage.units import BLOCK_SIZE, MiB
from tests.unit.block.chunkserver.replica_group import CRC_BYTES, Group, block
from tests.unit.block.chunkserver.test_raft_snapshot_corruption import copied


async def test_deferred_writes_are_kept_until_every_peer_has_them(tmp_path: Path, parts: SimpleNamespace) -> None:
    """A lagging replica may end up as the only peer left, and then receives its own copy back in a snapshot."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    mine = group.mine
    third = group.machines[3]
    group.write(3, 1, 77, nodes=(1, 2))
    await group.relief().drain_copyset(mine)
    assert mine.deferred.chunks() == [3], "replica 3 has not shown it"
    await mine.checkpoint()
    group.disks[1].open()
    mine = group.machines[1] = group.disks[1].load()
    mine.on_membership(third.membership)
    group.replicas.down = {2}
    wanted = block(3) + block(77) + bytes(BLOCK_SIZE)
    assert bytes(await group.read(3, 0, 3)) == wanted
    mine.context.peers = group.repairer
    source = await mine.snapshot()
    sink = await third.restore()
    async for piece in source.pieces():
        await sink.piece(piece)
    await sink.commit(source.index)
    assert third.chunks.missing_chunks == set() and third.retry_deferred()
    assert bytes(await verified_read.read(third, 3, 0, 3 * BLOCK_SIZE, group.repairer)) == wanted


async def test_chunk_data_is_dropped_only_if_peers_have_all_changes(tmp_path: Path, parts: SimpleNamespace) -> None:
    group = Group(tmp_path, parts, files=2)
    group.disks[1].file_system_full = True
    for chunk in (1, 2, 3):
        group.write(chunk, 0, chunk)
    changes = group.mine.deferred.changes_of(3)
    shown = group.mine.applied
    # This write arrives while the peers are being queried.
    group.write(3, 1, 99)
    group.mine.drop_deferred(3, changes, shown)
    assert bytes(await group.read(3, 0, 2)) == block(3) + block(99)
    await group.relief().drain_copyset(group.mine)
    assert group.mine.chunks.missing_chunks == {3}
    group.write(3, 1, 55)
    assert bytes(await group.read(3, 0, 3)) == block(3) + block(55) + bytes(BLOCK_SIZE)


async def test_voters_keep_data_that_a_learner_has_dropped(tmp_path: Path, parts: SimpleNamespace) -> None:
    """Learner 3 drops a chunk for lack of space. Voter 1 then restarts, replays its log and also runs out of space."""
    group = Group(tmp_path, parts)
    for machine in group.machines.values():
        machine.on_membership(Membership(voters=(1, 2), learners=(3,)))
    group.use_up(3)
    command = group.write(3, 0, 7)
    await group.relief(3).drain_copyset(group.machines[3])
    assert group.machines[3].chunks.missing_chunks == {3}
    restart(group)
    group.mine.on_membership(Membership(voters=(1, 2), learners=(3,)))
    group.use_up(1)
    group.apply(command, nodes=(1,))
    await group.relief().drain_copyset(group.mine)
    for machine in group.machines.values():
        machine.on_membership(Membership(voters=(1, 3), epoch=2))
    group.replicas.down = {2}
    assert bytes(await group.read(3, 0, 1)) == block(7)


async def test_lagging_learner_does_not_block_dropping_chunk_data(tmp_path: Path, parts: SimpleNamespace) -> None:
    group = Group(tmp_path, parts)
    group.mine.on_membership(Membership(voters=(1, 2), learners=(3,)))
    group.use_up(1)
    group.write(3, 0, 7, nodes=(1, 2))
    await group.relief().drain_copyset(group.mine)
    assert group.mine.chunks.missing_chunks == {3}


async def half_filled(tmp_path: Path, parts: SimpleNamespace) -> Group:
    """Return a group in which replica 1 dropped chunk 3 and has since stored only block 1 of it."""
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
    group.machines[1] = group.replicas.machines[1] = group.disks[1].load()
    group.mine.on_membership(Membership(voters=(1, 2, 3)))
    group.mine.context.peers = group.repairer
    group.disks[1].copysets.by_group[group.parts.GROUP] = group.mine


@pytest.mark.parametrize("restarted", [True, False])
async def test_a_half_filled_chunk_never_replaces_a_good_copy(
    restarted: bool, tmp_path: Path, parts: SimpleNamespace
) -> None:
    """The list of missing blocks must also survive closing the file."""
    group = await half_filled(tmp_path, parts)
    third = group.machines[3]
    if restarted:
        restart(group)
    else:
        chunk = group.mine.chunks.get(3)
        assert chunk is not None
        group.mine.chunks.close(chunk)
        group.mine.context.peers = group.repairer
    group.replicas.down = {2}
    source = await group.mine.snapshot()
    sink = await third.restore()
    async for piece in source.pieces():
        await sink.piece(piece)
    await sink.commit(source.index)
    group.replicas.down = {1, 2}
    wanted = block(3) + block(77) + bytes(BLOCK_SIZE)
    assert bytes(await verified_read.read(third, 3, 0, 3 * BLOCK_SIZE, group.repairer)) == wanted


async def test_change_during_the_senders_repair_does_not_let_a_half_filled_chunk_replace_a_good_copy(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """The change concerns another chunk, and the receiver has the last copy of the dropped blocks."""
    group = await half_filled(tmp_path, parts)
    group.mine.context.peers = group.repairer
    group.replicas.down = {2}

    def change_another_block() -> None:
        group.replicas.before = lambda: None
        header, _ = parts.write(2, 9 * BLOCK_SIZE, block(9), group.seq + 1)
        group.apply((commands.incomplete(header, 1 << 9), b""), nodes=(1,))

    group.replicas.before = change_another_block
    await copied(group.mine, group.machines[3])
    received = group.machines[3].chunks.get(3)
    data = received.read_blocking(0, 2 * BLOCK_SIZE)
    assert not received.find_bad_blocks(0, data) and data == block(3) + block(77)


async def test_a_half_filled_chunk_is_filled_after_a_restart(tmp_path: Path, parts: SimpleNamespace) -> None:
    group = await half_filled(tmp_path, parts)
    restart(group)
    copysets = group.disks[1].copysets
    assert copysets.groups_with_bad_blocks() == {parts.GROUP}
    await group.scrubber(ManualClock()).scrub_copyset(group.mine)
    assert copysets.groups_with_bad_blocks() == set()
    group.replicas.down = {2, 3}
    assert bytes(await group.read(3, 0, 3)) == block(3) + block(77) + bytes(BLOCK_SIZE)


async def test_damage_in_a_half_filled_chunk_is_not_healed_from_an_older_replica(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """Replica 3 has the missing blocks, but not the later write."""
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


async def test_fetched_blocks_lost_in_power_failure_are_fetched_again(tmp_path: Path, parts: SimpleNamespace) -> None:
    """The checkpoint was interrupted after the checksum reached the disk but before the data did."""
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
async def test_full_replica_bounds_deferred_writes_while_catching_up(
    others_answer: bool, tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If no peer can confirm the data, the replica exceeds the bound, because later entries may free space."""
    monkeypatch.setattr(relief_module, "DEFER_BUDGET", 3 * MiB)
    group = Group(tmp_path, parts, files=2)
    group.disks[1].file_system_full = True
    paused: list[bool] = [False]
    relief = group.relief(pause=lambda _group, value: paused.append(value))
    group.disks[1].around.on_deferred = relief.on_deferred
    backlog = [parts.write(chunk, 0, bytes([seq]) * MiB, seq) for seq, chunk in enumerate((1, 2, *[3] * 18), 1)]
    for command in backlog:
        group.apply(command, nodes=(2, 3))
    group.replicas.down = set() if others_answer else {2, 3}
    limit = looks = 0
    for command in backlog:
        if paused[-1]:
            await relief.drain_all()
            relief.resume_all()
            looks += 1
        assert not paused[-1]
        group.apply(command, nodes=(1,))
        limit = max(limit, group.mine.deferred.size)
    assert looks > 3
    assert limit < 5 * MiB if others_answer else limit == 18 * MiB
    group.replicas.down = set()
    await relief.drain_all()
    assert not group.mine.has_deferred_writes
    assert bytes(await group.read(3, 0, 1)) == bytes([20]) * BLOCK_SIZE


async def test_full_replica_accepts_overwrites_while_a_peer_is_down(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = Group(tmp_path, parts, files=2)
    group.disks[1].file_system_full = True
    group.replicas.down = {3}
    for chunk in (1, 2, 3, 3, 3, 3, 3):
        group.seq += 1
        group.apply(parts.write(chunk, 0, bytes(MiB), group.seq), nodes=(1, 2))
    await group.relief().drain_copyset(group.mine)
    assert group.mine.deferred.size == 5 * MiB
    asking = [PeerChunkCache(Repairer(node, group.replicas, sleep=group.sleep).has_file) for node in (1, 2)]
    notices: dict[int, int] = {}
    full = SpaceNotices(
        group.disks[1].pool, {}, group.disks[1].around.with_deferred_writes, asking[0], OfflineMembers({}, {})
    )
    leader = SpaceNotices(
        group.disks[2].pool, notices, group.disks[2].around.with_deferred_writes, asking[1], OfflineMembers({}, {})
    )

    async def taken(by: SpaceNotices, copyset: Copyset, *chunks: int) -> bool:
        notices[1] = full.local_notice()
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
    assert leader.peer_capacity(group.machines[2]) == 0

    def full_too(*_: object) -> int:
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(os, "pwrite", full_too)  # some file systems refuse even that
    group.write(1, 0, 1, nodes=(1,))
    for by, copyset in ((full, group.mine), (leader, group.machines[2])):
        assert not await taken(by, copyset, 2)
    for each in asking:
        await each.stop()


async def test_chunk_without_data_keeps_its_volume_owner(tmp_path: Path, parts: SimpleNamespace) -> None:
    """The owner survives a restart, allocation of a new file and a snapshot transfer."""
    group = Group(tmp_path, parts, files=2)
    group.mine.context.peers = group.repairer
    await group.run_out_of_space()
    assert group.mine.chunks.missing_chunks == {3} and group.mine.owner(3) == 5
    new = parts.Disk(tmp_path / "4", files=6).create()
    source = await group.mine.snapshot()
    sink = await new.restore()
    async for piece in source.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    await sink.commit(source.index)
    assert new.owner(3) == 5
    await group.mine.checkpoint()
    group.mine.load()
    assert group.mine.chunks.missing_chunks == {3} and group.mine.owner(3) == 5
    group.disks[1].file_system_full = False
    group.seq += 1
    group.apply(parts.delete(1, group.seq))
    group.disks[1].settle()
    assert group.mine.chunks.materialize(3)
    await group.mine.checkpoint()
    group.mine.load()
    assert group.mine.owner(3) == 5


@pytest.mark.medium
async def test_full_replica_installs_snapshot_after_long_outage(tmp_path: Path, parts: SimpleNamespace) -> None:
    """Its log is too old, it has no free file, and what it had left to the others may stay there."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    # Checkpoints still need some space.
    group.disks[1].file_system_full = False
    for chunk in (1, 2, 3):
        group.write(chunk, 1, 70 + chunk, nodes=(2, 3))
    mine = group.mine
    other = group.machines[2]
    source = await other.snapshot()
    sink = await mine.restore()
    source.exclude_existing(sink.held)
    async for piece in source.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    await sink.commit(source.index)
    group.disks[1].settle()
    assert mine.applied == other.applied and mine.chunks.missing_chunks == {3} and mine.owner(3) == 5
    assert group.disks[1].pool.status().total == 2
    for chunk in (1, 2, 3):
        assert bytes(await group.read(chunk, 0, 2)) == block(chunk) + block(70 + chunk)


async def test_fetched_blocks_are_durable_before_a_peer_relies_on_them(tmp_path: Path, parts: SimpleNamespace) -> None:
    """Replica 1 refetches a dropped chunk, replica 2 then drops it, and replica 1 loses power.

    Log replay cannot restore blocks that were fetched from a peer.
    """
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    await group.mine.checkpoint()
    group.seq += 1
    group.apply(parts.delete(1, group.seq))
    group.disks[1].settle()
    await group.repairer.repair(group.mine, 3, range(2))
    assert not group.mine.chunks.missing_chunks
    group.disks[2].open()
    group.use_up(2)
    second = group.machines[2] = group.replicas.machines[2] = group.disks[2].load()
    second.on_membership(Membership(voters=(1, 2, 3)))
    group.seq = 0
    for chunk in (1, 2, 3):
        group.write(chunk, 0, chunk, chunk + 10, nodes=(2,))
    group.apply(parts.delete(1, 4), nodes=(2,))
    await group.relief(2).drain_copyset(second)
    assert second.chunks.missing_chunks == {2, 3}
    restart(group)
    group.replicas.down = {3}
    assert bytes(await group.read(3, 0, 2)) == block(3) + block(13)


async def test_incomplete_snapshot_from_full_disk_does_not_roll_back_chunks(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """The sender's deferred writes are sent separately from its chunks, and the receiver's disk is also full."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    later = group.write(3, 0, 33, nodes=(1, 3))
    assert group.mine.deferred.chunks() == [3]
    group.mine.context.peers = group.repairer
    group.replicas.down = {3}
    taken = await group.mine.snapshot()
    sink = await group.machines[2].restore()
    async for piece in taken.pieces():  # chunk 3 is the receiver's own
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    group.apply(later, nodes=(2,))
    assert await sink._space.replace_early()  # as for the next chunk
    sink.abort()
    opened = group.machines[2].chunks.get(3)
    assert opened is not None
    assert opened.read_blocking(0, 2 * BLOCK_SIZE) == block(33) + block(13)


@pytest.mark.virtual_time
async def test_snapshot_between_two_full_disks_completes(tmp_path: Path, parts: SimpleNamespace) -> None:
    """The sender has deferred writes for more chunks than the receiver has free files."""
    group = Group(tmp_path, parts, files=2)
    group.disks[1].file_system_full = group.disks[2].file_system_full = True
    for chunk in range(1, 6):
        group.write(chunk, 0, chunk, chunk + 10)
    await group.relief().drain_copyset(group.mine)
    for chunk in (3, 4, 5):
        group.write(chunk, 0, chunk + 30, nodes=(1, 3))
    assert group.mine.deferred.chunks() == [3, 4, 5] and group.disks[2].pool.free == 1
    group.mine.context.peers = group.repairer
    group.replicas.down = {2}
    group.disks[2].pool.start()
    taken = await group.mine.snapshot()
    sink = await group.machines[2].restore()
    async for piece in taken.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    await sink.commit(taken.index)
    group.disks[2].pool.stop()
    for chunk in (3, 4, 5):
        found = await verified_read.read(group.machines[2], chunk, 0, 2 * BLOCK_SIZE, group.repairer)
        assert bytes(found) == block(chunk + 30) + block(chunk + 10)


async def test_deferred_writes_from_snapshot_are_readable_immediately(tmp_path: Path, parts: SimpleNamespace) -> None:
    """The chunk comes from a replica that is behind: its old block has a good checksum."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    group.write(3, 0, 33, nodes=(1, 3))
    group.mine.context.peers, second = group.repairer, group.machines[2]
    taken = await group.mine.snapshot()
    sink = await second.restore()
    async for piece in taken.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    await sink.commit(taken.index)
    assert bytes(await verified_read.read(second, 3, 0, BLOCK_SIZE, group.repairer)) == block(33)
    assert verified_read.read_cached(second, 3, 0, BLOCK_SIZE) in (None, block(33))
    target = memoryview(bytearray(BLOCK_SIZE))
    assert not verified_read.read_into(second, 3, 0, target) or target == block(33)


async def test_snapshot_from_full_disk_queries_unreachable_peer_only_once(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """Querying it for each MiB would make the receiver time out, because unwritten ranges send nothing."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    group.mine.context.peers = group.repairer
    group.replicas.down = {2}
    group.replicas.asked.clear()
    assert [piece async for piece in (await group.mine.snapshot()).pieces()]
    assert [node for node, _, _ in group.replicas.asked].count(2) == 1
    group.replicas.down = {3}
    assert bytes(await group.read(3, 0, 1)) == block(3)


async def test_deferred_writes_from_snapshot_are_not_dropped_by_earlier_peer_check(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both replicas deferred the same write, and the received file holds the older block with a valid checksum."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    group.mine.context.peers, second = group.repairer, group.machines[2]
    later = group.write(3, 0, 33, nodes=(1,))
    real = os.pwrite

    def pwrite(descriptor: int, data: bytes, offset: int) -> int:
        if Path(os.readlink(f"/proc/self/fd/{descriptor}")).parent == second.path:
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(descriptor, data, offset)

    with monkeypatch.context() as full:
        full.setattr(os, "pwrite", pwrite)
        last = group.write(1, 0, 31, nodes=(1,))
        taken = await group.mine.snapshot()
        sink = await second.restore()
        async for piece in taken.pieces():
            await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
        group.apply(later, nodes=(2,))
        for command in (later, last):
            group.apply(command, nodes=(3,))
        group.apply(parts.delete(2, group.seq + 1), nodes=(1, 3))
        group.disks[1].settle()
        assert group.mine.retry_deferred()
        fetch = group.replicas.fetch

        async def slowly(node: int, request: FetchRequest) -> object:
            if node == 3:
                await sink.commit(taken.index)
            return await fetch(node, request)

        full.setattr(group.replicas, "fetch", slowly)
        await group.relief(2).drain_copyset(second)
    assert second.applied == taken.index
    assert bytes(await verified_read.read(second, 3, 0, BLOCK_SIZE, Repairer(2, group.replicas))) == block(33)


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_lost_file_does_not_read_as_zeros_after_a_crash_before_its_replacement_is_checkpointed(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, is_interrupted: bool
) -> None:
    group = Group(tmp_path, parts)
    group.write(1, 0, 11, 12)
    await group.mine.checkpoint()
    path = group.mine.chunks.get(1).path
    path.unlink()
    restart(group)
    if is_interrupted:
        with monkeypatch.context() as patch, pytest.raises(SystemExit):
            patch.setattr(os, "fdatasync", Mock(side_effect=SystemExit))
            group.mine.chunks.materialize(1)
    else:
        assert group.mine.chunks.materialize(1)
    restart(group)
    assert bytes(await group.read(1, 0, 2)) == block(11) + block(12)
    assert list(path.parent.glob("chunk_*")) == [path]


async def test_blocks_that_the_sender_has_lost_are_fetched_when_the_only_current_peer_returns(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """The snapshot must not wait for that peer, because the group needs the receiver for its quorum."""
    group = Group(tmp_path, parts)
    group.write(1, 0, 11, 12)
    group.write(1, 1, 22, nodes=(1, 3))
    await group.mine.checkpoint()
    group.mine.chunks.get(1).path.unlink()
    restart(group)
    assert group.mine.chunks.materialize(1)
    group.replicas.down = {3}
    receiver = group.machines[2]

    await copied(group.mine, receiver)

    repairer = Repairer(2, group.replicas)
    with pytest.raises(Unavailable):
        await verified_read.read(receiver, 1, 0, 2 * BLOCK_SIZE, repairer)
    group.replicas.down = set()
    assert bytes(await verified_read.read(receiver, 1, 0, 2 * BLOCK_SIZE, repairer)) == block(11) + block(22)
