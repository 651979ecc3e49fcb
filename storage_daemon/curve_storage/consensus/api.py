"""The interface between the consensus host and the replicated state machines that run on it.

A command consists of a small header (bytes) and a payload (any buffer). The payload may be large and is never
concatenated with the header. A member ID is the ID of a chunkserver or metaserver and starts at 1; 0 means "none".
Group IDs are computed by `wire.messages.group_id`.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from enum import Enum
from functools import lru_cache
from typing import Any, Protocol

from curve_storage.errors import CurveError

Buffer = bytes | bytearray | memoryview
CompletionCallback = Callable[[Any, CurveError | None], None]
"""Callback for the outcome of a command: called with (result, None) on success, or (None, error) on failure."""


class Role(Enum):
    """The Raft role of a member. A pre-candidate is running a pre-vote; a learner receives entries but cannot lead."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"


@dataclass(frozen=True, slots=True)
class Membership:
    """The configuration of a Raft group: its voters and learners.

    Attributes:
        voters: The voting members. During joint consensus, these are the new voters (C_new).
        outgoing: The old voters (C_old) during joint consensus, otherwise empty.
        learners: Members that receive entries but do not count towards a quorum.
        epoch: The configuration epoch, which every completed membership change increments.
    """

    voters: tuple[int, ...]
    outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    epoch: int = 1

    @property
    def members(self) -> frozenset[int]:
        """The IDs of all voters, outgoing voters and learners."""
        return _members(self.voters, self.outgoing, self.learners)


@lru_cache(maxsize=4096)
def _members(*member_ids: tuple[int, ...]) -> frozenset[int]:
    """Return the union of the given member IDs. The result is cached because the write path needs it often."""
    return frozenset(member_id for part in member_ids for member_id in part)


@dataclass(slots=True)
class GroupStatus:
    """The state of one Raft group as seen by the local member."""

    group: int
    role: Role
    term: int
    # The leader's member ID, or 0 if it is unknown.
    leader: int
    commit: int
    applied: int
    first_index: int
    last_index: int
    membership: Membership
    # Only on the leader: the highest replicated index of each member.
    match: dict[int, int] = field(default_factory=dict)
    # The state of the last membership change: "none", "running", "done" or "failed".
    change: str = "none"
    change_error: str = ""
    corrupt: bool = False
    hibernating: bool = False
    """Whether the group is idle and has suspended its Raft heartbeats and timers."""
    halted: str = ""
    """Why the replica has stopped applying entries (the next one needs a newer version); empty if it has not."""
    # When the replica halted, in seconds on the monotonic clock.
    halted_since: float = 0.0
    change_advanced: float = 0.0
    """When the learners of the running membership change last made progress, in monotonic seconds; 0 if it has none."""
    last_term: int = 0
    """The term of the entry at `last_index`."""


@dataclass(slots=True)
class SnapshotPiece:
    """A part of one named file of a Raft snapshot, at most 1 MiB long."""

    name: str
    offset: int
    data: Buffer


@dataclass(frozen=True, slots=True)
class CheckpointPolicy:
    """When a state machine should be checkpointed. The WAL keeps its commands until then.

    Attributes:
        after_bytes: Checkpoint after this many bytes of commands have been applied.
        after_seconds: Checkpoint after this many seconds, if any command has been applied.
        slow: A checkpoint takes so long that other groups must not queue behind it.
    """

    after_bytes: int
    after_seconds: float
    slow: bool = False


class SnapshotSource(Protocol):
    """The sending side of a Raft snapshot: the state at `index`, as a stream of pieces.

    The pieces may include effects of later commands. This is safe because the receiver replays the log from `index + 1`
    and commands are idempotent.

    A source that includes later commands exactly may instead advance `index` until it yields its last piece. The
    receiver then needs no entries from the time of the transfer.
    """

    index: int

    def exclude_existing(self, held: bytes) -> None:
        """Leave out of the Raft snapshot the data that the receiving member already has. Call this before `pieces`.

        Args:
            held: The value of the receiver's `SnapshotSink.held`. The receiver may run a different version.
        """
        ...

    def pieces(self) -> AsyncIterator[SnapshotPiece]: ...

    def close(self) -> None: ...


