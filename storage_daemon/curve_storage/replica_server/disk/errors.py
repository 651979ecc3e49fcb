"""What an error of the file system means for this process."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Final

from curve_storage.errors import CurveError, DiskFailed, StoreReadOnly

NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)

_NOT_THE_DISK: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EACCES, errno.EPERM)


def blames_disk(error: CurveError) -> bool:
    """Whether the process ends because of its disk, and not because the disk is full, the machine refused it something,
    or it has a defect of its own."""
    cause = error.__cause__
    refused = isinstance(cause, OSError) and cause.errno in (*_NOT_THE_DISK, *NO_SPACE)
    return isinstance(error, DiskFailed) and (cause is None or isinstance(cause, OSError)) and not refused


def disk_failed(error: OSError, path: Path) -> CurveError:
    """DiskFailed, after which the process ends; only a lack of space is StoreReadOnly, which passes."""
    if error.errno in NO_SPACE:
        return StoreReadOnly(
            "the file system is full",
            where=str(path),
            todo="Free space on that daemon's file system; it becomes writable by itself",
        )
    return data_lost(error, path)


def data_lost(error: OSError, path: Path) -> DiskFailed:
    """What was written is not on the disk: only the log still has it, so this process ends and the next one replays."""
    failed = DiskFailed(
        f"the disk failed: {error.strerror}",
        where=str(path),
        todo="Check the kernel's log and replace the disk; its replicas are rebuilt from the others",
    )
    failed.__cause__ = error  # also for who is told of it before it is raised
    return failed
