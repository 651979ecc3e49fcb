"""Process chunkserver heartbeats: record the reports, and reply with orders such as "create this replica".

Orders are level-triggered. They are derived only from the records and the reports, and are repeated in every reply
until a report shows that they have taken effect.

A heartbeat normally lists only the replicas that have changed. A *full* one lists all, and only after that can the MDS
tell that a replica is missing. In this module, an *epoch* is that of a copyset's configuration, which starts at 1 and
increases with every completed membership change. An *operation* is a change that a scheduler has started. A new copyset
is *established* once all its initial members have reported their replicas.

A *mark* is a version of the MDS's metadata. Each reply carries the current one, which the chunkserver stores on its
disk and sends back. A mark that is newer than the metadata shows that etcd has lost changes. A chunkserver whose mark
fits is a *witness*, and a new MDS leader needs some before it serves volumes (see `metadata_version`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum

import msgspec

from curve_storage.mds.context import MdsContext
from curve_storage.mds.feature_level import check_chunkserver
from curve_storage.mds.snapshots.usage import SpaceMeter
from curve_storage.mds.state.records import CopysetRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology.metadata_version import NO_MARK, MetadataMark, MetadataVersionGuard
from curve_storage.mds.topology.registry import TopologyRegistry
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.model import StepKind
from curve_storage.mds.view.operations import ChangeState, FinishedOperation, LeaderReport, Operation
from curve_storage.mds.view.reports import DiskState, ReplicaReport, ServerReport
from curve_storage.mds.view.space_reserve import SpaceReserve


class OrderKind(Enum):
    """What a chunkserver is ordered to do with a copyset. The values match `CopysetOrder.Kind` in mds.proto."""

    CREATE = 0
    REMOVE_REPLICA = 1
    TRANSFER_LEADER = 2
    ADD_PEER = 3
    REMOVE_PEER = 4
    CHANGE_PEER = 5
    DELETE_COPYSET = 6


_ORDER_OF = {
    StepKind.TRANSFER_LEADER: OrderKind.TRANSFER_LEADER,
    StepKind.ADD_PEER: OrderKind.ADD_PEER,
    StepKind.REMOVE_PEER: OrderKind.REMOVE_PEER,
    StepKind.CHANGE_PEER: OrderKind.CHANGE_PEER,
}


@dataclass(frozen=True, slots=True)
class Order:
    """An instruction about one copyset, sent to a chunkserver in a heartbeat reply.

    Attributes:
        target: The member to add, to remove or to make the leader.
        old: For CHANGE_PEER, the member that `target` replaces.
        members: For CREATE, the copyset's members.
    """

    kind: OrderKind
    copyset: CopysetKey
    epoch: int
    target: int = 0
    old: int = 0
    members: tuple[int, ...] = ()


@dataclass(slots=True)
class HeartbeatResult:
    """The reply to a heartbeat, before its conversion to protobuf."""

    orders: list[Order] = field(default_factory=list)
    addresses: dict[int, str] = field(default_factory=dict)
    want_full: bool = False
    retired: bool = False
    quiet: float = 0.0
    """Seconds for which the chunkserver may skip heartbeats that contain no changes."""
    mark: MetadataMark = NO_MARK
    now_ms: int = 0
    """The cluster time in milliseconds since 1970. If it is 0, the chunkserver keeps the last time it received."""
    level: int = 0
    """The cluster's feature level."""
    reserve: SpaceReserve = field(default_factory=SpaceReserve)


def _supersedes(report: LeaderReport, record: CopysetRecord) -> bool:
    """Return whether the membership that a copyset's leader reports should replace the one stored in etcd.

    A higher epoch normally wins. But a leader reports a membership as soon as it is in its log, before it is committed.
    Replacing member 3 with member 4 gives these reports, if the record has epoch 7:

        Membership                     Epoch  Change   Stored
        1, 2, 3 and the learner 4      7      RUNNING  no
        joint: 1, 2, 3 and 1, 2, 4     7      RUNNING  no
        1, 2, 4, not yet committed     8      RUNNING  no (the first rule below)
        1, 2, 4, committed             8      DONE     yes

    A change that only removes leftover learners increases the epoch too.
    """
    # The third row. Member 3 may still be needed for an election, so it stays in the record, which keeps it from being
    # retired. With learners, the report is from the next change, so epoch 8 is committed.
    if report.change is ChangeState.RUNNING and report.epoch == record.epoch + 1 and not report.learners:
        return False
    # The first rule misses a new leader that has inherited an uncommitted removal of learners, because it does not
    # report RUNNING. That removal is stored, and can still be lost in another election. The next leader then reports
    # the previous epoch, the same voters and the learners, and the record must go back. A change of the voters needs no
    # such rule, because any later leader completes a joint membership.
    undone = bool(report.learners) and report.epoch + 1 == record.epoch and set(report.voters) == set(record.members)
    return report.epoch > record.epoch or undone


