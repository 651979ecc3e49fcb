"""Find the loop device that is bound to a volume's file.

A volume is attached as a single file on a FUSE mount, with a loop device on top. The volume's saved state records that
device's *number*, as in /dev/loop7, and its *sequence*, a counter that the kernel raises whenever a device is bound.

There are two ways to find the device. `find_recorded_device` compares the record with sysfs, and never blocks.
`search_loop_device` also finds a device that was not recorded. It asks each candidate for the identity of its file,
because a path alone is ambiguous across mount namespaces, and that query blocks if the FUSE mount does not answer.
"""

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
    if device is None:
        return None
    # If the device was created in a mount namespace that is gone, the kernel shows only the path within the FUSE mount.
    path_within_mount = f"/{file.name}"
    return device if device.backing in (str(file), path_within_mount) else None


async def search_loop_device(file: Path, mounted: Mount, state: VolumeState) -> loop.LoopDevice | None:
    """Return the loop device that is bound to `file` on the FUSE mount `mounted`, or None.

    Raises:
        Unavailable: The device that `state` names does not answer, so it may or may not still be the volume's.
    """
    expected = loop.BackingFile(mounted.device, FILE_INODE)
    devices = loop.find_candidates(file)
    matches = await asyncio.gather(*(_is_bound_to(device, expected, state) for device in devices))
    return next((device for device, is_match in zip(devices, matches, strict=True) if is_match), None)


async def _is_bound_to(device: loop.LoopDevice, expected: loop.BackingFile, state: VolumeState) -> bool:
    try:
        async with asyncio.timeout(_QUERY_TIMEOUT):
            return await asyncio.to_thread(loop.backing_file, device) == expected
    except TimeoutError:
        is_recorded = device.number == state.loop_number and device.sequence == state.loop_sequence
        if not is_recorded:
            # A device is recorded before its path is given to anyone. Even if this one is bound to the file, no pod can
            # be using it, so it is safe to ignore.
            return False
        # A pod may be using the recorded device, so the caller must not conclude that it is gone.
        raise Unavailable(
            f"cannot find out whether {device.path} still belongs to the volume: the device does not answer",
            where=state.path,
            todo="Try again",
        ) from None
