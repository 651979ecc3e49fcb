"""The entry point of the metadata server: `curve-mds --config FILE`."""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
from pathlib import Path

import uvloop

from curve_storage.clock import SystemClock
from curve_storage.config import load
from curve_storage.errors import CurveError
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.daemon import Daemon
from curve_storage.telemetry import logs

EXIT_FAILED = 1
EXIT_CONFIG = 2
REREAD_INTERVAL = 5.0
"""Seconds between reloads of the configuration file."""


def main(argv: list[str] | None = None) -> int:
    """Run the MDS until it receives SIGTERM or SIGINT, and return the exit status."""
    parser = argparse.ArgumentParser(prog="curve-mds", description="Run the Curve metadata server (MDS).")
    parser.add_argument(
        "--config", type=Path, required=True, metavar="FILE", help="path of the YAML configuration file"
    )
    arguments = parser.parse_args(argv)
    try:
        config = load(MdsConfig, arguments.config)
        logs.configure(config.log_level, component="mds", node=config.name)
        uvloop.run(_serve(config, arguments.config))
    except CurveError as error:
        print(f"curve-mds: {error}", file=sys.stderr)
        return EXIT_CONFIG if error.code == "config" else EXIT_FAILED
    return 0


async def _serve(config: MdsConfig, path: Path) -> None:
    daemon = Daemon(config, SystemClock())
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, daemon.stop)
    following = asyncio.create_task(_follow(daemon, path))
    try:
        await daemon.run()
    finally:
        following.cancel()


async def _follow(daemon: Daemon, path: Path) -> None:
    """Reload the configuration periodically and apply `etcd.endpoints`, the only key that needs no restart."""
    told = ""
    while True:
        await asyncio.sleep(REREAD_INTERVAL)
        try:
            daemon.follow((await asyncio.to_thread(load, MdsConfig, path)).etcd.endpoints)
        except CurveError as error:
            if str(error) != told:
                told = str(error)
                logs.get("mds").warning(
                    "failed to reload the configuration; keeping the current etcd endpoints", error=told
                )


if __name__ == "__main__":
    sys.exit(main())
