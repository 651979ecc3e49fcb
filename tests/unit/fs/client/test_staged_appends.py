"""A sole writer's appends are committed in batches, each exactly once, and overwrite nothing."""

import asyncio
import os
from typing import Any

import pytest

from curve_storage.fs.protocol.model import CHUNK_SIZE
from curve_storage.fs.protocol.requests.attributes import SetAttributes
from curve_storage.fs.protocol.requests.delegations import AcquireDelegation
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from curve_storage.fs.protocol.requests.slices import Append
from curve_storage.fuse.request import Request
from tests.unit.fs.client.test_write_delegations import record_commands, stored

FLAGS = os.O_WRONLY | os.O_APPEND


async def appender(world: Any, session: int, *lines: bytes) -> Any:
    mount = world.mount(session)
    mount.handle = await mount.open(FLAGS)
    for line in lines:
        await mount.write(line, flags=FLAGS)
    return mount


async def test_appends_after_the_first_share_one_command(world: Any) -> None:
    mount = await appender(world, 1)
    sent = record_commands(mount)
    lines = [b"line %d\n" % number for number in range(100)]
    for line in lines:
        await mount.write(line, flags=FLAGS)
    assert await mount.read() == b"".join(lines)
    await mount.files.close(world.node, mount.handle)
    assert sent == [Append, AcquireDelegation, Append] and not stored(world).delegated_to
    assert await world.mount(2).read() == b"".join(lines)


async def test_appends_of_two_mounts_keep_their_order(world: Any) -> None:
    one = await appender(world, 1, b"a", b"b", b"c")
    await appender(world, 2, b"d", b"e")
    await one.write(b"f", flags=FLAGS)
    assert await world.mount(3).read() == b"abcdef"


async def test_appends_and_other_writes_keep_their_order(world: Any) -> None:
    mount = await appender(world, 1, b"a", b"b")
    await mount.write(b"XYZ", offset=1)
    await mount.write(b"c", flags=FLAGS)
    assert await mount.read() == await world.mount(2).read() == b"aXYZc"


@pytest.mark.parametrize("size", [0, CHUNK_SIZE - 7], ids=["within a chunk", "moved across a chunk boundary"])
async def test_appends_overwrite_nothing_after_the_delegation_was_revoked(world: Any, size: int) -> None:
    await world.mount(3).files.flush_and_execute(0, SetAttributes(world.node, 1, size=size))
    late = await appender(world, 1, b"a", b"la", b"te")
    del world.mounts[1]
    world.wait(int(LEASE_TTL) + 1)
    await appender(world, 2, b"BBBB")
    assert await late.files.read(world.node, size, 99, FLAGS) == b"aBBBBlate"
    assert stored(world).size == size + 9


@pytest.mark.parametrize("is_staged", [True, False], ids=["staged", "only its marker is staged"])
@pytest.mark.parametrize("restarts", [1, 2])
async def test_resent_append_is_made_once(world: Any, is_staged: bool, restarts: int) -> None:
    first = await appender(world, 1, b"a", b"b")

    async def append(mount: Any, *, resent: bool) -> None:
        request = Request(1000, resent, 0, 0, 0)
        request.flags = FLAGS
        await asyncio.create_task(mount.requests.write(request, world.node, first.handle, 0, memoryview(b"c")))

    if is_staged:
        await append(first, resent=False)
    else:
        first.files.files[world.node].staging_files[-1].mark_append(1000)
    for generation in range(2, 2 + restarts):
        successor = world.mount(1, generation)
        await successor.flush()
    await append(successor, resent=True)
    assert await world.mount(2).read() == b"abc"
