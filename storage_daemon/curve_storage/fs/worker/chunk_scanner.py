"""Go through a partition's list of changed chunks, and compact those that need it.

A chunk stays in the list until it would need no compaction even if it were idle. Loading its slices is expensive, so it
is examined again only after it or its conditions have changed.

A *chunk* is 64 MiB of a file. Each write adds a *slice* to it and puts it on the list. Compaction merges the slices,
frees the *hidden* bytes that newer slices have overwritten, and moves *inline* data from the metadata to the object
store. `policy` decides what is worthwhile, and is most thorough for an *idle* chunk, which has not been written for a
while. A slice is *shared* if a snapshot or clone refers to it, so that rewriting it frees nothing.

A quota directory is *urgent* if so much of its overwritten and deleted data awaits freeing that its writes are about to
wait. It gets a scan of its own, which does not pause. The *routine* scan covers all other directories.
"""

import asyncio
import errno
from typing import Final, NamedTuple

from curve_storage.aio.repeat import note_progress
from curve_storage.errors import Corruption, CurveError
from curve_storage.fs.maintenance import policy
from curve_storage.fs.maintenance.compactor import Chunk, Compactor, load_chunk
from curve_storage.fs.maintenance.plans import Plan
from curve_storage.fs.maintenance.policy import Conditions
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.metadata.ops.write_budgets import MAX_DIRECTORY_INLINE_BYTES, MAX_INLINE_BYTES
from curve_storage.fs.protocol.model import MAX_INT64, Inode
from curve_storage.fs.protocol.requests.attributes import PeekInode
from curve_storage.fs.protocol.requests.compaction import ChangedChunk, ForgetChangedChunks, ListChangedChunks
from curve_storage.fs.protocol.requests.quotas import GetUsage
from curve_storage.fs.protocol.requests.space import SpaceReply
from curve_storage.fs.worker import metrics
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.telemetry import logs

_PAGE_PAUSE: Final = 0.05
"""Seconds between two pages of a routine scan."""
_PAUSE_PER_EXAMINATION: Final = 4
"""A routine scan pauses for this many times as long as a fruitless examination took, to spare the metaserver."""
_MAX_PAUSE: Final = 2.0
_RECHECK_SECONDS: Final = 600.0
"""Seconds after which a chunk is examined again even if nothing has changed."""
_SHARED_RECHECK_SECONDS: Final = 10.0
"""The same for a chunk with shared slices while space is short.

Deleting a snapshot does not change the chunk, but can make its hidden bytes freeable, and writers may then wait for it.
"""
_NEAR_QUOTA_PERCENT: Final = 75
_MAX_EXAMINATIONS: Final = 50_000
"""The most results that are remembered. Further chunks are examined in every scan."""

_log = logs.get("fs-worker")


class _Examination(NamedTuple):
    """The state in which a chunk was last skipped, and the monotonic time until which that result is used.

    The result also ends when the store has `awaited_space` free bytes. That is MAX_INT64, which is never reached, if
    the chunk was not skipped for lack of space.
    """

    version: int
    conditions: Conditions
    valid_until: float
    awaited_space: int


