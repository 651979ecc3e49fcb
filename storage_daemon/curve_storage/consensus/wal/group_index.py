"""The in-memory index of one Raft group in the write-ahead log (WAL): hard state, memberships and entry positions.

The WAL is a sequence of segment files in which the records of all groups are interleaved. An entry's *position* is its
segment and its offset there. It changes if the entry is *relocated*: copied to the end of the WAL, so that a few
entries that are still needed do not keep an old segment in use (see `relocation`). The *base* is the last entry that
has been discarded. An *external* entry has its payload outside the WAL. A *placeholder* stands for an entry
in an append to a follower, so that Raft need not wait for the disk. The host reads the real entry before it sends that.

Terms are kept as *runs* of consecutive entries with the same term: the runs (5, 2) and (9, 3) mean that the entries 5
to 8 have term 2, and all later ones term 3. `configs` has the memberships with the indexes of their entries, oldest
first. Its first item is never removed by a truncation, so that some membership is always in effect.

Old segments are *reclaimed* once the state machine's checkpoints cover their entries. Each segment therefore begins
with a *state record* for every group (see `state` and `load`). Recovery takes the last index in the oldest state record
as the base, and replays the later records. It can thus meet a truncation or a relocated copy at or below the base,
and both can move the base back. For example, the entries 8 to 10 were relocated and their old segment was reclaimed.
Recovery starts with the base 10, then meets the copies, and moves the base to 7 (see `take_copies`).
"""

from array import array
from bisect import bisect_right
from collections.abc import Callable
from typing import Final, NamedTuple

from curve_storage.consensus.api import Membership
from curve_storage.consensus.entry import (
    CONFIG,
    PLACEHOLDER,
    HardState,
    LogEntry,
    LoggedMembership,
    TermRun,
    add_membership,
    memberships_after_snapshot,
    pack_membership,
    unpack_membership,
)
from curve_storage.consensus.payloads import EXTERNAL, payload_length
from curve_storage.consensus.raft.messages import RestoredState
from curve_storage.consensus.wal.disk import DiskFile
from curve_storage.consensus.wal.group_state import GroupState
from curve_storage.consensus.wal.record import (
    COPIED,
    ENTRY,
    HEADER_SIZE,
    offset_of,
    pack_position,
    segment_of,
    unpack_header,
)
from curve_storage.errors import Corruption, CurveError, Internal

SegmentFile = Callable[[int], DiskFile]
"""Returns the file of the segment with the given sequence number."""


_UNLIMITED: Final = 1 << 62
"""Larger than any real index, term or size."""


class PendingSnapshot(NamedTuple):
    """A Raft snapshot whose installation has begun."""

    last_index: int
    last_term: int
    membership: Membership


class EntryMove:
    """The relocation of a log entry from one position in the WAL to another."""

    __slots__ = ("index", "new_position", "old_position")

    def __init__(self, index: int, old_position: int, new_position: int) -> None:
        self.index = index
        self.old_position = old_position
        self.new_position = new_position


class EntryCopy:
    """The relocated copy of a log entry, as recovery finds it in the WAL."""

    __slots__ = ("length", "position", "term")

    def __init__(self, term: int, position: int, length: int) -> None:
        self.term = term
        self.position = position
        self.length = length


