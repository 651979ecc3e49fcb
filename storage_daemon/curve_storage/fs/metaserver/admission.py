"""Decide what the leader does with a request that adds metadata while a metaserver's disk is short of space.

Only the leader can refuse a command, because a committed one must be applied by all replicas. It considers the disks of
all members of the copyset, and distinguishes two cases:

- A disk is *full*. This affects all quota directories, and ends when space is freed.
- A disk is nearly full, and the request's quota directory is *over its limit*, because it takes too large a part of
  that disk. This can be permanent, so no command waits for it.

Each command declares in its `WhenFull` trait how it is to be treated.
"""

import errno
import os
from collections.abc import Callable, Mapping
from enum import Enum, auto

from curve_storage.clock import Clock
from curve_storage.fs.metaserver import pressure
from curve_storage.fs.metaserver.member_disks import MemberDisks
from curve_storage.fs.metaserver.replica_store import MetaStore
from curve_storage.fs.metaserver.state_machine import MetadataStateMachine
from curve_storage.fs.protocol.model import QuotaDirectory
from curve_storage.fs.protocol.requests.base import (
    Reply,
    RequestHeader,
)
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.leases import (
    WatchLease,
)
from curve_storage.fs.protocol.requests.space import GetWriteBudget, WriteBudgetReply
from curve_storage.fs.protocol.requests.traits import WhenFull
from curve_storage.telemetry import logs
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.telemetry.scraped import printable

_WARNING_INTERVAL = 600.0
"""The seconds between two warnings that the same quota directory may not add metadata."""

log = logs.get("metaserver")


class Verdict(Enum):
    """What the leader does with a command."""

    RUN = auto()
    RETRY_LATER = auto()
    """The sender must wait for free space."""
    FAIL = auto()
    """The command fails with ENOSPC."""
    DECLINE = auto()
    """The command gets an empty reply. It asks for a lease, without which the mount can continue."""


_IF_FULL = {
    WhenFull.RUN: Verdict.RUN,
    WhenFull.WAIT: Verdict.RETRY_LATER,
    WhenFull.FAIL: Verdict.FAIL,
    WhenFull.DECLINE: Verdict.DECLINE,
}
_IF_OVER_LIMIT = _IF_FULL | {WhenFull.WAIT: Verdict.FAIL}


class Admission:
    """Applies the limits on disk space to the requests of a metaserver.

    Args:
        groups: The metaserver's replicas.
        machine_of: Returns the replica of one copyset, or raises CurveError.
    """

    def __init__(
        self,
        disks: MemberDisks,
        store: MetaStore,
        groups: Mapping[int, MetadataStateMachine],
        machine_of: Callable[[int], MetadataStateMachine],
        clock: Clock,
    ) -> None:
        self._disks = disks
        self._store = store
        self._groups = groups
        self._machine_of = machine_of
        self._clock = clock
        self._warned: set[tuple[int, int]] = set()
        """The file system ID and inode number of each quota directory that was warned about since `_warned_at`."""
        self._warned_at = clock.monotonic()

    def judge(self, header: RequestHeader, command: Command) -> Verdict:
        """Return what to do with a command."""
        if self._disks.is_full(header.group):
            return _IF_FULL[pressure.when_full(command)]
        if self._is_over_limit(header, command):
            return _IF_OVER_LIMIT[pressure.when_full(command)]
        return Verdict.RUN

    def must_recall(self, header: RequestHeader, query: WatchLease) -> bool:
        """Return whether a write lease must end, so that its journal stops growing.

        The changes in a journal have been acknowledged to applications, and cannot be rejected for lack of space.
        """
        return self._disks.is_full(header.group) or self._is_over_limit(header, query)

    def restrict_budget(self, header: RequestHeader, query: GetWriteBudget, reply: WriteBudgetReply) -> Reply:
        """Reduce or refuse a *write budget*, the number of bytes that a mount may write before it asks again."""
        refusal = WriteBudgetReply(errno.ENOSPC, small_files=False)
        if self._disks.is_full(header.group):
            return refusal
        if self._is_over_limit(header, query):
            limit = pressure.directory_limit(self._store.used, self._disks.pressure(header.group))
            machine = self._machine_of(header.group)
            # Every write adds a record, even if its data goes to the object store. Refuse writes only if those records
            # alone exceed the limit.
            if machine.inspect(header, lambda each: pressure.is_fragmented(each, query.quota_dir, limit)):
                return refusal
            # Its files stay writable, but their data must go to the object store. Small files and writes could
            # otherwise be stored *inline*, in the metadata, and so on the metaservers' disks.
            reply.small_files = False
            reply.inline_bytes = 0
        return reply

    def _is_over_limit(self, header: RequestHeader, request: pressure.GrowingRequest) -> bool:
        """Return whether a request would add to a quota directory that takes too much of a nearly full disk."""
        # The pressure is 0 unless a disk is nearly full.
        if not (disk_pressure := self._disks.pressure(header.group)):
            return False
        limit = pressure.directory_limit(self._store.used, disk_pressure)
        machine = self._machine_of(header.group)
        quota_dir = machine.inspect(header, lambda each: pressure.find_exceeding(each, request, limit))
        stores = (each.kv_store for each in self._groups.values())
        # The limit protects other quota directories, so it does not apply if there are none.
        if quota_dir is None or not pressure.has_neighbours(stores, header.filesystem, quota_dir.ino):
            return False
        self._warn(header.filesystem, quota_dir)
        return True

    def _warn(self, filesystem: int, quota_dir: QuotaDirectory) -> None:
        if self._clock.monotonic() - self._warned_at > _WARNING_INTERVAL:
            self._warned = set()
            self._warned_at = self._clock.monotonic()
        if (filesystem, quota_dir.ino) not in self._warned:
            self._warned.add((filesystem, quota_dir.ino))
            log.warning(
                "refusing new files, attributes and snapshots in a quota directory, because it takes a large part of "
                "a metaserver's disk that is nearly full",
                filesystem=filesystem,
                directory=printable(os.fsdecode(quota_dir.name)),
                claim=quota_dir.labels.get(CLAIM_LABEL, ""),
                hint="Delete some of its files or snapshots, or free space on the disks of the metaservers",
            )
