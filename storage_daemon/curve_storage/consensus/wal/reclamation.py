"""Determine which segments of the write-ahead log (WAL) the Raft groups still need, and reclaim the others.

All groups share the WAL's files, the *segments*. `WalSegment.last_index_of` has the index of each group's last entry in
a segment. The group *needs* the segment until it may discard that entry, normally because a checkpoint of its state
machine covers it. Segments are reclaimed oldest first, so one that is needed also keeps all later ones in use.

For example, of the segments 1 to 6, group A needs 3 and 6, group B needs 4, and group C needs 5. The segments 1 and 2
can be reclaimed, and the other four count as needed. A and B are *blocking*, because they need the older half of those.

Nothing is reclaimed on the strength of a record that is not durable yet, because a crash would undo that record.
"""

from collections.abc import Callable

from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.consensus.wal.disk import Disk, DiskFile
from curve_storage.consensus.wal.group_index import GroupLog
from curve_storage.consensus.wal.relocation import RelocatingAppender
from curve_storage.consensus.wal.segment import WalSegment


class ReclaimingAppender(RelocatingAppender):
    """The WAL layer that frees old segments."""

    def __init__(self, disk: Disk, config: LogConfig, salt: Callable[[], int]) -> None:
        super().__init__(disk, config, salt)
        # The groups whose REMOVE record is not durable yet. They still need their segments.
        self._removing: set[int] = set()
        # The sequence number of the segment in which the last durable batch ended.
        self._durable_sequence = 0

    def _release_group(self, group: int) -> None:
        """Stop keeping segments for a group once the current batch, which has its REMOVE record, is durable."""
        self._cancel_copy(group)
        self._removing.add(group)
        self._batch.removed_groups.append(group)

    def finish(self, batch: WalBatch) -> None:
        """Record that a batch is durable, and release the entries that it has relocated, truncated or removed."""
        self._durable_sequence = batch.sequence
        self._release_replaced_entries(batch)
        for group in batch.removed_groups:
            self._removing.discard(group)
            for segment in self.segments:
                segment.last_index_of.pop(group, None)

    def _needed_segments(self) -> list[WalSegment]:
        """Return the oldest segment that a group needs, and all later ones."""
        for position, segment in enumerate(self.segments):
            if self._groups_needing(segment):
                return self.segments[position:]
        return []

    def count_needed_segments(self) -> int:
        return len(self._needed_segments())

    def groups_needing_oldest_segment(self) -> list[int]:
        """Return the groups that keep the oldest needed segment in use."""
        needed = self._needed_segments()
        return self._groups_needing(needed[0]) if needed else []

    def blocking_groups(self) -> list[int]:
        """Return the Raft groups that prevent the oldest WAL segments from being reclaimed, oldest segment first.

        The host checkpoints these groups or relocates their entries. Only the older half of the needed segments is
        considered, because segments are reclaimed oldest first, so freeing a recent one gains no space yet.
        """
        needed = self._needed_segments()
        older = needed[: (len(needed) + 1) // 2]
        return list(dict.fromkeys(group for segment in older for group in self._groups_needing(segment)))

    def _groups_needing(self, segment: WalSegment) -> list[int]:
        """Return the groups that have entries in a segment which may not be discarded yet.

        `releasable` is normally the index of the group's checkpoint. It is lower while later entries are kept for a
        member that is receiving a Raft snapshot.
        """
        return [
            group
            for group, last in segment.last_index_of.items()
            if group in self._removing or ((log := self.groups.get(group)) is not None and log.releasable() < last)
        ]

    def reclaim_segments(self, keep: int = 0) -> tuple[list[DiskFile], dict[int, int]]:
        """Drop the oldest segments that no group needs, as long as more than `keep` remain.

        Returns:
            The files of those segments, to be passed to `pool.recycle`, and the new `base_index` of each affected
                group, which is the index just before its first remaining entry.
        """
        files: list[DiskFile] = []
        bases: dict[int, int] = {}
        while (
            len(self.segments) > max(keep, 1)
            # The next segment must be durable, because its start has the state of every group.
            and self.segments[0].sequence < self._durable_sequence
            and not self._groups_needing(self.segments[0])
        ):
            oldest = self.segments.pop(0)
            for group, last in oldest.last_index_of.items():
                log = self.groups.get(group)
                if log is not None:
                    self.compact(log, last)
                    bases[group] = log.base_index
            del self._files[oldest.sequence]
            files.append(oldest.file)
        return files, bases

    def compact(self, log: GroupLog, index: int) -> None:
        """Drop a group's entries up to `index`, which it no longer needs, from the WAL's index."""
        log.compact(index)
        copying = self._unfinished_copies.get(log.group)
        if copying is not None and copying.next <= log.base_index:
            # The group's entries are being relocated, and those to be copied next have just been discarded.
            self._cancel_copy(log.group)
