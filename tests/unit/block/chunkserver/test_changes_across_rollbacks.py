"""What the layer table says has changed, compared with the real contents after rollbacks, merges and flattening."""

import itertools
import random
from collections.abc import Sequence

import msgspec
import pytest

from curve_storage.block.chunkserver.copyset.layer_stack import PRESENT
from curve_storage.block.chunkserver.copyset.layer_table import LayerTable
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS, mask_of
from curve_storage.consensus.api import Buffer
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.snapshots import PIECE_SIZE, PIECE_TAG_BYTES, CloneRequest, CutRequest

VOLUME = 5
OFFSETS = [piece * PIECE_SIZE for piece in range(4)]
"""The blocks that are used, one in each of the first pieces."""
ZEROS = bytes(8)


class Files:
    """Chunk files that store the first bytes of the blocks at OFFSETS."""

    def __init__(self) -> None:
        self.blocks: dict[tuple[int, int], bytes] = {}

    def write_file(self, file: int, volume: int, sn: int, offset: int, data: Buffer) -> None:
        for each in OFFSETS:
            if offset <= each < offset + len(data):
                self.blocks[file, each] = bytes(data[each - offset : each - offset + len(ZEROS)])

    def discard_in_file(self, file: int, volume: int, sn: int, offset: int, length: int) -> None:
        for each in OFFSETS:
            if offset <= each < offset + length:
                self.blocks.pop((file, each), None)

    def delete_files(self, files: Sequence[int]) -> None:
        self.blocks = {key: data for key, data in self.blocks.items() if key[0] not in files}


class History:
    """One position of a volume. `snapshots` has the chunk that each snapshot has there."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.table = LayerTable()
        self.files = Files()
        self.chunk = 1
        self.snapshots: dict[int, int] = {}
        self.table.track(VOLUME).older_chunks = set()

    def _cut(self, sn: int) -> None:
        version = self.table.volumes[VOLUME].version + 1
        assert not self.table.cut(CutRequest(0, VOLUME, version, sn, [*self.snapshots], stamp=self.rng.randbytes(16)))

    def read(self, chunk: int, view: int, offset: int) -> bytes:
        places = self.table.locate(chunk, VOLUME, view, mask_of(offset, BLOCK_SIZE))
        return self.files.blocks.get((places[0][0], offset), ZEROS) if places else ZEROS

    def write(self) -> None:
        self.table.write(self.files, self.chunk, VOLUME, self.rng.choice(OFFSETS), self.rng.randbytes(BLOCK_SIZE))

    def discard(self) -> None:
        offset = self.rng.choice(OFFSETS)
        length = self.rng.choice((BLOCK_SIZE, CHUNK_SIZE - offset))
        self.table.discard(self.files, self.chunk, VOLUME, mask_of(offset, length))

    def snapshot(self) -> None:
        sn = self.table.sn_of(VOLUME)
        self.snapshots[sn] = self.chunk
        self._cut(sn + 1)
        if len(self.snapshots) > 4:
            self.delete_snapshot()

    def delete_snapshot(self) -> None:
        if self.snapshots:
            del self.snapshots[self.rng.choice([*self.snapshots])]
            self._cut(self.table.sn_of(VOLUME))

    def roll_back(self) -> None:
        if self.snapshots:
            sn = self.table.sn_of(VOLUME) + 1
            self._cut(sn)
            snapshot = self.rng.choice([*self.snapshots])
            request = CloneRequest(0, VOLUME, sn, VOLUME, snapshot, [])
            assert not self.table.clone(request, [(self.chunk + 1, self.snapshots[snapshot])])
            self.table.discard(self.files, self.chunk, VOLUME, ALL_BLOCKS)
            self.chunk += 1

    def flatten(self) -> None:
        self.table.flatten(VOLUME)

    def move(self) -> bool:
        """Take one step of merging or flattening, if there is any."""
        moves = [move for chunk in self.table.stacks if (move := self.table.next_move(chunk))]
        if not moves:
            return False
        move = self.rng.choice(moves)
        origin = self.table.stacks[move.chunk].origin
        payload = bytearray(move.data.bit_count() * BLOCK_SIZE)
        for offset in (each for each in OFFSETS if move.data & mask_of(each, BLOCK_SIZE)):
            start = (move.data & mask_of(0, offset)).bit_count() * BLOCK_SIZE
            if origin is not None and not move.source:
                payload[start : start + len(ZEROS)] = self.read(origin.chunk, origin.snapshot, offset)
            else:
                payload[start : start + len(ZEROS)] = self.files.blocks[move.source, offset]
        self.table.move(self.files, move, memoryview(payload))
        return True

    def restart(self) -> None:
        self.table.restore(msgspec.msgpack.decode(msgspec.msgpack.encode(self.table.dump())))


ACTIONS = {
    History.write: 10, History.discard: 4, History.snapshot: 8, History.delete_snapshot: 2, History.roll_back: 2,
    History.flatten: 0.3, History.move: 10, History.restart: 1,
}  # fmt: skip


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(5))
def test_no_change_escapes_a_comparison_or_the_tags(seed: int) -> None:
    history = History(seed)
    table = history.table
    tagged: dict[tuple[int, int, bytes], bytes] = {}
    for action in history.rng.choices([*ACTIONS], [*ACTIONS.values()], k=400):
        action(history)
        for (base, base_chunk), (view, chunk) in itertools.combinations(history.snapshots.items(), 2):
            blocks = table.may_differ(VOLUME, chunk=chunk, view=view, base_chunk=base_chunk, base=base)
            for offset in (each for each in OFFSETS if not blocks & mask_of(each, BLOCK_SIZE)):
                assert history.read(chunk, view, offset) == history.read(base_chunk, base, offset)
        for view, chunk in history.snapshots.items():
            tags = table.piece_tags(chunk, VOLUME, view)
            for piece, offset in enumerate(OFFSETS if tags else ()):
                tag = tags[piece * PIECE_TAG_BYTES : (piece + 1) * PIECE_TAG_BYTES]
                data = history.read(chunk, view, offset)
                assert tagged.setdefault((chunk, piece, tag), data) == data
    assert len(tagged) > 50


def test_chunks_that_rollbacks_have_emptied_keep_no_tags() -> None:
    """Those chunks stay in the table, and so in each checkpoint, for as long as the volume exists."""
    history = History(1)
    history.write()
    history.snapshot()
    [snapshot] = history.snapshots
    rollbacks = 20
    for _ in range(rollbacks):
        history.write()
        history.roll_back()
        while history.move():
            pass
    assert history.read(history.chunk, PRESENT, 0) == history.read(1, snapshot, 0)
    assert len(msgspec.msgpack.encode(history.table.dump()["pieces"])) < 550 + 20 * rollbacks
