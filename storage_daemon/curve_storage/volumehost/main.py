"""`curve-volumehost`: the daemon of a node that attaches volumes. Needs root, /dev/fuse, loop devices, curve-keeper."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
from pathlib import Path

from curve_storage.client.config import ClientConfig, find_config_file
from curve_storage.clock import SystemClock
from curve_storage.config import load
from curve_storage.errors import ConfigError, CurveError
from curve_storage.telemetry import logs
from curve_storage.volumehost import owner
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.daemon import Daemon


async def run(config: VolumeHostConfig) -> None:
    """Until SIGTERM or SIGINT; data processes go on without the host."""
    daemon = Daemon(config, SystemClock())
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, daemon.stop)
    await daemon.run()


def main() -> None:
    parser = argparse.ArgumentParser(prog="curve-volumehost", description="Attaches volumes to this node.")
    parser.add_argument("--config", type=Path, default=Path("/etc/curve/volumehost.yaml"))
    arguments = parser.parse_args()
    try:
        config = load(VolumeHostConfig, arguments.config)
        logs.configure(config.log_level, "volumehost", config.node)
        if os.geteuid() != 0:
            raise ConfigError("the volume host mounts and must run as root", where=str(arguments.config))
        if config.device_files is None:
            # The claim comes before any handover, and lasts until the process ends.
            owner.claim(config, load(ClientConfig, find_config_file(config.client), {}).mds)
        asyncio.run(run(config))
    except CurveError as error:
        sys.exit(f"curve-volumehost: {error}")


if __name__ == "__main__":
    main()
