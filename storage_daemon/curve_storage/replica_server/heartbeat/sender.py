"""Send heartbeats with the state of the disk and its copysets to the MDS, and pass on the orders in its replies.

A heartbeat normally reports only the copysets (Raft *groups*) that have changed. A change is detected cheaply by the
replica's *signature*, a tuple of its reported values. A full report is sent with every n-th heartbeat, after a failed
one, after a replica was removed, and when the MDS requests it.

Two values in a heartbeat reveal that one side has been reverted to an older copy of itself:

- The *mark* is the newest version of the MDS's metadata that this disk has seen. An MDS that has an older one knows
  that its metadata was reverted.
- `kept_ms` is a counter on the disk that advances with time. The MDS remembers it, so a disk that later registers with
  a much lower value was reverted.

`Copysets` lists the replicas on the disk. Those in `by_group` are in service. Those in `newer` need a newer release;
the Raft host runs them without applying entries. Those in `damaged` are not run, and are reported as corrupt.

An *order* is an instruction of the MDS for a copyset, such as to change its members or transfer its leadership.

An administrator can declare disks *lost*. A reply names the lost members that the heartbeat has not listed in `lost`,
and the daemon then ignores their Raft messages. If a copyset has no quorum without them, the MDS *rescues* it: it
compares the reported logs of the remaining replicas, and makes the most current one the only voter.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from curve_storage import __version__
from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.consensus.api import ConsensusHost, GroupStatus, Role
from curve_storage.consensus.host.disk_watchdog import DiskWatchdog
from curve_storage.errors import CurveError, DiskFailed, NotFound
from curve_storage.model.cluster_clock import ClusterClock
from curve_storage.model.feature_level import LEVEL, FeatureLevel
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.copysets import Copysets
from curve_storage.replica_server.disk.address_book import AddressBook
from curve_storage.replica_server.disk.identity import DiskIdentity
from curve_storage.replica_server.disk.metadata_version import MetadataVersionFile
from curve_storage.replica_server.heartbeat import reports
from curve_storage.replica_server.heartbeat.lagging_voters import LaggingVoters
from curve_storage.replica_server.heartbeat.orders import OrderExecutor
from curve_storage.replica_server.store import DiskUsage, ReplicaStore
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry import logs

_Signatures = dict[int, tuple[object, ...]]
"""The signature of each replica, by group."""
HUNG_WRITE_SECONDS = 600.0
"""Seconds after which a hung write marks the disk as failed. The MDS waits as long for missing heartbeats."""
LOCAL_HUNG_WRITE_SECONDS = 30.0
"""The same for a disk of a local pool, whose volumes wait meanwhile. The report ends when the write returns."""

log = logs.get("heartbeat")


class HeartbeatSender:
    """Periodically reports a server's disk and replicas to the MDS, and executes the orders in the replies."""

    def __init__(
        self,
        mds: MdsClient,
        identity: DiskIdentity,
        address: str,
        host: ConsensusHost,
        copysets: Copysets[Any],
        store: ReplicaStore,
        book: AddressBook,
        mark: MetadataVersionFile,
        clock: ClusterClock,
        *,
        interval: float,
        full_every: int,
        level: FeatureLevel | None = None,
        is_local: bool = False,
    ) -> None:
        """Create the heartbeat sender, which updates the feature `level` and the `clock` from the MDS's replies."""
        self._mds = mds
        self._identity = identity
        self._address = address
        self._host = host
        self._copysets = copysets
        self._store = store
        self._address_book = book
        self._mark = mark
        self._clock = clock
        self.unreached: Callable[[GroupStatus], frozenset[int]] = lambda _: frozenset()
        """Returns the members of a copyset led by this server that some client cannot reach."""
        self.replica_size: Callable[[int], int | None] = lambda _: None
        """Returns the bytes of this server's replica of a Raft group, or None if it does not measure them."""
        self.on_unknown: Callable[[], None] = lambda: None
        """Called when the MDS does not know this disk, for example because it was restored from a backup."""
        self.on_reply: Callable[[mds_pb2.HeartbeatReply], None] = lambda _: None
        """Called with each reply of the MDS."""
        self.lost: frozenset[int] = frozenset()
        """The members that this server ignores, because they were declared lost."""
        self.on_lost: Callable[[Iterable[int]], None] = lambda _: None
        """Called with each reply's further lost members, which may be none, or this server itself."""
        self.disk_watchdog = DiskWatchdog(clock.monotonic, lambda: False)
        """Detects hung writes. The daemon replaces it with the Raft host's, which also covers the write-ahead log."""
        self.failure = mds_pb2.DiskFailure()
        """The most recent failure of this disk, as recorded by an earlier process."""
        self._is_local = is_local
        self._interval = interval
        self._full_every = full_every
        self._max_quiet_seconds = 0.0
        """For how long the MDS allows heartbeats without changes to be skipped, according to its last reply."""
        self._beats = 0
        self._want_full = True
        self._requested = asyncio.Event()
        self._is_requested = False
        """Whether the next heartbeat must not be skipped. `repeat` clears `_requested` before it can be read."""
        self._last: mds_pb2.HeartbeatRequest | None = None
        """The last heartbeat that the MDS has accepted, without its timestamp."""
        # The signature of the last report that the MDS has acknowledged for each group.
        self._sent: _Signatures = {}
        self._tasks = TaskSet()
        self.orders = OrderExecutor(host, copysets, store, self._tasks)
        self.last_success: float | None = None
        self.problem = ""
        """Why the last heartbeat failed, or an empty string if it did not."""
        self.retired = False
        self._lagging_voters = LaggingVoters()
        self._level = level or FeatureLevel()

    async def run(self) -> None:
        """Send heartbeats until cancelled."""

        async def beat_once() -> None:
            is_requested = self._is_requested
            # Reset the flag first, so that a request made during this heartbeat triggers another one.
            self._is_requested = False
            try:
                await self.beat(may_skip=not is_requested)
            except DiskFailed as error:
                self._store.failed(error)

        try:
            await repeat(
                "heartbeat",
                beat_once,
                interval=lambda: self._interval,
                aligned=True,
                wake=self._requested,
                restart_helps=True,
                log=log,
            )
        finally:
            await self._tasks.cancel_and_wait()

    def report(self) -> None:
        """Send the next heartbeat immediately."""
        self._is_requested = True
        self._requested.set()

    async def beat(self, *, may_skip: bool = False) -> bool:
        """Send one heartbeat, execute the orders in the reply, and return whether the MDS accepted it.

        With `may_skip`, a heartbeat without changes is omitted if the MDS can wait for the next one.
        """
        request, signatures = self._request()
        if may_skip and request == self._last and self._can_wait():
            return True
        request.now_ms = int(self._clock.local_wall() * 1000)
        try:
            reply = await self._mds.heartbeat.Report(request, timeout=max(3.0, 3 * self._interval))
        except CurveError as error:
            # The Raft host returns each change only once, so only a full report can repeat those of this request.
            self._want_full = True
            if str(error) != self.problem:
                log.warning("failed to send a heartbeat to the MDS; will retry", error=str(error))
            self.problem = str(error)
            if isinstance(error, NotFound):
                self.on_unknown()
            return False
        if self.problem:
            log.info("heartbeats to the MDS have resumed")
            self.problem = ""
        self.last_success = self._clock.monotonic()
        # The timestamp must not count as a change when the next request is compared with this one.
        request.ClearField("now_ms")
        self._last = request
        self._sent = signatures
        self._handle_reply(reply)
        return True

    def _handle_reply(self, reply: mds_pb2.HeartbeatReply) -> None:
        if reply.now_ms:
            self._clock.update(reply.now_ms / 1000)
        self._level.update(reply.cluster_level)
        # Report all replicas again after a new loss. A rescue needs their logs from after the lost members are ignored.
        self._want_full = reply.want_full or bool(reply.lost)
        self.on_lost(reply.lost)
        self._max_quiet_seconds = reply.quiet_ms / 1000
        if reply.retired and not self.retired:
            log.warning("the MDS has retired this chunkserver")
        self.retired = reply.retired
        self._address_book.update(reply.addresses)
        self.on_reply(reply)
        if self._mark.needs_update(reply.mark, reply.now_ms):
            self._tasks.spawn(self._store_mark(reply.mark, reply.now_ms))
        for order in reply.orders:
            self.orders.execute(order)

    async def _store_mark(self, mark: mds_pb2.MetadataMark, now_ms: int) -> None:
        try:
            await self.disk_watchdog.track_write(self._mark.store(mark, now_ms))
        except DiskFailed as error:
            self._store.failed(error)

    def _can_wait(self) -> bool:
        """Return whether the MDS tolerates the silence if this heartbeat is skipped and the next one is sent."""
        next_one = self._clock.monotonic() + self._interval
        return self.last_success is not None and next_one - self.last_success <= self._max_quiet_seconds

    def _request(self) -> tuple[mds_pb2.HeartbeatRequest, _Signatures]:
        """Build the next heartbeat, and return it with the signature of each replica's report.

        A full heartbeat reports all replicas. Any other reports only those whose signature differs from the one that
        was last sent.
        """
        copysets = self._copysets
        changed = self._host.take_changed_statuses()
        # These replicas were reported before, and have been removed from the disk since.
        gone = self._sent.keys() - copysets.by_group.keys() - copysets.damaged.keys() - copysets.newer
        # Only a full heartbeat can tell the MDS that a replica is gone.
        full = self._want_full or bool(gone) or self._beats % self._full_every == 0
        self._beats += 1
        statuses = self._host.statuses() if full else changed
        self._lagging_voters.remove(gone)
        now = self._clock.monotonic()
        changed_reports, signatures = self._report_changes(statuses, {} if full else self._sent, now)
        usage = self._disk_usage(now)
        request = mds_pb2.HeartbeatRequest(
            chunkserver_id=self._identity.chunkserver_id,
            secret=self._identity.secret,
            address=self._address,
            full=full,
            copysets=changed_reports,
            disk=usage.state,
            disk_message=usage.message,
            capacity=usage.capacity,
            used=usage.used,
            format_percent=usage.format_percent,
            read_iops=usage.read_iops,
            write_iops=usage.write_iops,
            read_bps=usage.read_bps,
            write_bps=usage.write_bps,
            damaged_volumes=usage.damaged_volumes,
            version=__version__,
            level=LEVEL,
            mark=self._mark.stored,
            failure=self.failure,
            kept_ms=self._mark.kept_ms,
            lost=sorted(self.lost),
        )
        return request, signatures

    def _report_changes(
        self, statuses: list[GroupStatus], known: _Signatures, now: float
    ) -> tuple[list[mds_pb2.CopysetReport], _Signatures]:
        """Return a report for each replica whose signature is not the `known` one, and all current signatures."""
        signatures = dict(known)
        changes = []
        for status in statuses:
            unreached = self.unreached(status)
            # These voters lack committed entries and have stopped making progress.
            behind = self._lagging_voters.update(status, now)
            size = self.replica_size(status.group) if status.role is Role.LEADER else None
            signatures[status.group] = reports.signature(status, unreached, behind, size)
            if self.lost:
                signatures[status.group] += reports.rescue_signature(status, self.lost)
            if known.get(status.group) != signatures[status.group]:
                # A replica is halted if it has stopped applying entries because the next one needs a newer version.
                halted_ms = self._to_wall_ms(status.halted_since) if status.halted else 0
                changes.append(reports.report(status, unreached, halted_ms, behind, size))
        for group in self._copysets.damaged:
            signatures[group] = reports.DAMAGED
            if known.get(group) != reports.DAMAGED:
                changes.append(reports.damaged(group))
        return changes, signatures

    def _disk_usage(self, now: float) -> DiskUsage:
        """Return the state and the usage of the disk. It counts as failed while a write or a read hangs."""
        usage = self._store.usage()
        limit = LOCAL_HUNG_WRITE_SECONDS if self._is_local else HUNG_WRITE_SECONDS
        if self.disk_watchdog.longest_wait_seconds(now) >= limit:
            operation = "write"
        elif self.disk_watchdog.longest_read_seconds() >= limit:
            operation = "read"
        else:
            return usage
        return replace(
            usage, state=mds_pb2.DISK_STATE_ERROR, message=f"a {operation} has not returned for more than {limit:g} s"
        )

    def _to_wall_ms(self, monotonic: float) -> int:
        return int(1000 * (self._clock.wall() - self._clock.monotonic() + monotonic))

    async def run_housekeeping(self, interval: float = 1.0) -> None:
        """Check the disk's free space and empty its trash every `interval` seconds, until cancelled."""

        async def keep_house() -> None:
            try:
                await self._store.housekeeping()
            except DiskFailed as error:
                # This stops the server, which must not acknowledge writes on a disk that has failed.
                self._store.failed(error)

        await repeat(
            "disk housekeeping",
            keep_house,
            interval=interval,
            aligned=True,
            pause_first=True,
            log=log,
            failure="disk housekeeping failed; will retry",
        )
