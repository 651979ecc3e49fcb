"""The virtual extended attributes through which a program asks its mount to cache a file.

Reading `user.curve.warmup.fetch.<offset>` caches one range of a file, and reading `user.curve.warmup.check.<offset>`
only inspects one. The offset is a decimal multiple of the action's range size. The value is a `CacheStatus` in JSON.

The attributes are read and not set, because the kernel then requires exactly the permission to read the file, allows
the call on a read-only mount, and does not lock the inode meanwhile. A request covers a bounded range and leaves no
state behind, so a new data process can repeat it, and the work ends when the program does.
"""

import errno
import os
import re
from typing import Final, Literal

import msgspec

from curve_storage.units import GiB, MiB

Action = Literal["check", "fetch"]
XATTR_PREFIX: Final = b"user.curve.warmup."
RANGE_BYTES: Final[dict[Action, int]] = {"check": GiB, "fetch": 4 * MiB}
MAX_CONCURRENT_REQUESTS: Final = 4
"""How many warm-up requests a mount serves at a time. Further requests wait in the order of their arrival."""
_REQUEST: Final = re.compile(rb"(check|fetch)\.([0-9]{1,19})")


class CacheStatus(msgspec.Struct, frozen=True, array_like=True):
    """The state of one range of a file in a mount's disk cache.

    It is encoded as an array to stay below 128 bytes, beyond which `os.getxattr` sends the request twice.

    Attributes:
        ino: The file's inode number, which shows whether it has been replaced.
        version: The file's content version.
        size: The file's size in bytes, or 0 for a directory or a file that is too small to be cached.
        cached: The bytes of the requested range that are in the cache.
        capacity: The bytes that the cache could hold if it evicted everything else.
        max_files: The number of files that it can hold.
    """

    ino: int
    version: int
    size: int
    cached: int
    capacity: int
    max_files: int


def encode_request(action: Action, offset: int) -> bytes:
    """Return the virtual extended attribute name that asks a mount to cache or check a file's range at `offset`."""
    return XATTR_PREFIX + f"{action}.{offset}".encode()


def decode_request(name: bytes) -> tuple[Action, int]:
    """Return the action and the offset in an attribute name. Raises OSError (EINVAL) if it is malformed."""
    if match := _REQUEST.fullmatch(name.removeprefix(XATTR_PREFIX)):
        action: Action = "check" if match[1] == b"check" else "fetch"
        if int(match[2]) % RANGE_BYTES[action] == 0:
            return action, int(match[2])
    raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
