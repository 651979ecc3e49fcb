"""Tests for starting on a completely full file system, where even small files and renames fail."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset.chunk_directory import chunk_file_name
from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE
from curve_storage.replica_server.disk import identity
from curve_storage.replica_server.snapshot_install import INCOMING, UNCHANGED, make_ready
from tests.unit.block.chunkserver.single_replica import Replica, block


def fill(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make renames fail with ENOSPC until a chunk file is deleted."""
    real = os.unlink

    def rename(source: Path, target: Path) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    def unlink(path: Path, **keys: Any) -> None:
        if os.stat(path, **keys).st_size == FILE_SIZE:
            monkeypatch.undo()
        real(path, **keys)

    monkeypatch.setattr(os, "rename", rename)
    monkeypatch.setattr(os, "unlink", unlink)


def test_starts_on_full_disk_with_staged_pool_files(disk: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(monkeypatch)
    disk.file_system_full = True
    disk.open()
    assert disk.pool.free == disk.pool.status().total == 7


def test_starts_on_full_disk_with_corrupt_identity_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = identity.load(tmp_path)
    (tmp_path / identity.FILE).write_bytes(b"corrupt")
    fill(monkeypatch)
    assert identity.load(tmp_path) == first


@pytest.mark.virtual_time
async def test_starts_on_full_disk_with_damaged_replica(
    disk: Any, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = parts.FakeHost()
    for group in (1, 2):
        host.add_group(group, disk.create(group))
    (disk.path(1) / "meta").write_bytes(b"corrupt")
    fill(monkeypatch)
    await disk.copysets.load(host)
    assert list(disk.copysets.by_group) == [2] and (disk.path(1) / "damaged").exists()
    assert disk.pool.free == disk.pool.status().total == 7


@pytest.mark.virtual_time
async def test_starts_on_full_disk_with_damaged_replica_and_empty_pool(
    disk: Any, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = parts.FakeHost()
    for group in (1, 2):
        host.add_group(group, disk.create(group))
    (disk.path(1) / "meta").write_bytes(b"corrupt")
    while disk.pool.free:
        disk.pool.delete_free_file()
    fill(monkeypatch)
    await disk.copysets.load(host)
    assert list(disk.copysets.by_group) == [2] and list(disk.copysets.damaged) == [1]


@pytest.mark.virtual_time
async def test_starts_on_full_disk_with_ready_snapshot(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(parts, tmp_path, files=3)
    host = parts.FakeHost()
    host.add_group(parts.GROUP, replica.machine)
    replica.write(1, 0, 11)
    await replica.machine.checkpoint()
    path = replica.machine.path
    path.with_name(path.name + INCOMING).mkdir()
    make_ready(path, [], {"meta": (path / "meta").read_bytes(), UNCHANGED: chunk_file_name(1).encode()})
    fill(monkeypatch)
    await replica.disk.copysets.load(host)
    replica.machine = replica.disk.copysets.by_group[parts.GROUP]
    assert replica.content(1, 1) == block(11)
