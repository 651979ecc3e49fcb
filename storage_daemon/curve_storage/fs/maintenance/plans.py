"""Turn the slices that `policy` has chosen into a `Plan` for one compaction. This module performs no I/O.

A *slice* is one written range of a file. Each has a sequence number, and where slices overlap, the highest number wins.
A *hole* is a slice without data, which hides older data. An *inline* slice has its data in the metadata. A *window* is
a run of slices that are consecutive in the history of their *chunk*, which here is 64 MiB of a file. A slice is
*temporarily* inline if it ends beyond INLINE_LIMIT, and a compaction with `move_inline` moves it to the object store.

A rewrite produces one slice for each contiguous range of data, and never fills a gap with zeros. The new slices take
the highest sequence numbers of the removed ones, so that later writes stay on top. For example:

    Slice   Range    Result
    5       0-10     removed
    6       50-60    stays, because it touches no other
    7       8-20     removed, and replaced by a new slice 7 with the range 0-20
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from curve_storage.fs.client.data.extents import ExtentMap
from curve_storage.fs.protocol.model import MAX_INT64, Slice
from curve_storage.fs.protocol.requests.compaction import MAX_COMPACTED_SLICES

_USUAL_WINDOW: Final = 2048
"""The usual limit on the slices of one compaction, because its command blocks all others on the metaserver."""

NumberedSlice = tuple[int, Slice]
"""A slice with its sequence number. Lists of them are sorted from the oldest to the newest."""
_Group = list[NumberedSlice]
"""Slices that together cover one contiguous range, and that no other slice of their window overlaps or touches."""


@dataclass(frozen=True)
class Plan:
    """Describes one compaction of a file's chunk: the slices to remove, and the ranges to write in their place.

    Attributes:
        removed: The slices that it removes.
        ranges: The (start, end) file offsets of the slices that replace them, in the order of `Compact.added`.
        sources: The removed slice that provides each part of those ranges.
    """

    removed: list[NumberedSlice]
    ranges: list[tuple[int, int]]
    sources: ExtentMap[NumberedSlice]

    @property
    def rewritten_bytes(self) -> int:
        return sum(end - start for start, end in self.ranges)


class _DataRange(NamedTuple):
    """A contiguous range of file offsets with data, and the sequence number of the newest slice that is part of it."""

    newest_seq: int
    start: int
    end: int


def drop(unused: list[NumberedSlice]) -> Plan | None:
    """Return a plan that only removes completely hidden slices, or None if none are given."""
    return Plan(removed=unused[:_USUAL_WINDOW], ranges=[], sources=ExtentMap()) if unused else None


def move(slices: Sequence[NumberedSlice]) -> Plan | None:
    """Return a plan that rewrites slices unchanged, so that their data can move to another object store.

    Returns None if no slices are given. They must have objects, not inline data. Of a long list, the plan covers only
    the oldest slices. Each keeps its range and its sequence number, so they need not be consecutive.
    """
    moved = list(slices[:_USUAL_WINDOW])
    return Plan(moved, [(each.offset, each.end) for _, each in moved], overlay(moved)) if moved else None


def overlay(slices: Sequence[NumberedSlice]) -> ExtentMap[NumberedSlice]:
    """Return which slice is visible at each offset, given that newer slices cover older ones."""
    extents: ExtentMap[NumberedSlice] = ExtentMap()
    for seq, each in slices:
        extents.cover(each.offset, each.end, (seq, each))
    return extents


def rewrite(window: Sequence[NumberedSlice], *, move_inline: bool = False) -> Plan | None:
    """Plan to rewrite a window, or a part of it if it is large. Return None if that would improve nothing."""
    groups = _adjoining_groups(window)
    removed = _select_slices(groups, _USUAL_WINDOW, move_inline=move_inline)
    if not removed:
        # The oldest slices of a large group may not touch each other, because only newer ones fill the gaps between
        # them. Try again with as many as one command allows.
        removed = _select_slices(groups, MAX_COMPACTED_SLICES, move_inline=move_inline)
    if not removed:
        return None
    removed.sort()
    sources = overlay(removed)
    return Plan(removed, data_ranges(sources), sources)


def _select_slices(groups: list[_Group], max_group_slices: int, *, move_inline: bool) -> list[NumberedSlice]:
    """Select either whole groups of up to _USUAL_WINDOW slices in total, or the oldest slices of one large group.

    Groups do not overlap each other, so whole ones can be combined freely. A part of a group must be alone in its plan.
    Suppose that the slices 1-2048 of the group 1-3000 were rewritten together with the group 3001-3002. The two new
    slices would take the highest removed numbers, 3001 and 3002, so the old data of 1-2048 would hide 2049-3000.
    """
    selected: list[NumberedSlice] = []
    for group in groups:
        if selected and len(selected) + len(group) > _USUAL_WINDOW:
            break
        # If the group is large, nothing has been selected before it.
        selected += _worth_rewriting(group[:max_group_slices], move_inline=move_inline)
        is_partial = len(group) > max_group_slices
        if selected and is_partial:
            break
    return selected


def _worth_rewriting(slices: list[NumberedSlice], *, move_inline: bool) -> list[NumberedSlice]:
    """Return the slices that adjoin another one of these, are holes, or have inline data that is to be moved."""
    found: list[NumberedSlice] = []
    for group in _adjoining_groups(slices):
        _, first = group[0]
        if len(group) > 1 or first.is_hole or (move_inline and first.is_temporarily_inline):
            found += group
    return found


def _adjoining_groups(slices: Sequence[NumberedSlice]) -> list[_Group]:
    """Divide slices into groups, such that slices that overlap or touch each other are in the same group."""
    groups: list[_Group] = []
    end = -1
    for seq, each in sorted(slices, key=lambda numbered: numbered[1].offset):
        if each.offset > end:
            groups.append([])
        groups[-1].append((seq, each))
        end = max(end, each.end)
    return [sorted(group) for group in groups]


def data_ranges(extents: ExtentMap[NumberedSlice]) -> list[tuple[int, int]]:
    """Return the contiguous ranges of data, sorted by the newest slice in each.

    The new slices are numbered in this order, so they keep their relative age in the chunk's history.
    """
    ranges: list[_DataRange] = []
    for start, end, (seq, each) in extents.within(0, MAX_INT64):
        if each.is_hole:
            continue
        if ranges and ranges[-1].end == start:
            previous = ranges[-1]
            ranges[-1] = _DataRange(max(previous.newest_seq, seq), previous.start, end)
        else:
            ranges.append(_DataRange(seq, start, end))
    return [(each.start, each.end) for each in sorted(ranges)]
