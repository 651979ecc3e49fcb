"""Settings of the C library's memory allocator for processes that move large buffers."""

from __future__ import annotations

import ctypes

_MIB = 1 << 20
# The parameters of mallopt(3).
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8


def reuse_large_buffers() -> None:
    """Make glibc keep up to 16 MiB of freed memory for reuse. Call it before any thread starts.

    By default, glibc returns a freed buffer of a few MiB to the kernel, and the next one then causes a page fault for
    every 4 KiB. All threads share one arena, because the limit would otherwise apply to each of them. This does nothing
    with other C libraries.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, 8 * _MIB)
        mallopt(_M_TRIM_THRESHOLD, 16 * _MIB)
