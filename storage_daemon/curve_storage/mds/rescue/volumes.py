"""Fence and repair the volumes that have data in a copyset that is being rescued.

A *rescue* lets a copyset that has lost its majority continue from one replica, the *survivor*. `VolumeRescue` has three
steps: `fence` marks the volumes, `repair_all` makes them usable again, and `accept` records that an administrator has
accepted the possible loss of writes.

The survivor may lack acknowledged writes, so no device or object server may continue with what it has cached. Each
volume is treated as if its node had failed. It gets a new *epoch*, which makes the copysets reject older clients, and
its *holder*, the node or component that may write to it, must attach it again.

The survivor may also lack what the MDS has sent: allocations, the key, the list of snapshots (the *cut*), a clone or
a rollback. To *repair* a volume is to send these again. A snapshot that the survivor had missed then has its latest
contents, which can differ from what a backup or a standby site has read. `EntryRecord.rescued_sn` therefore makes a
comparison with an older snapshot report every block as changed.
"""

from collections.abc import Iterable, Set

from msgspec.structs import replace

from curve_storage.aio.pacing import batches, cooperatively
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, NotLeader
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.snapshots.pending_clones import PendingClones
from curve_storage.mds.state.records import DELETING, EntryRecord, SegmentRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.volumes import chunk_ids, sharing
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.cuts import Cuts
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.mds.volumes.instant_restores import find_first_segments
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.model.holder import ReplicationHolder
from curve_storage.model.standby_content import AtPoint, Reverting
from curve_storage.wire.messages import MessageType, group_id
from curve_storage.wire.snapshots import VolumeRequest

_CONCURRENT_VOLUMES = 32


async def find_volumes(tables: Tables, copysets: Set[CopysetKey]) -> list[tuple[EntryRecord, list[CopysetKey]]]:
    """Return the volumes that have a segment in these copysets, even in a snapshot, each with the ones that it uses."""
    found = []
    # `held` has the segments that a rollback has replaced, and that a snapshot still includes.
    async for volume in cooperatively(sorted({*tables.segments, *tables.held}) if copysets else [], 5):
        keys = [key for key in tables.copysets_with_layers(volume) if key in copysets]
        if keys and (entry := tables.entries.get(volume)) is not None:
            found.append((entry, keys))
    return found


def _with_clients_fenced(entry: EntryRecord, epoch: int) -> EntryRecord:
    """Return a volume that is still attached, with an epoch at which no existing client can open it again."""
    for node in entry.shared:
        entry = sharing.with_fenced_node(entry, node, epoch)
    # At a standby site, the holder is a replication, and `holder.content` says what the volume contains, such as a
    # recovery point. That may no longer be true. The nonce makes the content differ from all that the replication
    # expects, so that no transfer continues from it or is skipped. The point is kept, because it also shows that a
    # demotion was interrupted before it had taken its snapshots.
    if isinstance(holder := entry.holder, ReplicationHolder):
        nonce = f"{epoch:08x}"
        content = AtPoint(holder.content.point, nonce) if isinstance(holder.content, AtPoint) else Reverting(nonce)
        entry = replace(entry, holder=replace(holder, content=content))
    # Make it look like a fresh attachment, which has not been opened for writing and began with the new epoch.
    hosts = entry.hosts if entry.shared else ()
    return replace(entry, epoch=epoch, generation=0, hosts=hosts, attach_epoch=0)


def _was_flattened(entry: EntryRecord) -> bool:
    """Return whether a volume has stopped depending on the one that it was cloned from, or on all its snapshots.

    `sources` lists the (volume ID, number) of the snapshots whose data a volume shares. *Flattening* copies that data
    into the volume and empties the list, but leaves `origin` and `last_source` set.
    """
    if entry.origin is not None:
        # The volume is a clone. A rollback after the flattening adds one of the volume's own snapshots to `sources`.
        return all(volume == entry.id for volume, _sn in entry.sources)
    # The volume is no clone, so only a rollback can have given it a source.
    return entry.last_source is not None and not entry.sources


