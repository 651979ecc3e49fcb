"""Ends the FUSE connections that nobody will serve any more, through fusectl.

A file system on a volume's own loop device is flushed when its last mount goes, and that may happen inside the exit of
the very process that served the device: its mount namespace was the last one. The process then waits for itself. It
still has /dev/fuse, because the kernel closes the files of a dying process only after its mounts, so it does not help
that all others close theirs. Until the connection is aborted, every sync(2) of the machine hangs with it.

An abort loses what was not written yet. So it is for connections without a successor only: see `abandoned`.
"""

from __future__ import annotations

import ctypes
import os

from curve_storage.block.attach import loop
from curve_storage.errors import CurveError
from curve_storage.fuse.mount import FILESYSTEM_TYPE
from curve_storage.system.mountinfo import Mount
from curve_storage.telemetry import logs
from curve_storage.volumehost.state import Phase, VolumeState

_log = logs.get("abort")
_FSOPEN, _FSCONFIG, _FSMOUNT = 430, 431, 432  # the same on every architecture; Linux 5.2
_CLOEXEC, _CREATE = 1, 6
_libc = ctypes.CDLL(None, use_errno=True)


def abandoned(phase: Phase | None, *, kept: bool, served: bool) -> bool:
    """Whether a connection may be aborted. phase: of the volume, None when no state tells of it; kept: the keeper has
    the descriptor; served: a data process has it that is not about to end for good.

    An attached volume whose descriptor is kept goes on with a successor, whatever happened to its data process.
    """
    return not served and not (phase is Phase.ATTACHED and kept)


def connection_of(state: VolumeState | None, mounted: Mount | None, device: loop.LoopDevice | None) -> int | None:
    """The number of a volume's connection, None when that is not certain. mounted: what is at its mount point; device:
    the loop device bound to its file.

    The kernel gives a number anew once the file system is gone. What is mounted now has its own. A remembered one
    holds as long as the loop device is bound: its open file keeps the file system.
    """
    if mounted is not None and mounted.filesystem == FILESYSTEM_TYPE and mounted.device[0] == 0:
        return mounted.device[1]
    if state is not None and state.connection and device is not None:
        return state.connection
    return None


def end(state: VolumeState, mounted: Mount | None, device: loop.LoopDevice | None, *, kept: bool) -> None:
    """Abort the connection of a volume whose data process has ended or is told to, if no successor will come."""
    connection = connection_of(state, mounted, device)
    if connection is None or not abandoned(state.phase, kept=kept, served=False):
        return
    try:
        abort(connection)
    except CurveError as error:
        _log.error("what waits for a volume may hang", volume=state.volume_id, reason=str(error))


def abort(connection: int) -> bool:
    """All its requests, waiting and to come, fail at once. False when there is no such connection any more. Raises
    CurveError where the kernel does not let us."""
    try:
        control = _control()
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
    _log.warning("a FUSE connection that nobody will serve was aborted", connection=connection)
    return True


def _control() -> int:
    """fusectl's root folder, mounted nowhere: a container seldom has it, and nobody else shall see ours."""
    context = _call(_FSOPEN, b"fusectl", _CLOEXEC)
    try:
        _call(_FSCONFIG, context, _CREATE, None, None, 0)
        tree = _call(_FSMOUNT, context, _CLOEXEC, 0)
    finally:
        os.close(context)
    try:
        return os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=tree)
    finally:
        os.close(tree)


def _call(number: int, *arguments: int | bytes | None) -> int:
    result = int(_libc.syscall(number, *arguments))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
