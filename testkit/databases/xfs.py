"""The file system on which the databases run."""

import asyncio
from contextlib import ExitStack
from pathlib import Path

from curve_csi.block import filesystem
from testkit import sandbox


def mount_xfs(device: str, directory: Path, cleanup: ExitStack) -> Path:
    """Format a blank device as the CSI driver does, and mount it below `directory`."""
    place = directory / "xfs"
    place.mkdir()
    asyncio.run(filesystem.prepare(device, "xfs", "", read_only=False, written=False))
    sandbox.command(["mount", device, str(place)])
    cleanup.callback(sandbox.command, ["umount", str(place)], timeout=180)
    return place
