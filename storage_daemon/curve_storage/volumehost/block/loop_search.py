"""Find the loop device that is bound to a volume's file.

The kernel is queried for each candidate device, because the path of a backing file alone is ambiguous.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from curve_storage.block.attach import loop
from curve_storage.block.attach.volume_file import FILE_INODE
from curve_storage.system.mountinfo import Mount
from curve_storage.volumehost.state import VolumeState

_PATIENCE = 5.0
"""Seconds to wait for the kernel to identify the backing file of one device."""


def remembered(state: VolumeState, file: Path) -> loop.LoopDevice | None:
    """Return the loop device that is recorded in the state, if that binding still exists.

    The path of the backing file must match too, because the kernel's sequence numbers restart after a reboot.
    """
    device = loop.known(state.loop_number, state.loop_sequence)
    return device if device is not None and device.backing in (str(file), f"/{file.name}") else None


async def search(file: Path, mounted: Mount) -> loop.LoopDevice | None:
    """Return the loop device that is bound to `file` on the FUSE mount `mounted`, or None."""
    wanted = loop.BackingFile(mounted.device, FILE_INODE)

    async def is_ours(device: loop.LoopDevice) -> bool:
        try:
            async with asyncio.timeout(_PATIENCE):
                return await asyncio.to_thread(loop.backing_file, device) == wanted
        except TimeoutError:
            # The query hangs if no process serves the backing file, so the device belongs to another volume.
            return False

    devices = loop.candidates(file)
    answers = await asyncio.gather(*(is_ours(device) for device in devices))
    return next((device for device, ours in zip(devices, answers, strict=True) if ours), None)
