"""Remember the inodes whose journaled changes the metaserver has rejected, until fsync or close has reported that.

Each such inode has an empty file, named after its number, so that the next data process reports the loss too.
"""

import errno
import os
from contextlib import suppress
from pathlib import Path

from curve_storage.aio import eager
from curve_storage.fs.client.meta.client import RemoteMetadataClient


class LostChanges:
    """The inodes for which the next fsync or close must fail with EIO."""

    def __init__(self, remote: RemoteMetadataClient) -> None:
        self._calls = remote.calls
        self._inos: set[int] = set()

    def load(self, directory: Path) -> None:
        """Read the losses that earlier data processes have recorded in `directory`. Call it before `record`."""
        directory.mkdir(mode=0o700, exist_ok=True)
        self._directory = directory
        self._inos = set(map(int, os.listdir(directory)))

    def record(self, inos: list[int]) -> None:
        self._inos.update(inos)
        # If the disk is full, the loss is recorded only in this process's memory.
        with suppress(OSError):
            for ino in inos:
                (self._directory / str(ino)).touch()

    def list_inodes(self) -> set[int]:
        return set(self._inos)

    def report(self, ino: int) -> None:
        """Raise EIO, once, if changes of an inode were lost."""

        def on_replied(cancelled: bool) -> None:
            has_stopped = self._calls.fatal_error is not None
            has_newer_loss = ino in self._inos
            if not (cancelled or has_stopped or has_newer_loss):
                (self._directory / str(ino)).unlink(missing_ok=True)

        if ino in self._inos:
            self._inos.discard(ino)
            # Keep the file until the kernel has the reply, because it may resend the request to the next data process.
            # The callback runs when the coroutine that handles the current FUSE request ends.
            eager.add_done_callback(on_replied)
            raise OSError(errno.EIO, os.strerror(errno.EIO))
