"""Describe the parts of a volume that a backup, a copy or a replication could not read from any replica."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

LOST_LABEL = "snapshotclone.lost"
"""The label of a volume that has zeros in place of data that its source had lost. Its value is a `LostText`."""
REPLICATION_LABEL = "snapshotclone.replication"
"""The label of a volume that is replicated between sites. Its lost data is never replaced with zeros."""
MAX_RANGES = 16
LostText = Annotated[str, Meta(pattern=r"^([0-9]{1,19}-[0-9]{1,19}(,[0-9]{1,19}-[0-9]{1,19}){0,15})?\Z")]
"""The stored form of `LostRanges`, with the first and the last byte of each range, such as "0-4095,8192-12287"."""


@dataclass(frozen=True)
class LostRanges:
    """Byte ranges of a volume that include all its lost blocks, in ascending order.

    There are at most MAX_RANGES, so that they fit into labels and messages. If there would be more, the closest ones
    are joined, and then include intact blocks too.
    """

    ranges: tuple[range, ...] = ()

    @classmethod
    def of(cls, ranges: Iterable[range]) -> LostRanges:
        """Return the union of ranges, which may overlap, with the closest ones joined if there are too many."""
        ordered = sorted(filter(None, ranges), key=lambda each: each.start)
        if not ordered:
            return cls()
        gaps = []
        end = ordered[0].stop
        for each in ordered:
            if each.start > end:
                gaps.append(range(end, each.start))
            end = max(end, each.stop)
        # Keep only the widest gaps. The result is the ranges between them.
        widest = sorted(gaps, key=len, reverse=True)[: MAX_RANGES - 1]
        widest.sort(key=lambda gap: gap.start)
        starts = [ordered[0].start, *(gap.stop for gap in widest)]
        stops = [*(gap.start for gap in widest), end]
        return cls(tuple(map(range, starts, stops, strict=True)))

    @classmethod
    def parse(cls, text: LostText) -> LostRanges:
        bounds = (each.split("-") for each in text.split(",") if each)
        return cls.of(range(int(first), int(last) + 1) for first, last in bounds)

    def __str__(self) -> LostText:
        return ",".join(f"{each.start}-{each.stop - 1}" for each in self.ranges)

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def __or__(self, other: LostRanges) -> LostRanges:
        return self.of([*self.ranges, *other.ranges])

    def without(self, replaced: Iterable[range]) -> LostRanges:
        """Return what is still lost after some ranges were overwritten."""
        remaining = list(self.ranges)
        for cut in replaced if remaining else ():
            before = [range(each.start, min(each.stop, cut.start)) for each in remaining]
            after = [range(max(each.start, cut.stop), each.stop) for each in remaining]
            remaining = [each for each in (*before, *after) if each]
        return self.of(remaining)
