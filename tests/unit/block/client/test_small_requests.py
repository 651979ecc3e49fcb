"""Tests for batching small reads and writes, and for retrying them individually when a batch fails."""

import asyncio
import random

import pytest

from curve_storage import errors
from curve_storage.block.client.batching import MAX_BATCH_REQUESTS, MAX_BATCHED_LENGTH
from curve_storage.block.client.volume import BlockVolume
from curve_storage.units import CHUNK_SIZE, GiB, KiB
from curve_storage.wire.connection import FrameConnection
from curve_storage.wire.messages import ChunkMeta, MessageType
from tests.unit.block.client.fake_cluster import FakeCluster, Fault
from tests.unit.compiled.detection import is_compiled

BLOCK = 4 * KiB


class Small:
    """Wraps the callback API for small requests in futures."""

    def __init__(self, volume: BlockVolume) -> None:
        self.volume = volume

    def _future(self) -> tuple[asyncio.Future[bytes], object]:
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

        def done(data: bytes, error: BaseException | None) -> None:
            assert not future.done(), "told twice"
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(bytes(data))

        return future, done

    def write(self, offset: int, data: bytes) -> asyncio.Future[bytes]:
        future, done = self._future()
        assert self.volume.start_write(offset, data, done)  # type: ignore[arg-type]
        asyncio.get_running_loop().call_soon(self.volume.submit)
        assert not future.done(), "told before it returned"
        return future

    def read(self, offset: int, length: int) -> asyncio.Future[bytes]:
        future, done = self._future()
        assert self.volume.start_read(offset, length, done)  # type: ignore[arg-type]
        asyncio.get_running_loop().call_soon(self.volume.submit)
        return future


async def opened(fake: FakeCluster, **options: object) -> BlockVolume:
    """Open a volume with its first segment allocated and its leaders cached."""
    volume = await BlockVolume.open(fake.cluster, path="/v", **options)  # type: ignore[arg-type]
    for chunk in range(4):
        await volume.write(chunk * CHUNK_SIZE, bytes(BLOCK))
    fake.seen.clear()
    return volume


async def held(fake: FakeCluster) -> None:
    """Wait until an unresponsive node has received a request."""
    async with asyncio.timeout(30):
        while not fake.held:
            await asyncio.sleep(0.001)


async def test_requests_from_one_loop_iteration_are_batched(fake: FakeCluster) -> None:
    volume = await opened(fake)
    small = Small(volume)
    content = {number * BLOCK: random.Random(number).randbytes(BLOCK) for number in range(64)}
    content[2 * CHUNK_SIZE] = b"another copyset".ljust(2 * BLOCK, b".")
    await asyncio.gather(*[small.write(offset, data) for offset, data in content.items()])
    frames = {(kind, meta.group, meta.low) for _, kind, meta in fake.seen}
    assert {kind for kind, _, _ in frames} == {MessageType.CHUNK_WRITEV} and len(frames) == 2
    found = await asyncio.gather(*[small.read(offset, len(data)) for offset, data in content.items()])
    assert found == list(content.values())
    assert await small.read(5 * CHUNK_SIZE, BLOCK) == bytes(BLOCK), "never written"
    assert all(count == 1 for count in fake.applications.values())
    assert volume._data.inflight == 0
    await volume.close()


