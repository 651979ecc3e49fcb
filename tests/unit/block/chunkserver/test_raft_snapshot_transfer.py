"""Tests for transferring a Raft snapshot under concurrent writes and installing it atomically."""

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from curve_storage.block.chunkserver.copyset import checkpoint
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.clock import ManualClock
from curve_storage.consensus.api import Membership, Role, SnapshotPiece
from curve_storage.consensus.config import ConsensusConfig
from curve_storage.consensus.entry import pack_membership
from curve_storage.consensus.host.metrics import HostMetrics
from curve_storage.consensus.host.snapshot_receiver import SnapshotReceiver
from curve_storage.consensus.host.snapshot_sender import (
    CommitReply,
    PieceHeader,
    SnapshotBegin,
    SnapshotCommit,
    SnapshotSender,
)
from curve_storage.errors import Aborted, Corruption, InvalidArgument, NoSpace, NotFound, Unavailable
from curve_storage.replica_server import snapshot_install
from curve_storage.units import BLOCK_SIZE, MiB
from curve_storage.wire.messages import MessageType
from tests.unit.block.chunkserver.single_replica import Replica, block

ZEROS = bytes(BLOCK_SIZE)


async def test_snapshot_transfer_tolerates_concurrent_writes(tmp_path: Path, parts: SimpleNamespace) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    for number in range(600):
        source.write(1, number, number + 1)
    for chunk in range(2, 6):
        source.write(chunk, chunk, chunk)
    target.write(9, 0, 99)  # what it held before goes away
    taken = await source.machine.snapshot()
    assert taken.index == source.machine.applied
    sink = await target.machine.restore()
    later = []
    count = 0
    async for piece in taken.pieces():
        assert len(piece.data) <= MiB
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
        count += 1
        if count == 3:
            later.append(source.write(1, 5, 1005))
            later.append(source.write(1, 4000, 4000))
            later.append(source.delete(3))
            later.append(source.write(3, 1, 31))
            later.append(source.delete(4))
            later.append(source.write(7, 0, 7))
    taken.close()
    await sink.commit(taken.index)
    assert target.machine.durable_index() == taken.index
    target.seq = source.seq
    for command in later:
        target.apply(command)
    assert target.machine.chunks.ids() == source.machine.chunks.ids() == [1, 2, 3, 5, 7]
    for chunk in target.machine.chunks.ids():
        assert target.content(chunk, 4096) == source.content(chunk, 4096)
    # The writers' table came along: a repeated request has no second effect.
    assert target.machine.writers.dump() == source.machine.writers.dump()
    target.disk.settle()
    assert target.disk.pool.free == 12 - 5
    target.disk.open()
    assert target.disk.load().durable_index() == taken.index


async def test_chunk_freed_before_it_is_sent_does_not_break_snapshot(tmp_path: Path, parts: SimpleNamespace) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    for chunk in (1, 2, 3):
        source.write(chunk, 7, chunk)
    taken = await source.machine.snapshot()
    later = []
    for chunk in (2, 3):
        source.seq += 1
        later.append(source.apply(parts.discard(chunk, 0, 64 * BLOCK_SIZE, source.seq)))
    await source.machine.checkpoint()  # frees both
    later.append(source.write(3, 8, 38))
    sink = await target.machine.restore()
    async for piece in taken.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    await sink.commit(taken.index)
    for command in later:
        target.apply(command)
    await target.machine.checkpoint()
    assert target.machine.chunks.ids() == source.machine.chunks.ids() == [1, 3]
    assert target.content(3, 64) == source.content(3, 64)


async def pieces_of(replica: Replica) -> tuple[int, list[SnapshotPiece]]:
    taken = await replica.machine.snapshot()
    return taken.index, [SnapshotPiece(p.name, p.offset, bytes(p.data)) async for p in taken.pieces()]


