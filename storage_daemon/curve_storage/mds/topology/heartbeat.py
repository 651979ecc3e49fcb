"""Process the heartbeat of a chunkserver or metaserver: check its sender, record its report, and build the reply.

A heartbeat normally lists only the replicas that have changed. A *full* one lists all of them.

A *mark* is a version of the MDS's metadata. Each reply carries the current one, which the chunkserver stores on its
disk and sends back. A mark that is newer than the metadata shows that etcd has lost changes. A chunkserver whose mark
fits is a *witness*, and a new MDS leader needs some before it serves volumes (see `metadata_version`).

In a *rescue*, an administrator declares disks permanently *lost*, and their copysets continue without them. Replies
tell every chunkserver which disks are lost, and its heartbeats repeat that list. `context.monitor` holds the reports in
memory.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from curve_storage.mds.context import MdsContext
from curve_storage.mds.feature_level import check_chunkserver
from curve_storage.mds.snapshots.usage import SpaceMeter
from curve_storage.mds.state.records import ChunkServerRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology import memberships
from curve_storage.mds.topology.admin_state import AdminStates
from curve_storage.mds.topology.metadata_mark import NO_MARK, MetadataMark
from curve_storage.mds.topology.metadata_version import MetadataVersionGuard
from curve_storage.mds.topology.orders import Order, OrderPlanner
from curve_storage.mds.topology.registry import TopologyRegistry
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.reports import DiskState, ReplicaReport, ServerReport
from curve_storage.mds.view.space_reserve import SpaceReserve


@dataclass(slots=True)
class HeartbeatResult:
    """The reply to a heartbeat, before its conversion to protobuf."""

    orders: list[Order] = field(default_factory=list)
    """Instructions about copysets, such as to create a replica, change the members or transfer the leadership."""
    addresses: dict[int, str] = field(default_factory=dict)
    """The addresses of the chunkserver's peers by ID, or nothing if it has them already."""
    want_full: bool = False
    retired: bool = False
    lost: list[int] = field(default_factory=list)
    """The members that were declared lost, as far as the chunkserver does not know that yet."""
    quiet: float = 0.0
    """Seconds for which the chunkserver may skip heartbeats that contain no changes."""
    mark: MetadataMark = NO_MARK
    now_ms: int = 0
    """The cluster time in milliseconds since 1970. If it is 0, the chunkserver keeps the last time it received."""
    level: int = 0
    """The cluster's feature level."""
    reserve: SpaceReserve = field(default_factory=SpaceReserve)
    """The volumes that get no more space on nearly full disks, and those disks."""


class Rescue(Protocol):
    """What heartbeats need of `rescue.procedure.RescueProcedure`."""

    async def declare_lost(self, members: Iterable[int]) -> None: ...

    def orders_for(self, chunkserver: int) -> list[Order]: ...


