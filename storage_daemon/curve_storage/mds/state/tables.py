"""The in-memory copy of all records, with its indices. `cluster_state` changes it after etcd has committed a change.

An *entry* is the record of a volume or a directory. A volume is *deleted* while it is in the trash, and has the status
DELETING once it has been deleted permanently. A *hidden* snapshot exists only for the volumes that share its data.

A *segment* is an allocated GiB of a volume. Its record names the copyset of each of its 64 *chunks*. A copyset's key is
its pool's ID and its own. A *chunkserver* here is one process of a chunkserver or metaserver. Several processes can
serve one *disk*, whose ID is that of the first. A *restore* is one of this metadata from a backup. In a *rescue*, a
copyset continues from the replicas that are left after disks were declared lost.
"""

from collections import Counter as Tally
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from curve_storage.mds.state.records import (
    DELETING,
    PREFIX,
    ROOT_ID,
    TRASH_ID,
    ChunkServerRecord,
    ClusterRecord,
    CopysetRecord,
    CounterRecord,
    EntryRecord,
    EtcdRecord,
    FilesystemRecord,
    FindingRecord,
    FreedSegmentRecord,
    HeldSegmentRecord,
    HomeRecord,
    LevelRecord,
    LostCopysetRecord,
    MountRecord,
    PoolRecord,
    RestoreRecord,
    SchedulerRecord,
    SegmentRecord,
    SessionRecord,
    SnapshotRecord,
    unpack_ids,
)
from curve_storage.mds.state.segment_table import CopysetKey as CopysetKey
from curve_storage.mds.state.segment_table import VolumeSegments, count_chunks
from curve_storage.model.feature_level import OLDEST
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.units import CHUNK_SIZE, CHUNKS_PER_SEGMENT, SEGMENT_SIZE, in_whole_chunks


def _remove_nested[K, V](table: dict[K, dict[int, V]], outer: K, inner: int) -> None:
    del table[outer][inner]
    if not table[outer]:
        del table[outer]


def _is_deleted(record: EtcdRecord | None) -> bool:
    return isinstance(record, EntryRecord) and record.parent == TRASH_ID


