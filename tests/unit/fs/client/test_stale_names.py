"""Replay the kernel's requests for system calls that use a stale name. The kernel retries only once after ESTALE."""

from __future__ import annotations

import errno
import stat
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.fs.mount.fuse_ops import FilesystemOperations
from curve_storage.fs.mount.kernel_cache import CacheTimeouts, KernelCache
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.directories import CreateInode, Rename
from curve_storage.fuse import abi
from curve_storage.fuse.abi import Opcode
from curve_storage.fuse.request import Request


class Mounts:
    """One mount that receives the requests of a thread while its clock stands still, and one that changes names."""

    def __init__(self, world: Any) -> None:
        self._numbers, self._files = world.numbers, world.mount(1).files
        self.other = world.mount(2).files.metadata
        self._files.clock = SimpleNamespace(monotonic=lambda: 0.0, wall=lambda: 1.0)
        self._files.kernel.expire_names = lambda _: None
        self.start(inherited=False)

    def start(self, *, inherited: bool) -> None:
        cache = KernelCache(self._files, CacheTimeouts(), inherited=inherited)
        self._operations = FilesystemOperations(self._files, cache=cache)
        self._operations.granted = int(abi.Init.HAS_EXPIRE_ONLY)

    async def ask(self, opcode: int, ino: int, body: bytes = bytes(16)) -> int | None:
        """Send a request, and return its error number or 0."""
        request = Request(next(self._numbers), False, 0, 0, pid=7)
        try:
            reply = await self._operations.handlers[opcode](self._operations, request, ino, memoryview(body))
        except OSError as error:
            return error.errno
        return reply if isinstance(reply, int) else 0

    async def look_up(self, name: bytes, parent: int = ROOT_INO) -> int | None:
        return await self.ask(Opcode.LOOKUP, parent, name + b"\0")

    async def create_cached(self, name: bytes, kind: int = stat.S_IFREG, parent: int = ROOT_INO) -> int:
        reply = await self.other.execute(parent, CreateInode(parent, name, kind | 0o700, 0, 0, 0, 1))
        assert await self.look_up(name, parent) == 0
        return reply.inode.ino

    async def rename(self, source: bytes, target: bytes) -> None:
        await self.other.execute(ROOT_INO, Rename(ROOT_INO, source, ROOT_INO, target, 2, False, False))


@pytest.fixture
async def mounts(world: Any) -> Mounts:
    return Mounts(world)


async def test_retried_open_truncates_a_replacement_whose_former_name_is_cached(mounts: Mounts) -> None:
    old, new = await mounts.create_cached(b"a"), await mounts.create_cached(b"b")
    await mounts.rename(b"b", b"a")
    assert await mounts.ask(Opcode.OPEN, old) == errno.ESTALE
    assert [await mounts.look_up(b"a"), await mounts.ask(Opcode.OPEN, new)] == [0, 0]
    assert await mounts.ask(Opcode.SETATTR, new, abi.SETATTR_IN.pack(abi.SetAttr.SIZE, *[0] * 15)) == 0


async def test_retried_link_accepts_a_replacement_whose_former_name_is_cached(mounts: Mounts) -> None:
    async def link(ino: int) -> int | None:
        assert await mounts.look_up(b"link") == errno.ENOENT
        return await mounts.ask(Opcode.LINK, ROOT_INO, abi.LINK_IN.pack(ino) + b"link\0")

    old, new = await mounts.create_cached(b"a"), await mounts.create_cached(b"b")
    await mounts.rename(b"b", b"a")
    assert [await link(old), await mounts.look_up(b"a"), await link(new)] == [errno.ESTALE, 0, 0]


async def test_retried_open_succeeds_if_the_file_is_replaced_again(mounts: Mounts) -> None:
    first, second, _ = [await mounts.create_cached(name) for name in (b"a", b"b", b"c")]
    await mounts.rename(b"b", b"a")
    assert [await mounts.ask(Opcode.OPEN, first), await mounts.look_up(b"a")] == [errno.ESTALE, 0]
    await mounts.rename(b"c", b"a")
    assert await mounts.ask(Opcode.OPEN, second) == 0
    assert await mounts.ask(Opcode.OPEN, second) == errno.ESTALE, "this is a new system call"


async def test_open_that_is_retried_because_its_directory_was_replaced_succeeds(mounts: Mounts) -> None:
    old, new = [await mounts.create_cached(name, stat.S_IFDIR) for name in (b"d", b"e")]
    file = await mounts.create_cached(b"a", parent=old)
    await mounts.other.execute(old, Rename(old, b"a", new, b"a", 2, False, False))
    await mounts.rename(b"e", b"d")
    assert await mounts.look_up(b"a", old) == errno.ESTALE
    assert [await mounts.look_up(b"a", new), await mounts.ask(Opcode.OPEN, file)] == [0, 0]


async def test_open_may_use_a_stale_name_from_the_previous_data_process(mounts: Mounts) -> None:
    file = await mounts.create_cached(b"a")
    await mounts.rename(b"a", b"b")
    mounts.start(inherited=True)
    assert [await mounts.look_up(b"b"), await mounts.ask(Opcode.OPEN, file)] == [0, errno.ESTALE]
