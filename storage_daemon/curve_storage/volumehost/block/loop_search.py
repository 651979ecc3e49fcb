"""Find the loop device that is bound to a volume's file.

The kernel is queried for each candidate device, because the path of a backing file alone is ambiguous.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from curve_storage.block.attach import loop
from curve_storage.block.attach.volume_file import FILE_INODE
from curve_storage.errors import Unavailable
from curve_storage.system.mountinfo import Mount
from curve_storage.volumehost.state import VolumeState

_QUERY_TIMEOUT = 5.0
"""Seconds to wait for the kernel to identify the backing file of one device."""


def find_recorded_device(state: VolumeState, file: Path) -> loop.LoopDevice | None:
    """Return the loop device that the volume's saved state names, or None if it is no longer bound to `file`.

    Both the sequence number of the binding and the path of the backing file must match, because the kernel's sequence
    numbers restart after a reboot.
    """
    device = loop.find_binding(state.loop_number, state.loop_sequence)
    # If the device was created in a mount namespace that is gone, the kernel shows only the path within the FUSE mount.
    return device if device is not None and device.backing in (str(file), f"/{file.name}") else None


async def search_loop_device(file: Path, mounted: Mount, state: VolumeState) -> loop.LoopDevice | None:
    """Return the loop device that is bound to `file` on the FUSE mount `mounted`, or None.

    Raises:
        Unavailable: The device that `state` names does not answer, so it may or may not still be the volume's.
    """
    expected = loop.BackingFile(mounted.device, FILE_INODE)

    async def is_ours(device: loop.LoopDevice) -> bool:
        try:
            async with asyncio.timeout(_QUERY_TIMEOUT):
                return await asyncio.to_thread(loop.backing_file, device) == expected
        except TimeoutError:
            if (device.number, device.sequence) == (state.loop_number, state.loop_sequence):
                raise Unavailable(
                    f"cannot find out whether {device.path} still belongs to the volume: the device does not answer",
                    where=state.path,
                    todo="Try again",
                ) from None
            # A device is recorded before anyone learns of it, so nobody uses the volume through this one.
            return False

    devices = loop.find_candidates(file)
    matches = await asyncio.gather(*(is_ours(device) for device in devices))
    return next((device for device, ours in zip(devices, matches, strict=True) if ours), None)
