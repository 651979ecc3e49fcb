"""Compact chunks: read their visible data, upload it as new objects, and commit the replacement.

The new objects are deleted again only if they are certainly not in use: before the commit is sent, or after the
metaserver has refused it. If its outcome is unknown, they are left for the collection of orphaned objects.

A *chunk* is 64 MiB of a file. Each write adds a *slice* to it, which records the written range and hides the older data
there. A slice's data is either *inline*, in the metadata, or in objects of OBJECT_SIZE bytes, called *blocks*. A *plan*
from `policy` says which slices to replace, and which ranges the new ones cover.

The file is not locked. Instead, the commit carries two counters as they were when the slices were read: the file's
`truncations`, and the chunk's `layout`, which each compaction changes. The metaserver refuses the commit if either has
changed. Concurrent writes are no conflict, because their slices stay on top of the new ones.

A file system can have several object stores. A new slice goes to one of them, but the old slices may be in any. The
*cold* store is a cheaper one for unchanged files, and `tiering` uses a compaction to move them there. The *session* is
this process's identity at the metaservers. Its ID is part of the name of each new object, so that an uploaded object
that never became part of a file (an *orphan*) can be recognized; see `Compactor.report_progress`.
"""

import asyncio
import errno
import itertools
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from msgspec.structs import replace

from curve_storage.aio.repeat import note_progress
from curve_storage.aio.tasks import TaskSet, gather_or_cancel, ignore_exception
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.errors import Corruption, CurveError, NoSpace, NotFound, Unavailable
from curve_storage.fs.admin import paths
from curve_storage.fs.client.cipher import MessageCipher
from curve_storage.fs.client.data.object_io import SliceStore, encode_object
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.maintenance import policy
from curve_storage.fs.maintenance.deletion_gate import DeletionPausedError
from curve_storage.fs.maintenance.plans import NumberedSlice, Plan
from curve_storage.fs.maintenance.policy import Conditions
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.protocol.model import INLINE_LIMIT, MAX_INT64, OBJECT_SIZE, Inode, Slice
from curve_storage.fs.protocol.requests.compaction import MAX_COMPACTED_SLICES, Compact
from curve_storage.fs.protocol.requests.quotas import GetUsage
from curve_storage.fs.protocol.requests.slices import GetSlices, NextChunk
from curve_storage.fs.protocol.requests.space import GetWriteBudget

_MAX_LOADED_SLICES: Final = 4 * MAX_COMPACTED_SLICES
"""If a chunk has more slices than this, its oldest ones are compacted first."""
_MAX_CONCURRENT_BLOCKS: Final = 3
_MAX_CONCURRENT_READS: Final = 4
_READ_TIMEOUT: Final = 120.0
_CLEANUP_TIMEOUT: Final = 5.0
_MAX_CONFLICTS: Final = 5
"""`compact_tree` skips a chunk after this many of its compactions have conflicted with other changes."""


@dataclass(frozen=True)
class Chunk:
    """The slices (records of written ranges) of one 64 MiB chunk of a file, as loaded for a compaction.

    `inode` and `layout` are those that were current when the slices were read. `shared` has the sequence numbers of the
    slices that snapshots or clones refer to.
    """

    inode: Inode
    index: int
    layout: int
    slices: list[NumberedSlice]
    shared: set[int] = field(default_factory=set)


@dataclass
class CompactionTotals:
    """What `compact_tree` has done. `skipped_chunks` kept changing while they were being compacted."""

    files: int = 0
    removed_slices: int = 0
    added_slices: int = 0
    rewritten_bytes: int = 0
    skipped_chunks: int = 0


