"""Tests that a block which goes bad is never repaired with the older contents of a lagging replica."""

import os
import random
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.disk import chunk_file
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.consensus.api import SnapshotPiece
from curve_storage.errors import Aborted, Corruption, StoreReadOnly, Unavailable
from curve_storage.units import BLOCK_SIZE
from tests.unit.block.chunkserver.replica_group import Group, block
from tests.unit.block.chunkserver.system_call_faults import refuse_writes
from tests.unit.block.chunkserver.test_chunks_without_content import restart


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
        refuse_writes(patch, lambda *_: True)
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


async def test_block_that_is_overwritten_and_goes_bad_again_during_its_repair_needs_a_newer_copy(group: Group) -> None:
    group.rot(3, 1)
    group.replicas.down = {2}

    def overwrite() -> None:
        group.replicas.before = lambda: None
        group.write(3, 1, 100, nodes=(1,))
        group.rot(3, 1)

    group.replicas.before = overwrite
    with pytest.raises(Unavailable):
        await group.read(3, 1, 1)


class RandomHistory:
    """Changes the first blocks of chunk 3 on replica 1 at random, while its disk fails and its peers lag."""

    BLOCKS = 3

    def __init__(self, group: Group, seed: int, patch: pytest.MonkeyPatch) -> None:
        self.group = group
        self.rng = random.Random(seed)
        self.reads = 0
        # Each entry as the peers and as replica 1 get it, which differs for an incomplete write.
        self._log: list[tuple[tuple[bytes, bytes], tuple[bytes, bytes]]] = []
        # The values that each block has had. An unwritten block has the value 0.
        self._values = [[0] for _ in range(self.BLOCKS)]
        self._is_full = False

        def is_full(descriptor: int, position: int) -> bool:
            is_mine = Path(os.readlink(f"/proc/self/fd/{descriptor}")).parent == group.mine.path
            return self._is_full and is_mine and position >= DATA_START and position % BLOCK_SIZE == 0

        refuse_writes(patch, is_full)
        group.replicas.before = self._during_fetch
        # A block that stays written keeps the chunk from being freed.
        self._append(group.parts.write(3, self.BLOCKS * BLOCK_SIZE, block(1), 1))

    def _append(self, command: tuple[bytes, bytes], mine: tuple[bytes, bytes] | None = None) -> None:
        self._log.append((command, mine or command))
        self.group.apply(mine or command, nodes=(1,))

    def _change(self) -> None:
        parts = self.group.parts
        number = self.rng.randrange(self.BLOCKS)
        seq = len(self._log) + 1
        kind = self.rng.choice(["write", "write", "incomplete", "discard"])
        self._values[number].append(0 if kind == "discard" else seq)
        if kind == "discard":
            self._append(parts.discard(3, number * BLOCK_SIZE, BLOCK_SIZE, seq))
        else:
            write = parts.write(3, number * BLOCK_SIZE, block(seq), seq)
            self._append(write, (commands.incomplete(write[0], 1 << number), b"") if kind == "incomplete" else None)

    def _rot(self) -> None:
        self.group.rot(3, self.rng.randrange(self.BLOCKS))

    def _during_fetch(self) -> None:
        if self.rng.random() < 0.2:
            self._change()
            self._rot()

    def _catch_up(self, node: int) -> None:
        for command, _ in self._log[self.group.machines[node].applied :]:
            self.group.apply(command, nodes=(node,))

    async def _drop(self) -> None:
        self._is_full = True
        self._change()
        for node in (2, 3):
            self._catch_up(node)
        await self.group.relief().drain_copyset(self.group.mine)
        self._is_full = self.rng.random() < 0.3

    def _restart(self) -> None:
        restart(self.group)
        for _, command in self._log[self.group.mine.applied :]:
            self.group.apply(command, nodes=(1,))

    async def _checkpoint(self) -> None:
        chunks = self.group.mine.chunks
        await self.group.mine.checkpoint()
        if self.rng.random() < 0.5:
            chunks.close(chunks.get(3))

    async def _read(self) -> None:
        number = self.rng.randrange(self.BLOCKS)
        current = len(self._values[number]) - 1
        with suppress(Unavailable, StoreReadOnly, Corruption):
            data = await self.group.read(3, number, 1)
            assert int.from_bytes(data[:4], "little") in self._values[number][current:]
            self.reads += 1

    async def step(self) -> None:
        actions = [self._change, self._rot, self._drop, self._restart, self._checkpoint, lambda: self._catch_up(3)]
        (action,) = self.rng.choices([*actions, self._read], weights=[3, 3, 2, 1, 1, 1, 6])
        if (work := action()) is not None:
            await work


@pytest.mark.parametrize("seed", range(4))
async def test_no_sequence_of_drops_faults_and_restarts_makes_a_read_return_outdated_data(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    history = RandomHistory(Group(tmp_path, parts), seed, monkeypatch)
    for _ in range(300):
        await history.step()
    assert history.reads > 30
