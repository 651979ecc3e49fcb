"""Tests for vectored requests, which carry several reads or writes."""

from typing import Any

import pytest

from curve_storage.block.chunkserver.disk import chunk_file
from curve_storage.errors import (
    Fenced,
    InvalidArgument,
    NotLeader,
    PermissionDenied,
)
from curve_storage.units import BLOCK_SIZE
from curve_storage.wire.messages import MessageType
from tests.unit.block.chunkserver.data_port_node import (
    VOLUME,
    Node,
    block,
    call,
    packed,
    read,
    running_node,
    vector,
    write,
)

__all__ = ["running_node"]


async def test_vectors_are_applied_write_by_write_and_read_into_one_reply(node: Node) -> None:
    channel = node.client()
    extents = [(1, 0, BLOCK_SIZE), (2, 5 * BLOCK_SIZE, 2 * BLOCK_SIZE), (1, BLOCK_SIZE, BLOCK_SIZE)]
    data = block(1) + block(2) + block(3) + block(4)
    meta = vector(node, extents)
    await call(channel, MessageType.CHUNK_WRITEV, meta, data)
    assert await read(node, channel, 1, 0, 2 * BLOCK_SIZE) == block(1) + block(4)
    await write(node, channel, 1, 0, block(9))
    await call(channel, MessageType.CHUNK_WRITEV, meta, data)  # a late copy
    asked = [(1, 0, BLOCK_SIZE), (3, 0, BLOCK_SIZE), (2, 4 * BLOCK_SIZE, 3 * BLOCK_SIZE)]
    found = await call(channel, MessageType.CHUNK_READV, vector(node, asked, reading=True))
    assert found == block(9) + bytes(2 * BLOCK_SIZE) + block(2) + block(3), "unwritten chunks and blocks are zeros"


async def test_vectored_read_succeeds_without_page_cache_or_lease(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    channel = node.client()
    for number in range(8):
        await write(node, channel, 1, number * BLOCK_SIZE, block(number + 1))
    read_into = chunk_file.ChunkFile.read_into

    def cold(self: Any, offset: int, target: Any) -> bool:
        return offset % (2 * BLOCK_SIZE) == 0 and read_into(self, offset, target)

    monkeypatch.setattr(chunk_file.ChunkFile, "read_into", cold)
    asked = vector(node, [(1, number * BLOCK_SIZE, BLOCK_SIZE) for number in range(8)], reading=True)
    assert await call(channel, MessageType.CHUNK_READV, asked) == b"".join(map(block, range(1, 9)))
    node.host.leased = False
    assert await call(channel, MessageType.CHUNK_READV, asked) == b"".join(map(block, range(1, 9)))


async def test_vectors_are_checked_like_single_requests(node: Node) -> None:
    channel = node.client()
    one = [(1, 0, BLOCK_SIZE)]
    with pytest.raises(InvalidArgument, match="payload"):
        await call(channel, MessageType.CHUNK_WRITEV, vector(node, one), block(1) + block(2))
    with pytest.raises(InvalidArgument):
        await call(channel, MessageType.CHUNK_WRITEV, vector(node, []), b"")
    with pytest.raises(InvalidArgument):
        await call(channel, MessageType.CHUNK_WRITEV, vector(node, [(1, 100, BLOCK_SIZE)]), block(1))
    with pytest.raises(InvalidArgument):
        await call(channel, MessageType.CHUNK_READV, vector(node, 257 * one, reading=True))
    with pytest.raises(InvalidArgument, match="the batch reads"):
        await call(channel, MessageType.CHUNK_READV, vector(node, [(1, 0, 4 << 20), (1, 0, 4096)], reading=True))
    with pytest.raises(PermissionDenied):
        await call(node.client(rights="r"), MessageType.CHUNK_WRITEV, vector(node, one), block(1))
    await call(node.client("cluster"), MessageType.FENCE, packed(group=node.parts.GROUP, volume=VOLUME, epoch=2))
    with pytest.raises(Fenced):
        await call(channel, MessageType.CHUNK_WRITEV, vector(node, one), block(1))
    with pytest.raises(Fenced):
        await call(channel, MessageType.CHUNK_READV, vector(node, one, reading=True))
    node.host.leading = False
    node.machine.on_role(False, 2)
    with pytest.raises(NotLeader):
        await call(node.client(epoch=2), MessageType.CHUNK_WRITEV, vector(node, one, epoch=2), block(1))
