"""Read, write, lock and logging helpers for the programs of the randomized tests."""

import fcntl
import mmap
import os
import select
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

PAGE = 4096
READ_MODES = ("buffered", "direct", "mmap")


def steps() -> Iterator[int]:
    """Counts from 0 until standard input is closed, which is how the test ends a program."""
    number = 0
    while not select.select([sys.stdin], [], [], 0)[0]:
        yield number
        number += 1


def report(*words: object) -> None:
    """Logs an operation. The test counts these lines as progress and prints the last ones after a failure."""
    os.write(1, " ".join(map(str, words)).encode() + b"\n")


@contextmanager
def opened(path: Path, flags: int) -> Iterator[int]:
    descriptor = os.open(path, flags, 0o644)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def locked(path: Path, lock: Callable[[int, int], object] = fcntl.flock) -> Iterator[int]:
    """Holds an exclusive lock on a file, which is created if necessary. Closing the file releases the lock."""
    with opened(path, os.O_RDWR | os.O_CREAT) as descriptor:
        lock(descriptor, fcntl.LOCK_EX)
        yield descriptor


def read_flags(mode: str) -> int:
    return os.O_RDONLY | (os.O_DIRECT if mode == "direct" else 0)


def read_from(descriptor: int, mode: str, offset: int = 0) -> bytes:
    """Reads from `offset` to the end of a file that was opened with `read_flags(mode)`."""
    if mode == "mmap":
        size = os.fstat(descriptor).st_size
        # While a file grows, fstat can be ahead of the size that page faults use. A read of the last byte is not.
        if size <= offset or not os.pread(descriptor, 1, size - 1):
            return b""
        with mmap.mmap(descriptor, size, prot=mmap.PROT_READ) as mapping:
            return mapping[offset:]
    data = b""
    while piece := os.pread(descriptor, 64 * PAGE, offset + len(data)):
        data += piece
        if len(data) > 1 << 24:  # A writer could keep ahead of this loop.
            break
    return data


def read_file(path: Path, mode: str = "buffered") -> bytes:
    with opened(path, read_flags(mode)) as descriptor:
        return read_from(descriptor, mode)


def assert_same(found: object, expected: object, what: object) -> None:
    """Raises AssertionError with a short description of the first difference."""
    if found == expected:
        return
    if isinstance(found, bytes) and isinstance(expected, bytes):
        pairs = enumerate(zip(found, expected, strict=False))
        at = next((index for index, (a, b) in pairs if a != b), min(len(found), len(expected)))
        raise AssertionError(
            f"{what} differs at byte {at}: found {found[at : at + 24]!r} ({len(found)} bytes in all), "
            f"expected {expected[at : at + 24]!r} ({len(expected)} bytes in all)"
        )
    raise AssertionError(f"{what} differs: found {found!r:.2000}, expected {expected!r:.2000}")
