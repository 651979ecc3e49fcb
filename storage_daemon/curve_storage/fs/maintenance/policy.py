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
_Group = list[NumberedSlice]
"""Slices that together cover one contiguous range, and that no other slice of their window overlaps or touches."""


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


class _Survey(NamedTuple):
    """The slices of a chunk, and how much of them can still be read. The `unused` ones are completely hidden."""

    slices: Sequence[NumberedSlice]
    visible_bytes: int
    hidden_bytes: int
    unused: list[NumberedSlice]

    @classmethod
    def of(cls, slices: Sequence[NumberedSlice]) -> _Survey:
        extents = _overlay(slices).within(0, MAX_INT64)
        visible = sum(end - start for start, end, (_, each) in extents if not each.is_hole)
        in_use = {seq for _, _, (seq, _) in extents}
        unused = [(seq, each) for seq, each in slices if seq not in in_use]
        return cls(slices, visible_bytes=visible, hidden_bytes=_data_bytes(slices) - visible, unused=unused)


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
    chunk = _Survey.of(slices)
    if _must_spare_shared(chunk, shared):
        return _drop_unused(chunk) or _choose_among_unshared(slices, conditions, max_bytes, shared)
    plan = _merge(chunk, conditions)
    # Even if nothing needs merging, inline data may have to move to the object store.
    if plan is None and (conditions.idle or conditions.too_much_inline):
        plan = _rewrite(_inline_window(slices), move_inline=True)
    if plan is not None and plan.rewritten_bytes > max_bytes:
        return _drop_unused(chunk)
    return plan


def _must_spare_shared(chunk: _Survey, shared: Container[int]) -> bool:
    """Return whether a chunk has shared slices that must not be rewritten, because their data would exist twice."""
    shared_bytes = sum(each.length for seq, each in chunk.slices if seq in shared)
    frees_more_than_it_duplicates = chunk.hidden_bytes > shared_bytes
    # Each new snapshot would share the hidden data again, so it would never be freed.
    is_mostly_hidden = chunk.hidden_bytes > chunk.visible_bytes
    has_too_many_slices = len(chunk.slices) > _MAX_SLICES_WHILE_SHARED
    return shared_bytes > 0 and not (frees_more_than_it_duplicates or is_mostly_hidden or has_too_many_slices)


def _merge(chunk: _Survey, conditions: Conditions) -> Plan | None:
    """Return a plan that reduces a chunk's slices or hidden bytes, or None if that is not worthwhile."""
    is_fragmented = len(chunk.slices) > conditions.threshold
    is_wasteful = _has_too_much_hidden(chunk, conditions)
    if not (is_fragmented or is_wasteful):
        return None
    if is_fragmented and conditions.idle:
        return _rewrite(chunk.slices, move_inline=True)
    if 2 * _data_bytes(chunk.unused) > chunk.hidden_bytes:
        # Most hidden bytes can be freed without rewriting anything.
        return _drop_unused(chunk)
    if is_wasteful:
        return _rewrite(chunk.slices)
    return _rewrite(_worthwhile_window(chunk.slices, chunk.visible_bytes, chunk.hidden_bytes))


def _has_too_much_hidden(chunk: _Survey, conditions: Conditions) -> bool:
    if conditions.idle or conditions.short_of_space:
        return 100 * chunk.hidden_bytes > TOLERATED_HIDDEN_PERCENT * chunk.visible_bytes
    # A chunk that is being written will soon have new hidden bytes, so far more of them are tolerated.
    if chunk.hidden_bytes <= chunk.visible_bytes:
        return False
    was_truncated = any(each.is_hole for _, each in chunk.slices)
    return was_truncated or chunk.hidden_bytes > _MIN_HIDDEN_BYTES


def _drop_unused(chunk: _Survey) -> Plan | None:
    """Return a plan that only removes slices that are completely hidden, or None if there are none."""
    return Plan(removed=chunk.unused[:_USUAL_WINDOW], ranges=[], sources=ExtentMap()) if chunk.unused else None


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


class _RangeUnion:
    """Sorted byte ranges that neither overlap nor touch. `len` gives their number, and `bytes` their total size."""

    def __init__(self) -> None:
        self.bytes = 0
        self._starts: list[int] = []
        self._ends: list[int] = []

    def __len__(self) -> int:
        return len(self._starts)

    def add(self, start: int, end: int) -> None:
        """Add a range, and merge it with those that it overlaps or touches."""
        touched = slice(bisect_left(self._ends, start), bisect_right(self._starts, end))
        merged_start = min([start, *self._starts[touched]])
        merged_end = max([end, *self._ends[touched]])
        replaced_bytes = sum(self._ends[touched]) - sum(self._starts[touched])
        self.bytes += merged_end - merged_start - replaced_bytes
        self._starts[touched] = [merged_start]
        self._ends[touched] = [merged_end]


def _worthwhile_window(slices: Sequence[NumberedSlice], visible: int, hidden: int) -> Sequence[NumberedSlice]:
    """Return the longest window that ends at the newest slice and removes enough to justify rewriting it, if any.

    The newest slices are typically small writes on top of large, already merged ones, which this leaves in place.
    """
    # Try the whole chunk first. It is the only window here that may contain holes.
    new_slices = len(_data_ranges(_overlay(slices)))
    if _is_worthwhile(removed_slices=len(slices) - new_slices, freed_bytes=hidden, rewritten_bytes=visible):
        return slices
    # Otherwise extend the window backwards, one slice at a time. A rewrite would copy the union of its slices, and
    # replace them with one slice for each range of that union.
    union = _RangeUnion()
    window_bytes = 0
    best_count = 0
    for count, (_, each) in enumerate(reversed(slices), 1):
        if each.is_hole:
            break
        union.add(each.offset, each.end)
        window_bytes += each.length
        if _is_worthwhile(
            removed_slices=count - len(union), freed_bytes=window_bytes - union.bytes, rewritten_bytes=union.bytes
        ):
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
    """Plan to rewrite a window, or a part of it if it is large. Return None if that would improve nothing."""
    groups = _adjoining_groups(window)
    # The oldest slices of a large group may be unable to merge, if only newer slices join them. Then try more of them.
    for max_group_slices in (_USUAL_WINDOW, MAX_COMPACTED_SLICES):
        if removed := _select_slices(groups, max_group_slices, move_inline=move_inline):
            removed.sort()
            sources = _overlay(removed)
            return Plan(removed, _data_ranges(sources), sources)
    return None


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
