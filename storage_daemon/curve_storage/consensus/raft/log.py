"""The Raft core's view of its log: recent entries in memory, older ones in storage, and the log's indexes.

`base` is the index of the last entry that has been discarded, and `offset` that of the first one in memory. The entries
in between are read from `storage`.

`applied` never exceeds `commit`. `persisted` may be on either side of `commit`, and a member applies only entries that
are both committed and on its own disk.

The core performs no writes. It hands new entries to its host in a numbered batch (a `Ready`), the host writes them to
the write-ahead log (WAL), and `persist(number)` reports that they are durable. A truncation clamps the batches still in
flight, so that a late report never covers entries that have been replaced.

Terms are kept as *runs* of consecutive entries with the same term. For example, `_starts = [5, 9]` and
`_terms = [2, 3]` mean that the entries 5 to 8 have term 2, and all later ones term 3.

A membership takes effect as soon as its entry is appended, and is reverted if the entry is truncated (dissertation
§4.1). A joining replica ignores those from before its creation (see `add_membership`).
"""

from bisect import bisect_right
from collections import deque
from typing import Final

from curve_storage.consensus.api import Membership
from curve_storage.consensus.entry import (
    CONFIG,
    LogEntry,
    LoggedMembership,
    add_membership,
    memberships_after_snapshot,
    unpack_membership,
)
from curve_storage.consensus.raft.messages import RestoredState, Storage
from curve_storage.errors import Internal

_TRIM_ENTRIES: Final = 64
"""Applied entries are dropped from memory once there are this many of them, or more than _TRIM_BYTES in total."""
_TRIM_BYTES: Final = 256 << 10


class _PersistingBatch:
    """A `Ready` batch that the WAL is writing. Once it is durable, so are the entries up to `last_index`."""

    __slots__ = ("last_index", "number")

    def __init__(self, number: int, last_index: int) -> None:
        self.number = number
        self.last_index = last_index


