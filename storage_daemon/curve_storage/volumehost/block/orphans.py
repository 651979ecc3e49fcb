"""Clean up mounts, loop devices and descriptors that belong to no attached volume.

The volume host does this at startup. It removes only what provably belongs to Curve, and reports what it cannot remove.

An attached volume is a loop device over a file in a FUSE mount. A data process *serves* that mount and listens on a
*control socket*, and the keeper holds a copy of its descriptor. An orphan that is still served is removed only if
nothing uses it. One that is not served is *lost*. The keeper's descriptor keeps its requests waiting forever, so its
FUSE connection is *aborted*, which makes the kernel fail them.
"""

import asyncio
from collections.abc import Container
from pathlib import Path

from curve_storage.block.attach import loop
from curve_storage.block.attach.volume_file import FILE_INODE, FILE_NAME
from curve_storage.errors import CurveError
from curve_storage.fuse.mount import FILESYSTEM_TYPE
from curve_storage.system.mountinfo import Mount, mounts
from curve_storage.telemetry import logs
from curve_storage.volumehost import fuse_abort
from curve_storage.volumehost.block.attachment import AttachmentContext, keeper_key
from curve_storage.volumehost.probe import probe
from curve_storage.volumehost.supervisor.process_handle import find_listener_pid, has_running_process
from curve_storage.volumehost.unmount import unmount

_log = logs.get("orphans")
_CALL_TIMEOUT = 10.0
"""Timeout in seconds for each call that may hang on an orphaned mount."""


def volume_id_from_mount_point(target: Path, volumes: Path) -> int | None:
    """Return the volume ID if `target` is `<volumes>/<id>/mount`, and None otherwise."""
    if target.name != "mount" or target.parent.parent != volumes or not target.parent.name.isdecimal():
        return None
    return int(target.parent.name)


async def _is_served(context: AttachmentContext, volume_id: int, entry: Mount) -> bool:
    """Return whether a data process still serves an orphaned mount.

    A process that listens on a control socket counts even if it is slow. If there is no socket, for example because the
    directory was emptied by hand, the mount itself is probed. A probe that times out may just be slow, so it is the
    absence of a process that proves that nobody will answer it.
    """
    controls = context.store.control_sockets(volume_id)
    if controls:
        return any(find_listener_pid(control) is not None for control in controls)
    try:
        await probe("statfs", entry.target, deadline=_CALL_TIMEOUT)
    except CurveError:
        return has_running_process(context.store.directory(volume_id))
    return True


async def _detach_devices(entry: Mount, *, force: bool) -> None:
    """Detach the loop devices whose backing file is the volume's file on this mount."""
    file = loop.BackingFile(entry.device, FILE_INODE)
    for device in loop.find_candidates(entry.target / FILE_NAME):
        if await asyncio.wait_for(asyncio.to_thread(loop.backing_file, device), _CALL_TIMEOUT) == file:
            await asyncio.wait_for(asyncio.to_thread(loop.detach, device, force=force, timeout=0.5), _CALL_TIMEOUT)


async def _remove_mount(context: AttachmentContext, volume_id: int, entry: Mount) -> None:
    """Remove an orphaned mount and its loop devices, by force if no data process serves it."""
    # The volume is not attached, so no new data process will be started. It is lost unless one still serves it.
    lost = not await _is_served(context, volume_id, entry)
    # Without an abort its users would hang forever, and so would every sync(2).
    if lost:
        # The kernel identifies a FUSE connection by the minor device number of its mount.
        _major, connection = entry.device
        fuse_abort.abort(connection)
    await _detach_devices(entry, force=lost)
    await unmount(entry.target, lazy=lost, deadline=_CALL_TIMEOUT)


async def remove_orphans(context: AttachmentContext, owned: Container[int]) -> None:
    """Remove the mounts, loop devices and keeper entries of all volumes that are not in `owned`.

    A mount that no process serves is removed even if it is in use, because it will never be served again. A loop device
    is detached only if its backing file is on one of our mounts, since another mount namespace may have a file with the
    same path.
    """
    # The volumes whose mount cannot be removed. They keep their descriptor and their directory.
    busy: set[int] = set()
    volumes = context.config.volumes
    for entry in mounts():
        volume_id = volume_id_from_mount_point(entry.target, volumes)
        if volume_id is None or volume_id in owned or entry.filesystem != FILESYSTEM_TYPE:
            continue
        try:
            await _remove_mount(context, volume_id, entry)
            _log.warning(
                "removed an orphaned mount that belongs to no attached volume",
                target=str(entry.target),
                volume=volume_id,
            )
        except (CurveError, OSError, TimeoutError) as error:
            busy.add(volume_id)
            _log.error(f"volume {volume_id} is not attached, but its orphaned device cannot be removed: {error}")
    for name in await context.keeper.names():
        number = name.removeprefix("volume-")
        if not number.isdecimal() or name != keeper_key(int(number)):
            continue
        if int(number) not in owned and int(number) not in busy:
            await context.keeper.delete(name)
            _log.warning("removed an orphaned descriptor from the keeper", name=name)
    # The store is the directory on this node that has a subdirectory with the state of each volume.
    for volume_id in context.store.volume_ids():
        if volume_id not in owned and volume_id not in busy:
            context.store.remove(volume_id)
