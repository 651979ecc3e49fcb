"""Test multi-command FUSE requests, including those that the kernel resends after a data process crash."""

from __future__ import annotations

import asyncio
import os
import stat
from typing import Any

import pytest

from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.attributes import GetInode, SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fuse import abi
from curve_storage.fuse.request import Request


@pytest.mark.parametrize(("after", "left"), [(CreateInode, b""), (SetAttributes, b"newer")])
async def test_resent_create_truncates_existing_file_only_once(world: Any, after: type, left: bytes) -> None:
    one = world.mount(1)
    other = world.mount(2)
    await other.write(b"old", flags=os.O_DSYNC)
    body = memoryview(abi.CREATE_IN.pack(os.O_WRONLY | os.O_CREAT | os.O_TRUNC, stat.S_IFREG, 0, 0) + b"file\0")

    async def dies(command: Command) -> None:
        if isinstance(command, after):
            raise asyncio.CancelledError

    one.calls.after = dies
    await asyncio.gather(one.requests._create(Request(1000, False, 0, 0, 0), ROOT_INO, body), return_exceptions=True)
    await other.write(b"newer", flags=os.O_DSYNC)
    successor = world.mount(1, generation=2)
    successor.files.metadata.settled = lambda: False
    await asyncio.create_task(successor.requests._create(Request(1000, True, 0, 0, 0), ROOT_INO, body))
    assert await other.read(os.O_DIRECT) == await successor.read(os.O_DIRECT) == left


@pytest.mark.parametrize(("how", "left"), [(0, 0o4755), (abi.OPEN_KILL_SUIDGID, 0o755)])
async def test_truncating_create_clears_privileges_of_existing_file(world: Any, how: int, left: int) -> None:
    one = world.mount(1)
    other = world.mount(2)
    name = b"security.capability"
    await other.write(b"old", flags=os.O_DSYNC)
    for command in (SetAttributes(world.node, 1, mode=0o4755), SetXattr(world.node, name, b"all", 1)):
        await other.files.change_inode(world.node, command, 0)
    body = memoryview(abi.CREATE_IN.pack(os.O_WRONLY | os.O_CREAT | os.O_TRUNC, stat.S_IFREG, 0, how) + b"file\0")
    await asyncio.create_task(one.requests._create(Request(1000, False, 0, 0, 0), ROOT_INO, body))
    inode = await other.files.query_inode(world.node, GetInode(world.node))
    assert (stat.S_IMODE(inode.mode), inode.xattr_list_size) == (left, 0)


async def test_resent_write_that_was_already_staged_is_committed_before_its_reply(world: Any) -> None:
    one = world.mount(1)
    other = world.mount(2)
    handle = await one.open()
    await one.write(b"data")
    one.files.stop()
    successor = world.mount(1, generation=2)
    await successor.flush()
    request = Request(1000, True, 0, 0, 0)
    await asyncio.create_task(successor.requests.write(request, world.node, handle, 0, memoryview(b"data")))
    assert await other.read() == b"data"
    await other.files.flush_and_execute(0, SetAttributes(world.node, 1, size=0))
    await successor.flush()
    assert await other.read(os.O_DIRECT) == b""
