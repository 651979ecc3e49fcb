"""A file's data is stored before a rename or a link gives it a new name."""

import asyncio
import errno
import os
import stat
from typing import Any

import pytest

from curve_storage.clock import SystemClock
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.mount.publishing import Publisher
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.attributes import PeekInode, SetAttributes
from curve_storage.fs.protocol.requests.base import RequestHeader
from curve_storage.fs.protocol.requests.directories import CreateInode, Link, ListDirectory, Lookup, Remove, Rename
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.fs.protocol.requests.slices import HasWriteErrors, SetWriteError, Write
from curve_storage.fuse import abi
from curve_storage.fuse.abi import Opcode
from curve_storage.fuse.request import Request
from curve_storage.units import MiB
from tests.support.lease_client import DIRECTORY

REQUESTS = {
    "rename": (Opcode.RENAME, lambda _: abi.LINK_IN.pack(ROOT_INO) + b"file\0other\0"),
    "exchange": (Opcode.RENAME2, lambda _: abi.RENAME2_IN.pack(ROOT_INO, abi.RENAME_EXCHANGE, 0) + b"other\0file\0"),
    "link": (Opcode.LINK, lambda ino: abi.LINK_IN.pack(ino) + b"second\0"),
}
DIRECTORY_REQUESTS = {
    "directory": (Opcode.RENAME, lambda _: abi.LINK_IN.pack(ROOT_INO) + b"tmp\0done\0"),
    "exchange with a directory": (
        Opcode.RENAME2,
        lambda _: abi.RENAME2_IN.pack(ROOT_INO, abi.RENAME_EXCHANGE, 0) + b"other\0tmp\0",
    ),
}
ALL_REQUESTS = REQUESTS | DIRECTORY_REQUESTS


async def mount_with_staged_write(world: Any) -> Any:
    mount = world.mount(1)
    await mount.files.change_inode(ROOT_INO, CreateInode(ROOT_INO, b"other", stat.S_IFREG, 0, 0, 0, 1), 0)
    await mount.open()
    await mount.write(b"new")
    assert mount.files.files[world.node].staging_files
    return mount


async def publish(world: Any, mount: Any, how: str) -> None:
    opcode, body = ALL_REQUESTS[how]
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


async def create(mount: Any, parent: int, name: bytes, kind: int = stat.S_IFDIR) -> int:
    return int((await mount.files.change_inode(parent, CreateInode(parent, name, kind, 0, 0, 0, 1), 0)).ino)


async def mount_with_tree(world: Any, *, is_below: bool) -> Any:
    """Return a mount that has created `other` and `tmp/sub`. With `is_below`, the file is moved to the latter."""
    mount = world.mount(1)
    await create(mount, ROOT_INO, b"other", stat.S_IFREG)
    directory = await create(mount, await create(mount, ROOT_INO, b"tmp"), b"sub")
    if is_below:
        await mount.files.metadata.execute(ROOT_INO, Rename(ROOT_INO, b"file", directory, b"file", 1))
    return mount


async def write_and_exit(mount: Any) -> None:
    handle = await mount.open()
    await mount.write(b"new", handle=handle)
    await mount.release(handle)


async def lose_writes(mount: Any) -> None:
    accept, mount.calls.before = mount.calls.before, refuse_writes
    await write_and_exit(mount)
    mount.calls.before = accept


async def truncate(world: Any, mount: Any, size: int) -> None:
    await mount.files.flush_and_execute(next(world.numbers), SetAttributes(world.node, 1, size=size))


@pytest.mark.parametrize("remedy", ["rewrite", "fsync"])
@pytest.mark.parametrize("session", [1, 2], ids=["same node", "other node"])
@pytest.mark.parametrize("how", ALL_REQUESTS)
async def test_lost_writes_prevent_every_new_name(world: Any, how: str, session: int, remedy: str) -> None:
    await lose_writes(await mount_with_tree(world, is_below=how in DIRECTORY_REQUESTS))
    mount = world.mounts.get(session) or world.mount(session)
    for _ in range(3):
        with pytest.raises(OSError, match="No space"):
            await publish(world, mount, how)
    if remedy == "rewrite":
        await truncate(world, mount, 0)
        await write_and_exit(mount)
    else:
        with pytest.raises(OSError, match="No space"):
            await mount.sync(await mount.open())
    await publish(world, mount, how)


@pytest.mark.parametrize("how", ALL_REQUESTS)
async def test_loss_that_only_this_node_knows_prevents_a_new_name_after_a_restart(world: Any, how: str) -> None:
    mount = await mount_with_tree(world, is_below=how in DIRECTORY_REQUESTS)
    mount.files.handles.record_error(world.node, errno.EIO)
    mount = world.mount(1, generation=2)
    for _ in range(2):
        with pytest.raises(OSError, match="Input/output"):
            await publish(world, mount, how)
    await truncate(world, mount, 0)
    await publish(world, mount, how)


