"""Test which reads a read index covers, and when a nearby chunkserver is avoided."""

from curve_storage.block.client.read_index import ReadIndex
from curve_storage.block.client.replica_speed import MIN_AVOID_SECONDS, SLOW_READS_BEFORE_AVOIDING, ReplicaSpeed
from curve_storage.units import BLOCK_SIZE, MiB

CHUNK = 7


def leased_index() -> ReadIndex:
    index = ReadIndex(1, "near:1", stamp=1)
    index.begin_renewal()
    index.finish_renewal(10, 0.0, has_lease=True)
    return index


def test_write_that_ends_during_a_renewal_is_not_covered_by_the_new_index() -> None:
    index = leased_index()
    index.touch(CHUNK, 0, BLOCK_SIZE, 0.1)
    index.begin_renewal()
    index.touch(CHUNK, BLOCK_SIZE, BLOCK_SIZE, 0.6)
    index.finish_renewal(11, 0.5, has_lease=True)
    assert index.covers(CHUNK, 0, BLOCK_SIZE, 0.7)
    assert not index.covers(CHUNK, BLOCK_SIZE, BLOCK_SIZE, 0.7)


def test_failed_renewal_keeps_the_touched_blocks() -> None:
    index = leased_index()
    index.begin_renewal()
    index.touch(CHUNK, 0, BLOCK_SIZE, 0.6)
    index.cancel_renewal()
    assert not index.covers(CHUNK, 0, 2 * BLOCK_SIZE, 0.7)
    assert index.covers(CHUNK, BLOCK_SIZE, BLOCK_SIZE, 0.7)


def read_repeatedly(speed: ReplicaSpeed, seconds: float, now: float, length: int = BLOCK_SIZE) -> None:
    for _ in range(SLOW_READS_BEFORE_AVOIDING):
        speed.record_read(seconds, length, now)


def test_slow_replica_is_avoided_for_longer_each_time_if_the_leaders_are_faster() -> None:
    speed = ReplicaSpeed()
    read_repeatedly(speed, 0.05, 0.0)
    assert speed.is_avoided(0.0) and not speed.is_avoided(MIN_AVOID_SECONDS)
    speed.record_leader_read(0.001, BLOCK_SIZE, 0.5)
    read_repeatedly(speed, 0.05, 2.0)
    assert speed.is_avoided(2.0 + 1.5 * MIN_AVOID_SECONDS)


def test_slow_replica_is_kept_if_the_leaders_are_no_faster() -> None:
    speed = ReplicaSpeed()
    read_repeatedly(speed, 0.05, 0.0)
    speed.record_leader_read(0.04, BLOCK_SIZE, 0.5)
    read_repeatedly(speed, 0.05, 2.0)
    assert not speed.is_avoided(2.0)


def test_large_reads_may_take_longer_than_small_ones() -> None:
    speed = ReplicaSpeed()
    read_repeatedly(speed, 0.05, 0.0, MiB)
    assert not speed.is_avoided(0.0)
