"""Turn a `chunk_files.size` that is a percentage of the free space into a number of files, and remember the result.

A pool here is a chunkserver's set of preallocated chunk files (see `file_pool`), not a pool of copysets.

The free space changes with everything else on the file system, whereas the MDS relies on the capacity of a disk. The
size is therefore stored when preallocation has finished, and calculated again only if the setting changes or the file
system has been enlarged.

A file system is *shared* if other programs use it too. The pool then leaves *headroom* on it: enough free space that
the kubelet does not evict pods.
"""

import os
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import msgspec

from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE
from curve_storage.errors import ConfigError
from curve_storage.system import headroom, mirrored_file
from curve_storage.system.atomic_file import write_atomic
from curve_storage.units import GiB, format_size

MIN_FILES: Final = 2
_FILE: Final = "size"
_AUTO_PERCENT: Final = 80.0
_OTHER_DAEMONS_BYTES: Final = GiB
"""The bytes that a pool leaves on a shared file system for etcd, a metaserver's log and the logs of the processes."""
_MAX_FOREIGN_FRACTION: Final = 0.1
"""A file system counts as shared if other data takes more than this fraction of it."""
_MIN_GROWTH: Final = 1.01
"""A file system counts as enlarged if it has grown by this factor. The size of some varies slightly with their use."""


@dataclass(frozen=True)
class PoolSize:
    """The calculated size of a chunkserver's pool of preallocated chunk files, which is stored across restarts.

    Attributes:
        setting: The value of `chunk_files.size` from which it was calculated.
        files: The number of chunk files.
        is_shared: Whether the pool must leave headroom on its file system (see `system.headroom`).
        disk_bytes: The size that the file system had.
    """

    setting: str
    files: int
    is_shared: bool
    disk_bytes: int = 0


def load(root: Path) -> PoolSize | None:
    """Return the saved size of the chunk file pool in `root`, or None if it is missing or corrupt. Raises OSError."""
    try:
        # After a rollback, the file may have fields of a newer version, which this ignores.
        return msgspec.convert(mirrored_file.decode((root / _FILE).read_bytes()), PoolSize)
    except FileNotFoundError, ValueError, msgspec.ValidationError:
        return None


def store(root: Path, size: PoolSize) -> None:
    """Save the calculated size of the chunk file pool in its directory, for later starts. Raises OSError."""
    write_atomic(root / _FILE, mirrored_file.encode(asdict(size)))


def is_outdated(root: Path, size: PoolSize, setting: str) -> bool:
    """Return whether the chunk file pool's saved size is for another setting or a smaller file system.

    Raises OSError.
    """
    disk = os.statvfs(root)
    return size.setting != setting or disk.f_blocks * disk.f_frsize > size.disk_bytes * _MIN_GROWTH


def spare_bytes(root: Path) -> int:
    """Return the bytes that may still be preallocated on a shared file system, or less than 0. Raises OSError."""
    return headroom.spare_bytes(root, headroom.KEEP_FREE) - _OTHER_DAEMONS_BYTES


def calculate(root: Path, setting: str, before: PoolSize | None, files: int, log_bytes: int, log_size: int) -> PoolSize:
    """Calculate how many chunk files to preallocate if `chunk_files.size` is a percentage or "auto".

    The space that the pool of chunk files has already taken counts as free.

    Args:
        before: The stored size, if there is one. The pool shrinks only if that is for another setting.
        files: The number of chunk files that the pool has.
        log_bytes: The space that the WAL has taken so far.
        log_size: The size to which the WAL may grow.

    Raises:
        ConfigError: There is not enough space for the smallest pool.
        OSError: The file system cannot be examined.
    """
    disk = os.statvfs(root)
    free = disk.f_bavail * disk.f_frsize
    # A size is stored only after its preallocation has finished, so the pool has taken at least that many files.
    preallocated_files = before.files if before else 0
    # The used space consists of the pool's `own` chunk files, the WAL, and `foreign` data.
    own = max(files, preallocated_files) * FILE_SIZE
    used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
    foreign = used - own - log_bytes
    total = disk.f_blocks * disk.f_frsize
    # Whether other programs use the file system too is decided only once.
    if before is not None:
        shared = before.is_shared
    else:
        shared = headroom.is_node_disk(root) or foreign > total * _MAX_FOREIGN_FRACTION
    percent = _AUTO_PERCENT if setting == "auto" else float(setting[:-1])
    # "auto" covers both the chunk files and the WAL, whereas an explicit percentage is for the chunk files alone.
    size = int((free + own + log_bytes) * percent / 100) - (log_size if setting == "auto" else 0)
    if shared:
        # The pool may grow only into what remains after the headroom and the future growth of the WAL.
        log_growth = max(0, log_size - log_bytes)
        size = min(size, own + max(0, spare_bytes(root) - log_growth))
    # Only a change of the setting may take away capacity that the pool has already.
    if before is None or before.setting == setting:
        size = max(size, own)
    if size // FILE_SIZE < MIN_FILES:
        kept = f", of which {headroom.KEEP_FREE:.0%} must stay free because other programs use it" if shared else ""
        raise ConfigError(
            f"chunk_files.size: {setting!r} leaves no space for chunks: {format_size(free)} is free on a file system "
            f"of {format_size(total)}{kept}",
            where=str(root),
            todo="Free space, use another disk, or give the pool a size instead of a percentage",
        )
    return PoolSize(setting, size // FILE_SIZE, shared, total)
