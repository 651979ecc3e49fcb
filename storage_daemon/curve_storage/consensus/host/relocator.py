"""A group that needs old entries in spite of its checkpoint does not keep the log's segments for them.

They may not be committed, because the group has lost its majority, or wait for a member that receives a snapshot. They
are written once more at the log's end, and the segments of all groups go: a little at once, and much as soon as the
cluster's feature level allows that, the log is nearly full, and at least twice as much becomes free.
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
"""More is not read on the event loop, and not added to a batch that others wait for."""
_ATTEMPTS: Final = 5
_PAUSE: Final = 0.01


class Relocation:
    def __init__(self, host: HostParts, segments: SegmentSupply) -> None:
        self._host = host
        self._segments = segments
        self._complained = False

    @property
    def due(self) -> bool:
        """Half of the log is needed here."""
        shared = self._host.engine.log
        return shared.needed()[0] * 2 >= shared.pool.limit

    async def run(self, *, beyond_limit: bool = False) -> None:
        """Writes once more what holds the log back now that everything has its checkpoint, unless it is too much.

        beyond_limit: the log is full and gets one more file first, of which others have what is left afterwards."""
        try:
            if beyond_limit:
                await self._room()
            await self._move(beyond_limit)
            self._complained = False
        except CurveError as error:  # it goes on from there when there is room
            if not self._complained:
                log.warning("no room to write once more what holds the log back", error=str(error))
            self._complained = True
            if beyond_limit:
                self._unpin()
        finally:
            self._host.engine.log.let_go()
        self._host.schedule()

    def _unpin(self) -> None:
        """All groups wait, and no room comes: the member that lags gets another snapshot instead."""
        shared = self._host.engine.log
        for number in shared.needed()[1]:
            if (group := shared.groups.get(number)) is not None:
                group.pinned = None

    async def _move(self, beyond_limit: bool) -> None:
        """Raises DiskFailed when there is no room."""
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
        # This file may be the last one that the log gets: as many as fit, also while others have no checkpoint.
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
                    group.log.pinned = None  # the bound is near: the member that lags gets another snapshot instead
            except Corruption as error:
                host.engine.condemn(group, error)

    def _pays(self, slow: list[Group], total: int) -> bool:
        """Whether to copy what these groups need, `total` bytes: it is time, and twice as much becomes free."""
        host = self._host
        shared, size = host.engine.log, host.config.log.segment_size
        if not host.level.allows(Feature.LOG_COPIES):
            return False
        copies = total * 3 // (2 * size) + 1  # others write, too, meanwhile
        return shared.needed()[0] + copies >= shared.pool.limit and 2 * total <= self._gain(slow) * size

    def _gain(self, slow: list[Group]) -> int:
        """How many segments nobody needs without these groups, once the others have their checkpoints."""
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
        """Over many batches, while the log goes on. Raises Corruption when an entry is not readable, DiskFailed and
        NoSpace when there is no room."""
        shared = self._host.engine.log
        copying = shared.begin_copying(group.log)
        if copying is None:
            return
        last = group.log.last_index
        await self._written()  # else they cannot be read
        while copying.next <= last:
            if copying.void or group.raft is None or group.installing:
                return  # a checkpoint, another leader's entries or a snapshot came first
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
                log.info("the log goes on without a group that stands still", group=group.id, copied=len(copying.moves))
                return
            await self._room()

    async def _written(self) -> None:
        """Until everything appended so far is durable."""
        written: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._host.engine.log.tell(lambda: None if written.done() else written.set_result(None))
        self._host.schedule()
        await written

    async def _room(self) -> None:
        """For copies; when the log is full, beyond its limit. Others wait meanwhile, or they would take it."""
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
        """Raises Corruption when an entry is not readable."""
        for _ in range(_ATTEMPTS):
            if await self._relocated(group):
                log.debug("the log goes on without a group that is slow", group=group.id)
                return True
        return False

    async def _relocated(self, group: Group) -> bool:
        """Raises Corruption when an entry is not readable."""
        host = self._host
        entries: list[Entry] = []
        first = group.log.releasable() + 1
        if group.log.needed_bytes() > _AT_ONCE:
            with contextlib.suppress(Corruption):  # or they have left the log meanwhile: the next reading tells
                entries = await host.in_background(group.log.reader(first, group.log.last_index))
        raft = group.raft
        if raft is None or group.installing or host.engine.groups.get(group.id) is not group:
            return False
        # In a full log raft hears of what is durable only with the rest of its entries, which wait for room.
        if raft.persisted_index < group.log.last_index and (host.syncing or host.engine.log.unwritten):
            await asyncio.sleep(_PAUSE)  # the newest are not on the disk yet
            return False
        if first <= group.log.base_index:
            return False  # a checkpoint has come, and they have left the log
        first += len(entries)
        if first <= group.log.last_index:
            entries += group.log.read(first, group.log.last_index, 1 << 62)
        return bool(entries) and host.engine.log.relocate(group.log, entries)
