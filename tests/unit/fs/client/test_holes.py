"""Test what a mount reports about holes, and how it admits writes into preallocated space."""

import errno
import os
from typing import Any

import pytest

from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.attributes import SetAttributes
from curve_storage.fs.protocol.requests.base import RequestHeader
from curve_storage.fs.protocol.requests.quotas import GetUsage, SetQuota
from curve_storage.fuse import abi
from curve_storage.fuse.request import Request
from curve_storage.units import KiB, MiB

REQUEST = Request(0, False, 0, 0, 0)


async def describe(mount: Any, ino: int) -> tuple[int, int]:
    """Return the bytes that `st_blocks` counts, and the offset of the first hole."""
    reply = await mount.requests._getattr(REQUEST, ino, memoryview(bytes(16)))
    return 512 * abi.ATTR.unpack_from(reply, abi.ATTR_OUT_HEAD.size)[2], await mount.files.seek(ino, 0, data=False)


async def test_file_has_no_holes_while_it_can_be_mapped_for_writing(world: Any) -> None:
    mount = world.mount(1)
    invalidated = list[int]()
    await mount.files.flush_and_execute(0, SetAttributes(world.node, 1, size=MiB))
    await mount.open(os.O_RDONLY)
    await mount.open(os.O_WRONLY)
    assert await describe(mount, world.node) == (0, 0)
    mount.files.kernel.invalidate_attributes = invalidated.append
    handle = await mount.open(os.O_RDWR)
    assert invalidated == [world.node]
    for each in (mount, successor := world.mount(1, 2)):
        assert await describe(each, world.node) == (MiB, MiB)
        assert await each.files.seek(world.node, 5, data=True) == 5
        with pytest.raises(OSError) as raised:
            await each.files.seek(world.node, MiB, data=True)
        assert raised.value.errno == errno.ENXIO
    successor.files.kernel.invalidate_attributes = invalidated.append
    await successor.release(handle)
    assert len(invalidated) == 2 and await describe(successor, world.node) == (0, 0)


@pytest.mark.parametrize("opened_before", [False, True])
async def test_full_quota_admits_exactly_the_writes_into_preallocated_space(world: Any, opened_before: bool) -> None:
    world.apply(RequestHeader(1, 1, 0), SetQuota(64 * KiB, None))
    one = world.mount(1)
    other = world.mount(2)
    await one.files.flush_and_execute(0, SetAttributes(world.node, 1, size=256 * KiB))
    handle = await other.open() if opened_before else 0
    await one.requests.fallocate(REQUEST, world.node, 0, 0, 64 * KiB, abi.Fallocate.KEEP_SIZE)
    assert await describe(one, world.node) == (64 * KiB, 0)
    handle = handle or await other.open()
    for number in range(8):
        await other.write(bytes([number]) * 64 * KiB, handle=handle)
    assert other.files.files[world.node].staging_files
    with pytest.raises(OSError) as raised:
        await other.write(b"x", 64 * KiB, handle=handle)
    assert raised.value.errno == errno.ENOSPC
    await other.sync(handle)
    assert await world.mount(3).read() == bytes([7]) * 64 * KiB + bytes(192 * KiB)
    assert (await one.files.metadata.query(ROOT_INO, GetUsage())).usage.bytes == 64 * KiB
