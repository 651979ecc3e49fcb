"""Drain, retire and reactivate chunkservers and metaservers. All changes are made under the topology lock.

The administrative state of a disk is `ChunkServerRecord.admin`:

    From       To         When
    READWRITE  PENDING    An administrator drains it, or it has failed repeatedly.
    PENDING    READWRITE  An administrator activates it.
    either     RETIRED    It has no replicas, and none is being moved to it.

Retirement is permanent.

If several processes serve a disk, each change applies to all of them in one transaction.
"""

from dataclasses import replace

import msgspec

from curve_storage.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    Unavailable,
)
from curve_storage.mds.context import MdsContext
from curve_storage.mds.schedulers import relocation
from curve_storage.mds.state.records import BLOCK, ChunkServerRecord
from curve_storage.mds.topology import pending_moves
from curve_storage.mds.topology.registry import with_state_of_disk
from curve_storage.mds.view import failing_disks
from curve_storage.mds.view.builder import PENDING, READWRITE, RETIRED, build_view
from curve_storage.mds.view.reports import ServerReport
from curve_storage.untrusted import shell_word


class AdminStates:
    """Changes the administrative state of chunkservers and metaservers."""

    def __init__(self, context: MdsContext) -> None:
        self._context = context

    async def set_state(self, chunkserver: int, admin: int, *, require_destination: bool = False) -> None:
        """Activate (READWRITE), drain (PENDING) or retire (RETIRED) a chunkserver.

        Activating it, even if it is active, also forgives its failures, and resets `kept_ms`, the counter by which the
        MDS detects that the disk was reverted to an older copy of itself.

        With `require_destination`, a drain that could not finish with the present chunkservers is refused.
        """
        async with self._context.topology_lock:
            processes = self._context.tables.processes_of(chunkserver)
            if not processes:
                raise NotFound(
                    "no such chunkserver", where=f"chunkserver {chunkserver}", todo="List them: curve chunkserver list"
                )
            record = processes[0]
            has_history_to_clear = admin == READWRITE and any(each.disk_failures or each.kept_ms for each in processes)
            if record.admin == admin and not has_history_to_clear:
                return
            if record.admin == RETIRED:
                raise FailedPrecondition(
                    f"chunkserver {chunkserver} is permanently retired",
                    where=record.address,
                    todo="Empty its data directory and start it, so that it registers as a new chunkserver",
                )
            if admin == RETIRED:
                for each in processes:
                    self._check_empty(each)
            if admin not in (READWRITE, PENDING, RETIRED):
                raise InvalidArgument(
                    f"the requested chunkserver state {admin} is not known", where=record.address, todo=""
                )
            if admin == PENDING and require_destination:
                self._check_destination(record)
            if admin == READWRITE:
                processes = [
                    msgspec.structs.replace(failing_disks.clear_failures(each), kept_ms=0) for each in processes
                ]
            await self._context.state.commit(*(msgspec.structs.replace(each, admin=admin) for each in processes))
            self._context.on_event("chunkserver_state_changed", {"chunkserver": chunkserver, "admin": admin})

    def _check_empty(self, record: ChunkServerRecord) -> None:
        """Raise an error if a chunkserver has replicas, or may be about to get one."""
        chunkserver = record.disk_id
        copysets = len(self._context.tables.copysets_on_disk(chunkserver))
        if copysets:
            raise FailedPrecondition(
                f"chunkserver {chunkserver} still holds {copysets} copysets",
                where=record.address,
                todo=f"Run `curve chunkserver drain {shell_word(chunkserver)}` and wait until it is empty",
            )
        if pending_moves.reports_missing(self._context, record.id):
            raise Unavailable(
                f"cannot retire chunkserver {chunkserver} yet: this MDS has just become leader and does not know "
                "whether a replica is being moved to it",
                where=record.address,
                todo="Retry in a few seconds",
            )
        if pending_moves.is_move_target(self._context, record.id):
            raise FailedPrecondition(
                f"a copyset is being moved to chunkserver {chunkserver}",
                where=record.address,
                todo=f"Run `curve chunkserver drain {shell_word(chunkserver)}`: it is retired when it is empty",
            )

    def _check_destination(self, record: ChunkServerRecord) -> None:
        """Raise FailedPrecondition if no other chunkserver can take some of this one's replicas."""
        context = self._context
        now = self._context.clock.monotonic()
        if any(map(context.is_lost_local, context.tables.copysets_of.get(record.id, ()))):
            raise FailedPrecondition(
                f"cannot drain chunkserver {record.id}: it is out of service, and has the only replica of its data",
                where=record.address,
                todo=f"Start it. If its disk is permanently lost: curve rescue {shell_word(record.disk_id)}",
            )
        # Running moves (`steps`) and the limit on concurrent copies (`per_node`) only delay a drain, and are ignored.
        view = build_view(context.tables, context.monitor, steps={}, now=now, per_node=1)
        processes = [each.id for each in context.tables.processes_of(record.id)]
        for process in processes:
            view.nodes[process] = replace(view.nodes[process], draining=True)
        immovable = [group for process in processes for group in relocation.find_immovable(view, process)]
        if not immovable:
            return
        kind = "chunkserver" if record.kind == BLOCK else "metaserver"
        # A new MDS leader gives the chunkservers a grace period in which to report.
        if context.monitor.in_grace(list(view.nodes), now):
            raise Unavailable(
                f"cannot drain {kind} {record.id} yet: this MDS has just become leader and does not know which "
                f"{kind}s can take its replicas",
                where=record.address,
                todo="Retry in a few seconds",
            )
        place = f"pool {record.pool}" if record.is_local else f"zone {record.zone} or in a new zone"
        raise FailedPrecondition(
            f"cannot drain {kind} {record.id}: no other {kind} is online, has space and is in a suitable zone for "
            f"{len(immovable)} of its copysets",
            where=record.address,
            todo=f"Add or start a {kind} in {place}. To let the drain wait for one, run: "
            f"curve chunkserver drain {shell_word(record.id)} --force",
        )

    async def retire_drained(self) -> list[int]:
        """Retire the draining chunkservers that are empty, and return their IDs.

        Retirement is permanent, so it applies only where an administrator requested the drain. A disk that was drained
        because of repeated failures may turn out to be healthy, and its chunkserver must be able to start again.
        """
        retired = []
        for processes in self._context.tables.disks():
            record = processes[0]
            is_drain_requested = record.admin == PENDING and not failing_disks.is_failing(record)
            if is_drain_requested and all(self._is_certainly_empty(each.id) for each in processes):
                await self.set_state(record.id, RETIRED)
                retired.append(record.id)
        return retired

    def _is_certainly_empty(self, chunkserver: int) -> bool:
        # The records show a new member only once its move has finished. A disk that looks empty may therefore already
        # have a vote that a copyset needs, until the reports rule that out.
        context = self._context
        return not (
            context.tables.copysets_of.get(chunkserver)
            or pending_moves.reports_missing(context, chunkserver)
            or pending_moves.may_have_unreported_move(context, chunkserver)
            or pending_moves.is_move_target(context, chunkserver)
        )

    async def record_disk_failure(self, chunkserver: int, beat: ServerReport) -> None:
        """Record a disk failure that a heartbeat reports, and start draining a disk that fails repeatedly."""

        def with_failure() -> ChunkServerRecord:
            """Return the record with the failure added, or the stored record itself if the failure is not new."""
            record = self._context.tables.chunkservers[chunkserver]
            shares_disk = len(self._context.tables.processes_of(chunkserver)) > 1
            if shares_disk and failing_disks.is_already_reported(record, beat.failed_ms):
                return record
            every = self._context.tables.chunkservers.values()
            return failing_disks.record_failure(record, beat.failed_ms, beat.failure, self._context.now_ms(), every)

        # Nearly all heartbeats report nothing new, and need not wait for the lock.
        if with_failure() is self._context.tables.chunkservers[chunkserver]:
            return
        async with self._context.topology_lock:
            record = self._context.tables.chunkservers[chunkserver]
            after = with_failure()
            if after is record:
                return
            processes = self._context.tables.processes_of(chunkserver)
            await self._context.state.commit(*(with_state_of_disk(each, after) for each in processes))
        event = "disk_failed" if after.admin == record.admin else "draining_repeatedly_failing_disk"
        self._context.on_event(
            event, {"chunkserver": chunkserver, "why": beat.failure, "count": len(after.disk_failures)}
        )
