"""The tags with which backups recognize the unchanged pieces of a chunk."""

import random
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest

from curve_storage.block.chunkserver.copyset.layer_stack import PRESENT
from curve_storage.block.chunkserver.copyset.layer_table import LayerTable
from curve_storage.block.chunkserver.disk.block_bitmap import mask_of
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.snapshots import PIECE_SIZE, PIECE_TAG_BYTES, CutRequest

CHUNK = 1
VOLUME = 5
PIECES = CHUNK_SIZE // PIECE_SIZE


class NoFiles:
    def write_file(self, *_: Any) -> None: ...
    def discard_in_file(self, *_: Any) -> None: ...
    def delete_files(self, files: Sequence[int]) -> None: ...


class History:
    """One chunk in a layer table. `contents` has a number for each piece, which is new after each change."""

    def __init__(self) -> None:
        self.table = LayerTable()
        self.contents = [0.0] * PIECES
        self.snapshots: dict[int, list[float]] = {}
        self.cuts = self.table.track(VOLUME)

    def change(self, rng: random.Random, offset: int, length: int, *, is_discard: bool = False) -> None:
        pieces = range(offset // PIECE_SIZE, (offset + length - 1) // PIECE_SIZE + 1)
        blocks = mask_of(offset, length)
        if is_discard:
            held = self.table.blocks_in_files(CHUNK, VOLUME, PRESENT) & blocks
            pieces = [each for each in pieces if held & mask_of(each * PIECE_SIZE, PIECE_SIZE)]
            self.table.discard(NoFiles(), CHUNK, VOLUME, blocks)
        else:
            self.table.record_write(NoFiles(), CHUNK, VOLUME, blocks)
        for piece in pieces:
            self.contents[piece] = rng.random()

    def overtake_cut(self) -> None:
        """Let a writer bring the next sequence number before the MDS does."""
        if not self.cuts.is_unannounced:
            self.snapshots[self.cuts.sn] = list(self.contents)
            self.cuts.advance(self.cuts.sn + 1)

    def cut(self, rng: random.Random, keep: int = 0) -> int:
        """Take a snapshot, keep up to `keep` older ones, and return its number."""
        self.overtake_cut()
        *older, newest = self.snapshots
        live = [*sorted(rng.sample(older, min(keep, len(older)))), newest]
        self.snapshots = {each: self.snapshots[each] for each in live}
        request = CutRequest(0, VOLUME, self.cuts.version + 1, self.cuts.sn, live, stamp=rng.randbytes(16))
        assert self.table.cut(request) is None
        return newest

    def restart(self, *, without: str = "") -> None:
        state = msgspec.msgpack.decode(msgspec.msgpack.encode(self.table.dump()))
        state.pop(without, None)
        self.table.restore(state)
        self.cuts = self.table.volumes[VOLUME]

    def copy(self) -> History:
        """Return an independent copy. It goes through a checkpoint, because `deepcopy` fails on compiled classes."""
        other = History()
        other.contents = list(self.contents)
        other.snapshots = dict(self.snapshots)
        other.table.restore(msgspec.msgpack.decode(msgspec.msgpack.encode(self.table.dump())))
        other.cuts = other.table.volumes[VOLUME]
        return other

    def tags(self, snapshot: int) -> list[bytes]:
        tags = self.table.piece_tags(CHUNK, VOLUME, snapshot)
        return [tags[at : at + PIECE_TAG_BYTES] for at in range(0, len(tags), PIECE_TAG_BYTES)]


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(10))
def test_equal_tags_mean_equal_contents(seed: int) -> None:
    rng = random.Random(seed)
    history = History()
    history.cut(rng)
    saved = history.copy()
    seen: dict[tuple[int, bytes], float] = {}
    for _ in range(300):
        match rng.choices(["change", "cut", "overtake", "restart", "save", "revert"], [12, 6, 2, 1, 1, 1])[0]:
            case "change":
                offset = rng.randrange(0, 6 * PIECE_SIZE, PIECE_SIZE // 2) + rng.choice(
                    (0, PIECE_SIZE // 2 - BLOCK_SIZE)
                )
                length = rng.choice((BLOCK_SIZE, 2 * BLOCK_SIZE, PIECE_SIZE, CHUNK_SIZE - offset))
                history.change(rng, offset, length, is_discard=rng.random() < 0.3)
            case "cut":
                history.cut(rng, keep=rng.randrange(4))
            case "overtake":
                history.overtake_cut()
            case "restart":
                history.restart(without=rng.choice(("", "", "pieces")))
            case "save":
                saved = history.copy()
            case "revert":
                history = saved.copy()
        for snapshot, contents in history.snapshots.items():
            for piece, tag in enumerate(history.tags(snapshot)):
                assert seen.setdefault((piece, tag), contents[piece]) == contents[piece]
    assert len(seen) > 2 * PIECES


def test_only_changed_pieces_get_new_tags_and_the_record_does_not_grow() -> None:
    rng = random.Random(1)
    history = History()
    before = history.tags(history.cut(rng))
    for _ in range(30):
        changed = set(rng.sample(range(PIECES), 5))
        # Snapshots come and go between two backups.
        for piece in changed:
            history.change(rng, piece * PIECE_SIZE, BLOCK_SIZE)
            snapshot = history.cut(rng)
        history.restart()
        after = history.tags(snapshot)
        assert {piece for piece in range(PIECES) if before[piece] != after[piece]} == changed
        during_backup = history.copy()
        during_backup.change(rng, 0, CHUNK_SIZE)
        assert during_backup.tags(snapshot) == after
        before = after
    assert len(msgspec.msgpack.encode(history.table.dump()["pieces"])) < 550 and len(history.cuts.stamps) < 5
