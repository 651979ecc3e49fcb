"""Rewrite long-lived entries at the end of the write-ahead log (WAL), so that their old segments can be reclaimed.

All Raft groups share the WAL, and its segments are reclaimed oldest first, so one group that still needs a few old
entries would keep every later segment in use. `WalSegment.last` has the highest index for which each group needs a
segment, and a relocation frees the segment by lowering that index. This must wait until the new records are durable.

A *batch* is everything that is appended between two disk writes. It consists of contiguous *parts*, each of which is
synced before the next is written.

Entries that fit into one batch are moved by `relocate`. Larger amounts are copied over many batches and segments while
other appends continue: call `begin_copying`, then `copy` as often as needed, then `end_copying`. The copies replace the
originals only when the final record is durable. A truncation, a snapshot or the removal of the group before that
cancels the copy.

A group's log holds the entries after `base_index`, and still needs those after `releasable()`. The base class adds
records to the open part at `segment.tail`, and advances that: `_write_entry` adds a log entry, and `_write` any other
record. Both assume that there is space. `_put` is a `_write` that first reserves the space and numbers the record.
"""

from __future__ import annotations

from collections.abc import Callable

from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import LogEntry
from curve_storage.consensus.wal.appender import CopyProgress, LogAppender, WalBatch
from curve_storage.consensus.wal.disk import Disk
from curve_storage.consensus.wal.group_index import EntryMove, GroupLog
from curve_storage.consensus.wal.record import (
    BATCH,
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


class RelocatingAppender(LogAppender):
    """The WAL layer that rewrites old entries at the end of the log, so that their segments can be reclaimed."""

    def __init__(self, disk: Disk, config: LogConfig, salt: Callable[[], int]) -> None:
        super().__init__(disk, config, salt)
        self.relocating: set[int] = set()
        """The groups whose entries move to new positions when a pending batch becomes durable."""
        self._copyings: dict[int, CopyProgress] = {}

    def relocate(self, log: GroupLog, entries: list[LogEntry]) -> bool:
        """Rewrite the group's last entries, which must all be durable, at the end of the WAL in one batch.

        The entries are appended again after a TRUNCATE record, which removes the originals and everything after them.
        That is why they must be the group's last entries. A crash that kept the TRUNCATE record but tore the entries
        would lose acknowledged data. So the entries are written first, behind a gap that is filled afterwards:

                            on disk                                   recovery after a crash
            after step 1:   | (gap)           | entries |             stops at the gap, and keeps the originals
            after step 2:   | BATCH, TRUNCATE | entries |             uses the new entries
            after step 3:   | BATCH, TRUNCATE | entries | BATCH |     also knows that they were synced

        Returns:
            False if there is no space, or if these are no longer the group's last entries (a new leader may have
                replaced them since they were read).
        """
        size = self._config.segment_size
        lengths = [record_length(len(entry.header), len(entry.payload)) for entry in entries]
        # The entries need a BATCH and a TRUNCATE record before them, and a BATCH record after them.
        total = 3 * HEADER_SIZE + sum(lengths)
        first = entries[0].index
        if log.group in self.relocating or entries[-1].index != log.last_index or first <= log.base_index:
            return False
        if any(entry.term != log.term_at(entry.index) for entry in entries):
            return False
        # The entries must lie in one segment. A new segment begins with the state of every group, so start one only if
        # the entries leave a quarter of it for that. The second check covers states that turn out to be larger.
        if self._current.tail + total > size and (total > size * 3 // 4 or not self._roll()):
            return False
        if self._current.tail + total > size:
            return False
        # Step 1: the entries. A group's records are numbered in their order on disk (`chain`), and recovery takes a
        # missing number for a lost record. The TRUNCATE record will precede the entries, so set its number aside.
        self._close_part()
        segment = self._current
        start = segment.tail
        chain = log.chain + 1
        log.chain += 1
        segment.tail += 2 * HEADER_SIZE
        # This opens a part. The writes fill the list `_buffers`, until `_close_part` replaces it with a new one.
        self._batch.parts.append((segment.file, segment.tail, self._buffers))
        moves = []
        for entry, length in zip(entries, lengths, strict=True):
            moves.append(self._move_to_tail(log, entry.index))
            self._write_entry(log, entry, length)
        self._close_part()
        # Step 2: fill the gap. This part is closed without `_close_part`, whose padding would overwrite the entries.
        end = segment.tail
        segment.tail = start
        self._batch.parts.append((segment.file, start, self._buffers))
        self._write(BATCH)
        self._write(TRUNCATE, chain=chain, group=log.group, term=log.term_at(first - 1), index=first)
        self._buffers = []
        segment.tail = end
        # Step 3: reserving space opens a part with a BATCH record. Without it, recovery would take later damage to the
        # entries for a torn write.
        self._reserve_space(0)
        # No segment is needed for the originals any more, but the current one is needed for the new entries.
        self._release_after(log.group, first - 1)
        segment.last[log.group] = log.last_index
        self._batch.moved.append((log, moves))
        self.relocating.add(log.group)
        return True

    def _move_to_tail(self, log: GroupLog, index: int) -> EntryMove:
        """Describe the move of an entry to the position at which the next record will be written."""
        return EntryMove(index, log.position_of(index), pack_position(self._current.sequence, self._current.tail))

    def begin_copying(self, log: GroupLog) -> CopyProgress | None:
        """Start copying a group's still-needed entries to the end of the WAL, or resume a copy that ran out of space.

        Returns None if the group has been removed or is already being relocated.
        """
        if log.group in self.relocating or self.groups.get(log.group) is not log:
            return None
        copying = self._copyings.get(log.group)
        # An unfinished copy is started again if the group no longer needs its first entries.
        if copying is None or copying.first <= log.releasable():
            copying = self._copyings[log.group] = CopyProgress(log, log.releasable() + 1)
        return copying

    def copy(self, copying: CopyProgress, entries: list[LogEntry]) -> int:
        """Append copies of a group's next old entries to the end of the WAL, and return how many of them fit.

        The entries must be durable, and the copy must not have been cancelled.
        """
        log = copying.log
        group = copying.log.group
        for count, entry in enumerate(entries):
            length = record_length(len(entry.header), len(entry.payload))
            if not self._reserve_space(HEADER_SIZE + length):
                return count
            segment = self._current
            # Each segment gets its own COPY record, because the earlier ones may be reclaimed before it.
            if segment.sequence != copying.segment:
                copying.segment = segment.sequence
                self._put(log, COPY, term=log.term_at(entry.index - 1), index=entry.index)
            copying.moves.append(self._move_to_tail(log, entry.index))
            segment.last[group] = max(segment.last.get(group, 0), entry.index)
            self._write_entry(log, entry, length, COPIED)
        return len(entries)

    def end_copying(self, copying: CopyProgress) -> bool:
        """Append the WAL record that makes relocated entries replace their originals.

        Returns False if there is no space.

        The copy must not have been cancelled. The change takes effect when the current batch is durable.
        """
        log = copying.log
        if not self._put(log, COPY_END, index=copying.next - 1):
            return False
        del self._copyings[log.group]
        self.relocating.add(log.group)
        self._batch.copied.append(copying)
        return True

    def _drop_copying(self, group: int) -> None:
        copying = self._copyings.pop(group, None)
        if copying is not None:
            copying.cancelled = True

    def _apply_relocations(self, batch: WalBatch) -> None:
        """Update the in-memory positions of the WAL entries that this batch, which is now durable, has relocated."""
        for log, moves in batch.moved:
            log.move(moves)
            self.relocating.discard(log.group)
        for copying in batch.copied:
            copying.log.move(copying.moves)
            first_segment = segment_of(copying.moves[0].new_position)
            release_copied(self.segments, copying.log.group, copying.first, copying.next - 1, first_segment)
            self.relocating.discard(copying.log.group)

    def _release_after(self, group: int, last: int) -> None:
        """Stop keeping WAL segments for the group's entries after index `last`, because they have been replaced.

        For older segments, this takes effect when the current batch is durable. A relocation copy in progress is
        cancelled immediately, because recovery would discard it too.
        """
        self._drop_copying(group)
        for segment in self.segments:
            if segment.last.get(group, 0) > last:
                if segment is self._current:
                    segment.last[group] = last
                else:
                    self._batch.lowered.append((segment, group, last))
