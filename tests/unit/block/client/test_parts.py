"""The client's pure parts: sequence numbers, ordering, throttle, health, retries, splitting, configuration."""

import asyncio
import random
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from curve_storage import errors
from curve_storage.block.client.range_lock import RangeLock
from curve_storage.block.client.session import VolumeSession, open_with_retries
from curve_storage.block.client.split import split_range
from curve_storage.block.client.throttle import VolumeThrottle
from curve_storage.client.config import find_config_file, load_client_config
from curve_storage.client.peer_health import AVOID_AFTER_TIMEOUT_SECONDS, TIMEOUTS_BEFORE_AVOIDING, PeerHealth
from curve_storage.client.retry import RetryDecision, classify_error
from curve_storage.client.sequence import SequenceAllocator
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.clock import ManualClock, SystemClock
from curve_storage.proto import mds_pb2
from curve_storage.units import CHUNK_SIZE, MiB


@given(st.lists(st.booleans(), max_size=200), st.randoms())
def test_low_watermark_is_lowest_outstanding_sequence_number(steps: list[bool], rng: random.Random) -> None:
    sequence = SequenceAllocator()
    open_numbers = dict[int, int]()
    last = 0
    for begin in steps:
        if open_numbers and rng.random() < 0.2:
            first = rng.choice(sorted(open_numbers))
            open_numbers[first] = last = sequence.renumber(first)
        elif begin or not open_numbers:
            seq = sequence.begin()
            assert seq == last + 1
            last = seq
            open_numbers[seq] = seq
        else:
            seq = rng.choice(sorted(open_numbers))
            del open_numbers[seq]
            sequence.end(seq)
        assert sequence.low == min(open_numbers.values(), default=last + 1)
        assert len(sequence) == len(open_numbers)


@given(st.integers(0, 4 * CHUNK_SIZE), st.integers(0, 3 * CHUNK_SIZE), st.sampled_from([4096, MiB, CHUNK_SIZE]))
def test_pieces_cover_the_range_and_cross_no_chunk(offset: int, length: int, limit: int) -> None:
    at = offset
    for start, size in split_range(offset, length, limit):
        assert start == at and 0 < size <= limit
        assert start // CHUNK_SIZE == (start + size - 1) // CHUNK_SIZE
        at += size
    assert at == offset + length


async def test_whole_block_mutations_do_not_wait_for_each_other() -> None:
    order = RangeLock()
    _, first = order.acquire_shared(0, 8192)
    _, second = order.acquire_shared(4096, 8192)
    assert first == [] and second == []


async def test_partial_writes_wait_for_earlier_ones_and_hold_later_ones() -> None:
    order = RangeLock()
    whole, _ = order.acquire_shared(0, 4096)
    partial, waits = order.acquire_exclusive(0, 4096)
    assert len(waits) == 1
    later, later_waits = order.acquire_shared(0, 8192)
    assert len(later_waits) == 1
    elsewhere, none = order.acquire_shared(8192, 12288)
    assert none == []
    order.release(whole)
    await asyncio.wait_for(asyncio.wait(waits), 5)
    assert not later_waits[0].done()
    order.release(partial)
    await asyncio.wait_for(asyncio.wait(later_waits), 5)
    order.release(later)
    order.release(elsewhere)
    assert len(order) == 0
    _, free = order.acquire_exclusive(0, 4096)
    assert free == []


def test_throttle_lets_the_rate_through_and_no_more() -> None:
    bucket = TokenBucket(100, 0.0)
    now = 0.0
    served = 0
    while now < 10:
        delay = bucket.take(1, now)
        served += 1
        now += max(delay, 0.0001)
    assert 1000 <= served <= 1110  # ten seconds of rate and one second of burst


def test_unlimited_throttle_never_delays() -> None:
    throttle = VolumeThrottle()
    assert not throttle.active
    throttle.configure(0, MiB, 0.0)
    assert throttle.active
    assert throttle.take(MiB, 0.0) == 0
    assert throttle.take(MiB, 0.0) == pytest.approx(1.0)
    throttle.configure(0, 0, 1.0)
    assert not throttle.active and throttle.take(MiB, 1.0) == 0


def test_unresponsive_peer_is_avoided_temporarily() -> None:
    clock = ManualClock()
    health = PeerHealth(clock)
    for _ in range(100):
        # Simultaneous timeouts count as one.
        health.record_timeout("a")
    assert not health.is_avoided("a")
    for _ in range(TIMEOUTS_BEFORE_AVOIDING - 1):
        clock.advance(1)
        health.record_timeout("a")
    assert health.is_avoided("a") and not health.is_avoided("b")
    clock.advance(AVOID_AFTER_TIMEOUT_SECONDS + 0.1)
    assert not health.is_avoided("a")
    health.record_connection_failure("a")
    assert health.is_avoided("a")
    health.record_success("a")
    assert not health.is_avoided("a")


