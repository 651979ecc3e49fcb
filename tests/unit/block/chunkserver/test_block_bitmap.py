from hypothesis import given
from hypothesis import strategies as st

from curve_storage.block.chunkserver.disk import block_bitmap
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE

BLOCKS = CHUNK_SIZE // BLOCK_SIZE


@given(st.sets(st.integers(0, BLOCKS - 1)), st.booleans())
def test_round_trip(some: set[int], others: bool) -> None:
    blocks = set(range(BLOCKS)) - some if others else some
    packed = block_bitmap.pack(blocks)
    assert len(packed) == BLOCKS // 8
    assert block_bitmap.unpack(packed) == blocks
