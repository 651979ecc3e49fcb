"""Register backing files that the kernel accesses directly, bypassing the server (FUSE_PASSTHROUGH, Linux 6.9).

Backing IDs belong to the FUSE connection, so they outlive the process. Both functions raise OSError on failure: EPERM
without CAP_SYS_ADMIN, and ELOOP for a file on a stacked file system such as overlayfs.
"""

from __future__ import annotations

import fcntl

from curve_storage.fuse import abi


def register(device: int, file: int) -> int:
    """Register the open `file` with the FUSE connection `device`, and return its backing ID for OPEN replies.

    The kernel keeps its own reference, so the caller may close `file`.
    """
    return int(fcntl.ioctl(device, abi.IOCTL_BACKING_OPEN, bytearray(abi.BACKING_MAP.pack(file, 0, 0)), True))


def unregister(device: int, backing: int) -> None:
    """Release a backing ID. Files that were opened with it keep working."""
    fcntl.ioctl(device, abi.IOCTL_BACKING_CLOSE, abi.BACKING_ID.pack(backing))
