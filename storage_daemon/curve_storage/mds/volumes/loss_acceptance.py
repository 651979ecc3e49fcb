"""Accept that a volume has lost data: replace its chunks in lost copysets with empty ones, which read as zeros.

A copyset is *lost* if none of its replicas has survived. The MDS then adds an empty copyset with a new ID, its
*successor*. A *segment* is the record that says which copyset has each chunk of a range of the volume. The new chunks
keep their IDs. They are first allocated in the successors, and the changed segments are stored in etcd only afterwards,
so an interrupted request can be repeated.

The volume's snapshots share its chunks, and get the zeros too. That includes its *held* segments, which a rollback has
replaced and which are kept for snapshots. A clone has its own chunks, and its loss is accepted separately.
"""

from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from curve_storage.errors import FailedPrecondition, NotFound, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.state.segment_table import count_chunks
from curve_storage.mds.view.lost_data import has_chunks_in, list_lost_ranges, with_successors
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.segments import Segments
from curve_storage.model.lost_ranges import LOST_LABEL, REPLICATION_LABEL, LostRanges


class LossAcceptance:
    """Replaces the lost data of volumes with zeros, on an administrator's request.

    Args:
        fence_store_users: Ends the mounts of the file systems that keep objects in a volume, if there are any.
    """

    def __init__(
        self,
        context: MdsContext,
        segments: Segments,
        allocations: ChunkAllocations,
        fence_store_users: Callable[[EntryRecord], Awaitable[None]],
    ) -> None:
        self._context = context
        self._tables = context.tables
        self._segments = segments
        self._allocations = allocations
        self._fence_store_users = fence_store_users

    async def accept(self, volume: int, timeout: float) -> None:
        """Make the lost parts of a volume and of its snapshots read as zeros. This does nothing if there are none.

        Raises:
            FailedPrecondition: The volume is replicated or being restored, or its pool has too few disks.
            Unavailable: A copyset did not answer in time, or a clone is unfinished.
        """
        context = self._context
        tables = self._tables
        lost = tables.lost_copysets.keys()
        async with context.locks.hold(volume):
            if (entry := tables.entries.get(volume)) is None or tables.is_removable(entry):
                raise NotFound("cannot accept the loss: the volume has been deleted", where=f"volume {volume}")
            present = [each for each in tables.segments_of(volume).values() if has_chunks_in(each, lost)]
            held = [each for each in tables.held.get(volume, {}).values() if has_chunks_in(each.segment, lost)]
            if not present and not held:
                return
            self._check_may_accept(entry)
            # A label tells users which ranges were replaced with zeros, now or earlier.
            earlier_zeros = LostRanges.parse(entry.labels.get(LOST_LABEL, ""))
            zeros = earlier_zeros | LostRanges.of(list_lost_ranges(tables, present))
            # Point the segments at the successors, so far only in memory.
            present = [with_successors(tables, each) for each in present]
            held = [replace(each, segment=with_successors(tables, each.segment)) for each in held]
            # A held segment is *retired* once its copysets have discarded the data that no snapshot includes.
            retired = [each.segment for each in held if each.retired]
            others = [*present, *(each.segment for each in held if not each.retired)]
            copysets = {key for each in (*retired, *others) for key, _ in count_chunks(each.pool, each.copysets)}
            # A lost copyset is still named if it has no successor yet.
            if not lost.isdisjoint(copysets):
                raise FailedPrecondition(
                    f"cannot accept the loss yet: pool {entry.pool} has too few disks to replace its lost copysets",
                    where=tables.path(entry),
                    todo="Add disks to the pool and retry, or delete the volume",
                )
            if not tables.unestablished.isdisjoint(copysets):
                raise Unavailable(
                    "cannot accept the loss yet: the copysets that replace the lost ones are still being created",
                    where=tables.path(entry),
                    todo="Start the disks that `curve status` reports as down, and retry",
                )
            if present:
                # A mount may have uploaded objects to the lost chunks, and would commit them after the repair.
                await self._fence_store_users(entry)
            if zeros:
                entry = replace(entry, labels=entry.labels | {LOST_LABEL: str(zeros)})
                await context.state.commit(entry)
            # Send the copysets the volume's epoch, key and snapshots. Then `announce` allocates the chunks in them.
            await self._segments.prepare_copysets(entry, sorted(copysets), timeout)
            # A chunk's *generation* orders its allocations. A new one makes a restore of the metadata prefer the new
            # chunks to those that an older backup names. A retired segment gets none, because it would then look newer
            # than the segment that has replaced it.
            await self._allocations.announce(volume, retired, timeout)
            await self._allocations.announce(volume, others, timeout, generation=await chunk_ids.reserve(context))
            await context.state.commit_in_batches([*present, *held])
        context.on_event("volume_loss_accepted", {"volume": volume, "path": tables.path(entry), "zeros": str(zeros)})

    def _check_may_accept(self, entry: EntryRecord) -> None:
        tables = self._tables
        where = tables.path(entry)
        restore_findings.check_nothing_missing(tables, "accept the loss")
        # The zeros would appear in all snapshots at once, so the replication would never send them as a change.
        if entry.labels.get(REPLICATION_LABEL) and not entry.is_deleted:
            raise FailedPrecondition(
                "cannot accept the loss: the volume is replicated, and the other site may still have the data",
                where=where,
                todo="Use the copy at the other site, or remove the volume from the replication first",
            )
        if entry.pending_restore is not None:
            raise FailedPrecondition(
                "cannot accept the loss: the volume was being restored from a backup",
                where=where,
                todo="Delete the volume, and restore the backup again",
            )
        clones = (each for snapshot in tables.snapshots_of(entry.id) for each in tables.dependants_of(snapshot))
        if any(each.pending_clone for each in (entry, *clones)):
            raise Unavailable(
                "cannot accept the loss yet: a clone or a rollback is unfinished",
                where=where,
                todo="Retry in a few seconds",
            )
