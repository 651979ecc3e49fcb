"""Read and write a metadata backup as a file or a standard stream. All functions raise CurveError on failure."""

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from curve_storage.errors import CurveError, InvalidArgument, NotFound
from curve_storage.system import syscalls
from curve_storage.system.atomic_file import fsync_directory

STREAM = "-"


@contextmanager
def scratch(where: str) -> Iterator[IO[bytes]]:
    """Open an anonymous temporary file, in memory if no temporary directory is writable.

    An OSError in the enclosed block becomes a CurveError about `where`.
    """
    try:
        try:
            file: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115
        except OSError:
            file = os.fdopen(syscalls.memfd_create("backup"), "w+b")
        with file:
            yield file
    except FileNotFoundError as error:
        raise NotFound("there is no such file or directory", where=where, todo="Check the path") from error
    except OSError as error:
        todo = "Check the path, its permissions and the free space"
        raise CurveError(str(error.strerror), where=where, todo=todo) from error


def read(where: str, target: IO[bytes]) -> None:
    """Copy a metadata backup from the path `where` ("-" for standard input) into the temporary file `target`."""
    if where == STREAM:
        shutil.copyfileobj(sys.stdin.buffer, target)
    else:
        with open(where, "rb") as source:
            shutil.copyfileobj(source, target)
    target.flush()


def write(where: str, source: IO[bytes]) -> None:
    """Write a backup atomically, readable only by its owner because it contains disk secrets and S3 credentials."""
    source.seek(0)
    if where == STREAM:
        if sys.stdout.isatty():
            raise InvalidArgument(
                "refusing to write a binary backup to a terminal",
                todo="Redirect standard output, and run `kubectl exec` without -t",
            )
        shutil.copyfileobj(source, sys.stdout.buffer)
        sys.stdout.buffer.flush()
        return
    path = Path(where)
    if path.exists() and not path.is_file():
        raise InvalidArgument(
            "cannot write the backup: the path is not a regular file",
            where=where,
            todo="Specify a regular file, or - for standard output",
        )
    descriptor, partial = tempfile.mkstemp(dir=path.parent, prefix=".curve-partial-")
    try:
        with open(descriptor, "wb") as file:
            shutil.copyfileobj(source, file)
            file.flush()
            os.fsync(descriptor)
        os.replace(partial, path)
    finally:
        Path(partial).unlink(missing_ok=True)
    fsync_directory(path.parent)
