"""Relocate old entries to the end of the write-ahead log (WAL), so that one group cannot keep it full.

A group may need old entries even after a checkpoint: they may be uncommitted because the group has lost its quorum, or
be kept for a member that is receiving a snapshot. Rewriting them at the end of the WAL frees the old segments, which
all groups share.

Small amounts are relocated in a single batch. Large amounts are copied over many batches, but only if the cluster's
feature level allows it, the WAL is nearly full, and at least twice the copied size is freed.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from curve_storage.consensus.entry import Entry
from curve_storage.consensus.host.context import HostParts
from curve_storage.consensus.host.segment_preallocator import SegmentSupply
from curve_storage.consensus.multiraft.group import Group
from curve_storage.errors import Corruption, CurveError
from curve_storage.feature_level import Feature
from curve_storage.telemetry import logs
from curve_storage.units import MiB

log = logs.get("consensus.relocation")
_AT_ONCE: Final = MiB
"""Maximum bytes to read on the event loop, or to copy in one step of a multi-batch relocation."""
_ATTEMPTS: Final = 5
_PAUSE: Final = 0.01


class Relocation:
    """Decides which groups' entries to relocate, and drives their relocation."""

    def __init__(self, host: HostParts, segments: SegmentSupply) -> None:
        self._host = host
        self._segments = segments
        self._complained = False

    @property
    def due(self) -> bool:
        """Whether at least half of the WAL's capacity is still needed by local groups."""
        shared = self._host.engine.log
        return shared.needed()[0] * 2 >= shared.pool.limit

    async def run(self, *, beyond_limit: bool = False) -> None:
        """Relocate the entries that still block old segments after checkpoints, unless there are too many.

        Args:
            beyond_limit: The WAL is full, so first add one segment beyond its limit. Other writes may use the rest of
                that segment.
        """
        try:
            if beyond_limit:
                await self._room()
            await self._move(beyond_limit)
            self._complained = False
        # The next run continues where this one stopped, once there is space.
        except CurveError as error:
            if not self._complained:
                log.warning(
                    "failed to relocate write-ahead log entries; old segments cannot be reclaimed", error=str(error)
                )
            self._complained = True
            if beyond_limit:
                self._unpin()
        finally:
            self._host.engine.log.let_go()
        self._host.schedule()

    def _unpin(self) -> None:
        """Stop keeping entries for snapshot receivers, because the WAL is full and cannot grow.

        The lagging members will need another snapshot.
        """
        shared = self._host.engine.log
        for number in shared.needed()[1]:
            if (group := shared.groups.get(number)) is not None:
                group.pinned = None

    async def _move(self, beyond_limit: bool) -> None:
        """Relocate the entries of the groups that need the oldest segments. Raises DiskFailed if there is no space."""
        host = self._host
        shared = host.engine.log
        slow = [
            group
            for number in shared.holding()
            if number not in shared.relocating
            and (group := host.engine.groups.get(number)) is not None
            and not group.checkpointing
        ]
        size = host.config.log.segment_size
        total = sum(group.log.needed_bytes() for group in slow)
        most = size * 2 // 3
        little = total <= shared.pool.limit * size // 8
        # This may be the last segment that the WAL gets. Move as many groups as fit into it, even if others have not
        # been checkpointed yet.
        room = most if beyond_limit or (shared.pool.refused and shared.stalled) else 0
        if room and not little:
            slow.sort(key=lambda group: group.log.needed_bytes())
        pays = self._pays(slow, total)
        for group in slow:
            try:
                needed = group.log.needed_bytes()
                small = needed <= (most if little else room)
                if small and await self._relocates(group):
                    room -= needed
                    continue
                if pays:
                    await self._copy(group)
                elif not small and shared.needed()[0] + 1 >= shared.pool.limit:
                    # The WAL is almost full, so stop keeping entries. The lagging member will need another snapshot.
                    group.log.pinned = None
            except Corruption as error:
                host.engine.condemn(group, error)

    def _pays(self, slow: list[Group], total: int) -> bool:
        """Return whether copying these groups' `total` bytes is urgent and frees at least twice as much."""
        host = self._host
        shared, size = host.engine.log, host.config.log.segment_size
        if not host.level.allows(Feature.LOG_COPIES):
            return False
        # Allow half as much again for what other groups write during the copy.
        copies = total * 3 // (2 * size) + 1
        return shared.needed()[0] + copies >= shared.pool.limit and 2 * total <= self._gain(slow) * size

    def _gain(self, slow: list[Group]) -> int:
        """Return how many segments become free if `blockers` are relocated and the others checkpointed."""
        engine = self._host.engine
        for at, segment in enumerate(engine.log.segments):
            for number, last in segment.last.items():
                group = engine.groups.get(number)
                if group is None or group.raft is None or group in slow:
                    continue
                if group.log.releasable(group.raft.log.applied) < last:
                    return at
        return len(engine.log.segments)

    async def _copy(self, group: Group) -> None:
        """Copy the group's needed entries over many batches, while other writes continue.

        Raises:
            Corruption: An entry is unreadable.
            DiskFailed, NoSpace: No segment can be created for the copies.
        """
        shared = self._host.engine.log
        copying = shared.begin_copying(group.log)
        if copying is None:
            return
        last = group.log.last_index
        # Entries can be read back only after they have been written.
        await self._written()
        while copying.next <= last:
            if copying.void or group.raft is None or group.installing:
                # A checkpoint, a truncation by a new leader or a snapshot has made the copy obsolete.
                return
            try:
                reader = group.log.reader(copying.next, last, _AT_ONCE)
                entries = await self._host.in_background(reader)
            except Corruption:
                if copying.void:
                    return
                raise
            while entries:
                if copying.void:
                    return
                entries = entries[shared.copy(copying, entries) :]
                if entries:
                    await self._room()
            await self._written()
        while copying.moves and not copying.void:
            if shared.end_copying(copying):
                await self._written()
                log.info(
                    "relocated the entries of a stalled Raft group so that old write-ahead log segments can be "
                    "reclaimed",
                    group=group.id,
                    copied=len(copying.moves),
                )
                return
            await self._room()

    async def _written(self) -> None:
        """Wait until everything appended to the WAL so far is durable."""
        written: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._host.engine.log.tell(lambda: None if written.done() else written.set_result(None))
        self._host.schedule()
        await written

    async def _room(self) -> None:
        """Obtain a free segment for copies, beyond the WAL's size limit if necessary.

        In that case other appends are suspended, because they would use up the segment.
        """
        pool = self._host.engine.log.pool
        if pool.free:
            return
        if self._segments.recycling:
            await asyncio.sleep(_PAUSE)
            return
        full = pool.files >= pool.limit
        if full:
            self._host.engine.log.hold()
        await self._host.in_background(lambda: pool.prepare(beyond_limit=full))

    async def _relocates(self, group: Group) -> bool:
        """Relocate the group's entries in one batch, and return whether that succeeded. May raise Corruption."""
        for _ in range(_ATTEMPTS):
            if await self._relocated(group):
                log.debug(
                    "relocated the entries of a slow Raft group so that old write-ahead log segments can be reclaimed",
                    group=group.id,
                )
                return True
        return False

    async def _relocated(self, group: Group) -> bool:
        """Make one attempt to relocate the group's entries in one batch. Raises Corruption if one is unreadable."""
        host = self._host
        entries: list[Entry] = []
        first = group.log.releasable() + 1
        if group.log.needed_bytes() > _AT_ONCE:
            # The entries may have been discarded in the meantime. If they are really damaged, the read below raises.
            with contextlib.suppress(Corruption):
                entries = await host.in_background(group.log.reader(first, group.log.last_index))
        raft = group.raft
        if raft is None or group.installing or host.engine.groups.get(group.id) is not group:
            return False
        # While the WAL is full, `persisted_index` can lag behind the disk, because Raft is notified only together with
        # entries that are still waiting for space. So wait only if a write is really outstanding.
        if raft.persisted_index < group.log.last_index and (host.syncing or host.engine.log.unwritten):
            # The newest entries are not on disk yet.
            await asyncio.sleep(_PAUSE)
            return False
        if first <= group.log.base_index:
            # A checkpoint has completed, and the entries have been discarded.
            return False
        first += len(entries)
        if first <= group.log.last_index:
            entries += group.log.read(first, group.log.last_index, 1 << 62)
        return bool(entries) and host.engine.log.relocate(group.log, entries)
