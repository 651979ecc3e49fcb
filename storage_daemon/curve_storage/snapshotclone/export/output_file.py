"""Write a new file that has its name only once it is complete, and that never replaces another."""

import errno
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from curve_storage.errors import AlreadyExists, CurveError, NoSpace
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import KiB

_HEAD_BYTES: Final = 4 * KiB


class OutputFile:
    """A file that is written at any offsets. What is never written is a hole. Create one with `create`.

    The first bytes, by which programs recognize a file system or an archive, are written last. What a killed process
    leaves behind therefore cannot be mistaken for one.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._head = bytearray(_HEAD_BYTES)
        self._size = 0

    def set_size(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)
        self._size = size

    def write(self, offset: int, data: bytes) -> None:
        in_head = data[: max(0, _HEAD_BYTES - offset)]
        self._head[offset : offset + len(in_head)] = in_head
        self._write_all(offset + len(in_head), memoryview(data)[len(in_head) :])

    def finish(self) -> None:
        os.fsync(self._descriptor)
        self._write_all(0, memoryview(self._head)[: self._size])
        os.fsync(self._descriptor)

    def _write_all(self, offset: int, data: memoryview) -> None:
        done = 0
        while done < len(data):
            done += os.pwrite(self._descriptor, data[done:], offset + done)


@contextmanager
def create(path: Path) -> Iterator[OutputFile]:
    """Yield a file that only its owner can read, and name it `path` if the block succeeds. Otherwise remove it.

    Raises:
        AlreadyExists: Something has this path.
        CurveError: The file cannot be written. This replaces any OSError of the block.
    """
    try:
        _check_absent(path)
        descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix="curve-export-", suffix=".incomplete")
        try:
            yield (output := OutputFile(descriptor))
            output.finish()
            _publish(temporary, path)
        finally:
            # A complete file has been synced, and after a failure this would only repeat the error.
            with suppress(OSError):
                os.close(descriptor)
            Path(temporary).unlink(missing_ok=True)
    except OSError as error:
        kind = NoSpace if error.errno in (errno.ENOSPC, errno.EDQUOT) else CurveError
        raise kind(
            f"cannot write the file: {error.strerror}",
            where=str(path),
            todo="Check its directory, the free space, and the largest size that its file system allows for a file",
        ) from error
    # The file is complete, and some network file systems cannot sync a directory.
    with suppress(OSError):
        fsync_directory(path.parent)


def _publish(temporary: str, path: Path) -> None:
    try:
        # Unlike a rename, this fails if the name has been taken in the meantime.
        os.link(temporary, path)
    except OSError:
        # Some file systems of portable disks, such as exFAT, have no hard links.
        _check_absent(path)
        os.rename(temporary, path)


def _check_absent(path: Path) -> None:
    with suppress(FileNotFoundError):
        path.lstat()
        raise AlreadyExists(
            "cannot export the backup: the file exists", where=str(path), todo="Choose another name, or remove it"
        )