class ChunkScanner:
    """Finds and compacts the chunks of one partition.

    Attributes:
        urgent: The quota directories whose hidden bytes must be freed now. See `DirectorySpace`.
    """

    def __init__(
        self, session: MaintenanceSession, compactor: Compactor, config: WorkerConfig, partition_ino: int
    ) -> None:
        self._partition_ino = partition_ino
        self.urgent: set[int] = set()
        self._too_much_inline: set[int] = set()
        self._free = 0
        self._metadata = session.metadata
        self._name = session.filesystem.name
        self._now = session.metadata.clock.monotonic
        self._compactor = compactor
        self._config = config
        self._examined: dict[tuple[int, int], _Examination] = {}
        self._failed: dict[int | None, set[tuple[int, int]]] = {}
        """For each value of `urgent_dir`, the chunks at which its scan has failed since it last reached the end."""

    def update_space(self, space: SpaceReply) -> None:
        """Record the partition's latest space usage, which determines the quota directories to compact urgently."""
        self.urgent = {each.quota_dir for each in space.directories if each.urgent}
        self._free = space.free or 0
        # Start to move inline data at half of its limit: in one directory, or in all if the partition is that far.
        inline_limit = 0 if space.usage.inline > MAX_INLINE_BYTES // 2 else MAX_DIRECTORY_INLINE_BYTES // 2
        self._too_much_inline = {each.quota_dir for each in space.directories if each.usage.inline > inline_limit}

    async def scan(self, urgent_dir: int | None = None) -> None:
        """Examine each changed file chunk of the partition once, and compact those that need it.

        A routine scan skips the quota directories that urgently need space. With `urgent_dir`, only that one is
        scanned, and only for as long as it is urgent. Raises CurveError. The chunk that failed is then skipped until a
        scan has reached the end of the list. Every scan starts at the beginning, so it would otherwise block the rest.
        """
        is_routine = urgent_dir is None
        after = b""
        now = self._now()
        self._examined = {
            key: each
            for key, each in self._examined.items()
            if each.valid_until > now and each.awaited_space > self._free
        }
        failed = self._failed.setdefault(urgent_dir, set())
        while True:
            page = await self._metadata.query(self._partition_ino, ListChangedChunks(urgent_dir, after))
            finished = []
            for changed in page.chunks:
                note_progress()
                is_urgent = changed.quota_dir in self.urgent
                belongs_to_scan = not is_urgent if is_routine else is_urgent
                if not belongs_to_scan or (changed.ino, changed.chunk) in failed:
                    continue
                try:
                    if await self._visit(changed):
                        finished.append(changed)
                except CurveError, OSError:
                    failed.add((changed.ino, changed.chunk))
                    raise
            # The metaserver keeps a chunk in the list if it has been written again since this page was read.
            if finished:
                await self._metadata.execute(self._partition_ino, ForgetChangedChunks(finished))
            if not (after := page.next_after):
                self._failed.pop(urgent_dir, None)
                return
            if is_routine:
                await asyncio.sleep(_PAGE_PAUSE)

    async def _visit(self, changed: ChangedChunk) -> bool:
        """Examine a chunk unless the result is known, and return whether it can leave the list."""
        conditions = Conditions(
            self._config.compaction_threshold,
            idle=changed.idle_ms >= self._config.idle_seconds * 1000,
            short_of_space=changed.quota_dir in self.urgent,
            too_much_inline=changed.quota_dir in self._too_much_inline,
        )
        last = self._examined.get((changed.ino, changed.chunk))
        if last is not None and (last.version, last.conditions) == (changed.version, conditions):
            return False
        inode = (await self._metadata.query(changed.ino, PeekInode(changed.ino))).inode
        if inode is None:
            return True
        # The file has no name, is not open and is not in the trash, so garbage collection will free all of it.
        if not (inode.links or inode.open_unlinked or inode.trash_links):
            self._skip_for_now(changed, conditions)
        # A mount with a lease on the file changes it locally. Loading the slices would make it give the lease back and
        # slow it down, which is worthwhile only if space is short.
        elif not inode.lease or conditions.short_of_space:
            try:
                return await self._examine(changed, inode, conditions)
            except Corruption as error:
                self._skip_for_now(changed, conditions)
                metrics.COMPACTIONS.labels(self._name, "corrupt").inc()
                _log.error("a chunk has unreadable data and is not compacted", filesystem=self._name, reason=str(error))
        return False

    async def _examine(self, changed: ChangedChunk, inode: Inode, conditions: Conditions) -> bool:
        """Compact a chunk once if it needs that now, and return whether it can leave the list."""
        started = self._now()
        if (chunk := await load_chunk(self._metadata, changed.ino, changed.chunk)) is None:
            return True
        wastes_quota = await self._wastes_quota(inode)
        effective = conditions._replace(short_of_space=conditions.short_of_space or wastes_quota)
        # Rewriting shared slices stores their data twice, but still lowers the file's charge. A snapshot must not make
        # writes fail for lack of quota, so in that case the slices are treated as unshared.
        shared = set[int]() if wastes_quota else chunk.shared
        if (plan := policy.choose(chunk.slices, effective, shared=shared)) is not None:
            await self._compact(changed, chunk, plan, conditions=conditions, effective=effective)
            # One compaction may not be enough, so the chunk stays listed until a later scan finds nothing left to do.
            return False
        # Nothing is to be done now. Ask again as if the chunk were idle and unshared: either can come about without a
        # write that would put it back on the list, so it must stay listed if there would be work then.
        may_need_work_later = policy.choose(chunk.slices, conditions._replace(idle=True)) is not None
        if may_need_work_later:
            self._skip_for_now(changed, conditions, is_shared=bool(shared))
        if not conditions.short_of_space:
            await asyncio.sleep(min(_MAX_PAUSE, _PAUSE_PER_EXAMINATION * (self._now() - started)))
        return not may_need_work_later

    async def _compact(
        self, changed: ChangedChunk, chunk: Chunk, plan: Plan, *, conditions: Conditions, effective: Conditions
    ) -> None:
        """Carry out a plan, or only what needs no space if the store lacks that. `effective` led to the plan."""
        # The old and the new objects exist together for a while. Only an urgent compaction may use all free space.
        needed = plan.rewritten_bytes * (1 if conditions.short_of_space else 2)
        affordable_plan: Plan | None = plan
        if needed > await self._compactor.free_bytes(changed.ino):
            # Slices that are hidden completely can still be dropped, even shared ones, because that writes nothing.
            affordable_plan = policy.choose(chunk.slices, effective, max_bytes=0)
        if affordable_plan is None:
            self._skip_for_now(changed, conditions, awaited_space=needed)
            metrics.COMPACTIONS.labels(self._name, "no_space").inc()
        elif await self._compactor.execute(chunk, affordable_plan):
            metrics.COMPACTIONS.labels(self._name, "done").inc()
            metrics.REWRITTEN.labels(self._name).inc(affordable_plan.rewritten_bytes)
        else:
            metrics.COMPACTIONS.labels(self._name, "conflict").inc()

    async def _wastes_quota(self, inode: Inode) -> bool:
        """Return whether a file is sparse, so that its hidden bytes count towards a quota, which is nearly used up.

        A file is charged for its stored bytes, but at most for its size. Hidden bytes therefore cost quota only while
        the stored bytes are below the size, or in a file with preallocated ranges.
        """
        if inode.stored_bytes >= inode.size and not inode.preallocated:
            return False
        usage = (await self._metadata.query(inode.ino, GetUsage(inode.ino), expected=(errno.ESTALE,))).usage
        if usage is None or usage.max_bytes <= 0:
            return False
        return usage.bytes * 100 >= usage.max_bytes * _NEAR_QUOTA_PERCENT

    def _skip_for_now(
        self, changed: ChangedChunk, conditions: Conditions, awaited_space: int = MAX_INT64, is_shared: bool = False
    ) -> None:
        """Remember that a chunk was not compacted, so that scans skip it for now. See `_Examination`."""
        seconds = _SHARED_RECHECK_SECONDS if is_shared and conditions.short_of_space else _RECHECK_SECONDS
        examination = _Examination(changed.version, conditions, self._now() + seconds, awaited_space)
        if len(self._examined) < _MAX_EXAMINATIONS or (changed.ino, changed.chunk) in self._examined:
            self._examined[changed.ino, changed.chunk] = examination
