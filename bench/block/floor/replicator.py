"""A minimal replicated block device in plain Python. `replicator.c` is the same program in C.

Usage: python -m bench.block.floor.replicator ROLE DIRECTORY DESCRIPTOR...

Four processes talk mutual TLS: the frontend reads FUSE requests and sends them to the leader, which passes writes on to
two followers. Each replica checksums every block and syncs it to its log. A write is answered when the leader and one
follower have done so. There are no elections, tokens, fencing, checkpoints or recovery, and all calls block.

A message is a *batch* of either reads or writes: a header, the requests, and the data. A follower answers with the
number of batches that it has stored. The code uses tuples and few calls on purpose, because its cost is the result.
"""

import errno
import mmap
import os
import select
import socket
import ssl
import sys
from collections import deque
from pathlib import Path
from struct import Struct

from crc32c import crc32c

from curve_storage.fuse import abi
from curve_storage.units import KiB, MiB

LOG_SIZE = 16 * MiB
DEVICE_SIZE = 64 * MiB
BLOCK = 4096
_MAX_BATCH_REQUESTS = 32
_FULL_BATCH_BYTES = 128 * KiB
_LARGE_WRITE_BYTES = 256 * KiB
"""A write of this size goes directly to its place in the data file, and only its request is logged."""

_HEADER = Struct("<II")  # number of requests, bytes of data
_REQUEST = Struct("<QQII")  # FUSE request ID, offset, length, whether it is a write
_STORED = Struct("<Q")
_FUSE_REQUEST = Struct("<4xIQ32xQI20x")  # opcode, ID, offset, length
_READ = int(abi.Opcode.READ)
_WRITE = int(abi.Opcode.WRITE)


def _secure(directory: Path, descriptor: int, *, is_server: bool) -> ssl.SSLSocket:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    if is_server:
        # A session ticket would make the client's socket readable although no message has arrived.
        context.num_tickets = 0
    context.load_verify_locations(directory / "ca.crt")
    context.load_cert_chain(directory / "tls.crt", directory / "tls.key")
    return context.wrap_socket(socket.socket(fileno=descriptor), server_side=is_server)


