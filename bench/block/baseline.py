"""A minimal three-way replicator that gives an upper bound for any replicated volume on this machine.

This is the `bare` target of `python -m bench.block`. Four processes do only what every replicated volume must do. A
frontend ("door") speaks NBD and forwards requests. The leader and two followers append writes to their logs, and the
leader replies once it and one follower have synced. There are no elections, checksums, fencing or recovery, and all
calls block. Performance that this code cannot reach is limited by the machine, not by Curve.

The `unsynced` target omits the syncs. It is not durable and shows what the CPUs alone allow.
"""

import os
import select
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from struct import Struct
from typing import NamedTuple

from curve_storage.block.attach import nbd_protocol as nbd
from curve_storage.playground.processes import MARK
from curve_storage.units import KiB, MiB
from testkit.playground.cluster import mark_of

_LOG = 64 * MiB
_LARGE = 64 * KiB
"""Writes of at least this many bytes bypass the log and go directly to the data file."""
_BUFFER = 16 * MiB
_COUNT = Struct("<Q")


class Request(NamedTuple):
    """A parsed NBD request."""

    kind: int
    cookie: int
    offset: int
    length: int
    data: memoryview


class Requests:
    """Parses the stream of NBD requests on a connection."""

    def __init__(self, source: socket.socket) -> None:
        self._source = source
        self._buffer = memoryview(bytearray(_BUFFER))
        self._begin = self._end = 0
        self.raw = self._buffer[:0]

    def receive(self) -> list[Request]:
        """Receive once, and return the complete requests in the buffer.

        The requests, and their wire bytes in `raw`, are valid until the next call.

        Raises:
            EOFError: The connection was closed.
        """
        buffer = self._buffer
        if self._begin == self._end or self._end > _BUFFER // 2:
            rest = bytes(buffer[self._begin : self._end])
            buffer[: len(rest)] = rest
            self._begin = 0
            self._end = len(rest)
        got = self._source.recv_into(buffer[self._end :])
        if not got:
            raise EOFError
        self._end += got
        found = []
        begin = self._begin
        at = self._begin
        while self._end - at >= nbd.REQUEST.size:
            _, _, kind, cookie, offset, length = nbd.REQUEST.unpack_from(buffer, at)
            after = at + nbd.REQUEST.size
            end = after + length if kind == nbd.Command.WRITE else after
            if end > self._end:
                break
            found.append(Request(kind, cookie, offset, length, buffer[after:end]))
            at = end
        self._begin = at
        self.raw = buffer[begin:at]
        return found


class Replica:
    """A circular log and a data file. Both are written in full first, so that syncs need not update metadata."""

    def __init__(self, directory: Path, name: str, size: int, *, synced: bool = True) -> None:
        self._synced = synced
        self._log = _filled(directory / f"{name}.log", _LOG)
        self._data = _filled(directory / f"{name}.data", size)
        self._end = 0

    def write(self, writes: list[Request]) -> None:
        """Write small requests to the log and large ones to the data file, syncing unless that is disabled."""
        small = [write.data for write in writes if write.length < _LARGE]
        for write in writes:
            if write.length >= _LARGE:
                os.pwrite(self._data, write.data, write.offset)
        if len(small) < len(writes) and self._synced:
            os.fdatasync(self._data)
        if small:
            size = sum(map(len, small))
            if self._end + size > _LOG:
                self._end = 0
            os.pwritev(self._log, small, self._end, os.RWF_DSYNC if self._synced else 0)
            self._end += size

    def apply_logged_writes(self, writes: list[Request]) -> None:
        """Copy the logged small writes to the data file."""
        for write in writes:
            if write.length < _LARGE:
                os.pwrite(self._data, write.data, write.offset)

    def read(self, request: Request) -> bytes:
        return os.pread(self._data, request.length, request.offset)


def _filled(path: Path, size: int) -> int:
    file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    piece = bytes(MiB)
    for offset in range(0, size, MiB):
        os.pwrite(file, piece, offset)
    os.fsync(file)
    return file


def follow(replica: Replica, leader: socket.socket) -> None:
    """Run a follower, which acknowledges each batch with its total count of durable writes."""
    requests = Requests(leader)
    count = 0
    while True:
        writes = [request for request in requests.receive() if request.kind == nbd.Command.WRITE]
        if writes:
            replica.write(writes)
            count += len(writes)
            leader.sendall(_COUNT.pack(count))
            replica.apply_logged_writes(writes)


