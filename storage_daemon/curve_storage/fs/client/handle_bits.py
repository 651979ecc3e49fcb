"""Encode how a file was opened in its *handle*, the number by which the kernel refers to an open file.

A new data process gets these properties from the handle alone. They also stay fixed if fcntl(2) changes the flags.

    Bit 0         The file is open for writing.
    Bits 1 to 60  The ID of the FUSE request that opened it, so that a resent request gets the same handle.
    Bit 61        It was opened with O_RDWR, as a shared, writable memory mapping requires.
    Bit 62        It bypasses the kernel's page cache.
"""

import os
from typing import Final

_WRITABLE: Final = 1
_MAPPABLE: Final = 1 << 61
_UNCACHED: Final = 1 << 62


def encode_handle(request_id: int, flags: int) -> int:
    """Return the handle for a file that is opened with these flags of open(2)."""
    handle = request_id << 1
    if flags & os.O_ACCMODE != os.O_RDONLY:
        handle |= _WRITABLE
    if flags & os.O_ACCMODE == os.O_RDWR:
        handle |= _MAPPABLE
    if bypasses_cache(flags):
        handle |= _UNCACHED
    return handle


def bypasses_cache(flags: int) -> bool:
    """Return whether a file that is opened with these flags bypasses the page cache (FOPEN_DIRECT_IO)."""
    return bool(flags & (os.O_APPEND | os.O_DIRECT))


def may_write(handle: int) -> bool:
    return bool(handle & _WRITABLE)


def may_map_for_writing(handle: int) -> bool:
    return bool(handle & _MAPPABLE)


def uses_page_cache(handle: int) -> bool:
    return not handle & _UNCACHED
