"""Test FUSE requests that take several metadata commands, or that the kernel resends after a data process has crashed.

The file system has one file, named "file". Two mounts use it, so that one can see what the other has committed.
"""

import asyncio
import os
import stat

import pytest

from curve_storage.fs.protocol.model import ROOT_INO, Inode
from curve_storage.fs.protocol.requests.attributes import GetInode, SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fuse import abi
from curve_storage.fuse.request import Request
from tests.unit.fs.conftest import Mount, World

FUSE_REQUEST_ID = 1000
"""The ID of the request under test. The kernel uses the same one when it resends the request."""


@pytest.fixture
def first(world: World) -> Mount:
    """Return the data process that receives the request under test."""
    return world.mount(session=1)


@pytest.fixture
def other(world: World) -> Mount:
    """Return a mount on another node."""
    return world.mount(session=2)


def start_successor(world: World) -> Mount:
    """Start the data process that replaces `first`."""
    return world.mount(session=1, generation=2)


def fuse_request(*, resent: bool) -> Request:
    return Request(FUSE_REQUEST_ID, resent=resent, uid=0, gid=0, pid=0)


async def create_with_truncation(mount: Mount, *, resent: bool = False, open_flags: int = 0) -> None:
    """Send the CREATE request of `open("file", "w")`. As the file exists, it takes CreateInode and SetAttributes."""
    umask = 0
    body = abi.CREATE_IN.pack(os.O_WRONLY | os.O_CREAT | os.O_TRUNC, stat.S_IFREG, umask, open_flags) + b"file\0"
    handler = mount.requests.handlers[abi.Opcode.CREATE]
    # Each request has its own task, as in a FUSE session.
    await asyncio.ensure_future(handler(mount.requests, fuse_request(resent=resent), ROOT_INO, memoryview(body)))


# ---- A CREATE that is resent


async def crash_during_create(mount: Mount, *, after: type[Command]) -> None:
    """Abandon a CREATE request as soon as the metaserver has applied a command of the type `after`."""

    async def crash(command: Command) -> None:
        if isinstance(command, after):
            raise asyncio.CancelledError

    mount.calls.after = crash
    with pytest.raises(asyncio.CancelledError):
        await create_with_truncation(mount)


async def resend_create(world: World) -> Mount:
    """Let a new data process handle the resent CREATE request, and return that process."""
    successor = start_successor(world)
    # Until a process has answered the resent requests, it has the metaserver keep the replies to its predecessor.
    successor.files.metadata.settled = lambda: False
    await create_with_truncation(successor, resent=True)
    return successor


async def test_resent_create_truncates_if_the_first_attempt_did_not(world: World, first: Mount, other: Mount) -> None:
    await other.write(b"old", flags=os.O_DSYNC)
    await crash_during_create(first, after=CreateInode)
    await other.write(b"newer", flags=os.O_DSYNC)

    successor = await resend_create(world)

    assert await other.read(os.O_DIRECT) == b""
    assert await successor.read(os.O_DIRECT) == b""


async def test_resent_create_does_not_truncate_a_second_time(world: World, first: Mount, other: Mount) -> None:
    await other.write(b"old", flags=os.O_DSYNC)
    await crash_during_create(first, after=SetAttributes)
    await other.write(b"newer", flags=os.O_DSYNC)

    successor = await resend_create(world)

    assert await other.read(os.O_DIRECT) == b"newer"
    assert await successor.read(os.O_DIRECT) == b"newer"


# ---- A CREATE that truncates a file with privileges


@pytest.fixture
async def privileged_file(world: World, other: Mount) -> None:
    """Give the file data, the setuid bit and a capability."""
    await other.write(b"old", flags=os.O_DSYNC)
    await other.files.change_inode(world.node, SetAttributes(world.node, time=1, mode=0o4755), 0)
    await other.files.change_inode(world.node, SetXattr(world.node, b"security.capability", b"all", time=1), 0)


async def get_inode(world: World, mount: Mount) -> Inode:
    return await mount.files.query_inode(world.node, GetInode(world.node))


@pytest.mark.usefixtures("privileged_file")
@pytest.mark.parametrize(
    ("open_flags", "expected_mode"), [(0, 0o4755), (abi.OPEN_KILL_SUIDGID, 0o755)], ids=["kept", "cleared"]
)
async def test_truncating_create_clears_setuid_only_if_the_kernel_asks(
    world: World, first: Mount, other: Mount, open_flags: int, expected_mode: int
) -> None:
    await create_with_truncation(first, open_flags=open_flags)
    inode = await get_inode(world, other)
    assert stat.S_IMODE(inode.mode) == expected_mode


@pytest.mark.usefixtures("privileged_file")
@pytest.mark.parametrize("open_flags", [0, abi.OPEN_KILL_SUIDGID])
async def test_truncating_create_always_removes_capabilities(
    world: World, first: Mount, other: Mount, open_flags: int
) -> None:
    await create_with_truncation(first, open_flags=open_flags)
    inode = await get_inode(world, other)
    assert inode.xattr_list_size == 0


# ---- A WRITE that is resent


@pytest.fixture
async def successor_after_resent_write(world: World, first: Mount) -> Mount:
    """Return a new data process that has answered a resent write, which its predecessor had already staged."""
    handle = await first.open()
    await first.write(b"data")
    first.files.stop()
    successor = start_successor(world)
    await successor.flush()
    write = successor.requests.write(fuse_request(resent=True), world.node, handle, 0, memoryview(b"data"))
    await asyncio.create_task(write)
    return successor


@pytest.mark.usefixtures("successor_after_resent_write")
async def test_resent_write_is_visible_to_other_mounts_when_it_is_answered(other: Mount) -> None:
    assert await other.read() == b"data"


async def test_resent_write_leaves_nothing_staged_that_could_undo_a_later_truncation(
    world: World, successor_after_resent_write: Mount, other: Mount
) -> None:
    await other.files.flush_and_execute(0, SetAttributes(world.node, time=1, size=0))
    await successor_after_resent_write.flush()
    assert await other.read(os.O_DIRECT) == b""
