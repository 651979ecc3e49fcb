"""Test the one-second cache, filled by directory listings, of inodes that have no extended attributes."""

from __future__ import annotations

import os
import stat
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.fs.mount.xattr_cache import NegativeXattrCache
from curve_storage.fs.protocol.model import ROOT_INO, Inode
from curve_storage.fs.protocol.requests.attributes import SetXattr
from curve_storage.fuse import abi
from curve_storage.fuse.abi import Opcode
from curve_storage.fuse.request import Request


def inode(node: int, xattr_names: int = 0) -> Inode:
    return Inode(node, 0o100644, 0, 0, 1, 0, 0, 0, xattr_list_size=xattr_names)


@pytest.fixture
def clock() -> SimpleNamespace:
    clock = SimpleNamespace(time=10.0, monotonic=lambda: clock.time)
    return clock


def test_xattr_cache_entry_expires_one_second_after_request(clock: SimpleNamespace) -> None:
    listed = NegativeXattrCache(clock)
    listed.on_listing([inode(2), inode(3, 7)], requested_at=9.5)
    assert [listed.has_none(node) for node in (2, 3, 4)] == [True, False, False]
    clock.time = 10.6
    assert not listed.has_none(2)
    listed.on_listing([inode(4)], requested_at=10.6)
    listed.on_listing([inode(4, 7)], requested_at=10.6)
    assert not listed._without_xattrs


def test_listing_concurrent_with_xattr_change_is_not_cached(clock: SimpleNamespace) -> None:
    listed = NegativeXattrCache(clock)
    listed.on_listing([inode(2)], requested_at=10.0)
    with listed.changing(2):
        assert not listed.has_none(2)
        clock.time = 10.2
        listed.on_listing([inode(2)], requested_at=10.1)
    assert not listed.has_none(2)
    listed.on_listing([inode(2)], requested_at=10.1)
    assert not listed.has_none(2)


def test_older_listing_does_not_override_newer_one(clock: SimpleNamespace) -> None:
    listed = NegativeXattrCache(clock)
    listed.on_listing([inode(2, 7), inode(3)], requested_at=9.9)
    listed.on_listing([inode(2)], requested_at=9.8)
    assert [listed.has_none(node) for node in (2, 3)] == [False, True]


@pytest.mark.parametrize("how", ["LOOKUP", "GETATTR", "SETATTR", "LINK", "CREATE", "OPEN"])
async def test_returning_fresh_attributes_invalidates_xattr_cache(world: Any, clock: SimpleNamespace, how: str) -> None:
    """With an ACL, the group bits of the mode are its mask. Without the ACL they would admit the whole group."""
    requests, node = world.mount(1).requests, world.node
    requests._xattr_cache = NegativeXattrCache(clock)
    requests._files.clock = SimpleNamespace(monotonic=lambda: 9.9, wall=lambda: 1.0)

    async def ask(opcode: Opcode, node: int, body: bytes) -> Any:
        request = Request(next(world.numbers), False, 0, 0, 0)
        return await requests.handlers[opcode](requests, request, node, memoryview(body))

    await ask(Opcode.READDIRPLUS, ROOT_INO, abi.IO_IN_START.pack(0, 0, 4096))
    await world.mount(2).files.change_inode(node, SetXattr(node, b"user.a", b"new", 1), 0)
    assert await ask(Opcode.LISTXATTR, node, abi.XATTR_SIZE.pack(99, 0)) == b""
    about = {
        "LOOKUP": (ROOT_INO, b"file\0"),
        "LINK": (ROOT_INO, abi.LINK_IN.pack(node) + b"second\0"),
        "CREATE": (ROOT_INO, abi.CREATE_IN.pack(os.O_CREAT, stat.S_IFREG, 0, 0) + b"file\0"),
    }
    await ask(Opcode[how], *about.get(how, (node, bytes(abi.SETATTR_IN.size))))
    assert await ask(Opcode.GETXATTR, node, abi.XATTR_SIZE.pack(99, 0) + b"user.a\0") == b"new"
