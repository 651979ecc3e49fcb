"""Reads ranges of a device past the page cache until something is not zero. In a process of its own, because a read of
a stalled volume cannot be given up; it needs nothing but Python, so it starts at once.

As a program: `python zeros.py DEVICE`, with `START END START END …` in multiples of 4 KiB on its standard input, for
there can be more than a command line holds. It prints `zeros`, `data at OFFSET` for the piece that differs, or `OFFSET:
REASON` for one that cannot be read.
"""

from __future__ import annotations

import mmap
import os
import sys
from collections.abc import Iterable

PIECE = 1 << 20
ZEROS = bytes(PIECE)


def look(device: str, ranges: Iterable[tuple[int, int]]) -> str:
    descriptor = os.open(device, os.O_RDONLY | os.O_CLOEXEC | os.O_DIRECT)
    with mmap.mmap(-1, PIECE) as aligned, memoryview(aligned) as buffer:
        for start, end in ranges:
            while start < end:
                wanted = min(PIECE, end - start)
                try:
                    read = os.preadv(descriptor, [buffer[:wanted]], start)
                except OSError as error:
                    return f"{start}: {error.strerror}"
                if read == 0:
                    return f"{start}: the device ends here"
                if aligned[:read] != (ZEROS if read == PIECE else bytes(read)):
                    return f"data at {start}"
                start += read
    return "zeros"


if __name__ == "__main__":
    numbers = [int(word) for word in sys.stdin.read().split()]
    print(look(sys.argv[1], zip(numbers[::2], numbers[1::2], strict=True)))
