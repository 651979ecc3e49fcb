"""A member's term, vote and outgoing messages.

Messages are held back until the term and vote that they reveal are durable (Raft dissertation §3.8). Otherwise a member
could forget its vote in a crash, and vote twice in one term.

The Raft core performs no I/O, but hands work to its host in numbered batches (`Ready`). `set_term` sets `changed`,
`take_hard_state` moves the term and vote into a batch and sets `saving`, and `persisted` clears that again. Messages
are held while either is set.
"""

from __future__ import annotations

from typing import Final

from curve_storage.consensus.entry import HardState, LogEntry
from curve_storage.consensus.raft.messages import Message

_MAX_HELD: Final = 256
"""Maximum number of messages held back until the term and vote are durable, since a disk may hang for hours.

Dropping later ones is safe: everything except a vote is sent again, and votes are queued first.
"""


class Outbox:
    """Keeps a member's term and vote, and holds its outgoing messages back until both are durable."""

    __slots__ = ("_held", "changed", "group", "member_id", "messages", "saving", "term", "vote")

    def __init__(self, member_id: int, group: int, term: int, vote: int) -> None:
        self.member_id = member_id
        self.group = group
        self.term = term
        self.vote = vote
        self.changed = False
        """Whether the term or vote has changed and has not been handed out for persistence yet."""
        self.messages: list[Message] = []
        """The messages that are safe to send now."""
        self._held: list[Message] = []
        """The messages that wait for the term and vote to become durable."""
        self.saving = 0
        """The number of the `Ready` that is persisting the term and vote, or 0 if none is."""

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
        entries: list[LogEntry] | None = None,
        hint: int = 0,
    ) -> None:
        message = Message(
            kind, self.group, self.member_id, to, self.term, index, log_term, commit, stamp, reject, hint, entries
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
        """Queue a reply to `message` that echoes its send timestamp. `last` is the last index of this member's log."""
        response = Message(
            kind, self.group, self.member_id, message.src, self.term, index, log_term, last, message.stamp, reject, hint
        )
        if self.changed or self.saving:
            self.post(response)
        else:
            self.messages.append(response)

    def take_hard_state(self, number: int) -> HardState:
        """Return the term and vote to be written to disk, and note that `Ready` batch `number` persists them."""
        self.changed = False
        self.saving = number
        return HardState(self.term, self.vote)

    def persisted(self, number: int) -> bool:
        """Note that `Ready` batch `number` is on disk, and return whether that made the term and vote durable.

        If so, the messages that were held back for them may now be sent.
        """
        if not self.saving or self.saving > number:
            return False
        self.saving = 0
        if self.changed:
            # The term or vote has changed again during the write, and the held messages may reveal the newer one.
            return False
        self.messages.extend(self._held)
        self._held.clear()
        return True