async def load_chunk(metadata: MetadataClient, ino: int, index: int, limit: int = _MAX_LOADED_SLICES) -> Chunk | None:
    """Return about `limit` of the oldest slices of a file's chunk, or None if the file does not exist.

    A mount that holds a write lease on the file is asked to release it.
    """
    chunk = None
    while True:
        after = 0
        if chunk:
            after, _ = chunk.slices[-1]
        page = await metadata.query(ino, GetSlices(ino, index, after, find_shared=True), expected=(errno.ESTALE,))
        if page.inode is None:
            return None
        chunk = chunk or Chunk(page.inode, index, page.layout, [])
        chunk.slices.extend(page.slices)
        chunk.shared.update(page.shared)
        if (page.inode.truncations, page.layout) != (chunk.inode.truncations, chunk.layout):
            # A truncation or a compaction has removed slices since the first page, so start again.
            chunk = None
        elif not page.has_more or len(chunk.slices) >= limit:
            return chunk


async def chunk_indexes(metadata: MetadataClient, ino: int) -> AsyncIterator[int]:
    """Yield the index of each chunk of a file that has slices."""
    index = 0
    while not (reply := await metadata.query(ino, NextChunk(ino, index), expected=(errno.ENXIO,))).errno:
        note_progress()
        yield reply.chunk
        index = reply.chunk + 1


def _may_need_compaction(inode: Inode) -> bool:
    """Return whether a file may have slices to merge, or inline data that must move to the object store."""
    has_had_several_slices = inode.last_slice_seq > 1
    # Inline data may stay only within the first INLINE_LIMIT bytes of a file. A single short write at a large offset
    # leaves a file that stores few enough bytes for them to be inline, but whose size shows that they may lie beyond.
    may_have_to_move = inode.stored_bytes <= INLINE_LIMIT < inode.size
    return has_had_several_slices or may_have_to_move


