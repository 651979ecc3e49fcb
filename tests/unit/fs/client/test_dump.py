"""Test the `CURVEFS` dump format, as specified by the upstream design document on metadata persistence."""

import pytest

from curve_storage.errors import Corruption, NewerVersion
from curve_storage.fs.protocol.dump_format import DumpReader, DumpWriter, Pair

PAIRS = [(b"key", b"value"), (b"empty", b"")]


def dumped(pairs: list[Pair]) -> bytes:
    writer = DumpWriter()
    return writer.begin(len(pairs)) + writer.pairs(pairs) + writer.end()


def loaded(data: bytes, step: int = 1000) -> list[Pair]:
    reader = DumpReader("test")
    pairs = [pair for at in range(0, len(data), step) for pair in reader.feed(data[at : at + step])]
    reader.finish()
    return pairs


def test_dump_matches_specified_byte_layout() -> None:
    assert len(dumped([])) == 28 and loaded(dumped([])) == []
    assert dumped(PAIRS[:1])[:-8] == b"CURVEFS\1\0\0\0\1\0\0\0\0\0\0\0\3\0\0\0key\5\0\0\0value\xff"


@pytest.mark.parametrize("step", [1, 3, 1000])
def test_dump_can_be_read_in_pieces_of_any_size(step: int) -> None:
    assert loaded(dumped(PAIRS), step) == PAIRS


def test_dump_reader_detects_every_bit_flip_and_truncation() -> None:
    whole = dumped(PAIRS)
    for at in range(len(whole)):
        with pytest.raises(Corruption):
            loaded(whole[:at])
        for bit in range(8):
            with pytest.raises((Corruption, NewerVersion) if 7 <= at < 11 else Corruption):
                loaded(whole[:at] + bytes((whole[at] ^ 1 << bit,)) + whole[at + 1 :])
