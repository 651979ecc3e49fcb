"""Grant one mount at a time exclusive access to a directory. See `fs.protocol.requests.exclusive_access`.

The access is recorded in the mount's entry in the list of open sessions. The command that ends a session removes that
entry, so the access becomes free in the same step from which the partition rejects the mount's writes.
"""

import errno
from typing import Final

from curve_storage.fs.metadata import sessions
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.requests.base import Reply
from curve_storage.fs.protocol.requests.exclusive_access import AcquireExclusiveAccess, ExclusiveHolder

MAX_DIRECTORIES: Final = 1024
"""The maximum number of directories in one partition to which a mount has exclusive access."""


def find_holder(partition: Partition, ino: int) -> ExclusiveHolder | None:
    """Return the mount that has exclusive access to a directory, even if it is unresponsive, or None."""
    for session, entry in sessions.list_open(partition).items():
        if ino in entry.exclusive_directories:
            return ExclusiveHolder(session, entry.node, sessions.is_alive(partition, session))
    return None


def acquire(partition: Partition, request: AcquireExclusiveAccess, session: int) -> Reply:
    """Give a mount exclusive access to a directory. Fails with EBUSY if another has it, and ENOLCK at the limit."""
    if (holder := find_holder(partition, request.ino)) is not None:
        if holder.mount != session:
            fail(errno.EBUSY)
        return Reply()
    # A mount registers with a partition before its first request.
    if (entry := sessions.load_open(partition, session)) is None:
        fail(errno.EINVAL)
    if len(entry.exclusive_directories) >= MAX_DIRECTORIES:
        fail(errno.ENOLCK)
    entry.exclusive_directories.append(request.ino)
    entry.node = request.node
    sessions.store_open(partition, session, entry)
    return Reply()


def release(partition: Partition, ino: int, session: int) -> Reply:
    """End a mount's exclusive access to a directory, if it has it."""
    entry = sessions.load_open(partition, session)
    if entry is not None and ino in entry.exclusive_directories:
        entry.exclusive_directories.remove(ino)
        sessions.store_open(partition, session, entry)
    return Reply()
