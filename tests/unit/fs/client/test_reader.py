"""Test how many requests a read sends to the object store."""

import os
import random
from typing import Any

from curve_storage.units import KiB


async def test_slice_that_small_overwrites_have_cut_up_is_downloaded_once(world: Any) -> None:
    writer = world.mount(1)
    reader = world.mount(2)
    expected = bytearray(random.Random(1).randbytes(64 * KiB))
    await writer.write(bytes(expected), flags=os.O_DSYNC)
    for offset in range(100, 16 * KiB, KiB):
        expected[offset : offset + 3] = b"new"
        await writer.write(b"new", offset, flags=os.O_DSYNC)
    assert await reader.read() == expected
    assert reader.files.objects.stores.statistics[0].reads.total == 1
