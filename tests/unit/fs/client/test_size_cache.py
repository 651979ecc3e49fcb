"""Test opening a file that grows on another mount, and the tracking of what the kernel knows about it."""

from __future__ import annotations

import errno
import os
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.fuse import abi
from curve_storage.fuse.request import Request


async def test_open_from_other_pid_namespace_gets_estale_at_most_once(world: Any) -> None:
    writer, reader = world.mount(1), world.mount(2)
    await writer.open()

    async def ask(opcode: int) -> bytes:
        request = Request(next(world.numbers), False, 0, 0, pid=0)
        return await reader.requests.handlers[opcode](reader.requests, request, world.node, memoryview(bytes(16)))

    async def kept_for() -> int:
        return abi.ATTR_OUT_HEAD.unpack_from(await ask(abi.Opcode.GETATTR))[0]

    assert await kept_for() == 1
    await writer.write(b"longer", flags=os.O_DSYNC)
    with pytest.raises(OSError) as raised:
        await ask(abi.Opcode.OPEN)
    assert raised.value.errno == errno.ESTALE
    assert await kept_for() == 0, "the next open would not learn of its size"
    # This open comes from another thread.
    await ask(abi.Opcode.OPEN)
    await writer.write(b"longer still", flags=os.O_DSYNC)
    # This is the kernel's retry of the first open.
    await ask(abi.Opcode.OPEN)


async def test_open_invalidates_attributes_unless_the_kernel_has_only_the_current_ones(world: Any) -> None:
    writer, reader, invalidated = world.mount(1), world.mount(2), []
    reader.files.kernel.invalidate_attributes = invalidated.append
    reader.requests._sizes._clock = SimpleNamespace(monotonic=lambda: 0.0)

    async def ask(opcode: int) -> None:
        request = Request(next(world.numbers), False, 0, 0, pid=0)
        await reader.requests.handlers[opcode](reader.requests, request, world.node, memoryview(bytes(16)))

    await writer.write(b"old", flags=os.O_DSYNC)
    await ask(abi.Opcode.GETATTR)
    await ask(abi.Opcode.OPEN)
    assert (await reader.read(), invalidated) == (b"old", [])
    await writer.write(b"new", flags=os.O_DSYNC)
    await ask(abi.Opcode.GETATTR)
    await ask(abi.Opcode.OPEN)
    assert (await reader.read(), invalidated) == (b"new", [world.node])
