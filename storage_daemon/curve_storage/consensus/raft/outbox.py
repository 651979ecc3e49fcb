"""Term and vote, and the messages that leave: what would reveal a term or vote not yet durable waits until it is."""

from __future__ import annotations

from typing import Final

from curve_storage.consensus.entry import Entry, HardState
from curve_storage.consensus.raft.messages import Message

_MAX_HELD: Final = 256
"""A disk may hang for hours. Everything but a vote is said again, and votes come first."""


class Outbox:
    """Every message leaves through here, in the present term."""

    __slots__ = ("_held", "changed", "group", "messages", "node", "saving", "term", "vote")

    def __init__(self, node: int, group: int, term: int, vote: int) -> None:
        self.node = node
        self.group = group
        self.term = term
        self.vote = vote
        self.changed = False
        """Term or vote have not been handed out for persistence yet."""
        self.messages: list[Message] = []
        """Safe to send now."""
        self._held: list[Message] = []
        """What is to be sent when term and vote are durable."""
        self.saving = 0
        """Number of the Ready that takes term and vote to the disk, 0 when they are durable."""

    def set_term(self, term: int, vote: int) -> None:
        self.term = term
        self.vote = vote
        self.changed = True

    def post(self, message: Message) -> None:
        if not self.changed and not self.saving:
            self.messages.append(message)
        elif len(self._held) < _MAX_HELD:
            self._held.append(message)

    def send(
        self,
        kind: int,
        to: int,
        index: int = 0,
        log_term: int = 0,
        commit: int = 0,
        stamp: int = 0,
        reject: bool = False,
        entries: list[Entry] | None = None,
        hint: int = 0,
    ) -> None:
        message = Message(
            kind, self.group, self.node, to, self.term, index, log_term, commit, stamp, reject, hint, entries
        )
        if self.changed or self.saving:
            self.post(message)
        else:
            self.messages.append(message)

    def reply(
        self,
        message: Message,
        kind: int,
        index: int,
        last: int,
        reject: bool = False,
        hint: int = 0,
        log_term: int = 0,
    ) -> None:
        """`last`: the last index of this member's log."""
        answer = Message(
            kind, self.group, self.node, message.src, self.term, index, log_term, last, message.stamp, reject, hint
        )
        if self.changed or self.saving:
            self.post(answer)
        else:
            self.messages.append(answer)

    def take_hard_state(self, number: int) -> HardState:
        """Term and vote, to be persisted by the Ready of this number."""
        self.changed = False
        self.saving = number
        return HardState(self.term, self.vote)

    def persisted(self, number: int) -> bool:
        """True when this made the present term and vote durable: what waited for them may leave."""
        if not self.saving or self.saving > number:
            return False
        self.saving = 0
        if self.changed:
            return False
        self.messages.extend(self._held)
        self._held.clear()
        return True
