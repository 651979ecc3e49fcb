"""Decide which Raft groups' old entries to relocate, so that one group cannot keep the write-ahead log (WAL) full.

All groups share the WAL's files, the *segments*, which are freed oldest first. A *checkpoint* syncs a group's state to
its own files, after which the group normally no longer needs its entries. It still needs those that are uncommitted,
for example because it has lost its quorum, and those that are *pinned* for a member that is receiving a snapshot. To
*relocate* these entries is to rewrite them at the end of the WAL, which frees their old segments.

A *blocker* is a group that needs a segment in the older half of those in use. Each blocker gets the first of these
remedies that applies:

1. If its entries are within the `_BatchAllowance`, they are rewritten in one batch.
2. If the WAL is nearly full and the gain is large enough, they are copied in many steps, between other writes.
3. If they exceed the allowance and the WAL has at most one segment left, they are unpinned. This is the last resort,
   because the member then needs another snapshot.

`EntryRewriter` does the writing. The WAL may have up to `pool.limit` segments, and is *stalled* while it is full.
"""

from curve_storage.consensus.host.context import RaftHostContext
from curve_storage.consensus.host.entry_rewriter import EntryRewriter
from curve_storage.consensus.host.segment_preallocator import SegmentPreallocator
from curve_storage.consensus.multiraft.group import Group
from curve_storage.errors import Corruption, CurveError
from curve_storage.telemetry import logs

log = logs.get("consensus.relocation")


class _BatchAllowance:
    """The size up to which a blocker's entries are rewritten in one batch.

    If the allowance `is_shared`, each relocated group uses up a part of it. Otherwise every group gets it in full.
    """

    def __init__(self, size: int, *, is_shared: bool) -> None:
        self._size = size
        self.is_shared = is_shared

    def covers(self, size: int) -> bool:
        return size <= self._size

    def spend(self, size: int) -> None:
        if self.is_shared:
            self._size -= size


class Relocator:
    """Frees old WAL segments by rewriting, at the end of the WAL, the entries that some Raft groups still need."""

    def __init__(self, host: RaftHostContext, segments: SegmentPreallocator) -> None:
        self._host = host
        self._rewriter = EntryRewriter(host, segments)
        self._failure_logged = False

    @property
    def due(self) -> bool:
        """Whether relocation should run, because local Raft groups still need at least half of the WAL's capacity."""
        wal = self._host.engine.log
        return wal.count_needed_segments() * 2 >= wal.pool.limit

    async def run(self, *, beyond_limit: bool = False) -> None:
        """Rewrite the entries that keep old segments in use at the end of the WAL, unless there are too many of them.

        Args:
            beyond_limit: The WAL is full, so first add one segment beyond its limit. Other appends are suspended until
                this run ends.
        """
        try:
            if beyond_limit:
                await self._rewriter.ensure_free_segment()
            await self._relocate_blockers(beyond_limit)
            self._failure_logged = False
        # The error is usually a lack of space. The next run continues where this one stopped.
        except CurveError as error:
            if not self._failure_logged:
                log.warning(
                    "failed to relocate write-ahead log entries; old segments cannot be reclaimed", error=str(error)
                )
            self._failure_logged = True
            if beyond_limit:
                # Not even an extra segment has helped, so only the last resort is left.
                self._unpin_oldest_segment()
        finally:
            # The rewriter may have suspended the other appends.
            self._host.engine.log.allow_appends()
        self._host.schedule()

    def _unpin_oldest_segment(self) -> None:
        """Unpin the entries of the groups that need the oldest segment."""
        wal = self._host.engine.log
        for group_id in wal.groups_needing_oldest_segment():
            if (group_log := wal.groups.get(group_id)) is not None:
                group_log.pinned = None

    async def _relocate_blockers(self, beyond_limit: bool) -> None:
        """Apply one of the three remedies to each blocker. Raises DiskFailed if there is no space."""
        blockers = self._find_blockers()
        total_bytes = sum(group.log.needed_bytes() for group in blockers)
        allowance = self._choose_allowance(total_bytes, beyond_limit)
        if allowance.is_shared:
            # Smallest first, so that as many groups as possible fit.
            blockers.sort(key=lambda group: group.log.needed_bytes())
        is_copy_worthwhile = self._is_copy_worthwhile(blockers, total_bytes)
        for group in blockers:
            try:
                size = group.log.needed_bytes()
                is_within_allowance = allowance.covers(size)
                if is_within_allowance and await self._rewriter.rewrite_in_one_batch(group):
                    allowance.spend(size)
                elif is_copy_worthwhile:
                    await self._rewriter.copy_in_steps(group)
                elif not is_within_allowance and self._count_spare_segments() <= 1:
                    group.log.pinned = None
            except Corruption as error:
                self._host.engine.mark_corrupt(group, error)

    def _find_blockers(self) -> list[Group]:
        """Return the blockers, except those that a relocation or a checkpoint in progress may be about to release."""
        engine = self._host.engine
        return [
            group
            for group_id in engine.log.blocking_groups()
            if group_id not in engine.log.relocating
            and (group := engine.groups.get(group_id)) is not None
            and not group.checkpointing
        ]

    def _choose_allowance(self, total_bytes: int, beyond_limit: bool) -> _BatchAllowance:
        """Return the allowance for blockers whose entries take `total_bytes` together."""
        wal = self._host.engine.log
        segment_size = self._host.config.log.segment_size
        # A batch must fit into one segment, after the state records with which a segment begins.
        max_batch_bytes = segment_size * 2 // 3
        if total_bytes <= wal.pool.limit * segment_size // 8:
            # Even all blockers together take little of the WAL.
            return _BatchAllowance(max_batch_bytes, is_shared=False)
        is_disk_full = wal.pool.creation_failed and wal.stalled
        if beyond_limit or is_disk_full:
            # The next segment may be the last one that the WAL can get, so the blockers have to share it.
            return _BatchAllowance(max_batch_bytes, is_shared=True)
        # Rewriting so many entries would fill much of the space that it frees.
        return _BatchAllowance(0, is_shared=False)

    def _count_spare_segments(self) -> int:
        """Return how many more segments the WAL may use besides those that are still needed."""
        wal = self._host.engine.log
        return wal.pool.limit - wal.count_needed_segments()

    def _is_copy_worthwhile(self, blockers: list[Group], total_bytes: int) -> bool:
        """Return whether a copy of the blockers' entries is due: space is running out, and it frees twice its size."""
        segment_size = self._host.config.log.segment_size
        # Estimate the segments that the copy will fill, plus 50% for what other groups write in the meantime.
        segments_for_copy = total_bytes * 3 // (2 * segment_size) + 1
        if self._count_spare_segments() > segments_for_copy:
            return False
        return self._count_reclaimable_segments(blockers) * segment_size >= 2 * total_bytes

    def _count_reclaimable_segments(self, blockers: list[Group]) -> int:
        """Return how many of the oldest segments become free if `blockers` are relocated and the rest checkpointed."""
        engine = self._host.engine
        for position, segment in enumerate(engine.log.segments):
            for group_id, last_index in segment.last_index_of.items():
                group = engine.groups.get(group_id)
                # A damaged replica, which has no `raft`, needs none of its entries.
                if group is None or group.raft is None or group in blockers:
                    continue
                discardable_up_to = group.log.releasable(checkpoint=group.raft.log.applied)
                if discardable_up_to < last_index:
                    return position
        return len(engine.log.segments)