@dataclass(slots=True)
class Tables:
    """All records by ID, with secondary indices that `put` and `remove` keep up to date."""

    # ---- Volumes

    entries: dict[int, EntryRecord] = field(default_factory=dict)
    # The entry IDs in each directory, by name.
    children: dict[int, dict[str, int]] = field(default_factory=dict)
    # By volume ID and session ID.
    sessions: dict[int, dict[str, SessionRecord]] = field(default_factory=dict)
    # For each volume, the copysets that keep a copy of its records (its *facts*) for a restore of the metadata.
    homes: dict[int, HomeRecord] = field(default_factory=dict)
    # The total size of the volumes outside the trash, by pool.
    live_bytes: Tally[str] = field(default_factory=Tally)
    # The volumes that a rescue has yet to repair, or that an administrator has yet to accept.
    rescued_volumes: set[int] = field(default_factory=set)
    # The volumes that hold the object store of a file system.
    store_volumes: set[int] = field(default_factory=set)

    # ---- Segments

    segments: dict[int, VolumeSegments] = field(default_factory=dict)
    # Segments that a rollback has replaced and that are kept for snapshots, by volume ID and first chunk.
    held: dict[int, dict[int, HeldSegmentRecord]] = field(default_factory=dict)
    # Segments that are out of use, by (volume ID, first chunk).
    freed: dict[tuple[int, int], FreedSegmentRecord] = field(default_factory=dict)
    # The number of present and held segments in each pool.
    pool_segments: Tally[int] = field(default_factory=Tally)
    # The number of chunks in those segments that lie beyond the end of their volume.
    chunks_beyond_end: Tally[int] = field(default_factory=Tally)
    # The number of allocated chunks in each copyset, and on each chunkserver.
    chunks_in: Tally[CopysetKey] = field(default_factory=Tally)
    chunks_on: Tally[int] = field(default_factory=Tally)
    # The parts of `chunks_in` and `chunks_on` that will not be written: those of deleted volumes, and those that lie
    # beyond a volume's end in its last segment.
    unwritable_chunks_in: Tally[CopysetKey] = field(default_factory=Tally)
    unwritable_chunks_on: Tally[int] = field(default_factory=Tally)

    # ---- Snapshots and clones

    # By volume ID and number.
    snapshots: dict[int, dict[int, SnapshotRecord]] = field(default_factory=dict)
    # The (volume ID, number) of the snapshots that have each name, as their own or as that of their group.
    snapshots_named: dict[str, set[tuple[int, int]]] = field(default_factory=dict)
    # The volumes that share the data of each snapshot, which is given as (volume ID, number).
    dependants: dict[tuple[int, int], dict[int, EntryRecord]] = field(default_factory=dict)
    # The volumes that are clones or have had a snapshot.
    layered: set[int] = field(default_factory=set)

    # ---- Chunkservers and pools

    chunkservers: dict[int, ChunkServerRecord] = field(default_factory=dict)
    by_uuid: dict[str, int] = field(default_factory=dict)
    # The chunkservers that were declared lost.
    lost: set[int] = field(default_factory=set)
    # For each disk that has several processes, the IDs of all but the first.
    further_processes: dict[int, set[int]] = field(default_factory=dict)
    # Increases whenever the address of a chunkserver changes.
    address_version: int = 0
    pools: dict[int, PoolRecord] = field(default_factory=dict)
    # The pool that last had each name. It may have been deleted or renamed since.
    _pool_ids: dict[str, int] = field(default_factory=dict, compare=False)
    deleted_pools: dict[int, PoolRecord] = field(default_factory=dict)

    # ---- Copysets

    copysets: dict[CopysetKey, CopysetRecord] = field(default_factory=dict)
    # The copysets that had no surviving replica. They are in none of the other tables, but segments may name them.
    lost_copysets: dict[CopysetKey, LostCopysetRecord] = field(default_factory=dict)
    # The copysets of each chunkserver.
    copysets_of: dict[int, set[CopysetKey]] = field(default_factory=dict)
    # The copysets of each pool, as an ordered set.
    pool_copysets: dict[int, dict[CopysetKey, None]] = field(default_factory=dict)
    # For each pool, the number of its copysets on each chunkserver.
    members_in: dict[int, Tally[int]] = field(default_factory=dict)
    # Copysets with more or fewer members than their pool's replica count.
    wrong_replica_count: set[CopysetKey] = field(default_factory=set)
    # New copysets that may not get data yet; see `topology.new_copysets`.
    unestablished: set[CopysetKey] = field(default_factory=set)
    # Copysets with an unfinished rescue.
    rescuing: set[CopysetKey] = field(default_factory=set)
    # Copysets that span fewer zones than their pool requires.
    zone_violations: set[CopysetKey] = field(default_factory=set)
    # For each chunkserver, increases whenever the membership of one of its copysets changes.
    versions: Tally[int] = field(default_factory=Tally)
    # For each chunkserver, the value of `versions` at which its scatter width was last computed, and that width.
    _scatter_widths: dict[int, tuple[int, int]] = field(default_factory=dict, compare=False)

    # ---- File systems and the cluster

    filesystems: dict[int, FilesystemRecord] = field(default_factory=dict)
    mounts: dict[int, MountRecord] = field(default_factory=dict)
    counters: dict[str, int] = field(default_factory=dict)
    cluster: ClusterRecord | None = None
    restore: RestoreRecord | None = None
    # What a restore has left for an administrator to review, by kind and by the ID of the affected object.
    findings: dict[tuple[str, int], FindingRecord] = field(default_factory=dict)
    # The cluster's feature level.
    level: int = OLDEST
    # Whether an administrator has enabled or disabled each scheduler.
    schedulers: dict[str, bool] = field(default_factory=dict)

    # ---- Work lists. A change adds a volume, and the consumer removes it when it has dealt with it.

    # For the snapshot cleaner: the `layered` volumes whose records, or whose clones, have changed.
    changed_layered: set[int] = field(default_factory=set, compare=False)
    # For the fact recorder: the entries whose record, snapshots or sessions have changed.
    changed_facts: set[int] = field(default_factory=set, compare=False)
    # For the space ledger, once it has set this: the volumes whose entry, snapshots or segments have changed.
    changed_volumes: set[int] | None = field(default=None, compare=False)

    # ---- Changes

    def find(self, record: EtcdRecord) -> EtcdRecord | None:
        """Return the current in-memory version of `record`, looked up by its key, or None.

        Only record types that can be removed are supported.
        """
        return self.find_key(record.key)

    def find_key(self, key: str) -> EtcdRecord | None:
        """Return the record with this etcd key, as `find` does. Raise ValueError if an ID in the key is malformed."""
        number = partial(int, base=16)
        match key.removeprefix(PREFIX).split("/", 2):
            case ["entry", entry]:
                return self.entries.get(number(entry))
            case ["segment", volume, index]:
                return self.segments_of(number(volume)).get(number(index))
            case ["freed", volume, first_chunk]:
                return self.freed.get((number(volume), number(first_chunk)))
            case ["held", volume, first_chunk]:
                return self.held.get(number(volume), {}).get(number(first_chunk))
            case ["snapshot", volume, sn]:
                return self.snapshots.get(number(volume), {}).get(number(sn))
            case ["home", volume]:
                return self.homes.get(number(volume))
            case ["session", volume, session]:
                return self.sessions.get(number(volume), {}).get(session)
            case ["chunkserver", chunkserver]:
                return self.chunkservers.get(number(chunkserver))
            case ["copyset", pool, copyset]:
                return self.copysets.get((number(pool), number(copyset)))
            case ["lost", pool, copyset]:
                return self.lost_copysets.get((number(pool), number(copyset)))
            case ["filesystem", filesystem]:
                return self.filesystems.get(number(filesystem))
            case ["mount", mount]:
                return self.mounts.get(number(mount))
            case ["restore", _]:
                return self.restore
            case ["finding", kind, subject]:
                return self.findings.get((kind, number(subject)))
        return None

    def put(self, record: EtcdRecord) -> None:
        """Insert or replace a record, and update all indices.

        A replacement removes the old version from the indices and adds the new one. Segments, copysets and chunkservers
        are updated in place instead.
        """
        if isinstance(record, SegmentRecord):
            self._put_segment(record)
            return
        if isinstance(record, CopysetRecord):
            self._put_copyset(record)
            return
        if isinstance(record, ChunkServerRecord):
            self._put_chunkserver(record)
            return
        old = self.find(record)
        if old is not None:
            self._unindex(old)
        self._note_change(record)
        match record:
            case EntryRecord():
                self._index_entry(record, was_deleted=_is_deleted(old))
            case HeldSegmentRecord():
                self.held.setdefault(record.segment.volume, {})[record.segment.first_chunk] = record
                self.pool_segments[record.segment.pool] += 1
                self.changed_layered.add(record.segment.volume)
            case SnapshotRecord():
                self.snapshots.setdefault(record.volume, {})[record.sn] = record
                for name in {record.name, record.group} - {""}:
                    self.snapshots_named.setdefault(name, set()).add((record.volume, record.sn))
                self.changed_layered.add(record.volume)
            case FreedSegmentRecord():
                self.freed[record.volume, record.first_chunk] = record
            case HomeRecord():
                self.homes[record.volume] = record
            case SessionRecord():
                self.sessions.setdefault(record.volume, {})[record.id] = record
            case PoolRecord() if record.deleted:
                self.pools.pop(record.id, None)
                self.deleted_pools[record.id] = record
            case PoolRecord():
                self.pools[record.id] = record
                self._pool_ids[record.name] = record.id
                for key in self.pool_copysets.get(record.id, ()):
                    self._check_members(key, record)
            case LostCopysetRecord():
                self.lost_copysets[record.pool, record.id] = record
            case FilesystemRecord():
                self.filesystems[record.id] = record
            case MountRecord():
                self.mounts[record.id] = record
            case CounterRecord():
                self.counters[record.name] = record.reserved
            case ClusterRecord():
                self.cluster = record
            case LevelRecord():
                self.level = record.level
            case SchedulerRecord():
                self.schedulers[record.name] = record.enabled
            case RestoreRecord():
                self.restore = record
            case FindingRecord():
                self.findings[record.kind, record.id] = record

    def _index_entry(self, record: EntryRecord, *, was_deleted: bool) -> None:
        if _is_deleted(record) != was_deleted and record.id in self.segments:
            # The volume has entered or left the trash.
            self._count_unwritable(self.segments[record.id].count_chunks().items(), -1 if was_deleted else 1)
        self.entries[record.id] = record
        self._count_beyond_end(record, self._last_segment(record), 1)
        self.children.setdefault(record.parent, {})[record.name] = record.id
        if not record.directory and record.parent != TRASH_ID:
            self.live_bytes[record.pool] += record.size
        # `sn`, the snapshot number, is 0 unless the volume is a clone or has had a snapshot.
        if record.sn:
            self.layered.add(record.id)
        # After a restore of the metadata, even a volume that has never had a snapshot can have held segments.
        if record.sn or record.id in self.held:
            self.changed_layered.add(record.id)
        if record.needs_repair or record.rescued_ms:
            self.rescued_volumes.add(record.id)
        if VOLUME_LABEL in record.labels:
            self.store_volumes.add(record.id)
        for source in record.sources:
            self.dependants.setdefault(source, {})[record.id] = record

    def _note_change(self, record: EtcdRecord) -> None:
        """Add the volume of a record to the work lists of the fact recorder and the space ledger."""
        if isinstance(record, EntryRecord):
            self.changed_facts.add(record.id)
        elif isinstance(record, (SnapshotRecord, SessionRecord)):
            self.changed_facts.add(record.volume)
        if self.changed_volumes is not None:
            match record:
                case SegmentRecord() | SnapshotRecord():
                    self.changed_volumes.add(record.volume)
                case EntryRecord():
                    self.changed_volumes.add(record.id)

    def remove(self, record: EtcdRecord) -> None:
        """Remove a record, and update all indices."""
        self._note_change(record)
        # Without its entry, a volume no longer counts as deleted, so nor do any segments that it still has.
        if isinstance(record, EntryRecord) and _is_deleted(record):
            self._count_unwritable(self.segments_of(record.id).count_chunks().items(), -1)
        self._unindex(record)
        if isinstance(record, EntryRecord):
            # `_note_change` has queued the entry, but a removed one has no facts left to record.
            self.changed_facts.discard(record.id)

    def _unindex(self, record: EtcdRecord) -> None:
        match record:
            case EntryRecord():
                del self.entries[record.id]
                self._count_beyond_end(record, self._last_segment(record), -1)
                siblings = self.children[record.parent]
                del siblings[record.name]
                if not siblings:
                    del self.children[record.parent]
                if not record.directory and record.parent != TRASH_ID:
                    self.live_bytes[record.pool] -= record.size
                self.layered.discard(record.id)
                self.rescued_volumes.discard(record.id)
                self.store_volumes.discard(record.id)
                self.changed_layered.discard(record.id)
                for source in record.sources:
                    _remove_nested(self.dependants, source, record.id)
                    # The source may now be able to drop a hidden snapshot, so the cleaner must examine it.
                    if source[0] in self.layered:
                        self.changed_layered.add(source[0])
            case HeldSegmentRecord():
                _remove_nested(self.held, record.segment.volume, record.segment.first_chunk)
                self.pool_segments[record.segment.pool] -= 1
            case SnapshotRecord():
                _remove_nested(self.snapshots, record.volume, record.sn)
                for name in {record.name, record.group} - {""}:
                    self.snapshots_named[name].remove((record.volume, record.sn))
                    if not self.snapshots_named[name]:
                        del self.snapshots_named[name]
            case SegmentRecord():
                self.segments[record.volume].remove(record.index)
                self._count_chunks(record, -1)
                if not self.segments[record.volume]:
                    del self.segments[record.volume]
            case FreedSegmentRecord():
                del self.freed[record.volume, record.first_chunk]
            case HomeRecord():
                del self.homes[record.volume]
            case SessionRecord():
                volume_sessions = self.sessions[record.volume]
                del volume_sessions[record.id]
                if not volume_sessions:
                    del self.sessions[record.volume]
            case ChunkServerRecord():
                del self.chunkservers[record.id]
                del self.by_uuid[record.uuid]
                self.lost.discard(record.id)
                self.further_processes.get(record.disk_id, set()).discard(record.id)
                self.address_version += 1
            case CopysetRecord():
                key = (record.pool, record.id)
                self._move(key, record.members, ())
                del self.copysets[key], self.pool_copysets[record.pool][key]
                self.wrong_replica_count.discard(key)
                self.zone_violations.discard(key)
                self.unestablished.discard(key)
                self.rescuing.discard(key)
            case LostCopysetRecord():
                del self.lost_copysets[record.pool, record.id]
            case FilesystemRecord():
                del self.filesystems[record.id]
            case MountRecord():
                del self.mounts[record.id]
            case RestoreRecord():
                self.restore = None
            case FindingRecord():
                del self.findings[record.kind, record.id]

    def _put_segment(self, record: SegmentRecord) -> None:
        segments = self.segments.get(record.volume)
        if segments is None:
            segments = self.segments[record.volume] = VolumeSegments(record.volume)
        elif record.index in segments:
            self._count_chunks(segments[record.index], -1)
        self._note_change(record)
        segments.put(record)
        self._count_chunks(record, 1)

    def _put_chunkserver(self, record: ChunkServerRecord) -> None:
        old = self.chunkservers.get(record.id)
        if old is not None:
            del self.by_uuid[old.uuid]
        self.chunkservers[record.id] = record
        self.by_uuid[record.uuid] = record.id
        if record.lost:
            self.lost.add(record.id)
        else:
            self.lost.discard(record.id)
        if record.first_process_id:
            self.further_processes.setdefault(record.first_process_id, set()).add(record.id)
        if old is None or old.address != record.address:
            self.address_version += 1
        if old is None or old.zone != record.zone:
            for key in self.copysets_of.get(record.id, ()):
                if (pool := self.pools.get(key[0])) is not None:
                    self._check_members(key, pool)

    def _put_copyset(self, record: CopysetRecord) -> None:
        """Insert or replace a copyset, updating the per-member indices only if its members have changed."""
        key = (record.pool, record.id)
        old = self.copysets.get(key)
        self.copysets[key] = record
        if old is None:
            self.pool_copysets.setdefault(record.pool, {})[key] = None
        before = old.members if old is not None else ()
        if before != record.members:
            self._move(key, before, record.members)
        pool = self.pools.get(record.pool)
        if pool is not None:
            self._check_members(key, pool)
        if record.established:
            self.unestablished.discard(key)
        else:
            self.unestablished.add(key)
        if record.rescue is not None:
            self.rescuing.add(key)
        else:
            self.rescuing.discard(key)

    def _move(self, key: CopysetKey, before: tuple[int, ...], after: tuple[int, ...]) -> None:
        """Update the indices by chunkserver for a copyset whose members change from `before` to `after`."""
        chunks = self.chunks_in.get(key, 0)
        pool = self.members_in.setdefault(key[0], Tally())
        for member in before:
            if member not in after:
                self.copysets_of[member].discard(key)
                self.chunks_on[member] -= chunks
                self.unwritable_chunks_on[member] -= self.unwritable_chunks_in[key]
                pool[member] -= 1
                if not pool[member]:
                    del pool[member]
            self.versions[member] += 1
        for member in after:
            if member not in before:
                self.copysets_of.setdefault(member, set()).add(key)
                self.chunks_on[member] += chunks
                self.unwritable_chunks_on[member] += self.unwritable_chunks_in[key]
                pool[member] += 1
                self.versions[member] += 1

    def _count_chunks(self, segment: SegmentRecord, delta: int) -> None:
        """Add a segment to the counts of chunks if `delta` is 1, or subtract it if `delta` is -1."""
        self.pool_segments[segment.pool] += delta
        for key, count in count_chunks(segment.pool, segment.copysets):
            change = delta * count
            self.chunks_in[key] += change
            if delta < 0 and not self.chunks_in[key]:
                del self.chunks_in[key]
            record = self.copysets.get(key)
            for member in record.members if record is not None else ():
                self.chunks_on[member] += change
        entry = self.entries.get(segment.volume)
        if _is_deleted(entry):
            self._count_unwritable(count_chunks(segment.pool, segment.copysets), delta)
        if entry is not None and segment.index == entry.size // SEGMENT_SIZE:
            self._count_beyond_end(entry, segment, delta)

    def _last_segment(self, entry: EntryRecord) -> SegmentRecord | None:
        """Return the segment within which a volume ends, if it is allocated."""
        segments = self.segments.get(entry.id)
        return None if segments is None else segments.get(entry.size // SEGMENT_SIZE)

    def _count_beyond_end(self, entry: EntryRecord, last: SegmentRecord | None, delta: int) -> None:
        """Count the chunks of a volume's last segment that lie beyond its end."""
        if last is None:
            return
        within = in_whole_chunks(entry.size % SEGMENT_SIZE) // CHUNK_SIZE
        self.chunks_beyond_end[last.pool] += delta * (CHUNKS_PER_SEGMENT - within)
        # All chunks of a deleted volume count as unwritable already.
        if not _is_deleted(entry):
            self._count_unwritable((((last.pool, each), 1) for each in unpack_ids(last.copysets)[within:]), delta)

    def _count_unwritable(self, chunks: Iterable[tuple[CopysetKey, int]], delta: int) -> None:
        for key, count in chunks:
            self.unwritable_chunks_in[key] += delta * count
            record = self.copysets.get(key)
            for member in record.members if record is not None else ():
                self.unwritable_chunks_on[member] += delta * count

    def _check_members(self, key: CopysetKey, pool: PoolRecord) -> None:
        """Update whether a copyset is listed as having the wrong number of members, or too few zones."""
        members = self.copysets[key].members
        if len(members) == pool.replicas:
            self.wrong_replica_count.discard(key)
        else:
            self.wrong_replica_count.add(key)
        zones = {known.zone for member in members if (known := self.chunkservers.get(member)) is not None}
        if len(zones) < min(pool.zones, len(members)):
            self.zone_violations.add(key)
        else:
            self.zone_violations.discard(key)

    # ---- Queries

    def path(self, entry: EntryRecord) -> str:
        names = [entry.name]
        parent = entry.parent
        while parent != ROOT_ID:
            if parent == TRASH_ID:
                names.append("Trash")
                break
            above = self.entries[parent]
            names.append(above.name)
            parent = above.parent
        return "/" + "/".join(reversed(names))

    def segments_of(self, volume: int) -> VolumeSegments:
        """Return the segments of a volume, which may be none."""
        return self.segments.get(volume) or VolumeSegments(volume)

    def allocated(self, volume: int) -> int:
        """Return the bytes of all segments that are allocated to a volume."""
        return len(self.segments.get(volume, ())) * SEGMENT_SIZE

    def pool_named(self, name: str) -> PoolRecord | None:
        """Return the pool with this name, even if its creation or deletion is unfinished."""
        pool = self.pools.get(self._pool_ids.get(name, 0))
        return pool if pool is not None and pool.name == name else None

    def allocated_in(self, pool: int) -> int:
        """Return the bytes of all segments in a pool up to the ends of their volumes, without replication."""
        return self.pool_segments[pool] * SEGMENT_SIZE - self.chunks_beyond_end[pool] * CHUNK_SIZE

    def allocated_on(self, chunkserver: int) -> int:
        """Return the bytes of the chunks on a chunkserver that volumes outside the trash have written or may write."""
        return (self.chunks_on[chunkserver] - self.unwritable_chunks_on[chunkserver]) * CHUNK_SIZE

    def trashed(self) -> list[EntryRecord]:
        return [self.entries[i] for i in self.children.get(TRASH_ID, {}).values()]

    def deleting(self) -> list[EntryRecord]:
        return [entry for entry in self.trashed() if entry.status == DELETING]

    def is_removable(self, entry: EntryRecord) -> bool:
        """Return whether a volume was deleted permanently, and neither a snapshot nor another volume needs its data.

        A volume that was rolled back depends on its own snapshot, which does not count.
        """
        return entry.status == DELETING and all(
            snapshot.hidden and all(each == entry.id for each in self.dependants.get((entry.id, sn), ()))
            for sn, snapshot in self.snapshots.get(entry.id, {}).items()
        )

    def snapshots_of(self, volume: int) -> list[SnapshotRecord]:
        """Return a volume's snapshots, including hidden ones, oldest first."""
        return [snapshot for _, snapshot in sorted(self.snapshots.get(volume, {}).items())]

    def count_snapshots(self, volume: int) -> int:
        """Return the number of a volume's snapshots that are not hidden."""
        return sum(not each.hidden for each in self.snapshots.get(volume, {}).values())

    def has_usable_data(self, entry: EntryRecord) -> bool:
        """Return whether a volume is in use, can be recovered from the trash, or has left snapshots that users see."""
        return entry.status != DELETING or self.count_snapshots(entry.id) > 0

    def snapshot_name(self, snapshot: SnapshotRecord) -> str:
        entry = self.entries[snapshot.volume]
        return f"{entry.original_path or self.path(entry)}@{snapshot.name}"

    def dependants_of(self, snapshot: SnapshotRecord) -> list[EntryRecord]:
        """Return the volumes that share a snapshot's data. After a rollback they include its own volume."""
        return list(self.dependants.get((snapshot.volume, snapshot.sn), {}).values())

    def has_live_clones(self, volume: int) -> bool:
        """Return whether another volume outside the trash shares the data of one of a volume's snapshots."""
        return any(
            each.id != volume and each.parent != TRASH_ID
            for sn in self.snapshots.get(volume, ())
            for each in self.dependants.get((volume, sn), {}).values()
        )

    def segments_at(self, volume: int, sn: int) -> VolumeSegments:
        """Return the segments of a snapshot by index."""
        # These are the present segments that existed at the snapshot, and those of it that a rollback has replaced.
        segments = self.segments_of(volume).copy(born_by=sn)
        for each in self.held.get(volume, {}).values():
            if each.belongs_to(sn):
                segments.put(each.segment)
        return segments

    def held_segments(self, volume: int) -> list[SegmentRecord]:
        return [each.segment for each in self.held.get(volume, {}).values()]

    def copysets_with_layers(self, volume: int) -> list[CopysetKey]:
        """Return the copysets that hold a segment of the volume or of one of its snapshots.

        These are all that can have its chunk files or its *layers*, the files with the blocks written after a snapshot.
        """
        held = {key for each in self.held_segments(volume) for key, _ in count_chunks(each.pool, each.copysets)}
        return sorted(held.union(self.segments_of(volume).copysets()))

    def scatter_width(self, chunkserver: int) -> int:
        """Return the number of other chunkservers with which this one shares a copyset."""
        version, width = self._scatter_widths.get(chunkserver, (0, 0))
        if version != self.versions[chunkserver]:
            keys = self.copysets_of.get(chunkserver, ())
            width = len({member for key in keys for member in self.copysets[key].members} - {chunkserver})
            self._scatter_widths[chunkserver] = self.versions[chunkserver], width
        return width

    def disk_of(self, chunkserver: int) -> int:
        """Return the ID of the disk that a chunkserver process serves. An unknown ID is returned unchanged."""
        record = self.chunkservers.get(chunkserver)
        return record.disk_id if record else chunkserver

    def processes_of(self, chunkserver: int) -> list[ChunkServerRecord]:
        """Return the records of all processes on the disk of a chunkserver, starting with the first process."""
        disk = self.disk_of(chunkserver)
        ids = (disk, *sorted(self.further_processes.get(disk, ())))
        return [self.chunkservers[each] for each in ids if each in self.chunkservers]

    def disks(self) -> list[list[ChunkServerRecord]]:
        """Return the records of each disk's processes, in the order of the disks' IDs."""
        return [self.processes_of(disk) for disk in sorted({each.disk_id for each in self.chunkservers.values()})]

    def count_all_copysets(self) -> Tally[int]:
        """Return the number of copysets that each pool has ever had, including the lost ones, by pool ID."""
        counts = Tally(pool for pool, _ in self.lost_copysets)
        counts.update({pool: len(keys) for pool, keys in self.pool_copysets.items()})
        return counts

    def copysets_on_disk(self, chunkserver: int) -> set[CopysetKey]:
        """Return the copysets of all processes on the disk of a chunkserver."""
        ids = {chunkserver, *(each.id for each in self.processes_of(chunkserver))}
        return {key for each in ids for key in self.copysets_of.get(each, ())}

    def disk_scatter_width(self, disk: int) -> int:
        """Return the number of other disks with which this one shares a copyset."""
        if not self.further_processes:
            return self.scatter_width(disk)
        members = {member for key in self.copysets_on_disk(disk) for member in self.copysets[key].members}
        return len(set(map(self.disk_of, members)) - {disk})

    def address_of(self, chunkserver: int) -> str:
        record = self.chunkservers.get(chunkserver)
        return record.address if record else ""
