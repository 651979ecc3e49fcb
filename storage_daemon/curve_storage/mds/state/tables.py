"""The leader's in-memory copy of all records, and `ClusterState.commit`, the only way to change them.

A change is first committed to etcd, conditional on this MDS being the leader, and only then applied in memory. If the
outcome of a transaction is unknown, the state is abandoned: the leader resigns, and the next leader loads what etcd
really contains.

`records` defines the record types and their terms. In short, a *held* segment was replaced by a rollback and is kept
for snapshots, a *freed* one is out of use, and a *hidden* snapshot exists only for the volumes that share its data. A
volume's *facts* are the copy of its entry, snapshots and writer sessions that some copysets, its *homes*, keep for a
restore of the metadata. An *entry* is the record of a volume or a directory. A volume is *deleted* while it is in the
trash, and has the status DELETING once it has been deleted permanently.
"""

from __future__ import annotations

import asyncio
from collections import Counter as Tally
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from curve_storage.errors import (
    Corruption,
    CurveError,
    InvalidArgument,
    NewerVersion,
    NotLeader,
    ResourceExhausted,
    Unavailable,
)
from curve_storage.mds.state.record_repair import repair
from curve_storage.mds.state.records import (
    DELETING,
    FIRST_ENTRY_ID,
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
    MountRecord,
    PoolRecord,
    RestoreRecord,
    SchedulerRecord,
    SegmentRecord,
    SessionRecord,
    SnapshotRecord,
    decode,
    encode,
)
from curve_storage.mds.state.segment_table import CopysetKey as CopysetKey
from curve_storage.mds.state.segment_table import VolumeSegments, count_chunks
from curve_storage.mds.state.store import MAX_CHANGES, Store
from curve_storage.model.feature_level import OLDEST
from curve_storage.units import CHUNK_SIZE, SEGMENT_SIZE

K = TypeVar("K")
V = TypeVar("V")


def _remove_nested(table: dict[K, dict[int, V]], outer: K, inner: int) -> None:
    del table[outer][inner]
    if not table[outer]:
        del table[outer]


def _is_deleted(record: EtcdRecord | None) -> bool:
    return isinstance(record, EntryRecord) and record.parent == TRASH_ID


