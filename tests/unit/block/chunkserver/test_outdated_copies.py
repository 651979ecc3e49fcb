"""Tests that a block which goes bad is never repaired with the older contents of a lagging replica."""

from __future__ import annotations

import errno
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from curve_storage.block.chunkserver.disk import chunk_file
from curve_storage.consensus.api import SnapshotPiece
from curve_storage.errors import Aborted, StoreReadOnly, Unavailable
from tests.unit.block.chunkserver.replica_group import Group, block


@pytest.fixture
async def group(tmp_path: Path, parts: SimpleNamespace) -> Group:
    """Replica 1 once dropped chunk 3, and has fetched it back. Replica 2 lacks the last write to its block 1."""
    made = Group(tmp_path, parts, files=2)
    await made.run_out_of_space()
    made.disks[1].file_system_full = False
    for chunk in (1, 2):
        made.seq += 1
        made.apply(parts.delete(chunk, made.seq))
    made.disks[1].settle()
    await made.read(3, 0, chunk_file.BLOCKS)
    made.write(3, 1, 99, nodes=(1, 3))
    return made


async def test_block_whose_repair_found_no_space_still_needs_a_current_peer(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    group.rot(3, 1)
    with monkeypatch.context() as patch:
        patch.setattr(chunk_file, "write_buffered", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        with pytest.raises(StoreReadOnly):
            await group.read(3, 1, 1)
    group.replicas.down.add(3)
    with pytest.raises(Unavailable):
        await group.read(3, 1, 1)
    group.replicas.down.clear()
    assert bytes(await group.read(3, 1, 1))[:4] == block(99)[:4]


async def test_block_that_an_incremental_snapshot_found_corrupt_needs_a_current_peer(group: Group) -> None:
    sender = group.machines[3]
    # From its first snapshot on, the sender records which blocks change.
    first = await sender.snapshot()
    group.write(3, 2, 7, nodes=(3,))
    group.rot(3, 1)
    taken = await sender.snapshot()
    sink = await group.mine.restore()
    taken.exclude_existing(sink.held)
    async for piece in taken.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    with pytest.raises(Aborted, match="gone bad"):
        await sink.commit(taken.index)
    sink.abort()
    first.close()
    assert bytes(await group.read(3, 1, 1))[:4] == block(99)[:4]
