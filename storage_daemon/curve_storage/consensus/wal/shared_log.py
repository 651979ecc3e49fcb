"""The write-ahead log (WAL) that all Raft groups of a process share, with one sync per batch.

A record is assigned its position in a preallocated segment when it is appended. `take_batch` returns everything
appended since the previous batch, `WalBatch.write` writes and syncs it, and `finish` reports that it is durable.
Batches are strictly sequential.

A group *needs* a segment until a checkpoint of its state machine covers the group's entries in it (see
`WalSegment.last`). Segments that no group needs are *reclaimed*, oldest first, and their files are reused. A group's
index (`GroupLog`) changes as soon as a record is appended, but a truncation, removal or relocation frees older segments
only in `finish`, because a crash before that would bring their entries back into use.

A *relocation* copies old entries that a group still needs to the end of the WAL, so that their segments can be
reclaimed. One that takes several batches is tracked in `_copyings`. A group's *base index* is the index just before its
first entry in the WAL. Each segment begins with the state of every group, including where its log ends, so recovery
does not depend on reclaimed segments.

If a new segment is needed and none is ready, the WAL is `stalled`: appends are queued in order until one is available.

Each append is therefore written as a function, usually named `put`, that returns False if there is no space and is then
called again later. The layers below this class are in `appender` and `relocation`.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from typing import Any

from curve_storage.consensus.api import Membership
from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import HardState, LogEntry, pack_membership
from curve_storage.consensus.payloads import PayloadWrite, external_entry
from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.consensus.wal.disk import Disk, DiskFile
from curve_storage.consensus.wal.group_index import GroupLog, PendingSnapshot
from curve_storage.consensus.wal.record import (
    CREATE,
    HARD,
    HEADER_SIZE,
    REMOVE,
    RESTORE,
    RESTORE_BEGIN,
    TRUNCATE,
    record_length,
)
from curve_storage.consensus.wal.recovery import scan
from curve_storage.consensus.wal.relocation import RelocatingAppender
from curve_storage.consensus.wal.segment import WalSegment
from curve_storage.errors import AlreadyExists, NotFound


def _random_salt() -> int:
    return int.from_bytes(os.urandom(4), "little")


class SharedLog(RelocatingAppender):
    """The shared WAL: recovery at startup, appends, batching and reclamation of segments.

    Methods that append take a `token`, which is returned in `WalBatch.tokens` of the batch that makes the records
    durable.
    """

    def __init__(self, disk: Disk, config: LogConfig, salt: Callable[[], int] = _random_salt) -> None:
        super().__init__(disk, config, salt)
        # The groups whose REMOVE record is not durable yet. They still need their segments.
        self._removing: set[int] = set()
        self.damage: list[str] = []
        """A description of each damaged place found during recovery."""
        self._waiting: deque[Callable[[], bool]] = deque()
        """Appends that are waiting for space. Each returns False if it still cannot proceed."""
        self._suspended = False
        # The sequence number of the segment in which the last durable batch ended.
        self._synced = 0
        # The end of the WAL as (segment, offset): at the last call of `mark_end_if_idle`, and after its last mark.
        self._idle_position = self._marked_at = (0, 0)

    # --- start -----------------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Recover the existing segments and prepare for appending. Raises DiskFailed."""
        recovered = scan(self.pool.existing(), self._file)
        self.groups = recovered.groups
        self.segments = recovered.segments
        self.damage = recovered.damage
        self._files.update({segment.sequence: segment.file for segment in recovered.segments})
        for file in recovered.free:
            self.pool.add_free(file)
        if self.segments:
            self._current = self.segments[-1]
            self._synced = self._current.sequence
        else:
            if not self.pool.free:
                self.pool.prepare()
            self._roll()

    def _file(self, sequence: int) -> DiskFile:
        file = self._files.get(sequence)
        if file is None:
            raise NotFound(f"write-ahead log segment {sequence} has already been reclaimed", where="log")
        return file

    def close(self) -> None:
        for segment in self.segments:
            segment.file.close()
        self.pool.close()

    # --- appending -------------------------------------------------------------------------------------------------

    @property
    def max_entry(self) -> int:
        """The maximum size of one entry in bytes, header and payload together."""
        return self._config.segment_size // 2

    @property
    def stalled(self) -> bool:
        """Whether appends are queued because no segment is free."""
        return bool(self._waiting)

    def create_group(self, group: int, membership: Membership, token: Any = None) -> GroupLog:
        if group in self.groups:
            raise AlreadyExists(
                f"cannot create Raft group {group}: it already exists in the write-ahead log",
                where="log",
                todo="Remove the group first",
            )
        log = GroupLog(group, self._file)

        def put() -> bool:
            if not self._put(log, CREATE, header=pack_membership(membership)):
                return False
            log.create(membership)
            self.groups[group] = log
            return True

        self._run_or_queue(put)
        self._token(token)
        return log

    def remove_group(self, group: int, token: Any = None) -> None:
        def put() -> bool:
            log = self.groups.get(group)
            if log is not None:
                if not self._put(log, REMOVE):
                    return False
                del self.groups[group]
                self._drop_copying(group)
                self._removing.add(group)
                self._batch.dropped.append(group)
            return True

        self._run_or_queue(put)
        self._token(token)

    def save(self, log: GroupLog, hard: HardState | None, entries: list[LogEntry], token: Any) -> None:
        """Append a Raft group's new term, vote and entries to the WAL.

        Existing entries that they overlap are truncated.
        """
        if hard is not None:
            self._run_or_queue(lambda: self._put_hard(log, hard))
        waiting = self._waiting
        for entry in entries:
            if waiting or not self._put_entry(log, entry):
                waiting.append(lambda entry=entry: self._put_entry(log, entry))  # type: ignore[misc]
        self._token(token)

    def save_external(self, log: GroupLog, entry: LogEntry, write: PayloadWrite) -> None:
        """Append an entry to the WAL without its payload, which `write` stores elsewhere and syncs before the entry.

        The payload goes directly to its final place, such as a chunk file, so that it is written only once. There is no
        token, because the caller follows this with a `save` whose token covers it.
        """

        def put() -> bool:
            if not self._put_entry(log, external_entry(entry, write.reference)):
                return False
            log.external.append(entry.index)
            self._batch.payloads.append(write)
            self._batch.payload_size += len(entry.payload)
            return True

        self._run_or_queue(put)

    def begin_restore(self, log: GroupLog, index: int, term: int, membership: Membership, token: Any) -> None:
        """Record that a snapshot is about to be installed.

        This must be durable before the state machine replaces its state, so that recovery can finish an installation
        that a crash interrupted.
        """

        def put() -> bool:
            if self.groups.get(log.group) is not log:
                # The group has been removed. A record would refer to a missing group, or to a new one with the same ID.
                return True
            if not self._put(log, RESTORE_BEGIN, term=term, index=index, header=pack_membership(membership)):
                return False
            log.pending = PendingSnapshot(index, term, membership)
            return True

        self._run_or_queue(put)
        self._token(token)

    def restore(self, log: GroupLog, index: int, term: int, membership: Membership, token: Any) -> None:
        """Record that the state machine holds a snapshot up to `index`, which discards all of the group's entries."""

        def put() -> bool:
            if self.groups.get(log.group) is not log:
                # The group has been removed; see `begin_restore`.
                return True
            if not self._put(log, RESTORE, term=term, index=index, header=pack_membership(membership)):
                return False
            log.restore(index, term, membership)
            # The snapshot counts as a checkpoint at this index.
            log.released = index
            # The group needs none of its entries so far, so keep no segment for them (0 means all entries). Older
            # segments are noted in `batch.lowered`, and are released by `finish` once this record is durable.
            self._release_after(log.group, 0)
            return True

        self._run_or_queue(put)
        self._token(token)

    def _run_or_queue(self, action: Callable[[], bool]) -> None:
        """Run an append now, or queue it if the WAL is full or earlier appends are waiting."""
        if self._waiting or not action():
            self._waiting.append(action)

    def _token(self, token: Any) -> None:
        """Have `token` returned with the batch that makes all appends so far durable, including the queued ones."""
        if token is None:
            return
        if self._waiting:
            self._waiting.append(lambda: self._add_token(token))
        else:
            self._batch.tokens.append(token)

    def _add_token(self, token: Any) -> bool:
        self._batch.tokens.append(token)
        return True

    def resume(self) -> None:
        """Retry, in order, the appends that were queued because the WAL was full, as far as there is now space."""
        waiting = self._waiting
        while waiting and waiting[0]():
            waiting.popleft()

    def call_when_durable(self, done: Callable[[], None]) -> None:
        """Call `done` when everything appended so far is durable. Appends queued for lack of space are not included."""
        self._batch.tokens.append(done)

    def suspend_appends(self) -> None:
        """Queue all WAL appends until `allow_appends`, so that the remaining space is used to relocate old entries."""
        if not self._suspended:
            self._suspended = True
            # This entry blocks the head of the queue for as long as the suspension lasts.
            self._waiting.appendleft(lambda: not self._suspended)

    def allow_appends(self) -> None:
        self._suspended = False
        self.resume()

    def _put_hard(self, log: GroupLog, hard: HardState) -> bool:
        if not self._put(log, HARD, term=hard.term, index=hard.vote):
            return False
        log.set_hard(hard)
        return True

    def _put_entry(self, log: GroupLog, entry: LogEntry) -> bool:
        index = entry.index
        if index <= log.last_index:
            # A new leader replaces the log from here on. If the entry itself then finds no space, the retry does not
            # repeat the truncation, because `last_index` is already lower.
            previous = log.term_at(index - 1)
            if not self._put(log, TRUNCATE, term=previous, index=index):
                return False
            log.truncate(index, previous)
            self._release_after(log.group, index - 1)
        length = record_length(len(entry.header), len(entry.payload))
        if not self._reserve_space(length):
            return False
        segment = self._current
        log.append(entry, segment.sequence, segment.tail, length)
        segment.last[log.group] = index
        self._write_entry(log, entry, length)
        return True

    # --- batches ---------------------------------------------------------------------------------------------------

    @property
    def unwritten(self) -> bool:
        """Whether records have been appended to the WAL that have not been handed to the disk writer yet."""
        return bool(self._batch.parts)

    def take_batch(self) -> WalBatch | None:
        """Return everything appended since the previous batch, or None. The previous batch must be finished."""
        if not self._batch.parts and not self._batch.tokens:
            return None
        self._close_part()
        batch = self._batch
        self._batch = WalBatch()
        batch.sequence = self._current.sequence
        batch.size = sum(len(buffer) for _, _, buffers in batch.parts for buffer in buffers)
        return batch

    def finish(self, batch: WalBatch) -> None:
        """Record that a batch of WAL records is durable, and update the index that locates each Raft log entry.

        The batch may have moved entries to a newer segment, truncated logs or removed Raft groups.
        """
        self._synced = batch.sequence
        # Apply relocations before truncations (`lowered`), or a copy could free a segment that recovery still needs. A
        # copy frees a segment if it includes `segment.last`, the group's last entry there. For example, a segment has
        # the entries 1 to 20. This batch completes a copy of 1 to 10, and then truncates 11 to 20.
        #
        #     Relocations first:  `last` is 20, which was not copied. The segment stays.
        #     Truncations first:  `last` is 10, which was copied. The segment is freed.
        #
        # In the second case, recovery would start at the next segment, whose state record says that the log ends at 20.
        # It would conclude that the entries up to 20 were discarded, and ignore the copies.
        self._apply_relocations(batch)
        for segment, group, last in batch.lowered:
            segment.last[group] = min(segment.last.get(group, last), last)
        for group in batch.dropped:
            self._removing.discard(group)
            for live_segment in self.segments:
                live_segment.last.pop(group, None)

    # --- marking the end ---------------------------------------------------------------------------------------------

    def mark_end_if_idle(self) -> bool:
        """Append an empty batch to an idle WAL, as proof that the batch before it was synced. Return whether it did.

        Recovery can distinguish corruption from a torn write only if an intact batch follows, so only the writes just
        before a crash lack that evidence. The WAL counts as idle if nothing has been appended since the previous call.
        The previous batch must be finished.
        """
        position = (self._current.sequence, self._current.tail)
        # No mark is needed if another batch is about to follow, or if the last batch is itself a mark.
        if self._waiting or self._batch.parts or position == self._marked_at:
            return False
        was_idle = position == self._idle_position
        self._idle_position = position
        # `_reserve_space` would start a new segment if there is no room for the mark, so none is written near the end.
        # If the segment is full, the start of the next segment provides the evidence.
        if not was_idle or self._current.tail + 2 * HEADER_SIZE > self._config.segment_size:
            return False
        # Opening a write adds its BATCH record, which is all that the mark consists of.
        self._reserve_space(0)
        self._marked_at = self._idle_position = (self._current.sequence, self._current.tail)
        return True

    def mark_end(self) -> None:
        """Write an empty batch at shutdown, to prove to recovery that earlier data was synced. Raises DiskFailed."""
        # Make the WAL count as idle, so that a single call appends the mark.
        self._idle_position = (self._current.sequence, self._current.tail)
        if self.mark_end_if_idle() and (batch := self.take_batch()) is not None:
            batch.write()

    # --- release ---------------------------------------------------------------------------------------------------

    @property
    def retained_segments(self) -> int:
        """How many segments to keep even if no local group needs them; 0 while the WAL is stalled.

        They allow a member that was unavailable to catch up from the log instead of a snapshot.
        """
        return 0 if self.stalled else self.pool.limit * 3 // 4

    def needed_segments(self) -> tuple[int, list[int]]:
        """Return how many segments are still needed, and the groups that need the oldest of them.

        A group needs a segment until its checkpoint covers its last entry in that segment.
        """
        for at, segment in enumerate(self.segments):
            if groups := self._groups_needing(segment):
                return len(self.segments) - at, groups
        return 0, []

    def blocking_groups(self) -> list[int]:
        """Return the Raft groups that prevent the oldest WAL segments from being reclaimed, oldest segment first.

        The host checkpoints these groups or relocates their entries. Only the older half of the needed segments is
        considered, because segments are reclaimed oldest first, so freeing a recent one gains no space yet.
        """
        needed, _ = self.needed_segments()
        older = self.segments[len(self.segments) - needed :][: (needed + 1) // 2]
        return list(dict.fromkeys(group for segment in older for group in self._groups_needing(segment)))

    def _groups_needing(self, segment: WalSegment) -> list[int]:
        """Return the groups that have entries in a segment which may not be discarded yet.

        `releasable` is normally the index of the group's checkpoint. It is lower while later entries are kept for a
        member that is receiving a Raft snapshot.
        """
        return [
            group
            for group, last in segment.last.items()
            if group in self._removing or ((log := self.groups.get(group)) is not None and log.releasable() < last)
        ]

    def reclaim_segments(self, keep: int = 0) -> tuple[list[DiskFile], dict[int, int]]:
        """Drop the oldest segments that no group needs, as long as more than `keep` remain.

        Returns:
            The files of those segments, to be passed to `pool.recycle`, and the new base index of each affected group.
        """
        files: list[DiskFile] = []
        bases: dict[int, int] = {}
        while (
            len(self.segments) > max(keep, 1)
            # The next segment must be durable, because its start has the state of every group.
            and self.segments[0].sequence < self._synced
            and not self._groups_needing(self.segments[0])
        ):
            oldest = self.segments.pop(0)
            for group, last in oldest.last.items():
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
        copying = self._copyings.get(log.group)
        if copying is not None and copying.next <= log.base_index:
            # A checkpoint has overtaken the copy, and the entries to be copied next have been discarded.
            self._drop_copying(log.group)
