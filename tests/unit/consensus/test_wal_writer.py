"""Test that WAL batches are written in order: on the event loop if the disk is fast, otherwise in a thread."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.consensus.wal.writer import COOLDOWN_BATCHES, AdaptiveLogWriter, SyncLatencyEstimator
from curve_storage.errors import CurveError, DiskFailed


def settled(seconds: float) -> SyncLatencyEstimator:
    pace = SyncLatencyEstimator()
    for _ in range(100):
        pace.observe(seconds)
    return pace


def test_disk_counts_as_fast_only_after_a_run_of_fast_syncs() -> None:
    assert not SyncLatencyEstimator().is_fast, "a disk must count as slow until it has been measured"
    assert settled(0.0001).is_fast
    assert not settled(0.005).is_fast
    pace = settled(0.0001)
    pace.observe(1.0)
    assert not pace.is_fast, "a single slow sync must mark the disk as slow"
    for _ in range(COOLDOWN_BATCHES):
        pace.observe(0.0001)
    assert pace.is_fast


class File:
    name = "segment"

    def __init__(self) -> None:
        self.threads: list[threading.Thread] = []
        self.broken = False

    def write_synced(self, offset: int, buffers: object) -> None:
        if self.broken:
            raise DiskFailed("cannot write", where="segment")
        self.threads.append(threading.current_thread())


def batch(file: File, data: bytes) -> WalBatch:
    made = WalBatch()
    made.parts.append((file, 0, [data]))  # type: ignore[arg-type]
    made.size = len(data)
    return made


async def run(
    sync: AdaptiveLogWriter, file: File, finished: asyncio.Queue[CurveError | None], size: int
) -> CurveError | None:
    sync.submit(batch(file, bytes(size)))
    return await asyncio.wait_for(finished.get(), 30)


async def test_small_batches_are_written_on_the_event_loop_when_the_disk_is_fast(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Stop the writer's clock, because a preemption of 8 ms during a write would make the disk count as slow.
    monkeypatch.setattr("curve_storage.consensus.wal.writer.time", SimpleNamespace(perf_counter=lambda: 0.0))
    finished: asyncio.Queue[CurveError | None] = asyncio.Queue()
    sync = AdaptiveLogWriter(lambda _batch, error, _seconds: finished.put_nowait(error))
    file = File()
    sync.start()
    try:
        await run(sync, file, finished, 100)
        sync._latency = settled(0.0)
        await run(sync, file, finished, 100)
        await run(sync, file, finished, 1 << 20)
        here = threading.current_thread()
        assert [thread is here for thread in file.threads] == [False, True, False]
        sync.submit(batch(file, b"x"))
        sync.write_pending()
        assert len(file.threads) == 4, "write_pending must write the submitted batch immediately"
    finally:
        await asyncio.to_thread(sync.stop)


@pytest.mark.parametrize("quick", [True, False])
async def test_wal_write_failure_is_reported(quick: bool) -> None:
    finished: asyncio.Queue[CurveError | None] = asyncio.Queue()
    sync = AdaptiveLogWriter(lambda _batch, error, _seconds: finished.put_nowait(error))
    file = File()
    sync.start()
    try:
        sync._latency = settled(0.0 if quick else 1.0)
        file.broken = True
        assert isinstance(await run(sync, file, finished, 100), DiskFailed)
    finally:
        await asyncio.to_thread(sync.stop)
