"""S3 uploads time out when no bytes move, and not because they take long."""

import asyncio
import contextlib
import socket
import threading
import time
from collections.abc import Iterator
from socketserver import BaseRequestHandler, ThreadingTCPServer

import pytest

from curve_storage.errors import NoSpace, Unavailable
from curve_storage.objectstore import upload_progress
from curve_storage.objectstore.upload_progress import Connection, UploadMonitor, upload_deadline
from curve_storage.units import KiB, MiB
from tests.unit.fs.client.test_s3_errors import Server, server, store_at

__all__ = ["server"]

TIMEOUT = 1


class Link(ThreadingTCPServer):
    """A TCP proxy that forwards requests at `rate` bytes per second and connection.

    The first connection stalls after `stall_after` bytes: it stays open, but nothing more is read from it.
    """

    def __init__(self, target_port: int) -> None:
        super().__init__(("127.0.0.1", 0), Forwarder, bind_and_activate=False)
        # With a small receive buffer, the kernel acknowledges bytes at the rate at which they are forwarded.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 * KiB)
        self.server_bind()
        self.server_activate()
        self.port = self.server_address[1]
        self.target_port = target_port
        self.rate = 256 * KiB
        self.stall_after: int | None = None
        self.stalled_at = 0.0
        self.connections: list[socket.socket] = []
        self.closing = threading.Event()


class Forwarder(BaseRequestHandler):
    server: Link

    def handle(self) -> None:
        link = self.server
        forwarded = 0
        link.connections.append(self.request)
        stall_after = link.stall_after if link.connections[0] is self.request else None
        with socket.create_connection(("127.0.0.1", link.target_port)) as target, contextlib.suppress(OSError):
            threading.Thread(target=self.forward_replies, args=(target,), daemon=True).start()
            while not link.closing.is_set() and (data := self.request.recv(8 * KiB)):
                target.sendall(data)
                forwarded += len(data)
                if stall_after is not None and forwarded >= stall_after:
                    link.stalled_at = time.monotonic()
                    link.closing.wait()
                time.sleep(len(data) / link.rate)
            target.shutdown(socket.SHUT_WR)

    def forward_replies(self, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := target.recv(64 * KiB):
                self.request.sendall(data)
            self.request.shutdown(socket.SHUT_WR)


@pytest.fixture(autouse=True)
def _hide_earlier_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the sockets that earlier tests have left open, because unsent data on one looks like a stalled upload."""
    read = upload_progress._read_connections
    earlier = read(0)

    def read_new(now: float) -> dict[str, Connection]:
        return {name: connection for name, connection in read(now).items() if name not in earlier}

    monkeypatch.setattr(upload_progress, "_read_connections", read_new)


@pytest.fixture
def link(server: Server) -> Iterator[Link]:
    with Link(server.server_port) as link:
        thread = threading.Thread(target=link.serve_forever, args=(0.01,))
        thread.start()
        yield link
        link.shutdown()
        link.closing.set()
        for connection in link.connections:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        thread.join()


@pytest.mark.medium
async def test_slow_uploads_outlast_the_timeout_and_get_their_replies(server: Server, link: Link) -> None:
    server.refusals["PUT /b/p/refused"] = 403, "QuotaExceeded"
    store = store_at(link.port, timeout=str(TIMEOUT))
    start = time.monotonic()
    stored, refused = await asyncio.gather(
        store.put("stored", bytes(640 * KiB)), store.put("refused", bytes(512 * KiB)), return_exceptions=True
    )
    assert stored is None and isinstance(refused, NoSpace)
    assert time.monotonic() - start > 2 * TIMEOUT
    assert sorted(server.requests) == ["PUT /b/p/refused", "PUT /b/p/stored"]


@pytest.mark.medium
async def test_stall_is_detected_one_timeout_after_the_last_progress(link: Link) -> None:
    # The bound must exclude a second timeout, so only a long one leaves room for a busy machine.
    link.stall_after = 384 * KiB
    timeout = 5
    with pytest.raises(Unavailable, match="no progress"):
        await store_at(link.port, timeout=str(timeout)).put("x", bytes(32 * MiB))
    assert timeout - 0.5 < time.monotonic() - link.stalled_at < 1.65 * timeout


@pytest.mark.medium
async def test_later_uploads_do_not_hide_a_stalled_one(link: Link) -> None:
    link.stall_after = 1
    link.rate = MiB
    store = store_at(link.port, timeout=str(TIMEOUT))
    stalled = asyncio.create_task(store.put("stalled", bytes(MiB)))
    while not link.stalled_at:
        await asyncio.sleep(0.01)
    while not stalled.done():
        assert time.monotonic() - link.stalled_at < 3 * TIMEOUT
        await store.put("moving", bytes(256 * KiB))
    with pytest.raises(Unavailable, match="no progress"):
        await stalled


async def test_attempt_to_reach_a_dead_server_does_not_cut_short_the_wait_for_a_reply() -> None:
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as dead,
        socket.create_connection(dead.getsockname()),
        socket.socket() as connecting,
    ):
        # The listener's queue is full, so the kernel ignores this attempt.
        connecting.setblocking(False)
        connecting.connect_ex(dead.getsockname())
        async with UploadMonitor().watch(timeout=0.1, reply_timeout=60):
            await asyncio.sleep(0.4)


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        pytest.param(Connection(0, 0, True, 0), Connection(9, 0, True, 0), 50 + 30, id="moving"),
        pytest.param(Connection(9, 0, True, 0, 40), Connection(9, 0, True, 0), 40 + 30, id="stalled"),
        pytest.param(Connection(0, 0, True, 0), Connection(9, 0, False, 0), 50 + 120, id="awaiting the reply"),
        pytest.param(Connection(0, 0, True, 0, 20), Connection(9, 5, False, 25), 120, id="answered"),
        pytest.param(Connection(0, 0, True, 31), Connection(9, 0, True, 31), 120, id="a later request"),
        pytest.param(Connection(0, 0, False, 0), Connection(9, 0, False, 0), 120, id="a heartbeat"),
    ],
)
def test_deadline_follows_only_connections_that_can_carry_the_upload(
    before: Connection, after: Connection, expected: float
) -> None:
    after.follow(before, now=50)
    assert upload_deadline([after], start=0, timeout=30, reply_timeout=120) == expected
