"""Tests that the baseline data path is a fair comparison: acknowledged writes are on two replicas."""

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from bench.block import baseline
from curve_storage.block.attach import nbd_protocol as nbd
from curve_storage.units import KiB, MiB

WRITE = nbd.Command.WRITE
READ = nbd.Command.READ


def request(kind: int, cookie: int, offset: int, length: int, data: bytes = b"") -> bytes:
    return nbd.REQUEST.pack(nbd.REQUEST_MAGIC, 0, kind, cookie, offset, length) + data


def receive(end: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size and (more := end.recv(size - len(data))):
        data += more
    return data


def run(role: Any, *arguments: Any) -> threading.Thread:
    def work() -> None:
        with suppress(EOFError, OSError):
            role(*arguments)

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    return thread


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[tuple[socket.socket, socket.socket, socket.socket]]:
    """Start a leader and yield the client's socket and the two followers' sockets."""
    ends = [socket.socketpair() for _ in range(3)]
    for ours, _ in ends:
        ours.settimeout(10)
    thread = run(baseline.lead, baseline.Replica(tmp_path, "leader", 4 * MiB), ends[0][1], [ends[1][1], ends[2][1]])
    yield ends[0][0], ends[1][0], ends[2][0]
    ends[0][0].close()
    thread.join(10)
    assert not thread.is_alive()


@pytest.mark.parametrize("size", [4 * KiB, 256 * KiB], ids=["through the log", "at its place"])
def test_write_is_acknowledged_after_a_follower_has_it(leader: tuple[socket.socket, ...], size: int) -> None:
    door, first, second = leader
    data = os.urandom(size)
    # Send the request in two parts, because the leader must handle partial reads.
    door.sendall(request(WRITE, 7, 4096, size, data)[:100])
    door.sendall(request(WRITE, 7, 4096, size, data)[100:])
    for follower in (first, second):
        assert receive(follower, nbd.REQUEST.size + size)[nbd.REQUEST.size :] == data
    door.settimeout(0.2)
    with pytest.raises(TimeoutError):
        door.recv(1)
    door.settimeout(10)
    second.sendall((1).to_bytes(8, "little"))
    assert receive(door, 16) == nbd.SIMPLE_REPLY.pack(nbd.SIMPLE_REPLY_MAGIC, 0, 7)
    door.sendall(request(READ, 8, 4096, size))
    assert receive(door, 28 + size)[28:] == data


def test_follower_stores_data_before_acknowledging(tmp_path: Path) -> None:
    ours, theirs = socket.socketpair()
    ours.settimeout(10)
    thread = run(baseline.follow, baseline.Replica(tmp_path, "follower", 4 * MiB), theirs)
    ours.sendall(
        request(READ, 1, 0, 4096) + b"".join(request(WRITE, n, n * 4096, 4096, bytes([n]) * 4096) for n in (1, 2))
    )
    count = 0
    while count < 2:
        count = int.from_bytes(receive(ours, 8), "little")
    assert (tmp_path / "follower.log").read_bytes()[:8192] == b"\1" * 4096 + b"\2" * 4096
    ours.close()
    thread.join(10)
    assert (tmp_path / "follower.data").read_bytes()[4096:12288] == b"\1" * 4096 + b"\2" * 4096
