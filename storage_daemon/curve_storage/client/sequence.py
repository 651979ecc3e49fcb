"""Numbers of a writer's mutations in one copyset, which make a repeated request harmless.

The replicated state of a copyset remembers which numbers of the present writer it has applied. The client numbers its
mutations per copyset, sends the same number with every repetition, and tells the lowest number that it still waits
for, so that the copyset can forget what lies below. Counting per copyset, and not per volume, keeps that memory
small in all others while one copyset waits for its quorum. A mutation that was never taken, for want of space, gets a
new number with each attempt: else all others would wait for it in the end. That relies on a connection delivering
each attempt once at most, as TCP does.
"""

from __future__ import annotations

from typing import Final

from curve_storage.errors import CurveError, NoSpace, NotLeader, Overloaded, StoreReadOnly

_NO_SPACE: Final = (NoSpace, StoreReadOnly)
_NOT_TAKEN: Final = (NotLeader, Overloaded)
"""Answered before the command is proposed, as a lack of space is. After any other error it may still be applied."""


class Attempts:
    """Those of one mutation that has failed at least once."""

    __slots__ = ("_first", "_seq", "_sequence", "_unsure")

    def __init__(self, sequence: Sequence, seq: int) -> None:
        self._sequence = sequence
        self._first = self._seq = seq
        self._unsure = False

    def failed(self, error: CurveError) -> int:
        """The number for the next one: another after a refusal for want of space, if none can have been applied."""
        if isinstance(error, _NO_SPACE):
            if not self._unsure:
                self._seq = self._sequence.renew(self._first)
        elif not isinstance(error, _NOT_TAKEN):
            self._unsure = True
        return self._seq


class Sequence:
    __slots__ = ("_next", "_open", "_renewed")

    def __init__(self) -> None:
        self._next = 1
        self._open: dict[int, None] = {}  # in order of insertion, which is the order of the numbers
        self._renewed: dict[int, int] = {}  # first → present number

    def begin(self) -> int:
        seq = self._next
        self._next = seq + 1
        self._open[seq] = None
        return seq

    def end(self, seq: int) -> None:
        """Acknowledged, or given up with an unknown outcome: from the next mutation on the copyset refuses it."""
        del self._open[self._renewed.pop(seq, seq)]

    def renew(self, first: int) -> int:
        """Another number for the mutation that began with this one; it still ends by the first."""
        del self._open[self._renewed.get(first, first)]
        self._renewed[first] = seq = self.begin()
        return seq

    @property
    def low(self) -> int:
        for seq in self._open:
            return seq
        return self._next

    def __len__(self) -> int:
        return len(self._open)
