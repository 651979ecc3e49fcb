"""The shared write-ahead log of a process: all groups, one sequence of pre-written segments, one sync per batch.

Records get their places as they are appended; `take_batch` hands over everything appended since the last one, to be
written and synced (`Batch.write`, usually in the sync thread), and `finish` reports it durable. Batches are strictly
sequential. When a new segment is needed and none is ready, what is appended waits in order (`stalled`) until one is.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from typing import Any

from curve_storage.consensus.api import Membership
from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import Entry, HardState, pack_membership
from curve_storage.consensus.wal.appender import Batch
from curve_storage.consensus.wal.disk import Disk, DiskFile
from curve_storage.consensus.wal.group_index import GroupLog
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
from curve_storage.consensus.wal.relocation import CopyingLog
from curve_storage.consensus.wal.segment import Segment
from curve_storage.errors import AlreadyExists, NotFound


def _random_salt() -> int:
    return int.from_bytes(os.urandom(4), "little")


class SharedLog(CopyingLog):
    def __init__(self, disk: Disk, config: LogConfig, salt: Callable[[], int] = _random_salt) -> None:
        super().__init__(disk, config, salt)
        self._removing: set[int] = set()
        self.damage: list[str] = []
        self._waiting: deque[Callable[[], bool]] = deque()
        self._held = False
        self._synced = 0
        self._rested_at = self._sealed_at = (0, 0)

    # --- start -----------------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Reads what is there and makes the log ready to append. Raises DiskFailed."""
        found = scan(self.pool.existing(), self._file)
        self.groups = found.groups
        self.segments = found.segments
        self.damage = found.damage
        self._files.update({segment.sequence: segment.file for segment in found.segments})
        for file in found.free:
            self.pool.add_free(file)
        if self.segments:
            self._current = self.segments[-1]
            self._synced = self._current.sequence
        else:
            if not self.pool.free:
                self.pool.prepare()
            self._roll()

    def _file(self, sequence: int) -> DiskFile:
        found = self._files.get(sequence)
        if found is None:
            raise NotFound(f"segment {sequence} has left the log", where="log")
        return found

    def close(self) -> None:
        for segment in self.segments:
            segment.file.close()
        self.pool.close()

    # --- appending -------------------------------------------------------------------------------------------------

    @property
    def max_entry(self) -> int:
        """Bytes of header and payload that one entry may have."""
        return self._config.segment_size // 2

    @property
    def stalled(self) -> bool:
        return bool(self._waiting)

    def create_group(self, group: int, membership: Membership, token: Any = None) -> GroupLog:
        if group in self.groups:
            raise AlreadyExists(f"group {group} is in the log", where="log", todo="Remove it first")
        log = GroupLog(group, self._file)

        def put() -> bool:
            if not self._put(log, CREATE, header=pack_membership(membership)):
                return False
            log.create(membership)
            self.groups[group] = log
            return True

        self._do(put)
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

        self._do(put)
        self._token(token)

    def save(self, log: GroupLog, hard: HardState | None, entries: list[Entry], token: Any) -> None:
        """Appends what a Ready asks for; an entry at or below the last index replaces the suffix from there."""
        if hard is not None:
            self._do(lambda: self._put_hard(log, hard))
        waiting = self._waiting
        for entry in entries:
            if waiting or not self._put_entry(log, entry):
                waiting.append(lambda entry=entry: self._put_entry(log, entry))  # type: ignore[misc]
        self._token(token)

    def begin_restore(self, log: GroupLog, index: int, term: int, membership: Membership, token: Any) -> None:
        """Durable before the state machine replaces its state, so that a crash between the two is understood."""

        def put() -> bool:
            if self.groups.get(log.group) is not log:
                return True  # removed: a record now would be one of a group that is no more, or of its successor
            if not self._put(log, RESTORE_BEGIN, term=term, index=index, header=pack_membership(membership)):
                return False
            log.pending = (index, term, membership)
            return True

        self._do(put)
        self._token(token)

    def restore(self, log: GroupLog, index: int, term: int, membership: Membership, token: Any) -> None:
        """The state machine holds everything up to `index`: the group's entries are void."""

        def put() -> bool:
            if self.groups.get(log.group) is not log:
                return True  # as above
            if not self._put(log, RESTORE, term=term, index=index, header=pack_membership(membership)):
                return False
            log.restore(index, term, membership)
            log.released = index
            self._lower(log.group, 0)  # not what follows, which may be appended before this is durable
            return True

        self._do(put)
        self._token(token)

    def _do(self, action: Callable[[], bool]) -> None:
        if self._waiting or not action():
            self._waiting.append(action)

    def _token(self, token: Any) -> None:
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
        """Appends what has waited, as far as there is room now."""
        waiting = self._waiting
        while waiting and waiting[0]():
            waiting.popleft()

    def tell(self, done: Callable[[], None]) -> None:
        """When everything appended so far is durable; what waits for room is not meant."""
        self._batch.tokens.append(done)

    def hold(self) -> None:
        """Everything but copies waits, until `let_go`: they make room, and need what is left of it."""
        if not self._held:
            self._held = True
            self._waiting.appendleft(lambda: not self._held)

    def let_go(self) -> None:
        self._held = False
        self.resume()

    def _put_hard(self, log: GroupLog, hard: HardState) -> bool:
        if not self._put(log, HARD, term=hard.term, index=hard.vote):
            return False
        log.set_hard(hard)
        return True

    def _put_entry(self, log: GroupLog, entry: Entry) -> bool:
        index = entry.index
        if index <= log.last_index:
            previous = log.term_at(index - 1)
            if not self._put(log, TRUNCATE, term=previous, index=index):
                return False
            log.truncate(index, previous)
            self._lower(log.group, index - 1)
        length = record_length(len(entry.header), len(entry.payload))
        if not self._room(length):
            return False
        segment = self._current
        log.append(entry, segment.sequence, segment.tail, length)
        segment.last[log.group] = index
        self._write_entry(log, entry, length)
        return True

    # --- batches ---------------------------------------------------------------------------------------------------

    @property
    def unwritten(self) -> bool:
        """Records have their places and are in no batch yet."""
        return bool(self._batch.parts)

    def take_batch(self) -> Batch | None:
        """Everything appended since the last batch; the one before must have been finished."""
        if not self._batch.parts and not self._batch.tokens:
            return None
        self._close_part()
        batch, self._batch = self._batch, Batch()
        batch.sequence = self._current.sequence
        batch.size = sum(len(buffer) for _, _, buffers in batch.parts for buffer in buffers)
        return batch

    def finish(self, batch: Batch) -> None:
        self._synced = batch.sequence
        # Before truncations, or a segment would go whose entry a scan finds only in copies that it takes for obsolete.
        self._moved(batch)
        for segment, group, last in batch.lowered:
            segment.last[group] = min(segment.last.get(group, last), last)
        for group in batch.dropped:
            self._removing.discard(group)
            for each in self.segments:
                each.last.pop(group, None)

    # --- proof of the end --------------------------------------------------------------------------------------------

    def seal_idle(self) -> bool:
        """Appends an empty batch when nothing was appended since the last call; True: there is a batch to take.

        A scan can tell a rotten bit from a torn write only by an intact batch further on. An empty one at the end of a
        log at rest is that proof, so only what was written in the last moment before a crash goes without. The batch
        before must have been finished."""
        place = (self._current.sequence, self._current.tail)
        if self._waiting or self._batch.parts or place == self._sealed_at:
            return False
        rested, self._rested_at = place == self._rested_at, place
        # At the end of a segment the start of the next one is the proof.
        if not rested or self._current.tail + 2 * HEADER_SIZE > self._config.segment_size:
            return False
        self._room(0)
        self._sealed_at = self._rested_at = (self._current.sequence, self._current.tail)
        return True

    def seal_end(self) -> None:
        """The same, at once and written, before a stop. Raises DiskFailed."""
        self._rested_at = (self._current.sequence, self._current.tail)
        if self.seal_idle() and (batch := self.take_batch()) is not None:
            batch.write()

    # --- release ---------------------------------------------------------------------------------------------------

    @property
    def size(self) -> int:
        return len(self.segments) * self._config.segment_size

    @property
    def kept(self) -> int:
        """How many segments stay although no group here needs them: a member that was away finds its entries in them.
        None of them while writes wait for room."""
        return 0 if self.stalled else self.pool.limit * 3 // 4

    def needed(self) -> tuple[int, list[int]]:
        """How many segments are still needed here, and the groups that need the oldest of them: their checkpoint has
        not passed their last entry in it."""
        for at, segment in enumerate(self.segments):
            if groups := self._needing(segment):
                return len(self.segments) - at, groups
        return 0, []

    def holding(self) -> list[int]:
        """The groups that need the older half of what is needed, the oldest first."""
        needed, _ = self.needed()
        older = self.segments[len(self.segments) - needed :][: (needed + 1) // 2]
        return list(dict.fromkeys(group for segment in older for group in self._needing(segment)))

    def _needing(self, segment: Segment) -> list[int]:
        return [
            group
            for group, last in segment.last.items()
            if group in self._removing or ((log := self.groups.get(group)) is not None and log.releasable() < last)
        ]

    def collect(self, keep: int = 0) -> tuple[list[DiskFile], dict[int, int]]:
        """Drops segments that nobody needs while there are more than `keep`: their files, to be given to
        `pool.recycle`, and the groups' new bases."""
        files: list[DiskFile] = []
        bases: dict[int, int] = {}
        while (
            len(self.segments) > max(keep, 1)
            and self.segments[0].sequence < self._synced
            and not self._needing(self.segments[0])
        ):
            oldest = self.segments.pop(0)
            for group, last in oldest.last.items():
                log = self.groups.get(group)
                if log is not None:
                    log.compact(last)
                    copying = self._copyings.get(group)
                    if copying is not None and copying.next <= log.base_index:
                        self._drop_copying(group)  # a checkpoint has come, and what follows has left the log
                    bases[group] = log.base_index
            del self._files[oldest.sequence]
            files.append(oldest.file)
        return files, bases
