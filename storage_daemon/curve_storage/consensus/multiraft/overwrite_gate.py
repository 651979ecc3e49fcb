"""Keep a command out of the log while it could overwrite the payload of an entry that is not committed yet.

Any replica may store a large payload outside its write-ahead log (see `consensus.payloads`). A leader that finds parts
of it missing after a restart must know why. If a later entry has overwritten them, the payload's entry is committed,
and must be sent without them. If the disk has damaged the only copy, the entry must never be committed.

The commit index is not stored, so it cannot answer that. The gate makes the log itself answer it: *if an entry is
followed by one that may overwrite its payload, it is committed.* Writes to the same blocks are rarely in flight
together, so commands seldom wait, and then only for one commit.
"""

from collections import deque

from curve_storage.consensus.api import Buffer
from curve_storage.consensus.entry import COMMAND, LogEntry
from curve_storage.consensus.payloads import PayloadStore
from curve_storage.consensus.raft.core import Raft


class OverwriteGate:
    """Decides whether the leader of one group may append a command now."""

    __slots__ = ("_inherited_until", "_large", "_min_bytes", "_store", "_term")

    def __init__(self, store: PayloadStore) -> None:
        self._store = store
        self._min_bytes = store.min_bytes
        # The leader's term, and the last entry that was in its log before any command of that term.
        self._term = 0
        self._inherited_until = 0
        # The uncommitted entries whose payloads may be external on some replica, oldest first and without payloads.
        self._large: deque[LogEntry] = deque()

    def open(self, raft: Raft) -> bool:
        """Catch up with the leader's commit index, and return whether `admit` may be called."""
        if raft.term != self._term:
            self._term = raft.term
            self._inherited_until = raft.log.last
            self._large.clear()
        commit = raft.log.commit
        large = self._large
        while large and large[0].index <= commit:
            large.popleft()
        # The entries of earlier leaders are unknown here, and may no longer be in memory.
        return commit >= self._inherited_until

    def admit(self, index: int, header: bytes, payload: Buffer) -> bool:
        """Return whether a command may become the entry `index`. If it may, the caller must try to append it."""
        if self._large:
            command = LogEntry(index, self._term, COMMAND, header, payload)
            for entry in self._large:
                if self._store.may_destroy(command, entry):
                    return False
        if len(header) + len(payload) >= self._min_bytes:
            self._large.append(LogEntry(index, self._term, COMMAND, header))
        return True

    def withdraw(self, first_index: int) -> None:
        """Forget the admitted commands from `first_index` on, because the Raft core has refused them."""
        large = self._large
        while large and large[-1].index >= first_index:
            large.pop()
