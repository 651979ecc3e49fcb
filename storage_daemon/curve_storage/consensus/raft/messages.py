"""The messages between Raft members, and the types that a Raft core exchanges with its host."""

from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol

from curve_storage.consensus.api import Membership, Role
from curve_storage.consensus.entry import HardState, LogEntry, LoggedMembership, TermRun

APPEND: Final = 1
APPEND_REPLY: Final = 2
HEARTBEAT: Final = 3
HEARTBEAT_REPLY: Final = 4
PREVOTE: Final = 5
PREVOTE_REPLY: Final = 6
VOTE: Final = 7
VOTE_REPLY: Final = 8
TIMEOUT_NOW: Final = 9
"""The leader transfers its leadership: the receiver starts an election at once."""
HIBERNATE: Final = 10
"""The leader of an idle group asks to suspend the heartbeats."""
HIBERNATE_REPLY: Final = 11
RESIGN: Final = 12
"""The leader has stepped down, so its followers need not wait for it to time out."""

FROM_LEADER: Final = frozenset((APPEND, HEARTBEAT, HIBERNATE))

NAMES: Final = {
    APPEND: "append", APPEND_REPLY: "append_reply", HEARTBEAT: "heartbeat", HEARTBEAT_REPLY: "heartbeat_reply",
    PREVOTE: "prevote", PREVOTE_REPLY: "prevote_reply", VOTE: "vote", VOTE_REPLY: "vote_reply",
    TIMEOUT_NOW: "timeout_now", HIBERNATE: "hibernate", HIBERNATE_REPLY: "hibernate_reply", RESIGN: "resign",
}  # fmt: skip


class Message:
    """A message between two members of a group. All kinds share one set of fields, as they do on the wire.

    Where a kind uses a field for another purpose, a property names that purpose, and a method of `Outbox` sets it.

    Attributes:
        index: In APPEND, the entry before `entries`. In HEARTBEAT, the last entry sent to the receiver, or 0. In the
            other requests, the sender's last entry. In replies, the acknowledged entry, but see `missing_index`.
        log_term: The term of the entry at `index`, but see `possible_match_term`.
        commit: The leader's commit index, limited to what the receiver may use. In replies, the sender's last index.
        stamp: The leader's send time in nanoseconds, which replies echo, but see `transfer_deadline`.
        reject: Whether a reply refuses the request, but see `lacks_entries` and `is_for_transfer`.
        hint: See `lease_ns` and `possible_match`.
    """

    __slots__ = (
        "commit", "dst", "entries", "group", "hint", "index", "kind", "log_term", "reject", "src", "stamp", "term",
    )  # fmt: skip

    def __init__(
        self,
        kind: int,
        group: int,
        src: int,
        dst: int,
        term: int,
        index: int = 0,
        log_term: int = 0,
        commit: int = 0,
        stamp: int = 0,
        reject: bool = False,
        hint: int = 0,
        entries: list[LogEntry] | None = None,
    ) -> None:
        self.kind = kind
        self.group = group
        self.src = src
        self.dst = dst
        self.term = term
        self.index = index
        self.log_term = log_term
        self.commit = commit
        self.stamp = stamp
        self.reject = reject
        self.hint = hint
        self.entries = entries

    @property
    def lease_ns(self) -> int:
        """In a heartbeat reply or an accepting append reply, the nanoseconds for which the sender refuses votes."""
        return self.hint

    @property
    def lacks_entries(self) -> bool:
        """In a heartbeat reply, whether entries that the leader has sent have not arrived."""
        return self.reject

    @property
    def missing_index(self) -> int:
        """In a rejecting append reply, the entry before the appended ones, which the follower lacks."""
        return self.index

    @property
    def possible_match(self) -> int:
        """In a rejecting append reply, the follower's last entry that could match the leader's log."""
        return self.hint

    @property
    def possible_match_term(self) -> int:
        """In a rejecting append reply, the term of the follower's entry at `possible_match`."""
        return self.log_term

    @property
    def is_for_transfer(self) -> bool:
        """In a vote request, whether the leader has asked the candidate to take over."""
        return self.reject

    @property
    def transfer_deadline(self) -> int:
        """In TIMEOUT_NOW and the vote requests that it causes, when the leader aborts the transfer, in nanoseconds."""
        return self.stamp

    def __repr__(self) -> str:
        return (
            f"{NAMES.get(self.kind, self.kind)}({self.src}→{self.dst} term={self.term} index={self.index}"
            f"@{self.log_term} commit={self.commit} stamp={self.stamp} reject={self.reject} hint={self.hint}"
            f" entries={len(self.entries or ())})"
        )


class RoleChange(NamedTuple):
    """The member's state after its role, term or leader has changed."""

    role: Role
    term: int
    leader: int


class SnapshotRequest(NamedTuple):
    """A request to send a snapshot to a member that lacks entries which the leader has already discarded."""

    member_id: int


_EMPTY: Final[list[Any]] = []


class Ready:
    """The work that a Raft core asks its host to do, in this order.

    1. Send `messages`. They are safe to send before anything below is durable.
    2. Append `hard_state` and `entries` to the write-ahead log, and call `Raft.persisted(number)` once they are
       durable. An entry at or below the last index replaces the log from there on.
    3. Apply `committed`, then call `Raft.applied_to`.
    4. Complete `reads` and fail `failed_reads`.

    The host must not modify the lists.

    Attributes:
        number: The serial number of this batch, or 0 if it has nothing to persist.
        reads, failed_reads: The IDs of reads that may now be served, and of those that cannot.
        role, membership: The new values, or None if they have not changed.
        snapshots: The members to which the host must send a snapshot.
    """

    __slots__ = (
        "committed", "entries", "failed_reads", "hard_state", "membership", "messages", "number", "reads", "role",
        "snapshots",
    )  # fmt: skip

    def __init__(self) -> None:
        self.number = 0
        self.messages: list[Message] = _EMPTY
        self.hard_state: HardState | None = None
        self.entries: list[LogEntry] = _EMPTY
        self.committed: list[LogEntry] = _EMPTY
        self.reads: list[int] = _EMPTY
        self.failed_reads: list[int] = _EMPTY
        self.role: RoleChange | None = None
        self.membership: Membership | None = None
        self.snapshots: list[SnapshotRequest] = _EMPTY


class Storage(Protocol):
    """The durable log of one group, from which the core reads entries that are no longer in memory."""

    def read(self, low: int, high: int, max_bytes: int) -> list[LogEntry]:
        """Read the entries from `low` to `high` inclusive, up to `max_bytes` but at least one. May raise Corruption."""
        ...

    def placeholders(self, low: int, high: int, max_bytes: int) -> list[LogEntry]:
        """Like `read`, but without disk I/O. Each entry has only its index, its term and its approximate size."""
        ...


@dataclass(slots=True)
class RestoredState:
    """The durable state from which a member starts.

    Attributes:
        base_index: The index of the entry before the first stored one, or 0 if the log is complete.
        base_term: The term of that entry.
        runs: The terms of the stored entries.
        configs: The memberships in log order, starting at or below the base.
    """

    term: int = 0
    vote: int = 0
    base_index: int = 0
    base_term: int = 0
    last_index: int = 0
    runs: list[TermRun] = field(default_factory=list)
    configs: list[LoggedMembership] = field(default_factory=list)
    applied: int = 0