@dataclass(slots=True)
class Tables:
    """All records by ID, with secondary indices that `put` and `remove` keep up to date."""

    entries: dict[int, EntryRecord] = field(default_factory=dict)
    children: dict[int, dict[str, int]] = field(default_factory=dict)
    segments: dict[int, VolumeSegments] = field(default_factory=dict)
    freed: dict[tuple[int, int], FreedSegmentRecord] = field(default_factory=dict)
    # By volume ID and first chunk.
    held: dict[int, dict[int, HeldSegmentRecord]] = field(default_factory=dict)
    # By volume ID and number.
    snapshots: dict[int, dict[int, SnapshotRecord]] = field(default_factory=dict)
    # The (volume ID, number) of the snapshots that have each name, as their own or as that of their group.
    snapshots_named: dict[str, set[tuple[int, int]]] = field(default_factory=dict)
    # The volumes that share the data of each snapshot, which is given as (volume ID, number).
    dependants: dict[tuple[int, int], dict[int, EntryRecord]] = field(default_factory=dict)
    # The volumes that are clones or have had a snapshot.
    layered: set[int] = field(default_factory=set)
    # Those of them whose records, or whose clones, have changed. The snapshot cleaner removes what it has dealt with.
    changed_layered: set[int] = field(default_factory=set, compare=False)
    homes: dict[int, HomeRecord] = field(default_factory=dict)
    # The entries whose facts may have changed. The fact recorder removes what it has dealt with.
    changed_facts: set[int] = field(default_factory=set, compare=False)
    sessions: dict[int, dict[str, SessionRecord]] = field(default_factory=dict)
    chunkservers: dict[int, ChunkServerRecord] = field(default_factory=dict)
    by_uuid: dict[str, int] = field(default_factory=dict)
    pools: dict[int, PoolRecord] = field(default_factory=dict)
    # The pool that last had each name. It may have been deleted or renamed since.
    _pool_ids: dict[str, int] = field(default_factory=dict, compare=False)
    deleted_pools: dict[int, PoolRecord] = field(default_factory=dict)
    copysets: dict[CopysetKey, CopysetRecord] = field(default_factory=dict)
    copysets_of: dict[int, set[CopysetKey]] = field(default_factory=dict)
    filesystems: dict[int, FilesystemRecord] = field(default_factory=dict)
    mounts: dict[int, MountRecord] = field(default_factory=dict)
    counters: dict[str, int] = field(default_factory=dict)
    cluster: ClusterRecord | None = None
    restore: RestoreRecord | None = None
    findings: dict[tuple[str, int], FindingRecord] = field(default_factory=dict)
    level: int = OLDEST
    """The cluster's feature level."""
    schedulers: dict[str, bool] = field(default_factory=dict)
    # The number of allocated chunks in each copyset.
    chunks_in: Tally[CopysetKey] = field(default_factory=Tally)
    # The number of allocated chunks on each chunkserver.
    chunks_on: Tally[int] = field(default_factory=Tally)
    # The parts of `chunks_in` and `chunks_on` that belong to deleted volumes, and so will not be written.
    deleted_chunks_in: Tally[CopysetKey] = field(default_factory=Tally)
    deleted_chunks_on: Tally[int] = field(default_factory=Tally)
    # For each pool, the number of its copysets on each chunkserver.
    members_in: dict[int, Tally[int]] = field(default_factory=dict)
    pool_copysets: dict[int, dict[CopysetKey, None]] = field(default_factory=dict)
    # Copysets with more or fewer members than their pool's replica count.
    wrong_replica_count: set[CopysetKey] = field(default_factory=set)
    # Copysets for which not every initial member has reported its replica yet.
    unestablished: set[CopysetKey] = field(default_factory=set)
    # Copysets that span fewer zones than their pool requires.
    zone_violations: set[CopysetKey] = field(default_factory=set)
    pool_segments: Tally[int] = field(default_factory=Tally)
    # The total size of the volumes outside the trash, by pool.
    live_bytes: Tally[str] = field(default_factory=Tally)
    # Increases whenever the address of a chunkserver changes.
    address_version: int = 0
    # For each chunkserver, increases whenever the membership of one of its copysets changes.
    versions: Tally[int] = field(default_factory=Tally)
    # For each chunkserver, the value of `versions` at which its scatter width was last computed, and that width.
    _scatter_widths: dict[int, tuple[int, int]] = field(default_factory=dict, compare=False)
    # If this is set, it receives the ID of each volume whose entry, snapshots or segments change.
    changed_volumes: set[int] | None = field(default=None, compare=False)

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
                # The difference is 1 if the volume enters the trash, and -1 if it leaves it.
                if (change := _is_deleted(record) - _is_deleted(old)) and record.id in self.segments:
                    self._count_deleted(self.segments[record.id].count_chunks().items(), change)
                self.entries[record.id] = record
                self.children.setdefault(record.parent, {})[record.name] = record.id
                if not record.directory and record.parent != TRASH_ID:
                    self.live_bytes[record.pool] += record.size
                # `sn`, the snapshot number, is 0 unless the volume is a clone or has had a snapshot.
                if record.sn:
                    self.layered.add(record.id)
                    self.changed_layered.add(record.id)
                for source in record.sources:
                    self.dependants.setdefault(source, {})[record.id] = record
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

    def _note_change(self, record: EtcdRecord) -> None:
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
        self._note_change(record)
        if isinstance(record, EntryRecord) and _is_deleted(record):
            self._count_deleted(self.segments_of(record.id).count_chunks().items(), -1)
        self._unindex(record)
        if isinstance(record, EntryRecord):
            self.changed_facts.discard(record.id)

    def _unindex(self, record: EtcdRecord) -> None:
        match record:
            case EntryRecord():
                del self.entries[record.id]
                siblings = self.children[record.parent]
                del siblings[record.name]
                if not siblings:
                    del self.children[record.parent]
                if not record.directory and record.parent != TRASH_ID:
                    self.live_bytes[record.pool] -= record.size
                self.layered.discard(record.id)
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
                self.address_version += 1
            case CopysetRecord():
                key = (record.pool, record.id)
                self._move(key, record.members, ())
                del self.copysets[key], self.pool_copysets[record.pool][key]
                self.wrong_replica_count.discard(key)
                self.zone_violations.discard(key)
                self.unestablished.discard(key)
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

    def _move(self, key: CopysetKey, before: tuple[int, ...], after: tuple[int, ...]) -> None:
        """Update the indices by chunkserver for a copyset whose members change from `before` to `after`."""
        chunks = self.chunks_in.get(key, 0)
        pool = self.members_in.setdefault(key[0], Tally())
        for member in before:
            if member not in after:
                self.copysets_of[member].discard(key)
                self.chunks_on[member] -= chunks
                self.deleted_chunks_on[member] -= self.deleted_chunks_in[key]
                pool[member] -= 1
                if not pool[member]:
                    del pool[member]
            self.versions[member] += 1
        for member in after:
            if member not in before:
                self.copysets_of.setdefault(member, set()).add(key)
                self.chunks_on[member] += chunks
                self.deleted_chunks_on[member] += self.deleted_chunks_in[key]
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
        if _is_deleted(self.entries.get(segment.volume)):
            self._count_deleted(count_chunks(segment.pool, segment.copysets), delta)

    def _count_deleted(self, chunks: Iterable[tuple[CopysetKey, int]], delta: int) -> None:
        for key, count in chunks:
            self.deleted_chunks_in[key] += delta * count
            record = self.copysets.get(key)
            for member in record.members if record is not None else ():
                self.deleted_chunks_on[member] += delta * count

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
        """Return the bytes of all segments in a pool, without replication."""
        return self.pool_segments[pool] * SEGMENT_SIZE

    def allocated_on(self, chunkserver: int) -> int:
        """Return the bytes of the chunks that volumes outside the trash have on a chunkserver, written or not."""
        return (self.chunks_on[chunkserver] - self.deleted_chunks_on[chunkserver]) * CHUNK_SIZE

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

    def address_of(self, chunkserver: int) -> str:
        record = self.chunkservers.get(chunkserver)
        return record.address if record else ""