@pytest.mark.parametrize(
    ("error", "verdict"),
    [
        (errors.NotLeader("x"), RetryDecision.REDIRECT),
        (errors.StoreReadOnly("x"), RetryDecision.WAIT),
        (errors.NoSpace("x"), RetryDecision.WAIT),
        (errors.Overloaded("x"), RetryDecision.WAIT),
        (errors.Aborted("x"), RetryDecision.WAIT),
        (errors.Internal("x"), RetryDecision.WAIT),
        (errors.Unavailable("x"), RetryDecision.SEARCH),
        (errors.DeadlineExceeded("x"), RetryDecision.SEARCH),
        (errors.NotFound("x"), RetryDecision.SEARCH),
        (errors.DiskFailed("x"), RetryDecision.SEARCH),
        (errors.ChunkNotExist("x"), RetryDecision.FAIL),
        (errors.OutOfRange("x"), RetryDecision.FAIL),
        (errors.PermissionDenied("x"), RetryDecision.FAIL),
        (errors.Unauthenticated("x"), RetryDecision.AUTHENTICATE),
        (errors.Fenced("x"), RetryDecision.FENCED),
    ],
)
def test_errors_map_to_retry_decisions(error: errors.CurveError, verdict: RetryDecision) -> None:
    assert classify_error(error) is verdict


def test_stall_begins_after_a_second_and_ends_with_the_last_waiter() -> None:
    clock = ManualClock()
    stall = StallMonitor(clock, "/v")
    stall.waiting(1, "a leader")
    assert stall.reason() is None
    clock.advance(2)
    stall.waiting(1, "a leader")
    stall.waiting(2, "room on the disk")
    assert stall.reason() == "room on the disk" and stall.count == 1
    stall.done(1)
    clock.advance(1)
    stall.waiting(2, "room on the disk")
    assert stall.reason() is not None and stall.count == 1
    stall.done(2)
    stall.done(2)
    assert stall.reason() is None and stall.seconds == pytest.approx(3)


def test_configuration_is_found_in_order(tmp_path: Path) -> None:
    explicit = tmp_path / "a.yaml"
    by_environment = tmp_path / "b.yaml"
    environ = {"HOME": str(tmp_path), "CURVE_CLIENT_CONFIG": str(by_environment)}
    assert find_config_file(explicit, environ) == explicit
    assert find_config_file(None, environ) == by_environment
    playground = tmp_path / ".local/share/curve/playground"
    playground.mkdir(parents=True)
    (playground / "client.yaml").write_text("mds: ['127.0.0.1:1']\n")
    if not Path("/etc/curve/client.yaml").exists():
        assert find_config_file(None, {"HOME": str(tmp_path)}) == playground / "client.yaml"
    assert load_client_config(playground / "client.yaml").mds == ["127.0.0.1:1"]


def test_missing_or_wrong_configuration_says_what_to_do(tmp_path: Path) -> None:
    with pytest.raises(errors.ConfigError, match="curve playground up"):
        find_config_file(None, {"HOME": str(tmp_path)})
    wrong = tmp_path / "client.yaml"
    wrong.write_text("mds: []\n")
    with pytest.raises(errors.ConfigError, match="mds"):
        load_client_config(wrong)
    wrong.write_text("mds: ['a:1']\nextra: 1\n")
    with pytest.raises(errors.ConfigError, match="extra"):
        load_client_config(wrong)


@pytest.mark.virtual_time
async def test_every_attempt_to_open_is_numbered() -> None:
    """The MDS uses the attempt number to reject a request that arrives after its successor."""
    seen: list[tuple[int, int]] = []

    class Mds:
        async def OpenVolume(self, request: mds_pb2.OpenVolumeRequest, timeout: float) -> mds_pb2.OpenVolumeReply:
            seen.append((request.opener, request.attempt))
            if len(seen) < 3:
                raise errors.DeadlineExceeded("no answer", where="mds")
            return mds_pb2.OpenVolumeReply(session="w.1.1.0")

        namespace = property(lambda self: self)

    clock = SystemClock()
    for _ in range(2):
        session = VolumeSession(Mds(), path="/v", volume_id=0, epoch=0, read_only=False)  # type: ignore[arg-type]
        await open_with_retries(session, None, clock, StallMonitor(clock, "/v"))
    (first, *others, last) = seen
    assert [attempt for _, attempt in seen] == [1, 2, 3, 1]
    assert {opener for opener, _ in others} == {first[0]} and first[0], "one opener"
    assert last[0] not in (first[0], 0), "another user of the volume"


class GrowingVolumeMds:
    """An MDS whose replies take a second to arrive, and always have the same token."""

    def __init__(self) -> None:
        self.namespace = self
        self.size = 1

    async def RefreshSession(self, request: object, **options: object) -> mds_pb2.RefreshSessionReply:
        reply = mds_pb2.RefreshSessionReply(volume=mds_pb2.Volume(size=self.size), token=b"token")
        await asyncio.sleep(1)
        return reply


@pytest.mark.virtual_time
async def test_renewal_adopts_the_size_even_if_the_token_is_unchanged() -> None:
    mds = GrowingVolumeMds()
    session = VolumeSession(mds, path="/v", volume_id=7, epoch=1, read_only=False)  # type: ignore[arg-type]
    for mds.size in (1, 2):
        await session.renew()
        assert session.volume.size == mds.size


@pytest.mark.virtual_time
async def test_refresh_does_not_rely_on_a_renewal_that_began_before_the_expansion() -> None:
    mds = GrowingVolumeMds()
    session = VolumeSession(mds, path="/v", volume_id=7, epoch=1, read_only=False)  # type: ignore[arg-type]
    renewal = asyncio.create_task(session.renew_or_reopen(session.generation))
    await asyncio.sleep(0.5)
    mds.size = 2
    await session.refresh()
    assert session.volume.size == 2
    await renewal
