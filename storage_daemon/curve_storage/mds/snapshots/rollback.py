"""Roll a volume back to one of its snapshots.

A rollback makes the volume a clone of its own snapshot. It takes effect when `EntryRecord.pending_clone` is committed,
and `pending_clones` then replaces the volume's segments.

An *entry* is the record of a volume, and `sn` is the number of a snapshot. A client that repeats a request sends the
same `request_id`, so that the volume is not rolled back a second time. The retry only completes the first rollback.
"""

from msgspec.structs import replace

from curve_storage.errors import FailedPrecondition
from curve_storage.mds.context import MdsContext
from curve_storage.mds.snapshots import chains
from curve_storage.mds.snapshots.pending_clones import PendingClones, with_pending_clone
from curve_storage.mds.snapshots.registry import Snapshots
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import (
    CLONING,
    EntryRecord,
    SnapshotRecord,
)
from curve_storage.mds.view.lost_data import check_not_lost
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.model.holder import ReplicationHolder, describe_holder
from curve_storage.objectstore.api import VOLUME_LABEL


class Rollbacks:
    """Rolls volumes back."""

    def __init__(
        self,
        context: MdsContext,
        namespace: Namespace,
        sessions: Sessions,
        snapshots: Snapshots,
        pending_clones: PendingClones,
    ) -> None:
        self._context = context
        self._tables = context.tables
        self._namespace = namespace
        self._sessions = sessions
        self._snapshots = snapshots
        self._pending_clones = pending_clones

    async def rollback(
        self, volume: int, sn: int, request_id: str, timeout: float, holder: ReplicationHolder | None = None
    ) -> EntryRecord:
        """Replace a volume's contents with those of its snapshot `sn`. Its size and all snapshots are kept.

        For a volume at a standby site, `holder` is the replication to which it is attached.

        Raises:
            InUse: The volume is attached or open for writing.
            FailedPrecondition: The volume holds the objects of a file system.
            Unavailable: A copyset did not answer in time. The rollback may be completed in the background.
        """
        # A restore of the metadata that had to do without lost disks may have missed segments and snapshots.
        restore_findings.check_nothing_missing(self._tables, "roll back the volume")
        async with self._context.locks.hold(volume):
            is_retry = bool(request_id) and request_id == self._find_volume(volume).rollback_id
            if not is_retry:
                entry = self._namespace.find_complete_volume(volume)
                snapshot = self._snapshots.find(path="", entry_id=volume, sn=sn)
                self._check_may_roll_back(entry, holder)
                # Refuse a snapshot that has chunks in a copyset without any surviving replica.
                check_not_lost(self._tables, self._tables.segments_at(volume, sn), volume, "roll back the volume")
                await self._commit(entry, snapshot, request_id)
        await self._pending_clones.complete(volume, timeout)
        return self._find_volume(volume)

    def _find_volume(self, volume: int) -> EntryRecord:
        """Return a volume by its ID, which makes its path unnecessary."""
        return self._namespace.find_volume(path="", entry_id=volume)

    def _check_may_roll_back(self, entry: EntryRecord, holder: ReplicationHolder | None) -> None:
        where = self._tables.path(entry)
        if VOLUME_LABEL in entry.labels:
            raise FailedPrecondition(
                "cannot roll back a volume that holds the objects of a file system, "
                "because they would no longer match its metadata",
                where=where,
                todo="To examine the snapshot, clone it: curve volume clone SOURCE PATH",
            )
        if holder is None:
            self._namespace.check_unused(entry, where)
        elif entry.holder != holder:
            raise FailedPrecondition(
                f"cannot roll back the volume: it is no longer attached to {describe_holder(holder)}",
                where=where,
                todo="Retry",
            )

    async def _commit(self, entry: EntryRecord, snapshot: SnapshotRecord, request_id: str) -> None:
        context = self._context
        # The volume will read through its own snapshot. If it reads through many already, it is *flattened*: it gets
        # its own copy of the data.
        flattening = entry.flattening or chains.needs_flattening(self._tables, entry)
        entry = replace(entry, status=CLONING, rollback_id=request_id, flattening=flattening)
        # Clients that have the volume open know only the old segments. A new epoch makes the copysets reject them. The
        # other three fields describe the writers of an epoch, and the new one has had none.
        entry = replace(entry, epoch=context.next_epoch(entry.epoch), generation=0, hosts=(), attach_epoch=0)
        await self._sessions.commit_epoch(await with_pending_clone(context, entry, snapshot))
        context.on_event("volume_rolled_back", {"snapshot": self._tables.snapshot_name(snapshot)})
