"""An upgrade of a mount that does not come to its end: somebody goes on answering."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.fuse import abi
from curve_storage.volumehost.filesystem_process import FilesystemProcess


@pytest.fixture
def connection() -> Iterator[tuple[socket.socket, socket.socket]]:
    """The kernel's end, and the device."""
    kernel, device = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with kernel, device:
        yield kernel, device


def process(folder: Path, *, descriptor: int = -1, standby: bool = False) -> Any:
    """Without a file system: it answers everything with ESTALE."""
    arguments: Any = SimpleNamespace(
        filesystem="shared", path="/mnt", facts="", control=folder / "control", folder=folder, descriptor=descriptor,
        standby=standby, takeover=standby,
    )  # fmt: skip
    return FilesystemProcess(arguments)


async def test_errors_are_answered_although_the_successor_never_comes(tmp_path: Path, connection: Any) -> None:
    kernel, device = connection
    old = process(tmp_path, descriptor=device.fileno())
    await old._serve()
    await old._handle({"op": "prepare"})
    kernel.send(abi.IN_HEADER.pack(abi.IN_HEADER.size + 2, abi.Opcode.LOOKUP, 2, 1, 0, 0, 0, 0, 0) + b"x\0")
    try:
        answer = await asyncio.wait_for(asyncio.get_running_loop().sock_recv(kernel, 100), 2)
    finally:
        old._session.stop_reading()
    assert abi.OUT_HEADER.unpack(answer)[1:] == (-errno.ESTALE, 2)
