"""Write the payload of a log entry durably to its place in a chunk file, ahead of its record in the write-ahead log.

This lets the data of a large write reach the disk once instead of twice: the write-ahead log (WAL) then records only
its checksums. `copyset.external_payloads` decides which writes qualify. The constructor runs on the event loop, and if
it fails, the data simply goes to the WAL. `write` and `sync` run later in a thread, when the log record already omits
the data, so their errors are reported as a loss of data.

The entry is not committed yet, and may never be. Writing it in place is safe because only blocks that have never been
written, or were discarded, qualify. They read as zeros until the entry is applied, which puts their checksums into the
*checksum table* of the chunk file.
"""

import errno
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from curve_storage.block.chunkserver.disk.chunk_file import (
    DATA_START,
    FILE_SIZE,
    FileHandle,
    block_checksums,
    is_sparse,
    write_buffered,
)
from curve_storage.consensus.api import Buffer
from curve_storage.replica_server.disk.errors import data_lost
from curve_storage.system import syscalls
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import MiB

_MIN_FREE_BYTES: Final = 256 * MiB
"""A write bypasses the WAL only if it leaves this many bytes free, or 0.5% of the file system if that is less."""


class ChunkPayloadWrite:
    """A write that stores a log entry's data durably in its chunk file instead of in the WAL.

    It writes whole blocks at `offset` of `file`, and implements `consensus.payloads.PayloadWrite`. It bypasses the
    page cache if the file system and the alignment of `data` allow it.

    Attributes:
        reference: The checksum of each block, in the format of the checksum table. The WAL stores this instead.
        sync_directory: Set by the caller if the file is so new that `write` must also make its name durable.

    Raises:
        OSError: The file cannot be opened, or no space can be allocated for it.
    """

    def __init__(self, file: Path, offset: int, data: Buffer) -> None:
        self.file = file
        self.sync_directory = False
        self._position = DATA_START + offset
        self._data = data
        self._handle = FileHandle(file)
        self._direct: FileHandle | None = None
        self._ensure_space()
        with suppress(OSError):
            self._direct = FileHandle(file, os.O_DIRECT)
        self.reference = block_checksums(data)

    def _ensure_space(self) -> None:
        """Raise OSError if `write` could run out of space, which is fatal because the log record lacks the payload."""
        has_holes = is_sparse(self.file)
        # Even allocated blocks need free space if they are shared with a reflink copy or a file system's snapshot.
        needed = FILE_SIZE if has_holes else len(self._data)
        fs = os.statvfs(self.file)
        if fs.f_bavail * fs.f_frsize < needed + min(_MIN_FREE_BYTES, fs.f_blocks * fs.f_frsize // 200):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self.file))
        # An allocation makes the event loop wait for the file's O_DIRECT writes in progress, so do it only once.
        if has_holes:
            # Other payloads may be being written to the file, which `os.posix_fallocate` could corrupt.
            syscalls.fallocate(self._handle.fd, 0, FILE_SIZE)

    def write(self) -> None:
        try:
            if not self._write_directly():
                write_buffered(self._handle.fd, self._data, self._position)
            if self.sync_directory:
                fsync_directory(self.file.parent)
        except OSError as error:
            raise data_lost(error, self.file) from error

    def _write_directly(self) -> bool:
        """Try to write with O_DIRECT. Return False if the caller must write through the page cache instead."""
        if self._direct is None:
            return False
        try:
            return os.pwrite(self._direct.fd, self._data, self._position) == len(self._data)
        except OSError as error:
            # EINVAL means that the buffer is not aligned as O_DIRECT requires.
            if error.errno != errno.EINVAL:
                raise
            return False

    def sync(self) -> None:
        try:
            os.fdatasync(self._handle.fd)
        except OSError as error:
            raise data_lost(error, self.file) from error