class Compactor:
    """Compacts files by rewriting their visible data as new objects, within one maintenance session.

    `bandwidth` limits the bytes that it rewrites per second. It assigns the numbers in the names of the session's
    objects, so a session must have only one compactor.
    """

    def __init__(self, session: MaintenanceSession, bandwidth: TokenBucket) -> None:
        self._session = session
        self._metadata = metadata = session.metadata
        monitor = StallMonitor(metadata.clock, session.filesystem.name)
        # The generation numbers the successive processes of a mount. A maintenance session has only one.
        self._objects = SliceStore(session.stores, metadata, monitor, generation=0)
        self.bandwidth = bandwidth
        self._blocks = asyncio.Semaphore(_MAX_CONCURRENT_BLOCKS)
        self._uploads = TaskSet(ignore_exception)
        self._reads = asyncio.Semaphore(_MAX_CONCURRENT_READS)

    async def compact_tree(
        self, root: Inode, threshold: int, on_progress: Callable[[CompactionTotals], None] = lambda _: None
    ) -> CompactionTotals:
        """Compact a file, or all files below a directory, as thoroughly as if nothing were writing to them.

        A chunk with more than `threshold` slices counts as fragmented. Raises CurveError.
        """
        totals = CompactionTotals()
        async for inode in paths.walk_files(self._metadata, root):
            totals.files += 1
            if _may_need_compaction(inode):
                async for index in chunk_indexes(self._metadata, inode.ino):
                    await self._compact_completely(inode, index, Conditions(threshold, idle=True), totals)
                    on_progress(totals)
        return totals

    async def _compact_completely(
        self, inode: Inode, index: int, conditions: Conditions, totals: CompactionTotals
    ) -> None:
        conflicts = 0
        while conflicts < _MAX_CONFLICTS:
            if (chunk := await load_chunk(self._metadata, inode.ino, index)) is None:
                return
            # Later writes are left out, because this would otherwise never end for a file that is being written.
            slices = [(seq, each) for seq, each in chunk.slices if seq <= inode.last_slice_seq]
            # Plan first without a limit, to tell "nothing to do" from "no room to do it".
            if (wanted := policy.choose(slices, conditions, shared=chunk.shared)) is None:
                return
            if (plan := policy.choose(slices, conditions, await self.free_bytes(inode.ino), chunk.shared)) is None:
                raise NoSpace(
                    f"cannot compact inode {inode.ino}: the store has no room for {wanted.rewritten_bytes} bytes",
                    where=self._session.filesystem.name,
                    todo="Run `curve fs gc --now`, delete files or enlarge the store, then retry",
                )
            if await self.execute(chunk, plan):
                totals.removed_slices += len(plan.removed)
                totals.added_slices += len(plan.ranges)
                totals.rewritten_bytes += plan.rewritten_bytes
            else:
                conflicts += 1
        totals.skipped_chunks += 1

    async def report_progress(self, partition_ino: int) -> None:
        """Renew the session in a partition, and report the oldest uploaded object that may still become part of a file.

        The session's older objects that no file refers to are therefore orphaned. Raises CurveError.
        """
        await self._session.renew(partition_ino, self._objects.oldest_uncommitted)

    async def free_bytes(self, ino: int) -> int:
        """Return the bytes that the object store has room for, or MAX_INT64 if its size is unknown."""
        free = (await self._metadata.query(ino, GetUsage())).store_free_now
        return MAX_INT64 if free is None else free

    async def execute(self, chunk: Chunk, plan: Plan, *, cold: bool = False) -> bool:
        """Compact a chunk as `plan` describes: upload its data as new objects, and replace the old slices.

        Returns False, and changes nothing, if this conflicts with another change of the file. With `cold`, the new
        objects are written to the cold store.

        Raises:
            Corruption: One of the chunk's objects is corrupt or missing.
            FailedPrecondition: This process sees the wrong object store, or the master key is missing.
            CurveError: The object store is full or unavailable, or the metaservers are unavailable.
        """
        return await self._session.stores.upload(partial(self._execute_in_store, chunk, plan), cold=cold)

    async def _execute_in_store(self, chunk: Chunk, plan: Plan, store: int) -> bool:
        ino = chunk.inode.ino
        stores = self._session.stores
        # `resolve` leads from a store that has been drained to the one that has its objects now.
        sources = {stores.table.resolve(each.objects.store) for _, each in plan.removed if each.objects}
        # Verify that the stores are really those of this file system. In a wrong bucket or directory, the old objects
        # would seem lost, and no mount would find the new ones.
        for store_id in sorted({store, *sources}):
            await stores.check(store_id)
        # This number becomes part of the object names, and counts how often the data has been compacted.
        version = 1 + max(each.objects.compaction if each.objects else 0 for _, each in plan.removed)
        targets = [Slice(start, end - start, self._objects.allocate(store, version)) for start, end in plan.ranges]
        may_be_in_use = False
        try:
            added = await self._copy_all(chunk, plan, targets)
            if added is None:
                return False
            removed = [seq for seq, _ in plan.removed]
            command = Compact(ino, chunk.index, chunk.inode.truncations, chunk.layout, removed, added)
            # From now on the file may refer to the new objects, even if no reply arrives.
            may_be_in_use = True
            reply = await self._metadata.execute(ino, command, expected=(errno.ESTALE, errno.EBUSY))
            if reply.errno:
                may_be_in_use = False
                return False
            return True
        finally:
            # This session will not commit the new objects from now on, so unused ones can be collected as orphans.
            self._objects.release(targets)
            if not may_be_in_use:
                await self._try_to_delete(ino, targets)

    async def _try_to_delete(self, ino: int, unused: list[Slice]) -> None:
        """Delete the objects of new slices that were not committed. If that fails, they remain as orphans."""
        # Let the uploads end first, or they could create an object again after its deletion.
        if self._uploads:
            await asyncio.wait(list(self._uploads), timeout=_CLEANUP_TIMEOUT)
        with suppress(CurveError, TimeoutError, DeletionPausedError):
            async with asyncio.timeout(_CLEANUP_TIMEOUT):
                await self._objects.delete((ino, each) for each in unused)

    async def _copy_all(self, chunk: Chunk, plan: Plan, targets: list[Slice]) -> list[Slice] | None:
        """Fill the new slices with data. Return None if some of it has been overwritten and deleted meanwhile."""
        ino = chunk.inode.ino
        try:
            return await gather_or_cancel(self._copy_slice(chunk.inode, plan, target) for target in targets)
        except NotFound as error:
            # An object may be missing because its slice was removed after the plan was made. If the file still has all
            # the slices, data has been lost.
            current = await load_chunk(self._metadata, ino, chunk.index)
            if current is None or not set(plan.removed) <= set(current.slices):
                return None
            raise Corruption(
                f"cannot compact inode {ino}: one of its objects is missing from the object store",
                where=error.where,
                todo="Restore the object from a backup; `curve fs fsck` lists the affected files",
            ) from error

    async def _keeps_small_files(self, inode: Inode) -> bool:
        """Return whether the metaservers accept the data of more small files in the inode's quota directory."""
        reply = await self._metadata.query(inode.ino, GetWriteBudget(inode.quota_dir), expected=(errno.ENOSPC,))
        return reply.small_files

    async def _copy_slice(self, inode: Inode, plan: Plan, target: Slice) -> Slice:
        """Upload the objects of a new slice and return it with their checksums, or return it with inline data."""
        ino = inode.ino
        # The first INLINE_LIMIT bytes of a file may stay in the metadata permanently, so a small file needs no object.
        if target.end <= INLINE_LIMIT and await self._keeps_small_files(inode):
            return self._objects.inline_slice(target.offset, await self._read(ino, plan, target.offset, target.end))
        assert target.objects is not None
        # This is None in an unencrypted file system.
        cipher = self._session.stores.new_slice_cipher()
        checksums = await gather_or_cancel(
            self._copy_block(ino, plan, target, cipher, offset) for offset in range(0, target.length, OBJECT_SIZE)
        )
        objects = replace(target.objects, checksums=b"".join(checksums))
        return replace(target, objects=objects, salt=cipher.salt if cipher else b"")

    async def _copy_block(
        self, ino: int, plan: Plan, target: Slice, cipher: MessageCipher | None, offset: int
    ) -> bytes:
        """Upload the object that begins at an offset in a new slice, and return its checksums."""
        assert target.objects is not None
        store = target.objects.store
        name = target.objects.name(ino, offset // OBJECT_SIZE)
        start, end = target.offset + offset, min(target.offset + offset + OBJECT_SIZE, target.end)
        async with self._blocks:
            await asyncio.sleep(self.bandwidth.take(end - start, self._metadata.clock.monotonic()))
            data, checksums = encode_object(await self._read(ino, plan, start, end), cipher, offset)
            # A cancelled upload could still create its object, after the cleanup has tried to delete it.
            await asyncio.shield(self._uploads.spawn(self._session.stores.put(store, name, data)))
            note_progress()
            return checksums

    async def _read(self, ino: int, plan: Plan, start: int, end: int) -> bytes:
        """Read and verify a range of the removed slices, fetching each slice once even if others interrupt it."""
        data = bytearray(end - start)
        parts: defaultdict[Slice, list[tuple[int, int]]] = defaultdict(list)
        for low, high, (_, source) in plan.sources.within(start, end):
            parts[source].append((low, high))

        async def fetch(source: Slice, ranges: list[tuple[int, int]]) -> None:
            first, _ = ranges[0]
            _, last = ranges[-1]
            async with self._reads, asyncio.timeout(_READ_TIMEOUT):
                span = memoryview(await self._objects.read(ino, source, first, last))
            for low, high in ranges:
                data[low - start : high - start] = span[low - first : high - first]

        try:
            await gather_or_cancel(itertools.starmap(fetch, parts.items()))
        except TimeoutError:
            raise Unavailable(
                f"cannot compact inode {ino}: the object store did not answer within {_READ_TIMEOUT:g} s",
                where=self._session.filesystem.name,
                todo="Retry when the store is available",
            ) from None
        return bytes(data)
