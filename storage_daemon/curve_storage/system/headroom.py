"""Keep a node's own disk away from the thresholds at which the kubelet evicts pods.

By default, the kubelet evicts pods when less than 15% of the bytes or 5% of the inodes are available. Curve stops
earlier, at one of two levels:

- What can do without space leaves `KEEP_FREE`: the preallocation of chunk files, and caches.
- What a request needs may go on to `MIN_FREE`: metadata, the blocks written after a snapshot, file data that awaits
  its upload, and temporary databases. Caches make room for it meanwhile.

Write-ahead logs, checkpoints and etcd are never refused space, because freeing space depends on them.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

KEEP_FREE: Final = 0.2
"""The fraction of a node's disk that preallocation and caches leave free."""
MIN_FREE: Final = 0.17
"""The fraction of a node's disk that all other growth leaves free."""
_ALLOWANCE: Final = 0.01
"""The fraction of a node's disk by which a database may still grow once less than `MIN_FREE` is free.

The kubelet deletes unused images only at its threshold, so a healthy node often has less than `MIN_FREE`. The allowance
is half the distance between the two, so it reaches the threshold only if other programs have taken the other half.
"""
_SYSTEM_FILES: Final = ("/etc/hosts", "/etc/hostname")
"""Files on the node's own disks. In a pod, the kubelet supplies the first and the container runtime the second."""


def is_node_disk(path: Path) -> bool:
    """Return whether `path` is on the file system of the kubelet, the container runtime or the operating system."""
    for file in _SYSTEM_FILES:
        with suppress(OSError):
            if os.stat(file).st_dev == os.stat(str(path)).st_dev:
                return True
    return False


def spare_bytes(path: Path, fraction: float) -> int:
    """Return how many bytes can be written to the file system of `path` before less than `fraction` of it is free.

    The result is negative if less is free already, and at most 0 if that is true of the inodes. Raises OSError.
    """
    disk = os.statvfs(path)
    spare = int((disk.f_bavail - disk.f_blocks * fraction) * disk.f_frsize)
    return min(spare, 0) if disk.f_favail < disk.f_files * fraction else spare


def room_for_database(path: Path, growth: int) -> int:
    """Return the bytes by which a database may grow on a node's disk. Raises OSError.

    `growth` is the bytes that it has added since the disk last had the fraction `MIN_FREE` free, or its whole size if
    that is unknown.
    """
    return max(0, spare_bytes(path, MIN_FREE), allowance(path) - growth)


def allowance(path: Path) -> int:
    """Return the bytes by which a database may still grow on a node's disk that is nearly full (see `MIN_FREE`).

    Raises OSError.
    """
    disk = os.statvfs(path)
    return int(disk.f_blocks * disk.f_frsize * _ALLOWANCE)
