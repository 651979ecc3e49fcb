"""A chunkserver's data port over real connections, and the requests that tests send to it."""

from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from curve_storage.block.chunkserver.integrity.repair import RemoteBlockFetcher, Repairer
from curve_storage.block.chunkserver.leader_client import LeaderClient
from curve_storage.block.chunkserver.service import ChunkService
from curve_storage.block.chunkserver.snapshot_service import SnapshotService
from curve_storage.block.chunkserver.statistics import IoStatistics
from curve_storage.clock import SystemClock
from curve_storage.consensus.api import Membership
from curve_storage.units import BLOCK_SIZE
from curve_storage.wire.channel import Channel, ChannelPool
from curve_storage.wire.messages import EXTENT, VECTOR, MessageType
from curve_storage.wire.server import Server
from curve_storage.wire.token import Keyring, TokenVerifier, volume_scope

VOLUME = 5


def block(number: int) -> bytes:
    return number.to_bytes(4, "little") * (BLOCK_SIZE // 4)


class Node:
    """A chunkserver data port backed by a fake Raft host that commits immediately."""

    def __init__(self, root: Path, parts: SimpleNamespace, node: int, keyring: Keyring, files: int = 8) -> None:
        self.parts = parts
        self.disk = parts.Disk(root, files=files)
        self.host = parts.FakeHost(node)
        self.copysets = self.disk.copysets
        self.keyring = keyring
        self.addresses: dict[int, str] = {}
        self.channels = ChannelPool(token=lambda: self.cluster_token, client=f"chunkserver {node}")
        self.cluster_token = self.token("cluster")
        book = SimpleNamespace(address=self.addresses.get)
        self.repairer = Repairer(node, RemoteBlockFetcher(self.channels, book))
        self.statistics = IoStatistics()
        self.service = ChunkService(
            self.host,
            self.copysets,
            self.disk.pool,
            self.disk.monitor,
            self.repairer,
            LeaderClient(self.channels, book),
            self.statistics,
            SystemClock(),
        )
        self.service.context.loading = False
        self.server = Server(verifier=TokenVerifier(keyring, SystemClock()))
        self.service.register(self.server)
        SnapshotService(self.host, self.service).register(self.server)
        self.clients: list[ChannelPool] = []
        self.address = ""
        self.seq = 0

    def token(self, scope: str, epoch: int = 1, rights: str = "rw") -> bytes:
        return self.keyring.sign(scope, epoch=epoch, rights=rights, expires=SystemClock().wall() + 600)  # type: ignore[arg-type]

    async def start(self) -> None:
        self.address = f"127.0.0.1:{await self.server.start('127.0.0.1', 0)}"
        self.copysets.create(self.parts.GROUP, Membership(voters=(self.host.member_id,)), self.host)
        self.machine.allocations.add(self.parts.ALLOCATIONS)

    async def stop(self) -> None:
        for pool in [*self.clients, self.channels]:
            await pool.close()
        await self.service.stop()
        await self.server.stop()

    def client(self, scope: str = volume_scope(VOLUME), epoch: int = 1, rights: str = "rw") -> Channel:
        token = self.token(scope, epoch, rights)
        pool = ChannelPool(token=lambda: token, client="test")
        self.clients.append(pool)
        return pool.channel(self.address)

    @property
    def machine(self) -> Any:
        return self.copysets.by_group[self.parts.GROUP]

    def meta(self, chunk: int, offset: int, length: int, **keys: int) -> bytes:
        self.seq += 1
        return self.parts.chunk_meta(chunk, offset, length, keys.pop("seq", self.seq), **keys).pack()


@pytest.fixture(name="node")
async def running_node(tmp_path: Path, parts: SimpleNamespace) -> AsyncIterator[Node]:
    made = Node(tmp_path / "data", parts, 1, Keyring.generate())
    await made.start()
    yield made
    await made.stop()
    assert not made.disk.failures


def packed(**fields: Any) -> bytes:
    return msgspec.msgpack.encode(fields)


async def call(channel: Channel, kind: MessageType, meta: bytes, payload: bytes = b"") -> bytes:
    return bytes((await channel.call(kind, meta, payload, timeout=30)).payload)


async def write(node: Node, channel: Channel, chunk: int, offset: int, data: bytes, **keys: int) -> None:
    await call(channel, MessageType.CHUNK_WRITE, node.meta(chunk, offset, len(data), **keys), data)


async def read(node: Node, channel: Channel, chunk: int, offset: int, length: int, **keys: int) -> bytes:
    return await call(channel, MessageType.CHUNK_READ, node.meta(chunk, offset, length, **keys))


def vector(
    node: Node, extents: list[tuple[int, int, int]], *, low: int = 1, reading: bool = False, **keys: int
) -> bytes:
    """Pack the header of a vectored request. Each extent is (chunk, offset, length)."""
    fields = {"epoch": 1, "generation": 1, **keys}
    head = VECTOR.pack(node.parts.GROUP, VOLUME, fields["epoch"], fields["generation"], 0, 0 if reading else low)
    body = b""
    for chunk, offset, length in extents:
        node.seq += not reading
        body += EXTENT.pack(chunk, 0 if reading else node.seq, offset, length)
    return head + body
