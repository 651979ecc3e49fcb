"""Process chunkserver heartbeats: record the reports, and reply with orders such as "create this replica".

Orders are level-triggered. They are derived only from the records and the reports, and are repeated in every reply
until a report shows that they have taken effect.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum

import msgspec

from curve_storage.mds.context import Core
from curve_storage.mds.feature_level import check_chunkserver
from curve_storage.mds.state.records import CopysetRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology.metadata_version import NO_MARK, Lineage, Mark
from curve_storage.mds.topology.registry import Topology
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.model import StepKind
from curve_storage.mds.view.operations import Change, Finished, LeaderReport, Operator
from curve_storage.mds.view.reports import Beat, Disk, Replica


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
    """An instruction about one copyset, sent to a chunkserver in a heartbeat reply."""

    kind: OrderKind
    copyset: CopysetKey
    epoch: int
    target: int = 0
    old: int = 0
    members: tuple[int, ...] = ()


@dataclass(slots=True)
class Answer:
    """The reply to a heartbeat, before its conversion to protobuf."""

    orders: list[Order] = field(default_factory=list)
    addresses: dict[int, str] = field(default_factory=dict)
    want_full: bool = False
    retired: bool = False
    quiet: float = 0.0
    """Seconds for which the chunkserver may skip heartbeats that contain no changes."""
    mark: Mark = NO_MARK
    now_ms: int = 0
    """The cluster time in milliseconds since 1970. If it is 0, the chunkserver keeps the last time it received."""
    level: int = 0
    """The cluster's feature level."""


def _supersedes(report: LeaderReport, record: CopysetRecord) -> bool:
    """Return whether the membership that a leader reports should replace the recorded one.

    A leader reports a membership before it is committed. The end of a joint configuration is reached again under any
    later leader, but the removal of learners is not if that log entry was lost, so the record may have to go back by
    one epoch. A departing member may be needed for an election until the change has finished, so it stays in the
    record, and cannot be retired, until then.
    """
    if report.change is Change.RUNNING and report.epoch == record.epoch + 1 and not report.learners:
        return False
    undone = bool(report.learners) and report.epoch + 1 == record.epoch and set(report.voters) == set(record.members)
    return report.epoch > record.epoch or undone


