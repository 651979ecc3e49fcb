"""How long a process has been silent by its own fault. One that only gets no processor must not be replaced: its
successor would get no more, and has its program to load first."""

from __future__ import annotations

from pathlib import Path

from curve_storage.clock import Clock


def _scheduled(pid: int) -> tuple[bool, float, float]:
    """Of its main thread: whether it wants a processor now, seconds that it has had one, and has waited for one."""
    try:
        ran, waited, _ = map(int, Path(f"/proc/{pid}/schedstat").read_text().split())
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (OSError, ValueError):  # it has ended, or this kernel does not tell
        return False, 0.0, 0.0
    return state == "R" and ran > 0, ran / 1e9, waited / 1e9


class Silence:
    """Begins now."""

    def __init__(self, pid: int, clock: Clock) -> None:
        self._pid = pid
        self._clock = clock
        self._since = clock.monotonic()
        _, self._ran, self._waited = _scheduled(pid)

    def seconds(self) -> float:
        runnable, ran, waited = _scheduled(self._pid)
        if runnable:  # the kernel counts a wait only at its end
            return ran - self._ran
        return self._clock.monotonic() - self._since - max(0.0, waited - self._waited)
