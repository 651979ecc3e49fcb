"""Keep the pauses of Python's garbage collector short in a process whose tables grow to millions of objects.

A full collection visits every object, and stops the event loop meanwhile. When one has taken long, its survivors are
therefore frozen, which excludes them from later collections. Reference counting still frees a frozen object. Only
one that later becomes part of a garbage cycle stays in memory.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable

MAX_PAUSE_SECONDS = 0.05
_OLDEST_GENERATION = 2


class PauseLimiter:
    """A callback for `gc.callbacks`. `cpu_time` returns the calling thread's CPU seconds."""

    def __init__(self, cpu_time: Callable[[], float] = time.thread_time) -> None:
        self._cpu_time = cpu_time
        self._began = 0.0

    def __call__(self, phase: str, info: dict[str, int]) -> None:
        if info["generation"] != _OLDEST_GENERATION:
            return
        if phase == "start":
            self._began = self._cpu_time()
        elif self._cpu_time() - self._began > MAX_PAUSE_SECONDS:
            gc.freeze()
