"""Test the pool of reusable data-plane buffers."""

from __future__ import annotations

import asyncio
import ctypes
import mmap

from curve_storage.system import allocator
from curve_storage.system.buffers import BufferPool
from curve_storage.units import KiB, MiB


def address(view: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(view))


def test_pool_reuses_only_unreferenced_buffers() -> None:
    pool = BufferPool(limit=4 * MiB)
    first = pool.take(MiB)
    first[:] = b"a" * MiB
    where = address(first)
    assert where % mmap.PAGESIZE == 0 and len(first) == MiB
    part = first[100:200]
    del first
    # `part` still references the first buffer.
    second = pool.take(MiB)
    assert address(second) != where
    second[:] = b"b" * MiB
    assert bytes(part) == b"a" * 100
    del part, second
    taken = [pool.take(MiB - 5) for _ in range(2)]
    assert where in {address(view) for view in taken}
    assert all(len(view) == MiB - 5 for view in taken)


def test_buffer_pool_respects_its_size_limit() -> None:
    pool = BufferPool(limit=MiB)
    views = [pool.take(200 * KiB) for _ in range(10)]
    # The pool keeps four buffers of 256 KiB.
    assert pool.held == MiB
    assert len({address(view) for view in views}) == 10
    del views
    assert pool.held == MiB
    assert len(pool.take(10 * MiB)) == 10 * MiB
    assert pool.held == MiB


def test_regular_release_empties_a_full_pool_and_leaves_the_buffers_in_use_alone() -> None:
    async def release() -> None:
        allocator.release_free_memory_regularly()

    pool = BufferPool(limit=2 * MiB)
    used = pool.take(MiB)
    unused = pool.take(MiB)
    used[:] = b"a" * MiB
    del unused
    asyncio.run(release())
    assert pool.held == 0
    # The pool has room for another size again.
    pool.take(2 * MiB)[:] = b"b" * 2 * MiB
    assert pool.held == 2 * MiB
    assert bytes(used) == b"a" * MiB