class HeartbeatHandler:
    """Applies heartbeats to the state of the MDS and builds the replies."""

    def __init__(
        self,
        context: MdsContext,
        topology: TopologyRegistry,
        admin_states: AdminStates,
        version_guard: MetadataVersionGuard,
        meter: SpaceMeter,
        rescue: Rescue,
        wake_schedulers: Callable[[], None],
    ) -> None:
        self._context = context
        self._meter = meter
        self._rescue = rescue
        self._orders = OrderPlanner(context, wake_schedulers)
        self._admin_states = admin_states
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
        context = self._context
        self._topology.reject_foreign_disk(chunkserver, secret, address=address, mark=mark)
        if chunkserver in context.tables.lost:
            # Its copysets have continued without it, so ignore its reports and tell it that it is lost.
            return HeartbeatResult(retired=True, lost=[chunkserver])
        record = self._check_sender(chunkserver, secret, address=address, beat=beat, mark=mark)
        keys = [key for key, _ in replicas]
        now = context.clock.monotonic()
        if beat.now_ms:
            # The sender's wall clock is one vote on the cluster time.
            context.clock.record_sample(record.server, beat.now_ms / 1000, self._count_servers)
        state = context.monitor.on_heartbeat(chunkserver, beat, now, context.clock.wall())
        if beat.disk is DiskState.ERROR:
            # The disk's other processes are killed without a report of their own.
            for process in context.tables.processes_of(chunkserver):
                context.monitor.on_heartbeat(process.id, beat, now, context.clock.wall())
        for key, replica in replicas:
            context.monitor.report(chunkserver, key, replica)
        if full:
            expected = context.tables.copysets_of.get(chunkserver, set())
            context.monitor.full_report(chunkserver, set(keys), expected, now)
        await self._topology.update_from_heartbeat(
            record,
            address=address,
            capacity=beat.capacity,
            version=beat.version,
            level=beat.level,
            kept_ms=beat.kept_ms,
        )
        await self._admin_states.record_disk_failure(chunkserver, beat)
        # The sender knows of lost disks that the MDS does not, if the metadata is from a backup before the rescue.
        if forgotten := beat.lost - context.tables.lost:
            await self._rescue.declare_lost(forgotten)
        # Record in etcd the membership changes that the replicas have reported.
        await memberships.store_reported(context, chunkserver, keys)
        reply = HeartbeatResult(
            want_full=not state.has_full_report,
            retired=record.admin == RETIRED,
            lost=sorted(context.tables.lost - beat.lost),
            quiet=context.monitor.quiet,
            mark=self._version_guard.mark(),
            now_ms=context.now_ms() if context.is_time_trusted() else 0,
            level=context.tables.level,
            reserve=self._meter.reserve,
        )
        # The reply has a mark only once the metadata has been confirmed.
        reply.orders = self._orders.plan(chunkserver, now, is_confirmed=reply.mark != NO_MARK)
        reply.orders += self._rescue.orders_for(chunkserver)
        self._add_addresses(chunkserver, reply, full=full)
        return reply

    def _check_sender(
        self, chunkserver: int, secret: str, *, address: str, beat: ServerReport, mark: MetadataMark
    ) -> ChunkServerRecord:
        """Return the sender's record, after checking its secret, its feature level and its mark."""
        if chunkserver not in self._context.tables.chunkservers:
            # A disk of this cluster that has no record can show that etcd has lost changes. Check that before
            # `authenticate` rejects it.
            self._version_guard.check_unknown_disk(address, mark)
        record = self._topology.authenticate(chunkserver, secret)
        check_chunkserver(self._context, beat.level, record.address)
        # A chunkserver that cannot read its failed disk sends an empty mark in its final report, so it is no witness.
        has_mark = mark.term != NO_MARK.term
        is_failure_report = beat.disk is DiskState.ERROR and not has_mark
        self._version_guard.check_mark(chunkserver, mark, witness=not is_failure_report)
        return record

    def _count_servers(self) -> int:
        return len({each.server for each in self._context.tables.chunkservers.values() if each.admin != RETIRED})

    def _add_addresses(self, chunkserver: int, reply: HeartbeatResult, *, full: bool) -> None:
        """Add the addresses of the chunkserver's peers if they have changed or if this is a full report.

        If a reply is lost, the chunkserver sends a full report and so receives the addresses again.
        """
        context = self._context
        state = context.monitor.servers[chunkserver]
        # The copysets with a membership change or leader transfer that involves this chunkserver.
        changing = context.operations.running.keys() & state.replicas.keys()
        changing.update(context.operations.by_target.get(chunkserver, ()))
        holders = context.monitor.holders
        leaderless = state.replicas.keys() & context.monitor.leaderless
        # If none of these has changed, the chunkserver has the addresses already.
        versions = (
            context.tables.versions[chunkserver],  # Counts changes to the recorded members of its copysets.
            state.version,  # Counts changes to the set of replicas that it reports.
            context.tables.address_version,  # Counts changes to the address of any chunkserver.
            frozenset(changing),
            frozenset(holder for key in leaderless for holder in holders[key]),
        )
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
        for key, replica in state.replicas.items():
            # The replica may have missed a change, and must still answer the new member that asks for its vote.
            peers.update(replica.voters, replica.learners, holders[key])
        for key in changing:
            peers.update(context.tables.copysets[key].members)
            peers.add(context.operations.running[key].step.target)
        for peer in sorted(peers):
            address = context.tables.address_of(peer)
            if address:
                reply.addresses[peer] = address
