"""A member's term, vote and outgoing messages.

Messages are held back until the term and vote that they reveal are durable (Raft dissertation §3.8). Otherwise a member
could forget its vote in a crash, and vote twice in one term.

The Raft core performs no I/O, but hands work to its host in numbered batches (`Ready`). `set_term` sets `changed`,
`take_hard_state` moves the term and vote into a batch and sets `saving`, and `persisted` clears that again. Messages
are held while either is set.

The `send_` methods build the messages of each kind. A `stamp` is the leader's send time in nanoseconds, which replies
echo. In a reply, `last` is the last index of this member's log, and `lease_ns` is how long it now refuses votes.
"""

from typing import Final

from curve_storage.consensus.entry import HardState, LogEntry
from curve_storage.consensus.raft.messages import APPEND, APPEND_REPLY, HEARTBEAT, HEARTBEAT_REPLY, TIMEOUT_NOW, Message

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
        *,
        index: int = 0,
        log_term: int = 0,
        commit: int = 0,
        stamp: int = 0,
        reject: bool = False,
        hint: int = 0,
    ) -> None:
        """Queue a message without entries in the current term. See `Message` for the fields."""
        self.post(
            Message(kind, self.group, self.member_id, to, self.term, index, log_term, commit, stamp, reject, hint)
        )

    def reply(self, request: Message, kind: int, index: int, last: int, *, reject: bool = False) -> None:
        """Queue a reply that grants no lease."""
        self.send(kind, request.src, index=index, commit=last, stamp=request.stamp, reject=reject)

    # --- from the leader ---------------------------------------------------------------------------------------------

    def send_append(
        self, to: int, entries: list[LogEntry], *, previous_index: int, previous_term: int, commit: int, stamp: int
    ) -> None:
        """Queue the entries that follow the one with `previous_index` and `previous_term`."""
        message = Message(
            APPEND, self.group, self.member_id, to, self.term, previous_index, previous_term, commit, stamp,
            entries=entries,
        )  # fmt: skip
        # The usual case of `post` is inlined here and in `send_ack`, because both run for every write.
        if self.changed or self.saving:
            self.post(message)
        else:
            self.messages.append(message)

    def send_heartbeat(self, to: int, *, last_sent: int, commit: int, stamp: int) -> None:
        self.post(Message(HEARTBEAT, self.group, self.member_id, to, self.term, last_sent, commit=commit, stamp=stamp))

    def send_timeout_now(self, to: int, *, last: int, last_term: int, transfer_deadline: int) -> None:
        """Ask the target of a leadership transfer to campaign."""
        self.send(TIMEOUT_NOW, to, index=last, log_term=last_term, stamp=transfer_deadline)

    # --- from a follower ---------------------------------------------------------------------------------------------

    def send_ack(self, leader: int, index: int, *, last: int, stamp: int, lease_ns: int) -> None:
        """Tell the leader that this member durably has its entries up to `index`."""
        message = Message(
            APPEND_REPLY, self.group, self.member_id, leader, self.term, index, commit=last, stamp=stamp, hint=lease_ns
        )
        if self.changed or self.saving:
            self.post(message)
        else:
            self.messages.append(message)

    def send_rejection(self, append: Message, *, last: int, possible_match: int, possible_match_term: int) -> None:
        """Reject an append, because this member lacks the entry that it follows."""
        self.send(
            APPEND_REPLY, append.src, index=append.index, log_term=possible_match_term, commit=last,
            stamp=append.stamp, reject=True, hint=possible_match,
        )  # fmt: skip

    def send_heartbeat_reply(
        self, heartbeat: Message, index: int, *, last: int, lacks_entries: bool, lease_ns: int
    ) -> None:
        """Answer a heartbeat, and acknowledge the entries up to `index`."""
        self.post(
            Message(
                HEARTBEAT_REPLY, self.group, self.member_id, heartbeat.src, self.term, index, commit=last,
                stamp=heartbeat.stamp, reject=lacks_entries, hint=lease_ns,
            )
        )  # fmt: skip

    # --- from a candidate --------------------------------------------------------------------------------------------

    def send_vote_request(
        self, kind: int, to: int, *, term: int, last: int, last_term: int, commit: int, transfer_deadline: int
    ) -> None:
        """Ask for a PREVOTE or a VOTE in `term`. `transfer_deadline` is 0 unless leadership is being transferred."""
        is_for_transfer = transfer_deadline != 0
        self.post(
            Message(
                kind, self.group, self.member_id, to, term, last, last_term, commit, stamp=transfer_deadline,
                reject=is_for_transfer,
            )
        )  # fmt: skip

    # --- persisting --------------------------------------------------------------------------------------------------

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
