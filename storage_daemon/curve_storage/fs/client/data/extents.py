"""A map of byte ranges in which a later range hides the parts of earlier ranges that it overlaps."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from operator import itemgetter

_START = itemgetter(0)
_END = itemgetter(1)


class ExtentMap[T]:
    """A sorted list of disjoint (start, end, value) ranges.

    They are plain tuples, because a named tuple is slow to create in compiled code.
    """

    def __init__(self) -> None:
        self._parts: list[tuple[int, int, T]] = []

    def cover(self, start: int, end: int, value: T) -> None:
        """Map a range to `value`, trimming or removing the ranges that it overlaps."""
        parts = self._parts
        # The new range overlaps the parts from `first` up to, but not including, `behind`.
        first = bisect_right(parts, start, key=_END)
        behind = bisect_left(parts, end, key=_START)
        new = [(start, end, value)]
        if first < behind:
            # Keep what sticks out on either side.
            left_start, _, left_value = parts[first]
            if left_start < start:
                new.insert(0, (left_start, start, left_value))
            _, right_end, right_value = parts[behind - 1]
            if right_end > end:
                new.append((end, right_end, right_value))
        parts[first:behind] = new

    def remove_before(self, end: int) -> None:
        """Remove everything before the offset `end`."""
        parts = self._parts
        del parts[: bisect_right(parts, end, key=_END)]
        if parts:
            first_start, first_end, value = parts[0]
            if first_start < end:
                parts[0] = (end, first_end, value)

    def within(self, start: int, end: int) -> list[tuple[int, int, T]]:
        """Return the ranges that overlap the given one, clipped to it."""
        parts = self._parts
        found = parts[bisect_right(parts, start, key=_END) : bisect_left(parts, end, key=_START)]
        return [(max(low, start), min(high, end), what) for low, high, what in found] if start < end else []

    def runs(self) -> Iterator[tuple[int, int]]:
        """Yield the (start, end) of each maximal range that is covered without a gap."""
        start = end = 0
        for low, high, _ in self._parts:
            if low != end:
                if end:
                    yield start, end
                start = low
            end = high
        if end:
            yield start, end

    @property
    def end(self) -> int:
        """The end of the last range, or 0 if there is none."""
        if not self._parts:
            return 0
        _, last_end, _ = self._parts[-1]
        return last_end

    def __len__(self) -> int:
        return len(self._parts)
