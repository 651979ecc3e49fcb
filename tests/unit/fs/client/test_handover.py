"""Test that some process keeps answering FUSE requests when a mount's live upgrade does not complete."""

import asyncio
import errno
import socket
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from curve_storage.clock import SystemClock
from curve_storage.fuse import abi
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.filesystem_process import FilesystemProcess
from curve_storage.volumehost.fs.mount import FileMount
from curve_storage.volumehost.fs.mount_state import MountState
from curve_storage.volumehost.ipc.messages import (
    Go,
    Ping,
    Prepare,
    WithheldReply,
    WorkerStage,
)


@pytest.fixture
def connection() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield a socket pair that stands in for the kernel's side and for /dev/fuse."""
    kernel, device = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with kernel, device:
        yield kernel, device


def process(directory: Path, *, descriptor: int = -1, standby: bool = False) -> Any:
    """Return a data process without a file system, which answers every request with ESTALE."""
    arguments: Any = SimpleNamespace(
        filesystem="shared", path="/mnt", facts="", control=directory / "control", folder=directory,
        descriptor=descriptor,
        standby=standby, takeover=standby, write_behind=True, read_leases=True,
        cache_size=0, cache_free=0,
        caches=directory / "caches",
    )  # fmt: skip
    return FilesystemProcess(arguments)


async def test_old_data_process_keeps_replying_if_successor_never_takes_over(tmp_path: Path, connection: Any) -> None:
    kernel, device = connection
    old = process(tmp_path, descriptor=device.fileno())
    await old._serve()
    await old._handle(Prepare())
    kernel.send(abi.IN_HEADER.pack(abi.IN_HEADER.size + 2, abi.Opcode.LOOKUP, 2, 1, 0, 0, 0, 0, 0) + b"x\0")
    try:
        answer = await asyncio.wait_for(asyncio.get_running_loop().sock_recv(kernel, 100), 2)
    finally:
        old._session.stop_reading()
    assert abi.OUT_HEADER.unpack(answer)[1:] == (-errno.ESTALE, 2)


async def test_restarted_volume_host_keeps_serving_process_and_kills_unready_successor(tmp_path: Path) -> None:
    serving = process(tmp_path)
    serving._mark_serving()
    new, old = [
        Mock(
            report=(await each._handle(Ping())).body,
            wait_or_kill=AsyncMock(),
            call=AsyncMock(return_value=WithheldReply()),
        )
        for each in (process(tmp_path, standby=True), serving)
    ]
    config = VolumeHostConfig(root=tmp_path, node="node")
    state = MountState(1, "shared", "/mnt", served=True)
    mount: Any = FileMount(config, AsyncMock(), SystemClock(), Mock(), state, Mock())
    mount._find_processes, mount._supervise = AsyncMock(return_value=[new, old]), Mock()
    await mount.resume()
    assert mount.process is old and new.kill.called and not old.kill.called


async def test_successor_exits_if_takeover_fails(tmp_path: Path) -> None:
    new = process(tmp_path, standby=True)
    new._stage = WorkerStage.STANDBY
    new._mount = Mock(take_over=AsyncMock(side_effect=OSError(errno.ENOMEM, "not now")))
    with pytest.raises(OSError, match="not now"):
        await new._handle(Go())
    assert new._finished.is_set()
