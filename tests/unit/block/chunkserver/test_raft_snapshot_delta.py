"""Tests for incremental Raft snapshots, which send a lagging member only the data that changed."""

import asyncio
import os
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset import change_index
from curve_storage.block.chunkserver.copyset.chunk_directory import chunk_file_name
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, ChunkFile
from curve_storage.consensus.api import Membership, SnapshotPiece
from curve_storage.errors import Aborted
from curve_storage.replica_server import snapshot_install
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import BLOCK_SIZE
from tests.unit.block.chunkserver.replica_pair import both, copied, written
from tests.unit.block.chunkserver.single_replica import Replica, block


def sent_chunks(pieces: list[SnapshotPiece]) -> set[int]:
    return {int(piece.name[6:], 16) for piece in pieces if piece.name.startswith("chunk_")}


async def test_a_member_that_is_behind_receives_only_the_chunks_that_changed(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """Its disk has two free files, and its copyset six chunks."""
    source = Replica(parts, tmp_path / "a", files=8)
    target = Replica(parts, tmp_path / "b", files=8)
    for chunk in range(1, 7):
        written(source, target, chunk, chunk, chunk)
    await source.machine.checkpoint()
    await target.machine.checkpoint()
    # This write is not in any of the target's checkpoints.
    written(source, target, 2, 9, 29)
    source.write(1, 0, 10)
    source.delete(6)
    source.write(7, 0, 70)
    pieces = await copied(source, target)
    assert sent_chunks(pieces) == {1, 7}
    for disk in (target.disk, source.disk):
        disk.settle()
        assert disk.pool.free == 2 and disk.pool.status().total == 8
    for machine in (target.machine, target.disk.load()):
        target.machine = machine
        assert machine.durable_index() == source.machine.applied
        assert machine.chunks.ids() == [1, 2, 3, 4, 5, 7] and not machine.chunks.missing_chunks
        for chunk in machine.chunks.ids():
            assert target.content(chunk, 16) == source.content(chunk, 16)
    # The receiver inherits the change history, even across a restart, and can send incremental snapshots itself.
    third = Replica(parts, tmp_path / "c", files=8)
    await copied(source, third)
    both(target, third, source.write(3, 1, 31))
    source.write(4, 1, 41)
    target.apply(source.write(4, 1, 42))
    assert sent_chunks(await copied(target, third)) == {4}


async def test_unchanged_chunks_are_sent_if_missing_or_corrupt_at_receiver(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    for chunk in (1, 2, 3):
        written(source, target, chunk, 0, chunk)
    opened = target.machine.chunks.get(1)
    assert opened is not None
    opened.mark_bad([0])
    target.machine.chunks.delete([2])
    target.machine.chunks.missing_chunks.add(2)
    source.write(4, 0, 4)
    assert sent_chunks(await copied(source, target)) == {1, 2, 4}
    assert [target.content(chunk, 1) for chunk in (1, 2, 3, 4)] == [block(value) for value in (1, 2, 3, 4)]
    # Corruption found after the receiver has listed its chunks aborts the transfer.
    source.write(4, 0, 44)
    taken = await source.machine.snapshot()
    sink = await target.machine.restore()
    taken.exclude_existing(sink.held)
    opened = target.machine.chunks.get(3)
    assert opened is not None
    opened.mark_bad([0])
    async for piece in taken.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    with pytest.raises(Aborted, match="gone bad"):
        await sink.commit(taken.index)
    sink.abort()
    assert sent_chunks(await copied(source, target)) == {3, 4}


async def test_next_snapshot_sends_only_changed_blocks(tmp_path: Path, parts: SimpleNamespace) -> None:
    """Otherwise a member could never catch up with a workload that touches every chunk during one transfer."""
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    for chunk in (1, 2, 3):
        for number in range(20):
            source.write(chunk, number, 10 * chunk + number)
    await copied(source, target)
    for chunk in (1, 2, 3):
        source.write(chunk, 3, 100 + chunk)
        source.write(chunk, 25, 200 + chunk)
    source.write(4, 0, 4)
    pieces = await copied(source, target)
    data = {name: 0 for name in map(chunk_file_name, (1, 2, 3, 4))}
    for piece in pieces:
        if piece.name in data and piece.offset >= DATA_START:
            data[piece.name] += len(piece.data) // BLOCK_SIZE
    assert list(data.values()) == [2, 2, 2, 1]
    for machine in (target.machine, target.disk.load()):
        target.machine = machine
        for chunk in (1, 2, 3, 4):
            assert target.content(chunk, 32) == source.content(chunk, 32)
            opened = machine.chunks.get(chunk)
            assert opened is not None and not opened.bad


async def test_corrupt_retained_block_aborts_snapshot_and_is_sent_by_next_one(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    for number in range(8):
        source.write(1, number, number)
    await copied(source, target)
    source.write(1, 7, 77)
    path = target.machine.path / chunk_file_name(1)
    with path.open("r+b") as file:
        file.seek(DATA_START + 5 * BLOCK_SIZE + 9)
        file.write(b"rot")
    source.write(2, 0, 2)
    taken = await source.machine.snapshot()
    sink = await target.machine.restore()
    taken.exclude_existing(sink.held)
    refused = 0
    async for piece in taken.pieces():
        for _ in range(3):  # a sender repeats what failed
            with suppress(Aborted):
                await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
                break
            refused += 1
    assert refused >= 3
    with pytest.raises(Aborted, match=r"blocks \[5\] of chunk 1"):
        await sink.commit(taken.index)
    taken.close()
    await copied(source, target)
    assert target.content(1, 8) == source.content(1, 8)


@pytest.mark.parametrize("disturbance", ["other copies", "discard"])
async def test_concurrent_snapshots_or_discards_lose_no_blocks(
    tmp_path: Path, parts: SimpleNamespace, disturbance: str
) -> None:
    """Either more snapshots start than are tracked, or a block is discarded between a chunk's header and its data."""
    source = Replica(parts, tmp_path / "a", files=6)
    target = Replica(parts, tmp_path / "b", files=6)
    for chunk in (1, 2):
        for number in range(12):
            source.write(chunk, number, 20 * chunk + number)
    await copied(source, target)
    for chunk in (1, 2):
        source.write(chunk, 0, 77)
    taken = await source.machine.snapshot()
    sink = await target.machine.restore()
    taken.exclude_existing(sink.held)
    later = []
    async for piece in taken.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
        if piece.name == chunk_file_name(1) and piece.offset == 0:
            for number in range(9 if disturbance == "other copies" else 0):
                later.append(source.write(3, 0, number))
                (await source.machine.snapshot()).close()
            if disturbance == "discard":
                source.seq += 1
                later.append(parts.discard(1, 0, BLOCK_SIZE, source.seq))
                source.apply(later[-1])
    await sink.commit(taken.index)
    for command in later:
        target.apply(command)
    for chunk in (1, 2):
        assert target.content(chunk, 12) == source.content(chunk, 12)


async def test_change_history_is_reset_after_running_older_version(tmp_path: Path, parts: SimpleNamespace) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    for chunk in (1, 2, 3):
        written(source, target, chunk, 0, chunk)
    await source.machine.checkpoint()
    history = source.machine.path / change_index.FILE
    before = history.read_bytes()
    source.write(1, 0, 11)
    await source.machine.checkpoint()
    # An older version updates `meta` but leaves the history file unchanged.
    history.write_bytes(before)
    source.machine = source.disk.load()
    assert sent_chunks(await copied(source, target)) == {1, 2, 3}
    source.write(2, 0, 22)
    await source.machine.checkpoint()
    source.machine = source.disk.load()
    assert sent_chunks(await copied(source, target)) == {2}


async def test_any_flipped_bit_of_the_history_is_noticed(tmp_path: Path, parts: SimpleNamespace) -> None:
    source = Replica(parts, tmp_path / "a")
    for chunk in (1, 2):
        source.write(chunk, 0, chunk)
    await source.machine.checkpoint()
    applied = source.machine.applied
    path = source.machine.path
    good = (path / change_index.FILE).read_bytes()
    assert change_index.load(path, parts.GROUP, applied, 1).last == {1: 1, 2: 2}
    for bit in range(8 * len(good)):
        corrupted = bytearray(good)
        corrupted[bit // 8] ^= 1 << bit % 8
        (path / change_index.FILE).write_bytes(corrupted)
        assert change_index.load(path, parts.GROUP, applied, 1) == change_index.ChangeIndex(since=applied)


@pytest.mark.parametrize("renames", range(7))
async def test_crash_during_incremental_install_leaves_old_or_new_state(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, renames: int
) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    for chunk in (1, 2, 3, 4):
        written(source, target, chunk, 0, chunk)
    await target.machine.checkpoint()
    source.write(1, 0, 11)
    source.delete(4)
    taken = await source.machine.snapshot()
    sink = await target.machine.restore()
    taken.exclude_existing(sink.held)
    async for piece in taken.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))

    class Crash(Exception):
        pass

    done = 0

    def rename(old: Any, new: Any) -> None:
        nonlocal done
        if done == renames:
            raise Crash
        done += 1
        os.rename(old, new)

    patched = SimpleNamespace(**{**vars(os), "rename": rename})
    monkeypatch.setattr(snapshot_install, "os", patched)
    crashed = False
    try:
        await sink.commit(taken.index)
    except Crash:
        crashed = True
    monkeypatch.setattr(snapshot_install, "os", os)
    assert crashed == (renames < 5), "into ready, two files that stay, the old one away, the new one in its place"
    target.disk.open()
    host = parts.FakeHost()
    host.memberships[parts.GROUP] = Membership(voters=(1,))
    host.logs[parts.GROUP] = []
    await target.disk.copysets.load(host)
    assert target.disk.copysets.damaged == {}
    target.machine = target.disk.copysets.by_group[parts.GROUP]
    assert not target.machine.chunks.missing_chunks
    if renames == 0:
        assert target.machine.durable_index() == 4
        assert [target.content(chunk, 1) for chunk in (1, 2, 3, 4)] == [block(value) for value in (1, 2, 3, 4)]
    else:
        assert target.machine.durable_index() == taken.index and target.machine.chunks.ids() == [1, 2, 3]
        assert [target.content(chunk, 1) for chunk in (1, 2, 3)] == [block(value) for value in (11, 2, 3)]
    target.disk.copysets.empty_trash(time.time(), urgent=True)
    target.disk.settle()
    assert target.disk.pool.status().total == 12
    assert target.disk.pool.free == 12 - len(target.machine.chunks.ids())


@pytest.mark.parametrize("step", ["link", "rename", "recycle", ""])
def test_crash_during_chunk_replacement_leaves_old_or_new_chunk(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    target = Replica(parts, tmp_path / "a", files=4)
    target.write(1, 0, 1)
    asyncio.run(target.machine.checkpoint())
    incoming = target.machine.path.with_name(target.machine.path.name + snapshot_install.INCOMING)
    incoming.mkdir()
    received = incoming / chunk_file_name(1)
    target.disk.pool.take(received)
    other = ChunkFile(received, parts.GROUP, 1, 5, 0)
    other.write(0, block(2))
    other.flush()

    class Crash(Exception):
        pass

    def crash(*_: object) -> None:
        raise Crash

    with monkeypatch.context() as patch:
        if step == "recycle":
            patch.setattr(target.disk.pool, step, crash)
        elif step:
            patch.setattr(os, step, crash)
        with pytest.raises(Crash) if step else nullcontext():
            replaced = target.machine.chunks.replace_file(1, received, 2)
            fsync_directory(target.machine.path)
            target.disk.pool.recycle(replaced)
    target.disk.open()
    host = parts.FakeHost()
    host.memberships[parts.GROUP] = Membership(voters=(1,))
    host.logs[parts.GROUP] = [(b"", b"")]
    asyncio.run(target.disk.copysets.load(host))
    target.machine = target.disk.copysets.by_group[parts.GROUP]
    target.disk.copysets.empty_trash(time.time(), urgent=True)
    target.disk.settle()
    assert not target.machine.chunks.missing_chunks
    assert target.content(1, 1) == block(1 if step in ("link", "rename") else 2)
    assert target.disk.pool.status().total == 4 and target.disk.pool.free == 3


async def test_full_snapshot_installs_without_space_for_second_copy(tmp_path: Path, parts: SimpleNamespace) -> None:
    """The sender transfers all six chunks, and the receiver has two free files."""
    source = Replica(parts, tmp_path / "a", files=8)
    target = Replica(parts, tmp_path / "b", files=8)
    for chunk in range(1, 7):
        written(source, target, chunk, 0, chunk)
    await target.machine.checkpoint()
    later = [source.write(chunk, 1, 10 * chunk) for chunk in range(1, 7)]

    async def clean() -> None:
        """The pool's worker."""
        while True:
            target.disk.settle()
            await asyncio.sleep(0.01)

    worker = asyncio.create_task(clean())

    async def begun(pieces: int) -> tuple[Any, int]:
        taken = await source.machine.snapshot()
        sink = await target.machine.restore()
        async for piece in taken.pieces():
            await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
            pieces -= 1
            if not pieces:
                break
        return sink, taken.index

    sink, _ = await begun(8)
    sink.abort()
    # An interrupted transfer leaves the old state plus some later writes, from which log replay can continue.
    target.disk.open()
    target.disk.copysets.empty_trash(time.time(), urgent=True)
    target.disk.settle()
    target.machine = target.disk.load()
    assert target.machine.durable_index() == 6 and not target.machine.chunks.missing_chunks
    assert target.content(1, 2) == block(1) + block(10) and target.content(6, 2) == block(6) + block(0)
    for command in later[:3]:
        target.apply(command)
    sink, index = await begun(0)
    await sink.commit(index)
    for machine in (target.machine, target.disk.load()):
        target.machine = machine
        assert machine.durable_index() == 12 and not machine.chunks.missing_chunks
        assert [target.content(chunk, 2) for chunk in range(1, 7)] == [
            block(chunk) + block(10 * chunk) for chunk in range(1, 7)
        ]
    worker.cancel()
    target.disk.settle()
    assert target.disk.pool.free == 2 and target.disk.pool.status().total == 8
