"""The engine's state for one local replica, and the listener to which the engine reports results.

The *engine* runs all Raft groups of one server, which share one write-ahead log (WAL). A *checkpoint* makes a state
machine's data durable, so that the WAL can discard the applied entries. A state machine may offer two helpers:

- `payloads` writes the data of a large command straight to its final place, such as a chunk file, instead of the WAL.
  The `overwrite_gate` then holds back any command that could overwrite that data before its entry is committed.
- `prefetcher` reads from the disk in advance, so that applying an entry does not block the event loop.
"""

from collections import deque
from collections.abc import Coroutine
from typing import Any, Protocol

from curve_storage.consensus.api import Buffer, Membership, Role, StateMachine
from curve_storage.consensus.multiraft.overwrite_gate import OverwriteGate
from curve_storage.consensus.multiraft.version_halt import VersionHalt
from curve_storage.consensus.payloads import PayloadStore
from curve_storage.consensus.prefetcher import Prefetcher
from curve_storage.consensus.raft.core import Raft
from curve_storage.consensus.raft.messages import Message
from curve_storage.consensus.wal.group_index import GroupLog
from curve_storage.errors import CurveError


class Proposal:
    """A command that has not been passed to the Raft core yet. `token` identifies it to the `EngineListener`."""

    __slots__ = ("header", "payload", "token")

    def __init__(self, header: bytes, payload: Buffer, token: Any) -> None:
        self.header = header
        self.payload = payload
        self.token = token


class LoggedProposal:
    """A proposal that is in the log. It succeeds if the entry that is applied at `index` still has this `term`."""

    __slots__ = ("index", "term", "token")

    def __init__(self, index: int, term: int, token: Any) -> None:
        self.index = index
        self.term = term
        self.token = token


class Group:
    """One local replica: its Raft core, its log, its state machine and its pending requests.

    `raft` is None if the replica is damaged. It then takes no part in the group until it is rebuilt.
    """

    __slots__ = (
        "applied_bytes",
        "checkpointed_at",
        "checkpointing",
        "dirty",
        "halt",
        "id",
        "installing",
        "is_checkpoint_requested",
        "leading_since",
        "leading_term",
        "log",
        "machine",
        "membership",
        "min_external_bytes",
        "overwrite_gate",
        "payloads",
        "pending",
        "prefetched_index",
        "prefetcher",
        "queue",
        "raft",
        "reads",
        "waiting_bytes",
    )  # fmt: skip

    def __init__(
        self, group: int, machine: StateMachine, log: GroupLog, raft: Raft | None, membership: Membership
    ) -> None:
        self.id = group
        self.machine = machine
        self.payloads: PayloadStore | None = getattr(machine, "payloads", None)
        # Entries of at least this size are offered to `payloads`. Without a store, no entry is large enough.
        self.min_external_bytes: int = self.payloads.min_bytes if self.payloads is not None else 1 << 40
        self.overwrite_gate: OverwriteGate | None = OverwriteGate(self.payloads) if self.payloads is not None else None
        self.prefetcher: Prefetcher | None = getattr(machine, "prefetcher", None)
        self.prefetched_index = 0
        """The last entry that `prefetcher` has worked for. No entry waits twice, so applying always makes progress."""
        self.log = log
        self.raft = raft
        self.membership = membership
        self.queue: list[Proposal] = []
        """Proposals not yet passed to the Raft core."""
        self.pending: deque[LoggedProposal] = deque()
        """Proposals that are in the log but not yet applied."""
        self.reads: dict[int, Any] = {}
        """The token of each pending read, by the ID that the Raft core has given it."""
        self.leading_term = 0
        """The term in which this member is the leader, or 0 if it is not the leader."""
        self.leading_since = 0.0
        """When this member became the leader in `leading_term`, in monotonic seconds."""
        self.dirty = False
        """Whether the group is queued for the engine's next flush."""
        self.halt: VersionHalt | None = None
        """Set if the replica has stopped applying its log at an entry that only a newer software version understands.
        """
        self.installing = False
        """Whether a Raft snapshot is being installed."""
        self.applied_bytes = 0
        """The bytes of commands that were applied since the last checkpoint began."""
        self.is_checkpoint_requested = False
        """Whether the state has changed without a command, or the last checkpoint must be repeated."""
        self.checkpointing = False
        self.checkpointed_at = 0.0
        self.waiting_bytes = 0
        """Bytes of unfinished proposals. The host limits them, because uncommitted entries keep WAL space in use."""

    @property
    def needs_checkpoint(self) -> bool:
        """Whether a checkpoint would save anything. The state machine's policy decides when it is taken."""
        return self.applied_bytes > 0 or self.is_checkpoint_requested

    def take_proposals(self, raft: Raft) -> list[Proposal]:
        """Remove and return the queued proposals, up to the first one that must wait at the `overwrite_gate`."""
        queue = self.queue
        count = len(queue)
        gate = self.overwrite_gate
        # A former leader holds nothing back, so that its proposals fail at once.
        if gate is not None and raft.role is Role.LEADER:
            count = 0
            # The gate stays closed until the entries of earlier leaders are committed, because it does not know them.
            if gate.open(raft):
                first_index = raft.log.last + 1
                for proposal in queue:
                    if not gate.admit(first_index + count, proposal.header, proposal.payload):
                        break
                    count += 1
        self.queue = queue[count:]
        return queue[:count]


class EngineListener(Protocol):
    """Receives the engine's events: finished proposals and reads, needed snapshots, and membership changes."""

    def done(self, token: Any, result: Any) -> None: ...

    def failed(self, token: Any, error: CurveError) -> None: ...

    def snapshot_needed(self, group: Group, member_id: int) -> None: ...

    def members_changed(self, group: Group) -> None: ...

    def prefetch(self, group: Group, work: Coroutine[Any, Any, None]) -> None:
        """Run `work`, which the group's next entries wait for, and then call the engine's `finish_prefetch`."""
        ...

    def hold_until_loaded(self, group: Group, messages: list[Message]) -> list[Message]:
        """Queue the Raft messages that must wait until placeholders have been loaded, and return those to send now.

        A *placeholder* stands in an append for an entry that is no longer in memory, and must be read from the disk.
        This is called only while `GroupLog.has_placeholders` is set, which the listener clears.
        """
        ...
