"""Tests of the backup format."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from curve_storage.errors import Corruption, NewerVersion
from curve_storage.snapshotclone import format
from curve_storage.snapshotclone.volume_steps import nonzero_ranges
from curve_storage.units import CHUNK_SIZE, KiB

HEADER = format.BackupHeader(id=format.make_id(b"12345678", "cluster", 7, 1), labels={"claim": "db"})
CHUNKS = [format.StoredChunk(3, (9, 0), 4096, 20, format.uploader_of(HEADER.id), bytes(32))]


def test_damage_or_truncation_at_any_byte_of_an_index_is_detected() -> None:
    data = format.encode_index(HEADER, CHUNKS)
    assert (format.decode_header(data), format.decode_chunks(data)) == (HEADER, CHUNKS)
    for offset, byte in enumerate(data):
        for damaged in (data[:offset], data[:offset] + bytes([byte ^ 2]) + data[offset + 1 :]):
            with pytest.raises(Corruption):
                format.decode_chunks(damaged)


def test_index_of_a_newer_release_is_not_reported_as_damaged(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as newer:
        newer.setattr(format, "VERSION", format.VERSION + 1)
        data = format.encode_index(HEADER, CHUNKS)
    with pytest.raises(NewerVersion):
        format.decode_header(data)


def test_object_that_expands_beyond_a_chunk_is_refused() -> None:
    with pytest.raises(Corruption, match="larger"):
        format.decode_chunk(*format.encode_chunk(bytes(CHUNK_SIZE + 1)))


def test_rebuilt_cluster_that_repeats_ids_shares_no_objects_with_the_old_one() -> None:
    assert format.series_of(format.make_id(bytes(8), "cluster", 7, 1)) == format.series_of(HEADER.id)
    assert format.series_of(format.make_id(bytes(8), "cluster", 7, 2)) != format.series_of(HEADER.id)


def test_restore_skips_only_runs_of_zeros() -> None:
    unit = 64 * KiB
    data = bytes(2 * unit - 1) + b"ab" + bytes(2 * unit) + b"c"
    assert list(nonzero_ranges(data)) == [(unit, 3 * unit), (4 * unit, len(data))]


def test_forged_index_with_impossible_numbers_counts_as_damaged() -> None:
    for header, chunk in ((replace(HEADER, files=-1), CHUNKS[0]), (HEADER, replace(CHUNKS[0], length=1 << 40))):
        with pytest.raises(Corruption):
            format.decode_chunks(format.encode_index(header, [chunk]))
