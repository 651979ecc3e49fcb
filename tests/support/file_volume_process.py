"""A data process that serves a local file instead of a volume, for tests of the node side without a cluster.

It takes the arguments of `curve-volume`. The volume with ID N is the file N in a directory. The directory and the
delay of each read and write are passed in environment variables, which the volume host hands on to its children.
While the directory contains a file named `unreachable`, writes hang as they do without a network.
A file named `properties` holds the properties of all volumes as JSON. The process writes its zone, if any, to `zone`.
"""

import asyncio
import json
import os
from pathlib import Path

from curve_storage.block.attach.device import BlockDevice
from curve_storage.volumehost.volume_process import VolumeProcess, main
from curve_storage.volumehost.worker import shutdown
from testkit.disks.file_device import FileDevice

PROGRAM = "tests.support.file_volume_process"
_DIRECTORY = "TEST_DEVICE_DIRECTORY"
_DELAY = "TEST_DEVICE_DELAY"


def environment(directory: Path, delay: float = 0.0) -> dict[str, str]:
    """Return the environment in which this program serves the files of `directory`, with `delay` seconds per I/O."""
    # Data processes run in the root directory, where they would not find the package `tests`.
    search_path = [str(Path(__file__).parents[2]), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(search_path), _DIRECTORY: str(directory), _DELAY: str(delay)}


class RemoteFileDevice(FileDevice):
    @property
    def properties(self) -> dict[str, str]:
        file = self._path.with_name("properties")
        return json.loads(file.read_text()) if file.exists() else {}

    async def write(self, offset: int, data: memoryview) -> None:
        while os.access(self._path.with_name("unreachable"), os.F_OK):
            await asyncio.sleep(0.1)
        await super().write(offset, data)


class FileVolumeProcess(VolumeProcess):
    async def _open_device(self) -> BlockDevice:
        path = Path(os.environ[_DIRECTORY], str(self._arguments.volume_id))
        if self._arguments.zone:
            path.with_name("zone").write_text(self._arguments.zone)
        return RemoteFileDevice(path, read_only=self._arguments.read_only, delay=float(os.environ[_DELAY]))


if __name__ == "__main__":
    shutdown.IDLE_LIMIT = 1.0
    shutdown.STALL_LIMIT = 3.0
    main(FileVolumeProcess)
