"""Store the records of all volumes during a metadata restore, from what the copysets have reported.

`tables` begins with the contents of the backup. A volume's *traces* are all that the copysets report about it. They
include its *facts*, the copy of its records that a few copysets, its *homes*, keep. The rules are in `volumes` and
`segments`, and this module does the I/O.

    trusts_absence   No disk has been lost, so whatever no copyset reports does not exist; see `losses`.
    gap              A pool has one if a copyset that has lost all replicas may have had chunks that the backup lacks.
    rescued copyset  It continues from one replica, which may lack the latest facts (`tables.rescuing`).
    rescued volume   It may have lost data. It is reported as such, and needs a repair (`needs_repair`).
    found segment    The copysets have it, and the backup has no record of it that can be trusted (`traces.found`).
    finding          A record that an administrator must review after the restore.
    epoch            The number by which the copysets reject (*fence*) a volume's earlier writers.

The caller first calls `read_facts`, which stores nothing, and then `store_all`. After an error it repeats both, and
`tables` then includes whatever the interrupted run has stored.
"""

from contextlib import suppress

from msgspec.structs import replace

from curve_storage.aio.pacing import batches, cooperatively
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import InvalidArgument, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.restore import volumes
from curve_storage.mds.restore.inventory import ClusterInventory, VolumeTraces
from curve_storage.mds.restore.losses import Losses
from curve_storage.mds.restore.segments import SegmentLayout
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import (
    DELETING,
    ROOT_ID,
    TRASH_ID,
    EntryRecord,
    EtcdRecord,
    FilesystemRecord,
    HomeRecord,
)
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.volumes import chunk_ids, paths
from curve_storage.mds.volumes.facts import VolumeFacts, digest_of
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.units import SEGMENT_SIZE

_CONCURRENT_VOLUMES = 8