class HeartbeatHandler:
    """Applies heartbeats to the state of the MDS and builds the replies."""

    def __init__(
        self,
        context: MdsContext,
        topology: TopologyRegistry,
        version_guard: MetadataVersionGuard,
        meter: SpaceMeter,
        wake_schedulers: Callable[[], None],
    ) -> None:
        self._context = context
        self._meter = meter
        self._wake_schedulers = wake_schedulers
        self._topology = topology
        self._version_guard = version_guard

    async def report(
        self,
        chunkserver: int,
        secret: str,
        *,
        address: str,
        full: bool,
        beat: ServerReport,
        replicas: Sequence[tuple[CopysetKey, ReplicaReport]],
        mark: MetadataMark = NO_MARK,
    ) -> HeartbeatResult:
        """Process one heartbeat and return the reply.

        Raises:
            Unavailable: `mark`, the metadata version stored on the chunkserver's disk, is newer than the metadata.
        """
        if chunkserver not in self._context.tables.chunkservers:
            # A disk of this cluster that has no record can show that etcd has lost changes. Check that before
            # `authenticate` rejects it.
            self._version_guard.check_unknown_disk(address, mark)
        record = self._topology.authenticate(chunkserver, secret)
        check_chunkserver(self._context, beat.level, record.address)
        # A chunkserver whose disk has failed sends an empty mark in its final report, so it is no witness. A real mark
        # names the leadership term of the MDS that issued it, which is never 0.
        is_failure_report = beat.disk is DiskState.ERROR and not mark.term
        self._version_guard.check_mark(chunkserver, mark, witness=not is_failure_report)
        context = self._context
        now = context.clock.monotonic()
        if beat.now_ms:
            context.clock.record_sample(record.server, beat.now_ms / 1000, self._count_servers)
        state = context.monitor.on_heartbeat(chunkserver, beat, now, context.clock.wall())
        for key, replica in replicas:
            context.monitor.report(chunkserver, key, replica)
        if full:
            expected = context.tables.copysets_of.get(chunkserver, set())
            context.monitor.full_report(chunkserver, {key for key, _ in replicas}, expected, now)
        await self._topology.update_from_heartbeat(
            record,
            address=address,
            capacity=beat.capacity,
            version=beat.version,
            level=beat.level,
            kept_ms=beat.kept_ms,
        )
        await self._topology.record_disk_failure(chunkserver, beat)
        # A local pool can be abandoned while its disk is down. The disk is then retired, but with `may_return`. It is
        # readmitted once it has deleted that pool's replicas, which shows that it works. Replicas of other pools are no
        # obstacle: after a restore of the metadata, the disk may already belong to a later pool.
        if record.may_return and full and beat.disk is not DiskState.ERROR:
            # `deleting` is set when a deletion begins, and stays set when the record moves to `deleted_pools`.
            pools = (*context.tables.pools.values(), *context.tables.deleted_pools.values())
            if {pool.id for pool in pools if pool.deleting}.isdisjoint(key[0] for key, _ in replicas):
                record = await self._topology.readmit(chunkserver)
        await self._store_memberships(chunkserver, [key for key, _ in replicas])
        reply = HeartbeatResult(
            want_full=not state.has_full_report,
            retired=record.admin == RETIRED,
            quiet=context.monitor.quiet,
            mark=self._version_guard.mark(),
            now_ms=context.now_ms() if context.is_time_trusted() else 0,
            level=context.tables.level,
            reserve=self._meter.reserve,
        )
        # Until a full report has arrived, a replica that seems to be missing may just not have been listed.
        if state.has_full_report:
            self._add_membership_orders(chunkserver, reply)
        self._add_operation_orders(chunkserver, now, reply)
        self._add_addresses(chunkserver, reply, full=full)
        return reply

    # ---- Processing reports

    def _count_servers(self) -> int:
        return len({each.server for each in self._context.tables.chunkservers.values() if each.admin != RETIRED})

    async def _store_memberships(self, chunkserver: int, keys: list[CopysetKey]) -> None:
        """Store in etcd the copyset memberships that Raft leaders report with a newer configuration epoch.

        A different membership with the same epoch is a change in progress, and is ignored. A new copyset is marked as
        established once all of its members have reported their replicas.
        """
        # Most heartbeats change nothing, and need not wait for the lock. The others are examined again under it.
        if not any(self._updated_record(chunkserver, key) for key in keys):
            return
        async with self._context.topology_lock:
            changed = [
                record for record in (self._updated_record(chunkserver, key) for key in keys) if record is not None
            ]
            await self._context.state.commit_in_batches(changed)

    def _updated_record(self, chunkserver: int, key: CopysetKey) -> CopysetRecord | None:
        """Return the copyset's record as updated by the latest reports, or None if it is unchanged."""
        record = self._context.tables.copysets.get(key)
        if record is None:
            return None
        changed = record
        known = self._context.monitor.leaders.get(key)
        if known is not None and known.leader == chunkserver and known.voters and _supersedes(known, record):
            changed = msgspec.structs.replace(
                changed, members=tuple(sorted(known.voters)), epoch=known.epoch, established=True
            )
        elif not record.established and set(record.members).issubset(self._context.monitor.holders.get(key, ())):
            changed = msgspec.structs.replace(changed, established=True)
        return None if changed == record else changed

    # ---- Building orders

    def _add_membership_orders(self, chunkserver: int, reply: HeartbeatResult) -> None:
        """Instruct the chunkserver, in the reply, to create missing replicas and to delete obsolete ones."""
        context = self._context
        state = context.monitor.servers[chunkserver]
        reported = state.replicas
        assigned = context.tables.copysets_of.get(chunkserver, set())
        # These counters increase when the assigned and the reported replicas change, respectively.
        versions = (context.tables.versions[chunkserver], state.version)
        if state.reconciled_versions != versions:
            for key in sorted(assigned - reported.keys()):
                record = context.tables.copysets[key]
                # Only a new copyset is created with its initial voters. A replica that is missing later has lost its
                # data and its votes, and must be rebuilt by a membership change.
                if not record.established and not self._may_exist(key):
                    reply.orders.append(Order(OrderKind.CREATE, key, record.epoch, members=record.members))
            for key in reported.keys() - assigned:
                unassigned = context.tables.copysets.get(key)
                if key[0] in context.tables.deleted_pools:
                    reply.orders.append(Order(OrderKind.DELETE_COPYSET, key, reported[key].epoch))
                elif unassigned is not None and self._is_stale_replica(chunkserver, reported[key], unassigned):
                    reply.orders.append(Order(OrderKind.REMOVE_REPLICA, key, reported[key].epoch))
            if reported.keys() == assigned:
                # Skip this comparison until the records or the reported replicas change.
                state.reconciled_versions = versions
        # A chunkserver that joins a copyset is not among `record.members`. Its empty replica therefore starts as a
        # learner, which cannot vote, and is safe to create at any time.
        for key in context.operations.by_target.get(chunkserver, ()):
            if self._needs_empty_replica(context.operations.running[key], chunkserver) and key not in reported:
                record = context.tables.copysets[key]
                reply.orders.append(Order(OrderKind.CREATE, key, record.epoch, members=record.members))

    def _may_exist(self, key: CopysetKey) -> bool:
        """Return whether a copyset that the restored metadata lists as not yet created may in fact exist already.

        Creating it again would start a second Raft group, of empty replicas, under the same ID.

        The backup may predate the copyset's first start, and the copyset may have different members by now. The result
        is always False if no restore is running.
        """
        context = self._context
        if context.tables.restore is None:
            return False
        early = context.clock.monotonic() - context.monitor.started < context.config.heartbeat.grace
        holders = context.monitor.holders.get(key, ())
        # Either the reports have not all arrived yet, or one shows that the membership has changed since the start.
        return early or any(context.monitor.servers[each].replicas[key].epoch > 1 for each in holders)

    @staticmethod
    def _needs_empty_replica(operation: Operation, chunkserver: int) -> bool:
        """Return whether the operation adds this chunkserver to a copyset, so that it must create an empty replica."""
        return operation.step.target == chunkserver and operation.step.kind in (StepKind.ADD_PEER, StepKind.CHANGE_PEER)

    def _is_stale_replica(self, chunkserver: int, replica: ReplicaReport, record: CopysetRecord) -> bool:
        """Return whether a replica has been removed from its copyset and can safely be deleted.

        The current leader must report that the chunkserver is neither a member nor about to become one, in a
        configuration that is at least as new as the replica's own. Replicas of copysets that are not in the metadata
        are never deleted.
        """
        key = (record.pool, record.id)
        operation = self._context.operations.running.get(key)
        leader = self._context.monitor.leaders.get(key)
        if chunkserver in record.members or leader is None or leader.leader == chunkserver:
            return False
        if operation is not None and operation.step.target == chunkserver:
            return False
        # `leader` is only the last report. It may be outdated if its sender is no longer online.
        if not self._context.monitor.leader(key, self._context.clock.monotonic()):
            return False
        return (
            leader.change is not ChangeState.RUNNING
            and leader.epoch == record.epoch
            and leader.epoch >= replica.epoch
            and chunkserver not in leader.voters
            and chunkserver not in leader.learners
        )

    def _add_operation_orders(self, chunkserver: int, now: float, reply: HeartbeatResult) -> None:
        """Add to the reply the pending membership and leader changes of the copysets that this chunkserver leads."""
        context = self._context
        leads = context.monitor.servers[chunkserver].leads
        running = context.operations.running
        for key in sorted(running.keys() & leads) if running else ():
            report = context.monitor.leaders.get(key)
            if report is None or report.leader != chunkserver:
                continue
            operation, finished = context.operations.on_report(key, report, now)
            if finished is not None:
                self._on_operation_finished(finished)
            if operation is None:
                continue
            step = operation.step
            adds = step.kind in (StepKind.ADD_PEER, StepKind.CHANGE_PEER)
            if adds and step.target not in context.monitor.holders.get(key, ()):
                # Wait until the new member has created its empty replica.
                continue
            reply.orders.append(Order(_ORDER_OF[step.kind], key, operation.epoch, target=step.target, old=step.old))

    def _on_operation_finished(self, finished: FinishedOperation) -> None:
        self._wake_schedulers()
        step = finished.operation.step
        self._context.on_event(
            f"operator_{finished.outcome}",
            {"copyset": step.copyset, "step": str(step), "scheduler": step.scheduler, "why": finished.why},
        )

    def _add_addresses(self, chunkserver: int, reply: HeartbeatResult, *, full: bool) -> None:
        """Add the addresses of the chunkserver's peers if they have changed or if this is a full report.

        If a reply is lost, the chunkserver sends a full report and so receives the addresses again.
        """
        context = self._context
        state = context.monitor.servers[chunkserver]
        changing = context.operations.running.keys() & state.replicas.keys()
        changing.update(context.operations.by_target.get(chunkserver, ()))
        versions = (
            context.tables.versions[chunkserver], state.version, context.tables.address_version, frozenset(changing)
        )  # fmt: skip
        if versions == state.address_versions and not full:
            return
        state.address_versions = versions
        peers: set[int] = set()
        for key in context.tables.copysets_of.get(chunkserver, set()) | state.replicas.keys():
            record = context.tables.copysets.get(key)
            if record is not None:
                peers.update(record.members)
        # A membership change can outlast its operation and is recorded only when it finishes, so include the members
        # that the replicas report.
        for replica in state.replicas.values():
            peers.update(replica.voters, replica.learners)
        for key in changing:
            peers.update(context.tables.copysets[key].members)
            peers.add(context.operations.running[key].step.target)
        for peer in sorted(peers):
            address = context.tables.address_of(peer)
            if address:
                reply.addresses[peer] = address
