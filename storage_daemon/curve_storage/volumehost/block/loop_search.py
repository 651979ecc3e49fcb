"""Which loop device has a volume's file: asked of the kernel per device, never concluded from a path alone."""

from __future__ import annotations

import asyncio
from pathlib import Path

from curve_storage.block.attach import loop
from curve_storage.block.attach.volume_file import FILE_INODE
from curve_storage.system.mountinfo import Mount
from curve_storage.volumehost.state import VolumeState

_PATIENCE = 5.0


def remembered(state: VolumeState, file: Path) -> loop.LoopDevice | None:
    """The device of the binding that the state names, as long as it holds. The path has to fit, too: after a reboot the
    kernel counts its bindings anew."""
    device = loop.known(state.loop_number, state.loop_sequence)
    return device if device is not None and device.backing in (str(file), f"/{file.name}") else None


async def search(file: Path, mounted: Mount) -> loop.LoopDevice | None:
    """The device over `file`, the volume's file of the mount `mounted`; None when there is none."""
    wanted = loop.BackingFile(mounted.device, FILE_INODE)

    async def is_ours(device: loop.LoopDevice) -> bool:
        try:
            async with asyncio.timeout(_PATIENCE):
                return await asyncio.to_thread(loop.backing_file, device) == wanted
        except TimeoutError:
            return False  # a file whose server is gone: another volume's

    devices = loop.candidates(file)
    answers = await asyncio.gather(*(is_ours(device) for device in devices))
    return next((device for device, ours in zip(devices, answers, strict=True) if ours), None)