class RaftLog:
    """One member's Raft log, with the entries from index `base + 1` to `last`.

    The term of each entry is known without reading the disk.
    """

    __slots__ = (
        "_base_term", "_batches", "_last_term", "_starts", "_terms", "applied", "applying", "base", "bytes", "commit",
        "configs", "entries", "last", "membership", "offset", "persisted", "storage", "unstable", "where",
    )  # fmt: skip

    def __init__(self, restored: RestoredState, storage: Storage, where: str) -> None:
        """Initialize from durable state. `where` names the group in errors. Raises Internal if the state is invalid."""
        self.storage = storage
        self.where = where
        self.base = restored.base_index
        self._base_term = restored.base_term
        self.last = restored.last_index
        # The first index and the term of each run of entries with the same term.
        self._starts = [run.first_index for run in restored.runs]
        self._terms = [run.term for run in restored.runs]
        self._last_term = self._terms[-1] if self._terms else self._base_term
        self.offset = self.last + 1
        """The index of `entries[0]`, the oldest entry in memory."""
        self.entries: list[LogEntry] = []
        self.bytes = 0
        """The size of the entries in memory."""

        # The commit index is not stored, but whatever has been applied or discarded was committed.
        self.commit = max(restored.applied, restored.base_index)
        self.applied = self.commit
        self.applying = self.commit
        """The last index that has been handed out to be applied."""
        self.persisted = self.last
        self.unstable = self.last + 1
        """The first index that has not been handed out for persistence."""
        self._batches: deque[_PersistingBatch] = deque()
        if self.commit > self.last:
            raise Internal(f"the applied index {self.commit} is beyond the last log index {self.last}", where=where)

        self.configs: list[LoggedMembership] = list(restored.configs) or [LoggedMembership(0, Membership(voters=()))]
        """The memberships in log order. The last one is in effect."""
        self.membership = self.configs[-1].membership

    # --- entries ---------------------------------------------------------------------------------------------------

    @property
    def last_term(self) -> int:
        return self._last_term

    def term(self, index: int) -> int | None:
        """Return the term of an entry from `base` to `last`, or None for any other index."""
        if index > self.last or index < self.base:
            return None
        starts = self._starts
        if not starts or index == self.base:
            return self._base_term
        if index >= starts[-1]:
            return self._last_term
        at = bisect_right(starts, index) - 1
        return self._terms[at] if at >= 0 else self._base_term

    def append(self, entry: LogEntry) -> None:
        self.entries.append(entry)
        self.bytes += entry.size
        self.last = entry.index
        term = entry.term
        if term != self._last_term or not self._starts:
            self._starts.append(entry.index)
            self._terms.append(term)
            self._last_term = term
        if entry.kind == CONFIG:
            add_membership(self.configs, entry.index, unpack_membership(entry.header))
            self.membership = self.configs[-1].membership

    def extend(self, entries: list[LogEntry]) -> None:
        """Append consecutive entries to the Raft log. None of them may be a membership change."""
        last = entries[-1]
        # Only `append` records the start of a new term.
        if entries[0].term != self._last_term or last.term != self._last_term or not self._starts:
            for entry in entries:
                self.append(entry)
            return
        self.entries.extend(entries)
        self.last = last.index
        self.bytes += last.size if len(entries) == 1 else sum(entry.size for entry in entries)

    def truncate(self, index: int) -> None:
        """Remove the entry `index` and all later ones. Raises Internal if it is committed."""
        if index <= self.commit:
            raise Internal(
                f"the leader's log contradicts committed entry {index}",
                where=self.where,
                todo="Stop this process and rebuild the replica",
            )
        while self._starts and self._starts[-1] >= index:
            self._starts.pop()
            self._terms.pop()
        self._last_term = self._terms[-1] if self._terms else self._base_term
        self.last = index - 1
        keep = max(index - self.offset, 0)
        self.bytes -= sum(entry.size for entry in self.entries[keep:])
        del self.entries[keep:]
        self.offset = min(self.offset, index)
        self.unstable = min(self.unstable, index)
        self.persisted = min(self.persisted, index - 1)
        for batch in self._batches:
            batch.last_index = min(batch.last_index, index - 1)
        while len(self.configs) > 1 and self.configs[-1].first_index >= index:
            self.configs.pop()
        self.membership = self.configs[-1].membership

    def slice(self, low: int, high: int, max_bytes: int, max_count: int) -> list[LogEntry]:
        """Return the entries `low` to `high` inclusive, within `max_bytes` and `max_count`, but at least one entry."""
        offset = self.offset
        if low < offset:
            # Storage and memory are never combined in one result. The caller asks again for the rest.
            return self.storage.read(low, min(high, offset - 1, low + max_count - 1), max_bytes)
        start = low - offset
        selected = self.entries[start : min(high - offset + 1, start + max_count)]
        # If all entries in memory fit the limit together, the selected ones need not be added up.
        if self.bytes <= max_bytes:
            return selected
        total = 0
        for count, entry in enumerate(selected):
            total += entry.size
            if total > max_bytes and count:
                del selected[count:]
                break
        return selected

    def slice_to_send(self, low: int, max_bytes: int, max_count: int) -> list[LogEntry]:
        """Return the entries from `low` on like `slice`, but placeholders for those that are no longer in memory.

        The host reads these in the background before it sends them.
        """
        if low < self.offset:
            return self.storage.placeholders(low, min(self.offset - 1, low + max_count - 1), max_bytes)
        return self.slice(low, self.last, max_bytes, max_count)

    @property
    def trim_due(self) -> bool:
        """Whether enough applied entries are cached in memory to make dropping them worth the cost."""
        return self.applied - self.offset + 1 >= _TRIM_ENTRIES or self.bytes > _TRIM_BYTES

    def trim(self, index: int) -> None:
        """Drop the entries up to `index` from memory, if there are enough of them to be worth it."""
        count = index - self.offset + 1
        if count >= _TRIM_ENTRIES or (count > 0 and self.bytes > _TRIM_BYTES):
            gone = self.entries[:count]
            del self.entries[:count]
            self.offset += len(gone)
            self.bytes -= sum([entry.size for entry in gone])

    def compact(self, index: int) -> None:
        """Forget the applied entries up to `index`, which the write-ahead log has discarded."""
        index = min(index, self.applied)
        if index <= self.base:
            return
        term = self.term(index)
        assert term is not None
        if index == self.last:
            self._starts.clear()
            self._terms.clear()
        else:
            # Drop the runs of terms before the one with the first remaining entry, and start that run there.
            at = bisect_right(self._starts, index + 1) - 1
            del self._starts[:at]
            del self._terms[:at]
            self._starts[0] = index + 1
        self.base = index
        self._base_term = term
        drop = index - self.offset + 1
        if drop > 0:
            self.bytes -= sum(entry.size for entry in self.entries[:drop])
            del self.entries[:drop]
            self.offset = index + 1
        while len(self.configs) > 1 and self.configs[1].first_index <= index:
            del self.configs[0]

    def reset(self, index: int, term: int, membership: Membership) -> None:
        """Replace the whole log with a snapshot that is durable in both storage and the state machine."""
        self.base = self.last = index
        self._base_term = self._last_term = term
        self._starts.clear()
        self._terms.clear()
        self.entries.clear()
        self.bytes = 0
        self.offset = index + 1
        self.commit = self.applied = self.applying = self.persisted = index
        self.unstable = index + 1
        self._batches.clear()
        self.configs = memberships_after_snapshot(self.configs, index, membership)
        self.membership = self.configs[-1].membership

    # --- memberships -----------------------------------------------------------------------------------------------

    @property
    def config_index(self) -> int:
        """The index of the entry that holds the membership in effect."""
        return self.configs[-1].first_index

    def match_without_snapshot(self, index: int) -> int:
        """Return the match index to report to a leader that offers an unneeded Raft snapshot ending at `index`.

        Two prefixes of this log are known to match the leader's: the committed entries, and those up to `index`, which
        is why the snapshot is not needed. The result is the longer of the two, as far as it is durable. Reporting only
        the commit index would make a leader whose log starts after it offer the snapshot again and again.
        """
        durable_commit = min(self.commit, self.persisted)
        return max(durable_commit, index) if self.persisted >= index else durable_commit

    def membership_at(self, index: int) -> Membership:
        """Return the membership that was in effect when `index` was the last entry."""
        effective = self.configs[0].membership
        for at, membership in self.configs:
            if at > index:
                break
            effective = membership
        return effective

    # --- persisting and applying -------------------------------------------------------------------------------------

    def take_unstable(self, number: int) -> list[LogEntry]:
        """Return the entries not yet handed to the write-ahead log, and note that `Ready` batch `number` persists them.

        There are none if only the term or vote changed.
        """
        entries: list[LogEntry] = []
        last = self.last
        if self.unstable <= last:
            entries = self.entries[self.unstable - self.offset :]
            self.unstable = last + 1
        self._batches.append(_PersistingBatch(number, last))
        return entries

    def persist(self, number: int) -> bool:
        """Record that all `Ready` batches up to `number` are on disk, and return whether the durable index advanced."""
        batches = self._batches
        upto = self.persisted
        while batches and batches[0].number <= number:
            last = batches.popleft().last_index
            if last > upto:
                upto = last
        if upto == self.persisted:
            return False
        self.persisted = upto
        return True

    @property
    def applicable(self) -> bool:
        """Whether committed, durable entries are waiting to be handed out to the state machine."""
        return self.applying < self.commit and self.applying < self.persisted

    def take_committed(self, max_bytes: int, max_count: int) -> list[LogEntry]:
        """Return the next entries to apply. Call this only if `applicable` is true."""
        high = self.commit if self.commit < self.persisted else self.persisted
        entries = self.slice(self.applying + 1, high, max_bytes, max_count)
        self.applying = entries[-1].index
        return entries

    def put_back_committed(self, index: int) -> None:
        """Make `take_committed` return its last entries again, from `index` on, because they were not applied."""
        self.applying = index - 1
