"""The entry point of the snapshotclone service: `curve-snapshotclone --config FILE`."""

import asyncio
from pathlib import Path

from curve_storage.aio.repeat import repeat
from curve_storage.clock import SystemClock
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.daemon import SnapshotCloneDaemon
from curve_storage.startup.config import load
from curve_storage.startup.entrypoint import run_daemon
from curve_storage.startup.programs import launcher
from curve_storage.system.syscalls import disable_core_dumps
from curve_storage.telemetry import logs

_RELOAD_SECONDS = 5.0


def main() -> None:
    run_daemon("curve-snapshotclone", "Back up and restore Curve volumes and shared files.", _serve)


async def _reload_configuration(daemon: SnapshotCloneDaemon, path: Path) -> None:
    async def reload() -> None:
        daemon.reload(load(SnapshotCloneConfig, path))

    await repeat(
        "configuration",
        reload,
        interval=_RELOAD_SECONDS,
        log=logs.get("snapshotclone"),
        failure="failed to reload the configuration; keeping it",
    )


async def _serve(path: Path, stop: asyncio.Event) -> None:
    config = load(SnapshotCloneConfig, path)
    logs.configure(config.log_level, component="snapshotclone", node=config.name)
    if config.encryption_keys is not None:
        disable_core_dumps()
    daemon = SnapshotCloneDaemon(config, SystemClock())
    running = asyncio.create_task(daemon.run())
    stopping = asyncio.create_task(stop.wait())
    stopping.add_done_callback(lambda _: running.cancel())
    reloading = asyncio.create_task(_reload_configuration(daemon, path))
    try:
        await asyncio.wait([running])
    finally:
        reloading.cancel()
    if not running.cancelled():
        running.result()


if __name__ == "__main__":
    launcher(__name__)()
