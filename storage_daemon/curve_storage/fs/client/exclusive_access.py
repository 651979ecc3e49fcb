"""Acquire and release a mount's exclusive access to a directory. See `fs.protocol.requests.exclusive_access`.

The functions raise OSError or CurveError. They are idempotent, so the next data process can repeat them.
"""

import errno
import os
from contextlib import suppress

import msgspec

from curve_storage.errors import CurveError
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO
from curve_storage.fs.protocol.requests.exclusive_access import (
    MAX_NODE_NAME_BYTES,
    AcquireExclusiveAccess,
    GetExclusiveHolder,
    ReleaseExclusiveAccess,
)


async def try_acquire(filesystem: Filesystem, ino: int, node: bytes) -> bool:
    """Acquire exclusive access to a directory for this mount, on the named node. Return False if another has it."""
    command = AcquireExclusiveAccess(ino, node[:MAX_NODE_NAME_BYTES])
    return not (await filesystem.metadata.execute(ino, command, expected=(errno.EBUSY,))).errno


async def release(filesystem: Filesystem, ino: int) -> None:
    """Store this mount's changes below a directory in the cluster, and then release its exclusive access.

    A mount does not know the paths of its files, so it stores all changes in the directory's partition. Only the root
    directory has files in other partitions too.
    """
    metadata = filesystem.metadata
    partition_inos = list(metadata.used_partition_inos) if ino == ROOT_INO else [ino]
    for partition_ino in partition_inos:
        await _flush_partition(filesystem, partition_ino)
    await metadata.execute(ino, ReleaseExclusiveAccess(ino))


async def _flush_partition(filesystem: Filesystem, partition_ino: int) -> None:
    for ino in [each for each in filesystem.files if each >> INO_BITS == partition_ino >> INO_BITS]:
        # After a failure, the writes have been dropped, or this process has stopped and can release nothing.
        with suppress(OSError, CurveError):
            await filesystem.flush(ino)
    await filesystem.metadata.flush_journals(partition_ino)


async def describe_holder(filesystem: Filesystem, ino: int) -> bytes:
    """Return the mount that has exclusive access to a directory, as JSON. Raises ENODATA if there is none."""
    holder = (await filesystem.metadata.query(ino, GetExclusiveHolder(ino))).holder
    if holder is None:
        raise OSError(errno.ENODATA, os.strerror(errno.ENODATA))
    return msgspec.json.encode(holder)
