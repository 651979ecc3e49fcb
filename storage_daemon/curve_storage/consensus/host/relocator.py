"""Relocate old entries to the end of the write-ahead log (WAL), so that one group cannot keep it full.

A group may need old entries even after a checkpoint: they may be uncommitted because the group has lost its quorum, or
be kept for a member that is receiving a snapshot. Rewriting them at the end of the WAL frees the old segments, which
all groups share.

A *checkpoint* syncs a group's state to its own files, after which the group normally no longer needs its applied
entries. It still needs those after the index `releasable()`, and `needed_bytes()` is their size. A group's `raft` is
None if its replica is damaged, and `installing` is set while a snapshot replaces the replica.

Segments are freed oldest first. A *blocker* is a group that needs one in the older half of those in use
(`blocking_groups`). `needed_segments` counts those in use, and names only the groups that need the very oldest. The
entries that are kept for the receiver of a snapshot are *pinned*. The checkpointer calls `Relocator.run`, which takes
the first of these steps that applies to each blocker:

1. If the blocker is `small`, rewrite its entries in *one batch*. This depends on the other blockers too; see `_move`.
2. If it is `worthwhile`, *copy* them over many batches and segments. Other writes continue in between, and a final
   record makes the copies replace the originals.
3. If the blocker is not `small` and the WAL has at most one segment left, drop its pin. This is the last resort,
   because the receiver then needs another snapshot.

The WAL's `pool` holds its segment files: `limit` is how many it may have, `files` how many exist, and `free` those that
are ready for use. The WAL is *stalled* while appends wait for a free file.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from curve_storage.consensus.entry import LogEntry
from curve_storage.consensus.host.context import RaftHostContext
from curve_storage.consensus.host.segment_preallocator import SegmentPreallocator
from curve_storage.consensus.multiraft.group import Group
from curve_storage.errors import Corruption, CurveError
from curve_storage.telemetry import logs
from curve_storage.units import MiB

log = logs.get("consensus.relocation")
_MAX_STEP_BYTES: Final = MiB
"""Maximum bytes to read on the event loop, or to copy in one step of a multi-batch relocation."""
_UNLIMITED_BYTES: Final = 1 << 62
_MAX_ATTEMPTS: Final = 5
_RETRY_DELAY_SECONDS: Final = 0.01


class Relocator:
    """Frees old WAL segments by rewriting, at the end of the WAL, the entries that some Raft groups still need."""

    def __init__(self, host: RaftHostContext, segments: SegmentPreallocator) -> None:
        self._host = host
        self._segments = segments
        self._failure_logged = False

    @property
    def due(self) -> bool:
        """Whether relocation should run, because local Raft groups still need at least half of the WAL's capacity."""
        return self._count_needed_segments() * 2 >= self._host.engine.log.pool.limit

    def _count_needed_segments(self) -> int:
        count, _groups = self._host.engine.log.needed_segments()
        return count

    async def run(self, *, beyond_limit: bool = False) -> None:
        """Rewrite the entries that keep old segments in use at the end of the WAL, unless there are too many of them.

        Args:
            beyond_limit: The WAL is full, so first add one segment beyond its limit. Other appends wait until this run
                ends, and may then use the rest of that segment.
        """
        try:
            if beyond_limit:
                await self._ensure_free_segment()
            await self._move(beyond_limit)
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
                self._unpin()
        finally:
            # `_ensure_free_segment` may have suspended the other appends.
            self._host.engine.log.allow_appends()
        self._host.schedule()

    def _unpin(self) -> None:
        """Allow the WAL to discard entries kept for members that are receiving a Raft snapshot, because it is full.

        Those lagging members will need another snapshot.
        """
        wal = self._host.engine.log
        _count, blockers = wal.needed_segments()
        for group_id in blockers:
            if (group := wal.groups.get(group_id)) is not None:
                group.pinned = None

    async def _move(self, beyond_limit: bool) -> None:
        """Relocate the entries of the groups that need the oldest segments. Raises DiskFailed if there is no space."""
        host = self._host
        wal = host.engine.log
        # Skip a group whose entries are already being moved, or may be released by a checkpoint in progress.
        blockers = [
            group
            for group_id in wal.blocking_groups()
            if group_id not in wal.relocating
            and (group := host.engine.groups.get(group_id)) is not None
            and not group.checkpointing
        ]
        size = host.config.log.segment_size
        total = sum(group.log.needed_bytes() for group in blockers)
        # A blocker is `small` if its entries take at most this much:
        #
        #     The total is small (an eighth of the WAL)   `max_batch_bytes`, for each blocker
        #     The total is large, in an emergency         `budget`, which is one `max_batch_bytes` for all together
        #     The total is large, otherwise               0, because rewriting would fill much of the freed space
        #
        # A batch must fit into one segment, after the state records with which a segment begins.
        max_batch_bytes = size * 2 // 3
        total_is_small = total <= wal.pool.limit * size // 8
        # In an emergency, the WAL is at its size limit or its disk has no room for another file. The next segment may
        # be its last, so fit as many groups as possible into it, smallest first. `budget` is 0 outside an emergency,
        # and is not consulted if the total is small.
        budget = max_batch_bytes if beyond_limit or (wal.pool.creation_failed and wal.stalled) else 0
        if budget and not total_is_small:
            blockers.sort(key=lambda group: group.log.needed_bytes())
        worthwhile = self._is_copy_worthwhile(blockers, total)
        for group in blockers:
            try:
                needed = group.log.needed_bytes()
                small = needed <= (max_batch_bytes if total_is_small else budget)
                if small and await self._relocate_with_retries(group):
                    budget -= needed
                    continue
                if worthwhile:
                    await self._copy(group)
                elif not small and self._count_needed_segments() + 1 >= wal.pool.limit:
                    # The WAL is almost full, so stop keeping entries. The lagging member will need another snapshot.
                    group.log.pinned = None
            except Corruption as error:
                host.engine.mark_corrupt(group, error)

    def _is_copy_worthwhile(self, blockers: list[Group], total: int) -> bool:
        """Return whether to copy `total` bytes of old WAL entries of the groups `blockers` to the end of the WAL.

        That is worthwhile if the WAL is nearly full and the copy frees at least twice its own size.
        """
        wal = self._host.engine.log
        size = self._host.config.log.segment_size
        # Estimate the segments that the copy will fill, plus 50% for what other groups write in the meantime.
        copies = total * 3 // (2 * size) + 1
        return (
            self._count_needed_segments() + copies >= wal.pool.limit
            and 2 * total <= self._count_reclaimable_segments(blockers) * size
        )

    def _count_reclaimable_segments(self, blockers: list[Group]) -> int:
        """Return how many WAL segments become free if `blockers` are relocated and other groups checkpointed."""
        engine = self._host.engine
        # Segments are freed oldest first, so count up to the first one that another group would still need after a
        # checkpoint at its applied index. `segment.last` has the index of each group's last entry in the segment.
        for at, segment in enumerate(engine.log.segments):
            for group_id, last in segment.last.items():
                group = engine.groups.get(group_id)
                if group is None or group.raft is None or group in blockers:
                    continue
                if group.log.releasable(group.raft.log.applied) < last:
                    return at
        return len(engine.log.segments)

    async def _copy(self, group: Group) -> None:
        """Copy the entries that a group still needs to the end of the WAL, in batches between other writes.

        Raises:
            Corruption: An entry is unreadable.
            DiskFailed, NoSpace: No segment can be created for the copies.
        """
        wal = self._host.engine.log
        # This resumes an earlier copy that ran out of space. `copying.next` is the next index to copy, and the WAL sets
        # `cancelled` if the copy becomes obsolete. None means that the group is gone or being relocated.
        copying = wal.begin_copying(group.log)
        if copying is None:
            return
        last = group.log.last_index
        # Entries can be read back only after they have been written.
        await self._wait_durable()
        while copying.next <= last:
            if copying.cancelled or group.raft is None or group.installing:
                # A checkpoint, a truncation by a new leader or a snapshot has made the copy obsolete.
                return
            try:
                reader = group.log.reader(copying.next, last, _MAX_STEP_BYTES)
                entries = await self._host.in_background(reader)
            except Corruption:
                if copying.cancelled:
                    return
                raise
            while entries:
                if copying.cancelled:
                    return
                # `copy` returns how many entries have fit. The others need another segment.
                entries = entries[wal.copy(copying, entries) :]
                if entries:
                    await self._ensure_free_segment()
            await self._wait_durable()
        # All entries have been copied. Write the record that makes the copies replace the originals, unless there were
        # none (`moves` is empty). The loop repeats only if that record needs another segment.
        while copying.moves and not copying.cancelled:
            if wal.end_copying(copying):
                await self._wait_durable()
                log.info(
                    "relocated the entries of a stalled Raft group so that old write-ahead log segments can be "
                    "reclaimed",
                    group=group.id,
                    copied=len(copying.moves),
                )
                return
            await self._ensure_free_segment()

    async def _wait_durable(self) -> None:
        """Wait until everything appended to the WAL so far is durable."""
        written: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._host.engine.log.call_when_durable(lambda: None if written.done() else written.set_result(None))
        self._host.schedule()
        await written

    async def _ensure_free_segment(self) -> None:
        """Obtain a free WAL segment for relocated entries, beyond the WAL's size limit if necessary.

        In that case other appends are suspended, because they would use up the segment. This may also return without a
        free segment, so a caller that still lacks space calls it again.
        """
        pool = self._host.engine.log.pool
        if pool.free:
            return
        # A released file is being erased and will soon be free, so no new one is needed.
        if self._segments.recycling:
            await asyncio.sleep(_RETRY_DELAY_SECONDS)
            return
        full = pool.files >= pool.limit
        if full:
            self._host.engine.log.suspend_appends()
        await self._host.in_background(lambda: pool.prepare(beyond_limit=full))

    async def _relocate_with_retries(self, group: Group) -> bool:
        """Move a group's old entries to the end of the WAL in one batch, with retries. Return whether that succeeded.

        Raises Corruption if an entry is unreadable.
        """
        for _ in range(_MAX_ATTEMPTS):
            if await self._try_relocate(group):
                log.debug(
                    "relocated the entries of a slow Raft group so that old write-ahead log segments can be reclaimed",
                    group=group.id,
                )
                return True
        return False

    async def _try_relocate(self, group: Group) -> bool:
        """Try once to move a group's old entries to the end of the WAL in one batch. Return whether that succeeded.

        Raises Corruption if an entry is unreadable.
        """
        host = self._host
        # The batch replaces the group's log from `first` on, so it must contain all entries up to the last one, and
        # they must be durable. Read a large amount in the background first, then check what has changed in the
        # meantime.
        entries: list[LogEntry] = []
        first = group.log.releasable() + 1
        if group.log.needed_bytes() > _MAX_STEP_BYTES:
            # The entries may have been discarded in the meantime. If they are really damaged, the read below raises.
            with contextlib.suppress(Corruption):
                entries = await host.in_background(group.log.reader(first, group.log.last_index))
        raft = group.raft
        if raft is None or group.installing or host.engine.groups.get(group.id) is not group:
            return False
        # `persisted_index` is the last entry that Raft knows to be durable. While the WAL is full, it can lag behind
        # the disk, because its notification is queued behind entries that wait for space. Waiting for it would then
        # never end, so wait only if a write is really outstanding.
        if raft.persisted_index < group.log.last_index and (host.syncing or host.engine.log.unwritten):
            # The newest entries are not on disk yet.
            await asyncio.sleep(_RETRY_DELAY_SECONDS)
            return False
        if first <= group.log.base_index:
            # A checkpoint has completed, and the entries have been discarded.
            return False
        # Read the rest without awaiting, so that the entries still end at the group's last index.
        first += len(entries)
        if first <= group.log.last_index:
            entries += group.log.read(first, group.log.last_index, _UNLIMITED_BYTES)
        # A new leader may have replaced the entries that were read in the background. `relocate` compares their terms
        # with the log, and then returns False, as it does without space.
        return bool(entries) and host.engine.log.relocate(group.log, entries)
