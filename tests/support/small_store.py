"""Create a small object store on an in-memory volume, and check its space accounting."""

import asyncio
from itertools import pairwise

import pytest

from curve_storage.errors import (
    NoSpace,
)
from curve_storage.fs.objectserver.volume_backend import extents
from curve_storage.fs.objectserver.volume_backend.layout import Layout
from curve_storage.fs.objectserver.volume_backend.store import VolumeObjectStore
from curve_storage.objectstore.api import ObjectStore
from curve_storage.units import BLOCK_SIZE
from tests.support.memory_blocks import MemoryBlocks

B = BLOCK_SIZE
SMALL = Layout(stripe=256, index=24, head=64, lap_blocks=24, chunk=8)
STRIPE = SMALL.stripe * B


async def opened(blocks: MemoryBlocks, layout: Layout = SMALL) -> tuple[VolumeObjectStore, ObjectStore]:
    store = await VolumeObjectStore.open(blocks, "/volume", layout)
    return store, store.store_for(1)


async def made(size: int = STRIPE, layout: Layout = SMALL) -> tuple[MemoryBlocks, VolumeObjectStore, ObjectStore]:
    blocks = MemoryBlocks(size)
    store, directory = await opened(blocks, layout)
    await directory.prepare()
    return blocks, store, directory


async def content(directory: ObjectStore) -> dict[str, bytes]:
    found: dict[str, bytes] = {}
    while page := await directory.listing(max(found, default="")):
        for name, size in page:
            found[name] = await directory.get(name, 0, size + 1)
            assert len(found[name]) == size
    return found


async def fill(directory: ObjectStore, prefix: str = "", data: bytes = b"x") -> list[str]:
    names: list[str] = []
    with pytest.raises(NoSpace):
        while True:
            await directory.put(name := f"{prefix}{len(names):05}", data)
            names.append(name)
    return names


def check_space(store: VolumeObjectStore) -> None:
    """Assert that every data block has exactly one owner, free extents are merged, and the used total is correct."""
    sql = store._database.sql
    layout = store._layout
    assert sql.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    free = sql.execute("SELECT start, count FROM free ORDER BY start").fetchall()
    used = [extent for (data,) in sql.execute("SELECT extents FROM objects") for extent in extents.decode(data)]
    owned = sorted(block for start, count in free + used for block in range(start, start + count))
    assert owned == [block for block in range(store._allocator.end) if block >= layout.data(block // layout.stripe)]
    assert all(sum(one) < other[0] for one, other in pairwise(free))
    total, left, _ = store.space()
    assert total - left == B * sum(count for _, count in used)


async def audit(store: VolumeObjectStore) -> None:
    """Load all index pages, then check the space accounting."""
    for number in range(store._pages.count):
        if store._pages.get(number) is None:
            await store._pages.load(number)
    check_space(store)


class Gate:
    """Blocks or fails the first matching volume operation. Set `open` to let a blocked operation continue."""

    def __init__(self, blocks: MemoryBlocks, kind: str, *, data: bool, error: Exception | None = None) -> None:
        self.reached = asyncio.Event()
        self.open = asyncio.Event()

        async def before(what: str, offset: int, length: int) -> None:
            if what == kind and (offset >= SMALL.data(0) * B) == data and not self.reached.is_set():
                self.reached.set()
                if error is not None:
                    raise error
                await self.open.wait()

        blocks.before = before


async def yield_to_tasks() -> None:
    """Yield to the event loop long enough for runnable tasks to make progress."""
    for _ in range(50):
        await asyncio.sleep(0)
