"""The entry point of the snapshotclone service: `curve-snapshotclone --config FILE`."""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
from pathlib import Path

import uvloop

from curve_storage.clock import SystemClock
from curve_storage.config import load
from curve_storage.errors import CurveError, InvalidArgument
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.daemon import SnapshotCloneDaemon
from curve_storage.telemetry import logs

_RELOAD_SECONDS = 5.0


def main(argv: list[str] | None = None) -> int:
    """Run the service until SIGTERM or SIGINT. Return 2 for an invalid configuration and 1 for other failures."""
    parser = argparse.ArgumentParser(prog="curve-snapshotclone", description="Back up, restore and copy Curve volumes.")
    parser.add_argument(
        "--config", type=Path, required=True, metavar="FILE", help="path of the YAML configuration file"
    )
    try:
        uvloop.run(_serve(parser.parse_args(argv).config))
    except CurveError as error:
        print(f"curve-snapshotclone: {error}", file=sys.stderr)
        return 2 if isinstance(error, InvalidArgument) else 1
    return 0


async def _serve(path: Path) -> None:
    config = load(SnapshotCloneConfig, path)
    logs.configure(config.log_level, component="snapshotclone", node=config.name)
    daemon = SnapshotCloneDaemon(config, SystemClock())
    running = asyncio.create_task(daemon.run())
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, running.cancel)
    while not running.done():
        try:
            daemon.reload(load(SnapshotCloneConfig, path))
        except CurveError as error:
            logs.get("snapshotclone").warning("failed to reload the configuration; keeping it", error=str(error))
        await asyncio.wait([running], timeout=_RELOAD_SECONDS)
    if not running.cancelled():
        running.result()


if __name__ == "__main__":
    sys.exit(main())