class SnapshotSink(Protocol):
    """The receiving side of a Raft snapshot, which stages pieces until it is committed or aborted."""

    held: bytes
    """The data that the receiver already has, in a format defined by the state machine. Empty means "send all"."""

    async def piece(self, piece: SnapshotPiece) -> None: ...

    async def commit(self, index: int) -> None:
        """Atomically and durably replace the state machine's state with the received Raft snapshot.

        Afterwards `StateMachine.durable_index` returns `index`, the last log index that the snapshot covers.
        """
        ...

    def abort(self) -> None: ...


class StateMachine(Protocol):
    """The replicated state of one Raft group, to which the host applies committed commands."""

    def durable_index(self) -> int:
        """Return the last Raft log index whose effects are fully on disk. A restart replays the later entries."""
        ...

    def apply(self, index: int, term: int, header: bytes, payload: memoryview) -> Any:
        """Apply one committed command and return the result of its proposal.

        Commands are applied synchronously and in log order. Applying must be idempotent under replay from any earlier
        checkpoint. To fail the proposal, return a `CurveError` instead of raising it. `payload` is valid until
        `flush_applied` returns. An empty header marks an internal Raft entry (a no-op or a membership), which only
        advances the index. A payload that the state machine has stored itself may be empty (see `payloads`).

        Raises:
            NewerVersion: This version does not know the command. Nothing was changed, and no later entry is applied.
            Corruption: The replica is damaged and is taken out of its group. Any other exception is fatal to the
                process.
        """
        ...

    def flush_applied(self) -> None:
        """Finish the work, such as disk writes, that `apply` postponed so that clients could get their replies first.

        Nothing else runs on the event loop between `apply` and this call. Exceptions are treated as in `apply`.
        """
        ...

    def on_role(self, leader: bool, term: int) -> None:
        """Handle this member becoming, or ceasing to be, the leader. It becomes the leader at most once in a term."""

    def on_membership(self, membership: Membership) -> None:
        """Handle a change of the Raft group's voters or learners. The new membership may not be committed yet."""

    def checkpoint_policy(self) -> CheckpointPolicy | None:
        """Return how often to checkpoint this state machine to disk, or None for the host's default.

        This is called often and must be cheap.
        """
        ...

    async def checkpoint(self) -> int:
        """Make everything applied so far durable, and return the index of the last entry covered."""
        ...

    async def snapshot(self) -> SnapshotSource:
        """Start a Raft snapshot to be sent to another member."""

    async def restore(self) -> SnapshotSink:
        """Prepare to receive a Raft snapshot from the leader."""


class AddressResolver(Protocol):
    """Resolves member IDs to network addresses."""

    def address(self, member_id: int) -> str | None:
        """Return the member's data-plane address as host:port, or None if it is not known yet."""
        ...


