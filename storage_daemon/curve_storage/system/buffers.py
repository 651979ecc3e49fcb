"""A pool of page-aligned buffers, each of which is reused once it is no longer referenced.

A new 1 MiB mapping costs hundreds of microseconds in page faults, so large payloads are received into pooled anonymous
mappings. Every memoryview and every system call in progress holds a reference to its mapping. A buffer is therefore
free when only the pool references it, and callers release it simply by dropping their views.

Pooled buffers of at least 1 MiB are in transparent huge pages, if the kernel has them. They are then contiguous in
physical memory, so a write of 1 MiB with O_DIRECT is one scatter-gather segment instead of 256, which is more than many
disks take in one request. `python -m bench.micro.direct_io` measures the difference.
"""

import ctypes
import mmap
from contextlib import suppress
from sys import getrefcount
from weakref import WeakSet

from curve_storage.units import MAX_OBJECT_SIZE, KiB, MiB

_MIN_BUFFER_SIZE = 64 * KiB
HUGE_PAGE_SIZE = 2 * MiB
_MIN_HUGE_BUFFER_SIZE = MiB
# An unused buffer has two references: the pool's list and the argument of getrefcount.
_UNUSED_REFCOUNT = 2

_PooledBuffer = mmap.mmap | ctypes.Array[ctypes.c_ubyte]


def _allocate(size: int) -> mmap.mmap:
    return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)


def _allocate_in_huge_pages(size: int, count: int) -> list[_PooledBuffer]:
    """Return `count` adjacent buffers of `size` bytes, of which the first starts on a huge page."""
    # Only recent kernels align a mapping by themselves. The excess is never touched, and so takes no memory.
    mapping = _allocate(count * size + HUGE_PAGE_SIZE)
    start = -ctypes.addressof(ctypes.c_char.from_buffer(mapping)) % HUGE_PAGE_SIZE
    with suppress(AttributeError, OSError):
        mapping.madvise(mmap.MADV_HUGEPAGE, start, count * size)
    # Unlike slices of a memoryview, these arrays are referenced by their own views, so each has its own count.
    return [(ctypes.c_ubyte * size).from_buffer(mapping, start + number * size) for number in range(count)]


def allocate_aligned(size: int) -> memoryview:
    """Allocate `size` bytes that are aligned for O_DIRECT. Unlike `BufferPool`, this may be used in any thread."""
    (buffer,) = _allocate_in_huge_pages(size, 1)
    return memoryview(buffer).cast("B")


class BufferPool:
    """Keeps up to `limit` bytes of buffers, in power-of-two size classes from 64 KiB to 4 MiB, and one above.

    The last class has MAX_OBJECT_SIZE: 4 MiB of a file with their authentication tags. Only the event loop's thread
    may create or use a pool.
    """

    def __init__(self, limit: int = 32 * MiB) -> None:
        self._limit = limit
        self._held = 0
        self._classes: dict[int, list[_PooledBuffer]] = {}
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
        # Always searching from the start reuses as few buffers as possible, which then stay in the processor's cache.
        for position in range(len(pool)):
            if getrefcount(pool[position]) == _UNUSED_REFCOUNT:
                return memoryview(pool[position]).cast("B")[:size]
        return memoryview(self._add_buffer(capacity)).cast("B")[:size]

    def _add_buffer(self, capacity: int) -> _PooledBuffer:
        """Allocate a buffer, and keep it if the limit allows. If it takes half a huge page, keep the other half too."""
        room = self._limit - self._held
        if capacity > room:
            return _allocate(capacity)
        count = max(1, HUGE_PAGE_SIZE // capacity)
        added: list[_PooledBuffer]
        if capacity >= _MIN_HUGE_BUFFER_SIZE and count * capacity <= room:
            added = _allocate_in_huge_pages(capacity, count)
        else:
            added = [_allocate(capacity)]
        self._classes[capacity] += added
        self._held += len(added) * capacity
        return added[0]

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
