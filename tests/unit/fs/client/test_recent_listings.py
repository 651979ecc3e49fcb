"""Test that repeated listings and lookups of missing names need no query, and are never stale."""

import asyncio
import errno
import os
import stat
from typing import Any

import pytest

from curve_storage.fs.mount import recent_listings, replies
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.directories import CreateInode, ListDirectory, Remove
from curve_storage.fuse import abi
from curve_storage.fuse.abi import Opcode
from curve_storage.fuse.request import Request

NAMES = {b"%d" % number for number in range(40)}


class Scene:
    """A mount whose clock stands still, and a directory with NAMES. `queries` counts what reaches the metaserver."""

    def __init__(self, world: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        self.queries = 0
        self.directory = 0
        self.world = world
        self.mount = world.mount(1)
        requests = self.mount.requests
        query = world.query
        requests._cache._now = requests._listings._now = lambda: self.now

        def counted(*given: Any) -> Any:
            self.queries += 1
            return query(*given)

        monkeypatch.setattr(world, "query", counted)

    async def create(self, parent: int, name: bytes, kind: int = stat.S_IFREG) -> int:
        """Create an inode without the knowledge of the FUSE handlers, as another mount would."""
        return (await self.mount.files.metadata.execute(parent, CreateInode(parent, name, kind, 0, 0, 0, 1))).inode.ino

    async def request(self, opcode: int, ino: int, body: bytes) -> Any:
        request = Request(next(self.world.numbers), False, 0, 0, os.getpid())
        requests = self.mount.requests
        return await asyncio.create_task(requests.handlers[opcode](requests, request, ino, memoryview(body)))

    async def look_up(self, name: bytes) -> Any:
        return await self.request(Opcode.LOOKUP, self.directory, name + b"\0")

    async def list(self, pages: int = 100) -> set[bytes]:
        """List the directory in pages of 4 KiB, and return the names other than "." and ".."."""
        names = []
        after = 0
        for _ in range(pages):
            page = await self.request(Opcode.READDIRPLUS, self.directory, abi.IO_IN.pack(0, after, 4096, 0, 0, 0, 0))
            if not page:
                break
            while page:
                _, after, length, _ = abi.DIRENT.unpack_from(page, replies.ENTRY_SIZE)
                page = page[replies.ENTRY_SIZE + abi.DIRENT.size :]
                names.append(page[:length])
                page = page[length + -length % 8 :]
        assert names[:2] == [b".", b".."] and len(set(names)) == len(names)
        return set(names[2:])


@pytest.fixture
async def scene(world: Any, monkeypatch: pytest.MonkeyPatch) -> Scene:
    made = Scene(world, monkeypatch)
    made.directory = await made.create(ROOT_INO, b"directory", stat.S_IFDIR)
    for name in sorted(NAMES):
        await made.create(made.directory, name)
    assert await made.list() == NAMES
    made.queries = 0
    return made


async def test_repeated_listing_and_missing_name_need_no_query(scene: Scene) -> None:
    assert await scene.list() == NAMES and await scene.look_up(b".gitignore") == errno.ENOENT
    assert not scene.queries
    assert isinstance(await scene.look_up(b"7"), bytes)
    with pytest.raises(OSError, match="too long"):
        await scene.look_up(b"x" * 256)


@pytest.mark.parametrize("cause", ["invalidation", "timeout"])
async def test_change_by_another_mount_becomes_visible(scene: Scene, cause: str) -> None:
    await scene.create(scene.directory, b"new")
    if cause == "timeout":
        scene.now += recent_listings.REUSE_SECONDS
    else:
        await scene.mount.requests._cache.invalidate([scene.directory], [], {scene.directory})
    assert isinstance(await scene.look_up(b"new"), bytes) and await scene.list() == NAMES | {b"new"}


@pytest.mark.parametrize("opcode", [Opcode.MKDIR, Opcode.LINK, Opcode.UNLINK, Opcode.RENAME], ids=lambda op: op.name)
async def test_own_change_is_visible_at_once(scene: Scene, opcode: Opcode) -> None:
    body, expected = {
        Opcode.MKDIR: (abi.MKDIR_IN.pack(0o755, 0) + b"new", NAMES | {b"new"}),
        Opcode.LINK: (abi.LINK_IN.pack(scene.world.node) + b"new", NAMES | {b"new"}),
        Opcode.UNLINK: (b"7", NAMES - {b"7"}),
        Opcode.RENAME: (abi.LINK_IN.pack(scene.directory) + b"7\0new", NAMES - {b"7"} | {b"new"}),
    }[opcode]
    await scene.request(opcode, scene.directory, body + b"\0")
    assert await scene.list() == expected


async def test_partial_listing_hides_no_names(scene: Scene) -> None:
    scene.now += recent_listings.REUSE_SECONDS
    unlisted = NAMES - await scene.list(pages=1)
    assert isinstance(await scene.look_up(min(unlisted)), bytes) and await scene.list() == NAMES


async def test_listing_beyond_the_limit_is_not_kept(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_listings, "MAX_ENTRIES", len(NAMES) - 1)
    scene.now += recent_listings.REUSE_SECONDS
    assert await scene.list() == NAMES
    assert not scene.mount.requests._listings._count


async def test_late_page_does_not_complete_a_newer_listing(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    metadata = scene.mount.files.metadata
    pages = asyncio.Queue[asyncio.Event]()
    query = metadata.query

    async def delay_later_pages(ino: int, request: Any, **options: Any) -> Any:
        reply = await query(ino, request, **options)
        if isinstance(request, ListDirectory) and reply.is_last:
            pages.put_nowait(arrived := asyncio.Event())
            await arrived.wait()
        return reply

    scene.now += recent_listings.REUSE_SECONDS
    removed = min(NAMES - await scene.list(pages=1))
    with monkeypatch.context() as patch:
        patch.setattr(metadata, "query", delay_later_pages)
        slow = asyncio.create_task(scene.list())
        arrived = await pages.get()
    await metadata.execute(scene.directory, Remove(scene.directory, removed, False, 1))
    await scene.mount.requests._cache.invalidate([scene.directory], [], {scene.directory})
    scene.now += 0.01
    await scene.list(pages=1)
    arrived.set()
    await slow
    assert await scene.list() == NAMES - {removed}
