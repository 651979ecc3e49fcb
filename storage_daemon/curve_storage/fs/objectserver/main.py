"""`curve-objectserver --config FILE`: the entry point of the object server.

The exit status is 0 after a signal, 78 for an invalid configuration, and 1 for any other failure to start.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import uvloop

from curve_storage.config import load
from curve_storage.errors import ConfigError, CurveError
from curve_storage.fs.objectserver.config import ObjectServerConfig
from curve_storage.fs.objectserver.daemon import ObjectServer
from curve_storage.telemetry import logs

_IO_THREADS = 32
"""The number of disk I/O threads. Concurrent syncs share one journal commit of the local file system."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="curve-objectserver", description="Store the data of Curve file systems.")
    parser.add_argument("--config", type=Path, required=True, help="YAML file, see docs/reference/configuration.md")
    arguments = parser.parse_args()
    try:
        config = load(ObjectServerConfig, arguments.config)
        logs.configure(config.log_level, "objectserver", config.name)
        uvloop.run(_run(config))
    except CurveError as error:
        print(f"curve-objectserver: {error}", file=sys.stderr)
        sys.exit(78 if isinstance(error, ConfigError) else 1)


async def _run(config: ObjectServerConfig) -> None:
    loop, stop, server = asyncio.get_running_loop(), asyncio.Event(), ObjectServer(config)
    loop.set_default_executor(ThreadPoolExecutor(_IO_THREADS, thread_name_prefix="io"))
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    try:
        await server.start()
        await stop.wait()
        await server.hand_over()
    finally:
        await server.stop()


if __name__ == "__main__":
    main()
