"""Look up the segments of volumes, and allocate them on first write.

A segment's *index* is its position in the volume, in GiB. A client reads an unallocated segment as zeros. A segment
consists of chunks, which are striped over a few copysets. The number of those is its *width*. `entry` is always the
volume's record.

If the metadata was restored while disks were lost, it may lack segments that were on those disks. Looking up an
unallocated segment then fails instead, until an administrator has accepted the possible loss.

A volume's *epoch* increases when it passes to another node. To *fence* is to tell copysets the epoch, after which they
reject the writes of earlier ones.
"""

from curve_storage.errors import DataLost, Fenced, NoSpace, OutOfRange, PermissionDenied, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import EntryRecord, PoolRecord, SegmentRecord, pack_ids
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.mds.view.reports import DiskState, OnlineState
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.allocation import Room, SegmentAllocator, copyset_weights, default_width
from curve_storage.mds.volumes.attachment import Attachments, check_node
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.cuts import Cuts
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.mds.volumes.packing import Twin, choose_twin
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.units import CHUNK_SIZE, CHUNKS_PER_SEGMENT, SEGMENT_SIZE, format_size

MAX_SAMPLED_COPYSETS = 256
"""The maximum number of copysets considered for a new segment. Larger pools are sampled at random."""


class Segments:
    """Looks up and allocates segments, the 1 GiB units in which volumes are provisioned.

    A segment stays allocated when its data is discarded, because a snapshot may include it. Also, only a rollback to a
    snapshot may give an index another segment. A restore of the metadata relies on that to tell which of the segments
    that it finds in the copysets belongs to the volume.

    The `node` parameter of the methods is the node named in the caller's certificate; see `check_node`.
    """

    def __init__(
        self,
        context: MdsContext,
        pools: OpenPools,
        caller: CopysetCaller,
        namespace: Namespace,
        sessions: Sessions,
        attachments: Attachments,
        allocations: ChunkAllocations,
        cuts: Cuts,
        facts: FactRecorder,
    ) -> None:
        self._cuts = cuts
        self._facts = facts
        self._allocations = allocations
        self._context = context
        self._pools = pools
        self._caller = caller
        self._namespace = namespace
        self._sessions = sessions
        self._attachments = attachments
        self._allocator = SegmentAllocator(context.rng)

    def get(self, volume: int, offset: int, node: str = "") -> SegmentRecord | None:
        """Return the segment that contains `offset`, or None if it is not allocated.

        Raises:
            Unavailable: A restore of the metadata may have missed the segment, and that has not been accepted.
        """
        entry = self._namespace.find_volume("", volume)
        check_node(entry, node)
        self._check_offset(entry, offset)
        return self.find(entry, offset)

    def find(self, entry: EntryRecord, offset: int) -> SegmentRecord | None:
        """Return the segment that contains `offset`, or None. Unlike `get`, this checks neither volume nor caller."""
        tables = self._context.tables
        segment = tables.segments_of(entry.id).get(offset // SEGMENT_SIZE)
        if segment is None and restore_findings.may_miss_data(tables):
            raise Unavailable(
                f"cannot tell whether offset {offset} has data, because the metadata was restored without lost disks",
                where=tables.path(entry),
                todo=restore_findings.MISSING_REMEDY,
            )
        return segment

    async def allocate(
        self, volume: int, offset: int, *, session: str, epoch: int, timeout: float, node: str = ""
    ) -> SegmentRecord:
        """Return the segment that contains `offset`, allocating it if necessary for the current writer."""
        entry = self._namespace.find_volume("", volume)
        async with self._context.locks.hold(volume):
            # Read the record again, because it may have changed while this waited for the lock.
            entry = self._namespace.find_volume("", volume)
            self._check_offset(entry, offset)
            await self._check_writer(entry, session, epoch, node)
            index = offset // SEGMENT_SIZE
            present = self._context.tables.segments_of(volume).get(index)
            if present is not None:
                return present
            return await self.add(entry, index, timeout)

    async def add(self, entry: EntryRecord, index: int, timeout: float, *, unrestored: bool = False) -> SegmentRecord:
        """Allocate a segment that the volume lacks. The caller must hold the volume's lock.

        With `unrestored`, its blocks cannot be read until they are written or filled from a backup.
        """
        volume = entry.id
        limit = min(timeout, self._context.config.fence_timeout)
        # Finish fencing the existing segments, in case that was interrupted. `_fence_new` relies on their copysets
        # having the epoch.
        entry = await self._attachments.fence(entry, timeout)
        pool, copysets = self.choose(entry)
        # This keeps the pool from being deleted until the segment is stored.
        with self._pools.allocating_in(pool.id):
            # The copysets learn of the volume and its chunks before the segment is stored, because a client can write
            # to it from then on.
            await self.prepare_copysets(entry, sorted(set(copysets)), timeout)
            segment = SegmentRecord(
                volume=volume,
                index=index,
                pool=pool.id,
                # Chunk IDs contain the index and a new serial number, so a failed attempt's IDs are never used again.
                first_chunk=chunk_ids.first_chunk(await chunk_ids.reserve(self._context), index),
                copysets=pack_ids([copyset for _, copyset in copysets]),
                # Snapshots with a lower number do not include the segment.
                born=entry.sn,
            )
            # A copyset rejects commands for a chunk until it is told to which volume the chunk belongs.
            await self._allocations.announce(volume, [segment], limit, unrestored=unrestored)
            await self._context.state.commit(segment)
        return segment

    async def prepare_copysets(self, entry: EntryRecord, copysets: list[CopysetKey], timeout: float) -> None:
        """Send a volume's epoch, key and snapshots to copysets that are about to get chunks of it, under its lock."""
        limit = min(timeout, self._context.config.fence_timeout)
        await self._fence_new(entry, copysets, timeout)
        await self._facts.send_key(entry, copysets, limit)
        # Only a clone or a volume that has had a snapshot has a snapshot number, and a list of snapshots (its cut) to
        # send. Its facts, the copy of its records in the copysets, go first. A restore of the metadata rebuilds the
        # volume from them, and must not end up with an older list of snapshots than a copyset has.
        if entry.sn:
            await self._facts.record(entry.id, limit)
            await self._cuts.send(self._cuts.current(entry), copysets, limit)

    def _check_offset(self, entry: EntryRecord, offset: int) -> None:
        if offset >= entry.size:
            raise OutOfRange(
                f"offset {offset} is beyond the volume's end at {entry.size}",
                where=self._context.tables.path(entry),
                todo="Refresh the volume's size",
            )

    async def _check_writer(self, entry: EntryRecord, session: str, epoch: int, node: str) -> None:
        check_node(entry, node, write=True)
        self._attachments.check_epoch(entry, epoch)
        known = await self._sessions.renew(entry, session)
        if not known.write:
            raise PermissionDenied(
                "cannot allocate a segment: this session may only read",
                where=self._context.tables.path(entry),
                todo="Open the volume for writing",
            )
        if known.epoch != epoch:
            raise Fenced(
                "the session belongs to a different epoch than the request",
                where=self._context.tables.path(entry),
                todo="Reopen the volume",
            )

    async def _fence_new(self, entry: EntryRecord, copysets: list[CopysetKey], timeout: float) -> None:
        """Send the volume's fencing epoch to the copysets of a new segment that hold none of its segments yet.

        Otherwise a previous writer that learned of the new segment could write to them.
        """
        # Epoch 1 is the first, so there is no previous writer.
        if entry.epoch <= 1:
            return
        known = self._context.tables.segments_of(entry.id).copysets()
        new = [key for key in copysets if key not in known]
        if new:
            # The read leases of previous writers ended when the existing segments were fenced.
            await self._caller.send_epoch(entry.id, entry.epoch, new, min(timeout, self._context.config.fence_timeout))

    def choose(self, entry: EntryRecord) -> tuple[PoolRecord, list[CopysetKey]]:
        """Return the volume's pool, and choose the copyset of each chunk of a new segment.

        Raises:
            NoSpace: No copyset can take the segment, and some have a full disk.
            Unavailable: No copyset is available.
            DataLost: The pool has lost all its copysets, and has no disks for new ones.
        """
        where = self._context.tables.path(entry)
        now = self._context.clock.monotonic()
        pool = self._pools.require_pool(entry.pool)
        all_copysets = list(self._context.tables.pool_copysets.get(pool.id, ()))
        if not all_copysets:
            raise DataLost(
                f"a segment cannot be allocated: pool {pool.name} has lost its disks",
                where=where,
                todo="Add disks to the pool, or delete the volume",
            )
        sample = (
            all_copysets
            if len(all_copysets) <= MAX_SAMPLED_COPYSETS
            else self._context.rng.sample(all_copysets, MAX_SAMPLED_COPYSETS)
        )
        width = self._width(pool, sample)
        weights, full = self._weigh(sample, width, now)
        if not weights and len(sample) < len(all_copysets):
            weights, full = self._weigh(all_copysets, width, now)
        if not weights:
            if full:
                raise NoSpace(
                    f"a segment of {format_size(SEGMENT_SIZE)} cannot be allocated: every disk of pool {pool.name} "
                    "is full",
                    where=where,
                    todo="Add chunkservers or delete volumes; the write then resumes automatically",
                )
            raise Unavailable(
                f"a segment cannot be allocated: no copyset of pool {pool.name} has a leader",
                where=where,
                todo="Start the chunkservers that `curve status` reports as down",
            )
        chosen = self._allocator.choose(weights, width)
        # Packing makes the volume use fewer copysets, so it is skipped if an administrator has set the width.
        if self._context.config.copysets_per_segment is None:
            for position, key in enumerate(chosen):
                others = [other for other in weights if other not in chosen]
                chosen[position] = self._pack(entry, key, others, SEGMENT_SIZE // width, now)
        # The chunks are striped over `width` copysets, round robin.
        return pool, [chosen[chunk % width] for chunk in range(CHUNKS_PER_SEGMENT)]

    def _pack(
        self, entry: EntryRecord, chosen: CopysetKey, others: list[CopysetKey], size: int, now: float
    ) -> CopysetKey:
        """Return the copyset that gets `size` bytes of a new segment: `chosen`, or one of its twins among `others`.

        *Twins* are copysets on the same disks. Only writes to the same copyset can be batched, so `choose_twin` prefers
        a twin that the volume already uses, as long as that stays within `limit` bytes.
        """
        tables = self._context.tables
        monitor = self._context.monitor
        members = set(tables.copysets[chosen].members)
        of_volume = set(tables.segments_of(entry.id).copysets())
        twins = [
            Twin(key, monitor.leader(key, now), tables.chunks_in.get(key, 0) * CHUNK_SIZE, key in of_volume)
            for key in (chosen, *others)
            if set(tables.copysets[key].members) == members
        ]
        # Divide each member's capacity by its number of copysets, and take the smallest result.
        limit = min(self._context.process_usage(member)[0] // len(tables.copysets_of[member]) for member in members)
        return choose_twin(twins, size, limit)

    def _width(self, pool: PoolRecord, sample: list[CopysetKey]) -> int:
        """Return the number of copysets for a new segment, given a sample of the pool's copysets."""
        chunkservers = {member for key in sample for member in self._context.tables.copysets[key].members}
        configured = self._context.config.copysets_per_segment
        return configured or default_width(chunkservers=len(chunkservers), replicas=pool.replicas)

    def _weigh(self, keys: list[CopysetKey], width: int, now: float) -> tuple[dict[CopysetKey, float], int]:
        """Return the weights of the copysets that can take chunks, and the number excluded because of a full disk.

        A copyset's weight grows with the free space of its disks, and decides how often it is chosen.

        Copysets with a failed member are used only while they are the majority. If they were always excluded, the first
        copysets to be rebuilt would receive all new segments and keep them permanently.
        """
        intact: dict[CopysetKey, list[Room]] = {}
        degraded: dict[CopysetKey, list[Room]] = {}
        rooms: dict[int, Room] = {}
        full = 0
        for key in keys:
            record = self._context.tables.copysets[key]
            if not self._context.monitor.is_available(record, now):
                continue
            disks = [self._disk(member, now) for member in record.members]
            if DiskState.FULL in disks:
                full += 1
                continue
            healthy = tuple(
                member for member, disk in zip(record.members, disks, strict=True) if disk is not DiskState.ERROR
            )
            # Without a majority of healthy members, the copyset cannot commit a write.
            if 2 * len(healthy) <= len(disks):
                continue
            for member in healthy:
                if member not in rooms:
                    rooms[member] = self._room(member)
            group = intact if len(healthy) == len(disks) else degraded
            group[key] = [rooms[member] for member in healthy]
        size = SEGMENT_SIZE // width
        return copyset_weights(intact if len(intact) >= len(degraded) else intact | degraded, size), full

    def _disk(self, chunkserver: int, now: float) -> DiskState:
        """Return the state of a chunkserver's disk, treating that of an offline chunkserver as failed."""
        if self._context.monitor.online(chunkserver, now) is OnlineState.OFFLINE:
            return DiskState.ERROR
        state = self._context.monitor.servers.get(chunkserver)
        return state.beat.disk if state is not None else DiskState.NORMAL

    def _room(self, chunkserver: int) -> Room:
        """Return a disk's bytes that are neither used nor allocated, its unused bytes, and its number of copysets."""
        tables = self._context.tables
        total, used = self._context.process_usage(chunkserver)
        unallocated = total - max(used, tables.allocated_on(chunkserver))
        return Room(max(0, unallocated), max(0, total - used), len(tables.copysets_of[chunkserver]))
