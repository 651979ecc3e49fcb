"""Test failover between two object servers over TCP, with an in-memory MDS and volume."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.errors import InUse, Unavailable
from curve_storage.fs.objectserver import daemon
from curve_storage.fs.objectserver.config import ObjectServerConfig, VolumeConfig
from curve_storage.fs.objectserver.daemon import ObjectServer
from curve_storage.fs.objectserver.volume_backend.layout import Layout
from curve_storage.objectstore import protocol
from curve_storage.objectstore.api import MARKER_NAME
from curve_storage.objectstore.objectserver_client import ObjectServerClient
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.units import BLOCK_SIZE, MAX_OBJECT_SIZE, GiB
from curve_storage.wire.channel import ChannelPool
from tests.support.memory_blocks import MemoryBlocks
from tests.support.ports import free_ports

NAME = f"{5:016x}/old"


class Blocks(MemoryBlocks):
    volume_id = 7
    epoch = 0

    async def close(self, grace: float) -> None:
        pass


class Mds:
    def __init__(self, rig: Rig, caller: str) -> None:
        self.namespace = self
        self._rig = rig
        self._caller = caller

    async def GetVolume(self, request: Any, timeout: float) -> Any:
        if self._caller in self._rig.cut_off:
            raise Unavailable("no MDS answers")
        return pb.VolumeReply(volume=pb.Volume(holder=holder_messages.encode(self._rig.attached)))

    async def AttachVolume(self, request: Any, timeout: float) -> Any:
        rig = self._rig
        assert request.volume.id == 7, "another volume may have its path"
        if rig.attached:
            raise InUse("it is attached")
        rig.attached, rig.epoch, rig.blocks.fenced = holder_messages.decode(request.holder), rig.epoch + 1, True
        rig.blocks = Blocks(GiB, content=rig.blocks.content)
        return pb.AttachVolumeReply(epoch=rig.epoch)

    async def ReleaseVolume(self, request: Any, timeout: float) -> None:
        if self._rig.attached == holder_messages.decode(request.holder):
            self._rig.attached = None

    async def close(self) -> None:
        pass


class Rig:
    """Two object servers that share a volume, which is initially attached to `first`."""

    def __init__(self) -> None:
        self.first, self.second = (f"127.0.0.1:{port}" for port in free_ports(2))
        self.attached = None
        self.epoch = 0
        self.blocks = Blocks(GiB)
        self.cut_off = set[str]()
        self.servers: dict[str, ObjectServer] = {}
        self.pools: list[ChannelPool] = []

    async def start(self, address: str) -> None:
        volume = VolumeConfig(path="/store", id=7, mds=["mds:1"], service=self.second)
        config = ObjectServerConfig(volume=volume, listen=address, advertise=address, http="127.0.0.1:0")
        mds: Any = Mds(self, address)
        self.servers[address] = ObjectServer(config, lambda client: Cluster(client, mds=mds))
        await self.servers[address].start()

    def pool(self) -> ChannelPool:
        self.pools.append(ChannelPool(token=None, client="test"))
        return self.pools[-1]

    def store(self, address: str) -> ObjectServerClient:
        return ObjectServerClient(address, 1, self.pool(), lambda: asyncio.sleep(0))

    def stall(self, kind: str) -> SimpleNamespace:
        """Block reads or allocating writes of the data area until the returned object's `over` event is set."""
        stall = SimpleNamespace(over=asyncio.Event(), waiting=0)

        async def before(what: str, offset: int, length: int) -> None:
            # Overwriting a block needs no space in the pool.
            in_use = offset // BLOCK_SIZE in self.blocks.content
            if what == kind and offset >= Layout().data(0) * BLOCK_SIZE and not (kind == "write" and in_use):
                stall.waiting += 1
                await stall.over.wait()

        self.blocks.before = before
        return stall


@pytest.fixture
async def rig(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    made = Rig()

    async def opened(*_: object, **__: object) -> Blocks:
        return made.blocks

    monkeypatch.setattr(BlockVolume, "open", opened)
    await made.start(made.first)
    await made.start(made.second)
    store = made.store(made.first)
    await store.prepare()
    await store.put(MARKER_NAME, b"mark")
    await store.put(NAME, b"old")
    yield made
    for pool in made.pools:
        await pool.close()
    for server in made.servers.values():
        await server.stop()


async def read(store: ObjectServerClient) -> bytes:
    for _ in range(5):
        with suppress(Unavailable):
            return await store.get(NAME, 0, 9)
    return await store.get(NAME, 0, 9)


@pytest.mark.parametrize("asked", ["first", "second"])
async def test_stale_attachment_of_server_restarted_at_same_address_is_replaced(rig: Rig, asked: str) -> None:
    killed = rig.attached
    await rig.servers[rig.first].stop()
    rig.attached = killed
    await rig.start(rig.first)
    assert await read(rig.store(getattr(rig, asked))) == b"old"


async def test_server_that_cannot_open_attached_volume_loses_it(rig: Rig) -> None:
    holder = rig.servers[rig.second].failover
    assert holder is not None
    rig.attached, rig.blocks.fenced, rig.cut_off = holder.identity, True, {rig.second}
    assert await read(rig.store(rig.first)) == b"old"


async def test_busy_object_server_keeps_the_volume(rig: Rig) -> None:
    stall = rig.stall("read")
    store = rig.store(rig.first)
    epoch = rig.epoch
    reads = asyncio.gather(
        *(store.get(NAME, 0, 9) for _ in range(daemon._MAX_INFLIGHT_REQUESTS)), return_exceptions=True
    )
    while stall.waiting < daemon._MAX_INFLIGHT_REQUESTS:
        await asyncio.sleep(0.001)
    ask = protocol.encode(protocol.ObjectRequest(1, NAME, 0, 9, suspect_holder=True))
    await asyncio.gather(rig.pool().channel(rig.second).call(protocol.GET, ask, timeout=30), return_exceptions=True)
    assert rig.epoch == epoch
    stall.over.set()
    assert set(await reads) == {b"old"}


@pytest.mark.parametrize("size", [1, MAX_OBJECT_SIZE])
async def test_reads_and_deletes_work_while_puts_wait_for_full_pool(rig: Rig, size: int) -> None:
    stall = rig.stall("write")
    store = rig.store(rig.first)
    data = bytes(size)
    puts: list[asyncio.Task[None]] = []
    # The footer of a large object is written separately.
    writes = 1 if size == 1 else 2
    while not any(put.done() for put in puts):
        puts.append(asyncio.create_task(store.put(f"{5:016x}/{len(puts)}", data)))
        while stall.waiting < writes * len(puts) and not puts[-1].done():
            await asyncio.sleep(0)
    try:
        assert await store.get(NAME, 0, 9) == b"old"
        await store.delete([NAME])
    finally:
        await rig.servers[rig.first].stop()
        await asyncio.gather(*puts, return_exceptions=True)
