"""Tests for the compact table of a volume's segments."""

import gc

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from curve_storage.mds.state.records import SegmentRecord, pack_ids
from curve_storage.mds.state.segment_table import VolumeSegments, count_chunks
from curve_storage.mds.state.tables import Tables

PATTERNS = st.lists(st.sampled_from([1, 2, 0x01010101, 0xFFFFFFFF]), min_size=1, max_size=5)
SEGMENTS = st.builds(
    SegmentRecord,
    volume=st.just(16),
    index=st.integers(0, 5),
    pool=st.integers(1, 2),
    first_chunk=st.integers(0, 1 << 62),
    copysets=PATTERNS.map(lambda pattern: pack_ids((pattern * 64)[:64])),
    born=st.integers(0, 3),
    newer=st.sampled_from([msgspec.UNSET, {"field": 1}]),
)


@given(st.lists(st.tuples(SEGMENTS, st.booleans())))
def test_table_behaves_like_a_dictionary_of_records(changes: list[tuple[SegmentRecord, bool]]) -> None:
    table = VolumeSegments(16)
    model = {}
    for record, removes in changes:
        if removes and record.index in model:
            table.remove(record.index)
            del model[record.index]
        else:
            table.put(record)
            model[record.index] = record
        assert dict(table) == model
        assert set(table.copysets()) == {(each.pool, one) for each in model.values() for one in each.copyset_ids()}
    assert dict(table.copy(born_by=1)) == {index: each for index, each in model.items() if each.born <= 1}


def test_segments_give_the_garbage_collector_no_objects_to_visit() -> None:
    tables = Tables()
    before = len(gc.get_objects())
    for index in range(20_000):
        copysets = pack_ids([index % 20] * 64)
        tables.put(SegmentRecord(volume=index % 10, index=index, pool=1, first_chunk=64 * index, copysets=copysets))
    assert len(gc.get_objects()) - before < 500


def test_new_segment_does_not_cause_the_others_to_be_examined_again() -> None:
    table = VolumeSegments(16)
    count_chunks.cache_clear()
    for index in range(200):
        table.put(SegmentRecord(volume=16, index=index, pool=1, first_chunk=0, copysets=pack_ids([index] * 64)))
        assert len(table.copysets()) == index + 1
    assert count_chunks.cache_info().hits <= 200