@pytest.mark.skipif(is_compiled(FrameConnection), reason="compiled code does not call a replaced method")
async def test_batches_for_one_chunkserver_share_a_write_to_the_socket(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = await opened(fake)
    small = Small(volume)
    writes = [small.write(chunk * CHUNK_SIZE, b"x" * BLOCK) for chunk in range(4)]
    with monkeypatch.context() as patch:
        flushed = []
        original = FrameConnection.flush
        patch.setattr(FrameConnection, "flush", lambda self: (flushed.append(self), original(self)))
        volume.submit()
        flushes = len(flushed)
    await asyncio.gather(*writes)
    assert len({meta.group for _, _, meta in fake.seen}) > len({node for node, _, _ in fake.seen}) == flushes
    await volume.close()


async def test_queued_requests_are_sent_on_push(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "curve_storage.client.copyset_client.WATCH_INTERVAL", 600.0
    )  # Keep the watchdog from sending queued requests.
    volume = await opened(fake)
    answers: list[bytes] = []
    for number in range(3):
        assert volume.start_read(number * BLOCK, BLOCK, lambda data, _error: answers.append(bytes(data)))
    # This read uses the same connection, so all earlier requests have arrived when it returns.
    await volume.read(8 * BLOCK, BLOCK)
    assert len(fake.seen) == 1
    fake.seen.clear()
    volume.submit()
    assert not answers, "told before it returned"
    async with asyncio.timeout(30):
        while len(answers) < 3:
            await asyncio.sleep(0.001)
    assert len({(kind, meta.low) for _, kind, meta in fake.seen}) == 1
    await volume.close()


async def test_writes_are_batched_while_previous_batch_is_in_flight(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "curve_storage.client.copyset_client.WATCH_INTERVAL", 600.0
    )  # Keep the watchdog from sending queued requests.
    volume = await opened(fake)
    small = Small(volume)
    frames = 0

    def script(_node: int, kind: int, _meta: ChunkMeta) -> Fault | None:
        nonlocal frames
        if kind != MessageType.CHUNK_WRITEV:
            return None
        frames += 1
        return Fault.LOSE_REPLY if frames == 1 else None

    fake.script = script
    writes = []
    for number in range(3):
        writes.append(small.write(number * BLOCK, bytes([number + 1]) * BLOCK))
        # This read uses the same connection, so all earlier requests have arrived when it returns.
        await small.read(8 * BLOCK, BLOCK)
    assert frames == 1
    fake.held.pop().reply()
    await asyncio.gather(*writes)
    assert frames == 2
    assert fake.content(0, 3 * BLOCK) == b"".join(bytes([number + 1]) * BLOCK for number in range(3))
    await volume.close()


async def test_oversized_batch_is_split(fake: FakeCluster) -> None:
    volume = await opened(fake)
    small = Small(volume)
    await asyncio.gather(
        *[small.write(number * BLOCK, bytes([number % 251]) * BLOCK) for number in range(MAX_BATCH_REQUESTS + 9)]
    )
    assert fake.content(0, (MAX_BATCH_REQUESTS + 9) * BLOCK) == b"".join(
        bytes([n % 251]) * BLOCK for n in range(MAX_BATCH_REQUESTS + 9)
    )
    await asyncio.gather(*[small.write(number * MAX_BATCHED_LENGTH, b"y" * MAX_BATCHED_LENGTH) for number in range(40)])
    assert fake.content(0, 40 * MAX_BATCHED_LENGTH) == b"y" * 40 * MAX_BATCHED_LENGTH
    await volume.close()


async def test_fast_path_declines_unaligned_large_or_unallocated_requests(fake: FakeCluster) -> None:
    volume = await opened(fake)

    def never(data: object, error: object) -> None:
        raise AssertionError("nothing was begun")

    assert not volume.start_write(100, bytes(BLOCK), never)
    assert not volume.start_read(0, 100, never)
    assert not volume.start_read(0, MAX_BATCHED_LENGTH + BLOCK, never)
    assert not volume.start_write(CHUNK_SIZE - BLOCK, bytes(2 * BLOCK), never)
    assert not volume.start_read(4 * GiB - BLOCK, 2 * BLOCK, never)
    assert not volume.start_write(GiB, bytes(BLOCK), never), "its segment is not allocated yet"
    assert volume._data.inflight == 0 and not fake.seen
    await volume.close()


@pytest.mark.virtual_time
@pytest.mark.parametrize("fault", [Fault.NOT_LEADER, Fault.LOSE_REPLY, Fault.BREAK, errors.Overloaded("busy")])
async def test_failed_batch_is_retried_individually_exactly_once(
    fake: FakeCluster, fault: Fault | errors.CurveError, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("curve_storage.client.copyset_client.ATTEMPT_TIMEOUT", 0.3)
    volume = await opened(fake)
    small = Small(volume)
    left = [1]

    def script(_node: int, kind: int, _meta: ChunkMeta) -> Fault | errors.CurveError | None:
        if kind == MessageType.CHUNK_WRITEV and left[0]:
            left[0] -= 1
            return fault
        return None

    fake.script = script
    await asyncio.gather(*[small.write(number * BLOCK, bytes([number]) * BLOCK) for number in range(20)])
    assert fake.content(0, 20 * BLOCK) == b"".join(bytes([n]) * BLOCK for n in range(20))
    assert all(count == 1 for count in fake.applications.values())
    assert not left[0] and len(volume._data.sequence(next(iter(fake.groups)))) == 0
    await volume.close()


@pytest.mark.virtual_time
async def test_batched_writes_follow_leader_change(fake: FakeCluster) -> None:
    volume = await opened(fake)
    small = Small(volume)
    fake.mute.add(1)
    waiting = [small.write(number * BLOCK, b"m" * BLOCK) for number in range(8)]
    await held(fake)
    fake.lead(2)
    await asyncio.wait_for(asyncio.gather(*waiting), 30)
    assert fake.content(0, 8 * BLOCK) == b"m" * 8 * BLOCK
    await volume.close()


async def test_partial_block_write_and_batched_writes_are_serialized(fake: FakeCluster) -> None:
    volume = await opened(fake)
    small = Small(volume)
    first = small.write(0, b"a" * BLOCK)
    part = asyncio.ensure_future(volume.write(10, b"part"))
    await asyncio.sleep(0)
    refused = volume.start_write(0, b"b" * BLOCK, lambda _data, _error: None)
    assert not refused, "a read-modify-write of the block is under way"
    await asyncio.gather(first, part)
    assert fake.content(0, BLOCK) == b"a" * 10 + b"part" + b"a" * (BLOCK - 14)
    await volume.close()


async def test_fencing_fails_all_pending_requests(fake: FakeCluster) -> None:
    volume = await opened(fake)
    small = Small(volume)
    fake.mute.update((1, 2, 3))
    waiting = [small.write(0, bytes(BLOCK)), small.read(BLOCK, BLOCK)]
    await held(fake)
    volume._data.calls.fail_all(errors.Fenced("taken over"))
    for result in await asyncio.wait_for(asyncio.gather(*waiting, return_exceptions=True), 10):
        assert isinstance(result, errors.Fenced)
    assert not volume.start_read(0, BLOCK, lambda _data, _error: None)
    await volume.close()