async def test_pending_file_releases_do_not_affect_installed_snapshot(tmp_path: Path, parts: SimpleNamespace) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    source.write(1, 0, 1)
    target.write(1, 0, 99)
    # The file is released in the background.
    target.delete(1)
    index, pieces = await pieces_of(source)
    sink = await target.machine.restore()
    for piece in pieces:
        await sink.piece(piece)
    await sink.commit(index)
    target.disk.settle()
    assert target.disk.load().chunks.ids() == [1]
    assert target.content(1, 1) == block(1)


async def test_an_aborted_transfer_leaves_the_old_state_and_no_files(tmp_path: Path, parts: SimpleNamespace) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    source.write(1, 0, 1)
    source.write(2, 0, 2)
    target.write(9, 0, 99)
    _, pieces = await pieces_of(source)
    sink = await target.machine.restore()
    for piece in pieces[:-1]:
        await sink.piece(piece)
    sink.abort()
    assert target.content(9, 1) == block(99)
    target.disk.settle()
    assert target.disk.pool.free == 11
    sink = await target.machine.restore()
    await sink.piece(pieces[0])
    # A crash instead of an abort: the next start cleans up.
    await target.machine.checkpoint()
    target.disk.open()
    host = parts.FakeHost()
    host.memberships[parts.GROUP] = Membership(voters=(1,))
    host.logs[parts.GROUP] = [(b"", b"")]
    await target.disk.copysets.load(host)
    assert not list(target.disk.copysets.root.glob("*.*"))
    target.machine = target.disk.copysets.by_group[parts.GROUP]
    assert target.content(9, 1) == block(99)


@pytest.mark.parametrize("renames", [0, 1, 2])
async def test_a_crash_while_installing_gives_the_old_or_the_new_state(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, renames: int
) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    source.write(1, 0, 1)
    source.write(1, 1, 2)
    target.write(9, 0, 99)
    await target.machine.checkpoint()
    index, pieces = await pieces_of(source)
    sink = await target.machine.restore()
    for piece in pieces:
        await sink.piece(piece)

    class Crash(Exception):
        pass

    done = 0

    def rename(old: Any, new: Any) -> None:
        nonlocal done
        if done == renames:
            raise Crash
        done += 1
        os.rename(old, new)

    monkeypatch.setattr(snapshot_install, "os", SimpleNamespace(**{**vars(os), "rename": rename}))
    with pytest.raises(Crash):
        await sink.commit(index)
    monkeypatch.setattr(snapshot_install, "os", os)
    target.disk.open()
    host = parts.FakeHost()
    host.memberships[parts.GROUP] = Membership(voters=(1,))
    host.logs[parts.GROUP] = []
    await target.disk.copysets.load(host)
    assert target.disk.copysets.damaged == {}
    target.machine = target.disk.copysets.by_group[parts.GROUP]
    if renames == 0:
        assert target.machine.durable_index() == 1
        assert target.content(9, 1) == block(99)
    else:
        assert target.machine.durable_index() == index
        assert target.machine.chunks.ids() == [1]
        assert target.content(1, 2) == block(1) + block(2)
    target.disk.settle()
    assert target.disk.pool.status().total == 12
    assert target.disk.pool.free == 11


async def test_invalid_snapshot_pieces_are_rejected(tmp_path: Path, parts: SimpleNamespace) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b", files=2)
    for chunk in range(1, 4):
        source.write(chunk, 0, 1)
    index, pieces = await pieces_of(source)
    sink = await target.machine.restore()
    for wrong in (
        SnapshotPiece("../meta", 0, b"x"),
        SnapshotPiece("chunk_1", 1 << 40, b"x"),
        SnapshotPiece("meta", 7, b"x"),
    ):
        with pytest.raises(InvalidArgument):
            await sink.piece(wrong)
    with pytest.raises(NoSpace):
        for piece in pieces:
            await sink.piece(piece)
    sink.abort()
    sink = await target.machine.restore()
    await sink.piece(SnapshotPiece("meta", 0, pieces[0].data[:-3]))
    with pytest.raises(Corruption):
        await sink.commit(index)
    sink.abort()
    sink = await target.machine.restore()
    await sink.piece(pieces[0])
    with pytest.raises(InvalidArgument):
        await sink.commit(index + 1)
    sink.abort()