class Heartbeats:
    """Applies heartbeats to the state of the MDS and builds the replies."""

    def __init__(self, core: Core, topology: Topology, lineage: Lineage) -> None:
        self._core = core
        self._topology = topology
        self._lineage = lineage

    async def report(
        self,
        chunkserver: int,
        secret: str,
        *,
        address: str,
        full: bool,
        beat: Beat,
        replicas: Sequence[tuple[CopysetKey, Replica]],
        mark: Mark = NO_MARK,
    ) -> Answer:
        """Process one heartbeat and return the reply.

        Raises:
            Unavailable: `mark`, the metadata version stored on the chunkserver's disk, is newer than the metadata.
        """
        if chunkserver not in self._core.tables.chunkservers:
            self._lineage.hear_stranger(address, mark)
        record = self._topology.authenticate(chunkserver, secret)
        check_chunkserver(self._core, beat.level, record.address)
        # The final report after a disk failure does not include the mark, so it cannot confirm the metadata.
        last_word = beat.disk is Disk.ERROR and not mark.term
        self._lineage.hear(chunkserver, mark, witness=not last_word)
        core = self._core
        now = core.clock.monotonic()
        if beat.now_ms:
            core.time.hear(record.server, beat.now_ms / 1000, self._count_servers)
        state = core.monitor.beat(chunkserver, beat, now, core.clock.wall())
        for key, replica in replicas:
            core.monitor.report(chunkserver, key, replica)
        if full:
            expected = core.tables.copysets_of.get(chunkserver, set())
            core.monitor.full_report(chunkserver, {key for key, _ in replicas}, expected, now)
        await self._topology.learn(
            record,
            address=address,
            capacity=beat.capacity,
            version=beat.version,
            level=beat.level,
            kept_ms=beat.kept_ms,
        )
        await self._topology.learn_failure(chunkserver, beat)
        await self._learn_configurations(chunkserver, [key for key, _ in replicas])
        answer = Answer(
            want_full=not state.full,
            retired=record.admin == RETIRED,
            quiet=core.monitor.quiet,
            mark=self._lineage.mark(),
            now_ms=core.now_ms() if core.knows_time() else 0,
            level=core.tables.level,
        )
        if state.full:
            self._membership_orders(chunkserver, answer)
        self._operator_orders(chunkserver, now, answer)
        self._addresses(chunkserver, answer, full=full)
        return answer

    # ---- Processing reports

    def _count_servers(self) -> int:
        return len({each.server for each in self._core.tables.chunkservers.values() if each.admin != RETIRED})

    async def _learn_configurations(self, chunkserver: int, keys: list[CopysetKey]) -> None:
        """Store the memberships that leaders report with a newer epoch, and mark new copysets as established.

        A different membership with the same epoch is a change in progress, and is ignored.
        """
        if not any(self._news(chunkserver, key) for key in keys):
            return
        async with self._core.topology:
            changed = [record for record in (self._news(chunkserver, key) for key in keys) if record is not None]
            for start in range(0, len(changed), MAX_CHANGES):
                await self._core.state.commit(*changed[start : start + MAX_CHANGES])

    def _news(self, chunkserver: int, key: CopysetKey) -> CopysetRecord | None:
        """Return the copyset's record as updated by the latest reports, or None if it is unchanged."""
        record = self._core.tables.copysets.get(key)
        if record is None:
            return None
        changed = record
        known = self._core.monitor.leaders.get(key)
        if known is not None and known.leader == chunkserver and known.voters and _supersedes(known, record):
            changed = msgspec.structs.replace(
                changed, members=tuple(sorted(known.voters)), epoch=known.epoch, established=True
            )
        elif not record.established and set(record.members).issubset(self._core.monitor.holders.get(key, ())):
            changed = msgspec.structs.replace(changed, established=True)
        return None if changed == record else changed

    # ---- Building orders

    def _membership_orders(self, chunkserver: int, answer: Answer) -> None:
        """Add orders to create the replicas that the chunkserver lacks and to delete those it no longer needs."""
        core = self._core
        state = core.monitor.servers[chunkserver]
        mine = state.replicas
        wanted = core.tables.copysets_of.get(chunkserver, set())
        versions = (core.tables.versions[chunkserver], state.version)
        if state.in_order != versions:
            for key in sorted(wanted - mine.keys()):
                record = core.tables.copysets[key]
                if not record.established and not self._may_exist(key):
                    answer.orders.append(Order(OrderKind.CREATE, key, record.epoch, members=record.members))
            for key in mine.keys() - wanted:
                ghost = core.tables.copysets.get(key)
                if key[0] in core.tables.deleted_pools:
                    answer.orders.append(Order(OrderKind.DELETE_COPYSET, key, mine[key].epoch))
                elif ghost is not None and self._is_ghost(chunkserver, mine[key], ghost):
                    answer.orders.append(Order(OrderKind.REMOVE_REPLICA, key, mine[key].epoch))
            if mine.keys() == wanted:
                # Skip this comparison until the records or the reported replicas change.
                state.in_order = versions
        for key in core.operators.by_target.get(chunkserver, ()):
            if self._to_be_blank(core.operators.running[key], chunkserver) and key not in mine:
                record = core.tables.copysets[key]
                answer.orders.append(Order(OrderKind.CREATE, key, record.epoch, members=record.members))

    def _may_exist(self, key: CopysetKey) -> bool:
        """Return whether, during a restore, the copyset may already exist although its record says otherwise.

        The backup may predate the copyset's first start, and the copyset may have different members by now.
        """
        core = self._core
        if core.tables.restore is None:
            return False
        early = core.clock.monotonic() - core.monitor.started < core.config.heartbeat.grace
        holders = core.monitor.holders.get(key, ())
        return early or any(core.monitor.servers[each].replicas[key].epoch > 1 for each in holders)

    @staticmethod
    def _to_be_blank(operator: Operator, chunkserver: int) -> bool:
        """Return whether the operation adds this chunkserver, which then needs an empty replica to be caught up."""
        return operator.step.target == chunkserver and operator.step.kind in (StepKind.ADD_PEER, StepKind.CHANGE_PEER)

    def _is_ghost(self, chunkserver: int, replica: Replica, record: CopysetRecord) -> bool:
        """Return whether a replica has been removed from its copyset and can safely be deleted.

        The current leader must report that the chunkserver is neither a member nor about to become one, in a
        configuration that is at least as new as the replica's own. Replicas of copysets that are not in the metadata
        are never deleted.
        """
        key = (record.pool, record.id)
        operator = self._core.operators.running.get(key)
        leader = self._core.monitor.leaders.get(key)
        if chunkserver in record.members or leader is None or leader.leader == chunkserver:
            return False
        if operator is not None and operator.step.target == chunkserver:
            return False
        if not self._core.monitor.leader(key, self._core.clock.monotonic()):
            return False
        return (
            leader.change is not Change.RUNNING
            and leader.epoch == record.epoch
            and leader.epoch >= replica.epoch
            and chunkserver not in leader.voters
            and chunkserver not in leader.learners
        )

    def _operator_orders(self, chunkserver: int, now: float, answer: Answer) -> None:
        """Add orders for the running operations on copysets that this chunkserver leads."""
        core = self._core
        leads, running = core.monitor.servers[chunkserver].leads, core.operators.running
        for key in sorted(running.keys() & leads) if running else ():
            report = core.monitor.leaders.get(key)
            if report is None or report.leader != chunkserver:
                continue
            operator, finished = core.operators.on_report(key, report, now)
            if finished is not None:
                self._finished(finished)
            if operator is None:
                continue
            step = operator.step
            adds = step.kind in (StepKind.ADD_PEER, StepKind.CHANGE_PEER)
            if adds and step.target not in core.monitor.holders.get(key, ()):
                # Wait until the new member has created its empty replica.
                continue
            answer.orders.append(Order(_ORDER_OF[step.kind], key, operator.epoch, target=step.target, old=step.old))

    def _finished(self, finished: Finished) -> None:
        self._core.wake.set()
        step = finished.operator.step
        self._core.on_event(
            f"operator_{finished.outcome}",
            {"copyset": step.copyset, "step": str(step), "scheduler": step.scheduler, "why": finished.why},
        )

    def _addresses(self, chunkserver: int, answer: Answer, *, full: bool) -> None:
        """Add the addresses of the chunkserver's peers if they have changed or if this is a full report.

        If a reply is lost, the chunkserver sends a full report and so receives the addresses again.
        """
        core = self._core
        state = core.monitor.servers[chunkserver]
        changing = core.operators.running.keys() & state.replicas.keys()
        changing.update(core.operators.by_target.get(chunkserver, ()))
        versions = (
            core.tables.versions[chunkserver], state.version, core.tables.address_version, frozenset(changing)
        )  # fmt: skip
        if versions == state.addressed and not full:
            return
        state.addressed = versions
        peers: set[int] = set()
        for key in core.tables.copysets_of.get(chunkserver, set()) | state.replicas.keys():
            record = core.tables.copysets.get(key)
            if record is not None:
                peers.update(record.members)
        # A membership change can outlast its operation and is recorded only when it finishes, so include the members
        # that the replicas report.
        for replica in state.replicas.values():
            peers.update(replica.voters, replica.learners)
        for key in changing:
            peers.update(core.tables.copysets[key].members)
            peers.add(core.operators.running[key].step.target)
        for peer in sorted(peers):
            address = core.tables.address_of(peer)
            if address:
                answer.addresses[peer] = address
