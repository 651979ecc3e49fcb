"""Pass unanswered FUSE requests from one data process to the next, on kernels that cannot resend them.

The exiting process writes them to a file next to its control socket, exactly as the kernel sent them. The file is not
synced, because the requests do not outlive the kernel. Each starts with its own length, so no framing is needed.
"""

from __future__ import annotations

import os
from pathlib import Path

from curve_storage.fuse import abi

FILE_NAME = "unanswered"


def save(directory: Path, requests: list[bytes]) -> None:
    """Save requests for the next data process. Raises OSError, after which those that were written remain usable."""
    with open(directory / FILE_NAME, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
        # Write the small ones first, so that a nearly full disk loses as few as possible.
        for request in sorted(requests, key=len):
            file.write(request)


def take(directory: Path) -> list[bytes]:
    """Return the complete requests that the previous data process saved, and delete them. Raises OSError."""
    path = directory / FILE_NAME
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return []
    path.unlink()
    requests, start = [], 0
    while start + abi.IN_HEADER.size <= len(data):
        length = abi.IN_HEADER_START.unpack_from(data, start)[0]
        if length < abi.IN_HEADER.size or start + length > len(data):
            break
        requests.append(data[start : start + length])
        start += length
    return requests
