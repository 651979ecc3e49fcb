"""One replica as the engine sees it: its core, its log, its state machine, and who waits for it."""

from __future__ import annotations

from collections import deque
from typing import Any, Protocol

from curve_storage.consensus.api import Buffer, Membership, StateMachine
from curve_storage.consensus.multiraft.version_halt import Halt
from curve_storage.consensus.raft.core import Raft
from curve_storage.consensus.wal.group_index import GroupLog
from curve_storage.errors import CurveError


class Group:
    """One replica. `raft` is None while its log is damaged: it takes no part until it is rebuilt."""

    __slots__ = (
        "applied_bytes",
        "checkpointed_at",
        "checkpointing",
        "dirty",
        "halt",
        "id",
        "installing",
        "leading",
        "log",
        "machine",
        "membership",
        "pending",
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
        self.log = log
        self.raft = raft
        self.membership = membership
        self.queue: list[tuple[bytes, Buffer, Any]] = []
        self.pending: deque[tuple[int, int, Any]] = deque()
        self.reads: dict[int, Any] = {}
        self.leading = 0
        """The term this member leads in, else 0."""
        self.dirty = False
        self.halt: Halt | None = None
        """It has met an entry of a newer version."""
        self.installing = False
        self.applied_bytes = 0
        self.checkpointing = False
        self.checkpointed_at = 0.0
        self.waiting_bytes = 0
        """Of proposals without a result. They hold the log's segments, unless they are few enough to be moved."""


class Waiter(Protocol):
    """Told of the ends of proposals and reads, and of members that need a snapshot."""

    def done(self, token: Any, result: Any) -> None: ...

    def failed(self, token: Any, error: CurveError) -> None: ...

    def snapshot_needed(self, group: Group, node: int) -> None: ...

    def members_changed(self, group: Group) -> None: ...
