"""`curve-objectserver --config FILE`: the entry point of the object server.

The exit status is 0 after a signal, 78 for an invalid configuration, and 1 for any other failure to start.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from curve_storage.fs.objectserver.config import ObjectServerConfig
from curve_storage.fs.objectserver.daemon import ObjectServer
from curve_storage.startup.config import load
from curve_storage.startup.entrypoint import run_daemon
from curve_storage.startup.programs import launcher
from curve_storage.telemetry import logs

_IO_THREADS = 32
"""The number of disk I/O threads. Concurrent syncs share one journal commit of the local file system."""


def main() -> None:
    run_daemon("curve-objectserver", "Store the data of Curve file systems.", _serve)


async def _serve(path: Path, stop: asyncio.Event) -> None:
    config = load(ObjectServerConfig, path)
    logs.configure(config.log_level, "objectserver", config.name)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_IO_THREADS, thread_name_prefix="io"))
    server = ObjectServer(config)
    try:
        await server.start()
        await stop.wait()
        # Pass the volume to a standby object server, if there is one, so that clients see no outage.
        await server.hand_over()
    finally:
        await server.stop()


if __name__ == "__main__":
    launcher(__name__)()
