"""A node-wide lock that ensures that only one process uses a file system, whatever device path leads to it.

Two devices for the same disk (multipath, or a clone) have only the file system's UUID in common. Pods share the node's
/dev, so the lock is a byte-range lock on /dev/null at an offset derived from the UUID. It leaves no file behind, is
released when the process exits, and does not access other disks, which may hang.
"""

import fcntl
import hashlib
import os
import struct


def try_lock(uuid: str) -> int | None:
    """Lock the file system with this UUID and return the lock's file descriptor, or None if it is already locked.

    The lock is held until the descriptor is closed, and survives exec.
    """
    offset = int.from_bytes(hashlib.sha256(uuid.encode()).digest()[:7])
    descriptor = os.open(os.devnull, os.O_WRONLY)
    try:
        # The packed value is a struct flock for one byte at `offset`.
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, offset, 1, 0))
    except OSError as error:
        os.close(descriptor)
        if isinstance(error, BlockingIOError):
            return None
        raise
    os.set_inheritable(descriptor, True)
    return descriptor