class GroupLog:
    """One group's view of the shared WAL.

    It is updated when a record is appended, before the record is durable, and in the same way during recovery. The
    group has the entries from `base_index + 1` to `last_index`. Their positions are made by `pack_position`.
    """

    def __init__(self, group: int, files: SegmentFile) -> None:
        self.group = group
        self._files = files
        self.chain = 0
        """Counts the group's records, so that recovery can detect a lost one."""
        self.term = 0
        self.vote = 0
        self.base_index = 0
        self.base_term = 0
        self.last_index = 0
        self.last_term = 0
        self.runs: list[TermRun] = []
        self.configs: list[LoggedMembership] = []
        self.released = 0
        """The log index covered by the state machine's last checkpoint.

        Only lagging members need the entries up to it.
        """
        self.pinned: int | None = None
        """The index of a snapshot that is being sent, if any. The entries after it are kept for the receiver."""
        self.corrupt = ""
        """Why the replica is damaged, or an empty string if it is not."""
        self.pending: PendingSnapshot | None = None
        """The snapshot that is being installed, if any, so that a restart can finish the installation."""
        self.external: list[int] = []
        """The indexes at which external entries were appended. Some may have been replaced or discarded since."""
        self.has_placeholders = False
        """Set by `placeholders`. The host inspects outgoing messages for them only while this is set, and clears it."""
        # The position and the record's length of each entry, starting with the entry `base_index + 1`.
        self._positions = array("Q")
        self._lengths = array("I")

    # --- changes ---------------------------------------------------------------------------------------------------

    def create(self, membership: Membership) -> None:
        self.configs = [LoggedMembership(self.last_index, membership)]

    def set_hard(self, hard: HardState) -> None:
        self.term, self.vote = hard

    def append(self, entry: LogEntry, segment: int, offset: int, length: int) -> None:
        self.append_position(entry.index, entry.term, segment, offset, length)
        if entry.kind == CONFIG:
            add_membership(self.configs, entry.index, unpack_membership(entry.header))

    def append_position(self, index: int, term: int, segment: int, offset: int, length: int) -> None:
        if index != self.last_index + 1:
            raise Internal(
                f"cannot append to the log of Raft group {self.group}: entry {index} does not follow {self.last_index}",
                where="log",
            )
        self._positions.append(pack_position(segment, offset))
        self._lengths.append(length)
        if term != self.last_term or not self.runs:
            self.runs.append(TermRun(index, term))
            self.last_term = term
        self.last_index = index

    def truncate(self, index: int, previous_term: int) -> None:
        """Remove the entry `index` and all later ones. `previous_term` is the term of the entry before it."""
        # The index is at or below the base only during recovery, when the entries to be removed were in segments that
        # have been reclaimed. The base then moves back, so that the replacements can be appended.
        if index <= self.base_index:
            self.reset(index - 1, previous_term)
        else:
            keep = index - self.base_index - 1
            del self._positions[keep:]
            del self._lengths[keep:]
            while self.runs and self.runs[-1].first_index >= index:
                self.runs.pop()
            self.last_index = index - 1
            self.last_term = self.runs[-1].term if self.runs else self.base_term
        while len(self.configs) > 1 and self.configs[-1].first_index >= index:
            self.configs.pop()

    def restore(self, index: int, term: int, membership: Membership) -> None:
        """Replace the log with an installed Raft snapshot, which ends at the entry with this index and term."""
        self.reset(index, term)
        self.configs = memberships_after_snapshot(self.configs, index, membership)
        self.pending = None

    def reset(self, index: int, term: int) -> None:
        """Drop all entries, so that the log continues after the entry with this index and term."""
        self.base_index = self.last_index = index
        self.base_term = self.last_term = term
        self.runs.clear()
        del self._positions[:]
        del self._lengths[:]

    def compact(self, index: int) -> None:
        """Drop the entries up to `index`, whose segment has been reclaimed."""
        index = min(index, self.last_index)
        if index <= self.base_index:
            return
        term = self.term_at(index)
        count = index - self.base_index
        del self._positions[:count]
        del self._lengths[:count]
        if index == self.last_index:
            self.runs.clear()
        else:
            at = self._find_run(index + 1)
            self.runs = [TermRun(index + 1, self.runs[at].term), *self.runs[at + 1 :]]
        self.base_index = index
        self.base_term = term
        self.drop_old_configs()

    def drop_old_configs(self) -> None:
        """Forget the Raft configurations that are older than the one in effect at the last checkpoint.

        Checkpointed entries are committed, so no truncation can bring those memberships back. Without this, the list
        could outgrow the size limit of a state record, because segments may be kept for months.
        """
        settled = max(self.base_index, self.released)
        while len(self.configs) > 1 and self.configs[1].first_index <= settled:
            del self.configs[0]

    def term_at(self, index: int) -> int:
        if index == self.base_index:
            return self.base_term
        if not self.base_index < index <= self.last_index:
            raise Internal(
                f"cannot look up a term: the log of Raft group {self.group} has no entry {index}", where="log"
            )
        return self.runs[self._find_run(index)].term

    def _find_run(self, index: int) -> int:
        """Return the place in `runs` of the run that contains the entry `index`."""
        return bisect_right(self.runs, (index, _UNLIMITED)) - 1

    def reached(self, index: int, term: int) -> bool:
        """Return whether the log has the entry with this index and term, or has been compacted past that index.

        This shows that a pending snapshot which ends there has nothing to add to the log. The term of a discarded
        entry is unknown, but only committed entries are discarded, so it cannot differ from the snapshot's.
        """
        return index < self.base_index or (index <= self.last_index and self.term_at(index) == term)

    def move(self, moves: list[EntryMove]) -> None:
        """Update the positions of relocated entries, unless they have been replaced or discarded in the meantime."""
        for move in moves:
            at = move.index - self.base_index - 1
            if 0 <= at < len(self._positions) and self._positions[at] == move.old_position:
                self._positions[at] = move.new_position

    def take_copies(self, first: int, previous_term: int, copies: list[EntryCopy]) -> None:
        """During WAL recovery, point the entries from index `first` onwards at their relocated copies.

        Copies can also restore entries whose original segment has been reclaimed.

        Args:
            first: The index of the first copy.
            previous_term: The term of the entry before `first`.
            copies: The copies of consecutive entries.
        """
        last = first + len(copies) - 1
        if last < self.base_index:
            # For example, the copies are 3 to 5 and the base is 10. The log cannot have a gap, and 6 to 10 are gone.
            # Their segment was reclaimed for one of two reasons, and in both cases these copies are not needed:
            # - A checkpoint covers 6 to 10, and therefore also 3 to 5.
            # - A later relocation has copied all needed entries again, and recovery will meet those copies.
            return
        # In Raft, entries with the same index and term have the same predecessors, so checking the last is enough.
        if last > self.last_index or self.term_at(last) != copies[-1].term:
            raise Internal(
                f"group {self.group}: the relocated copy of entry {last} matches no entry in the log", where="log"
            )
        positions = array("Q", [copy.position for copy in copies])
        lengths = array("I", [copy.length for copy in copies])
        # If the copies begin at or below the base, there are more of them than the slice has items, and the arrays grow
        # at the front. With the base 10, copies of 8 to 12 replace the two items for 11 and 12, and the base becomes 7.
        start, end = max(first - self.base_index - 1, 0), last - self.base_index
        self._positions[start:end] = positions
        self._lengths[start:end] = lengths
        if first > self.base_index:
            return
        # The copies extend the log backwards, so rebuild its terms up to the first entry after them.
        terms = [copy.term for copy in copies]
        if last < self.last_index:
            terms.append(self.term_at(last + 1))
        runs: list[TermRun] = []
        for index, term in enumerate(terms, first):
            if not runs or runs[-1].term != term:
                runs.append(TermRun(index, term))
        self.runs = runs + [run for run in self.runs if run.first_index > last + 1]
        self.base_index = first - 1
        self.base_term = previous_term

    # --- queries ---------------------------------------------------------------------------------------------------

    def releasable(self, checkpoint: int = 0) -> int:
        """Return the highest log index that the WAL may discard, now or after a checkpoint at index `checkpoint`.

        Entries that are retained for the receiver of a Raft snapshot (`pinned`) may not be discarded, unless they are
        already gone.
        """
        # A damaged replica is rebuilt from its peers, so it needs none of its entries.
        if self.corrupt:
            return _UNLIMITED
        released = max(self.released, checkpoint)
        if self.pinned is not None:
            released = min(released, self.pinned)
        return max(released, self.base_index)

    def needed_bytes(self) -> int:
        """Return the WAL bytes occupied by the entries that may not be discarded yet."""
        return sum(self._lengths[self.releasable() - self.base_index :])

    def external_indexes(self) -> list[int]:
        """Return the sorted indexes of the log entries whose payload is, or once was, stored outside the WAL."""
        self.external = sorted({index for index in self.external if self.base_index < index <= self.last_index})
        return list(self.external)

    def external_entries(self, after: int) -> list[LogEntry]:
        """Read the entries after the index `after` whose payload is stored outside the WAL. May raise Corruption."""
        entries = [self.read(index, index, 0)[0] for index in self.external_indexes() if index > after]
        return [entry for entry in entries if entry.kind == EXTERNAL]

    def position_of(self, index: int) -> int:
        return self._positions[index - self.base_index - 1]

    def positions(self, low: int, high: int) -> list[int]:
        """Return the positions of the entries from `low` to `high` inclusive."""
        return self._positions[low - self.base_index - 1 : high - self.base_index].tolist()

    def state(self) -> GroupState:
        """Return the state record that is written for this group at the start of each segment."""
        self.drop_old_configs()
        pending = self.pending
        return GroupState(
            self.term,
            self.vote,
            self.last_index,
            self.last_term,
            [(index, pack_membership(membership)) for index, membership in self.configs],
            self.corrupt,
            (pending.last_index, pending.last_term, pack_membership(pending.membership)) if pending else None,
        )

    def load(self, state: GroupState) -> None:
        """Initialize the group's term, vote and membership from its state record in the oldest WAL segment.

        All earlier entries have been discarded.
        """
        self.term = state.term
        self.vote = state.vote
        self.reset(state.last_index, state.last_term)
        # Keep all memberships, because the last entries, including newer memberships, may still be truncated.
        self.configs = [LoggedMembership(index, unpack_membership(data)) for index, data in state.configs]
        self.corrupt = state.corrupt
        self.pending = None
        if state.pending is not None:
            last_index, last_term, membership = state.pending
            self.pending = PendingSnapshot(last_index, last_term, unpack_membership(membership))

    def restored(self, applied: int) -> RestoredState:
        """Return the durable state from which to start a Raft core whose state machine is at index `applied`."""
        return RestoredState(
            term=self.term,
            vote=self.vote,
            base_index=self.base_index,
            base_term=self.base_term,
            last_index=self.last_index,
            runs=list(self.runs),
            configs=list(self.configs),
            applied=applied,
        )

    def installed(self, index: int, term: int, membership: Membership) -> RestoredState:
        """Return the initial state of a Raft core whose log is replaced by the snapshot at `index` and `term`."""
        return RestoredState(
            term=self.term,
            vote=self.vote,
            base_index=index,
            base_term=term,
            last_index=index,
            configs=memberships_after_snapshot(self.configs, index, membership),
            applied=index,
        )

    def read(self, low: int, high: int, max_bytes: int) -> list[LogEntry]:
        """Read the entries from `low` to `high` inclusive, up to `max_bytes` but at least one. May raise Corruption."""
        entries: list[LogEntry] = []
        total = 0
        for index in range(low, high + 1):
            at = index - self.base_index - 1
            if at < 0 or at >= len(self._positions):
                raise Internal(f"group {self.group}: entry {index} is not in the log", where="log")
            total += self._lengths[at]
            if entries and total > max_bytes:
                break
            entry = self._read_one(index, self._positions[at], self._lengths[at])
            if entry.kind == EXTERNAL:
                # The record is small, but the limits on applying and on checkpoints must count the external payload.
                entry.size = len(entry.header) + payload_length(entry)
                total += entry.size
                if entries and total > max_bytes:
                    break
            entries.append(entry)
        return entries

    def placeholders(self, low: int, high: int, max_bytes: int) -> list[LogEntry]:
        """Return placeholders for the entries from `low` to `high` inclusive, up to `max_bytes` but at least one."""
        self.has_placeholders = True
        external = set(self.external)
        entries: list[LogEntry] = []
        total = 0
        for index in range(low, high + 1):
            entry = LogEntry(index, self.term_at(index), PLACEHOLDER, b"")
            # The size of an external payload is known only from its record on the disk, so assume that it is large.
            entry.size = max_bytes if index in external else self._lengths[index - self.base_index - 1] - HEADER_SIZE
            total += entry.size
            if entries and total > max_bytes:
                break
            entries.append(entry)
        return entries

    def reader(self, low: int, high: int, max_bytes: int = _UNLIMITED) -> Callable[[], list[LogEntry]]:
        """Return a function that reads entries `low` to `high`, and can run in another thread while the log changes.

        The positions are looked up now, so that the function does not use the index. It raises Corruption if an entry
        is damaged, and also if it has been discarded in the meantime.
        """
        positions: list[tuple[int, int, int]] = []
        for index in range(low, high + 1):
            at = index - self.base_index - 1
            max_bytes -= self._lengths[at]
            if positions and max_bytes < 0:
                break
            positions.append((index, self._positions[at], self._lengths[at]))
        return lambda: [self._read_one(index, position, length) for index, position, length in positions]

    def _read_one(self, index: int, position: int, length: int) -> LogEntry:
        segment = segment_of(position)
        offset = offset_of(position)
        try:
            data = memoryview(self._files(segment).read(offset, length))
        except CurveError as error:
            raise Corruption(f"entry {index} of group {self.group} cannot be read: {error.what}") from error
        # `record.position` is the entry's log index, and not a position in the WAL.
        record = unpack_header(data)
        if (
            record is None
            or record.type not in (ENTRY, COPIED)
            or (record.group, record.position, record.segment) != (self.group, index, segment)
            or record.length > len(data)
        ):
            raise Corruption(
                f"entry {index} of group {self.group} is damaged in the log",
                where=f"segment {segment} offset {offset}",
                todo="The replica must be rebuilt from its peers",
            )
        split = HEADER_SIZE + record.header_length
        entry = LogEntry(
            index,
            record.term,
            record.kind,
            bytes(data[HEADER_SIZE:split]),
            data[split : split + record.payload_length],
        )
        if entry.crc != record.data_crc:
            raise Corruption(
                f"the data of entry {index} of group {self.group} is damaged in the log",
                where=f"segment {segment} offset {offset}",
                todo="The replica must be rebuilt from its peers",
            )
        return entry
