"""Tests that the segment cache packs segments losslessly and stays small for large volumes."""

import random
import tracemalloc

import pytest

from curve_storage.block.client.segment_map import MAX_UNPACKED_SEGMENTS, SegmentMap, pack, unpack
from curve_storage.clock import ManualClock
from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import CHUNKS_PER_SEGMENT
from curve_storage.wire.messages import group_id


def reply(index: int, rng: random.Random, chunks: int = CHUNKS_PER_SEGMENT) -> pb.GetSegmentReply:
    first = 64 * (index + 1)
    made = [pb.Chunk(id=first + number, copyset_id=rng.randrange(1, 100_000)) for number in range(chunks)]
    return pb.GetSegmentReply(allocated=True, segment=pb.Segment(volume_id=1, pool_id=3, chunks=made))


@pytest.mark.parametrize("seed", range(100))
def test_any_segment_survives_packing(seed: int) -> None:
    """This includes segments that no MDS creates: several pools, scattered chunk IDs and maximum values."""
    rng = random.Random(seed)
    pools = rng.choice([[3], [0, (1 << 32) - 1]])
    step = rng.choice([1, 2, 0])
    first = rng.choice([0, 1 << 63, rng.getrandbits(60)])
    made = [(group_id(rng.choice(pools), rng.getrandbits(32)), first + step * number) for number in range(64)]
    assert unpack(pack(made)) == made


@pytest.mark.parametrize(("pool", "first"), [(0, 0), (3, 640), ((1 << 32) - 1, 1 << 63)])
def test_an_ordinary_segment_is_small(pool: int, first: int) -> None:
    made = [(group_id(pool, 99_999 - number), first + number) for number in range(64)]
    assert unpack(pack(made)) == made and len(pack(made)) < 300


def test_segments_evicted_from_unpacked_cache_are_still_readable() -> None:
    segments = SegmentMap(ManualClock(), exclusive=True)
    rng = random.Random(1)
    count = MAX_UNPACKED_SEGMENTS + 500
    stored = {}
    for index in range(count):
        stored[index] = segments.store(index, reply(index, rng))
    assert len(segments) == count
    for index in rng.sample(range(count), count):
        assert segments.get(index) == stored[index]
    assert segments.get(count) is None
    first = segments.get(7)
    assert first is segments.get(7), "used lately: no unpacking for each request"


@pytest.mark.medium
def test_memory_of_a_large_volume() -> None:
    segments = SegmentMap(ManualClock(), exclusive=True)
    rng = random.Random(1)
    tracemalloc.start()
    try:
        for index in range(MAX_UNPACKED_SEGMENTS):
            segments.store(index, reply(index, rng))
        before = tracemalloc.get_traced_memory()[0]
        for index in range(MAX_UNPACKED_SEGMENTS, MAX_UNPACKED_SEGMENTS + 1000):
            segments.store(index, reply(index, rng))
        used = tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()
    assert used < 1000 * 600


def test_incomplete_or_late_segment_replies_are_ignored() -> None:
    segments = SegmentMap(ManualClock(), exclusive=True)
    rng = random.Random(1)
    with pytest.raises(CurveError, match="63 chunks"):
        segments.store(1, reply(1, rng, 63))
    assert segments.get(1) is None and not segments.is_known_unallocated(1)
    assert segments.store(1, pb.GetSegmentReply()) is None and segments.is_known_unallocated(1)
    assert segments.store(1, reply(1, rng)) is not None and not segments.is_known_unallocated(1)
    assert segments.store(1, pb.GetSegmentReply()) == segments.get(1), "a late reply takes nothing back"
