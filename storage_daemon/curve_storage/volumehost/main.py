"""`curve-volumehost`: the daemon that attaches volumes and mounts file systems on a node.

It requires a running `curve-keeper`. Block devices and mounts also require root privileges, /dev/fuse and loop devices.
Without them, it can serve volumes only over NBD.
"""

import argparse
import asyncio
import os
import signal
import sys
from pathlib import Path

from curve_storage.client.config import ClientConfig, find_config_file
from curve_storage.clock import SystemClock
from curve_storage.errors import CurveError
from curve_storage.startup.config import load
from curve_storage.startup.programs import launcher
from curve_storage.telemetry import logs
from curve_storage.volumehost import owner
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.daemon import VolumeHostDaemon

_log = logs.get("volumehost")


async def run(config: VolumeHostConfig) -> None:
    """Run the volume host until SIGTERM or SIGINT. Its data processes continue to run afterwards."""
    daemon = VolumeHostDaemon(config, SystemClock())
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, daemon.stop)
    await daemon.run()


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="curve-volumehost", description="Attach Curve volumes and mount Curve file systems on this node."
    )
    parser.add_argument("--config", type=Path, default=Path("/etc/curve/volumehost.yaml"))
    arguments = parser.parse_args()
    try:
        config = load(VolumeHostConfig, arguments.config)
        logs.configure(config.log_level, "volumehost", config.node)
        if os.geteuid() != 0:
            _log.warning("not running as root; volumes can be served over NBD, but block devices and mounts will fail")
        # Reserve the root directory for this cluster before taking over from another volume host. The lock lasts until
        # the process exits.
        owner.claim(config, load(ClientConfig, find_config_file(config.client), {}).mds)
        asyncio.run(run(config))
    except CurveError as error:
        sys.exit(f"curve-volumehost: {error}")


if __name__ == "__main__":
    launcher(__name__)()
