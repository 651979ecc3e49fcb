"""Tests for ENOSPC during snapshot installation. Once a snapshot is `ready`, the old state must not be used."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.consensus.api import SnapshotPiece, SnapshotSink
from curve_storage.errors import Aborted, DiskFailed, StoreReadOnly
from tests.unit.block.chunkserver.replica_group import Group, block

FULL = (errno.ENOSPC, "No space left on device")


async def received(group: Group) -> SnapshotSink:
    """Receive a snapshot that keeps chunk 1 and replaces chunk 2, without committing it."""
    group.write(1, 0, 1)
    group.write(2, 0, 2)
    group.write(2, 0, 22, nodes=(2, 3))
    source = await group.machines[2].snapshot()
    sink = await group.mine.restore()
    source.exclude_existing(sink.held)
    async for piece in source.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    return sink


def refuse_once(monkeypatch: pytest.MonkeyPatch, pattern: str) -> list[Path]:
    """Fail the first rename to `pattern` with ENOSPC, as when a directory cannot grow."""
    real = os.rename
    refused = list[Path]()

    def rename(source: Path, target: Path) -> None:
        if not refused and Path(target).match(pattern):
            refused.append(target)
            raise OSError(*FULL)
        real(source, target)

    monkeypatch.setattr(os, "rename", rename)
    return refused


@pytest.mark.virtual_time
@pytest.mark.parametrize("name", ["*.ready/chunk_*", "*.old", "?" * 16, "trash/*"])
async def test_ready_snapshot_waits_for_space_to_finish_install(
    name: str, tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = Group(tmp_path, parts)
    sink = await received(group)
    refused = refuse_once(monkeypatch, name)
    try:
        await sink.commit(3)
    except StoreReadOnly:  # raft would go on with the old state
        assert group.mine.applied == 2 and bytes(await group.read(2, 0, 1)) == block(2)
    assert refused and group.mine.applied == 3
    assert [bytes(await group.read(chunk, 0, 1)) for chunk in (1, 2)] == [block(1), block(22)]


async def test_enospc_before_snapshot_is_ready_keeps_old_state(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = Group(tmp_path, parts)
    sink = await received(group)
    refuse_once(monkeypatch, "*.ready")
    with pytest.raises(StoreReadOnly):
        await sink.commit(3)
    sink.abort()
    assert bytes(await group.read(2, 0, 1)) == block(2)


async def test_failed_fsync_of_ready_snapshot_is_a_disk_failure(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fsync(descriptor: int) -> None:
        if any(group.mine.path.parent.glob("*.ready")):
            raise OSError(*FULL)

    group = Group(tmp_path, parts)
    sink = await received(group)
    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(DiskFailed):
        await sink.commit(3)


async def test_chunk_whose_fsync_failed_never_replaces_old_chunk(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel drops the dirty pages and reports the error only once."""

    def drop_pages(descriptor: int) -> None:
        if "/chunk_" in os.readlink(f"/proc/self/fd/{descriptor}"):
            monkeypatch.undo()
            os.pwrite(descriptor, bytes(DATA_START), 0)
            raise OSError(*FULL)

    group = Group(tmp_path, parts, files=3)
    for chunk in (1, 2):
        group.write(chunk, 0, chunk)
    for chunk in (1, 2):
        group.write(chunk, 1, 22, nodes=(2, 3))
    source = await group.machines[2].snapshot()
    sink = await group.mine.restore()
    monkeypatch.setattr(os, "fsync", drop_pages)
    with pytest.raises(StoreReadOnly):
        async for piece in source.pieces():
            await sink.piece(piece)
    with pytest.raises(Aborted):
        await sink.piece(piece)  # the sender repeats it
    assert bytes(await group.read(1, 0, 1)) == block(1)
