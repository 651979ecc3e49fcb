"""Test the summary of a volume's lost blocks."""

import msgspec
import pytest

from curve_storage.model.lost_ranges import MAX_RANGES, LostRanges, LostText


def test_ranges_are_joined_and_overwritten() -> None:
    lost = LostRanges.of([range(30, 40), range(10), range(10, 20), range(32, 35)])
    assert str(lost) == "0-19,30-39" and LostRanges.parse(str(lost)) == lost
    assert str(lost.without([range(5, 10), range(15, 50)])) == "0-4,10-14"
    assert not lost.without([range(40)])


def test_too_many_ranges_are_joined_at_their_smallest_gaps_and_omit_nothing() -> None:
    blocks = [range(number**2, number**2 + 1) for number in range(2, 100)]
    lost = LostRanges.of(blocks)
    assert len(lost.ranges) == MAX_RANGES and lost.ranges[1:] == tuple(blocks[1 - MAX_RANGES :])
    assert all(any(block.start in each for each in lost.ranges) for block in blocks)
    assert msgspec.convert(str(lost), LostText) == str(lost)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(f"{lost},0-1", LostText)