async def test_corrupt_source_block_is_detected_at_receiver(tmp_path: Path, parts: SimpleNamespace) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    source.write(1, 0, 1)
    source.write(1, 1, 2)
    opened = source.machine.chunks.get(1)
    assert opened is not None
    os.pwrite(opened.fd, b"rot", 4096 * 5 + 4096 + 100)
    index, pieces = await pieces_of(source)
    sink = await target.machine.restore()
    for piece in pieces:
        await sink.piece(piece)
    await sink.commit(index)
    received = target.machine.chunks.get(1)
    assert received is not None
    assert received.find_bad_blocks(0, received.read_blocking(0, 2 * BLOCK_SIZE)) == [1]


async def test_snapshot_pieces_are_written_back_as_they_arrive(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Flushing everything at the end would stall all other writes to the disk."""
    started: list[tuple[int, int]] = []
    advise = lambda _, offset, length, __: started.append((offset, length))  # noqa: E731
    monkeypatch.setattr(os, "posix_fadvise", advise)
    target = Replica(parts, tmp_path)
    sink = await target.machine.restore()
    for offset in (0, MiB):
        await sink.piece(SnapshotPiece("chunk_0000000000000001", offset, bytes(MiB)))
    assert started == [(0, MiB), (MiB, MiB)]
    sink.abort()


async def test_a_replica_removed_while_it_is_being_installed_is_no_failure_of_the_disk(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    source.write(1, 0, 1)
    index, pieces = await pieces_of(source)
    sink = await target.machine.restore()
    for piece in pieces:
        await sink.piece(piece)
    copysets = target.disk.copysets
    host = parts.FakeHost()
    copysets.by_group[parts.GROUP] = target.machine
    await copysets.remove(parts.GROUP, host)
    with pytest.raises(Unavailable):
        await sink.commit(index)
    assert not os.listdir(copysets.root)


async def test_failed_concurrent_snapshot_frees_space_for_the_other(tmp_path: Path, parts: SimpleNamespace) -> None:
    """There is room for one replica of three chunks, or for two halves."""
    disk = parts.Disk(tmp_path, files=4)
    machines = {group: disk.create(group) for group in (1, 2)}
    raft = SimpleNamespace(role=Role.FOLLOWER, needs_snapshot=lambda *_: True)
    engine = SimpleNamespace(
        group=lambda group: SimpleNamespace(machine=machines[group], installing=False), raft_of=lambda _: raft
    )
    host: Any = SimpleNamespace(member_id=1, engine=engine, clock=ManualClock(), metrics=HostMetrics())
    receiver = SnapshotReceiver(host)
    for group in (1, 2):
        await receiver._begin(SnapshotBegin(group, 2, 1, group, 9, 1, pack_membership(Membership(voters=(1, 2)))))

    async def chunk(group: int, number: int) -> None:
        head = PieceHeader(group, group, number, f"chunk_{number:016x}", 0)
        await receiver._piece(head, memoryview(ZEROS))

    for number in (1, 2):
        for group in (1, 2):
            await chunk(group, number)
    with pytest.raises(NoSpace):
        await chunk(1, 3)
    disk.settle()
    await chunk(2, 3)
    assert not disk.failures


async def test_rejected_snapshot_returns_its_files_to_pool(tmp_path: Path, parts: SimpleNamespace) -> None:
    disk = parts.Disk(tmp_path, files=4)
    machine = disk.create()
    group = SimpleNamespace(machine=machine, installing=False, checkpointing=False, raft=None)
    engine = SimpleNamespace(
        group=lambda _: group,
        raft_of=lambda _: SimpleNamespace(role=Role.FOLLOWER, needs_snapshot=lambda *_: True),
        begin_install=lambda *arguments: arguments[-1]() is None,
        finish_install=lambda *arguments: arguments[-1](),
        cancel_install=lambda _: None,
        log=SimpleNamespace(stalled=False),
    )
    host: Any = SimpleNamespace(
        member_id=1, engine=engine, clock=ManualClock(), metrics=HostMetrics(), schedule=lambda: None
    )
    receiver = SnapshotReceiver(host)
    await receiver._begin(SnapshotBegin(parts.GROUP, 2, 1, 5, 9, 1, pack_membership(Membership(voters=(1, 2)))))
    other = checkpoint.encode(checkpoint.CopysetMeta(parts.GROUP, 8, 1))  # not of index 9
    for number, (name, data) in enumerate([("meta", other), (f"chunk_{1:016x}", ZEROS)], 1):
        await receiver._piece(PieceHeader(parts.GROUP, 5, number, name, 0), memoryview(data))
    assert disk.pool.free == 3
    with pytest.raises(InvalidArgument):
        await receiver._commit(SnapshotCommit(parts.GROUP, 5, 2))
    disk.settle()
    assert disk.pool.free == 4 and not disk.failures


def receiving(tmp_path: Path, parts: SimpleNamespace) -> SnapshotReceiver:
    return receiving_with(parts.Disk(tmp_path).create())


def receiving_with(machine: Copyset) -> SnapshotReceiver:
    group = SimpleNamespace(machine=machine, installing=False, checkpointing=False, raft=None)
    engine = SimpleNamespace(
        group=lambda _: group,
        raft_of=lambda _: SimpleNamespace(role=Role.FOLLOWER, needs_snapshot=lambda *_: True),
        begin_install=lambda *arguments: arguments[-1]() is None,
        finish_install=lambda *arguments: arguments[-1](),
        cancel_install=lambda _: None,
        log=SimpleNamespace(stalled=False),
    )
    host: Any = SimpleNamespace(
        member_id=1, engine=engine, clock=ManualClock(), metrics=HostMetrics(), schedule=lambda: None
    )
    return SnapshotReceiver(host)


async def test_retried_snapshot_begin_returns_same_chunk_list(tmp_path: Path, parts: SimpleNamespace) -> None:
    receiver = receiving(tmp_path, parts)
    begin = SnapshotBegin(parts.GROUP, 2, 1, 5, 9, 1, pack_membership(Membership(voters=(1, 2))))
    lost = await receiver._begin(begin)
    assert lost.held
    assert await receiver._begin(begin) == lost


async def test_retried_commit_after_replica_removal_raises_not_found(tmp_path: Path, parts: SimpleNamespace) -> None:
    """Else the leader would count entries that an empty replica does not have."""
    receiver = receiving(tmp_path, parts)
    engine: Any = receiver._host.engine
    engine.group(parts.GROUP).raft = SimpleNamespace(durable_commit=9)
    engine.begin_install = lambda *_: False  # it has everything by now
    await receiver._begin(SnapshotBegin(parts.GROUP, 2, 1, 5, 9, 1, pack_membership(Membership(voters=(1, 2)))))
    commit = SnapshotCommit(parts.GROUP, 5, 0)
    assert await receiver._commit(commit) == await receiver._commit(commit) == CommitReply(9)
    receiver.drop(parts.GROUP)  # as when a replica is removed
    with pytest.raises(NotFound):
        await receiver._commit(commit)


async def test_commit_is_not_cached_if_replica_is_removed_meanwhile(tmp_path: Path, parts: SimpleNamespace) -> None:
    receiver = receiving(tmp_path, parts)
    engine: Any = receiver._host.engine
    engine.group(parts.GROUP).raft = SimpleNamespace(durable_commit=9)
    engine.group(parts.GROUP).checkpointing = True
    engine.begin_install = lambda *_: False
    await receiver._begin(SnapshotBegin(parts.GROUP, 2, 1, 5, 9, 1, pack_membership(Membership(voters=(1, 2)))))
    commit = asyncio.create_task(receiver._commit(SnapshotCommit(parts.GROUP, 5, 0)))
    await asyncio.sleep(0)
    receiver.drop(parts.GROUP)
    engine.group(parts.GROUP).checkpointing = False
    await commit
    with pytest.raises(NotFound):
        await receiver._commit(SnapshotCommit(parts.GROUP, 5, 0))


async def test_snapshot_install_waits_until_full_log_has_space(tmp_path: Path, parts: SimpleNamespace) -> None:
    """Installation suspends checkpoints, and this replica may be the one that prevents log truncation."""
    receiver = receiving(tmp_path, parts)
    engine: Any = receiver._host.engine
    engine.group(parts.GROUP).raft = SimpleNamespace(durable_commit=9)
    begun = []
    engine.begin_install = lambda *_: begun.append(True)
    engine.log.stalled = True
    await receiver._begin(SnapshotBegin(parts.GROUP, 2, 1, 5, 9, 1, pack_membership(Membership(voters=(1, 2)))))
    commit = asyncio.create_task(receiver._commit(SnapshotCommit(parts.GROUP, 5, 0)))
    await asyncio.sleep(0.05)
    assert not begun
    engine.log.stalled = False
    assert await commit == CommitReply(9) and begun


async def test_late_commit_does_not_abort_next_transfer(tmp_path: Path, parts: SimpleNamespace) -> None:
    receiver = receiving(tmp_path, parts)
    members = pack_membership(Membership(voters=(1, 2)))
    await receiver._begin(SnapshotBegin(parts.GROUP, 2, 1, 5, 9, 1, members))
    async with receiver._incoming[parts.GROUP].lock:  # a piece is being written
        late = asyncio.create_task(receiver._commit(SnapshotCommit(parts.GROUP, 5, 0)))
        await asyncio.sleep(0)
        await receiver._begin(SnapshotBegin(parts.GROUP, 3, 1, 6, 9, 1, members))
    with pytest.raises(NotFound):
        await late
    await receiver._piece(PieceHeader(parts.GROUP, 6, 1, f"chunk_{1:016x}", 0), memoryview(ZEROS))


async def test_receiver_restart_aborts_incremental_transfer(tmp_path: Path, parts: SimpleNamespace) -> None:
    """The receiver restarts from its last checkpoint, so the chunk list that it sent is out of date."""
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    for chunk in (1, 2):
        target.apply(source.write(chunk, 0, chunk))
    await target.machine.checkpoint()
    target.apply(source.write(1, 0, 11))
    source.write(2, 0, 22)
    receiver = receiving_with(target.machine)
    said = []

    async def call(kind: MessageType, meta: bytes, payload: Any = b"", timeout: float = 0.0) -> Any:
        nonlocal receiver
        if kind == MessageType.SNAPSHOT_BEGIN:
            said.append(await receiver._begin(msgspec.msgpack.decode(meta, type=SnapshotBegin)))
            return SimpleNamespace(meta=msgspec.msgpack.encode(said[-1]))
        if len(said) == 1:
            target.disk.open()
            target.machine = target.disk.load()
            receiver = receiving_with(target.machine)
            raise Unavailable("the connection was lost")
        if kind == MessageType.SNAPSHOT_PIECE:
            await receiver._piece(msgspec.msgpack.decode(meta, type=PieceHeader), memoryview(bytes(payload)))
            return None
        done = await receiver._commit(msgspec.msgpack.decode(meta, type=SnapshotCommit))
        return SimpleNamespace(meta=msgspec.msgpack.encode(done))

    log = SimpleNamespace(term=lambda _: 1, base_index=0, pinned=None)
    raft = SimpleNamespace(
        log=log, membership_at=lambda _: Membership(voters=(1, 2)), snapshot_progress=lambda *_: None
    )
    group: Any = SimpleNamespace(
        id=parts.GROUP, machine=source.machine, raft=raft, log=log, installing=False, leading_term=1
    )
    host: Any = SimpleNamespace(
        member_id=2, clock=ManualClock(), config=ConsensusConfig(), metrics=HostMetrics(),
        engine=SimpleNamespace(groups={parts.GROUP: group}), channel=lambda _: SimpleNamespace(call=call),
    )  # fmt: skip
    sender = SnapshotSender(host)
    with pytest.raises(Aborted, match="restarted"):
        await sender._transfer(group, 1)
    assert await sender._transfer(group, 1) == source.machine.applied
    assert [target.content(chunk, 1) for chunk in (1, 2)] == [block(11), block(22)]