class ConsensusHost(Protocol):
    """The multi-Raft host of a process, as its servers use it. Implemented by `consensus.host.raft_host.RaftHost`."""

    member_id: int
    notice: Callable[[], int]
    """Returns this server's notice: a 16-bit status word, such as its free space, that every Raft frame carries.

    The value 0 means that there is nothing to report.
    """
    notices: dict[int, int]
    """The latest non-zero status word (see `notice`) received from each live peer, by member ID."""
    last_notices: dict[int, int]
    """The last status word (see `notice`) of each peer that has stopped sending frames. It is kept for two minutes."""

    async def start(self) -> None:
        """Open the WAL and recover hard states and entries. Groups are started separately, with `add_group`."""
        ...

    async def stop(self) -> None: ...

    def known_groups(self) -> list[int]:
        """Return the IDs of the groups in the WAL: those that were created and have not been removed."""
        ...

    def may_have_lost_groups(self) -> bool:
        """Return whether the WAL has damaged or missing parts, which may have held all the records of a group."""
        ...

    def add_group(self, group: int, machine: StateMachine, membership: Membership | None = None) -> None:
        """Start the local replica of a Raft group, creating it with `membership` if the WAL has no record of it.

        For a group that the WAL already has, `membership` is ignored. To join an existing group, pass a membership
        whose voters do not include this member. It then waits as a learner.
        """
        ...

    async def remove_group(self, group: int) -> None:
        """Stop the local replica of a Raft group and durably discard its log. This is idempotent."""
        ...

    def propose(self, group: int, header: bytes, payload: Buffer = b"") -> asyncio.Future[Any]:
        """Propose a command and return a future for the result of applying it on this member.

        The header must not be empty. The payload must never be modified afterwards, because it is kept, without a copy,
        for lagging followers.

        The future fails with NotLeader (which names the leader, if known), Overloaded, NotFound, or Aborted. Aborted
        means that leadership was lost and the outcome is unknown.
        """
        ...

    def submit(self, group: int, header: bytes, payload: Buffer, on_complete: CompletionCallback) -> None:
        """Propose a command like `propose`, but report the outcome through a callback.

        `on_complete` is called once, possibly before `StateMachine.flush_applied`, and must not raise. Errors that are
        known immediately are raised instead of being passed to the callback.
        """
        ...

    def lease_valid(self, group: int) -> bool:
        """Return whether the leader lease allows a read from applied state without contacting other members."""
        ...

    def has_unapplied_commits(self, group: int) -> bool:
        """Return whether this member knows of committed entries that it has not applied, although others may have."""
        ...

    def unapplied_commands(self, group: int, limit: int) -> list[bytes] | None:
        """Return the headers of the committed commands that this member has not applied.

        Return None if more than `limit` entries are waiting, or if they would have to be read from the disk.
        """
        ...

    def pending_commands(self, group: int, limit: int) -> list[bytes] | None:
        """Return the headers of all commands that this leader would apply before one that is submitted now.

        Return None in the same cases as `unapplied_commands`.
        """
        ...

    def is_intact(self, group: int) -> bool:
        """Return whether the local replica is running, and is neither damaged nor installing a Raft snapshot."""
        ...

    def announce_commit(self, group: int, member_id: int) -> None:
        """Tell a follower the commit index now, instead of with the next message. Only the leader does anything."""
        ...

    def seconds_since_other_leader(self, group: int) -> float:
        """Return for how long this member has led the group: 0 if it does not, and infinity in the first term."""
        ...

    def read_barrier(self, group: int) -> Awaitable[None]:
        """Wait until the local state machine has applied every committed write, so that reads of it are linearizable.

        This uses a read index (Raft dissertation §6.4). Fails with NotLeader or Aborted.
        """
        ...

    def status(self, group: int) -> GroupStatus: ...

    def statuses(self) -> list[GroupStatus]: ...

    def take_changed_statuses(self) -> list[GroupStatus]:
        """Return the status of each group that has had any activity since the previous call."""
        ...

    def change_members(self, group: int, voters: tuple[int, ...]) -> None:
        """Start changing the group to exactly these voters. `GroupStatus.change` reports the progress.

        New members catch up as learners; then joint consensus replaces the voters.

        Raises:
            NotLeader: This member is not the leader.
            FailedPrecondition: Another change is in progress.
        """
        ...

    def ignore_members(self, lost: frozenset[int]) -> None:
        """Drop all Raft messages from these members from now on, because they were declared lost."""
        ...

    def rescue(self, group: int, *, term: int, epoch: int, commands: list[tuple[bytes, bytes]]) -> None:
        """Make this member the only voter of a group that has permanently lost its quorum, with its whole log.

        Entries that only the other members have are lost. `commands`, each a header and a payload, are applied before
        any request is served. This does nothing if the membership has reached `epoch`, so it is safe to repeat.

        Raises:
            Unavailable: The replica is installing a Raft snapshot.
            Corruption: The replica is damaged.
        """
        ...

    def transfer_leader(self, group: int, to: int) -> None:
        """Start transferring leadership of the group to the voter `to`."""
