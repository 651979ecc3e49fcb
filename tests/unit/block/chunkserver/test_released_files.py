"""Tests that the files of deleted chunks are recycled by the pool's worker, off the event loop."""

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset import checkpoint, commands
from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.chunk_directory import chunk_file_name
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk import file_pool, free_files, released_files
from curve_storage.consensus.api import SnapshotPiece
from curve_storage.system.atomic_file import write_atomic

MANY = 400


class Counted:
    """A proxy for `os` that counts renames, unlinks, syncs and directory listings."""

    def __init__(self) -> None:
        self.calls = 0

    def __getattr__(self, name: str) -> Any:
        if name in ("rename", "unlink", "fsync", "fdatasync", "listdir"):
            self.calls += 1
        return getattr(os, name)


@pytest.fixture
def counted(monkeypatch: pytest.MonkeyPatch) -> Counted:
    made = Counted()
    for module in (file_pool, free_files, released_files):
        monkeypatch.setattr(module, "os", made)
    return made


def with_chunks(disk: Any, group: int, count: int) -> Copyset:
    """Create a replica with `count` empty chunk files."""
    disk.create(group)
    for chunk in range(1, count + 1):
        (disk.path(group) / chunk_file_name(chunk)).touch()
    write_atomic(disk.path(group) / "meta", checkpoint.encode(CopysetMeta(group, 1, 1, list(range(1, count + 1)))))
    made: Copyset = disk.load(group)
    assert len(made.chunks) == count
    return made


def steps(disk: Any, counted: Counted) -> list[int]:
    """Run the pool's worker until it is idle and return the number of system calls in each step."""
    found = []
    before = counted.calls
    while disk.pool.step():
        found.append(counted.calls - before)
        before = counted.calls
    return found


def test_volume_deletion_does_no_file_io_on_event_loop(disk: Any, parts: Any, counted: Counted) -> None:
    machine = with_chunks(disk, parts.GROUP, MANY)
    header, payload = commands.delete_volume(5, range(1, MANY + 1))
    assert machine.apply(2, 1, header, memoryview(payload)) is None
    assert counted.calls == 0 and len(machine.chunks) == 0
    assert max(steps(disk, counted)) < 150
    assert os.listdir(disk.path()) == ["meta"]


async def test_replaced_replica_is_cleaned_up_in_small_steps(disk: Any, parts: Any, counted: Counted) -> None:
    machine = with_chunks(disk, parts.GROUP, MANY)
    sink = await machine.restore()
    await sink.piece(SnapshotPiece("meta", 0, checkpoint.encode(CopysetMeta(parts.GROUP, 9, 1))))
    counted.calls = 0
    await sink.commit(9)
    assert counted.calls < 10
    assert max(steps(disk, counted)) < 150
    assert not os.listdir(disk.root / "trash")


def test_a_removed_replica_leaves_the_trash_in_small_steps(disk: Any, parts: Any, counted: Counted) -> None:
    with_chunks(disk, parts.GROUP, MANY)
    os.rename(disk.path(), disk.root / "trash" / "0000000000000007.1")
    assert disk.copysets.empty_trash(1000.0, urgent=False) == 1
    assert counted.calls == 0
    assert max(steps(disk, counted)) < 150
    assert not os.listdir(disk.root / "trash")


def test_chunk_allocation_does_not_wait_for_pool_worker(
    disk: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While all free files await cleaning, a file is allocated on demand. The pool later returns to its size."""
    total = disk.pool.status().total
    for number in range(total):
        disk.pool.take(tmp_path / f"chunk{number}")
    for number in range(total):
        disk.pool.recycle(tmp_path / f"chunk{number}")

    def waits(*_: object) -> None:
        pytest.fail("the event loop waits")

    with monkeypatch.context() as patch:
        patch.setattr(file_pool, "time", SimpleNamespace(sleep=waits))
        for module in (file_pool, free_files):
            patch.setattr(module, "os", SimpleNamespace(**{**vars(os), "fsync": waits, "fdatasync": waits}))
        disk.pool.take_or_allocate(tmp_path / "new")
    disk.settle()
    assert (disk.pool.status().total, disk.pool.free) == (total, total - 1)


async def test_a_deleted_chunk_can_be_written_at_once(disk: Any, parts: Any) -> None:
    machine = disk.create()

    def apply(command: tuple[bytes, bytes]) -> None:
        assert machine.apply(machine.applied + 1, 1, command[0], memoryview(command[1])) is None
        machine.flush_applied()

    apply(parts.write(3, 0, b"a" * 8192, 1))
    apply(parts.delete(3, 2))
    apply(parts.write(3, 0, b"b" * 4096, 3))
    disk.settle()
    await machine.checkpoint()
    machine = disk.load()
    chunk = machine.chunks.get(3)
    data = chunk.read_blocking(0, 8192)
    assert not chunk.find_bad_blocks(0, data) and data == b"b" * 4096 + bytes(4096)
