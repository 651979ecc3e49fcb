"""Create clones: volumes that share the data of a snapshot of their *source*.

The present contents of a volume are cloned through a *hidden* snapshot, which users do not see. The source may also be
a deleted volume, because snapshots outlive their volume.

This module checks the request, reserves space and stores the clone's record. `pending_clones` then creates its
segments. A clone's chunks must be in the same copysets as their sources, so it is *admitted* only if those particular
disks have the space for it. Otherwise the caller gets FullCopyRequired.

Clones of clones form a *chain*, through all of which a read may have to go. A long chain is shortened by *flattening* a
volume in it, which copies the data that it shares.
"""

from dataclasses import dataclass, field

from msgspec.structs import replace

from curve_storage.errors import AlreadyExists, FullCopyRequired, InvalidArgument, OutOfRange
from curve_storage.mds.context import MdsContext
from curve_storage.mds.pool_space import PoolSpace
from curve_storage.mds.snapshots import admission, chains
from curve_storage.mds.snapshots.pending_clones import PendingClones, with_pending_clone
from curve_storage.mds.snapshots.registry import Snapshots
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import (
    CLONING,
    EntryRecord,
    Origin,
    SnapshotRecord,
)
from curve_storage.mds.view.ledger import tenant_of
from curve_storage.mds.view.lost_data import check_not_lost
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.mds.volumes import paths
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.mds.volumes.namespace import Namespace, check_pool_suits
from curve_storage.units import format_quantity, format_size, in_whole_chunks
from curve_storage.untrusted import shell_word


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

    def is_fulfilled_by(self, entry: EntryRecord, volume: int, sn: int) -> bool:
        """Return whether an existing volume is what cloning snapshot `sn` of `volume` to this target would create.

        A clone's `origin` records the `sn` of its request, which is 0 for a clone of the present contents.
        """
        return (
            entry.origin is not None
            and (entry.origin.volume, entry.origin.sn, entry.owner) == (volume, sn, self.owner)
            and self.size in (0, entry.size)
            and self.pool in ("", entry.pool)
            and self.has_encryption_of(entry)
        )


