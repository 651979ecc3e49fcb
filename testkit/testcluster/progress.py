"""Report the progress of long steps: as bars on a terminal, and otherwise as a line every ten seconds."""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TextIO

from rich.console import Console
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from curve_storage.clock import Clock, SystemClock

FIRST_REPORT_DELAY = 2.0
REPORT_INTERVAL = 10.0
MIN_FRACTION_TO_EXTRAPOLATE = 0.1


@dataclass(eq=False)
class Step:
    """A running step. Its owner updates `detail`, `completed` and `total`.

    Attributes:
        began: The monotonic time at which it began.
        expected: The seconds that it usually takes, or 0 if that is not known.
        total: The units of work, or 0 if they cannot be counted.
    """

    text: str
    began: float = 0.0
    expected: float = 0.0
    detail: str = ""
    completed: int = 0
    total: int = 0

    def fraction(self, now: float) -> float | None:
        """Return the share of the work that is done, or None if there is no basis for an estimate."""
        if self.total:
            return min(self.completed / self.total, 1.0)
        return (now - self.began) / self.expected if now - self.began < self.expected else None

    def status(self, now: float) -> str:
        """Return the estimate of the remaining time and the detail, as far as they are known."""
        elapsed = now - self.began
        fraction = self.fraction(now) or 0.0
        if self.total and fraction >= MIN_FRACTION_TO_EXTRAPOLATE:
            left = elapsed / fraction - elapsed
        else:
            left = self.expected - elapsed
        estimate = f"about {_minutes(left)} left" if left >= 1 else ""
        return ", ".join(part for part in (estimate, self.detail) if part)


class Progress:
    """A thread-safe progress reporter that prefixes each line with the elapsed time, as in `[  12.3s] text`."""

    def __init__(self, out: TextIO | None = None, clock: Clock | None = None) -> None:
        self._out = out
        self._clock = clock or SystemClock()
        self._start = self._clock.monotonic()
        self._lock = threading.Lock()
        console = Console(file=out or sys.stderr)
        self._terminal = console if console.file.isatty() and not console.is_dumb_terminal else None
        self._steps: list[Step] = []
        self._live: Live | None = None

    @property
    def elapsed(self) -> float:
        return self._clock.monotonic() - self._start

    def log(self, text: str) -> None:
        line = f"[{self.elapsed:6.1f}s] {text}"
        with self._lock:
            if self._terminal is None:
                # Look up the stream each time, because pytest closes its own before an interrupted run cleans up.
                print(line, file=self._out or sys.stderr, flush=True)
            else:
                self._terminal.print(Text(line), soft_wrap=True)

    @contextmanager
    def step(self, text: str, expected: float = 0.0) -> Iterator[Step]:
        """Report `text` while the block runs, and its duration if it succeeds. It usually takes `expected` seconds."""
        step = Step(text, self._clock.monotonic(), expected)
        with self._lines(step) if self._terminal is None else self._bar(step):
            yield step
        self.log(f"{text}: done in {self._clock.monotonic() - step.began:.1f} s")

    @contextmanager
    def _lines(self, step: Step) -> Iterator[None]:
        done = threading.Event()

        def report() -> None:
            wait = FIRST_REPORT_DELAY
            while not done.wait(wait):
                self.log(f"{step.text} … {step.status(self._clock.monotonic())}".rstrip())
                wait = REPORT_INTERVAL

        thread = threading.Thread(target=report, daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    @contextmanager
    def _bar(self, step: Step) -> Iterator[None]:
        with self._lock:
            self._steps.append(step)
            if self._live is None:
                self._live = Live(
                    console=self._terminal, get_renderable=self._table, transient=True, redirect_stdout=False
                )
                self._live.start(refresh=True)
        try:
            yield
        finally:
            with self._lock:
                self._steps.remove(step)
                if not self._steps and self._live is not None:
                    self._live.stop()
                    self._live = None

    def _table(self) -> Table:
        now = self._clock.monotonic()
        table = Table.grid(padding=(0, 1), expand=True)
        table.add_column(no_wrap=True, max_width=32)
        table.add_column(width=16)
        table.add_column(no_wrap=True)
        table.add_column(no_wrap=True, ratio=1)
        for step in list(self._steps):
            fraction = step.fraction(now)
            bar = ProgressBar(total=None if fraction is None else 1.0, completed=fraction or 0.0, width=16)
            table.add_row(Text(step.text), bar, _minutes(now - step.began), Text(step.status(now)))
        return table


def _minutes(seconds: float) -> str:
    return f"{int(seconds) // 60}:{int(seconds) % 60:02}"
