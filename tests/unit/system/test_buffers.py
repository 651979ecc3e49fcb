"""Test the pool of reusable data-plane buffers."""

import asyncio
import ctypes
import mmap
import re
from pathlib import Path

import pytest

from curve_storage.system import allocator
from curve_storage.system.buffers import HUGE_PAGE_SIZE, BufferPool
from curve_storage.units import MAX_OBJECT_SIZE, KiB, MiB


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


def is_marked_for_huge_pages(where: int) -> bool:
    """Return whether the address is mapped, and the kernel has been asked to use huge pages there."""
    mappings = re.findall(r"(?ms)^(\w+)-(\w+) .*?^VmFlags:([^\n]*)", Path("/proc/self/smaps").read_text())
    return any(int(start, 16) <= where < int(end, 16) and "hg" in flags.split() for start, end, flags in mappings)


def test_two_buffers_share_a_huge_page_but_are_reused_separately() -> None:
    pool = BufferPool(limit=3 * MiB)
    first, second, third, fourth = (pool.take(MiB) for _ in range(4))
    assert address(first) % HUGE_PAGE_SIZE == 0 and address(second) == address(first) + MiB
    assert pool.held == 3 * MiB
    for number, view in enumerate((first, second, third, fourth)):
        view[:] = bytes([number]) * MiB
    where = address(second)
    del second
    reused = pool.take(MiB)
    assert address(reused) == where
    reused[:] = b"x" * MiB
    assert (first, third, fourth) == (bytes(MiB), b"\2" * MiB, b"\3" * MiB)


@pytest.mark.skipif(not Path("/sys/kernel/mm/transparent_hugepage").exists(), reason="the kernel has no huge pages")
@pytest.mark.parametrize("size", [MiB, 2 * MiB, MAX_OBJECT_SIZE])
def test_large_buffers_are_in_huge_pages_until_nothing_references_them(size: int) -> None:
    pool = BufferPool()
    view = pool.take(size)
    where = address(view)
    pool.clear()
    assert is_marked_for_huge_pages(where) and is_marked_for_huge_pages(where + size - 1)
    del view
    assert not is_marked_for_huge_pages(where)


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
