"""Test what FUSE operations receive for a request, with a socket in place of the kernel."""

import asyncio
import socket
import stat
from collections.abc import Iterator

import pytest

from curve_storage.clock import ManualClock
from curve_storage.fuse import abi
from curve_storage.fuse.ops import Attributes, CompletionCallback, Operations
from curve_storage.fuse.request import Request
from curve_storage.fuse.session import FuseSession


class Noting(Operations):
    def __init__(self) -> None:
        self.asked: list[Request] = []
        self.forgotten: list[tuple[int, int]] = []

    async def getattr(self, request: Request, inode: int) -> Attributes:
        self.asked.append(request)
        return Attributes(inode=inode, mode=stat.S_IFREG | 0o600)

    def forget(self, inode: int, lookups: int) -> None:
        self.forgotten.append((inode, lookups))


class Batching(Operations):
    """Takes writes on the fast path, and reports how many each call of `submit` sends."""

    def __init__(self) -> None:
        self.batches: asyncio.Queue[int] = asyncio.Queue()
        self.pending: list[CompletionCallback] = []
        self._queued = 0

    def start_write(self, inode: int, handle: int, offset: int, data: memoryview, done: CompletionCallback) -> bool:
        self.pending.append(done)
        self._queued += 1
        return True

    def submit(self) -> None:
        self.batches.put_nowait(self._queued)
        self._queued = 0


@pytest.fixture
def kernel() -> Iterator[tuple[socket.socket, socket.socket]]:
    ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    for end in ends:
        end.setblocking(False)
    yield ends
    for end in ends:
        end.close()


def frame(opcode: int, unique: int, node: int, body: bytes = b"", pid: int = 0) -> bytes:
    return abi.IN_HEADER.pack(abi.IN_HEADER.size + len(body), opcode, unique, node, 1000, 100, pid, 0, 0) + body


async def test_resent_fuse_request_keeps_its_original_id(kernel: tuple[socket.socket, socket.socket]) -> None:
    ours, theirs = kernel
    ops = Noting()
    session = FuseSession(theirs.fileno(), ops, clock=ManualClock())
    session.start()
    for unique in (8, 8 | abi.RESEND_BIT):
        ours.send(frame(abi.Opcode.GETATTR, unique, 5, bytes(16), pid=77))
        answer = await asyncio.wait_for(asyncio.get_running_loop().sock_recv(ours, 4096), 30)
        assert abi.OUT_HEADER.unpack_from(answer) == (len(answer), 0, unique), (
            "the reply must carry the ID that the kernel sent"
        )
    asked = [(each.fuse_request_id, each.resent, each.uid, each.gid, each.pid) for each in ops.asked]
    assert asked == [(8, False, 1000, 100, 77), (8, True, 1000, 100, 77)]
    session.stop_reading()


async def test_forget_and_batch_forget_are_both_delivered(kernel: tuple[socket.socket, socket.socket]) -> None:
    ours, theirs = kernel
    ops = Noting()
    session = FuseSession(theirs.fileno(), ops, clock=ManualClock())
    session.start()
    ours.send(frame(abi.Opcode.FORGET, 2, 5, abi.FORGET_IN.pack(3)))
    several = b"".join(abi.FORGET_ONE.pack(node, node * 10) for node in range(6, 9))
    ours.send(frame(abi.Opcode.BATCH_FORGET, 4, 0, abi.BATCH_FORGET_IN.pack(3, 0) + several))
    async with asyncio.timeout(30):
        while len(ops.forgotten) < 4:
            await asyncio.sleep(0.001)
    assert ops.forgotten == [(5, 3), (6, 60), (7, 70), (8, 80)]
    session.stop_reading()
    with pytest.raises(BlockingIOError):
        ours.recv(4096)


async def test_write_is_submitted_at_once_unless_writes_arrive_together(
    kernel: tuple[socket.socket, socket.socket],
) -> None:
    ours, theirs = kernel
    ops = Batching()
    session = FuseSession(theirs.fileno(), ops, clock=ManualClock())
    session.start()

    async def batches_for(writes: int) -> list[int]:
        for number in range(1, writes + 1):
            ours.send(frame(abi.Opcode.WRITE, 2 * number, 2, bytes(abi.IO_IN.size)))
        batches: list[int] = []
        while sum(batches) < writes:
            batches.append(await asyncio.wait_for(ops.batches.get(), 30))
        while ops.pending:
            ops.pending.pop()(b"", None)
        return batches

    assert await batches_for(4) == [1, 3]
    assert await batches_for(4) == [4]
    assert await batches_for(1) == [1]
    assert await batches_for(4) == [1, 3]
    session.stop_reading()
