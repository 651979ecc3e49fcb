"""Decide which slices of a chunk to compact. This module performs no I/O.

A *chunk* is 64 MiB of a file, and a *slice* is one written range in it. Each slice has a sequence number, and where
slices overlap, the highest number wins. The bytes that lose are *hidden*, and the others are *visible*. A *hole* is a
slice without data, which a truncation leaves to hide older data. An *inline* slice has its data in the metadata. That
is only *temporary*, until a compaction moves the data to the object store, unless it is at the start of the file.

This module chooses a *window*, a run of slices that are consecutive in the chunk's history, and `plans` works out how
to merge them. If the slices 5, 6 and 7 are merged, the result has the number 7. The file's content is unchanged only if
these rules hold:

- No slice that stays may overlap the merged ones and have a number between theirs. If only 5 and 7 were merged, the
  data of 5 would get the number 7 and could hide 6.
- A window that contains a hole must start at the chunk's oldest slice, because removing the hole would otherwise expose
  older data.

Rewriting a whole chunk whenever it exceeds DEFAULT_THRESHOLD slices would copy hundreds of times the bytes that were
written. While a chunk is being written, a window is therefore rewritten only if the slices and hidden bytes that this
removes are worth the cost.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Container, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from curve_storage.fs.maintenance import plans
from curve_storage.fs.maintenance.plans import NumberedSlice, Plan
from curve_storage.fs.protocol.model import MAX_INT64, TOLERATED_HIDDEN_PERCENT
from curve_storage.units import KiB, MiB

DEFAULT_THRESHOLD: Final = 20
"""A chunk with more slices than this is fragmented. The value is that of the upstream CurveFS design."""
_BYTES_PER_REMOVED_SLICE: Final = 48 * KiB
"""The bytes that may be rewritten to remove one slice from a chunk that is being written."""
_MIN_HIDDEN_BYTES: Final = 4 * MiB
"""Fewer hidden bytes than this are left in a chunk that is being written, unless it was truncated."""
_MAX_SLICES_WHILE_SHARED: Final = 1024
"""A chunk with more slices than this is compacted even if that duplicates data of snapshots and clones."""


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


class _Survey(NamedTuple):
    """The slices of a chunk, and how much of them can still be read. The `unused` ones are completely hidden."""

    slices: Sequence[NumberedSlice]
    visible_bytes: int
    hidden_bytes: int
    unused: list[NumberedSlice]

    @classmethod
    def of(cls, slices: Sequence[NumberedSlice]) -> _Survey:
        extents = plans.overlay(slices).within(0, MAX_INT64)
        visible = sum(end - start for start, end, (_, each) in extents if not each.is_hole)
        in_use = {seq for _, _, (seq, _) in extents}
        unused = [(seq, each) for seq, each in slices if seq not in in_use]
        return cls(slices, visible_bytes=visible, hidden_bytes=_data_bytes(slices) - visible, unused=unused)


def choose(
    slices: Sequence[NumberedSlice], conditions: Conditions, max_bytes: int = MAX_INT64, shared: Container[int] = ()
) -> Plan | None:
    """Return the next compaction of a chunk, or None if it needs none.

    `slices` are all slices of the chunk or its oldest ones. The plan rewrites at most `max_bytes`.

    `shared` has the sequence numbers of the slices that snapshots or clones refer to.
    """
    chunk = _Survey.of(slices)
    if _must_spare_shared(chunk, shared):
        return plans.drop(chunk.unused) or _choose_among_unshared(slices, conditions, max_bytes, shared)
    plan = _merge(chunk, conditions)
    # Even if nothing needs merging, inline data may have to move to the object store.
    if plan is None and (conditions.idle or conditions.too_much_inline):
        plan = plans.rewrite(_inline_window(slices), move_inline=True)
    if plan is not None and plan.rewritten_bytes > max_bytes:
        # Dropping slices writes nothing, so it always fits.
        return plans.drop(chunk.unused)
    return plan


def _must_spare_shared(chunk: _Survey, shared: Container[int]) -> bool:
    """Return whether a chunk has shared slices that must not be rewritten, because their data would exist twice."""
    shared_bytes = sum(each.length for seq, each in chunk.slices if seq in shared)
    if shared_bytes == 0:
        return False
    if chunk.hidden_bytes > shared_bytes:
        # A rewrite frees more than it duplicates.
        return False
    if chunk.hidden_bytes > chunk.visible_bytes:
        # The chunk is mostly hidden data. Each new snapshot would share that again, so it would never be freed.
        return False
    return len(chunk.slices) <= _MAX_SLICES_WHILE_SHARED


def _merge(chunk: _Survey, conditions: Conditions) -> Plan | None:
    """Return a plan that reduces a chunk's slices or hidden bytes, or None if that is not worthwhile."""
    is_fragmented = len(chunk.slices) > conditions.threshold
    is_wasteful = _has_too_much_hidden(chunk, conditions)
    if not (is_fragmented or is_wasteful):
        return None
    if is_fragmented and conditions.idle:
        # No writes are fragmenting it again, so one complete rewrite lasts.
        return plans.rewrite(chunk.slices, move_inline=True)
    if 2 * _data_bytes(chunk.unused) > chunk.hidden_bytes:
        # Most hidden bytes can be freed without rewriting anything.
        return plans.drop(chunk.unused)
    if is_wasteful:
        # The hidden bytes can be in any slice.
        return plans.rewrite(chunk.slices)
    # It is only fragmented, and is still being written.
    return plans.rewrite(_worthwhile_window(chunk.slices, chunk.visible_bytes, chunk.hidden_bytes))


def _has_too_much_hidden(chunk: _Survey, conditions: Conditions) -> bool:
    if conditions.idle or conditions.short_of_space:
        return 100 * chunk.hidden_bytes > TOLERATED_HIDDEN_PERCENT * chunk.visible_bytes
    # A chunk that is being written will soon have new hidden bytes, so far more of them are tolerated.
    if chunk.hidden_bytes <= chunk.visible_bytes:
        return False
    was_truncated = any(each.is_hole for _, each in chunk.slices)
    return was_truncated or chunk.hidden_bytes > _MIN_HIDDEN_BYTES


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


def _data_bytes(slices: Sequence[NumberedSlice]) -> int:
    return sum(each.length for _, each in slices if not each.is_hole)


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

    The newest slices are typically small writes on top of large, already merged ones, which this leaves in place. For
    example, 20 appends of 4 KiB follow a slice of 8 MiB. Merging just the appends removes 19 slices and copies 80 KiB.
    Adding the large slice would remove only one more, but copy 8 MiB, so the window is the 20 appends.
    """
    # Try the whole chunk first. It is the only window here that may contain holes.
    new_slices = len(plans.data_ranges(plans.overlay(slices)))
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
