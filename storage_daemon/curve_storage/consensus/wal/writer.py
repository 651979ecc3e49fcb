"""Write batches to the write-ahead log in order, each durable before the next.

While the disk is fast, small batches are written directly on the event loop, which avoids two thread switches per
batch. Large batches, and all batches while the disk is slow, are written by a dedicated thread.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final, Protocol

from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.errors import CurveError, DiskFailed
from curve_storage.units import KiB

BatchCallback = Callable[[WalBatch, CurveError | None, float], None]
"""Callback for a finished batch: (batch, error or None, duration in seconds)."""

_MAX_INLINE_BYTES: Final = 256 * KiB
FAST_SYNC_SECONDS: Final = 0.0005
"""Batches are written on the event loop while their average duration is below this many seconds."""
SLOW_SYNC_SECONDS: Final = 0.03
"""After a WAL write that takes more than this many seconds, the next COOLDOWN_BATCHES are written in the thread."""
COOLDOWN_BATCHES: Final = 200


class SyncLatencyEstimator:
    """Estimates from recent batches whether the disk is fast enough to be written on the event loop.

    The disk counts as slow until measurements show otherwise.
    """

    def __init__(self) -> None:
        self._average = 2 * FAST_SYNC_SECONDS
        self._cooldown = 0

    @property
    def is_fast(self) -> bool:
        return self._average < FAST_SYNC_SECONDS and self._cooldown == 0

    def observe(self, seconds: float) -> None:
        # This is an exponential moving average, in which a single very slow batch has limited weight.
        self._average += (min(seconds, SLOW_SYNC_SECONDS) - self._average) / 16
        if seconds > SLOW_SYNC_SECONDS:
            self._cooldown = COOLDOWN_BATCHES
        elif self._cooldown:
            self._cooldown -= 1


class LogWriter(Protocol):
    """Writes and syncs batches of WAL records one at a time, and reports the outcome of each to a callback."""

    def start(self) -> None: ...
    def submit(self, batch: WalBatch) -> None: ...
    def write_pending(self) -> None: ...
    def stop(self) -> None: ...


class AdaptiveLogWriter:
    """Writes and syncs WAL batches on the event loop if the disk is fast, and otherwise in a thread.

    `finished` is always called on the event loop. Nothing may be written after it has reported an error.
    """

    def __init__(self, finished: BatchCallback) -> None:
        self._finished = finished
        self._latency = SyncLatencyEstimator()
        self._inline_batch: WalBatch | None = None
        self._queue: SimpleQueue[WalBatch | None] = SimpleQueue()
        self._worker = threading.Thread(target=self._run, name="log-sync", daemon=True)
        self._loop: asyncio.AbstractEventLoop

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._worker.start()

    def submit(self, batch: WalBatch) -> None:
        """Start writing a batch. The previous batch must have finished.

        An inline write is deferred with `call_soon`, so that pending messages to peers are sent first.
        """
        # `payloads` is data that goes to files outside the WAL. It needs syncs of its own, and is not part of `size`.
        if self._latency.is_fast and batch.size <= _MAX_INLINE_BYTES and not batch.payloads:
            self._inline_batch = batch
            self._loop.call_soon(self.write_pending)
        else:
            self._queue.put(batch)

    def write_pending(self) -> None:
        """If a WAL batch is scheduled to be written on the event loop, write it immediately instead."""
        batch = self._inline_batch
        self._inline_batch = None
        if batch is not None:
            self._done(batch, *_write(batch))

    def stop(self) -> None:
        """Block until the WAL writer thread has finished its last batch and exited. Call `write_pending` first."""
        if self._worker.is_alive():
            self._queue.put(None)
            self._worker.join(30)

    def _done(self, batch: WalBatch, error: CurveError | None, seconds: float) -> None:
        self._latency.observe(seconds)
        self._finished(batch, error, seconds)

    def _run(self) -> None:
        while (batch := self._queue.get()) is not None:
            error, seconds = _write(batch)
            try:
                self._loop.call_soon_threadsafe(self._done, batch, error, seconds)
            # The event loop is closed.
            except RuntimeError:
                return
            if error is not None:
                return


def _write(batch: WalBatch) -> tuple[CurveError | None, float]:
    started = time.perf_counter()
    try:
        batch.write()
    except CurveError as error:
        return error, 0.0
    except Exception as error:
        failed = DiskFailed(f"cannot write the log: {type(error).__name__}: {error}", where="log")
        failed.__cause__ = error
        return failed, 0.0
    return None, time.perf_counter() - started
