"""Tests for detecting corruption in a replica's checkpoint file."""

import pytest

from curve_storage.block.chunkserver.copyset import checkpoint
from curve_storage.errors import Corruption


def test_any_flipped_bit_of_a_checkpoint_file_is_refused() -> None:
    meta = checkpoint.CopysetMeta(group=7, index=9, term=3, chunks=[1, 2, 1 << 40], missing_chunks=[3])
    good = checkpoint.encode(meta)
    assert checkpoint.decode(good, where="here") == meta
    for bit in range(8 * len(good)):
        corrupted = bytearray(good)
        corrupted[bit // 8] ^= 1 << bit % 8
        with pytest.raises(Corruption) as raised:
            checkpoint.decode(bytes(corrupted), where="here")
        assert raised.value.where == "here" and raised.value.todo
