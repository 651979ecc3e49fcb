"""Entries that a group needs for long are written once more at the log's end, so that the segments they were in can go.

What fits one batch moves at once (`relocate`). More is copied over many batches and segments while the log goes on:
`begin_copying`, `copy` as often as needed, `end_copying`. The copies count from the last record on, and when that is
durable; a truncation, a snapshot or the removal of the group before it makes them void.
"""

from __future__ import annotations

from collections.abc import Callable

from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import Entry
from curve_storage.consensus.wal.appender import Batch, Copying, LogEnd
from curve_storage.consensus.wal.disk import Disk
from curve_storage.consensus.wal.group_index import GroupLog
from curve_storage.consensus.wal.record import BATCH, COPIED, COPY, COPY_END, HEADER_SIZE, TRUNCATE, record_length
from curve_storage.consensus.wal.segment import release_copied


class CopyingLog(LogEnd):
    def __init__(self, disk: Disk, config: LogConfig, salt: Callable[[], int]) -> None:
        super().__init__(disk, config, salt)
        self.relocating: set[int] = set()
        """Groups whose entries are elsewhere when a batch is durable."""
        self._copyings: dict[int, Copying] = {}

    def relocate(self, log: GroupLog, entries: list[Entry]) -> bool:
        """Writes the group's last entries, all of them durable, once more at the log's end: nothing before needs to
        stay for them when the batch is durable. False: they are not its last ones (another leader's may have taken
        their place since they were read), or there is no room.

        A truncation makes the new ones count, and it is written last, into the gap left ahead of them: a crash leaves
        either the old ones or the new ones, to every version that reads the log."""
        size = self._config.segment_size
        lengths = [record_length(len(entry.header), len(entry.payload)) for entry in entries]
        total = 3 * HEADER_SIZE + sum(lengths)
        first = entries[0].index
        if log.group in self.relocating or entries[-1].index != log.last_index or first <= log.base_index:
            return False
        if any(entry.term != log.term_at(entry.index) for entry in entries):
            return False
        if self._current.tail + total > size and (total > size * 3 // 4 or not self._roll()):
            return False
        if self._current.tail + total > size:
            return False
        self._close_part()
        segment = self._current
        start, chain = segment.tail, log.chain + 1
        log.chain += 1
        segment.tail += 2 * HEADER_SIZE
        self._batch.parts.append((segment.file, segment.tail, self._buffers))
        moves = []
        for entry, length in zip(entries, lengths, strict=True):
            moves.append((entry.index, log.position_of(entry.index), segment.sequence << 32 | segment.tail))
            self._write_entry(log, entry, length)
        self._close_part()
        end, segment.tail = segment.tail, start
        self._batch.parts.append((segment.file, start, self._buffers))
        self._write(BATCH)
        self._write(TRUNCATE, chain=chain, group=log.group, term=log.term_at(first - 1), index=first)
        self._buffers, segment.tail = [], end
        self._room(0)  # an intact batch further on: what was old and safe must not look like a torn write
        self._lower(log.group, first - 1)
        segment.last[log.group] = log.last_index
        self._batch.moved.append((log, moves))
        self.relocating.add(log.group)
        return True

    def begin_copying(self, log: GroupLog) -> Copying | None:
        """From the first entry that may not leave the log, or where the last one stopped for want of room. None: the
        group's entries are on their way to another place."""
        if log.group in self.relocating or self.groups.get(log.group) is not log:
            return None
        copying = self._copyings.get(log.group)
        if copying is None or copying.first <= log.releasable():
            copying = self._copyings[log.group] = Copying(log, log.releasable() + 1)
        return copying

    def copy(self, copying: Copying, entries: list[Entry]) -> int:
        """Writes the next entries, all of them durable, unless the copying is void; returns how many found room."""
        log, group = copying.log, copying.log.group
        for count, entry in enumerate(entries):
            length = record_length(len(entry.header), len(entry.payload))
            if not self._room(HEADER_SIZE + length):
                return count
            segment = self._current
            if segment.sequence != copying.segment:
                copying.segment = segment.sequence
                self._put(log, COPY, term=log.term_at(entry.index - 1), index=entry.index)
            copying.moves.append((entry.index, log.position_of(entry.index), segment.sequence << 32 | segment.tail))
            segment.last[group] = max(segment.last.get(group, 0), entry.index)
            self._write_entry(log, entry, length, COPIED)
        return len(entries)

    def end_copying(self, copying: Copying) -> bool:
        """The copies take the place of the entries when the present batch is durable. Not when the copying is void.
        False: there is no room."""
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
            copying.void = True

    def _moved(self, batch: Batch) -> None:
        """The batch is durable."""
        for log, moves in batch.moved:
            log.move(moves)
            self.relocating.discard(log.group)
        for copying in batch.copied:
            copying.log.move(copying.moves)
            release_copied(self.segments, copying.log.group, copying.first, copying.next - 1, copying.moves[0][2] >> 32)
            self.relocating.discard(copying.log.group)

    def _lower(self, group: int, last: int) -> None:
        """What the group has in the segments after `last` is void when the present batch is durable, and a copying at
        once: a scan drops it, too."""
        self._drop_copying(group)
        for segment in self.segments:
            if segment.last.get(group, 0) > last:
                if segment is self._current:
                    segment.last[group] = last
                else:
                    self._batch.lowered.append((segment, group, last))
