"""Write small files atomically: write a temporary file, fsync it, rename it, and fsync the directory.

A file can also have a checksum, which detects corruption. Such a file consists of an 8-byte magic value, the body's
length and CRC32C (little-endian u32 each), and the body.
"""

import errno
import os
from pathlib import Path
from struct import Struct
from typing import Final

from crc32c import crc32c

from curve_storage.errors import Corruption

TEMPORARY: Final = ".tmp"
_HEADER = Struct("<8sII")


def fsync_directory(path: Path | str) -> None:
    """Make the entries of the directory `path` durable.

    Raises:
        OSError: The directory cannot be opened or synced. A sync that fails for lack of space is reported as EIO, with
            the original error as the cause. Callers retry after ENOSPC, and a second sync would wrongly succeed.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise OSError(errno.EIO, f"cannot sync the directory: {error.strerror}", str(path)) from error
        raise
    finally:
        os.close(descriptor)


def open_private(path: str, flags: int) -> int:
    """Open a file, and make it accessible only to its owner if it is new. This is an `opener` for `open`."""
    return os.open(path, flags, 0o600)


def write_atomic(path: Path, data: bytes) -> None:
    """Atomically and durably replace the file at `path`. If writing raises OSError, the old file is unchanged."""
    temporary = path.with_name(path.name + TEMPORARY)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        view = memoryview(data)
        while view:
            view = view[os.write(descriptor, view) :]
        os.fsync(descriptor)
    except OSError:
        os.close(descriptor)
        temporary.unlink(missing_ok=True)
        raise
    os.close(descriptor)
    os.rename(temporary, path)
    fsync_directory(path.parent)


def add_checksum(magic: bytes, body: bytes) -> bytes:
    """Return `body` prefixed with the magic value, its length and its checksum."""
    return _HEADER.pack(magic, len(body), crc32c(body)) + body


def verify_checksum(magic: bytes, data: bytes, *, where: str) -> bytes:
    """Verify the header that `add_checksum` put in front of a file's body, and return the body.

    Raises Corruption, with `where` as the location.
    """
    if len(data) < _HEADER.size:
        raise Corruption("the file is too short", where=where, todo="The replica must be rebuilt")
    found, length, checksum = _HEADER.unpack_from(data)
    body = data[_HEADER.size : _HEADER.size + length]
    if found != magic:
        raise Corruption(
            f"the file header has the wrong magic {found!r}, expected {magic!r}",
            where=where,
            todo="The replica must be rebuilt",
        )
    if len(body) != length or crc32c(body) != checksum:
        raise Corruption("the checksum does not match", where=where, todo="The replica must be rebuilt")
    return body
