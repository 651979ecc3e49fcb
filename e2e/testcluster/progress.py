"""Print progress messages with elapsed time. A running step is reported after two seconds, then every ten."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TextIO

from curve_storage.clock import Clock, SystemClock

FIRST_REPORT_DELAY = 2.0
REPORT_INTERVAL = 10.0


class Step:
    """A running step. `detail` is included in its next progress message."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.detail = ""


class Progress:
    """Prints lines such as `[  12.3s] text`, with the time since this object was created."""

    def __init__(self, out: TextIO | None = None, clock: Clock | None = None) -> None:
        self._out = out or sys.stderr
        self._clock = clock or SystemClock()
        self._start = self._clock.monotonic()
        self._lock = threading.Lock()

    @property
    def elapsed(self) -> float:
        return self._clock.monotonic() - self._start

    def log(self, text: str) -> None:
        with self._lock:
            print(f"[{self.elapsed:6.1f}s] {text}", file=self._out, flush=True)

    @contextmanager
    def step(self, text: str) -> Iterator[Step]:
        """Report `text` periodically while the block runs, and its duration if the block succeeds."""
        step, begin, done = Step(text), self._clock.monotonic(), threading.Event()

        def signs() -> None:
            wait = FIRST_REPORT_DELAY
            while not done.wait(wait):
                detail = f": {step.detail}" if step.detail else ""
                self.log(f"{text} …{detail}")
                wait = REPORT_INTERVAL

        thread = threading.Thread(target=signs, daemon=True)
        thread.start()
        try:
            yield step
        finally:
            done.set()
            thread.join()
        self.log(f"{text}: done in {self._clock.monotonic() - begin:.1f} s")
