"""Scan ranges of a device for non-zero data, bypassing the page cache.

The scan runs in its own process, because a read from a stalled volume cannot be cancelled. It imports only the standard
library, so it starts quickly.

Run it as `python zero_scan.py DEVICE`. It reads `START END START END ...` (multiples of 4 KiB) from standard input,
because there can be more ranges than fit on a command line. It prints `zeros`, `data at OFFSET` for the first non-zero
piece, or `OFFSET: REASON` for the first unreadable one.
"""

import mmap
import os
import sys
from collections.abc import Iterable

PIECE = 1 << 20
ZEROS = bytes(PIECE)


def scan(device: str, ranges: Iterable[tuple[int, int]]) -> str:
    """Read the ranges of a device, and return "zeros", "data at OFFSET", or "OFFSET: REASON" after a read error."""
    descriptor = os.open(device, os.O_RDONLY | os.O_CLOEXEC | os.O_DIRECT)
    with mmap.mmap(-1, PIECE) as aligned, memoryview(aligned) as buffer:
        for start, end in ranges:
            while start < end:
                length = min(PIECE, end - start)
                try:
                    read = os.preadv(descriptor, [buffer[:length]], start)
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
    print(scan(sys.argv[1], zip(numbers[::2], numbers[1::2], strict=True)))
