"""The state of a file that is open in this mount or has uncommitted writes.

A write is appended to the newest staging file. A flush uploads the existing staging files, commits their slices and
only then removes them; writes during the flush start a new staging file. Every other change of the content flushes
first, so that all mounts see changes in the same order. A full staging file is uploaded immediately, concurrently with
earlier ones, but is committed only after them.

If a flush fails for a reason that waiting does not cure, all staged writes of the file are dropped, as Linux drops
dirty pages after a writeback error. They are never retried, because by then another mount may have written the file.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from curve_storage.aio import eager
from curve_storage.errors import CurveError, NoSpace
from curve_storage.fs.client.cache.cached_file import Read, down, up
from curve_storage.fs.client.cache.disk_cache import Cache
from curve_storage.fs.client.data.base_version import Basis
from curve_storage.fs.client.data.object_io import RecordObjects, all_or_undone
from curve_storage.fs.client.data.reader import Content
from curve_storage.fs.client.data.staging import Stage, forget_for_good
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import CARRIED, CHUNK, INLINE, Inode, Record
from curve_storage.fs.protocol.requests import (
    MOST_RECORDS,
    Allocate,
    Append,
    SetAttributes,
    SetWriteError,
    Write,
)
from curve_storage.units import MiB

FLUSH_AT: Final = 16 * MiB
"""The bytes of data at which a staging file is flushed automatically. At twice this size, writes wait."""
_MOST_PARTS: Final = 8192
"""The number of separate ranges at which a staging file counts as full."""
_MOST_UPLOADS: Final = 4
"""Writes wait while this many full staging files of one file are uploading."""
_CHUNKS_AT_ONCE: Final = 8
"""Limits the data in one command to about this many chunks, because their checksums take space."""


class OpenFile:
    """The staged writes and the committed content of one file.

    Args:
        on_changed: Called with the new inode after each change by this mount.
        on_dropped: Called with the cause before the staged writes are dropped.

    Attributes:
        users: The number of requests that are using this object.
        staged_since: The monotonic time of the oldest staged write.
        capabilities_checked_at: The inode's `change` counter when it was last checked for capabilities.
        page_versions: For each handle, the content version that the kernel's cached pages are known to have.
        flushing: Held during a flush, and during changes that must be ordered with flushes.
        releasing: Held while a handle is released, so that exactly one release is the last, and no new lock overtakes
            it.
    """

    def __init__(
        self,
        node: int,
        folder: Path,
        partitions: MetadataClient,
        objects: RecordObjects,
        on_changed: Callable[[Inode], None],
        on_dropped: Callable[[OpenFile, Exception], None],
        cache: Cache | None = None,
    ) -> None:
        self.node = node
        self.content = Content(node, partitions, objects)
        self.stages: list[Stage] = []
        self.users = 0
        self.since = 0.0
        self.incapable_at = -1
        self.kernel_has: dict[int, int] = {}
        self.kernel_size = 0
        """The file size up to which the kernel's cached pages are known to hold content and not zero padding."""
        self.announced_version = -1
        """The content version that the kernel last learned of, from an open, a GETATTR reply or its own change."""
        self.flushing = asyncio.Lock()
        self.releasing = asyncio.Lock()
        self._folder = folder
        self._partitions = partitions
        self._objects = objects
        self._on_changed = on_changed
        self._on_dropped = on_dropped
        self._cache = cache
        self._growing: Stage | None = None
        self._uploads: dict[Stage, asyncio.Task[list[Record]]] = {}
        """The running upload of the first batch of each full staging file. Empty after writes were dropped."""
        self._moved = asyncio.Event()

    def view(self, inode: Inode) -> Inode:
        """Return the newest known inode with its size and times adjusted for the staged writes."""
        inode = self.content.learn(inode)
        if not self.stages:
            return inode
        time = self.stages[-1].time or inode.mtime
        size = max(inode.size, *(stage.extents.end for stage in self.stages))
        stored = inode.stored + sum(stage.size for stage in self.stages)
        return replace(inode, size=size, stored=stored, mtime=time, ctime=max(inode.ctime, time))

    def growth(self, offset: int = 0, length: int = 0) -> int:
        """Return the most bytes of quota that the staged writes, and this further one, can take when committed."""
        inode = self.content.learn(None)
        size, stored = max(inode.size, offset + length), inode.stored + length
        for stage in self.stages:
            size, stored = max(size, stage.extents.end), stored + stage.written
        return min(size, stored) - inode.used

    @property
    def fullness(self) -> float:
        """How full the current staging file is. At 1 or more, it should be flushed."""
        stage = self._growing
        return 0.0 if stage is None else max(stage.written / FLUSH_AT, len(stage.extents) / _MOST_PARTS)

    def write(self, offset: int, data: memoryview, time: int) -> None:
        """Append a write to the current staging file. Raises OSError if the node's disk fails or is full."""
        if self._growing is None:
            self._growing = Stage(self._folder, self.node, self.stages[-1].number + 1 if self.stages else 1)
            self._growing.basis = self._basis(self._growing.number, time)
            self.stages.append(self._growing)
        self._growing.write(offset, data, time)

    def _basis(self, number: int, time: int) -> Basis:
        basis = Basis(self._partitions.session, self.node, number, time)
        if not self.stages:
            return basis.on(self.content.inode)
        last = self.stages[-1]
        return basis if last.basis is None else basis._replace(follows=last.basis.tag(last.written))

    def _pass_basis(self, stored: Stage, commands: int) -> None:
        """Base the next staging file on the version just committed, unless another mount has written meanwhile."""
        inode = self.content.inode
        for stage in self.stages[1:2]:
            if stage.basis and stored.basis and inode and stored.basis.gives(inode, commands):
                stage.note_basis(stage.basis.on(inode))

    def seal(self) -> Stage | None:
        """If the current staging file is full, start its upload and return it, to be passed to `flush`."""
        stage = self._growing
        if stage is None or self.fullness < 1:
            return None
        self._growing = None
        self._uploads[stage] = asyncio.ensure_future(self._upload(stage, next(batches_of(stage)), check=True))
        return stage

    async def room(self) -> None:
        """Wait until enough uploads have finished to accept more writes."""
        while len(self._uploads) >= _MOST_UPLOADS:
            self._moved.clear()
            await self._moved.wait()

    def stop(self) -> None:
        for task in self._uploads.values():
            task.cancel()

    async def read(self, offset: int, size: int) -> bytes | bytearray:
        """Read a range of the committed content, overlaid with the staged writes."""
        # Read the staged data first. A concurrent flush removes it, but only after the committed content includes it.
        staged = [part for stage in self.stages for part in stage.parts(offset, offset + size)]
        end = min(offset + size, max((stage.extents.end for stage in self.stages), default=0))
        if staged and len(staged[-1][1]) == size:
            return staged[-1][1]
        stored = await self._stored(offset, size)
        if not staged and len(stored) >= end - offset:
            return stored
        data = bytearray(stored)
        data += bytes(max(0, end - offset - len(data)))
        for start, part in staged:
            data[start - offset : start - offset + len(part)] = part
        return data

    async def _stored(self, offset: int, size: int) -> bytes | bytearray:
        """Read committed content through the disk cache."""
        inode, cache = await self.content.known(), self._cache
        if cache is None or not cache.takes(inode) or offset >= inode.size:
            return await self.content.read(offset, size)
        found = await cache.read(inode, offset, min(offset + size, inode.size))
        if found is not None and self.content.learn(None).version == inode.version:
            return found
        start = down(offset)
        data = await self.content.read(start, up(offset + size) - start)
        # If the version changed during the read, the data may be a mixture of both versions and must not be cached.
        if self.content.learn(None).version == inode.version:
            cache.fill(inode, start, data)
        return data[offset - start : offset - start + size]

    async def flush(self, up_to: Stage | None = None) -> None:
        """Commit all earlier writes, so that everyone who opens the file afterwards sees them.

        With `up_to`, commit only up to that sealed staging file, and nothing if it has already been attempted. Raises
        OSError or CurveError if the writes were dropped.
        """
        if not (self.stages or self.flushing.locked()):
            return
        async with self.flushing:
            if up_to is None:
                await self._flush()
            elif up_to in self._uploads:
                await self._store_all(self.stages[: self.stages.index(up_to) + 1])

    async def _flush(self) -> None:
        self._growing = None
        await self._store_all(list(self.stages))

    async def _store_all(self, stages: list[Stage]) -> None:
        try:
            for stage in stages:
                # Run each commit as its own coroutine, because the metaserver caches its replies until the coroutine
                # ends.
                await eager.apart(self._store(stage))
            return
        except Exception as error:
            failure = error
        await self.drop(failure)
        raise _for_programs(failure)

    async def drop(self, failure: Exception) -> None:
        """Drop the staged writes and record a write error. After ETIME they are kept for export. Hold `flushing`."""
        # Record the error before anything is dropped, so that a crash cannot lose both the data and the error.
        with suppress(CurveError):
            await self.set_write_error(errno_of(failure))
        while self._uploads:
            with suppress(OSError, CurveError):
                await self._undo(await self._uploaded(next(iter(self._uploads))))
        # If the mount has stopped, the staging files belong to the next data process.
        if self._partitions.calls.dead is None:
            self._on_dropped(self, failure)
            if _overdue(failure):
                for stage in self.stages:
                    self._partitions.keep_aside(stage.path)
            self._discard()

    async def set_write_error(self, number: int) -> None:
        """Record at the metaserver that writes were dropped with this errno, or with 0 that fsync has reported it."""
        # The file may have been deleted, or its lock may have been revoked.
        with suppress(OSError):
            reply = await self._partitions.change(self.node, SetWriteError(self.node, number))
            self._changed(reply.inode, by_the_kernel=False)

    async def _store(self, stage: Stage) -> None:
        """Upload and commit one staging file, or journal its data, and then remove it."""
        if not stage.extents:
            # The file may appear empty because its first write is corrupt, in which case this raises EIO.
            list(stage.check())
        batches = list(batches_of(stage))
        carried = len(batches) == 1 and self._carried(stage, batches[0])
        for batch, ranges in enumerate([] if carried else batches):
            begun = stage in self._uploads
            records = await (self._uploaded(stage) if begun else self._upload(stage, ranges, check=not batch))
            await self._commit(Write(self.node, records, stage.time, reserved=True), stage.name(ranges), stage.read)
            # Record the progress, so that the next data process does not commit this batch again.
            if batch + 1 < len(batches):
                stage.note_stored(ranges[-1][1])
        self._pass_basis(stage, len(batches))
        stage.remove()
        self.stages.remove(stage)

    def _carried(self, stage: Stage, ranges: list[tuple[int, int]]) -> bool:
        """Try to put a small staging file into a lease's journal, and return whether that worked. See `small_files`."""
        if stage.size > CARRIED or stage in self._uploads or not self._partitions.carries(self.node, ranges[-1][1]):
            return False
        records = [Record(ranges[n][0], len(data), None, data) for n, data in enumerate(stage.gather(ranges))]
        before = self.content.inode
        reply = self._partitions.carry(Write(self.node, records, stage.time), stage.name(ranges))
        if reply is None or reply.inode is None:
            return False
        self._changed(reply.inode, by_the_kernel=True)
        if self._cache is not None:
            self._cache.carried(before, reply.inode, records)
        return True

    async def _upload(self, stage: Stage, ranges: list[tuple[int, int]], *, check: bool) -> list[Record]:
        """Upload these ranges and return their slices. With `check`, verify the staging file's checksums first."""
        checked = 0
        for size in stage.check() if check else ():
            if (checked := checked + size) >= MiB:
                checked = 0
                await asyncio.sleep(0)
        return await all_or_undone((self._record(low, high - low, stage.read) for low, high in ranges), self._undo)

    async def _uploaded(self, stage: Stage) -> list[Record]:
        try:
            return await self._uploads[stage]
        finally:
            del self._uploads[stage]
            self._moved.set()

    async def _undo(self, records: list[Record]) -> None:
        await self._objects.delete((self.node, record) for record in records)

    async def _record(self, offset: int, length: int, read: Read) -> Record:
        """Return a slice for a range: inline if it is at the start of the file, otherwise uploaded."""
        if offset + length <= INLINE:
            return Record(offset, length, data=read(offset, length))
        return await self._objects.write(self.node, offset, length, read)

    async def _commit(self, command: Write | Append, unique: int, read: Read | None = None) -> bool:
        """Commit slices and update the disk cache with the data from `read`.

        Returns False if an append does not fit at the current end of the file. Its objects are not deleted then,
        because a delayed duplicate of the command might still succeed.
        """
        before = self.content.inode
        refusal: OSError | None = None
        try:
            reply = await self._partitions.change(self.node, command, unique, expected=(errno.ERANGE,))
        except OSError as error:
            refusal = error
        if refusal is not None:
            with suppress(CurveError):
                await self._undo(command.records)
            raise refusal
        if reply.errno:
            self.content.learn(reply.inode)
        else:
            self._changed(reply.inode, by_the_kernel=isinstance(command, Write))
            if self._cache is not None and read is not None and reply.inode is not None:
                ranges = [(record.offset, record.end) for record in command.records]
                await self._cache.written(before, reply.inode, ranges, read)
        return not reply.errno

    async def write_through(self, unique: int, offset: int, data: memoryview, time: int) -> None:
        """Upload and commit a write before returning.

        The write is not staged, because a resent request is recognized as a duplicate only by its FUSE request ID.
        """
        read = partial(_part, data, offset)
        await self.flush()
        parts = (self._record(low, high - low, read) for low, high in _by_chunks(offset, offset + len(data)))
        try:
            await self._commit(Write(self.node, await all_or_undone(parts, self._undo), time), unique, read)
        except OSError as error:
            raise _for_programs(error) from None

    async def append(self, unique: int, data: bytes, time: int) -> None:
        """Append data at the end of the file as all mounts see it, and commit it before returning."""
        async with self.flushing:
            await self._flush()
            while True:
                end = (await self.content.known()).size
                records = []
                for start, stop in _by_chunks(end, end + len(data)):
                    records.append(await self._record(start, stop - start, partial(_part, data, end)))
                if await self._commit(Append(self.node, records, time), unique):
                    return

    async def alter(self, unique: int, command: SetAttributes | Allocate) -> Inode:
        """Flush, then run a command that changes attributes or allocation, and return the new inode."""
        async with self.flushing:
            # fsync reports a failed flush. It must not fail this command, so that truncation works on a full object
            # store.
            with suppress(OSError, CurveError):
                await self._flush()
            content = isinstance(command, Allocate) or command.size is not None
            return self._changed(await self._in_steps(unique, command), by_the_kernel=content)

    async def _in_steps(self, unique: int, command: SetAttributes | Allocate) -> Inode | None:
        while (reply := await self._partitions.change(self.node, command, unique, expected=(errno.EINPROGRESS,))).errno:
            pass
        return reply.inode

    def _changed(self, inode: Inode | None, *, by_the_kernel: bool) -> Inode:
        """Record the result of a change, and return the local view of the inode.

        `by_the_kernel` means that the change created a new version and that the kernel's cached pages include it.
        """
        assert inode is not None
        if by_the_kernel:
            if self.announced_version == inode.version - 1:
                self.announced_version = inode.version
            for handle, version in self.kernel_has.items():
                self.kernel_has[handle] = version + (version == inode.version - 1)
        self._on_changed(inode)
        return self.view(inode)

    def _discard(self) -> None:
        self._growing = None
        self.kernel_has.clear()
        while self.stages:
            self.stages.pop().remove()
        forget_for_good(self._folder)


