"""Tests that files written by a newer version are neither treated as corrupt nor deleted."""

import struct
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from crc32c import crc32c

from curve_storage.block.chunkserver.copyset import checkpoint
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile
from curve_storage.consensus.api import Membership, SnapshotPiece
from curve_storage.errors import NewerVersion
from curve_storage.system.atomic_file import add_checksum, verify_checksum
from curve_storage.units import BLOCK_SIZE

FROZEN = "chunk_0000000000000001_00000002"


def newer_meta(data: bytes) -> bytes:
    state = msgspec.msgpack.decode(verify_checksum(checkpoint.MAGIC, data, where=""), strict=False)
    return add_checksum(checkpoint.MAGIC, msgspec.msgpack.encode({**state, "version": 77}))


def test_chunk_file_of_an_unknown_name_stays(disk: Any) -> None:
    disk.create()
    frozen = disk.path() / FROZEN
    disk.pool.take(frozen)
    # This name is in the current format but not in the checkpoint, so log replay would recreate the file.
    stray = disk.path() / "chunk_00000000000000ff"
    disk.pool.take(stray)
    disk.load()
    assert frozen.exists() and not stray.exists()


def test_chunk_of_an_unknown_format_is_not_taken_for_damaged(disk: Any, parts: SimpleNamespace) -> None:
    machine = disk.create()
    machine.apply(1, 1, *parts.write(1, 0, b"x" * BLOCK_SIZE, 1))
    machine.flush_applied()
    chunk = machine.chunks.get(1)
    chunk.flush()
    raw = bytearray(chunk.path.read_bytes()[:1024])
    struct.pack_into("<H", raw, 8, 2)
    end = len(bytes(raw).rstrip(b"\0")) - 4
    struct.pack_into("<I", raw, end, crc32c(bytes(raw[:end])))
    with chunk.path.open("r+b") as file:
        file.write(raw)
    with pytest.raises(NewerVersion, match="format 2"):
        ChunkFile.open(chunk.path, parts.GROUP, 1)


async def test_replica_with_unknown_meta_is_not_damaged(disk: Any, parts: SimpleNamespace) -> None:
    host = parts.FakeHost()
    group = parts.GROUP
    disk.create()
    host.memberships[group] = Membership(voters=(1, 2, 3))
    meta = disk.path() / checkpoint.FILE
    meta.write_bytes(newer_meta(meta.read_bytes()))
    before = sorted((path.name, path.read_bytes()) for path in disk.path().iterdir())
    copysets = disk.copysets
    await copysets.load(host)
    assert not copysets.damaged and copysets.newer == {group}
    assert group in host.machines and group in host.known_groups(), "it keeps its log and votes"
    assert not copysets.create(group, Membership(voters=(1, 2, 3)), host)
    assert sorted((path.name, path.read_bytes()) for path in disk.path().iterdir()) == before


async def test_snapshot_with_unknown_content_is_refused_at_its_first_chunk(disk: Any) -> None:
    machine = disk.create()
    meta = (disk.path() / checkpoint.FILE).read_bytes()
    sink = await machine.restore()
    await sink.piece(SnapshotPiece("meta", 0, newer_meta(meta)))
    with pytest.raises(NewerVersion, match="format 77"):
        await sink.piece(SnapshotPiece("chunk_0000000000000001", 0, bytes(BLOCK_SIZE)))
    sink.abort()
    sink = await machine.restore()
    await sink.piece(SnapshotPiece("meta", 0, meta))
    with pytest.raises(NewerVersion, match=FROZEN):
        await sink.piece(SnapshotPiece(FROZEN, 0, bytes(BLOCK_SIZE)))
    sink.abort()


def test_emptying_trash_keeps_unknown_entries(disk: Any) -> None:
    copysets = disk.copysets
    trash = Path(disk.root) / "trash"
    for name in ("0000000100000007.100", "0000000100000007.kept.100", "snapshots"):
        (trash / name).mkdir()
    assert copysets.empty_trash(1e9, urgent=True) == 1
    disk.settle()
    assert sorted(path.name for path in trash.iterdir()) == ["0000000100000007.kept.100", "snapshots"]
