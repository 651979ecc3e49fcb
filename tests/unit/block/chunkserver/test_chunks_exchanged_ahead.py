"""Tests for replacing chunks early, before a Raft snapshot is complete, when the disk is full."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from curve_storage.block.chunkserver.copyset import raft_snapshot_space
from curve_storage.consensus.api import SnapshotPiece
from curve_storage.errors import Aborted
from tests.unit.block.chunkserver.replica_pair import copied, written
from tests.unit.block.chunkserver.single_replica import Replica, block


async def test_early_chunk_replacement_does_not_fsync_on_event_loop(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A snapshot can contain thousands of chunks, and a blocked event loop stalls every copyset."""
    source = Replica(parts, tmp_path / "a", files=8)
    target = Replica(parts, tmp_path / "b", files=8)
    for chunk in range(1, 7):
        written(source, target, chunk, 0, chunk)
    await target.machine.checkpoint()
    for chunk in range(1, 7):
        source.write(chunk, 1, chunk)
    synced = list[str]()
    real = raft_snapshot_space.fsync_directory

    def sync(path: Path) -> None:
        synced.append(threading.current_thread().name)
        real(path)

    monkeypatch.setattr(raft_snapshot_space, "fsync_directory", sync)
    target.machine.context.io = ThreadPoolExecutor(1, "io")
    target.disk.pool.start()
    taken = await source.machine.snapshot()
    sink = await target.machine.restore()
    async for piece in taken.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    assert sink._space.replaced_early and synced and all(name.startswith("io") for name in synced)
    await sink.commit(taken.index)
    target.disk.pool.stop()
    target.machine.context.io.shutdown()
    assert [target.content(chunk, 2) for chunk in range(1, 7)] == [block(chunk) * 2 for chunk in range(1, 7)]


async def test_old_writes_applied_during_snapshot_do_not_corrupt_received_chunks(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """A full disk delays applying log entries while the leader's log moves on."""
    source = Replica(parts, tmp_path / "a", files=8)
    target = Replica(parts, tmp_path / "b", files=8)
    for chunk in range(1, 7):
        written(source, target, chunk, 0, chunk)
    held_back = [source.write(chunk, 1, 10 * chunk) for chunk in range(1, 7)]
    for chunk in range(1, 7):
        source.write(chunk, 1, 100 * chunk)

    async def clean() -> None:
        while True:
            target.disk.settle()
            await asyncio.sleep(0.01)

    worker = asyncio.create_task(clean())
    taken = await source.machine.snapshot()
    sink = await target.machine.restore()
    async for piece in taken.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    for command in held_back:
        target.apply(command)
    with pytest.raises(Aborted, match="written to"):
        await sink.commit(taken.index)
    sink.abort()
    target.disk.settle()
    await copied(source, target)
    worker.cancel()
    for chunk in range(1, 7):
        assert target.content(chunk, 2) == source.content(chunk, 2) == block(chunk) + block(100 * chunk)


async def test_snapshot_aborted_while_waiting_for_space_does_not_affect_next_snapshot(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """A new leader sends the next snapshot into the same directory."""
    source = Replica(parts, tmp_path / "a", files=8)
    target = Replica(parts, tmp_path / "b", files=8)
    for chunk in range(1, 7):
        written(source, target, chunk, 0, chunk)
    taken = await source.machine.snapshot()
    sink = await target.machine.restore()

    async def receive() -> None:
        async for piece in taken.pieces():
            await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))

    waiting = asyncio.create_task(receive())
    while len(sink._space.replaced_early) < 2:
        await asyncio.sleep(0)
    sink.abort()
    source.write(3, 1, 33)
    target.disk.settle()
    later = await source.machine.snapshot()
    following = await target.machine.restore()
    later.exclude_existing(following.held)
    async for piece in later.pieces():
        await following.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    with pytest.raises(Aborted, match="snapshot was aborted"):
        await waiting
    with pytest.raises(Aborted, match="snapshot was aborted"):
        await sink.commit(taken.index)
    sink.abort()
    await following.commit(later.index)
    assert not target.machine.chunks.missing_chunks
    assert target.content(3, 2) == source.content(3, 2) == block(3) + block(33)


async def test_snapshot_overtaken_by_log_does_not_roll_back_chunks(tmp_path: Path, parts: SimpleNamespace) -> None:
    """Leadership changes during the transfer, and the new leader catches the receiver up from its log."""
    source = Replica(parts, tmp_path / "a", files=8)
    target = Replica(parts, tmp_path / "b", files=8)
    for chunk in range(1, 7):
        written(source, target, chunk, 0, chunk)
    log = [source.write(chunk, 1, 10 * chunk) for chunk in range(1, 7)]
    for partly in (False, True):
        taken = await source.machine.snapshot()
        sink = await target.machine.restore()
        if partly:
            taken.exclude_existing(sink.held)
        pieces = [SnapshotPiece(p.name, p.offset, bytes(p.data)) async for p in taken.pieces()]
        log += [source.write(chunk, number, 100 * chunk + number) for chunk in range(1, 7) for number in (0, 1, 2)]
        for command in log:
            target.apply(command)
        with pytest.raises(Aborted, match="overtaken"):
            for piece in pieces:
                await sink.piece(piece)
        sink.abort()
        for chunk in range(1, 7):
            assert target.content(chunk, 3) == source.content(chunk, 3)
        log = [source.write(chunk, 2, 7) for chunk in range(1, 7)]
