"""Find the visible data of a file, and cut it at fixed offsets. This performs no I/O.

A slice is one write to a range of a file, and newer slices hide older ones. A *part* is a range of a slice that remains
visible. For example, a slice at 0-100 and a newer one at 40-60 leave the parts 0-40, 40-60 and 60-100.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from curve_storage.fs.protocol.snapshots import TreeSlice


class Part(NamedTuple):
    """The bytes of a slice between two file offsets."""

    item: TreeSlice
    start: int
    end: int


def find_visible_parts(slices: Sequence[TreeSlice]) -> list[Part]:
    """Return the data that no later slice hides, in the order of the offsets. `slices` has the oldest first."""
    parts: list[Part] = []
    for item in slices:
        start = item.file_slice.offset
        end = item.file_slice.end
        first_overlapping = bisect_right(parts, start, key=lambda part: part.end)
        first_behind = bisect_left(parts, end, key=lambda part: part.start)
        overlapping = parts[first_overlapping:first_behind]
        # The slice replaces the overlapping parts, except for what sticks out on either side.
        replacement = []
        if overlapping and overlapping[0].start < start:
            replacement.append(overlapping[0]._replace(end=start))
        if not item.file_slice.is_hole:
            replacement.append(Part(item, start, end))
        if overlapping and overlapping[-1].end > end:
            replacement.append(overlapping[-1]._replace(start=end))
        parts[first_overlapping:first_behind] = replacement
    return parts


def split_parts(parts: Iterable[Part], unit: int) -> Iterator[list[Part]]:
    """Yield groups of adjacent parts. A group ends at a gap and at each multiple of `unit`, where parts are cut."""
    group: list[Part] = []
    for part in parts:
        start = part.start
        while start < part.end:
            if group and (group[-1].end != start or start % unit == 0):
                yield group
                group = []
            next_multiple = (start // unit + 1) * unit
            end = min(part.end, next_multiple)
            group.append(Part(part.item, start, end))
            start = end
    if group:
        yield group
