"""Serve one fault-injecting disk as a FUSE file, controlled through a Unix socket.

    python -m testkit.disks.disk_process --backing FILE --mount DIRECTORY --control SOCKET --seed N

A client sends one line and receives one line of JSON with the counts of failed operations. The request is either a mode
(see `faulty_device.Mode.parse`) or `failed`, which leaves the mode unchanged.
"""

import argparse
import asyncio
import json
import os
import random
from pathlib import Path

from curve_storage.block.attach.volume_file import VolumeFile
from curve_storage.clock import SystemClock
from curve_storage.errors import CurveError
from curve_storage.fuse import mount
from curve_storage.fuse.session import FuseSession
from testkit.disks.faulty_device import FaultyDevice, Mode
from testkit.disks.file_device import FileDevice


async def serve(backing: Path, target: Path, control: Path, seed: int) -> None:
    """Serve the FUSE file and the control socket until the file system is unmounted."""
    device = FaultyDevice(FileDevice(backing), random.Random(seed))
    ended = asyncio.Event()
    descriptor = mount.open_device()
    mount.mount(descriptor, target, "chaos-disk")
    session = FuseSession(descriptor, VolumeFile(device), clock=SystemClock(), on_end=ended.set)
    session.start()

    async def handle_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        words = (await reader.readline()).decode(errors="replace").split()
        reply: dict[str, object] = {"failed": device.failed}
        if words != ["failed"]:
            try:
                device.mode = Mode.parse(words)
            except CurveError as error:
                reply = {"error": str(error)}
        writer.write(json.dumps(reply).encode() + b"\n")
        await writer.drain()
        writer.close()

    control.unlink(missing_ok=True)
    async with await asyncio.start_unix_server(handle_connection, control):
        await ended.wait()
    os.close(descriptor)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("backing", "mount", "control"):
        parser.add_argument(f"--{name}", type=Path, required=True)
    parser.add_argument("--seed", type=int, required=True)
    arguments = parser.parse_args()
    asyncio.run(serve(arguments.backing, arguments.mount, arguments.control, arguments.seed))


if __name__ == "__main__":
    main()
