"""A file's data is stored before a rename or a link gives it a new name."""

from __future__ import annotations

import asyncio
import errno
import stat
from typing import Any

import pytest

from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.attributes import PeekInode
from curve_storage.fs.protocol.requests.base import RequestHeader
from curve_storage.fs.protocol.requests.directories import CreateInode, Link, Lookup, Rename
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.fuse import abi
from curve_storage.fuse.abi import Opcode
from curve_storage.fuse.request import Request

REQUESTS = {
    "rename": (Opcode.RENAME, lambda _: abi.LINK_IN.pack(ROOT_INO) + b"file\0other\0"),
    "exchange": (Opcode.RENAME2, lambda _: abi.RENAME2_IN.pack(ROOT_INO, abi.RENAME_EXCHANGE, 0) + b"other\0file\0"),
    "link": (Opcode.LINK, lambda ino: abi.LINK_IN.pack(ino) + b"second\0"),
}


async def mount_with_staged_write(world: Any) -> Any:
    mount = world.mount(1)
    await mount.files.change_inode(ROOT_INO, CreateInode(ROOT_INO, b"other", stat.S_IFREG, 0, 0, 0, 1), 0)
    await mount.open()
    await mount.write(b"new")
    assert mount.files.files[world.node].staging_files
    return mount


async def publish(world: Any, mount: Any, how: str) -> None:
    opcode, body = REQUESTS[how]
    request = Request(next(world.numbers), False, 0, 0, 0)
    handler = mount.requests.handlers[opcode]
    await asyncio.create_task(handler(mount.requests, request, ROOT_INO, memoryview(body(world.node))))


async def refuse_writes(command: Any) -> None:
    if isinstance(command, Write):
        raise OSError(errno.ENOSPC, "no space")


@pytest.mark.parametrize("how", REQUESTS)
async def test_data_is_stored_before_the_new_name(world: Any, how: str) -> None:
    mount = await mount_with_staged_write(world)
    sizes = []

    async def record_size(command: Any) -> None:
        if isinstance(command, (Rename, Link)):
            sizes.append(world.query(RequestHeader(1, 1, 0), PeekInode(world.node)).inode.size)

    mount.calls.before = record_size
    await publish(world, mount, how)
    assert sizes == [3]


async def test_rename_fails_if_the_data_cannot_be_stored(world: Any) -> None:
    mount = await mount_with_staged_write(world)
    mount.calls.before = refuse_writes
    with pytest.raises(OSError, match="no space"):
        await publish(world, mount, "rename")
    assert world.query(RequestHeader(1, 1, 0), Lookup(ROOT_INO, b"other")).inode.ino != world.node


async def rename_directory_of_staged_file(world: Any, before: Any) -> None:
    """Rename the directory `tmp` to `done` while `tmp/file` has a staged write. `before` is called for each command."""
    mount = await mount_with_staged_write(world)
    directory = await mount.files.change_inode(ROOT_INO, CreateInode(ROOT_INO, b"tmp", stat.S_IFDIR, 0, 0, 0, 1), 0)
    await mount.files.metadata.execute(ROOT_INO, Rename(ROOT_INO, b"file", directory.ino, b"file", 1))
    mount.calls.before = before
    request = Request(next(world.numbers), False, 0, 0, 0)
    await asyncio.create_task(mount.requests._move(request, ROOT_INO, ROOT_INO, [b"tmp", b"done"], 0))


async def test_data_is_stored_before_its_directory_is_renamed(world: Any) -> None:
    sizes = []

    async def record_size(command: Any) -> None:
        if isinstance(command, Rename):
            sizes.append(world.query(RequestHeader(1, 1, 0), PeekInode(world.node)).inode.size)

    await rename_directory_of_staged_file(world, record_size)
    assert sizes == [3]


async def test_directory_is_not_renamed_if_the_data_cannot_be_stored(world: Any) -> None:
    with pytest.raises(OSError, match="no space"):
        await rename_directory_of_staged_file(world, refuse_writes)
    assert world.query(RequestHeader(1, 1, 0), Lookup(ROOT_INO, b"done")).errno == errno.ENOENT


@pytest.mark.parametrize("how", REQUESTS)
async def test_new_name_fails_once_for_each_loss_after_the_writer_has_exited(world: Any, how: str) -> None:
    mount = world.mount(1)
    await mount.files.change_inode(ROOT_INO, CreateInode(ROOT_INO, b"other", stat.S_IFREG, 0, 0, 0, 1), 0)
    mount.calls.before = refuse_writes
    for _ in range(2):
        handle = await mount.open()
        await mount.write(b"new", handle=handle)
        await mount.release(handle)
        with pytest.raises(OSError, match="No space"):
            await publish(world, mount, how)
    await publish(world, mount, how)
    with pytest.raises(OSError, match="No space"):
        await mount.sync(await mount.open())
