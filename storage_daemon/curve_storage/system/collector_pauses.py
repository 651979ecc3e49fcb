"""Keep the pauses of Python's garbage collector short in a process whose tables grow to millions of objects.

A full collection visits every object, and stops the event loop meanwhile. When one has taken long, its survivors are
therefore frozen, which excludes them from later collections. Reference counting still frees a frozen object. Only
one that later becomes part of a garbage cycle stays in memory.
"""

import gc
import time
from collections.abc import Callable

MAX_PAUSE_SECONDS = 0.05
_OLDEST_GENERATION = 2


class PauseLimiter:
    """A garbage collector callback that excludes the survivors of a slow full collection from later collections.

    It belongs in `gc.callbacks`. `cpu_time` returns the calling thread's CPU seconds.
    """

    def __init__(self, cpu_time: Callable[[], float] = time.thread_time) -> None:
        self._cpu_time = cpu_time
        self._began = 0.0
        self.has_frozen = False

    def __call__(self, phase: str, info: dict[str, int]) -> None:
        if info["generation"] != _OLDEST_GENERATION:
            return
        if phase == "start":
            self._began = self._cpu_time()
        elif self._cpu_time() - self._began > MAX_PAUSE_SECONDS:
            gc.freeze()
            self.has_frozen = True


_limiter = PauseLimiter()


def limit_pauses() -> None:
    """Keep garbage collection pauses short by excluding long-lived objects from collections (`gc.freeze`).

    This freezes all current objects, and from now on the survivors of slow collections. Call it at a daemon's start.
    """
    gc.collect()
    gc.freeze()
    _limiter.has_frozen = False
    if _limiter not in gc.callbacks:
        gc.callbacks.append(_limiter)


def unfreeze_tables() -> None:
    """Let Python's garbage collector examine again the objects that were excluded to keep its pauses short.

    Call this after discarding a large table.
    """
    if _limiter.has_frozen:
        _limiter.has_frozen = False
        gc.unfreeze()
