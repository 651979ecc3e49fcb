"""The entry point of the metadata server: `curve-mds --config FILE`."""

import argparse
import asyncio
import gc
import signal
import sys
from contextlib import suppress
from pathlib import Path

import uvloop

from curve_storage.aio.repeat import repeat
from curve_storage.clock import SystemClock
from curve_storage.errors import CurveError
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.daemon import MdsDaemon
from curve_storage.startup.config import load
from curve_storage.startup.programs import launcher
from curve_storage.system.collector_pauses import limit_pauses
from curve_storage.telemetry import logs

EXIT_FAILED = 1
EXIT_CONFIG = 2
REREAD_INTERVAL = 5.0
"""Seconds between reloads of the configuration file."""
GIL_SWITCH_INTERVAL = 0.0002
"""Seconds for which the event loop waits for the GIL while a thread plans copysets.

The loop releases the GIL several times for each call, so Python's default of 5 ms would stall it under load.
"""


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
        sys.setswitchinterval(GIL_SWITCH_INTERVAL)
        uvloop.run(_serve(config, arguments.config))
    except CurveError as error:
        print(f"curve-mds: {error}", file=sys.stderr)
        return EXIT_CONFIG if error.code == "config" else EXIT_FAILED
    return 0


async def _serve(config: MdsConfig, path: Path) -> None:
    daemon = MdsDaemon(config, SystemClock())
    _keep_garbage_collections_short()
    loop = asyncio.get_running_loop()
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, daemon.stop)
    reloader = asyncio.create_task(_reload_etcd_endpoints(daemon, path))
    try:
        await daemon.run()
    finally:
        reloader.cancel()


def _keep_garbage_collections_short() -> None:
    """Make Python's full garbage collections frequent, so that each one has few objects to visit.

    After `limit_pauses`, the survivors of a slow collection are excluded from later ones. With the default threshold,
    the MDS's tables would still grow so much between two full collections that one of them takes over 100 ms.
    """
    limit_pauses()
    young_threshold, middle_threshold, _ = gc.get_threshold()
    # A full collection is due after more than this many collections of the middle generation. The default is 10.
    full_threshold = 1
    gc.set_threshold(young_threshold, middle_threshold, full_threshold)


async def _reload_etcd_endpoints(daemon: MdsDaemon, path: Path) -> None:
    """Reload the configuration periodically and apply `etcd.endpoints`, the only key that needs no restart."""
    applied = b""

    async def reload() -> None:
        nonlocal applied
        content = b""
        # If the file is unreadable, `load` reports why.
        with suppress(OSError):
            content = await asyncio.to_thread(path.read_bytes)
        if not content or content != applied:
            daemon.set_etcd_endpoints((await asyncio.to_thread(load, MdsConfig, path)).etcd.endpoints)
            applied = content

    await repeat(
        "configuration",
        reload,
        interval=REREAD_INTERVAL,
        pause_first=True,
        log=logs.get("mds"),
        failure="failed to reload the configuration; keeping the current etcd endpoints",
    )


if __name__ == "__main__":
    launcher(__name__)()