class VolumeRescue:
    """Carries out the parts of a rescue that concern volumes."""

    def __init__(
        self,
        context: MdsContext,
        caller: CopysetCaller,
        sessions: Sessions,
        allocations: ChunkAllocations,
        cuts: Cuts,
        facts: FactRecorder,
        clones: PendingClones,
    ) -> None:
        self._context = context
        self._caller = caller
        self._sessions = sessions
        self._allocations = allocations
        self._cuts = cuts
        self._facts = facts
        self._clones = clones

    async def fence(self, copysets: Set[CopysetKey]) -> None:
        """Give the volumes of these copysets new epochs, and mark them as rescued. No copyset is contacted."""
        tables = self._context.tables
        affected = {entry.id for entry, _ in await find_volumes(tables, copysets)}
        # Include the volumes that already need a repair. A restore of the metadata marks a volume in this way if it may
        # have had segments in these copysets that have left no trace in the records.
        async for batch in batches(sorted(affected.union(self._list_unrepaired())), _CONCURRENT_VOLUMES):
            await gather_all([self._fence_volume(volume) for volume in batch])
        # A volume's *facts*, the copy of its records for a restore of the metadata, are stored in its *home*
        # copysets, which need not hold any of its data. A survivor may lack the facts, so they are sent again.
        homes = [volume for volume, home in tables.homes.items() if not copysets.isdisjoint(home.copysets)]
        async for volumes in batches(homes, _CONCURRENT_VOLUMES):
            await gather_all([self._facts.record_again(volume) for volume in volumes])

    async def _fence_volume(self, volume: int) -> None:
        context = self._context
        async with context.locks.hold(volume):
            if (entry := context.tables.entries.get(volume)) is None:
                return
            # etcd may have lost the same changes as the survivor, without the MDS noticing.
            entry = _with_clients_fenced(entry, context.next_epoch_after_loss(entry.epoch))
            # In both fields, 0 would mean "never".
            entry = replace(entry, needs_repair=True, rescued_sn=max(1, entry.sn), rescued_ms=max(1, context.now_ms()))
            await self._sessions.commit_epoch(replace(entry, rescued_epoch=entry.epoch))
        context.on_event("volume_fenced", {"volume": volume, "epoch": entry.epoch, "why": "rescue"})

    async def repair_all(self) -> set[CopysetKey]:
        """Repair the volumes whose copysets are all available, and return the copysets of those that remain."""
        tables = self._context.tables
        async for volumes in batches(self._list_unrepaired(), _CONCURRENT_VOLUMES):
            await gather_all([self._try_to_repair(volume) for volume in volumes if self._is_available(volume)])
        return {key for volume in self._list_unrepaired() for key in tables.copysets_with_layers(volume)}

    def _list_unrepaired(self) -> list[int]:
        tables = self._context.tables
        return sorted(volume for volume in tables.rescued_volumes if tables.entries[volume].needs_repair)

    def _is_available(self, volume: int) -> bool:
        context = self._context
        now = context.clock.monotonic()
        keys = (key for key in context.tables.copysets_with_layers(volume) if key not in context.tables.lost_copysets)
        records = map(context.tables.copysets.get, keys)
        return all(each is not None and context.monitor.is_available(each, now) for each in records)

    async def _try_to_repair(self, volume: int) -> None:
        try:
            await self._repair(volume)
        except NotLeader:
            raise
        except CurveError as error:
            self._context.on_event("volume_repair_failed_will_retry", {"volume": volume, "why": str(error)})

    async def _repair(self, volume: int) -> None:
        context = self._context
        timeout = context.config.fence_timeout
        async with context.locks.hold(volume):
            if (entry := context.tables.entries.get(volume)) is None:
                return
            # A clone reads through its sources, so they go first.
            sources = (context.tables.entries.get(each) for each, _sn in entry.sources if each != volume)
            if any(each is not None and each.needs_repair for each in sources):
                return
            copysets = context.tables.copysets_with_layers(volume)
            # The facts must say that the volume was rescued before the copysets' records stop saying so.
            await self._facts.record(volume, timeout)
            # A purged volume has no clients, and copysets that have deleted it refuse every epoch.
            if entry.status != DELETING:
                await self._caller.fence(volume, entry.epoch, copysets, timeout)
                entry = replace(entry, fenced_epoch=entry.epoch)
            # Send the key, the allocations, the cut, and the last clone or rollback again.
            await self._facts.send_key(entry, copysets, timeout)
            await self._announce_segments(entry, timeout)
            if entry.cut_version:
                await self._cuts.send(self._cuts.current(entry), copysets, timeout)
            await self._clones.repeat_last(entry, timeout)
            # A survivor that has missed the flattening would never let the former sources be removed.
            if _was_flattened(entry):
                rescued = (key for key in copysets if key in context.tables.rescuing)
                requests = {key: VolumeRequest(group_id(*key), volume) for key in rescued}
                await self._caller.request_all(MessageType.FLATTEN, requests, timeout)
            await context.state.commit(replace(entry, needs_repair=False))

    async def _announce_segments(self, entry: EntryRecord, timeout: float) -> None:
        """Allocate the chunks that a copyset lacks. Those that it has are not changed."""
        tables = self._context.tables
        segments: Iterable[SegmentRecord] = [*tables.segments_of(entry.id).values(), *tables.held_segments(entry.id)]
        # An unfinished clone or rollback creates its chunks itself.
        if (clone := entry.pending_clone) is not None:
            segments = [each for each in segments if chunk_ids.serial_of(each.first_chunk) != clone.serial]
        # While the volume is being filled from a backup, the segments that the backup covers must be allocated as
        # `unrestored`, so that their blocks are fetched instead of being read as zeros. The last call leaves them so.
        if (restore := entry.pending_restore) is not None:
            # The segments that a rollback has added are clones, which the restore does not fill.
            filled = find_first_segments(segments)
            in_backup = [each for index, each in filled.items() if restore.covers(index)]
            await self._allocations.announce(entry.id, in_backup, timeout, unrestored=True)
        await self._allocations.announce(entry.id, segments, timeout)

    async def accept(self) -> list[str]:
        """Stop reporting the rescued volumes that are usable again, and return their paths."""
        context = self._context
        paths = []
        for volume in sorted(context.tables.rescued_volumes):
            async with context.locks.hold(volume):
                entry = context.tables.entries.get(volume)
                if entry is not None and not entry.needs_repair:
                    # The retention time in the trash begins again, because it may have ended during the wait.
                    if entry.is_deleted and entry.status != DELETING:
                        entry = replace(entry, deleted_ms=context.now_ms())
                    await context.state.commit(replace(entry, rescued_ms=0, accepted_sn=entry.sn))
                    paths.append(entry.original_path or context.tables.path(entry))
        return paths
