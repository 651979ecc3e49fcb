"""Mount and unmount FUSE connections with mount(2) and umount(2). Both require CAP_SYS_ADMIN."""

import ctypes
import errno
import os
from pathlib import Path

from curve_storage.errors import CurveError, FailedPrecondition, InUse, NotFound
from curve_storage.fuse.handshake import MAX_WRITE

FILESYSTEM_TYPE = "fuse.curve"
"""The file system type of a block volume's mount."""
SHARED_TYPE = "fuse.curvefs"
"""The file system type of a CurveFS mount."""

_MS_RDONLY = 1
_MS_NOSUID = 2
_MS_NODEV = 4
_MS_NOEXEC = 8
_MS_NOATIME = 1024
_MNT_DETACH = 2
_libc = ctypes.CDLL(None, use_errno=True)


def open_device() -> int:
    """Open /dev/fuse and return the descriptor of a new connection, non-blocking and close-on-exec."""
    try:
        return os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        raise FailedPrecondition(
            f"cannot open /dev/fuse: {error.strerror}",
            where="/dev/fuse",
            todo="Load the fuse module (modprobe fuse) and give the pod access to the device",
        ) from error


def mount(descriptor: int, target: Path, source: str) -> None:
    """Mount the connection `descriptor` on the directory `target`, accessible only to root."""
    _mount(descriptor, target, source, FILESYSTEM_TYPE, _MS_NOSUID | _MS_NODEV | _MS_NOEXEC, "")


def mount_shared(descriptor: int, target: Path, source: str, *, read_only: bool) -> None:
    """Mount the connection `descriptor` on `target` for all users. The kernel enforces file modes and ACLs.

    The mount is nosuid and nodev, so that root on one client machine cannot use it to become root on another.
    """
    flags = _MS_NOSUID | _MS_NODEV | _MS_NOATIME | (_MS_RDONLY if read_only else 0)
    _mount(descriptor, target, source, SHARED_TYPE, flags, ",allow_other")


def _mount(descriptor: int, target: Path, source: str, kind: str, flags: int, extra_options: str) -> None:
    options = (
        f"fd={descriptor},rootmode=40000,user_id=0,group_id=0,default_permissions,max_read={MAX_WRITE}{extra_options}"
    )
    if _libc.mount(source.encode(), os.fsencode(target), kind.encode(), flags, options.encode()):
        code = ctypes.get_errno()
        raise FailedPrecondition(
            f"cannot mount the FUSE file system: {os.strerror(code)}",
            where=str(target),
            todo="Run as root with CAP_SYS_ADMIN",
        )


def unmount(target: Path, *, lazy: bool = False) -> None:
    """Unmount `target`. If `lazy` is true, detach it even if files are still open.

    Raises:
        InUse: A file or directory in the mount is open.
        NotFound: Nothing is mounted on `target`.
    """
    if _libc.umount2(os.fsencode(target), _MNT_DETACH if lazy else 0) == 0:
        return
    code = ctypes.get_errno()
    if code == errno.EBUSY:
        raise InUse(
            "cannot unmount: the mount is in use",
            where=str(target),
            todo="Stop the processes that use it, or force the operation",
        )
    if code in (errno.EINVAL, errno.ENOENT):
        raise NotFound("cannot unmount: nothing is mounted at this path", where=str(target))
    raise CurveError(f"cannot unmount: {os.strerror(code)}", where=str(target))
