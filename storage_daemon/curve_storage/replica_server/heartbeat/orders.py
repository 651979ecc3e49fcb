"""Execute the orders in the MDS's replies to heartbeats: create or remove a replica, or change a copyset.

An order that does not apply is dropped, and the MDS repeats it if it is still needed. The *epoch* of a copyset is the
version of its membership, and an order names the epoch for which the MDS has planned it.

A copyset is a Raft *group*. `Copysets` lists the replicas on the disk: `by_group` has those in service, `damaged` those
that are corrupt, and `newer` those whose files a newer release has written.

A RESCUE order is for a copyset that will never regain its quorum. It makes this replica the only voter. The replica may
lack acknowledged writes, so it first commits commands that fence the copyset's former clients.
"""

from collections.abc import Callable
from typing import Any

from curve_storage.aio.tasks import TaskSet
from curve_storage.consensus.api import ConsensusHost, Role
from curve_storage.errors import CurveError, DiskFailed, NewerVersion
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.copysets import Copysets
from curve_storage.replica_server.heartbeat import reports
from curve_storage.replica_server.store import ReplicaStore
from curve_storage.telemetry import logs
from curve_storage.wire.messages import group_id

_Order = mds_pb2.CopysetOrder

log = logs.get("heartbeat")


class OrderExecutor:
    """Executes orders without waiting. Removals continue in the background, in `tasks`."""

    def __init__(self, host: ConsensusHost, copysets: Copysets[Any], store: ReplicaStore, tasks: TaskSet) -> None:
        self._host = host
        self._copysets = copysets
        self._store = store
        self._tasks = tasks
        self.rescue_commands: Callable[[mds_pb2.CopysetOrder], list[tuple[bytes, bytes]]] = lambda _order: []
        """Returns the Raft commands that fence the clients that a RESCUE order names."""

    def execute(self, order: mds_pb2.CopysetOrder) -> None:
        """Execute an order. A failure is logged, or reported to the store if the disk has caused it."""
        try:
            self._dispatch(order)
        except DiskFailed as error:
            self._store.failed(error)
        except CurveError as error:
            log.warning(
                "failed to execute an order from the MDS",
                order=order.kind,
                group=(order.pool_id, order.copyset_id),
                error=str(error),
            )

    def _dispatch(self, order: mds_pb2.CopysetOrder) -> None:
        group = group_id(order.pool_id, order.copyset_id)
        if order.kind not in _Order.Kind.values():
            raise NewerVersion(
                f"the MDS sent an order of kind {order.kind}, which is not known to this version",
                todo="Upgrade this server",
            )
        if order.kind == _Order.CREATE:
            self._copysets.create(group, reports.initial_membership(order), self._host)
            return
        if order.kind == _Order.DELETE_COPYSET:
            # The whole copyset is deleted, so a replica in service goes even if it is a voter or the leader.
            if group in self._copysets.by_group:
                self._tasks.spawn(self._remove(group))
            else:
                self._remove_if_not_member(group, order.epoch)
            return
        if order.kind == _Order.REMOVE_REPLICA:
            self._remove_if_not_member(group, order.epoch)
            return
        if group not in self._copysets.by_group:
            return
        if order.kind == _Order.RESCUE:
            self._host.rescue(group, term=order.term, epoch=order.epoch, commands=self.rescue_commands(order))
            return
        status = self._host.status(group)
        # The remaining orders are for the leader. They are obsolete if the membership has changed or is changing.
        if status.role is not Role.LEADER or order.epoch != status.membership.epoch or status.change == "running":
            return
        if order.kind == _Order.TRANSFER_LEADER:
            self._host.transfer_leader(group, order.target)
            return
        # Any other order changes the members.
        voters = reports.voters_after(order, status.membership)
        if voters is not None:
            log.info("starting a membership change ordered by the MDS", group=group, voters=voters)
            self._host.change_members(group, voters)

    def _remove_if_not_member(self, group: int, epoch: int) -> None:
        """Execute the MDS's order to delete a replica that is no longer a member of its group.

        `epoch` is the one that this replica had reported when the MDS decided that. The order is ignored if the replica
        has learned of a newer membership since, or is still a voter and the leader.
        """
        if group in self._copysets.by_group:
            status = self._host.status(group)
            # A newer membership may have added the replica to the group again. The epoch is 0 if the report had none,
            # like that of a damaged replica, and there is then nothing to compare.
            newer = epoch and epoch < status.membership.epoch
            if newer or (status.role is Role.LEADER and self._host.member_id in status.membership.voters):
                log.warning(
                    "ignoring an order to remove a replica that is still a member of its group",
                    group=group,
                    epoch=status.membership.epoch,
                )
                return
        elif group not in self._copysets.damaged and group not in self._copysets.newer:
            return
        self._tasks.spawn(self._remove(group))

    async def _remove(self, group: int) -> None:
        """Stop a replica and move its directory to this disk's own trash, without any further check."""
        try:
            await self._copysets.remove(group, self._host)
        except DiskFailed as error:
            self._store.failed(error)
        except CurveError as error:
            log.warning("failed to remove a replica", group=group, error=str(error))
