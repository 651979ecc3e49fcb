"""Run a daemon that takes `--config FILE` and stops at SIGTERM or SIGINT."""

import argparse
import asyncio
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import uvloop

from curve_storage.errors import ConfigError, CurveError
from curve_storage.system import allocator
from curve_storage.system.collector_pauses import limit_pauses


def run_daemon(program: str, description: str, serve: Callable[[Path, asyncio.Event], Awaitable[None]]) -> None:
    """Run `serve` with the path of the configuration file and an event that is set when the daemon should stop.

    The exit status is 78 for an invalid configuration, and 1 if `serve` raises another CurveError.
    """
    parser = argparse.ArgumentParser(prog=program, description=description)
    parser.add_argument("--config", type=Path, required=True, help="YAML file, see docs/reference/configuration.md")
    path = parser.parse_args().config
    allocator.reuse_large_buffers()

    async def run() -> None:
        stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        limit_pauses()
        allocator.release_free_memory_regularly()
        await serve(path, stop)

    try:
        uvloop.run(run())
    except CurveError as error:
        print(f"{program}: {error}", file=sys.stderr)
        sys.exit(os.EX_CONFIG if isinstance(error, ConfigError) else 1)