def is_partial_backup(restore: bytes) -> bool:
    """Return whether an encoded `RestoreRecord` says that a backup has not been loaded completely.

    The other records are then a mixture of the backup and the previous metadata, and can contradict each other.
    """
    try:
        record = decode(RestoreRecord(id=0).key, restore)
    # A corrupt record is repaired when it is loaded, like any other.
    except Corruption:
        return False
    return isinstance(record, RestoreRecord) and record.loading


class ClusterState:
    """The records of one leadership term. Treat `tables` as read-only, and make all changes with `commit`.

    Attributes:
        refusal: The error with which requests fail because the records must not be served, or None.
        commits: The number of transactions committed in this term.
        surrendered: A restore has taken over the store in order to replace its contents.

    Args:
        current: Tables that are known to equal the store, so that `load` need not read it.
    """

    def __init__(self, store: Store, on_abandoned: Callable[[CurveError], None], current: Tables | None = None) -> None:
        self._store = store
        self._on_abandoned = on_abandoned
        self._abandoned: CurveError | None = None
        self.refusal: CurveError | None = None
        self.commits = 0
        self.surrendered = False
        self._commits_in_flight = 0
        # The counters to which `reserve` has applied its floor, and the next ID that each counter issues.
        self._floored: set[str] = set()
        self._next: dict[str, int] = {}
        self._reserving = asyncio.Lock()
        self._is_preloaded = current is not None
        self.tables = current or Tables()

    async def load(self) -> int:
        """Load all records and return how many were read, repairing any that are corrupt on one etcd member.

        Raises:
            Corruption: No member has an intact copy of a record.
            NewerVersion: A record needs a newer version of the MDS.
        """
        count = 0 if self._is_preloaded else await self._read_records()
        self._next = dict(self.tables.counters)
        return count

    async def _read_records(self) -> int:
        marker = RestoreRecord(id=0).key
        prefixes = [PREFIX]
        if any([key == marker and is_partial_backup(value) async for key, value in self._store.load(marker)]):
            # The other records may contradict each other. These are all that a repeated restore needs.
            prefixes = [f"{PREFIX}cluster/", f"{PREFIX}counter/", f"{PREFIX}level/", marker]
        count = 0
        for prefix in prefixes:
            async for key, value in self._store.load(prefix):
                try:
                    record = decode(key, value)
                except (Corruption, NewerVersion) as damage:
                    record = await repair(self._store, key, damage)
                self.tables.put(record)
                count += 1
        return count

    async def matches_store(self, *records: EtcdRecord) -> bool:
        """Return False if etcd now holds a different version of any of these records, as after a restore of etcd."""
        for record in records:
            async for key, value in self._store.load(record.key):
                if key == record.key and decode(key, value) != record:
                    return False
        return True

    async def commit(self, *puts: EtcdRecord, delete: Iterable[EtcdRecord] = ()) -> None:
        """Atomically store and delete up to `MAX_CHANGES` records. The change is durable when this returns.

        Raises:
            NotLeader: This MDS is no longer the leader, and nothing was changed.
            Unavailable: The outcome is unknown, which ends the term, or the records must not be served.
        """
        deletes = list(delete)
        if not puts and not deletes:
            return
        if len(puts) + len(deletes) > MAX_CHANGES:
            raise ValueError(
                f"cannot commit {len(puts) + len(deletes)} changes in one etcd transaction: the limit is {MAX_CHANGES}"
            )
        if self._abandoned is not None:
            raise NotLeader(
                "this MDS is giving up leadership", todo="Retry the request; the next leader will handle it"
            )
        self.check()
        # Encode before sending, so that an encoding error cannot leave the outcome unknown.
        encoded = {r.key: encode(r) for r in puts}
        self._commits_in_flight += 1
        try:
            await self._store.commit(encoded, [r.key for r in deletes])
        except NotLeader as error:
            self.abandon(error)
            raise
        except (InvalidArgument, ResourceExhausted):
            # etcd rejected the transaction, so nothing was changed.
            raise
        except CurveError as error:
            self.abandon(error)
            raise Unavailable(
                f"etcd did not confirm the metadata change ({error.what}); it may or may not have been applied",
                todo="Retry the request; all requests are safe to retry",
            ) from error
        # This includes cancellation, because the transaction may already have been sent.
        except BaseException as error:
            self.abandon(Unavailable(f"a metadata transaction was interrupted: {error!r}"))
            raise
        finally:
            self._commits_in_flight -= 1
        self.commits += 1
        for record in puts:
            self.tables.put(record)
        for record in deletes:
            present = self.tables.find(record)
            if present is not None:
                self.tables.remove(present)

    async def commit_in_batches(self, puts: Sequence[EtcdRecord]) -> None:
        """Store any number of records in order. After a failure, only some of the first ones may be stored."""
        for start in range(0, len(puts), MAX_CHANGES):
            await self.commit(*puts[start : start + MAX_CHANGES])

    def refuse(self, error: CurveError) -> None:
        """Stop serving these records: `check` and `commit` raise `error` from now on."""
        self.refusal = self.refusal or error

    async def surrender(self, error: CurveError) -> Store:
        """Hand the store over to a restore, which overwrites it. Requests fail with `error` from now on.

        The store is returned once the commits that are in flight have finished.
        """
        self.refusal = error
        self.surrendered = True
        while self._commits_in_flight:
            await asyncio.sleep(0.01)
        return self._store

    def check(self) -> None:
        """Raise an error if the metadata must not be served, because it is outdated or a backup is being loaded."""
        if self.refusal is not None:
            raise self.refusal

    def abandon(self, error: CurveError) -> None:
        """Reject all further commits, and notify the owner that this MDS must resign."""
        if self._abandoned is None:
            self._abandoned = error
            self._on_abandoned(error)

    async def skip(self, name: str, first: int) -> None:
        """Advance a counter so that it never issues an ID below `first`."""
        self._next[name] = max(self._next.get(name, 0), first)
        await self.commit(CounterRecord(name=name, reserved=max(self.tables.counters.get(name, 0), first)))

    async def reserve(self, name: str, count: int = 1, batch: int = 1000, floor: int = 0, minimum: int = 0) -> int:
        """Reserve `count` consecutive IDs from a counter and return the first.

        IDs are never issued twice. etcd stores only an upper bound, which is raised by `batch` at a time, and the next
        leader continues from that bound. A leader change therefore leaves a gap.

        There are two ways to make the counter jump ahead. `floor` applies only to the first call of a term that passes
        one. Callers derive it from the wall time, to skip IDs that lost metadata may have issued, and applying it every
        time would use up the batch and cost a write to etcd. `minimum` applies to every call that passes it, and is for
        a caller that needs this particular ID to be at least that high.
        """
        start = FIRST_ENTRY_ID if name == "entry" else 1
        if floor and name not in self._floored:
            self._floored.add(name)
            self._next[name] = max(self._next.get(name, start), floor)
        while True:
            first = max(self._next.get(name, start), minimum)
            bound = self.tables.counters.get(name, start)
            if first + count <= bound:
                self._next[name] = first + count
                return first
            # Without the lock, a lower bound could overwrite a higher one.
            async with self._reserving:
                if self.tables.counters.get(name, start) == bound:
                    await self.commit(CounterRecord(name=name, reserved=max(bound, first) + max(batch, count)))
