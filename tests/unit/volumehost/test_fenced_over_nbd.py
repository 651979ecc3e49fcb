"""Tests that NBD clients retry, rather than fail, when an upgrade fences the old data process."""

import asyncio
import struct
from pathlib import Path
from typing import Any

from curve_storage.errors import Fenced
from curve_storage.volumehost.volume_process import VolumeProcess, parse_arguments
from testkit.disks.file_device import FileDevice


async def test_fenced_nbd_write_closes_connection_without_error_reply(tmp_path: Path) -> None:
    file = tmp_path / "d"
    socket = tmp_path / "n"
    file.write_bytes(bytes(4096))
    process: Any = VolumeProcess(
        parse_arguments(["--control=c", "--volume-id=1", "--backend=nbd", f"--nbd-socket={socket}"])
    )

    class Superseded(FileDevice):
        async def write(self, offset: int, data: Any) -> None:
            process._on_fenced()
            raise Fenced("a newer writer")

    process._device = Superseded(file)
    await process._serve()
    reader, writer = await asyncio.open_unix_connection(socket)
    try:
        async with asyncio.timeout(10):
            await reader.readexactly(18)
            # Send the client flags and NBD_OPT_EXPORT_NAME.
            writer.write(struct.pack(">I8sII", 3, b"IHAVEOPT", 1, 1) + b"1")
            await reader.readexactly(10)
            # Send NBD_CMD_WRITE for one block.
            writer.write(struct.pack(">IHHQQI", 0x25609513, 0, 1, 7, 0, 4096) + bytes(4096))
            assert await reader.read(16) == b""
    finally:
        writer.close()
        await process._close()
    assert process._finished.is_set()