class VolumeRestorer:
    """Restores the volumes of one inventory."""

    def __init__(
        self,
        context: MdsContext,
        caller: CopysetCaller,
        namespace: Namespace,
        inventory: ClusterInventory,
        losses: Losses,
    ) -> None:
        self._context = context
        self._caller = caller
        self._namespace = namespace
        self._inventory = inventory
        self._losses = losses
        self._pools_with_gaps = {context.tables.pools[pool].name for pool in losses.gaps}
        self._rescued_pools = {context.tables.pools[pool].name for pool, _ in context.tables.rescuing}

    async def read_facts(self) -> dict[int, VolumeFacts]:
        """Return the facts of all volumes by ID, as they are to be stored."""
        context = self._context
        tables = self._context.tables
        traces_of = self._inventory.volumes
        trusts_absence = self._losses.trusts_absence
        # A volume of the backup that no copyset knows was removed since, provided that no disk is lost and
        # that some of them must have known it. `traces_of` is a defaultdict, so the assignment adds empty traces.
        for entry in tables.entries.values():
            if not (entry.directory or entry.id in traces_of):
                traces_of[entry.id].deleted = trusts_absence and volumes.must_have_traces(tables, entry)
        restored = {}
        async for volume in cooperatively(sorted(traces_of), 20):
            facts = volumes.latest_facts(tables, volume, traces_of[volume], trusts_absence=trusts_absence)
            if facts is None:
                continue
            if traces_of[volume].deleted:
                # Copysets learn of a removal only when it is permanent, and have then deleted some of the chunks.
                entry = replace(self._namespace.as_trashed(facts.entry, facts.path), status=DELETING)
                facts = VolumeFacts(entry, facts.path, [], [])
            elif not trusts_absence and facts.entry.parent == TRASH_ID and facts.entry.status != DELETING:
                # The volume may have been recovered from the trash, and only lost disks may have recorded that. So its
                # retention time in the trash starts again.
                facts.entry = replace(facts.entry, deleted_ms=context.now_ms())
            restored[volume] = facts
        async for facts in cooperatively(restored.values(), 20):
            # These checks compare volumes with each other, so they need the facts of all. A group snapshot that looks
            # incomplete is kept if disks are lost, because those may have had the missing facts.
            volumes.keep_sources(facts, restored, traces_of)
            volumes.settle_references(facts, restored)
            if trusts_absence:
                volumes.hide_partial_groups(facts, restored)
        return restored

    async def store_all(self, restored: dict[int, VolumeFacts]) -> None:
        """Store the records of the volumes that `read_facts` has returned."""
        # All outdated paths are freed before any is assigned, because volumes may have exchanged their paths.
        await self._vacate_paths(restored)
        async for batch in batches(restored.values(), _CONCURRENT_VOLUMES):
            await gather_all([self._restore_volume(facts) for facts in batch])

    async def _vacate_paths(self, restored: dict[int, VolumeFacts]) -> None:
        """Move aside the volumes whose path has changed. If two have the same path, the newer facts get it."""
        tables = self._context.tables
        by_version = sorted(restored, key=lambda volume: self._inventory.volumes[volume].version)
        # A later item replaces an earlier one, so each path belongs to the volume with the newest facts.
        owners = {restored[volume].path: volume for volume in by_version if restored[volume].entry.parent != TRASH_ID}
        # A volume must also give up a path that another volume needs as a parent directory.
        directories = {path[:end] for path in owners for end, character in enumerate(path) if character == "/"}
        moved = []
        async for volume in cooperatively(restored):
            if owners.get(restored[volume].path) != volume or restored[volume].path in directories:
                # Unless the volume is in the trash, `_assign_path` then puts it into /lost+found.
                restored[volume].path = ""
            entry = tables.entries.get(volume)
            if entry is not None and entry.parent != TRASH_ID and tables.path(entry) != restored[volume].path:
                # The temporary name frees the old path, and `_restore_volume` assigns the final one.
                moved.append(replace(entry, parent=ROOT_ID, name=f".restoring-{volume}"))
        await self._context.state.commit_in_batches(moved)

    async def _restore_volume(self, facts: VolumeFacts) -> None:
        """Work out a volume's segments, path, size and epoch, and store all its records."""
        traces = self._inventory.volumes[facts.entry.id]
        facts.entry = await self._update_from_traces(facts.entry, traces)
        layout = await self._lay_out_segments(facts, traces)
        entry = facts.entry
        if entry.parent != TRASH_ID:
            entry = await self._assign_path(entry, facts.path)
        # A segment beyond the recorded size shows that the volume has been extended.
        last_segment_start = max(map(chunk_ids.index_of, traces.found), default=-1) * SEGMENT_SIZE
        if last_segment_start >= entry.size:
            entry = replace(entry, size=last_segment_start + SEGMENT_SIZE)
        if not traces.deleted:
            entry = await self._mark_for_repair(entry, layout)
            entry = await self._fence(entry, traces, is_ambiguous=layout.is_ambiguous or layout.lacks_chunks)
        await self._store_volume(entry, facts, traces, layout)

    async def _lay_out_segments(self, facts: VolumeFacts, traces: VolumeTraces) -> SegmentLayout:
        """Return which segment records to store (`puts`) and delete (`deletes`) so that they match the copysets."""
        layout = SegmentLayout(self._context.tables, facts, traces, self._losses)
        async for index in cooperatively(layout.indices(), 50):
            layout.place(index)
        return layout

    async def _mark_for_repair(self, entry: EntryRecord, layout: SegmentLayout) -> EntryRecord:
        """Return a volume, marked as rescued if the copysets lack some of its chunks. Its repair allocates those."""
        context = self._context
        stored = context.tables.entries.get(entry.id, entry)
        if not (layout.lacks_chunks or stored.needs_repair):
            return entry
        # Store the mark now, before `_store_volume` stores the segments. If the run is interrupted after that, the next
        # one trusts those segment records, and could miss that chunks are lacking.
        await context.state.commit(replace(stored, needs_repair=True))
        return self._as_rescued(entry)

    def _as_rescued(self, entry: EntryRecord) -> EntryRecord:
        """Return a volume that awaits its repair, and is reported as rescued from the moment that it is served."""
        context = self._context
        entry = replace(entry, rescued_epoch=context.next_epoch(max(entry.epoch, entry.rescued_epoch)))
        return replace(entry, needs_repair=True, rescued_sn=max(1, entry.sn), rescued_ms=max(1, context.now_ms()))

    async def _update_from_traces(self, entry: EntryRecord, traces: VolumeTraces) -> EntryRecord:
        """Return a volume with the newest snapshot number and data key, and ready to repeat an interrupted clone."""
        context = self._context
        # The *cut* is the snapshot number and the list of snapshots, as the MDS sends them to the copysets.
        entry = volumes.with_latest_cut(entry, traces, context.next_version)
        entry = volumes.with_latest_key(entry, traces)
        entry = without_lost_key(context, entry, context.tables.entries.get(entry.id))
        if (pending := entry.pending_clone) is not None:
            # The interrupted attempt may have allocated the same chunks in other copysets. The higher *generation* of
            # the repeated attempt makes its chunks the valid ones.
            pending = replace(pending, generation=await chunk_ids.reserve(context))
            entry = replace(entry, pending_clone=pending)
        return entry

    async def _fence(self, entry: EntryRecord, traces: VolumeTraces, *, is_ambiguous: bool) -> EntryRecord:
        """Send a volume's epoch to the copysets that may lack it, and return the volume.

        The volume first gets a new epoch, which forces its writer to open it again, in four cases:

        - Its pool has a gap, so the writer may use segments that the restore has not seen.
        - `is_ambiguous` is set: the restore has chosen between several allocations, and the writer may know another.
        - A copyset has seen a higher epoch than the facts have, so there is a writer that the facts do not describe.
        - A copyset of its pool is being rescued. It then cannot be opened until the rescue has fenced its holder too.
        """
        context = self._context
        # The copysets of found segments get the epoch even if it does not change. Such a segment may be left from a
        # failed allocation, which the MDS never recorded, so that it has not sent the later epochs there.
        copysets = {key for parts in traces.found.values() for key in parts}
        used = copysets.union(context.tables.copysets_with_layers(entry.id))
        # The backup and the survivors may both lack a segment, so the volume may have used any copyset of its pool.
        if is_rescued := entry.pool in self._rescued_pools or not used.isdisjoint(context.tables.rescuing):
            entry = self._as_rescued(entry)
        # In these two cases, lost disks may have had higher epochs than any that the restore has seen.
        may_lack_epochs = is_rescued or entry.pool in self._pools_with_gaps
        if may_lack_epochs or is_ambiguous or traces.epoch > entry.epoch:
            next_epoch = context.next_epoch_after_loss if may_lack_epochs else context.next_epoch
            entry = volumes.with_new_epoch(entry, next_epoch(max(entry.epoch, traces.epoch)))
            # A new epoch must reach every copyset that has a segment of the volume or of its snapshots (*layers*).
            copysets.update(context.tables.copysets_with_layers(entry.id))
            context.on_event("volume_fenced", {"volume": entry.id, "epoch": entry.epoch})
        # Epoch 1 is the first, so it has no earlier writer to fence.
        if entry.epoch > 1:
            reachable = sorted(copysets - context.tables.lost_copysets.keys())
            await self._caller.fence(entry.id, entry.epoch, reachable, context.config.fence_timeout)
        return entry

    def _rebuild_home(self, volume: int, traces: VolumeTraces) -> HomeRecord:
        """Return the record of the copysets that have a volume's facts, including those that the inventory shows."""
        home = self._context.tables.homes.get(volume, HomeRecord(volume=volume))
        # If the backup knows of newer facts than were found, lost disks may have had them. The backup's
        # version then stays, so that `volumes.latest_facts` keeps preferring the backup to the older facts.
        if traces.version >= home.version or self._losses.trusts_absence:
            home = replace(home, version=traces.version, digest=digest_of(traces.facts))
        return replace(home, copysets=tuple(dict.fromkeys((*home.copysets, *sorted(traces.homes)))))

    async def _store_volume(
        self, entry: EntryRecord, facts: VolumeFacts, traces: VolumeTraces, layout: SegmentLayout
    ) -> None:
        """Replace a volume's records in etcd with its final `entry`, the rest of its facts, and its segments."""
        context = self._context
        tables = context.tables
        volume = entry.id
        # If `_fence` has started a new epoch, the sessions of the old one are dropped.
        writers = [each for each in facts.writers if each.epoch == entry.epoch]
        records: list[EtcdRecord] = [entry, *facts.snapshots, *writers, self._rebuild_home(volume, traces)]
        obsolete = self._obsolete_records(volume, kept=records)

        # Store the entry after the segments. A rollback replaces all segments, so `SegmentLayout` examines all their
        # old records if the facts have a rollback that the stored entry lacks. If the new entry were stored first and
        # the run interrupted, the next run would see no such difference, and could leave the old records uncorrected.
        await delete_in_batches(context, layout.deletes)
        await context.state.commit_in_batches([*layout.puts, *(each for each in records if tables.find(each) != each)])
        await delete_in_batches(context, obsolete)

    def _obsolete_records(self, volume: int, *, kept: list[EtcdRecord]) -> list[EtcdRecord]:
        """Return the stored snapshots and sessions of a volume that are not among `kept`."""
        tables = self._context.tables
        kept_keys = {each.key for each in kept}
        stored: list[EtcdRecord] = [*tables.snapshots_of(volume), *tables.sessions.get(volume, {}).values()]
        return [each for each in stored if each.key not in kept_keys]

    async def _assign_path(self, entry: EntryRecord, path: str) -> EntryRecord:
        """Return the volume placed at `path` or, if that is empty or taken, in /lost+found with a finding."""
        lost = restore_findings.LOST_AND_FOUND
        old_finding = self._context.tables.findings.get((restore_findings.VOLUME, entry.id))
        fallbacks = (f"{lost}/{entry.id}", f"{lost}-{entry.id}")
        for wanted in (path, *fallbacks) if path else fallbacks:
            # The error means that the path is not valid, or that a volume is in the place of one of its directories.
            with suppress(InvalidArgument):
                names = paths.split_new(wanted)
                if (other := self._namespace.lookup(names)) is None or other.id == entry.id:
                    parent = await self._namespace.resolve_parent(names, True, entry.owner)
                    if wanted != path:
                        await self._context.state.commit(restore_findings.volume_found(entry.id, wanted))
                    elif old_finding and not path.startswith(lost):
                        # An earlier restore has put the volume into /lost+found, and this one has found its real path.
                        await self._context.state.commit(delete=[old_finding])
                    return replace(entry, parent=parent.id, name=names[-1])
        raise Unavailable(f"cannot restore volume {entry.id}: all paths for it are taken", where=lost)


def without_lost_key[RecordT: (EntryRecord, FilesystemRecord)](
    context: MdsContext, latest: RecordT, in_backup: RecordT | None
) -> RecordT:
    """Return a volume or file system with the backup's copy of its data key, if the latest needs a lost key.

    This happens if the data key was wrapped again after the backup, with a master key that has been lost since. The
    backup's copy then gets the highest version and is marked as an unfinished rotation (`previous`), so that
    `key_rotation` replaces the unusable copies in the copysets.
    """
    keys = context.master_keys
    new = latest.data_key
    old = in_backup.data_key if in_backup else None
    if new is None or old is None or not keys.is_lost(new) or not keys.wrapper.find_master(old):
        return latest
    version = context.next_version(latest.key_version)
    return replace(latest, data_key=replace(old, previous=new.fingerprint.hex()), key_version=version)


async def delete_in_batches(context: MdsContext, records: list[EtcdRecord]) -> None:
    """Delete any number of records, in as many transactions as that takes."""
    for start in range(0, len(records), MAX_CHANGES):
        await context.state.commit(delete=records[start : start + MAX_CHANGES])
