"""The command-line entry point of the chunkserver and the metaserver: `curve-<name> --config FILE`.

The exit code is 0 after SIGTERM or SIGINT, 74 if the disk failed, 78 if the configuration is invalid, and 1 after other
errors.
"""

import argparse
import asyncio
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import uvloop

from curve_storage.errors import ConfigError, CurveError
from curve_storage.replica_server.config import DaemonConfig
from curve_storage.replica_server.daemon import ReplicaDaemon
from curve_storage.replica_server.disk.errors import disk_failed
from curve_storage.startup.config import load
from curve_storage.system import allocator
from curve_storage.system.collector_pauses import limit_pauses
from curve_storage.telemetry import logs

EXIT_FAILED = 1
EXIT_DISK = 74
EXIT_CONFIG = 78


class ReplicaServer(Protocol):
    """A chunkserver or metaserver, as the entry point runs it."""

    daemon: ReplicaDaemon

    async def start(self) -> None: ...

    async def stop(self) -> None: ...


def run[ConfigT: DaemonConfig](
    name: str, description: str, model: type[ConfigT], work: Callable[[ConfigT], int]
) -> None:
    """Run a daemon's main function `work` with the file given by `--config`, and exit with its status."""
    parser = argparse.ArgumentParser(prog=f"curve-{name}", description=description)
    parser.add_argument("--config", type=Path, required=True, help="YAML file, see docs/reference/configuration.md")
    arguments = parser.parse_args()
    allocator.reuse_large_buffers()
    try:
        config = load(model, arguments.config)
        logs.configure(config.log_level, name, config.name)
        sys.exit(work(config))
    except ConfigError as error:
        _print_error(name, error)
        sys.exit(EXIT_CONFIG)
    except CurveError as error:
        _print_error(name, error)
        sys.exit(EXIT_FAILED)
    except OSError as error:
        _print_error(name, disk_failed(error, Path(error.filename or config.data)))
        sys.exit(EXIT_DISK)


def serve(name: str, config: DaemonConfig, create_server: Callable[..., ReplicaServer]) -> int:
    """Run a server in this process until it is stopped, and return the exit code.

    `create_server` is called with the configuration and `on_failed` (see `ReplicaDaemon`).
    """
    return uvloop.run(_run(name, config, create_server))


async def _run(name: str, config: DaemonConfig, create_server: Callable[..., ReplicaServer]) -> int:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    server: ReplicaServer = create_server(config, on_failed=lambda error: _exit_immediately(name, server, error))
    starting = asyncio.create_task(server.start())
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, stop.set)
    waiting = asyncio.create_task(stop.wait())
    try:
        await asyncio.wait({starting, waiting}, return_when=asyncio.FIRST_COMPLETED)
        if starting.done():
            _check_start(server, starting, config.data)
            # Objects created during startup live as long as the process, so exclude them from garbage collection.
            limit_pauses()
            allocator.release_free_memory_regularly()
            await waiting
        else:
            starting.cancel()
            await asyncio.gather(starting, return_exceptions=True)
    finally:
        waiting.cancel()
        await server.stop()
    return 0


def _check_start(server: ReplicaServer, starting: asyncio.Task[None], data: Path) -> None:
    """Re-raise the error with which startup failed, if any, after reporting it if the disk caused it."""
    try:
        starting.result()
    except CurveError as error:
        server.daemon.report_disk_failure(error)
        raise
    except OSError as error:
        server.daemon.report_disk_failure(disk_failed(error, Path(error.filename or data)))
        raise


def _exit_immediately(name: str, server: ReplicaServer, error: CurveError) -> None:
    """Exit without cleanup, so that nothing more is acknowledged after a fatal error."""
    _print_error(name, error)
    server.daemon.report_disk_failure(error)
    sys.stderr.flush()
    os._exit(EXIT_DISK if error.code == "disk_failed" else EXIT_FAILED)


def _print_error(name: str, error: CurveError) -> None:
    print(f"curve-{name}: {error}", file=sys.stderr)
