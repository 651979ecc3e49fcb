"""Test how a data process serves warm-up requests, and what `curve fs warmup` concludes from the replies."""

import asyncio
import os
from collections.abc import Callable
from typing import Any

import pytest

from curve_storage.errors import NoSpace
from curve_storage.fs.admin import warmup
from curve_storage.fs.client.cache import disk_cache
from curve_storage.fs.client.cache.warmer import CacheWarmer
from curve_storage.fs.protocol.model import PIECE_SIZE
from curve_storage.fs.protocol.warmup import XATTR_PREFIX, decode_request, encode_request
from tests.unit.fs.client.test_cache import DATA, gets_of


class Node:
    """A mount whose cache has room for one copy of the file, which `writer` has written."""

    def __init__(self, world: Any) -> None:
        self.writer = world.mount(1)
        world.cache_size = len(DATA) + PIECE_SIZE // 2
        self.mount = world.mount(2)
        self._ino = world.node
        self._loop = asyncio.get_running_loop()
        self.warmer = CacheWarmer(self.mount.files.cache, self.mount.files.metadata, self.mount.files.objects)

    def call_from_thread(self, coroutine: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(30)

    def getxattr(self, _path: str, name: bytes) -> Any:
        return self.call_from_thread(self.warmer.serve(self._ino, name))

    async def warm_up(self, after_fetch: Callable[[], Any] = lambda: asyncio.sleep(0)) -> int:
        (file,) = await asyncio.to_thread(warmup.warm_up, "file", lambda *_: self.call_from_thread(after_fetch()))
        return file.cached


@pytest.fixture
async def node(world: Any, monkeypatch: pytest.MonkeyPatch) -> Node:
    made = Node(world)
    await made.writer.write(DATA, flags=os.O_DSYNC)
    monkeypatch.setattr(os, "getxattr", made.getxattr)
    return made


async def test_warmup_caches_everything_although_the_write_queue_is_full(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_cache, "_MAX_PENDING_BYTES", 0)
    assert await node.warm_up() == len(DATA)
    gets = gets_of(node.mount)
    assert await node.mount.read() == DATA and not gets


@pytest.mark.parametrize(("piece", "cached"), [(1, PIECE_SIZE), (5, 77)])
async def test_check_counts_the_cached_part_of_a_file(node: Node, world: Any, piece: int, cached: int) -> None:
    await node.mount.files.read(world.node, piece * PIECE_SIZE, 1, 0)
    assert [file.cached for file in await asyncio.to_thread(warmup.check, "file")] == [cached]


async def test_warmup_replaces_corrupt_data(node: Node, world: Any) -> None:
    await node.warm_up()
    os.pwrite(node.mount.files.cache.files.find(world.node).descriptor, b"damage", 10)
    await node.warm_up()
    gets = gets_of(node.mount)
    assert await node.mount.read() == DATA and not gets


async def test_changed_file_is_reported_as_incomplete_and_then_replaces_its_old_version(node: Node) -> None:
    assert await node.warm_up(lambda: node.writer.write(b"new", flags=os.O_DSYNC)) == 0
    assert await node.warm_up() == len(DATA)
    assert await node.mount.read() == b"new" + DATA[3:]


async def test_warmup_fails_if_its_data_is_evicted_meanwhile(node: Node) -> None:
    with pytest.raises(NoSpace, match="displaced"):
        await node.warm_up(node.mount.files.cache.clear)


async def test_mount_refuses_to_fetch_a_file_that_is_larger_than_the_cache(node: Node, world: Any) -> None:
    await node.writer.write(b"x", 1 << 40, os.O_DSYNC)
    gets = gets_of(node.mount)
    with pytest.raises(OSError, match="No space"):
        await node.warmer.serve(world.node, encode_request("fetch", 0))
    assert not gets


@pytest.mark.parametrize("name", [b"", b"fetch", b"fetch.1", b"fetch.-4194304", b"evict.0", b"check." + b"0" * 20])
def test_malformed_request_is_refused(name: bytes) -> None:
    with pytest.raises(OSError, match="Invalid argument"):
        decode_request(XATTR_PREFIX + name)
