"""Abort FUSE connections that no process will serve again, using the fusectl file system.

A file system on a volume's loop device is flushed when its last mount disappears. That can happen while the process
that served the device exits, if its mount namespace was the last one to contain the mount. The process then waits for
its own device, and so does every sync(2) on the machine, until the connection is served again, is aborted, or loses its
last descriptor (see `worker.shutdown.release_mounts_last`).

An abort loses all data that has not been written yet, so it is used only if no successor will take over the connection
(see `is_abandoned`).

A block volume is exposed as a loop device whose backing file is in a FUSE mount, which the volume's data process
serves.
"""

import ctypes
import os

from curve_storage.block.attach import loop
from curve_storage.errors import CurveError
from curve_storage.fuse.mount import FILESYSTEM_TYPE
from curve_storage.system.mountinfo import Mount
from curve_storage.telemetry import logs
from curve_storage.volumehost.state import Phase, VolumeState

_log = logs.get("abort")
# System call numbers of the mount API (Linux 5.2). They are the same on every architecture.
_FSOPEN = 430
_FSCONFIG = 431
_FSMOUNT = 432
_CLOEXEC = 1  # FSOPEN_CLOEXEC and FSMOUNT_CLOEXEC
_CREATE = 6  # FSCONFIG_CMD_CREATE
_libc = ctypes.CDLL(None, use_errno=True)


def is_abandoned(phase: Phase | None, *, kept: bool, served: bool) -> bool:
    """Return whether no process will ever serve a volume's FUSE connection again, so that it may be aborted.

    An attached volume whose descriptor is held by the keeper always gets a new data process, whatever happened to the
    previous one.

    Args:
        phase: The phase of the volume, or None if it has no state file.
        kept: Whether the keeper holds the descriptor.
        served: Whether a data process holds the descriptor and is not about to exit permanently.
    """
    return not served and not (phase is Phase.ATTACHED and kept)


def find_connection(state: VolumeState | None, mounted: Mount | None, device: loop.LoopDevice | None) -> int | None:
    """Return the kernel's number for a volume's FUSE connection, or None if it is not known for certain.

    The kernel reuses a number once its file system is gone. The number of a current mount is always valid. The saved
    number is valid only while the loop device is bound, because the device's open file keeps the file system alive.

    Args:
        state: The saved state of the volume.
        mounted: The mount at the volume's mount point.
        device: The loop device that is bound to the volume's file.
    """
    if mounted is not None and mounted.filesystem == FILESYSTEM_TYPE:
        # A FUSE mount has the major device number 0, and the minor number is that of its connection.
        major, minor = mounted.device
        if major == 0:
            return minor
    if state is not None and state.connection and device is not None:
        return state.connection
    return None


def abort_if_abandoned(
    state: VolumeState, mounted: Mount | None, device: loop.LoopDevice | None, *, kept: bool
) -> None:
    """Abort the FUSE connection of a volume whose data process is gone or exiting, unless it will be replaced.

    `kept` says whether the keeper process still holds the connection's descriptor.
    """
    connection = find_connection(state, mounted, device)
    if connection is None or not is_abandoned(state.phase, kept=kept, served=False):
        return
    try:
        abort(connection)
    except CurveError as error:
        _log.error(
            "failed to abort the FUSE connection of a volume; its pending I/O may hang",
            volume=state.volume_id,
            reason=str(error),
        )


def abort(connection: int) -> bool:
    """Abort a FUSE connection, so that all its pending and future requests fail immediately.

    Returns:
        False if the connection no longer exists.

    Raises:
        CurveError: The kernel refused the abort.
    """
    try:
        control = _open_fusectl()
        try:
            file = os.open(f"{connection}/abort", os.O_WRONLY | os.O_CLOEXEC, dir_fd=control)
        finally:
            os.close(control)
        try:
            os.write(file, b"1")
        finally:
            os.close(file)
    except FileNotFoundError:
        return False
    except OSError as error:
        raise CurveError(
            f"cannot abort the FUSE connection {connection}: {error.strerror}",
            where="fusectl",
            todo=f"echo 1 > /sys/fs/fuse/connections/{connection}/abort",
        ) from error
    _log.warning("aborted a FUSE connection that no process will serve again", connection=connection)
    return True


def _open_fusectl() -> int:
    """Return a descriptor of the root directory of a new, detached fusectl mount.

    Containers rarely have fusectl mounted, and a detached mount is invisible to other processes.
    """
    context = _syscall(_FSOPEN, b"fusectl", _CLOEXEC)
    try:
        _syscall(_FSCONFIG, context, _CREATE, None, None, 0)
        tree = _syscall(_FSMOUNT, context, _CLOEXEC, 0)
    finally:
        os.close(context)
    try:
        return os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=tree)
    finally:
        os.close(tree)


def _syscall(number: int, *arguments: int | bytes | None) -> int:
    result = int(_libc.syscall(number, *arguments))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
