"""Decide which orders, such as "create this replica", a chunkserver gets in the reply to its heartbeat.

Orders are level-triggered. They are derived only from the records and the reports, and are repeated in every reply
until a report shows that they have taken effect.

An *operation* is a membership change or leader transfer that a scheduler has started. An *epoch* is that of a copyset's
membership, which starts at 1 and increases with every completed change. `monitor.holders` lists the chunkservers
that report each copyset. A *lost* copyset is one that was given up because no replica had survived.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import CopysetRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology import new_copysets
from curve_storage.mds.view.model import StepKind
from curve_storage.mds.view.operations import ChangeState, FinishedOperation
from curve_storage.mds.view.reports import ReplicaReport


class OrderKind(Enum):
    """What a chunkserver is ordered to do with a copyset. The values match `CopysetOrder.Kind` in mds.proto.

    REMOVE_REPLICA deletes the local replica of a former member, and DELETE_COPYSET that of a deleted pool or a lost
    copyset. The `_PEER` orders change the membership, and go to the leader. RESCUE makes a replica the only voter; see
    `mds.rescue`.
    """

    CREATE = 0
    REMOVE_REPLICA = 1
    TRANSFER_LEADER = 2
    ADD_PEER = 3
    REMOVE_PEER = 4
    CHANGE_PEER = 5
    DELETE_COPYSET = 6
    RESCUE = 7


_ADDS_MEMBER = (StepKind.ADD_PEER, StepKind.CHANGE_PEER)
_ORDER_OF = {
    StepKind.TRANSFER_LEADER: OrderKind.TRANSFER_LEADER,
    StepKind.ADD_PEER: OrderKind.ADD_PEER,
    StepKind.REMOVE_PEER: OrderKind.REMOVE_PEER,
    StepKind.CHANGE_PEER: OrderKind.CHANGE_PEER,
}


class RescuedPartition(NamedTuple):
    """A partition of a file system in a copyset that is being rescued, and the mounts that it must refuse."""

    filesystem: int
    number: int
    mounts: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Order:
    """An instruction about one copyset, sent to a chunkserver in a heartbeat reply.

    Attributes:
        target: The member to add, to remove or to make the leader.
        old: For CHANGE_PEER, the member that `target` replaces.
        members: For CREATE, the copyset's members.
        term: For RESCUE, the Raft term in which the survivor continues.
        volume_epochs, partitions: For RESCUE, the clients to fence: each volume's ID and epoch, and the mounts.
    """

    kind: OrderKind
    copyset: CopysetKey
    epoch: int
    target: int = 0
    old: int = 0
    members: tuple[int, ...] = ()
    term: int = 0
    volume_epochs: tuple[tuple[int, int], ...] = ()
    partitions: tuple[RescuedPartition, ...] = ()


class OrderPlanner:
    """Derives the orders for a chunkserver that has just reported."""

    def __init__(self, context: MdsContext, wake_schedulers: Callable[[], None]) -> None:
        self._context = context
        self._wake_schedulers = wake_schedulers

    def plan(self, chunkserver: int, now: float, *, is_confirmed: bool) -> list[Order]:
        """Return the orders for a chunkserver, and finish the operations that its report shows to be over.

        `is_confirmed` says that enough disks have shown the metadata to be up to date. No voter is created before that.
        """
        orders: list[Order] = []
        # Until the chunkserver has listed all its replicas once, one that seems to be missing may exist.
        if self._context.monitor.servers[chunkserver].has_full_report:
            orders += self._reconcile_replicas(chunkserver, is_confirmed=is_confirmed)
            orders += self._create_joining_replicas(chunkserver)
        orders += self._advance_operations(chunkserver, now)
        return orders

    def _reconcile_replicas(self, chunkserver: int, *, is_confirmed: bool) -> Iterator[Order]:
        """Yield the orders to create the replicas of new copysets, and to delete obsolete replicas."""
        context = self._context
        state = context.monitor.servers[chunkserver]
        reported = state.replicas
        assigned = context.tables.copysets_of.get(chunkserver, set())
        # These counters increase when the assigned and the reported replicas change, respectively.
        versions = (context.tables.versions[chunkserver], state.version)
        if state.reconciled_versions == versions:
            return
        for key in sorted(assigned - reported.keys()):
            record = context.tables.copysets[key]
            # Only a new copyset gets empty voters, and never during a restore of the metadata.
            if is_confirmed and new_copysets.may_create_voters(context.tables, record):
                yield Order(OrderKind.CREATE, key, record.epoch, members=record.members)
        for key in reported.keys() - assigned:
            pool_id, _ = key
            unassigned = context.tables.copysets.get(key)
            if pool_id in context.tables.deleted_pools or self._is_remnant(chunkserver, key, reported[key]):
                yield Order(OrderKind.DELETE_COPYSET, key, reported[key].epoch)
            elif unassigned is not None and self._is_stale_replica(chunkserver, reported[key], unassigned):
                yield Order(OrderKind.REMOVE_REPLICA, key, reported[key].epoch)
        # Skip this comparison in later heartbeats only if nothing is left to do, because orders must be repeated.
        if reported.keys() == assigned:
            state.reconciled_versions = versions

    def _create_joining_replicas(self, chunkserver: int) -> Iterator[Order]:
        """Yield the orders to create an empty replica of each copyset to which an operation adds the chunkserver.

        The chunkserver is not among `record.members` yet. Its replica therefore starts as a learner, which cannot vote,
        and is safe to create at any time.
        """
        context = self._context
        reported = context.monitor.servers[chunkserver].replicas
        for key in context.operations.by_target.get(chunkserver, ()):
            step = context.operations.running[key].step
            if step.kind in _ADDS_MEMBER and key not in reported:
                record = context.tables.copysets[key]
                yield Order(OrderKind.CREATE, key, record.epoch, members=record.members)

    def _is_remnant(self, chunkserver: int, key: CopysetKey, replica: ReplicaReport) -> bool:
        """Return whether a replica belongs to a lost copyset, and is corrupt, empty or was never completed.

        An intact replica may still turn up after its copyset was given up. It is the last copy of the data, and is
        never deleted.
        """
        # `outgoing` are the old voters during a membership change. A replica that is no voter was still catching up.
        is_voter = chunkserver in replica.voters or chunkserver in replica.outgoing
        return key in self._context.tables.lost_copysets and (replica.corrupt or replica.is_unused or not is_voter)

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

    def _advance_operations(self, chunkserver: int, now: float) -> Iterator[Order]:
        """Yield the orders for the unfinished operations on the copysets that this chunkserver leads."""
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
            if step.kind in _ADDS_MEMBER and step.target not in context.monitor.holders.get(key, ()):
                # Wait until the new member has created its empty replica.
                continue
            yield Order(_ORDER_OF[step.kind], key, operation.epoch, target=step.target, old=step.old)

    def _on_operation_finished(self, finished: FinishedOperation) -> None:
        self._wake_schedulers()
        step = finished.operation.step
        self._context.on_event(
            f"operator_{finished.outcome}",
            {"copyset": step.copyset, "step": str(step), "scheduler": step.scheduler, "why": finished.why},
        )
