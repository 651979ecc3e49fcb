"""Number a volume writer's mutations (requests that change data), so that a copyset can detect retries.

A copyset's replicated state records which of the current writer's numbers it has applied. The client reuses a
mutation's number for every retry. It also sends the lowest number that is still pending (the low-water mark), so that
the copyset can drop its records below it. Numbers are per copyset, not per volume, so that one copyset without a quorum
does not make the records of the others grow.

A mutation that was rejected for lack of space gets a new number for each attempt. Otherwise it would hold back the
low-water mark and eventually block all other mutations. This is safe only because a connection delivers each attempt at
most once, as TCP does.
"""

from typing import Final

from curve_storage.errors import CurveError, NoSpace, NotLeader, OldSequence, Overloaded, StoreReadOnly

_NO_SPACE: Final = (NoSpace, StoreReadOnly)
_NOT_APPLIED: Final = (NotLeader, OldSequence, Overloaded)
"""Errors that guarantee that an attempt at a write was not applied and never will be.

The same holds for a lack of space. After any other error, the write may still be applied.
"""


class RetryNumbering:
    """Chooses the sequence number for each retry of one write, so that the write is applied at most once.

    With `may_be_applied`, a request with this number has been sent before, so the number never changes.
    """

    __slots__ = ("_first", "_may_be_applied", "_seq", "_sequence")

    def __init__(self, sequence: SequenceAllocator, seq: int, may_be_applied: bool = False) -> None:
        self._sequence = sequence
        self._first = self._seq = seq
        self._may_be_applied = may_be_applied

    def next_after(self, error: CurveError) -> int:
        """Record that an attempt at a write failed with `error`, and return the sequence number for its retry.

        The number changes only if the attempt was rejected for lack of space and no earlier attempt can have been
        applied.
        """
        if isinstance(error, _NO_SPACE):
            if not self._may_be_applied:
                self._seq = self._sequence.renumber(self._first)
        elif not isinstance(error, _NOT_APPLIED):
            self._may_be_applied = True
        return self._seq


class SequenceAllocator:
    """Numbers a client's writes to one copyset, so that retries can be detected, and tracks the unfinished ones."""

    __slots__ = ("_next", "_pending", "_renumbered")

    def __init__(self) -> None:
        self._next = 1
        # The pending numbers. Insertion order keeps them sorted.
        self._pending: dict[int, None] = {}
        # Maps a renumbered mutation's original number to its current one.
        self._renumbered: dict[int, int] = {}

    def begin(self) -> int:
        """Return the sequence number for a new write, and record that write as unfinished."""
        seq = self._next
        self._next = seq + 1
        self._pending[seq] = None
        return seq

    def end(self, seq: int) -> None:
        """Record that the write with sequence number `seq` is finished, because it was acknowledged or abandoned.

        Once a later write carries a low-water mark (`low`) above this number, the copyset no longer applies it.
        """
        del self._pending[self._renumbered.pop(seq, seq)]

    def renumber(self, first: int) -> int:
        """Give a new sequence number to a write that was rejected for lack of space, and return it.

        `first` is the write's original number, which must still be passed to `end`.
        """
        del self._pending[self._renumbered.get(first, first)]
        self._renumbered[first] = seq = self.begin()
        return seq

    @property
    def low(self) -> int:
        """The low-water mark: the lowest sequence number of an unfinished write, or else the next number."""
        # The first key is the lowest.
        for seq in self._pending:
            return seq
        return self._next

    @property
    def next(self) -> int:
        """The number that the next write will get."""
        return self._next

    def __len__(self) -> int:
        return len(self._pending)
