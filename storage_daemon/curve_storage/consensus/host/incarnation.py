"""The incarnation number, which increases every time a server starts.

It is made durable before the process sends anything. A peer that sees a higher number therefore knows that the old
process is gone, along with any lease that it held.

The file holds the number and the CRC32C of its digits. If the file is damaged, counting continues from the current Unix
time in microseconds, which is larger than any possible number of restarts.
"""

import errno
import os
import time
from collections.abc import Callable
from pathlib import Path

from crc32c import crc32c

from curve_storage.errors import DiskFailed
from curve_storage.system.atomic_file import write_atomic
from curve_storage.telemetry import logs

log = logs.get("incarnation")


def encode(number: int) -> bytes:
    return b"%d %08x\n" % (number, crc32c(b"%d" % number))


def decode(data: bytes) -> int:
    """Parse the file that counts the server's starts, and return the count. Raises ValueError if damaged."""
    number = int(data.split()[0]) if data.strip() else -1
    if number < 0 or encode(number) != data:
        raise ValueError("the server's start counter is damaged: the checksum does not match")
    return number


def next_incarnation(path: Path, wall: Callable[[], float] = time.time) -> int:
    """Durably increment the server's start counter (its incarnation number) in the file `path`, and return it.

    `wall` returns the Unix time in seconds. Raises DiskFailed if the file cannot be read or written.
    """
    try:
        current = decode(path.read_bytes()) if path.exists() else 0
    except ValueError as error:
        current = int(wall() * 1_000_000)
        log.warning(
            "the incarnation file is damaged; continuing with a number derived from the current time",
            path=str(path),
            error=str(error),
        )
    except OSError as error:
        raise DiskFailed(
            f"cannot read the incarnation file: {error.strerror}", where=str(path), todo="Check the disk"
        ) from error
    data = encode(current + 1)
    try:
        try:
            write_atomic(path, data)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not path.exists():
                raise
            # A full disk must not prevent startup, so overwrite the file in place. If a crash tears this write, the
            # next start treats the file as damaged.
            with path.open("r+b") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
    except OSError as error:
        raise DiskFailed(
            f"cannot write the incarnation file: {error.strerror}", where=str(path), todo="Check the disk"
        ) from error
    return current + 1
