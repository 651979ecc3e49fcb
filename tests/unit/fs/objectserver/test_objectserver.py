"""Test an object server and its client over TCP."""

import asyncio
import gc
import shutil
import socket
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from curve_storage.errors import (
    ConfigError,
    Corruption,
    InUse,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from curve_storage.fs.objectserver.config import ObjectServerConfig
from curve_storage.fs.objectserver.daemon import ObjectServer
from curve_storage.fs.objectserver.directory_backend import DirectoryBackend
from curve_storage.fs.objectserver.service import ObjectService
from curve_storage.objectstore import directory, location, objectserver_client, protocol
from curve_storage.objectstore.api import MARKER_NAME, release_marker
from curve_storage.objectstore.objectserver_client import ObjectServerClient
from curve_storage.units import MiB
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Server
from curve_storage.wire.token import Keyring
from tests.support.frames import encode

NAME = f"{5:016x}/2_1_0_0"


class Rig:
    """An object server on a local directory, with helpers to create clients."""

    def __init__(self, folder: Path) -> None:
        self.data = folder / "data"
        self.keyring = Keyring.generate()
        self.data.mkdir()
        self.keyring.save(folder / "keyring")
        self.config = ObjectServerConfig(
            data=self.data, listen="127.0.0.1:0", http="127.0.0.1:0", keyring=folder / "keyring"
        )
        self.server = ObjectServer(self.config)
        self.pools: list[ChannelPool] = []

    def store(self, session: int, *, scope: str = "filesystem:1", rights: str = "rw", host: str = "127.0.0.1") -> Any:
        """Return a client for file system 1. Its first token has expired, so it must renew it."""
        tokens = [self.keyring.sign(scope, epoch=session, rights=rights, expires=time.time() + s) for s in (-1, 600)]

        async def renew() -> None:
            del tokens[:-1]

        self.pools.append(ChannelPool(token=lambda: tokens[0], client="test"))
        return ObjectServerClient(f"{host}:{self.server.port}", 1, self.pools[-1], renew)


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    made = Rig(tmp_path)
    await made.server.start()
    administrator = made.store(0)
    await administrator.prepare()
    await administrator.put(MARKER_NAME, b"mark")
    await made.store(5).put(NAME, b"0123456789")
    yield made
    for pool in made.pools:
        await pool.close()
    await made.server.stop()


async def test_objects_are_put_read_listed_and_deleted(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    store = rig.store(6)
    administrator = rig.store(0)
    large = bytes(range(256)) * (4 * MiB // 256)
    names = [f"{6:016x}/2_{number}_0_0" for number in range(3)]
    await asyncio.gather(*(store.put(name, large) for name in names * 2))
    assert await store.get(names[0], 0, 4 * MiB) == large and await store.get(NAME, 8, 5) == b"89"
    monkeypatch.setattr(directory, "LISTING_PAGE_SIZE", 2)
    assert await administrator.listing("") == [(NAME, 10), (names[0], 4 * MiB)]
    assert await administrator.listing(names[1]) == [(names[2], 4 * MiB), (MARKER_NAME, 4)]
    assert await administrator.listing(MARKER_NAME) == []
    await store.delete([names[0]] * protocol.MAX_DELETE_NAMES + [names[1]])
    await administrator.delete([NAME])
    for deleted in (NAME, names[1]):
        with pytest.raises(NotFound):
            await store.get(deleted, 0, 1)
    await administrator.clear()
    assert not list(rig.data.iterdir())


async def test_read_only_mount_learns_the_space_of_the_disk(rig: Rig) -> None:
    space = await rig.store(5, rights="r").space()
    assert 0 < space.free < space.total == space.limit == shutil.disk_usage(rig.data).total


async def test_a_released_mount_is_refused_also_after_a_restart(rig: Rig) -> None:
    await rig.store(0).put(release_marker(6), b"released")
    await rig.server.stop()
    rig.server = ObjectServer(rig.config)
    await rig.server.start()
    released = rig.store(6)
    other = rig.store(5)
    for refused in (
        released.get(NAME, 0, 1),
        released.delete([NAME]),
        released.put(f"{6:016x}/2_1_0_0", b"x"),
        other.delete([release_marker(6)]),
    ):
        with pytest.raises(PermissionDenied):
            await refused
    assert await other.get(NAME, 0, 2) == b"01"


@pytest.mark.medium
@pytest.mark.virtual_time
async def test_server_survives_garbage_collection_of_closed_connections(rig: Rig) -> None:
    """In the compiled build, a weak reference to a closed connection used to crash the process."""
    for session in range(6, 26):
        assert await rig.store(session).get(NAME, 0, 16 * 1024) == b"0123456789"
        await rig.pools.pop().close()
        await rig.store(5).put(NAME, b"0123456789")
        gc.collect()


async def test_token_is_limited_to_its_file_system_session_and_rights(rig: Rig) -> None:
    stranger = rig.store(5, scope="filesystem:2")
    reader = rig.store(5, rights="r")
    other = rig.store(6)
    for refused in (
        stranger.get(NAME, 0, 1), stranger.put(NAME, b"x"), stranger.delete([NAME]),
        rig.store(0, scope="filesystem:2").clear(), rig.store(5, scope="volume:1").get(NAME, 0, 1),
        reader.put(NAME, b"x"), reader.delete([NAME]), other.delete([NAME]), stranger.space(),
        other.put(NAME, b"x"), other.put(MARKER_NAME, b"x"), other.clear(), other.prepare(), other.listing(""),
    ):  # fmt: skip
        with pytest.raises(PermissionDenied):
            await refused
    assert await reader.get(NAME, 0, 99) == b"0123456789"


@pytest.mark.parametrize("name", ["../2/filesystem", "/etc/passwd", f"{5:016x}/../../x", f"{5:016x}/..", "", "a\0"])
async def test_object_names_cannot_escape_store_directory(rig: Rig, name: str) -> None:
    store = rig.store(0)
    for refused in (store.get(name, 0, 1), store.put(name, b"x"), store.delete([name]), store.delete([MARKER_NAME])):
        with pytest.raises(InvalidArgument):
            await refused


@pytest.mark.parametrize("folder_is_there", [False, True])
async def test_empty_data_disk_is_reported_as_unavailable_not_as_missing_object(
    rig: Rig, folder_is_there: bool
) -> None:
    shutil.rmtree(rig.data / "1")
    if folder_is_there:
        (rig.data / "1").mkdir()
    store = rig.store(5)
    for refused in (store.get(NAME, 0, 1), store.put(NAME, b"x"), store.delete([NAME]), rig.store(0).listing("")):
        with pytest.raises(Unavailable, match="does not find this file system"):
            await refused


async def test_object_corrupted_in_transit_is_not_stored(rig: Rig) -> None:
    with pytest.raises(Unavailable, match="corrupted in transit"):
        await rig.store(5)._call(protocol.PUT, protocol.ObjectRequest(1, NAME, checksum=1), b"x")
    assert (rig.data / "1" / NAME).read_bytes() == b"0123456789"


@pytest.mark.virtual_time
async def test_client_resolves_name_again_after_timeout(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = ["127.0.0.2"]
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _host, *rest, **more: resolve(addresses[-1], *rest, **more))
    monkeypatch.setattr(objectserver_client, "TIMEOUT", 0.5)
    store = rig.store(5, host="store.invalid")
    with socket.create_server(("127.0.0.2", rig.server.port)):
        with pytest.raises(Unavailable, match="timed out without a reply"):
            await store.get(NAME, 0, 1)
        addresses.append("127.0.0.1")
        monkeypatch.setattr(store, "_timeout", 30.0)
        assert await store.get(NAME, 0, 1) == b"0"


async def test_server_refuses_missing_or_locked_data_directory(rig: Rig) -> None:
    with pytest.raises(InUse):
        await ObjectServer(rig.config).start()
    with pytest.raises(ConfigError):
        await ObjectServer(rig.config.model_copy(update={"data": rig.data / "missing"})).start()


@pytest.mark.parametrize("wrong", ["curve://", "curve://host", "curve://host:6900/path", "curve://a/b:6900"])
def test_object_server_location_must_be_host_and_port(wrong: str) -> None:
    location.check("curve://host:6900")
    with pytest.raises(InvalidArgument):
        location.check(wrong)


async def test_one_way_get_requests_are_not_executed(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    store = rig.store(5)
    disk = asyncio.Event()
    waiting = []
    get = directory.DirectoryStore.get

    async def slow(*arguments: Any) -> bytes:
        waiting.append(arguments)
        await disk.wait()
        return await get(*arguments)

    await store.get(NAME, 0, 1)
    monkeypatch.setattr(directory.DirectoryStore, "get", slow)
    channel = rig.pools[-1].channel(f"127.0.0.1:{rig.server.port}")
    try:
        assert all(
            channel.post(protocol.GET, protocol.encode(protocol.ObjectRequest(1, NAME, 0, 4 * MiB))) for _ in range(500)
        )
        # After two round trips the server has read the requests and would have started them.
        for _ in range(2):
            await channel.call(MessageType.PING, b"", timeout=30)
        assert not waiting
    finally:
        disk.set()


async def test_slow_reader_uses_bounded_memory_and_does_not_block_others(rig: Rig) -> None:
    large = bytes(4 * MiB)
    await rig.store(5).put(NAME, large)
    service = ObjectService(DirectoryBackend(rig.data))
    service.register(server := Server(verifier=None))
    port = await server.start("127.0.0.1", 0)
    ask = protocol.encode(protocol.ObjectRequest(1, NAME, 0, 4 * MiB))
    with ExitStack() as sockets:
        try:
            for number in range(1, 5):
                slow = sockets.enter_context(socket.create_connection(("127.0.0.1", port)))
                slow.sendall(b"".join(encode(protocol.GET, ask, b"", request_id=n + 1) for n in range(30)))
                while server.requests()[protocol.GET] < 30 * number or server.inflight:
                    await asyncio.sleep(0.001)
            await asyncio.sleep(0)
            held = [each.transport.get_write_buffer_size() for each in server._connections]
            assert max(held) <= 65 * MiB and sum(held) <= (128 + 4 * 8) * MiB
            rig.pools.append(ChannelPool(token=lambda: b"", client="test"))
            assert (
                await rig.pools[-1].channel(f"127.0.0.1:{port}").call(protocol.GET, ask, timeout=30)
            ).payload == large
        finally:
            await server.stop()


@pytest.mark.medium
async def test_client_that_never_reads_replies_is_disconnected(rig: Rig) -> None:
    """Otherwise two hung machines would permanently limit all other clients to the minimum buffer size."""
    await rig.store(5).put(NAME, bytes(4 * MiB))
    ObjectService(DirectoryBackend(rig.data)).register(server := Server(verifier=None, stall_timeout=0.5))
    port = await server.start("127.0.0.1", 0)
    ask = protocol.encode(protocol.ObjectRequest(1, NAME, 0, 4 * MiB))
    try:
        with socket.create_connection(("127.0.0.1", port)), socket.create_connection(("127.0.0.1", port)) as slow:
            slow.sendall(b"".join(encode(protocol.GET, ask, b"", request_id=n + 1) for n in range(8)))
            async with asyncio.timeout(20):
                while server.requests()[protocol.GET] < 8 or server.connections > 1:
                    await asyncio.sleep(0.01)
            assert [each.unsent for each in server._connections] == [0], "the idle one stays"
    finally:
        await server.stop()


@pytest.mark.parametrize("served", [False, True])
async def test_read_error_is_corruption_unless_marker_is_unreadable_too(rig: Rig, served: bool) -> None:
    def spoil(name: str) -> None:
        (rig.data / "1" / name).unlink()
        # Reading this at offset 0 fails with EIO.
        (rig.data / "1" / name).symlink_to("/proc/self/mem")

    store = rig.store(5) if served else directory.DirectoryStore(rig.data / "1")
    spoil(NAME)
    with pytest.raises(Corruption, match=NAME):
        await store.get(NAME, 0, 1)
    spoil(MARKER_NAME)
    for name in (NAME, MARKER_NAME):
        with pytest.raises(Unavailable):
            await store.get(name, 0, 1)


async def test_marker_of_another_store_is_refused(rig: Rig) -> None:
    await rig.store(0).put(MARKER_NAME, b"mark")
    with pytest.raises(InvalidArgument, match="already is another store"):
        await rig.store(0).put(MARKER_NAME, b"other")
