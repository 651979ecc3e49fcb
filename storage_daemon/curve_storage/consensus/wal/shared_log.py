"""The write-ahead log (WAL) that all Raft groups of a process share, with one sync per batch.

The WAL is a sequence of preallocated files, the *segments*. Appending a record performs no I/O: it assigns the record
its position and adds it to the current *batch*. The caller takes that batch with `take_batch`, writes and syncs it with
`WalBatch.write`, and then calls `finish`. Batches are strictly sequential. Each group has an index of its entries in
memory (`GroupLog`), which changes as soon as a record is appended.

If a new segment is needed and no file is ready, the WAL is *stalled*: appends are queued in order until there is one.
Each append is therefore written as a function `try_append`, which returns False if there is no space, and is then
called again later.

The base classes encode records (`appender`), move old entries to the end of the WAL (`relocation`), and free the
segments that no group needs any more (`reclamation`).
"""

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
from curve_storage.consensus.wal.reclamation import ReclaimingAppender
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
from curve_storage.errors import AlreadyExists, NotFound


def _random_salt() -> int:
    """Return the number that all records of a new segment carry, which tells them from old ones in a reused file."""
    return int.from_bytes(os.urandom(4), "little")


class SharedLog(ReclaimingAppender):
    """The shared WAL: recovery at startup, appends and batching.

    Methods that append take a `token`, which is returned in `WalBatch.tokens` of the batch that makes the records
    durable.
    """

    def __init__(self, disk: Disk, config: LogConfig, salt: Callable[[], int] = _random_salt) -> None:
        super().__init__(disk, config, salt)
        self.damage: list[str] = []
        """A description of each damaged place found during recovery."""
        self.may_have_lost_groups = False
        """Whether recovery has found damage that may have held all the records of a group."""
        self._waiting: deque[Callable[[], bool]] = deque()
        """Appends that are waiting for space. Each returns False if it still cannot proceed."""
        self._suspended = False
        # For `mark_end_if_idle`: where the WAL ended at its previous call, and after the last mark that it appended.
        self._end_at_last_check = self._end_after_last_mark = (0, 0)

    # --- start -----------------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Recover the existing segments and prepare for appending. Raises DiskFailed."""
        recovered = scan(self.pool.existing(), self._file)
        self.groups = recovered.groups
        self.segments = recovered.segments
        self.damage = recovered.damage
        self.may_have_lost_groups = recovered.may_have_lost_groups
        self._files.update({segment.sequence: segment.file for segment in recovered.segments})
        for file in recovered.free:
            self.pool.add_free(file)
        if self.segments:
            self._current = self.segments[-1]
            self._durable_sequence = self._current.sequence
        # A segment gets a last record, its *seal*, once it has a successor. If the newest segment is sealed, its
        # successor was therefore lost (`is_end_lost`). Appending would overwrite the seal, so a new segment is started.
        # That segment begins with the state of every group, including the mark that the group is corrupt.
        # Its number leaves a gap: if segment 7 is sealed and 8 is lost, it gets 9. Later recoveries then find the loss
        # too, even if this process exits before the server has acted on it.
        if not self.segments or recovered.is_end_lost:
            if not self.pool.free:
                self.pool.prepare(beyond_limit=True)
            self._start_segment(skipped=1)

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

    @property
    def retained_segments(self) -> int:
        """How many segments to keep even if no local group needs them; 0 while the WAL is stalled.

        They allow a member that was unavailable to catch up from the log instead of a snapshot.
        """
        return 0 if self.stalled else self.pool.limit * 3 // 4

    def create_group(self, group: int, membership: Membership, token: Any = None) -> GroupLog:
        if group in self.groups:
            raise AlreadyExists(
                f"cannot create Raft group {group}: it already exists in the write-ahead log",
                where="log",
                todo="Remove the group first",
            )
        log = GroupLog(group, self._file)

        def try_append() -> bool:
            if not self._append_record(log, CREATE, header=pack_membership(membership)):
                return False
            log.create(membership)
            self.groups[group] = log
            return True

        self._run_or_queue(try_append)
        self._return_when_durable(token)
        return log

    def remove_group(self, group: int, token: Any = None) -> None:
        def try_append() -> bool:
            log = self.groups.get(group)
            if log is not None:
                if not self._append_record(log, REMOVE):
                    return False
                del self.groups[group]
                self._release_group(group)
            return True

        self._run_or_queue(try_append)
        self._return_when_durable(token)

    def save(self, log: GroupLog, hard: HardState | None, entries: list[LogEntry], token: Any) -> None:
        """Append a Raft group's new term, vote and entries to the WAL.

        Existing entries that they overlap are truncated.
        """
        if hard is not None:
            self._run_or_queue(lambda: self._append_hard_state(log, hard))
        waiting = self._waiting
        for entry in entries:
            if waiting or not self._append_entry(log, entry):
                waiting.append(lambda entry=entry: self._append_entry(log, entry))  # type: ignore[misc]
        self._return_when_durable(token)

    def save_external(self, log: GroupLog, entry: LogEntry, write: PayloadWrite) -> None:
        """Append an entry to the WAL without its payload, which `write` stores elsewhere and syncs before the entry.

        The payload goes directly to its final place, such as a chunk file, so that it is written only once. There is no
        token, because the caller follows this with a `save` whose token covers it.
        """

        def try_append() -> bool:
            if not self._append_entry(log, external_entry(entry, write.reference)):
                return False
            log.external.append(entry.index)
            self._batch.payloads.append(write)
            self._batch.payload_size += len(entry.payload)
            return True

        self._run_or_queue(try_append)

    def begin_restore(self, log: GroupLog, index: int, term: int, membership: Membership, token: Any) -> None:
        """Record that a snapshot is about to be installed.

        This must be durable before the state machine replaces its state, so that recovery can finish an installation
        that a crash interrupted.
        """

        def try_append() -> bool:
            if self.groups.get(log.group) is not log:
                # The group has been removed. A record would refer to a missing group, or to a new one with the same ID.
                return True
            if not self._append_record(log, RESTORE_BEGIN, term=term, index=index, header=pack_membership(membership)):
                return False
            log.pending = PendingSnapshot(index, term, membership)
            return True

        self._run_or_queue(try_append)
        self._return_when_durable(token)

    def restore(self, log: GroupLog, index: int, term: int, membership: Membership, token: Any) -> None:
        """Record that the state machine holds a snapshot up to `index`, which discards all of the group's entries."""

        def try_append() -> bool:
            if self.groups.get(log.group) is not log:
                # The group has been removed; see `begin_restore`.
                return True
            if not self._append_record(log, RESTORE, term=term, index=index, header=pack_membership(membership)):
                return False
            log.restore(index, term, membership)
            # The snapshot counts as a checkpoint at this index, and replaces every entry that the group has so far.
            log.released = index
            self._release_entries_after(log.group, 0)
            return True

        self._run_or_queue(try_append)
        self._return_when_durable(token)

    def _run_or_queue(self, action: Callable[[], bool]) -> None:
        """Run an append now, or queue it if the WAL is full or earlier appends are waiting."""
        if self._waiting or not action():
            self._waiting.append(action)

    def _return_when_durable(self, token: Any) -> None:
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
            # This function blocks the head of the queue for as long as the suspension lasts.
            self._waiting.appendleft(lambda: not self._suspended)

    def allow_appends(self) -> None:
        self._suspended = False
        self.resume()

    def _append_hard_state(self, log: GroupLog, hard: HardState) -> bool:
        # The record stores the vote in its field `index`.
        if not self._append_record(log, HARD, term=hard.term, index=hard.vote):
            return False
        log.set_hard(hard)
        return True

    def _append_entry(self, log: GroupLog, entry: LogEntry) -> bool:
        index = entry.index
        if index <= log.last_index:
            # A new leader replaces the log from here on. If the entry itself then finds no space, the retry does not
            # repeat the truncation, because `last_index` is already lower.
            previous = log.term_at(index - 1)
            if not self._append_record(log, TRUNCATE, term=previous, index=index):
                return False
            log.truncate(index, previous)
            self._release_entries_after(log.group, index - 1)
        length = record_length(len(entry.header), len(entry.payload))
        if not self._reserve_space(length):
            return False
        segment = self._current
        log.append(entry, segment.sequence, segment.tail, length)
        segment.last_index_of[log.group] = index
        self._encode_entry(log, entry, length)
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

    # --- marking the end ---------------------------------------------------------------------------------------------

    @property
    def _end(self) -> tuple[int, int]:
        """Where the next record will be written, as the segment's sequence number and the offset in it."""
        return self._current.sequence, self._current.tail

    def mark_end_if_idle(self) -> bool:
        """Append an end mark if nothing has been appended since the previous call, and return whether it did.

        The *end mark* is an empty batch. Recovery knows that a batch was synced only if another one follows it. Without
        the mark, it would take damage to the last batch for a torn write. The previous batch must be finished.
        """
        is_batch_coming = self.stalled or self.unwritten
        if is_batch_coming or self._end == self._end_after_last_mark:
            return False
        is_idle = self._end == self._end_at_last_check
        self._end_at_last_check = self._end
        # A batch needs room for two headers: its own, and that of a record. A segment without that room gets no mark.
        # The start of the next segment will serve as one.
        is_segment_full = self._current.tail + 2 * HEADER_SIZE > self._usable_size
        if not is_idle or is_segment_full:
            return False
        self._open_part_with_batch_record()
        self._end_after_last_mark = self._end_at_last_check = self._end
        return True

    def mark_end(self) -> None:
        """Write an end mark at shutdown, to prove to recovery that earlier data was synced. Raises DiskFailed."""
        # Make the WAL count as idle, so that a single call appends the mark.
        self._end_at_last_check = self._end
        if self.mark_end_if_idle() and (batch := self.take_batch()) is not None:
            batch.write()
