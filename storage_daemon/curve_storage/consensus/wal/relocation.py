"""Rewrite long-lived entries at the end of the write-ahead log (WAL), so that their old segments can be reclaimed.

All Raft groups share the WAL, and its segments are reclaimed oldest first, so one group that still needs a few old
entries would keep every later segment in use. `WalSegment.last_index_of` has the highest index for which each group
needs a segment. A *relocation* lowers that index in the old segments, but only once the new records are durable.

Appending performs no I/O. It encodes records into a *batch*, which is written later. A batch is a list of *parts*,
which are contiguous writes, and each part is synced before the next is written. Records go into the *open* part, at the
offset `tail` of the current segment.

There are two ways to relocate entries:

- `relocate` moves entries that fit into one batch.
- Larger amounts are copied over many batches and segments while other appends continue: call `begin_copying`, then
  `copy` as often as needed, then `end_copying`. The copies replace the originals only when the final record is durable.
  A truncation, a snapshot or the removal of the group before that cancels the copy.

A group's log holds the entries after `base_index`, and still needs those after `releasable()`.
"""

from collections.abc import Callable
from typing import Final

from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import LogEntry
from curve_storage.consensus.wal.appender import CopyProgress, LogAppender, Truncation, WalBatch
from curve_storage.consensus.wal.disk import Disk
from curve_storage.consensus.wal.group_index import EntryMove, GroupLog
from curve_storage.consensus.wal.record import (
    COPIED,
    COPY,
    COPY_END,
    HEADER_SIZE,
    TRUNCATE,
    pack_position,
    record_length,
    segment_of,
)
from curve_storage.consensus.wal.segment import release_copied

_GAP_SIZE: Final = 2 * HEADER_SIZE
"""The space for a BATCH and a TRUNCATE record, each of which is only a header."""