def _new_buffer() -> memoryview:
    """Return aligned memory for one batch. Its data begins at BLOCK, which leaves room for the header and requests."""
    memory = mmap.mmap(-1, 40 * MiB, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    memory.madvise(mmap.MADV_HUGEPAGE)
    return memoryview(memory)


def _send_batch(peer: ssl.SSLSocket, buffer: memoryview, requests: bytes, size: int) -> None:
    start = BLOCK - _HEADER.size - len(requests)
    buffer[start:BLOCK] = _HEADER.pack(len(requests) // _REQUEST.size, size) + requests
    rest = buffer[start : BLOCK + size]
    while rest:
        rest = rest[peer.write(rest) :]


def _receive_batch(peer: ssl.SSLSocket, buffer: memoryview) -> tuple[bytes, int]:
    """Receive a batch's data into `buffer`, and return its requests and the size of the data. Exit if the peer has."""
    # The header and the requests are always in the first TLS record, so these reads return them whole.
    count, size = _HEADER.unpack(peer.read(_HEADER.size) or sys.exit())
    requests = peer.read(count * _REQUEST.size)
    rest = buffer[BLOCK : BLOCK + size]
    while rest:
        rest = rest[peer.recv_into(rest) or sys.exit() :]
    return requests, size


class _Replica:
    """A circular log, a data file and the checksums of its blocks. The data of the present batch is in `buffer`."""

    def __init__(self, directory: Path, role: str) -> None:
        synced = os.O_WRONLY | os.O_DIRECT | os.O_DSYNC
        self._log = os.open(directory / f"{role}.log", synced)
        self._synced_data = os.open(directory / f"{role}.data", synced)
        self._data = os.open(directory / f"{role}.data", os.O_RDWR)
        self._checksums = [0] * (DEVICE_SIZE // BLOCK)
        self._log_end = 0
        self.buffer = _new_buffer()

    def store(self, requests: bytes, size: int) -> list[tuple[memoryview, int]]:
        """Make a batch of writes durable, and return the data and offset of those that are only in the log."""
        buffer = self.buffer
        position = BLOCK
        logged = []
        for _, offset, length, _ in _REQUEST.iter_unpack(requests):
            data = buffer[position : position + length]
            position += length
            for start in range(0, length, BLOCK):
                self._checksums[(offset + start) // BLOCK] = crc32c(data[start : start + BLOCK])
            if length == size >= _LARGE_WRITE_BYTES:
                os.pwrite(self._synced_data, data, offset)
            else:
                logged.append((data, offset))
        buffer[: len(requests)] = requests
        record = buffer[: BLOCK + size if logged else BLOCK]
        if self._log_end + len(record) > LOG_SIZE:
            self._log_end = 0
        self._log_end += os.pwrite(self._log, record, self._log_end)
        return logged

    def apply(self, logged: list[tuple[memoryview, int]]) -> None:
        for data, offset in logged:
            os.pwrite(self._data, data, offset)

    def read(self, requests: bytes) -> int:
        """Read and verify the data of a batch of reads, and return its size."""
        size = 0
        for _, offset, length, _ in _REQUEST.iter_unpack(requests):
            data = self.buffer[BLOCK + size : BLOCK + size + length]
            size += os.preadv(self._data, [data], offset)
            for start in range(0, length, BLOCK):
                # A block that was never written has the checksum 0.
                if self._checksums[(offset + start) // BLOCK] not in (crc32c(data[start : start + BLOCK]), 0):
                    sys.exit(f"the block at {offset + start} is corrupt")
        return size


def _run_follower(replica: _Replica, leader: ssl.SSLSocket) -> None:
    stored = 0
    while True:
        logged = replica.store(*_receive_batch(leader, replica.buffer))
        stored += 1
        leader.write(_STORED.pack(stored))
        replica.apply(logged)


def _run_leader(replica: _Replica, frontend: ssl.SSLSocket, followers: dict[int, ssl.SSLSocket]) -> None:
    """Serve the frontend. `followers` is keyed by descriptor."""
    buffer = replica.buffer
    unanswered: deque[bytes] = deque()
    answered = 0
    poll = select.poll()
    for descriptor in (frontend.fileno(), *followers):
        poll.register(descriptor, select.POLLIN)
    while True:
        for descriptor, _ in poll.poll():
            if descriptor in followers:
                (stored,) = _STORED.unpack(followers[descriptor].read(_STORED.size) or sys.exit())
                while answered < stored:
                    _send_batch(frontend, buffer, unanswered.popleft(), 0)
                    answered += 1
                continue
            requests, size = _receive_batch(frontend, buffer)
            if not size:
                _send_batch(frontend, buffer, requests, replica.read(requests))
                continue
            for follower in followers.values():
                _send_batch(follower, buffer, requests, size)
            replica.apply(replica.store(requests, size))
            unanswered.append(requests)


class _Frontend:
    """Passes FUSE requests to the leader. Like Curve, it collects small writes while a batch is in flight."""

    def __init__(self, fuse: int, leader: ssl.SSLSocket) -> None:
        self._fuse = fuse
        self._leader = leader
        self._outgoing = _new_buffer()
        self._incoming = _new_buffer()
        self._headers = bytearray(abi.HEADERS_SIZE)
        self._requests: list[bytes] = []
        self._size = 0
        self._in_flight = 0

    def run(self) -> None:
        poll = select.poll()
        leader = self._leader.fileno()
        for descriptor in (self._fuse, leader):
            poll.register(descriptor, select.POLLIN)
        while True:
            ready = dict(poll.poll())
            if leader in ready:
                self._answer()
            if self._fuse in ready or self._requests:
                self._collect()
            if self._requests and not (self._size and self._in_flight):
                self._send()

    def _collect(self) -> None:
        """Add the kernel's requests to the batch, until there are no more or a full batch has been sent."""
        while True:
            try:
                os.readv(self._fuse, (self._headers, self._outgoing[BLOCK + self._size :]))
            except BlockingIOError:
                return
            opcode, request_id, offset, length = _FUSE_REQUEST.unpack(self._headers)
            is_write = opcode == _WRITE
            if not is_write and opcode != _READ:
                os.write(self._fuse, abi.OUT_HEADER.pack(abi.OUT_HEADER.size, -errno.ENOSYS, request_id))
                continue
            if self._requests and is_write != bool(self._size):
                self._send()
            self._requests.append(_REQUEST.pack(request_id, offset, length, is_write))
            if is_write:
                self._size += length
            if len(self._requests) == _MAX_BATCH_REQUESTS or self._size >= _FULL_BATCH_BYTES:
                self._send()
                return

    def _send(self) -> None:
        _send_batch(self._leader, self._outgoing, b"".join(self._requests), self._size)
        self._requests.clear()
        self._size = 0
        self._in_flight += 1

    def _answer(self) -> None:
        requests, _ = _receive_batch(self._leader, self._incoming)
        self._in_flight -= 1
        position = BLOCK
        for request_id, _, length, is_write in _REQUEST.iter_unpack(requests):
            if is_write:
                os.write(self._fuse, abi.WRITE_REPLY.pack(abi.WRITE_REPLY.size, 0, request_id, length, 0))
            else:
                header = abi.OUT_HEADER.pack(abi.OUT_HEADER.size + length, 0, request_id)
                os.writev(self._fuse, (header, self._incoming[position : position + length]))
                position += length


def main(role: str, directory: Path, first: int, *others: int) -> None:
    """Run one process. `first` is the descriptor on which it gets requests, and `others` are those it sends them to."""
    peers = {descriptor: _secure(directory, descriptor, is_server=False) for descriptor in others}
    if role == "frontend":
        _Frontend(first, peers[others[0]]).run()
    elif role == "leader":
        _run_leader(_Replica(directory, role), _secure(directory, first, is_server=True), peers)
    else:
        _run_follower(_Replica(directory, role), _secure(directory, first, is_server=True))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), *map(int, sys.argv[3:]))
