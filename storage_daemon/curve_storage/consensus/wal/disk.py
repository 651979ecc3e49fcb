"""The file operations of the write-ahead log, behind an interface so that simulations can lose and tear writes."""

import errno
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Protocol

from curve_storage.consensus.api import Buffer
from curve_storage.consensus.wal.direct_io import MIN_DIRECT_BYTES, DirectIoWriter
from curve_storage.errors import DiskFailed
from curve_storage.system import syscalls
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import MiB

_IOV_MAX: Final = 1024
_ZEROS: Final = bytes(MiB)
_DSYNC: Final = syscalls.RWF_DSYNC if syscalls.HAS_RW_FLAGS else 0
"""The flag that makes one write durable, or 0 if Python cannot pass it. A separate sync then follows the write."""


class DiskFile(Protocol):
    """One open WAL segment file. I/O errors are raised as DiskFailed."""

    name: str

    @property
    def size(self) -> int:
        """The file size in bytes."""
        ...

    def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`, or fewer at the end of the file."""
        ...

    def write(self, offset: int, buffers: Sequence[Buffer]) -> None:
        """Write the buffers consecutively at `offset`. They are not durable until `sync` returns."""
        ...

    def write_synced(self, offset: int, buffers: Sequence[Buffer]) -> None:
        """Write the buffers at `offset` and make them durable. After an error, none of the data can be trusted."""
        ...

    def sync(self) -> None:
        """Make all earlier writes durable. After an error, none of those writes can be trusted."""
        ...

    def sync_and_drop_cache(self) -> None:
        """Sync what an earlier process left in the page cache, then drop the cache so that reads come from the disk."""
        ...

    def close(self) -> None: ...


class Disk(Protocol):
    """The directory that holds the WAL segment files."""

    def names(self) -> list[str]: ...

    def open(self, name: str) -> DiskFile: ...

    def create(self, name: str, size: int) -> DiskFile:
        """Create a file filled with zeros, and make its content and name durable. Raises DiskFailed.

        The zeros are really written, so that syncing later writes needs no update of the file's metadata.
        """
        ...

    def remove(self, name: str) -> None: ...


class RealFile:
    """A `DiskFile` on the local file system.

    All files of a WAL share `direct`, which writes with O_DIRECT. It keeps a copy of the last page that it has written,
    because its next write usually begins in that page. Any other write must therefore call `forget_last_page`.
    """

    def __init__(self, path: Path, direct: DirectIoWriter) -> None:
        self._direct = direct
        self.name = path.name
        self._path = path
        try:
            self._fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except OSError as error:
            raise _disk_error(error, path, "cannot open") from error

    @property
    def size(self) -> int:
        try:
            return self._path.stat().st_size
        except OSError as error:
            raise _disk_error(error, self._path, "cannot read") from error

    def read(self, offset: int, length: int) -> bytes:
        try:
            data = os.pread(self._fd, length, offset)
            if len(data) == length or not data:
                return data
            # After a short read, continue until the range is complete or an empty read marks the end of the file.
            parts = [data]
            done = len(data)
            while data and done < length:
                data = os.pread(self._fd, length - done, offset + done)
                parts.append(data)
                done += len(data)
            return b"".join(parts)
        except OSError as error:
            raise _disk_error(error, self._path, "cannot read") from error

    def write(self, offset: int, buffers: Sequence[Buffer]) -> None:
        self._direct.forget_last_page()
        try:
            for start in range(0, len(buffers), _IOV_MAX):
                part = buffers[start : start + _IOV_MAX] if len(buffers) > _IOV_MAX else buffers
                want = sum(map(len, part))
                done = os.pwritev(self._fd, part, offset)
                # After a short write, join the buffers and write the remainder.
                if done < want:
                    rest = memoryview(b"".join(part))
                    while done < want:
                        done += os.pwrite(self._fd, rest[done:], offset + done)
                offset += want
        except OSError as error:
            raise _disk_error(error, self._path, "cannot write") from error

    def write_synced(self, offset: int, buffers: Sequence[Buffer]) -> None:
        size = sum(len(buffer) for buffer in buffers)
        # Large writes bypass the page cache, because the WAL is rarely read. `_write_directly` returns False if the end
        # is not aligned to a page or the file system refuses, and all the data must then be written again below.
        if size >= MIN_DIRECT_BYTES and self._write_directly(offset, buffers):
            self.sync()
            return
        self._direct.forget_last_page()
        if _DSYNC and len(buffers) <= _IOV_MAX:
            try:
                if os.pwritev(self._fd, buffers, offset, _DSYNC) == size:
                    return
            except OSError as error:
                if error.errno != errno.EOPNOTSUPP:
                    raise _disk_error(error, self._path, "cannot write") from error
        # The single call was unavailable or wrote only a part, so write everything and sync separately.
        self.write(offset, buffers)
        self.sync()

    def _write_directly(self, offset: int, buffers: Sequence[Buffer]) -> bool:
        try:
            return self._direct.write(self._path, offset, buffers)
        except OSError as error:
            raise _disk_error(error, self._path, "cannot write") from error

    def sync(self) -> None:
        try:
            os.fdatasync(self._fd)
        except OSError as error:
            raise _disk_error(error, self._path, "cannot sync") from error

    def sync_and_drop_cache(self) -> None:
        self.sync()
        # After a failed write, the kernel keeps the pages cached and marks them clean although the disk lacks them.
        os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class RealDisk:
    """A `Disk` backed by a local directory. Partly created files are deleted when it is opened."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._direct = DirectIoWriter()
        try:
            directory.mkdir(parents=True, exist_ok=True)
            for leftover in directory.glob("*.new"):
                leftover.unlink()
            # The previous process may have been killed before it had made a new file name durable.
            self._sync_directory()
        except OSError as error:
            raise _disk_error(error, directory, "cannot prepare the directory") from error

    def names(self) -> list[str]:
        try:
            return sorted(os.listdir(self._directory))
        except OSError as error:
            raise _disk_error(error, self._directory, "cannot list") from error

    def open(self, name: str) -> RealFile:
        return RealFile(self._directory / name, self._direct)

    def create(self, name: str, size: int) -> RealFile:
        path = self._directory / name
        # The file gets its name only when it is complete, so that a crash never leaves a segment that is too short.
        temporary = self._directory / f"{name}.new"
        try:
            fd = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            try:
                for offset in range(0, size, len(_ZEROS)):
                    part = memoryview(_ZEROS)[: min(len(_ZEROS), size - offset)]
                    if os.pwrite(fd, part, offset) != len(part):
                        raise OSError(errno.ENOSPC, "short write")
                    # Sync in steps, so that the disk never has the whole file to write at once.
                    if offset % (8 * MiB) == 0:
                        os.fdatasync(fd)
                os.fsync(fd)
            finally:
                os.close(fd)
            os.rename(temporary, path)
            self._sync_directory()
        except OSError as error:
            temporary.unlink(missing_ok=True)
            raise _disk_error(error, path, "cannot create") from error
        return RealFile(path, self._direct)

    def remove(self, name: str) -> None:
        try:
            (self._directory / name).unlink()
            self._sync_directory()
        except OSError as error:
            raise _disk_error(error, self._directory / name, "cannot remove") from error

    def _sync_directory(self) -> None:
        fsync_directory(self._directory)


def _disk_error(error: OSError, path: Path, operation: str) -> DiskFailed:
    return DiskFailed(
        f"{operation}: {error.strerror}", where=str(path), todo="Check the disk and its free space, then restart"
    )
