"""One user for a file system on a node, by whatever name or path its disk is reached.

Two devices that lead to one disk (two paths, a copy) have nothing in common but the file system's UUID. Pods share the
node's /dev, so the claim is a lock on the byte of /dev/null that has this number: it leaves nothing behind, ends with
its process, and needs no look at other disks, which may hang."""

from __future__ import annotations

import fcntl
import hashlib
import os
import struct


def claim(uuid: str) -> int | None:
    """A descriptor that holds the claim, also through exec, until it is closed; None: another process has it."""
    offset = int.from_bytes(hashlib.sha256(uuid.encode()).digest()[:7])
    descriptor = os.open(os.devnull, os.O_WRONLY)
    try:
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, offset, 1, 0))
    except OSError as error:
        os.close(descriptor)
        if isinstance(error, BlockingIOError):
            return None
        raise
    os.set_inheritable(descriptor, True)
    return descriptor
