"""Keep the loop devices of published raw block volumes open.

A pod needs no capability to unbind its loop device (LOOP_CLR_FD), and keeps the device node afterwards. If the kernel
then gave that number to another volume, the pod could use that volume. The kernel unbinds a device only when its last
descriptor is closed. The kubelet also holds one, but the CSI specification does not promise that.
"""

import asyncio
import os
from typing import NamedTuple

from curve_csi.host import mounts
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_storage.aio.fair_queue import FairQueue
from curve_storage.aio.repeat import StopRepeating, repeat
from curve_storage.errors import Unavailable
from curve_storage.telemetry import logs

_RETRY_SECONDS = 5.0
log = logs.get("curve_csi.block.device_holder")


class _OpenDevice(NamedTuple):
    path: str
    descriptor: int


class DeviceHolder:
    """Keeps the loop devices of published raw block volumes open, so that a pod cannot unbind its device.

    Otherwise the kernel could give the device's number to another volume, which that pod could then access. Volumes are
    given by their numeric ID.
    """

    def __init__(self) -> None:
        self._held: dict[int, _OpenDevice] = {}
        self._volumes = FairQueue()

    async def hold(self, volume: int, device: str) -> None:
        """Open a volume's device if it is published and not open yet. Raises Unavailable."""
        async with self._volumes.turn(volume):
            if volume in self._held or not mounts.binds_of_device(device):
                return
            try:
                # Opening and closing can wait for the device's I/O.
                descriptor = await asyncio.to_thread(os.open, device, os.O_RDONLY | os.O_NONBLOCK)
            except OSError as error:
                raise Unavailable(
                    f"cannot open the volume's device: {error.strerror}",
                    where=device,
                    todo="The operation is retried automatically",
                ) from error
            self._held[volume] = _OpenDevice(device, descriptor)

    async def release(self, volume: int) -> None:
        """Close a volume's device."""
        async with self._volumes.turn(volume):
            if (held := self._held.pop(volume, None)) is not None:
                await asyncio.to_thread(os.close, held.descriptor)

    async def release_if_unpublished(self, volume: int) -> None:
        """Close a volume's device unless a pod still has it."""
        if volume in self._held and not mounts.binds_of_device(self._held[volume].path):
            await self.release(volume)

    async def resume(self, volumes: VolumeHostClient) -> None:
        """After a restart of the driver, reopen the devices that are published to pods, retrying on failure."""

        async def reopen() -> None:
            for attachment in await volumes.attachments():
                if attachment.device:
                    await self.hold(attachment.volume_id, attachment.device)
            raise StopRepeating

        failure = "cannot open the devices of published volumes yet; retrying"
        await repeat("published devices", reopen, interval=_RETRY_SECONDS, log=log, failure=failure)
