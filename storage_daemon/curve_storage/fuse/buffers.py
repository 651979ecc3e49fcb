"""Preallocated, page-aligned memory for incoming FUSE requests.

Reading a request needs `request_size` contiguous bytes, although most requests are small. Each slab is therefore filled
from its start: a write keeps only its own bytes, rounded up to a page, and the next request is read after them. A slab
is reused once all of its leases are released.

Nothing is allocated during I/O, because the kernel may be writing to the block device in order to free memory. All
pages are also faulted in at the start. If the kernel hit a page fault while copying a request, and the process were out
of memory or being killed, it would fail the request instead of keeping it for the next process.

A *slab* is one large buffer, and a *lease* is the part of it that holds the payload of one unfinished write. Other
requests are copied out at once and need no lease. For example, with a `request_size` of 1 MiB, a slab has 2 MiB, and
takes writes of 4 KiB until less than 1 MiB is left. The pool then continues in a free slab.
"""

import mmap
from typing import Final

_PAGE: Final = mmap.PAGESIZE


class _Slab:
    """One preallocated buffer for FUSE requests, with the offset of its free space and the number of parts in use."""

    __slots__ = ("end", "leases", "start", "view")

    def __init__(self, size: int) -> None:
        self.view = memoryview(mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))
        # Touch every page, because MAP_POPULATE has no effect after mlockall(MCL_ONFAULT).
        self.view[::_PAGE] = bytes(size // _PAGE)
        # The offset of the first free byte.
        self.start = 0
        self.end = size
        self.leases = 0


class BufferLease:
    """The part of a preallocated buffer (slab) that holds one FUSE request's payload.

    `data` is valid until `release` is called, which must happen exactly once.
    """

    __slots__ = ("_pool", "_slab", "data")

    def __init__(self, pool: SlabPool, slab: _Slab, data: memoryview) -> None:
        self._pool = pool
        self._slab = slab
        self.data = data

    def release(self) -> None:
        self._pool._on_released(self._slab)


class SlabPool:
    """A pool of `slabs` buffers, each twice as large as the largest request (`request_size` bytes)."""

    def __init__(self, request_size: int, slabs: int) -> None:
        self._request_size = -(-request_size // _PAGE) * _PAGE
        self._free = [_Slab(2 * self._request_size) for _ in range(slabs)]
        self._current = self._free.pop()
        self._slabs = slabs
        self.extra_slabs = 0
        # The buffer that `next_buffer` has handed out, or None if the next call must find one.
        self._buffer: memoryview | None = self._current.view[: self._request_size]

    def next_buffer(self) -> memoryview | None:
        """Return the buffer into which to read the next FUSE request, or None if all preallocated memory is in use.

        The same buffer is returned until `take` is called.
        """
        if self._buffer is None:
            self._buffer = self._find_free_buffer()
        return self._buffer

    def take(self, size: int) -> BufferLease:
        """Reserve the first `size` bytes of the buffer that `next_buffer` returned, until the result is released."""
        space = self._buffer
        if space is None or size > len(space):
            raise ValueError(f"cannot lease {size} bytes: the current request buffer is missing or too small")
        slab = self._current
        slab.leases += 1
        slab.start += -(-size // _PAGE) * _PAGE
        self._buffer = None
        return BufferLease(self, slab, space[:size])

    def grow(self) -> None:
        """Allocate an extra slab, which is freed once there are enough idle ones. Never use this for block devices."""
        self._free.append(_Slab(2 * self._request_size))
        self.extra_slabs += 1

    def _find_free_buffer(self) -> memoryview | None:
        slab = self._current
        if slab.end - slab.start < self._request_size:
            if not self._free:
                return None
            slab = self._current = self._free.pop()
        return slab.view[slab.start : slab.start + self._request_size]

    def _on_released(self, slab: _Slab) -> None:
        """Count the release of a lease, and make the slab's space available again if it was the last one."""
        slab.leases -= 1
        if slab.leases == 0:
            if slab is not self._current:
                slab.start = 0
                if len(self._free) < self._slabs - 1:
                    self._free.append(slab)
                else:
                    # There are enough idle slabs, so this one is dropped, which frees its memory.
                    self.extra_slabs -= 1
            elif self._buffer is None:
                # The current slab can start over only if no buffer at its old offset has been handed out.
                slab.start = 0
