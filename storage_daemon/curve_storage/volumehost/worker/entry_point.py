"""The command line and the start of the process that all data processes share."""

import argparse
import gc
import os
import sys
from collections.abc import Callable
from pathlib import Path

import uvloop

from curve_storage.telemetry import logs
from curve_storage.volumehost.supervisor.warm_spare import await_arguments
from curve_storage.volumehost.worker import shutdown
from curve_storage.volumehost.worker.lifecycle import Worker
from curve_storage.volumehost.worker.memory_protection import set_process_name


def create_parser(program: str, description: str) -> argparse.ArgumentParser:
    """Return a parser with the arguments that all data processes accept."""
    result = argparse.ArgumentParser(prog=program, description=f"{description} Started by curve-volumehost.")
    result.add_argument("--read-only", action="store_true")
    result.add_argument("--config", type=Path, help="client configuration")
    result.add_argument("--control", type=Path, required=True, help="control socket to listen on")
    result.add_argument("--descriptor", type=int, default=-1, help="inherited descriptor of /dev/fuse, mounted")
    result.add_argument("--takeover", action="store_true", help="take over the descriptor from an earlier process")
    result.add_argument(
        "--standby", action="store_true", help="open, then wait for the volume host's signal to start serving"
    )
    result.add_argument("--facts", default="", help="parameters negotiated by FUSE_INIT, as JSON")
    result.add_argument("--node", default="")
    result.add_argument("--log-level", default="info")
    return result


def command_line(load: Callable[[], None]) -> list[str]:
    """Return the command-line arguments of this data process.

    A process that was started in advance (`--spare FD`) first calls `load` to import its code, and then waits for the
    volume host to send the arguments on the socket FD. It exits if the volume host does so first.
    """
    if sys.argv[1:2] != ["--spare"]:
        return sys.argv[1:]
    load()
    gc.collect()
    found = await_arguments(int(sys.argv[2]))
    if found is None:
        sys.exit(0)
    return found


def serve(arguments: argparse.Namespace, component: str, name: str, create_worker: Callable[[], Worker]) -> None:
    """Run a data process and exit with its status. `name` is the process name that `ps` shows."""

    async def run() -> int:
        return await create_worker().run()

    set_process_name(name)
    logs.configure(arguments.log_level, component, arguments.node)
    if arguments.descriptor >= 0:
        # Otherwise this process could, while exiting, wait forever for its own reply to the writes of an unmount.
        shutdown.release_mounts_last()
        os.set_blocking(arguments.descriptor, False)
        os.set_inheritable(arguments.descriptor, False)
    sys.exit(uvloop.run(run()))
