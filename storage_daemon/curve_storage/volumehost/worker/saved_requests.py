"""Pass unanswered FUSE requests from one data process to the next, on kernels that cannot resend them.

The exiting process writes them to a file next to its control socket, exactly as the kernel sent them. The file is not
synced, because the requests do not outlive the kernel. Each starts with its own length and is followed by a
checksum, because a write with corrupt data would be acknowledged.

The requests of an encrypted volume or file system hold plaintext, so they are encrypted before they are saved.

A process that crashes saves nothing, and its successor can only fail the requests. It does not know their IDs, but IDs
increase, so it sends an error for each ID in a window below that of the first new request. A *long-running* request,
such as a wait for a lock, can be older than that window, so a second file lists those IDs. That file needs no checksum,
because the kernel ignores a reply to an ID that it does not know.
"""

import struct
import zlib
from pathlib import Path
from typing import TYPE_CHECKING

from curve_storage.fuse import abi
from curve_storage.system.atomic_file import open_private

if TYPE_CHECKING:
    from curve_storage.fs.client.cipher import FileCipher

FILE_NAME = "unanswered"
_ENCRYPTED_FILE_NAME = "unanswered.encrypted"
"""A process that has lost its volume or file system has no key, and must not mistake this file for plain requests."""
_PURPOSE = b"curve saved request"
_LENGTH = struct.Struct("=I")
LONG_RUNNING_FILE_NAME = "long-running"
_CHECKSUM = struct.Struct("<I")


def save(directory: Path, requests: list[bytes], cipher: FileCipher | None = None) -> None:
    """Write unanswered FUSE requests to a file, so that the next data process can answer them.

    Raises OSError, after which those that were written remain usable.
    """
    if cipher is not None:
        sealed = [cipher.seal(each, _PURPOSE) for each in requests]
        requests = [_LENGTH.pack(_LENGTH.size + len(each)) + each for each in sealed]
    with open(_path(directory, cipher), "wb", opener=open_private) as file:
        # Write the small ones first, so that a nearly full disk loses as few as possible.
        for request in sorted(requests, key=len):
            file.write(request)
            file.write(_CHECKSUM.pack(zlib.crc32(request)))


def take(directory: Path, cipher: FileCipher | None = None) -> list[bytes]:
    """Return the intact requests that the previous data process saved, and delete them. Raises OSError."""
    if cipher is None:
        # The caller fails these requests, so a later process that has the key must not execute them.
        (directory / _ENCRYPTED_FILE_NAME).unlink(missing_ok=True)
    path = _path(directory, cipher)
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return []
    # Delete the file before any request runs, so that a later process does not run them once more.
    path.unlink()
    requests = []
    start = 0
    while start + abi.IN_HEADER.size <= len(data):
        # A FUSE request starts with its length, and `save` has put one in front of each encrypted request.
        length = abi.IN_HEADER_START.unpack_from(data, start)[0]
        if length < abi.IN_HEADER.size or start + length > len(data):
            break
        request = data[start : start + length]
        end = start + length + _CHECKSUM.size
        if data[start + length : end] != _CHECKSUM.pack(zlib.crc32(request)):
            # The length may be wrong too, so the next request cannot be found.
            break
        requests.append(request)
        start = end
    if cipher is None:
        return requests
    return [bytes(plain) for each in requests if (plain := cipher.unseal(each[_LENGTH.size :], _PURPOSE))]


def _path(directory: Path, cipher: FileCipher | None) -> Path:
    return directory / (FILE_NAME if cipher is None else _ENCRYPTED_FILE_NAME)


def save_long_running(directory: Path, request_ids: list[int]) -> None:
    """Save the IDs of long-running FUSE requests, so that the next data process can fail them after a crash.

    This replaces the IDs that were saved before. Raises OSError.
    """
    temporary = directory / f"{LONG_RUNNING_FILE_NAME}.new"
    temporary.write_text(" ".join(map(str, request_ids)))
    temporary.replace(directory / LONG_RUNNING_FILE_NAME)


def load_long_running(directory: Path) -> list[int]:
    """Return the IDs of long-running FUSE requests that a data process saved last. Raises OSError."""
    try:
        return [int(word) for word in (directory / LONG_RUNNING_FILE_NAME).read_bytes().split() if word.isdigit()]
    except FileNotFoundError:
        return []