async def test_file_with_lost_writes_can_be_replaced_and_blocks_no_other_directory(world: Any) -> None:
    mount = await mount_with_tree(world, is_below=False)
    await lose_writes(mount)
    await publish(world, mount, "directory")
    await mount.requests._move(Request(99, False, 0, 0, 0), ROOT_INO, ROOT_INO, [b"other", b"file"], 0)


@pytest.mark.parametrize("remedy", ["remove", "rewrite"])
async def test_directory_is_not_listed_once_the_loss_has_ended(world: Any, remedy: str) -> None:
    mount = await mount_with_tree(world, is_below=False)
    await lose_writes(mount)
    if remedy == "remove":
        await mount.files.metadata.execute(ROOT_INO, Remove(ROOT_INO, b"file", False, 1))
    else:
        await truncate(world, mount, 0)
    await publish(world, mount, "directory")
    assert not [query for query in mount.calls.queries if isinstance(query, ListDirectory)]


@pytest.mark.parametrize("files", [1, 100])
async def test_rename_of_a_directory_takes_two_queries_whatever_its_size(world: Any, files: int) -> None:
    mount = world.mount(1)
    directory = await create(mount, ROOT_INO, b"tmp")
    for number in range(files):
        await create(mount, directory, b"%d" % number, stat.S_IFREG)
    mount.calls.queries.clear()
    await publish(world, mount, "directory")
    assert [type(query) for query in mount.calls.queries] == [Lookup, HasWriteErrors]


async def test_rename_of_a_file_that_the_kernel_has_looked_up_needs_no_query(world: Any) -> None:
    mount = await mount_with_tree(world, is_below=False)
    await mount.requests._lookup(Request(98, False, 0, 0, os.getpid()), ROOT_INO, memoryview(b"file\0"))
    mount.calls.queries.clear()
    await publish(world, mount, "rename")
    assert not mount.calls.queries


@pytest.mark.parametrize(
    ("is_below", "size", "is_written_back"), [(True, MiB, True), (False, MiB, False), (False, 10, True)]
)
async def test_mapped_pages_are_stored_before_their_directory_is_renamed(
    world: Any, is_below: bool, size: int, is_written_back: bool
) -> None:
    """A file elsewhere keeps its pages, unless it is so small that listing the directory would cost more."""
    mount = await mount_with_tree(world, is_below=is_below)
    await truncate(world, mount, size)
    await mount.open()
    loop = asyncio.get_running_loop()

    def write_back(ino: int) -> None:
        asyncio.run_coroutine_threadsafe(mount.files.write_back(999, ino, 0, memoryview(b"mapped!"), 0), loop).result()

    mount.files.kernel.invalidate_pages = write_back
    await publish(world, mount, "directory")
    assert bool(world.query(RequestHeader(1, 1, 0), PeekInode(world.node)).inode.stored_bytes) == is_written_back


async def test_lost_writes_prevent_a_rename_under_a_lease(world: Any, mount: Any) -> None:
    one = await mount(1)
    work = await one.busy_in(b"a")
    ino = await one.make(work, b"tmp")
    await one.do(ino, SetWriteError(ino, errno.EIO))
    one.link.commands.clear()
    with pytest.raises(OSError, match="Input/output"):
        await one.do(work, Rename(work, b"tmp", work, b"done", 1))
    assert not [command for _, command in one.link.commands if isinstance(command, Rename)]
    assert await one.names(work) == [b"tmp"]


@pytest.mark.parametrize("renamed", ["file", "directory"])
async def test_rejected_journal_prevents_a_rename(world: Any, mount: Any, renamed: str) -> None:
    one = await mount(1)
    await one.behind.execute(ROOT_INO, RenewSession(limit=60_000))
    work = await one.busy_in(b"a")
    directory = await one.make(work, b"directory", DIRECTORY)
    ino = await one.make(directory, b"file")
    await one.behind.sync(work)
    one.link.up.clear()
    await one.write(ino, b"lost")
    world.wait(61)
    one.link.up.set()
    await one.behind.sync(ROOT_INO)
    objects = world.mount(2).files.objects
    publisher = Publisher(Filesystem(one.behind, objects, world.folder / "mount1", SystemClock()))
    parent = directory if renamed == "file" else work
    for _ in range(2):
        with pytest.raises(OSError, match="Input/output"):
            await asyncio.create_task(publisher.prepare(parent, renamed.encode(), is_known_file=renamed == "file"))
