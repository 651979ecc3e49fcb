"""Classify file system errors as a full disk, a failed disk, or a problem that is not the disk's fault."""

import errno
from pathlib import Path
from typing import Final

from curve_storage.errors import CurveError, DiskFailed, StoreReadOnly

NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)

_NOT_THE_DISK: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EACCES, errno.EPERM, errno.EBADF)


def is_disk_fault(error: CurveError) -> bool:
    """Return whether `error` indicates a faulty disk, not a full disk, a resource limit, permissions or a bug."""
    cause = error.__cause__
    if not isinstance(error, DiskFailed):
        return False
    if isinstance(cause, OSError):
        # `fsync_directory` wraps the error of a full disk.
        if isinstance(cause.__cause__, OSError):
            cause = cause.__cause__
        return cause.errno not in (*_NOT_THE_DISK, *NO_SPACE)
    # Any other exception as the cause is a bug.
    return cause is None


def disk_failed(error: OSError, path: Path) -> CurveError:
    """Convert an OSError to StoreReadOnly if the disk is full, which is temporary, otherwise to fatal DiskFailed."""
    if error.errno in NO_SPACE:
        return StoreReadOnly(
            "the file system is full",
            where=str(path),
            todo="Free space on that daemon's file system; it becomes writable again automatically",
        )
    return data_lost(error, path)


def data_lost(error: OSError, path: Path) -> DiskFailed:
    """Return the fatal error for written data that did not reach the disk.

    Only the write-ahead log still has the data, so the process must exit and replay it on the next start.
    """
    failed = DiskFailed(
        f"the disk failed: {error.strerror}",
        where=str(path),
        todo="Check the kernel's log and replace the disk; its replicas are rebuilt from the others",
    )
    # Set the cause here, because callbacks may inspect the error before it is raised.
    failed.__cause__ = error
    return failed
