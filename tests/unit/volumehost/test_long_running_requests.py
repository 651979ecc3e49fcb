"""Test that a crash on a kernel before Linux 6.9 leaves no old request unanswered. A socket stands in for /dev/fuse."""

import asyncio
import errno
import socket
from functools import partial
from pathlib import Path
from unittest.mock import Mock

from curve_storage.clock import SystemClock
from curve_storage.fuse import abi
from curve_storage.fuse.handshake import negotiate
from curve_storage.fuse.session import FuseSession
from curve_storage.volumehost.worker import saved_requests


async def test_lock_request_fails_after_a_crash_although_a_million_requests_have_overtaken_it(tmp_path: Path) -> None:
    without_resend, _ = negotiate(memoryview(abi.INIT_IN.pack(7, 31, 0, 0)), 0)
    started = asyncio.Semaphore(0)

    async def wait_for_lock(*_: object) -> None:
        started.release()
        await asyncio.Event().wait()

    ops = Mock(handlers={abi.Opcode.SETLKW: wait_for_lock}, run_eagerly=False)
    save = partial(saved_requests.save_long_running, tmp_path)
    kernel, device = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with kernel, device:
        for takeover, request_ids in ((False, [4, 2_000_004]), (True, [2_000_006])):
            session = FuseSession(
                device.fileno(), ops, clock=SystemClock(), parameters=without_resend, on_long_running=save
            )
            session.start(takeover=takeover, long_running=saved_requests.load_long_running(tmp_path))
            for each in request_ids:
                header = abi.IN_HEADER_START.pack(abi.IN_HEADER.size, abi.Opcode.SETLKW, each, 2)
                kernel.send(header.ljust(abi.IN_HEADER.size, b"\0"))
                await started.acquire()
            session.stop_reading()
            session.abandon()
        replies = {abi.OUT_HEADER.unpack(kernel.recv(16)) for _ in range(2)}
        assert replies == {(16, -errno.EIO, 4), (16, -errno.EIO, 2_000_004)}
