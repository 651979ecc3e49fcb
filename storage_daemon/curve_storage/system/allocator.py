"""Settings of the C library's memory allocator for processes that move large buffers."""

import asyncio
import ctypes
import gc

from curve_storage.system import buffers
from curve_storage.units import MiB

# The parameters of mallopt(3).
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_RELEASE_SECONDS = 60.0
_libc = ctypes.CDLL(None)


def reuse_large_buffers() -> None:
    """Make glibc keep up to 16 MiB of freed memory for reuse. Call it before any thread starts.

    By default, glibc returns a freed buffer of a few MiB to the kernel, and the next one then causes a page fault for
    every 4 KiB. All threads share one arena, because the limit would otherwise apply to each of them, and
    malloc_trim(3) does not shrink the end of other arenas. This does nothing with other C libraries.
    """
    mallopt = getattr(_libc, "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, 8 * MiB)
        mallopt(_M_TRIM_THRESHOLD, 16 * MiB)


def release_free_memory_regularly(interval: float = _RELEASE_SECONDS) -> None:
    """Collect garbage and return unused memory to the kernel, now and every `interval` seconds of the event loop.

    On its own, Python collects garbage only when the number of new objects exceeds a threshold, which can take hours.
    glibc only shrinks the heap from its end, so one small object can hold on to the memory of the busiest moment. With
    other C libraries, free pages within the heap are not returned.

    A collection blocks the event loop, so call `collector_pauses.limit_pauses` first.
    """
    # This comes first because the traceback of a failed request is a reference cycle that can hold its buffers.
    gc.collect()
    buffers.clear_pools()
    malloc_trim = getattr(_libc, "malloc_trim", None)
    if malloc_trim is not None:
        malloc_trim(ctypes.c_size_t(0))
    asyncio.get_running_loop().call_later(interval, release_free_memory_regularly, interval)
