"""Decide which slices of a chunk to compact. This module performs no I/O.

A *chunk* is 64 MiB of a file, and a *slice* is one written range in it. Each slice has a sequence number, and where
slices overlap, the highest number wins. The bytes that lose are *hidden*, and the others are *visible*. A *hole* is a
slice without data, which a truncation leaves to hide older data. An *inline* slice has its data in the metadata. That
is only *temporary*, until a compaction moves the data to the object store, unless it is at the start of the file.

A compaction rewrites slices of a *window*, which is a run of slices that are consecutive in the chunk's history. It
produces one slice for each contiguous range of data, and never fills a gap with zeros. The new slices take the highest
sequence numbers of the removed ones, so that later writes stay on top. For example, if the slices 5, 6 and 7 are
merged, the result has the number 7. The file's content is unchanged only if these rules hold:

- No slice that stays may overlap the merged ones and have a number between theirs. If only 5 and 7 were merged, the
  data of 5 would get the number 7 and could hide 6.
- A window that contains a hole must start at the chunk's oldest slice, because removing the hole would otherwise expose
  older data.

Rewriting a whole chunk whenever it exceeds DEFAULT_THRESHOLD slices would copy hundreds of times the bytes that were
written. While a chunk is being written, a window is therefore rewritten only if the slices and hidden bytes that this
removes are worth the cost.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Container, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final, NamedTuple

from curve_storage.fs.client.data.extents import ExtentMap
from curve_storage.fs.protocol.model import MAX_INT64, TOLERATED_HIDDEN_PERCENT, Slice
from curve_storage.fs.protocol.requests.compaction import MAX_COMPACTED_SLICES
from curve_storage.units import KiB, MiB

DEFAULT_THRESHOLD: Final = 20
"""A chunk with more slices than this is fragmented. The value is that of the upstream CurveFS design."""
_BYTES_PER_REMOVED_SLICE: Final = 48 * KiB
"""The bytes that may be rewritten to remove one slice from a chunk that is being written."""
_MIN_HIDDEN_BYTES: Final = 4 * MiB
"""Fewer hidden bytes than this are left in a chunk that is being written, unless it was truncated."""
_MAX_SLICES_WHILE_SHARED: Final = 1024
"""A chunk with more slices than this is compacted even if that duplicates data of snapshots and clones."""
_USUAL_WINDOW: Final = 2048
"""The usual limit on the slices of one compaction, because its command blocks all others on the metaserver."""

NumberedSlice = tuple[int, Slice]
"""A slice with its sequence number. Lists of them are sorted from the oldest to the newest."""


class Conditions(NamedTuple):
    """The circumstances that determine how thoroughly a chunk is compacted.

    Attributes:
        threshold: The most slices that a chunk may have without being fragmented.
        idle: The chunk is not being written, so it is compacted completely.
        short_of_space: Hidden bytes must be freed even if the chunk is being written.
        too_much_inline: Inline data must be moved to the object store even if the chunk is being written.
    """

    threshold: int = DEFAULT_THRESHOLD
    idle: bool = False
    short_of_space: bool = False
    too_much_inline: bool = False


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


def choose(
    slices: Sequence[NumberedSlice], conditions: Conditions, max_bytes: int = MAX_INT64, shared: Container[int] = ()
) -> Plan | None:
    """Return the next compaction of a chunk, or None if it needs none.

    `slices` are all slices of the chunk or its oldest ones. The plan rewrites at most `max_bytes`.

    `shared` has the sequence numbers of the slices that snapshots or clones refer to.
    """
    extents = _overlay(slices).within(0, MAX_INT64)
    # Bytes are hidden if a newer slice covers them. A slice is unused if all of it is hidden.
    visible = sum(end - start for start, end, (_, each) in extents if not each.is_hole)
    hidden = _data_bytes(slices) - visible
    in_use = {seq for _, _, (seq, _) in extents}
    unused = [(seq, each) for seq, each in slices if seq not in in_use]
    # Removing unused slices writes nothing, so it is the fallback whenever a rewrite is not possible.
    drop_unused = Plan(unused[:_USUAL_WINDOW], [], ExtentMap()) if unused else None
    shared_bytes = sum(each.length for seq, each in slices if seq in shared)
    # A shared slice stays stored after a rewrite, so its data then exists twice. Only three reasons justify that:
    # - `hidden > shared_bytes`: the rewrite frees more than it duplicates.
    # - `hidden > visible`: most data is hidden. Each new snapshot would share it again, so it would never be freed.
    # - The chunk has more than _MAX_SLICES_WHILE_SHARED slices.
    # If none of them applies, rewrite only unshared slices.
    if shared_bytes and hidden <= min(shared_bytes, visible) and len(slices) <= _MAX_SLICES_WHILE_SHARED:
        return drop_unused or _choose_among_unshared(slices, conditions, max_bytes, shared)
    fragmented = len(slices) > conditions.threshold
    # A chunk that is being written will soon have new hidden bytes, so far more of them are tolerated there.
    if conditions.idle or conditions.short_of_space:
        wasteful = 100 * hidden > TOLERATED_HIDDEN_PERCENT * visible
    else:
        # A hole shows that the file was truncated, and then even a small amount is freed.
        wasteful = hidden > visible and (hidden > _MIN_HIDDEN_BYTES or any(each.is_hole for _, each in slices))

    plan = None
    if fragmented and conditions.idle:
        plan = _rewrite(slices, move_inline=True)
    elif (wasteful or fragmented) and 2 * _data_bytes(unused) > hidden:
        # Most hidden bytes can be freed without rewriting anything.
        plan = drop_unused
    elif wasteful:
        plan = _rewrite(slices)
    elif fragmented:
        plan = _rewrite(_worthwhile_window(slices, visible, hidden))
    # Nothing needs merging, but inline data may still have to move to the object store.
    if plan is None and (conditions.idle or conditions.too_much_inline):
        plan = _rewrite(_inline_window(slices), move_inline=True)
    return drop_unused if plan is not None and plan.rewritten_bytes > max_bytes else plan


def _choose_among_unshared(
    slices: Sequence[NumberedSlice], conditions: Conditions, max_bytes: int, shared: Container[int]
) -> Plan | None:
    """Return a compaction for the first run of slices that needs one, and has neither shared slices nor holes.

    Each run is judged as if it were a whole chunk. Its slices are consecutive, so it is a valid window. Holes stay,
    because a run need not start at the chunk's oldest slice.
    """

    def must_stay(numbered: NumberedSlice) -> bool:
        seq, each = numbered
        return seq in shared or each.is_hole

    for stays, run in groupby(slices, key=must_stay):
        if not stays and (plan := choose(list(run), conditions, max_bytes)):
            return plan
    return None


def move(slices: Sequence[NumberedSlice]) -> Plan | None:
    """Return a plan that rewrites slices unchanged, so that their data can move to another object store.

    Returns None if no slices are given. They must have objects, not inline data. Of a long list, the plan covers only
    the oldest slices. Each keeps its range and its sequence number, so they need not be consecutive.
    """
    moved = list(slices[:_USUAL_WINDOW])
    return Plan(moved, [(each.offset, each.end) for _, each in moved], _overlay(moved)) if moved else None


def _data_bytes(slices: Sequence[NumberedSlice]) -> int:
    return sum(each.length for _, each in slices if not each.is_hole)


def _overlay(slices: Sequence[NumberedSlice]) -> ExtentMap[NumberedSlice]:
    """Return which slice is visible at each offset, given that newer slices cover older ones."""
    extents: ExtentMap[NumberedSlice] = ExtentMap()
    for seq, each in slices:
        extents.cover(each.offset, each.end, (seq, each))
    return extents


def _worthwhile_window(slices: Sequence[NumberedSlice], visible: int, hidden: int) -> Sequence[NumberedSlice]:
    """Return the longest window that ends at the newest slice and removes enough to justify rewriting it, if any.

    The newest slices are typically small writes on top of large, already merged ones, which this leaves in place.
    """
    # Try the whole chunk first. It is the only window here that may contain holes.
    if _is_worthwhile(len(slices) - len(_data_ranges(_overlay(slices))), hidden, visible):
        return slices
    # Otherwise extend the window backwards, one slice at a time. `total` is the sum of the lengths of its slices, and
    # `covered` is the size of their union, which a rewrite would copy.
    starts: list[int] = []
    ends: list[int] = []
    total = covered = best_count = 0
    for count, (_, each) in enumerate(reversed(slices), 1):
        if each.is_hole:
            break
        # Merge the slice into the sorted, disjoint ranges that the newer slices cover.
        first = bisect_left(ends, each.offset)
        last = bisect_right(starts, each.end)
        start = min([each.offset, *starts[first:last]])
        end = max([each.end, *ends[first:last]])
        covered += end - start - (sum(ends[first:last]) - sum(starts[first:last]))
        starts[first:last] = [start]
        ends[first:last] = [end]
        total += each.length
        # A rewrite would replace these `count` slices with one for each range.
        if _is_worthwhile(removed_slices=count - len(starts), freed_bytes=total - covered, rewritten_bytes=covered):
            best_count = count
    return slices[len(slices) - best_count :]


def _is_worthwhile(removed_slices: int, freed_bytes: int, rewritten_bytes: int) -> bool:
    """Return whether a rewrite gains enough. For example, merging 11 adjacent slices into one may copy 480 KiB."""
    return removed_slices * _BYTES_PER_REMOVED_SLICE + freed_bytes >= rewritten_bytes


def _inline_window(slices: Sequence[NumberedSlice]) -> Sequence[NumberedSlice]:
    """Return a window without holes that starts at the oldest temporarily inline slice and ends at another one."""
    positions: list[int] = []
    for position, (_, each) in enumerate(slices):
        if each.is_temporarily_inline:
            positions.append(position)
        elif each.is_hole and positions:
            break
    return slices[positions[0] : positions[-1] + 1] if positions else []


def _rewrite(window: Sequence[NumberedSlice], *, move_inline: bool = False) -> Plan | None:
    """Plan to rewrite a window, or its oldest part if it is large. Return None if that would improve nothing.

    The window is divided into *groups* of slices that overlap or touch. Groups do not overlap each other, so a whole
    group can be rewritten or left alone, whatever its sequence numbers are. A plan has one of two forms:

    - Whole groups, with at most _USUAL_WINDOW slices in total.
    - One large group, cut to its oldest `limit` slices.

    A cut group must be alone in its plan. Suppose that the slices 1-2048 of the group 1-3000 were rewritten together
    with the group 3001-3002. The two new slices would take the highest removed numbers, 3001 and 3002. The old data of
    1-2048 would then hide the slices 2049-3000.
    """
    # The second, higher limit is tried only if the first yields no plan. That happens if a large group's oldest slices
    # do not touch each other, and only newer ones join them.
    for limit in (_USUAL_WINDOW, MAX_COMPACTED_SLICES):
        removed: list[NumberedSlice] = []
        for group in _adjoining_groups(window):
            # Add nothing beyond the usual size. A large group can thus only be the first of a plan.
            if removed and len(removed) + len(group) > _USUAL_WINDOW:
                break
            # A cut group may fall into several parts without its newer slices. A whole group is one part.
            for part in _adjoining_groups(group[:limit]):
                _, first = part[0]
                # A slice that stands alone gains nothing, unless it is a hole or must leave the metadata.
                if len(part) > 1 or first.is_hole or (move_inline and first.is_temporarily_inline):
                    removed += part
            # This group was cut, so it must also be the last of the plan.
            if removed and len(group) > limit:
                break
        if removed:
            removed.sort()
            sources = _overlay(removed)
            return Plan(removed, _data_ranges(sources), sources)
    return None


def _adjoining_groups(slices: Sequence[NumberedSlice]) -> list[list[NumberedSlice]]:
    """Divide slices into groups, such that slices that overlap or touch each other are in the same group."""
    groups: list[list[NumberedSlice]] = []
    end = -1
    for seq, each in sorted(slices, key=lambda numbered: numbered[1].offset):
        if each.offset > end:
            groups.append([])
        groups[-1].append((seq, each))
        end = max(end, each.end)
    return [sorted(group) for group in groups]


def _data_ranges(extents: ExtentMap[NumberedSlice]) -> list[tuple[int, int]]:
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