def _overdue(error: Exception) -> bool:
    """Return whether a write was rejected because the mount had been out of contact beyond its time limit."""
    return isinstance(error, OSError) and error.errno == errno.ETIME


def _for_programs(error: Exception) -> Exception:
    return OSError(errno.EIO, os.strerror(errno.EIO)) if _overdue(error) else error


def errno_of(error: Exception) -> int:
    """Return the errno with which applications are told that their writes were dropped: ENOSPC or EIO."""
    full = isinstance(error, NoSpace) or (isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT))
    return errno.ENOSPC if full else errno.EIO


def _part(data: bytes | memoryview, start: int, offset: int, size: int) -> bytes:
    """Return `size` bytes at a file offset from `data`, which begins at the file offset `start`."""
    return bytes(data[offset - start : offset - start + size])


def _by_chunks(start: int, end: int) -> list[tuple[int, int]]:
    return list(itertools.pairwise([start, *range((start // CHUNK + 1) * CHUNK, end, CHUNK), end]))


def batches_of(stage: Stage) -> Iterator[list[tuple[int, int]]]:
    """Split the ranges of a staging file into batches, each of which fits into one command."""
    batch: list[tuple[int, int]] = []
    size = 0
    for start, end in (part for run in stage.extents.runs() for part in _by_chunks(*run)):
        batch.append((start, end))
        size += end - start
        if len(batch) == MOST_RECORDS or size >= _CHUNKS_AT_ONCE * CHUNK:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
