"""Constants for byte sizes, the parsing of quantities such as "10Gi", and the formatting of sizes and times."""

import re
import time
from typing import Final

from curve_storage.errors import InvalidArgument

KiB: Final = 1 << 10
MiB: Final = 1 << 20
GiB: Final = 1 << 30
TiB: Final = 1 << 40

BLOCK_SIZE: Final = 4 * KiB
"""The unit of checksums and of aligned I/O in a volume."""
CHUNK_SIZE: Final = 16 * MiB
"""The unit of placement: each chunk is stored by one copyset."""
SEGMENT_SIZE: Final = GiB
"""The unit in which the MDS allocates chunks to a volume."""
CHUNKS_PER_SEGMENT: Final = SEGMENT_SIZE // CHUNK_SIZE
MAX_OBJECT_SIZE: Final = 4 * MiB + 4 * KiB
"""The size of a file system's largest object: 4 MiB of a file, and their authentication tags if it is encrypted."""
MAX_SEGMENTS: Final = 1 << 18
"""The most segments that a volume can have, because a chunk ID encodes the index of its segment."""

_SUFFIX: Final = {
    "": 1, "k": 10**3, "M": 10**6, "G": 10**9, "T": 10**12, "P": 10**15, "K": 10**3,
    "Ki": KiB, "Mi": MiB, "Gi": GiB, "Ti": TiB, "Pi": 1 << 50,
}  # fmt: skip
_SIZE: Final = re.compile(r"^\s*(\d+(?:\.\d+)?)\s*([kKMGTP]i?|)(?:B|iB)?\s*$")


def in_whole_chunks(size: int) -> int:
    """Return the bytes that a volume of `size` bytes takes in its pool when it is completely written."""
    return -(-size // CHUNK_SIZE) * CHUNK_SIZE


def parse_size(text: str | int) -> int:
    """Convert a Kubernetes-style quantity to bytes. Raise InvalidArgument if it is malformed."""
    if isinstance(text, int):
        return text
    match = _SIZE.match(text)
    if match is None or match.group(2) not in _SUFFIX:
        raise InvalidArgument(f"{text!r} is not a size", todo="Use a number with Ki, Mi, Gi, Ti or k, M, G, T: 10Gi")
    return int(float(match.group(1)) * _SUFFIX[match.group(2)])


def format_quantity(size: int) -> str:
    """Format a byte count exactly, in the form that `parse_size` and Kubernetes accept, such as '10Gi'."""
    for suffix in ("Pi", "Ti", "Gi", "Mi", "Ki"):
        if size and size % _SUFFIX[suffix] == 0:
            return f"{size // _SUFFIX[suffix]}{suffix}"
    return str(size)


def format_time(milliseconds: int) -> str:
    """Format a time in milliseconds since 1970 as Kubernetes does, such as "2027-01-31T12:00:00Z"."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(milliseconds // 1000))


def format_age(seconds: float) -> str:
    """Format an age in the largest unit of which it has at least two, such as "36h" or "2d"."""
    for unit, length in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length:.0f}{unit}"
    return f"{int(seconds)}s"


def format_size(size: float) -> str:
    """Format a byte count in binary units with at most one decimal, such as '1 GiB' for 1073741824."""
    value = float(size)
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if abs(value) < 1024 or unit == "TiB":
            text = f"{value:.1f}".rstrip("0").rstrip(".")
            return f"{text} {unit}"
        value /= 1024
    raise AssertionError("unreachable: the loop over the size units always returns")
