"""Test that a mount stops prefetching small files if the application does not read them."""

import asyncio
from typing import Any

from curve_storage.fs.client.data.read_ahead import MAX_PREFETCH_CREDIT
from curve_storage.fs.protocol.model import PIECE_SIZE
from tests.unit.fs.client.test_cache import gets_of


async def test_small_files_are_prefetched_only_while_they_are_read(world: Any) -> None:
    mount = world.mount(1)
    size = 4 * PIECE_SIZE
    objects = mount.files.objects
    gets = gets_of(mount)
    burst = MAX_PREFETCH_CREDIT // size
    slices = [await objects.write(world.node, 0, size, lambda _, length: bytes(length)) for _ in range(2 * burst)]

    async def count_prefetched(*, read: bool) -> int:
        count = 0
        for each in slices:
            gets.clear()
            objects.downloads.prefetch(world.node, each)
            await asyncio.gather(*[each.task for each in objects.downloads._downloads])
            count += len(gets)
            if read:
                await objects.read(world.node, each, 0, size)
            objects.downloads.cancel(world.node)
        return count

    assert await count_prefetched(read=True) == len(slices)
    assert await count_prefetched(read=False) == burst
    assert await count_prefetched(read=True) > burst
