"""Writing log batches: one at a time, in order, each durable before the next.

While the disk is quick the event loop waits for it, without the way to a thread and back. Large batches, and all while
the disk is slow, go to a thread, one hop there and one back per batch.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final, Protocol

from curve_storage.consensus.wal.appender import Batch
from curve_storage.errors import CurveError, DiskFailed
from curve_storage.units import KiB

Finished = Callable[[Batch, CurveError | None, float], None]

_SMALL: Final = 256 * KiB
QUICK: Final = 0.0005
"""Seconds, on average: then the loop waits for the disk."""
LONG: Final = 0.03
"""One batch of so many seconds sends the next REST ones to the thread."""
REST: Final = 200


class Pace:
    """Whether the loop may wait, from what batches took. Starts with the thread, until the disk has shown its speed."""

    def __init__(self) -> None:
        self._average = 2 * QUICK
        self._rest = 0

    @property
    def quick(self) -> bool:
        return self._average < QUICK and self._rest == 0

    def observe(self, seconds: float) -> None:
        self._average += (min(seconds, LONG) - self._average) / 16
        if seconds > LONG:
            self._rest = REST
        elif self._rest:
            self._rest -= 1


class LogWriter(Protocol):
    """Writes batches, one at a time. `finished` of its maker: see LogSync."""

    def start(self) -> None: ...
    def submit(self, batch: Batch) -> None: ...
    def settle(self) -> None: ...
    def stop(self) -> None: ...


class LogSync:
    """`finished(batch, error, seconds)` is called in the event loop. After an error nothing is written any more."""

    def __init__(self, finished: Finished) -> None:
        self._finished = finished
        self._pace = Pace()
        self._here: Batch | None = None
        self._queue: SimpleQueue[Batch | None] = SimpleQueue()
        self._worker = threading.Thread(target=self._run, name="log-sync", daemon=True)
        self._loop: asyncio.AbstractEventLoop

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._worker.start()

    def submit(self, batch: Batch) -> None:
        """Only when the one before is finished. What was sent to peers in this turn leaves first."""
        if self._pace.quick and batch.size <= _SMALL:
            self._here = batch
            self._loop.call_soon(self.settle)
        else:
            self._queue.put(batch)

    def settle(self) -> None:
        """Writes now what the loop was to write next."""
        batch, self._here = self._here, None
        if batch is not None:
            self._done(batch, *_write(batch))

    def stop(self) -> None:
        """Ends the thread after what was submitted. Blocking; `settle` comes first."""
        if self._worker.is_alive():
            self._queue.put(None)
            self._worker.join(30)

    def _done(self, batch: Batch, error: CurveError | None, seconds: float) -> None:
        self._pace.observe(seconds)
        self._finished(batch, error, seconds)

    def _run(self) -> None:
        while (batch := self._queue.get()) is not None:
            error, seconds = _write(batch)
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._done, batch, error, seconds)
            if error is not None:
                return


def _write(batch: Batch) -> tuple[CurveError | None, float]:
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
