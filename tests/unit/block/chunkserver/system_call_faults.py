"""Change the results of the system calls on chunk files.

Compiled modules call each other directly, so replacing one of their functions has no effect in the compiled build.
"""

import errno
import os
from collections.abc import Callable
from typing import Any

import pytest

from curve_storage.system import syscalls


def miss_page_cache(patch: pytest.MonkeyPatch, on_miss: Callable[[], None] = lambda: None) -> None:
    """Make every read with RWF_NOWAIT call `on_miss`, and then report that it would block."""

    def without_cache(read: Callable[..., int]) -> Callable[..., int]:
        def read_or_miss(descriptor: int, target: Any, position: int, *flags: int) -> int:
            if not flags:
                return read(descriptor, target, position)
            on_miss()
            raise BlockingIOError

        return read_or_miss

    patch.setattr(os, "preadv", without_cache(os.preadv))
    patch.setattr(syscalls, "pread_with_flags", without_cache(syscalls.pread_with_flags))


def refuse_writes(patch: pytest.MonkeyPatch, is_full: Callable[[int, int], bool]) -> None:
    """Fail `os.pwrite` with ENOSPC where `is_full` is true for its descriptor and its position in the file."""
    pwrite = os.pwrite

    def write_unless_full(descriptor: int, data: Any, position: int) -> int:
        if is_full(descriptor, position):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return pwrite(descriptor, data, position)

    patch.setattr(os, "pwrite", write_unless_full)
