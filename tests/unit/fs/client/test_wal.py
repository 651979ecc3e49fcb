"""Test the WAL record format, as specified by the upstream design document on metadata persistence."""

from __future__ import annotations

import io

import pytest

from curve_storage.errors import Corruption
from curve_storage.fs.protocol import wal_format

CHANGES = [(b"key", b"value"), (b"gone", None), (b"empty", b"")]


def test_wal_records_match_specified_byte_layout() -> None:
    records = [wal_format.encode(*change) for change in CHANGES]
    assert [record[:-8] for record in records[:2]] == [b"\1\3\0\0\0key\5\0\0\0value", b"\2\4\0\0\0gone"]
    assert list(wal_format.read(io.BytesIO(b"".join(records)), "test")) == CHANGES


@pytest.mark.parametrize("change", CHANGES)
def test_wal_reader_detects_every_bit_flip_and_truncation(change: wal_format.Change) -> None:
    whole = wal_format.encode(*change)
    flipped = [
        whole[:at] + bytes((whole[at] ^ 1 << bit,)) + whole[at + 1 :] for at in range(len(whole)) for bit in range(8)
    ]
    for damaged in (*flipped, *(whole[:at] for at in range(1, len(whole)))):
        with pytest.raises(Corruption):
            next(wal_format.read(io.BytesIO(damaged), "test"))