class RelocatingAppender(LogAppender):
    """The WAL layer that rewrites old entries at the end of the log, so that their segments can be reclaimed."""

    def __init__(self, disk: Disk, config: LogConfig, salt: Callable[[], int]) -> None:
        super().__init__(disk, config, salt)
        self.relocating: set[int] = set()
        """The groups whose entries move to new positions when a pending batch becomes durable."""
        self._unfinished_copies: dict[int, CopyProgress] = {}

    def relocate(self, log: GroupLog, entries: list[LogEntry]) -> bool:
        """Rewrite the group's last entries, which must all be durable, at the end of the WAL in one batch.

        The entries are appended again after a TRUNCATE record, which removes the originals and everything after them.
        That is why they must be the group's last entries. A crash that kept the TRUNCATE record but tore the entries
        would lose acknowledged data. So the entries are written first, behind a gap that is filled afterwards:

                            on disk                                   recovery after a crash
            after step 1:   | (gap)           | entries |             stops at the gap, and keeps the originals
            after step 2:   | BATCH, TRUNCATE | entries |             uses the new entries
            after step 3:   | BATCH, TRUNCATE | entries | BATCH |     also knows that they were synced

        A BATCH record tells recovery that everything before it was synced. Without step 3, recovery would take later
        damage to the entries for a torn write.

        Returns:
            False if there is no space, or if these are no longer the group's last entries (a new leader may have
                replaced them since they were read).
        """
        first = entries[0].index
        if log.group in self.relocating or not _are_last_entries(log, entries):
            return False
        if not self._make_room_in_one_segment(_GAP_SIZE + sum(_length_of(entry) for entry in entries) + HEADER_SIZE):
            return False
        self._close_part()
        # Leave the gap. A group's records are numbered in their order on disk (`chain`), so that recovery notices a
        # lost one. The TRUNCATE record therefore takes its number before the entries do.
        gap_offset = self._current.tail
        self._current.tail += _GAP_SIZE
        log.chain += 1
        truncate_chain = log.chain

        moves = self._write_entries_again(log, entries)  # Step 1
        self._fill_gap(log, offset=gap_offset, chain=truncate_chain, first=first)  # Step 2
        self._open_part_with_batch_record()  # Step 3

        # No segment is needed for the originals any more, but the current one is needed for the new entries.
        self._release_entries_after(log.group, first - 1)
        self._current.last_index_of[log.group] = log.last_index
        self._batch.moved.append((log, moves))
        self.relocating.add(log.group)
        return True

    def _make_room_in_one_segment(self, length: int) -> bool:
        """Start a new segment unless the current one has `length` bytes left. Return whether they are available now."""
        size = self._usable_size
        if self._current.tail + length <= size:
            return True
        # A new segment begins with the state of every group. Start one only if a quarter of it is left for that.
        if length > size * 3 // 4 or not self._start_segment():
            return False
        # The states may have taken more than the quarter.
        return self._current.tail + length <= size

    def _write_entries_again(self, log: GroupLog, entries: list[LogEntry]) -> list[EntryMove]:
        """Add a part with the entries to the batch, and return their old and new positions."""
        moves = []
        self._open_part()
        for entry in entries:
            moves.append(self._move_to_tail(log, entry.index))
            self._encode_entry(log, entry, _length_of(entry))
        self._close_part()
        return moves

    def _fill_gap(self, log: GroupLog, *, offset: int, chain: int, first: int) -> None:
        """Add a part at `offset` to the batch, which truncates the group's log from the entry `first` on."""
        end = self._current.tail
        self._current.tail = offset
        self._open_part_with_batch_record()
        self._encode_record(TRUNCATE, chain=chain, group=log.group, term=log.term_at(first - 1), index=first)
        # Padding would overwrite the entries that follow the gap.
        self._close_part(padded=False)
        self._current.tail = end

    def _move_to_tail(self, log: GroupLog, index: int) -> EntryMove:
        """Describe the move of an entry to the position at which the next record will be written."""
        return EntryMove(index, log.position_of(index), pack_position(self._current.sequence, self._current.tail))

    def begin_copying(self, log: GroupLog) -> CopyProgress | None:
        """Start copying a group's still-needed entries to the end of the WAL, or resume a copy that ran out of space.

        Returns None if the group has been removed or is already being relocated.
        """
        if log.group in self.relocating or self.groups.get(log.group) is not log:
            return None
        copying = self._unfinished_copies.get(log.group)
        # An unfinished copy is started again if the group no longer needs its first entries.
        if copying is None or copying.first <= log.releasable():
            copying = self._unfinished_copies[log.group] = CopyProgress(log, log.releasable() + 1)
        return copying

    def copy(self, copying: CopyProgress, entries: list[LogEntry]) -> int:
        """Append copies of a group's next old entries to the end of the WAL, and return how many of them fit.

        The entries must be durable, and the copy must not have been cancelled.
        """
        log = copying.log
        group = copying.log.group
        for count, entry in enumerate(entries):
            length = _length_of(entry)
            # The additional header is for a COPY record.
            if not self._reserve_space(HEADER_SIZE + length):
                return count
            segment = self._current
            # A COPY record announces the copies. Each segment gets one, because earlier ones may be reclaimed first.
            if segment.sequence != copying.segment:
                copying.segment = segment.sequence
                self._append_record(log, COPY, term=log.term_at(entry.index - 1), index=entry.index)
            copying.moves.append(self._move_to_tail(log, entry.index))
            segment.last_index_of[group] = max(segment.last_index_of.get(group, 0), entry.index)
            self._encode_entry(log, entry, length, COPIED)
        return len(entries)

    def end_copying(self, copying: CopyProgress) -> bool:
        """Append the record that makes the copies replace their originals, or return False if there is no space.

        The copy must not have been cancelled. The change takes effect when the current batch is durable.
        """
        log = copying.log
        if not self._append_record(log, COPY_END, index=copying.next - 1):
            return False
        del self._unfinished_copies[log.group]
        self.relocating.add(log.group)
        self._batch.copied.append(copying)
        return True

    def _cancel_copy(self, group: int) -> None:
        copying = self._unfinished_copies.pop(group, None)
        if copying is not None:
            copying.cancelled = True

    def _release_entries_after(self, group: int, last_index: int) -> None:
        """Stop keeping segments for the group's entries after `last_index`, because a record has just replaced them.

        Older segments stay in use until that record is durable, because a crash would bring their entries back. An
        unfinished copy is cancelled immediately, because recovery would discard it too.
        """
        self._cancel_copy(group)
        for segment in self.segments:
            if segment.last_index_of.get(group, 0) > last_index:
                if segment is self._current:
                    segment.last_index_of[group] = last_index
                else:
                    self._batch.truncations.append(Truncation(segment, group, last_index))

    def _release_replaced_entries(self, batch: WalBatch) -> None:
        """Stop using the entries that a batch has relocated or truncated, now that the batch is durable."""
        for log, moves in batch.moved:
            log.move(moves)
            self.relocating.discard(log.group)
        # Copies must come before truncations. For example, a segment has the entries 1 to 20, and the batch completes a
        # copy of 1 to 10 and then truncates 11 to 20. `release_copied` frees a segment whose last entry was copied, so
        # it would free this one after the truncation. But the state at the start of the next segment says that the log
        # ends at 20. Starting there, recovery would take all entries up to 20 for discarded, and ignore the copies.
        for copying in batch.copied:
            copying.log.move(copying.moves)
            first_segment = segment_of(copying.moves[0].new_position)
            release_copied(self.segments, copying.log.group, copying.first, copying.next - 1, first_segment)
            self.relocating.discard(copying.log.group)
        for segment, group, last_index in batch.truncations:
            segment.last_index_of[group] = min(segment.last_index_of.get(group, last_index), last_index)


def _length_of(entry: LogEntry) -> int:
    """Return the size of an entry's record in bytes."""
    return record_length(len(entry.header), len(entry.payload))


def _are_last_entries(log: GroupLog, entries: list[LogEntry]) -> bool:
    """Return whether the log ends with exactly these entries."""
    if entries[-1].index != log.last_index or entries[0].index <= log.base_index:
        return False
    return all(entry.term == log.term_at(entry.index) for entry in entries)
