"""A pool of page-aligned buffers, each of which is reused once it is no longer referenced.

A new 1 MiB mapping costs hundreds of microseconds in page faults, so large payloads are received into pooled anonymous
mappings. Every memoryview and every system call in progress holds a reference to its mapping. A buffer is therefore
free when only the pool references it, and callers release it simply by dropping their views.
"""

from __future__ import annotations

import mmap
from sys import getrefcount
from weakref import WeakSet

from curve_storage.units import MAX_OBJECT_SIZE, KiB, MiB

_MIN_BUFFER_SIZE = 64 * KiB
# An unused buffer has two references: the pool's list and the argument of getrefcount.
_UNUSED_REFCOUNT = 2


def _allocate(size: int) -> mmap.mmap:
    return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)


class BufferPool:
    """Keeps up to `limit` bytes of buffers, in power-of-two size classes from 64 KiB to 4 MiB, and one above.

    The last class has MAX_OBJECT_SIZE: 4 MiB of a file with their authentication tags. A pool is not thread-safe.
    """

    def __init__(self, limit: int = 32 * MiB) -> None:
        self._limit = limit
        self._held = 0
        self._classes: dict[int, list[mmap.mmap]] = {}
        _pools.add(self)

    @property
    def held(self) -> int:
        return self._held

    def take(self, size: int) -> memoryview:
        """Return a writable, page-aligned view of exactly `size` bytes, with unspecified content."""
        if size > MAX_OBJECT_SIZE:
            return memoryview(_allocate(size))[:size]
        capacity = _MIN_BUFFER_SIZE if size <= _MIN_BUFFER_SIZE else min(1 << (size - 1).bit_length(), MAX_OBJECT_SIZE)
        pool = self._classes.setdefault(capacity, [])
        for position in range(len(pool)):
            if getrefcount(pool[position]) == _UNUSED_REFCOUNT:
                # Move the buffer to the end, so that later scans check the least recently used buffers first.
                buffer = pool.pop(position)
                pool.append(buffer)
                return memoryview(buffer)[:size]
        buffer = _allocate(capacity)
        if self._held + capacity <= self._limit:
            self._held += capacity
            pool.append(buffer)
        return memoryview(buffer)[:size]

    def clear(self) -> None:
        """Give up all buffers. Each is unmapped as soon as nothing else references it."""
        self._held = 0
        self._classes = {}


_pools: WeakSet[BufferPool] = WeakSet()


def clear_pools() -> None:
    """Make every `BufferPool` of this process release its buffers, which returns the unused ones to the kernel.

    Otherwise a pool would keep the buffers of its busiest moment, whose sizes may leave no room for those needed now.
    """
    for pool in _pools:
        pool.clear()
