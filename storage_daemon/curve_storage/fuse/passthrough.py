"""Files that the kernel reads in the place of asking the session (FUSE_PASSTHROUGH, Linux 6.9).

Their ids belong to the connection, and so outlive the process. Both functions raise OSError: EPERM without
CAP_SYS_ADMIN, ELOOP for a file of a stacked file system such as overlayfs.
"""

from __future__ import annotations

import fcntl

from curve_storage.fuse import abi


def register(device: int, file: int) -> int:
    """The id for answers to OPEN. The kernel keeps the file; its descriptor may be closed."""
    return int(fcntl.ioctl(device, abi.IOCTL_BACKING_OPEN, bytearray(abi.BACKING_MAP.pack(file, 0, 0)), True))


def unregister(device: int, backing: int) -> None:
    """What was opened with it goes on working."""
    fcntl.ioctl(device, abi.IOCTL_BACKING_CLOSE, abi.BACKING_ID.pack(backing))
