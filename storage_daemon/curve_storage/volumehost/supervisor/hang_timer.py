"""Measure how long a process has been unresponsive, excluding the time that it waited for a CPU.

A process that is merely starved of CPU time must not be replaced: its successor would be starved too, and would have to
load its code first.
"""

from pathlib import Path

from curve_storage.clock import Clock


def _read_scheduler_stats(pid: int) -> tuple[bool, float, float]:
    """Return whether the main thread is runnable, and the seconds that it has spent on a CPU and in the run queue."""
    try:
        ran, waited, _ = map(int, Path(f"/proc/{pid}/schedstat").read_text().split())
        # The state is the first field after the process's name, which is in parentheses.
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    # The process has exited, or the kernel does not provide scheduler statistics.
    except OSError, ValueError:
        return False, 0.0, 0.0
    return state == "R" and ran > 0, ran / 1e9, waited / 1e9


class HangTimer:
    """Measures how long a process has been unresponsive, from the creation of this object."""

    def __init__(self, pid: int, clock: Clock) -> None:
        self._pid = pid
        self._clock = clock
        self._since = clock.monotonic()
        _, self._ran, self._waited = _read_scheduler_stats(pid)

    def seconds(self) -> float:
        """Return the elapsed seconds, excluding the time that the process waited for a CPU."""
        runnable, ran, waited = _read_scheduler_stats(self._pid)
        # The kernel accounts for a wait in the run queue only when it ends, so count just the CPU time.
        if runnable:
            return ran - self._ran
        return self._clock.monotonic() - self._since - max(0.0, waited - self._waited)
