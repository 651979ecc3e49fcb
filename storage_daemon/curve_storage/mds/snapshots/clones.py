"""Clone, roll back and flatten volumes.

A clone and a rollback are the same operation: the volume gets new segments in the copysets of a snapshot's segments,
and their chunks start with the snapshot's contents. The operation takes effect when `EntryRecord.pending_clone` is
committed. The volume cannot be used until `Clones.complete` has carried it out, which can be repeated after a crash.

A clone *shares* the data of its source snapshot until it is *flattened*, which copies that data. The segments that a
rollback replaces are *held*: kept for the snapshots that include them.

A volume's `sources` are the snapshots whose data it shares. Clones of clones form a *chain*, through all of which a
read may have to go, so long chains are flattened automatically (see `admission`). The background task in
`snapshots.cleaner` calls `continue_flattening`, and also `complete` if a request was interrupted.

`sn` is a snapshot number. A volume's own `sn` is the number that its writes carry, and is above those of all its
snapshots. A segment belongs to the snapshots from the number at which it was `born` until the one at which it `died`.
A *cut* tells the copysets a volume's `sn` and its list of snapshots (`volumes.cuts`). The *facts* are the copy of its
records that some copysets keep for a restore of the metadata (`volumes.facts`). A volume's *epoch* identifies its
present writer, and *fencing* makes the copysets reject older epochs.

A clone's chunks must be in the same copysets as their sources. A clone is therefore *admitted* only if those particular
disks have the space for it. Otherwise the caller gets FullCopyRequired.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import groupby

from msgspec.structs import replace

from curve_storage.aio.pacing import batches
from curve_storage.errors import AlreadyExists, FailedPrecondition, FullCopyRequired, InvalidArgument, OutOfRange
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.pool_space import PoolSpace
from curve_storage.mds.snapshots import admission
from curve_storage.mds.snapshots.registry import Snapshots
from curve_storage.mds.snapshots.usage import query_layers
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import (
    CLONING,
    DELETING,
    EntryRecord,
    EtcdRecord,
    HeldSegmentRecord,
    Origin,
    PendingClone,
    SegmentRecord,
    SnapshotRecord,
)
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.ledger import tenant_of
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.mds.volumes import chunk_ids, paths
from curve_storage.mds.volumes.attachment import Attachments
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.cuts import Cuts
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.mds.volumes.namespace import Namespace, check_pool_suits
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.model.holder import ReplicationHolder, describe_holder
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.units import format_quantity, format_size
from curve_storage.untrusted import shell_word
from curve_storage.wire.messages import MessageType, group_id
from curve_storage.wire.snapshots import CloneRequest

SEGMENTS_PER_ROUND = 256
"""How many segments are cloned or retired at a time. This bounds the work of one command on a chunkserver."""


@dataclass(frozen=True, slots=True)
class CloneTarget:
    """The volume to create. A size of 0, an empty pool and an encryption of None mean those of the source."""

    path: str
    size: int = 0
    owner: str = ""
    pool: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    iops: int = 0
    bytes_per_second: int = 0
    create_parents: bool = False
    encrypted: bool | None = None

    def has_encryption_of(self, entry: EntryRecord) -> bool:
        return self.encrypted in (None, entry.data_key is not None)


@dataclass(frozen=True, slots=True)
class _FlattenProgress:
    """The chunks of a volume that still share data, and the highest number of them that this MDS leader has seen."""

    chunks_left: int
    total_chunks: int


class Clones:
    """Clones volumes, rolls them back to snapshots, and flattens clones (copies the data that they share)."""

    def __init__(
        self,
        context: MdsContext,
        pools: OpenPools,
        space: PoolSpace,
        caller: CopysetCaller,
        namespace: Namespace,
        sessions: Sessions,
        attachments: Attachments,
        allocations: ChunkAllocations,
        cuts: Cuts,
        facts: FactRecorder,
        snapshots: Snapshots,
    ) -> None:
        self._context = context
        self._pools = pools
        self._space = space
        self._flatten_progress: dict[int, _FlattenProgress] = {}
        self._tables = context.tables
        self._caller = caller
        self._namespace = namespace
        self._sessions = sessions
        self._attachments = attachments
        self._allocations = allocations
        self._cuts = cuts
        self._facts = facts
        self._snapshots = snapshots
        # The bytes on each disk of the clones that have been admitted but have no segments yet, by path.
        self._admitted: dict[str, Counter[int]] = {}

    # ---- Cloning and rollback

    async def clone(self, volume: int, sn: int, target: CloneTarget, timeout: float) -> EntryRecord:
        """Create a volume from snapshot `sn` of a volume or, if `sn` is 0, from its present contents.

        Raises:
            AlreadyExists: The path belongs to something other than this clone.
            FullCopyRequired: The source's disks cannot hold the clone, its chain is too long, or encryption differs.
            OutOfRange: The size is smaller than that of the source.
            Unavailable: A copyset did not answer in time. The clone may be completed in the background.
        """
        # If a restore of the metadata has skipped unreachable copysets, the source's records may lack segments.
        restore_findings.check_nothing_skipped(self._tables, "create the clone")
        if (entry := self._find_existing(volume, sn, target)) is not None:
            await self.complete(entry.id, timeout)
            return self._namespace.find_volume("", entry.id)
        # Cloning the present contents takes a snapshot. The node's cache is flushed for it before the source is locked,
        # because the flushed writes may need that lock to allocate segments. The snapshot is taken even if the flush
        # fails, and records the outcome as `flushed`.
        flushed = not sn and await self._snapshots.prepare(volume)
        try:
            # The source's lock keeps the snapshot from being deleted until the clone's record refers to it.
            async with self._context.locks.hold(volume):
                entry = self._find_existing(volume, sn, target) or await self._add(volume, sn, target, flushed, timeout)
            await self.complete(entry.id, timeout)
        finally:
            self._admitted.pop(target.path, None)
        return self._namespace.find_volume("", entry.id)

    def _find_existing(self, volume: int, sn: int, target: CloneTarget) -> EntryRecord | None:
        """Return the clone that an earlier, equal request has created, or None. Raise AlreadyExists for any other."""
        entry = self._namespace.lookup(paths.split_new(target.path))
        if entry is None or (
            entry.origin is not None
            and (entry.origin.volume, entry.origin.sn, entry.owner) == (volume, sn, target.owner)
            and target.size in (0, entry.size)
            and target.pool in ("", entry.pool)
            and target.has_encryption_of(entry)
        ):
            return entry
        raise AlreadyExists(
            "cannot create the clone: the path exists with another source, size, pool, encryption or owner",
            where=target.path,
            todo="Choose another path, or delete that volume first",
        )

    async def _add(self, volume: int, sn: int, target: CloneTarget, flushed: bool, timeout: float) -> EntryRecord:
        """Store the record of a new clone, which `complete` then carries out. The caller holds the source's lock."""
        context = self._context
        tables = self._tables
        snapshot = self._snapshots.find("", volume, sn) if sn else None
        source = tables.entries[volume] if snapshot else self._namespace.find_complete_volume(volume)
        origin = Origin(volume, sn, tables.snapshot_name(snapshot) if snapshot else tables.path(source))
        size = self._check_target(target, source.pool, (snapshot or source).size)
        if not target.has_encryption_of(source):
            raise FullCopyRequired(
                f"the source is {'not ' if target.encrypted else ''}encrypted, so the new volume cannot share its data",
                where=target.path,
                todo="Make a full copy instead",
            )
        names = paths.split_new(target.path)
        # A snapshot outlives its volume, so the source may be a deleted volume. The clone then takes over the charge
        # for the data that it shares. The pool needs no new space for these `inherited` bytes.
        inherited = self._space.ledger.inheritance(volume, (snapshot or source).size)
        with self._space.reserve_space(source.pool, size, tenant_of(target.owner, target.labels), inherited=inherited):
            self._admit(source, sn, target.path)
            parent = await self._namespace.resolve_parent(names, target.create_parents, target.owner)
            entry_id = await context.state.reserve("entry")
            if snapshot is None:
                # The present contents are cloned through a snapshot that users do not see.
                draft = SnapshotRecord(volume=volume, name=f"clone-{entry_id}", flushed=flushed, hidden=True)
                (snapshot,) = await self._snapshots.take([draft], timeout)
            # A restore of the metadata must not find the clone without its source.
            await self._facts.record(volume, timeout)
            entry = EntryRecord(
                id=entry_id, parent=parent.id, name=names[-1], owner=target.owner, created_ms=context.now_ms(),
                size=size, pool=source.pool, labels=target.labels, properties=source.properties, iops=target.iops,
                bytes_per_second=target.bytes_per_second, status=CLONING, origin=origin, data_key=source.data_key,
            )  # fmt: skip
            entry = await self._with_pending_clone(entry, snapshot)
            await self._namespace.insert(entry, parent, target.path)
        context.on_event("volume_cloned", {"volume": entry.id, "path": target.path, "origin": origin.name})
        # If the chain has become long, flatten the source rather than the clone. That shortens the chain for all of its
        # clones, and frees the deleted volumes earlier in the chain. `may_grow` limits the space of a deleted source.
        source = tables.entries[volume]
        if admission.needs_flattening(tables, source) and admission.may_grow(self._space.ledger, source):
            await context.state.commit(replace(source, flattening=True))
        return entry

    def _admit(self, source: EntryRecord, sn: int, path: str) -> None:
        """Reserve the space of a clone on its source's disks, or raise FullCopyRequired."""
        tables = self._tables
        admission.check_chain(tables, source, path)
        needed = admission.bytes_by_disk(
            tables, tables.segments_at(source.id, sn) if sn else tables.segments_of(source.id)
        )
        admission.check_disks(self._context, self._pools, source, needed, self._admitted.values(), path)
        self._admitted[path] = needed

    def _check_target(self, target: CloneTarget, pool: str, source_size: int) -> int:
        """Return the size of the clone, or raise an error if the target does not suit the source."""
        if target.pool not in ("", pool):
            raise InvalidArgument(
                f"cannot create the clone in pool {target.pool}: its source is in pool {pool}",
                where=target.path,
                todo=f"Make a full copy instead: curve volume clone SOURCE PATH --pool {shell_word(target.pool)}",
            )
        check_pool_suits(pool, target.labels, target.path)
        size = target.size or source_size
        if size < source_size:
            raise OutOfRange(
                f"cannot create a clone of {format_size(size)}: its source has {format_size(source_size)}",
                where=target.path,
                todo=f"Ask for {format_quantity(source_size)} or more",
            )
        paths.check_size(size, self._context.config, where=target.path)
        return size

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
        context = self._context
        restore_findings.check_nothing_skipped(self._tables, "roll back the volume")
        async with context.locks.hold(volume):
            # A retry finds its own ID in the record, and only completes the rollback.
            if not request_id or request_id != self._namespace.find_volume("", volume).rollback_id:
                entry = self._namespace.find_complete_volume(volume)
                snapshot = self._snapshots.find("", volume, sn)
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
                # Clients that have the volume open know only the old segments, so a new epoch must fence them. It has
                # had no writer, so the history of writers (`generation`, `hosts` and `attach_epoch`) is cleared.
                # The volume will share its own snapshot's data, which can lengthen its chain and call for flattening.
                entry = replace(
                    entry, epoch=context.next_epoch(entry.epoch), generation=0, hosts=(), attach_epoch=0,
                    status=CLONING, rollback_id=request_id,
                    flattening=entry.flattening or admission.needs_flattening(self._tables, entry),
                )  # fmt: skip
                await self._sessions.commit_epoch(await self._with_pending_clone(entry, snapshot))
                context.on_event("volume_rolled_back", {"snapshot": self._tables.snapshot_name(snapshot)})
        await self.complete(volume, timeout)
        return self._namespace.find_volume("", volume)

    async def _with_pending_clone(self, entry: EntryRecord, snapshot: SnapshotRecord) -> EntryRecord:
        """Return a volume with a pending clone of, or rollback to, a snapshot. The caller stores it.

        One reserved number, `serial`, determines all new segments, so a repeated `complete` arrives at the same ones:

        - Their chunk IDs consist of `serial` and the position in the volume.
        - They are born at `birth_of(serial)`, which is `serial // 32`. That becomes the volume's `sn`.

        No existing snapshot may include the new segments, so `serial` must be large enough. For example, a volume with
        `sn` 9 is rolled back to snapshot 4. Its new `sn` must be at least 9, so `serial` is at least 9 * 32.
        """
        serial = await chunk_ids.reserve_for_clone(self._context, max(entry.sn, snapshot.sn + 1))
        return replace(
            entry,
            pending_clone=PendingClone(snapshot.volume, snapshot.sn, serial),
            sources=tuple(sorted({*entry.sources, (snapshot.volume, snapshot.sn)})),
            sn=chunk_ids.birth_of(serial),
            # `next_epoch` advances any counter that must never repeat, not only epochs.
            cut_version=self._context.next_epoch(entry.cut_version),
        )

    async def complete(self, volume: int, timeout: float) -> None:
        """Carry out the volume's pending clone or rollback, if it has one.

        Every step can be repeated. The segments may be stored before their chunks exist, because no client can open the
        volume until the last commit removes `pending_clone`.
        """
        context = self._context
        tables = self._tables
        timeout = min(timeout, context.config.fence_timeout)
        async with context.locks.hold(volume):
            entry = tables.entries.get(volume)
            if entry is None or (pending := entry.pending_clone) is None or entry.status == DELETING:
                return
            # The facts include `pending_clone`. They are recorded before any copyset changes, so that a restore of the
            # metadata completes the operation instead of finding half of it.
            await self._facts.record(volume, timeout)
            # In a rollback, the former writers of the old segments are fenced before those are replaced.
            entry = await self._attachments.fence(entry, timeout)
            sources = tables.segments_at(pending.volume, pending.sn)
            async for indices in batches(sorted({*tables.segments_of(volume), *sources})):
                await context.state.commit_in_batches(self._new_segments(volume, pending, sources, indices))
            # The stored segments now count against the disks, so the reservation is no longer needed.
            self._admitted.pop(tables.path(entry), None)
            segments = tables.segments_of(volume).copy()
            copysets = tables.copysets_with_layers(volume)
            # The new segments may be in copysets that the volume has not used. These need its epoch, key and cut before
            # its chunks. Epoch 1 is the first, and has no earlier writer to fence.
            if entry.epoch > 1:
                await self._caller.fence(volume, entry.epoch, copysets, timeout)
            await self._facts.send_key(entry, copysets, timeout)
            await self._cuts.send(self._cuts.current(entry), copysets, timeout)
            async for indices in batches(sorted(sources), SEGMENTS_PER_ROUND):
                requests = _clone_requests(volume, pending, (sources[index] for index in indices))
                await self._caller.request_all(MessageType.CLONE, requests, timeout)
            # `announce` makes the copysets allocate the chunks of segments. CLONE has done that for the segments that
            # have a source, so normally only the empty ones remain.
            #
            # The exception is a restore of the metadata during this operation. It may have given up copysets that did
            # not answer, and assigned their chunks to others. If such a copyset returns, a chunk exists twice. The
            # restore has therefore set `pending.generation`, a rank that is otherwise 0. All segments are announced
            # with it, and of two copies of a chunk, the one with the higher rank is valid.
            remaining = (segments[index] for index in segments if pending.generation or index not in sources)
            await self._allocations.announce(volume, remaining, timeout, generation=pending.generation)
            await context.state.commit(replace(entry.without_pending_clone(), sent_cut_version=entry.cut_version))

    def _new_segments(
        self, volume: int, pending: PendingClone, sources: Mapping[int, SegmentRecord], indices: list[int]
    ) -> list[EtcdRecord]:
        """Return the missing records of these segments, in an order in which any prefix can be committed.

        In a rollback, a segment that the snapshot lacks is replaced by an empty one in the same copysets.
        """
        present = self._tables.segments_of(volume)
        born = chunk_ids.birth_of(pending.serial)
        records: list[EtcdRecord] = []
        for index in indices:
            template = sources.get(index) or present[index]
            first = chunk_ids.first_chunk(pending.serial, index)
            if (old := present.get(index)) is not None:
                # Skip a segment that an earlier attempt has replaced. Any other is recorded as held before it is
                # overwritten, so that a crash in between cannot lose it.
                if old.first_chunk == first:
                    continue
                records.append(HeldSegmentRecord(segment=old, died=born))
            records.append(replace(template, volume=volume, first_chunk=first, born=born))
        return records

    # ---- Flattening

    async def start_flattening(self, volume: int) -> EntryRecord:
        """Mark a volume to be made independent of the snapshots that it shares data with."""
        async with self._context.locks.hold(volume):
            entry = self._namespace.find_volume("", volume)
            if entry.sources and not entry.flattening:
                entry = replace(entry, flattening=True)
                await self._context.state.commit(entry)
            return entry

    async def continue_flattening(self, entry: EntryRecord, timeout: float) -> None:
        """Ask the copysets to copy the data that a clone still shares with its sources, and record their progress.

        Once all have finished, the clone is recorded as independent of its sources.
        """
        context = self._context
        segments = self._tables.segments_of(entry.id).copy()
        replies = await query_layers(self._tables, self._caller, entry.id, MessageType.FLATTEN, timeout)
        if left := sum(each.dependent_chunks for each in replies):
            self._record_flatten_progress(entry.id, left)
            return
        async with context.locks.hold(entry.id):
            current = self._tables.entries.get(entry.id)
            # The replies do not cover a rollback that began in the meantime.
            if current is None or current.pending_clone or self._tables.segments_of(entry.id) != segments:
                return
            await context.state.commit(replace(current, sources=(), flattening=False))
        self._flatten_progress.pop(entry.id, None)
        context.on_event("volume_flattened", {"volume": entry.id})

    def _record_flatten_progress(self, volume: int, chunks_left: int) -> None:
        previous = self._flatten_progress.get(volume)
        if previous is None:
            # Forget the volumes that were removed while they were being flattened.
            entries = self._tables.entries
            self._flatten_progress = {key: each for key, each in self._flatten_progress.items() if key in entries}
        total = max(chunks_left, previous.total_chunks if previous else 0)
        self._flatten_progress[volume] = _FlattenProgress(chunks_left, total)

    def get_flatten_percent(self, volume: int) -> int:
        """Return how much of its shared data a volume that is being flattened has copied, and 0 for any other."""
        progress = self._flatten_progress.get(volume)
        if progress is None:
            return 0
        return 100 * (progress.total_chunks - progress.chunks_left) // progress.total_chunks


def _clone_requests(
    volume: int, pending: PendingClone, sources: Iterable[SegmentRecord]
) -> dict[CopysetKey, CloneRequest]:
    """Return the request for each copyset, which lists ranges as (first new chunk, count, first source chunk)."""
    ranges: defaultdict[CopysetKey, list[tuple[int, int, int]]] = defaultdict(list)
    for source in sources:
        first = chunk_ids.first_chunk(pending.serial, source.index)
        position = 0
        for copyset, run in groupby(source.copyset_ids()):
            count = len(list(run))
            ranges[source.pool, copyset].append((first + position, count, source.first_chunk + position))
            position += count
    born = chunk_ids.birth_of(pending.serial)
    return {key: CloneRequest(group_id(*key), volume, born, pending.volume, pending.sn, ranges[key]) for key in ranges}