class Clones:
    """Creates clones."""

    def __init__(
        self,
        context: MdsContext,
        pools: OpenPools,
        space: PoolSpace,
        namespace: Namespace,
        facts: FactRecorder,
        snapshots: Snapshots,
        pending_clones: PendingClones,
    ) -> None:
        self._context = context
        self._tables = context.tables
        self._pools = pools
        self._space = space
        self._namespace = namespace
        self._facts = facts
        self._snapshots = snapshots
        self._pending_clones = pending_clones

    async def clone(self, volume: int, sn: int, target: CloneTarget, timeout: float) -> EntryRecord:
        """Create a volume from snapshot `sn` of a volume or, if `sn` is 0, from its present contents.

        Raises:
            AlreadyExists: The path belongs to something other than this clone.
            FullCopyRequired: The source's disks cannot hold the clone, its chain is too long, or encryption differs.
            OutOfRange: The size is smaller than that of the source.
            Unavailable: A copyset did not answer in time. The clone may be completed in the background.
        """
        # This refuses while the metadata may lack segments and snapshots, because it was restored without lost disks.
        restore_findings.check_nothing_missing(self._tables, "create the clone")
        if (entry := self._find_existing(volume, sn, target)) is not None:
            await self._pending_clones.complete(entry.id, timeout)
            return self._namespace.find_volume("", entry.id)
        # Cloning the present contents takes a snapshot. The node's cache is flushed for it before the source is locked,
        # because the flushed writes may need that lock to allocate segments. The snapshot is taken even if the flush
        # fails, and records the outcome as `flushed`.
        flushed = not sn and await self._snapshots.prepare(volume, labels={})
        try:
            # The source's lock keeps the snapshot from being deleted until the clone's record refers to it.
            async with self._context.locks.hold(volume):
                entry = self._find_existing(volume, sn, target) or await self._add(volume, sn, target, flushed, timeout)
            await self._pending_clones.complete(entry.id, timeout)
        finally:
            # `_admit` has reserved the clone's space on each disk, for the time until its segments exist.
            self._pending_clones.reserved_bytes.pop(target.path, None)
        return self._namespace.find_volume("", entry.id)

    def _find_existing(self, volume: int, sn: int, target: CloneTarget) -> EntryRecord | None:
        """Return the clone that an earlier, equal request has created, or None. Raise AlreadyExists for any other."""
        entry = self._namespace.lookup(paths.split_new(target.path))
        if entry is None or target.is_fulfilled_by(entry, volume, sn):
            return entry
        raise AlreadyExists(
            "cannot create the clone: the path exists with another source, size, pool, encryption or owner",
            where=target.path,
            todo="Choose another path, or delete that volume first",
        )

    async def _add(self, volume: int, sn: int, target: CloneTarget, flushed: bool, timeout: float) -> EntryRecord:
        """Store the record of a new clone. The caller holds the source's lock."""
        context = self._context
        tables = self._tables
        snapshot = self._snapshots.find("", volume, sn) if sn else None
        source = tables.entries[volume] if snapshot else self._namespace.find_complete_volume(volume)
        origin = Origin(volume, sn, tables.snapshot_name(snapshot) if snapshot else tables.path(source))
        source_size = (snapshot or source).size
        size = self._check_target(target, source, source_size)
        names = paths.split_new(target.path)
        # The data of a deleted source already counts against the pool. The clone takes over these `inherited` bytes,
        # so the pool needs no new space for them.
        inherited = self._space.ledger.inheritance(volume, in_whole_chunks(source_size))
        tenant = tenant_of(target.owner, target.labels)
        with self._space.reserve_space(source.pool, in_whole_chunks(size), tenant, inherited=inherited):
            self._admit(source, sn, target.path)
            parent = await self._namespace.resolve_parent(names, target.create_parents, target.owner)
            entry_id = await context.state.reserve("entry")
            if snapshot is None:
                draft = SnapshotRecord(volume=volume, name=f"clone-{entry_id}", flushed=flushed, hidden=True)
                (snapshot,) = await self._snapshots.take([draft], timeout)
            # The copysets keep a copy of each volume's records, its *facts*, for a restore of the metadata. The
            # source's go first, so that a restore cannot find the clone without its source.
            await self._facts.record(volume, timeout)
            entry = EntryRecord(
                id=entry_id, parent=parent.id, name=names[-1], owner=target.owner, created_ms=context.now_ms(),
                size=size, pool=source.pool, labels=target.labels, properties=source.properties, iops=target.iops,
                bytes_per_second=target.bytes_per_second, status=CLONING, origin=origin, data_key=source.data_key,
            )  # fmt: skip
            entry = await with_pending_clone(context, entry, snapshot)
            await self._namespace.insert(entry, parent, target.path)
        context.on_event("volume_cloned", {"volume": entry.id, "path": target.path, "origin": origin.name})
        await self._shorten_long_chain(tables.entries[volume])
        return entry

    async def _shorten_long_chain(self, source: EntryRecord) -> None:
        # Flattening the source rather than the clone shortens the chain for all of its clones, and frees the deleted
        # volumes earlier in the chain.
        if chains.needs_flattening(self._tables, source) and chains.has_space_to_flatten(self._space.ledger, source):
            await self._context.state.commit(replace(source, flattening=True))

    def _admit(self, source: EntryRecord, sn: int, path: str) -> None:
        """Reserve the space of a clone on its source's disks, or raise FullCopyRequired."""
        tables = self._tables
        admission.check_chain(tables, source, path)
        segments = tables.segments_at(source.id, sn) if sn else tables.segments_of(source.id)
        check_not_lost(tables, segments, source.id, "create the clone")
        needed = admission.bytes_by_disk(tables, segments)
        admission.check_disks(
            self._context, self._pools, source, needed, self._pending_clones.reserved_bytes.values(), path
        )
        self._pending_clones.reserved_bytes[path] = needed

    def _check_target(self, target: CloneTarget, source: EntryRecord, source_size: int) -> int:
        """Return the size of the clone, or raise an error if the target does not suit the source."""
        pool = source.pool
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
        if not target.has_encryption_of(source):
            raise FullCopyRequired(
                f"the source is {'not ' if target.encrypted else ''}encrypted, so the new volume cannot share its data",
                where=target.path,
                todo="Make a full copy instead",
            )
        return size