def lead(replica: Replica, door: socket.socket, followers: list[socket.socket]) -> None:
    """Run the leader, which replies to a write once it is durable locally and on one follower."""
    requests = Requests(door)
    count = 0
    copied = 0
    waiting: deque[tuple[int, bytes]] = deque()
    poll = select.epoll()
    by_number = {follower.fileno(): follower for follower in followers}
    for number in (door.fileno(), *by_number):
        poll.register(number, select.EPOLLIN)
    while True:
        answers: list[bytes] = []
        writes: list[Request] = []
        for number, _ in poll.poll():
            if number in by_number:
                copied = max(copied, _COUNT.unpack(by_number[number].recv(1 << 16)[-_COUNT.size :])[0])
                continue
            arrived = requests.receive()
            writes = [request for request in arrived if request.kind == nbd.Command.WRITE]
            if writes:
                for follower in followers:
                    follower.sendall(requests.raw)
                replica.write(writes)
            for request in arrived:
                if request.kind == nbd.Command.WRITE:
                    count += 1
                    waiting.append((count, _done(request)))
                elif request.kind == nbd.Command.READ:
                    answers += (_head(request), replica.read(request))
                elif request.kind == nbd.Command.FLUSH:
                    answers.append(_done(request))
        while waiting and waiting[0][0] <= copied:
            answers.append(waiting.popleft()[1])
        if answers:
            door.sendall(b"".join(answers))
        replica.apply_logged_writes(writes)


def _done(request: Request) -> bytes:
    return nbd.SIMPLE_REPLY.pack(nbd.SIMPLE_REPLY_MAGIC, 0, request.cookie)


def _head(request: Request) -> bytes:
    size = nbd.DATA_OFFSET_SIZE + request.length
    return nbd.DATA_CHUNK.pack(
        nbd.STRUCTURED_REPLY_MAGIC, nbd.CHUNK_DONE, nbd.CHUNK_OFFSET_DATA, request.cookie, size, request.offset
    )


def run_frontend(listener: socket.socket, leader: socket.socket, size: int) -> None:
    """Run the NBD frontend, which relays one client at a time to the leader with a thread per direction."""
    clients: list[socket.socket] = []

    def answer() -> None:
        buffer = memoryview(bytearray(_BUFFER))
        while got := leader.recv_into(buffer):
            # The client may have disconnected before its replies arrived.
            with suppress(OSError):
                clients[-1].sendall(buffer[:got])

    threading.Thread(target=answer, daemon=True).start()
    buffer = memoryview(bytearray(_BUFFER))
    while True:
        client, _ = listener.accept()
        clients[:] = [client]
        negotiation = nbd.Negotiation(nbd.Export("", "", size))
        client.sendall(negotiation.greeting)
        rest = b""
        while negotiation.transmission is None and not negotiation.closed and (more := client.recv(1 << 16)):
            used, reply = negotiation.feed(memoryview(rest + more))
            rest = (rest + more)[used:]
            client.sendall(reply)
        if rest:
            leader.sendall(rest)
        with suppress(ConnectionError):
            while got := client.recv_into(buffer):
                leader.sendall(buffer[:got])
        client.close()


def connect_pair() -> tuple[socket.socket, socket.socket]:
    """Return both ends of a loopback TCP connection, which stands in for a link between nodes."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        one = socket.create_connection(listener.getsockname())
        other, _ = listener.accept()
    for end in (one, other):
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return one, other


@contextmanager
def serve(directory: Path, size: int, *, synced: bool = True) -> Iterator[str]:
    """Run the four processes with a volume of `size` bytes, and yield the path of the NBD socket.

    `directory` must come from `testkit.playground.cluster.workspace`.
    """
    place = str(directory / "bare.socket")
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(place)
        stack.callback(os.unlink, place)
        listener.listen()
        door = connect_pair()
        first = connect_pair()
        second = connect_pair()
        for end in (*door, *first, *second):
            stack.enter_context(end)
        ends = {
            "follower1": [first[1]],
            "follower2": [second[1]],
            "leader": [door[1], first[0], second[0]],
            "door": [listener, door[0]],
        }
        for role, sockets in ends.items():
            numbers = [end.fileno() for end in sockets]
            for kind in ("log", "data"):
                stack.callback((directory / f"{role}.{kind}").unlink, missing_ok=True)
            process = subprocess.Popen(
                [
                    sys.executable,
                    "-m",
                    "bench.block.baseline",
                    *map(str, (role, directory, size, int(synced), *numbers)),
                ],
                pass_fds=numbers,
                env={**os.environ, MARK: mark_of(directory)},
            )
            stack.callback(process.wait)
            stack.callback(process.kill)
        yield place


def main(role: str, directory: str, size: str, synced: str, *numbers: str) -> None:
    ends = [socket.socket(fileno=int(number)) for number in numbers]
    with suppress(EOFError, ConnectionError):
        if role == "door":
            run_frontend(ends[0], ends[1], int(size))
            return
        replica = Replica(Path(directory), role, int(size), synced=synced == "1")
        if role == "leader":
            lead(replica, ends[0], ends[1:])
        else:
            follow(replica, ends[0])


if __name__ == "__main__":
    main(*sys.argv[1:])
