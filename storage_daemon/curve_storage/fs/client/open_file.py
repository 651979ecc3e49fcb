"""The state of a file that is open in this mount or has uncommitted writes.

A write is appended to the newest staging file. A flush uploads the existing staging files, commits their slices and
only then removes them; writes during the flush start a new staging file. Every other change of the content flushes
first, so that all mounts see changes in the same order. A full staging file is uploaded immediately, concurrently with
earlier ones, but is committed only after them.

If a flush fails for a reason that waiting does not cure, all staged writes of the file are dropped, as Linux drops
dirty pages after a writeback error. They are never retried, because by then another mount may have written the file.

A *staging file* holds acknowledged writes on the node's disk (see `data.staging`). A *slice* is a range of the file
whose data is either in objects or *inline*, in the metadata. To *commit* slices is to add them to the inode with a
`Write` command. One command takes only a limited *batch* of ranges, so a staging file may need several. Under a write
lease, which lets this mount change the inode locally, a small staging file is instead *journaled*: the metadata client
takes its data and uploads it later.

A staging file has three measures. For example, after the same 4 KiB of the file have been written twice:

    extents   1 range          The ranges of the file that it covers, which are what a flush commits.
    written   8 KiB            The data of all its writes, including those that were overwritten.
    size      Just over 8 KiB  Its length on the disk, which includes a header for each write.

Each staged write has a checksum, which is *verified* when the data is read for a commit. The application's reads are
*unverified*, because they may want only a part of a write. So is the copy to the disk cache that follows a commit.

Writes are staged only while the mount has the file's *delegation*, the exclusive right to delay writes to it and to
grant its locks locally (see `delegation`). Another mount that needs the file *recalls* the delegation, and this mount
then flushes and *returns* it. If this mount does not answer, the delegation is *revoked*. Once another mount has then
changed the file, the flush of the staged writes fails. Staged appends still succeed: they are committed with `Append`,
which puts them at the actual end of the file, so they overwrite nothing.

*Delayed writes* are the staged writes, and the dirty mmap pages after a *deferred unlock*. That is the release of an
exclusive file lock that has left the write-back of those pages to the next recall.

`Inode.version` grows by one with each change of the content.
"""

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
from curve_storage.fs.client.cache.cached_file import ReadRange, align_down, align_up
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.data.object_io import ReadInto, SliceStore, gather_or_undo
from curve_storage.fs.client.data.reader import ContentReader
from curve_storage.fs.client.data.staging import StagingFile, open_staging_file
from curve_storage.fs.client.delegation import PAUSE_SECONDS, Delegation
from curve_storage.fs.client.kernel_view import KernelView
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.client.write_budget import WriteBudgets
from curve_storage.fs.metadata.ops.journaled import changes_content
from curve_storage.fs.protocol.model import CHUNK_SIZE, INLINE_LIMIT, MAX_JOURNALED_DATA, Inode, Slice, overlap
from curve_storage.fs.protocol.requests.attributes import SetAttributes
from curve_storage.fs.protocol.requests.delegations import CHANGED_SINCE_REVOCATION, AcquireDelegation, ReturnDelegation
from curve_storage.fs.protocol.requests.leases import EntryName
from curve_storage.fs.protocol.requests.slices import MAX_SLICES_PER_COMMAND, Allocate, Append, SetWriteError, Write
from curve_storage.fuse.ops import Buffer
from curve_storage.units import MiB

FLUSH_THRESHOLD: Final = 16 * MiB
"""The bytes of data at which a staging file is flushed automatically. At twice this size, writes wait."""
_MAX_EXTENTS: Final = 8192
"""The number of separate ranges at which a staging file counts as full."""
_MAX_CONCURRENT_UPLOADS: Final = 4
"""Writes wait while this many full staging files of one file are uploading."""
_MAX_CHUNKS_PER_COMMAND: Final = 8
"""Limits the file data that one command commits to about this many chunks, because its checksums take space."""


class OpenFile:
    """The staged writes and the committed content of one file.

    Args:
        budgets: How much inline data the metaserver allows. `take_inline` asks for some of that and uses it up.
        on_changed: Called with the new inode after each change by this mount.
        on_dropped: Called with the cause before the staged writes are dropped.

    Attributes:
        users: The number of requests that are using this object.
        changes_in_progress: The number of writes, truncations and similar requests among them. The kernel cannot drop
            the file's pages until they have been answered.
        staged_since: The monotonic time of the oldest staged write.
        capabilities_checked_at: The inode's `change` counter when the file was last checked for Linux file
            capabilities, which a write must remove.
        kernel_view: What the kernel knows of the file, which tells whether its cached pages are outdated.
        opened_as: The name by which the file was last opened, if known. It may be outdated, and is only for messages.
        flushing: Held during a flush, and during changes that must be ordered with flushes.
        releasing: Held while a handle is released, so that exactly one release is the last, and no new lock overtakes
            it.
    """

    def __init__(
        self,
        ino: int,
        directory: Path,
        metadata: MetadataClient,
        objects: SliceStore,
        budgets: WriteBudgets,
        on_changed: Callable[[Inode], None],
        on_dropped: Callable[[OpenFile, Exception], None],
        cache: DiskCache | None,
    ) -> None:
        self.ino = ino
        self.content = ContentReader(ino, metadata, objects)
        self.staging_files: list[StagingFile] = []
        self.users = 0
        self.changes_in_progress = 0
        self.staged_since = 0.0
        self.capabilities_checked_at = -1
        self.kernel_view = KernelView()
        self.delegation = Delegation()
        self.has_appended = False
        """Whether an append has been committed synchronously since the file was opened."""
        self.exclusive_owners: set[tuple[int, bool]] = set()
        """The lock owners that may hold an exclusive lock, each with whether that is a flock(2) lock."""
        self.opened_as: EntryName | None = None
        self.flushing = asyncio.Lock()
        self.releasing = asyncio.Lock()
        self._directory = directory
        self._metadata = metadata
        self._objects = objects
        self._budgets = budgets
        self._on_changed = on_changed
        self._on_dropped = on_dropped
        self._cache = cache
        self._current: StagingFile | None = None
        self._uploads: dict[StagingFile, asyncio.Task[list[Slice]]] = {}
        """The upload of the first batch of each full staging file, until a flush or `drop` has taken its result."""
        self._upload_finished = asyncio.Event()

    def local_view(self, inode: Inode) -> Inode:
        """Return the newest known inode with its size and times adjusted for the staged writes."""
        inode = self.content.update_inode(inode)
        if not self.staging_files or self._is_superseded(inode):
            return inode
        # This is the time of the last staged write. It is 0 in a staging file that holds no write yet.
        time = self.staging_files[-1].time or inode.mtime
        size = max(inode.size, *(staging_file.extents.end for staging_file in self.staging_files))
        # `preallocated` counts the staged bytes that fall into ranges which fallocate(2) has already charged to the
        # file.
        stored = inode.stored_bytes + sum(each.size - each.preallocated for each in self.staging_files)
        return replace(inode, size=size, stored_bytes=stored, mtime=time, ctime=max(inode.ctime, time))

    def _is_superseded(self, inode: Inode) -> bool:
        """Return whether the staged writes are older than the content of an inode, and so must not hide it."""
        return not inode.accepts_delayed_writes(self._metadata.session)

    @property
    def has_delayed_writes(self) -> bool:
        """Whether the file has staged writes, or mapped pages that an unlock has not written back."""
        return bool(self.staging_files) or self.delegation.deferred_unlocks > 0

    @property
    def is_delegated(self) -> bool:
        """Whether the newest known inode says that this mount has the delegation."""
        inode = self.content.inode
        return inode is not None and inode.delegated_to == self._metadata.session

    @property
    def may_stage(self) -> bool:
        """Whether a write may be staged now. It can change during any `await`."""
        return self.is_delegated and self.delegation.is_valid(self._metadata.clock.monotonic())

    async def acquire_delegation(self) -> bool:
        """Acquire or confirm the delegation unless another mount uses the file, and return `may_stage`."""
        if self.may_stage:
            return True
        now = self._metadata.clock.monotonic
        delegation = self.delegation
        async with delegation.requesting:
            requested_at = now()
            # Another request may have got it during the wait.
            is_held = self.is_delegated and delegation.is_confirmed(requested_at)
            if not is_held and not delegation.is_paused(requested_at):
                await self._request_delegation(requested_at)
        return self.may_stage

    async def _request_delegation(self, requested_at: float) -> None:
        command = AcquireDelegation(self.ino, self._metadata.session, self.has_delayed_writes)
        reply = await self._metadata.execute(self.ino, command, expected=(errno.EBUSY,))
        if reply.inode is not None:
            self._record_change(reply.inode, is_in_page_cache=False)
            self.delegation.on_confirmed(requested_at)
        # EBUSY means that the delegation was granted, but must be returned because another mount has the file open.
        # After a deferred unlock, mapped pages would have to be written back first, and a write cannot wait for that.
        # This mount then keeps the delegation until the other mount recalls it.
        elif reply.errno and not self.delegation.deferred_unlocks:
            await self.return_delegation(is_contended=True)
        else:
            self.delegation.paused_until = self._metadata.clock.monotonic() + PAUSE_SECONDS

    async def return_delegation(self, *, is_contended: bool) -> Exception | None:
        """Send the local locks and the staged writes, and return the delegation. Writes are synchronous meanwhile.

        Returns the error of a failed flush, which has also been recorded for fsync and close to report.

        Args:
            is_contended: Another mount wants the file. The delegation is then returned even if this mount does not know
                that it has it, and is not requested again for a moment.
        """
        session = self._metadata.session
        failure: Exception | None = None
        self.delegation.returns_in_progress += 1
        try:
            await self.delegation.return_locks()
            was_delegated = self.is_delegated
            try:
                await self.flush()
            except (OSError, CurveError) as error:
                failure = error
            # The last command of the flush normally returns the delegation too (see `_returned_by`). A separate
            # command is needed if it has not, for example because nothing was staged.
            if self.is_delegated or (is_contended and not was_delegated):
                # The file may have been deleted, or the mount may have ended.
                with suppress(OSError, CurveError):
                    reply = await self._metadata.execute(self.ino, ReturnDelegation(self.ino, session))
                    self._record_change(reply.inode, is_in_page_cache=False)
        finally:
            self.delegation.returns_in_progress -= 1
            if is_contended:
                self.delegation.paused_until = self._metadata.clock.monotonic() + PAUSE_SECONDS
        return failure

    def _returned_by(self, staging_file: StagingFile) -> int:
        """Return the session ID if a staging file's last command also returns the delegation, and otherwise 0."""
        # `locks` is None once the metaserver manages the file's locks again, which must precede the return.
        is_last = staging_file is self.staging_files[-1] and self.delegation.locks is None
        return self._metadata.session if is_last and self.delegation.returns_in_progress else 0

    def growth(self, offset: int = 0, length: int = 0) -> int:
        """Return an upper bound on the bytes of quota that the file's staged writes will use when committed.

        `offset` and `length` describe one more write to include.
        """
        inode = self.content.known_inode()
        size = max(inode.size, offset + length)
        written = length - self._preallocated(offset, length)
        for staging_file in self.staging_files:
            size = max(size, staging_file.extents.end)
            written += staging_file.written - staging_file.preallocated
        return inode.allocated_after(size, written) - inode.allocated_bytes

    def _preallocated(self, offset: int, length: int) -> int:
        inode = self.content.inode
        return overlap(inode.preallocated, offset, offset + length) if inode is not None and inode.preallocated else 0

    @property
    def fullness(self) -> float:
        """How full the current staging file is. At 1 or more, it should be flushed."""
        staging_file = self._current
        return (
            0.0
            if staging_file is None
            else max(staging_file.written / FLUSH_THRESHOLD, len(staging_file.extents) / _MAX_EXTENTS)
        )

    def try_write(self, offset: int, data: memoryview, time: int, append_id: int | None = None) -> bool:
        """Add a write to the current staging file if `may_stage` allows it, and return whether it did.

        For an append, `append_id` is the ID of its FUSE request. Raises OSError if the node's disk fails or is full.
        """
        if not self.may_stage:
            return False
        if self._current is not None and not self._current.accepts(offset, is_append=append_id is not None):
            self._current = None
        if self._current is None:
            number = self.staging_files[-1].number + 1 if self.staging_files else 1
            self._current = open_staging_file(self._directory, self.ino, number, self._objects.stores.get_cipher())
            self.staging_files.append(self._current)
        if append_id is not None:
            self._current.mark_append(append_id)
        self._current.write(offset, data, time)
        self._current.preallocated += self._preallocated(offset, len(data))
        return True

    def upload_if_full(self) -> StagingFile | None:
        """If the current staging file is full, close it to further writes, start its upload and return it.

        Pass the result to `flush` to commit it. Returns None if the staging file is not full.
        """
        staging_file = self._current
        if staging_file is None or self.fullness < 1:
            return None
        self._current = None
        self._uploads[staging_file] = asyncio.ensure_future(self._upload(staging_file, next(_batches_of(staging_file))))
        return staging_file

    async def wait_for_capacity(self) -> None:
        """Wait until enough uploads have finished to accept more writes."""
        while len(self._uploads) >= _MAX_CONCURRENT_UPLOADS:
            self._upload_finished.clear()
            await self._upload_finished.wait()

    def stop(self) -> None:
        for task in self._uploads.values():
            task.cancel()

    async def read(self, offset: int, size: int) -> Buffer:
        """Read a range of the committed content, overlaid with the staged writes."""
        # After a revocation, the flush drops the staged writes or finds the place of appends. fsync reports a failure.
        if self.staging_files and self._is_superseded(await self.content.get_inode()):
            with suppress(OSError):
                await self.flush()
        # Read the staged data first. A concurrent flush removes it, but only after the committed content includes it.
        staged = [
            part for staging_file in self.staging_files for part in staging_file.unverified_parts(offset, offset + size)
        ]
        end = min(offset + size, max((staging_file.extents.end for staging_file in self.staging_files), default=0))
        if staged:
            _, newest_data = staged[-1]
            if len(newest_data) == size:
                # One staged write covers the whole range, so the committed content is not needed.
                return newest_data
        stored = await self._read_committed(offset, size)
        if not staged and len(stored) >= end - offset:
            return stored
        data = bytearray(stored)
        # Staged writes may have extended the file. Any gap before them reads as zeros.
        data += bytes(max(0, end - offset - len(data)))
        for start, part in staged:
            data[start - offset : start - offset + len(part)] = part
        return data

    async def _read_committed(self, offset: int, size: int) -> Buffer:
        """Read committed content through the disk cache."""
        inode = await self.content.get_inode()
        cache = self._cache
        if cache is None or not cache.is_cacheable(inode) or offset >= inode.size:
            return await self.content.read(offset, size)
        found = await cache.read(inode, offset, min(offset + size, inode.size))
        # The content may have changed while the cache was being read.
        if found is not None and self.content.known_inode().version == inode.version:
            cache.hits += 1
            return found
        cache.misses += 1
        if not cache.is_worth_adding(inode):
            return await self.content.read(offset, size)
        # The cache stores only whole checksummed pieces, so widen the read to their boundaries.
        start = align_down(offset)
        length = align_up(offset + size) - start
        data = await self.content.read(start, length)
        # If the version changed during the read, the data may be a mixture of both versions and must not be cached.
        if self.content.known_inode().version == inode.version:
            cache.fill(inode, start, data)
        return data[offset - start : offset - start + size]

    async def flush(self, up_to: StagingFile | None = None) -> None:
        """Upload and commit all writes that were staged before this call.

        With `up_to`, commit only up to that full staging file, and nothing if it has already been attempted. Raises
        OSError or CurveError if the writes were dropped.
        """
        # Even without staged writes, wait for whoever holds the lock, such as an append that is being committed.
        if not (self.staging_files or self.flushing.locked()):
            return
        async with self.flushing:
            if up_to is None:
                await self._flush()
            # A full staging file leaves `_uploads` when another flush commits or drops it.
            elif up_to in self._uploads:
                await self._commit_all(self.staging_files[: self.staging_files.index(up_to) + 1])

    async def _flush(self) -> None:
        self._current = None
        await self._commit_all(list(self.staging_files))

    async def _commit_all(self, staging_files: list[StagingFile]) -> None:
        """Commit staging files in order. If one fails, drop all staged writes of the file and raise the error."""
        try:
            for staging_file in staging_files:
                # Each staging file gets its own coroutine, so that replies do not pile up during a long flush. The
                # metaserver keeps a commit's reply, for use after a crash, until the coroutine that sent it has ended.
                await eager.run_eagerly(self._commit_staging_file(staging_file))
            return
        except Exception as error:
            failure = error
        await self.drop(failure)
        raise _application_error(failure)

    async def drop(self, failure: Exception) -> None:
        """Discard the file's staged writes because of `failure`, and record an error for fsync and close to report.

        The caller must hold the `flushing` lock.
        """
        # Record the error before anything is dropped, so that a crash cannot lose both the data and the error.
        with suppress(CurveError):
            await self.set_write_error(errno_of(failure))
        # Let the running uploads finish, and delete their objects, which will never be committed.
        while self._uploads:
            with suppress(OSError, CurveError):
                await self._delete_objects(await self._wait_for_upload(next(iter(self._uploads))))
        # If this mount's client has stopped, the staging files are kept for the next data process.
        if self._metadata.calls.fatal_error is None:
            self._on_dropped(self, failure)
            self._discard()

    async def set_write_error(self, error_number: int) -> None:
        """Store in the inode, at the metaserver, the errno with which writes to this file were dropped.

        An fsync on any mount then reports it. Pass 0 to clear it once it has been reported.
        """
        command = SetWriteError(self.ino, error_number, delayed=error_number != 0 and self.has_delayed_writes)
        # The file may have been deleted, or its lock may have been revoked.
        with suppress(OSError):
            reply = await self._metadata.execute(self.ino, command)
            self._record_change(reply.inode, is_in_page_cache=False)

    async def _commit_staging_file(self, staging_file: StagingFile) -> None:
        """Upload and commit one staging file, or journal its data, and then remove it."""
        # This raises EIO if the staging file was inherited from an earlier data process and found to be corrupt.
        staging_file.check_recovered()
        batches = list(_batches_of(staging_file))
        if staging_file.append_offset is not None:
            await self._commit_appends(staging_file, batches[0])
        elif not (len(batches) == 1 and self._try_journal(staging_file, batches[0])):
            for number, ranges in enumerate(batches):
                await self._commit_batch(staging_file, ranges, is_last=number == len(batches) - 1)
        staging_file.remove()
        self.staging_files.remove(staging_file)

    async def _commit_appends(self, staging_file: StagingFile, ranges: list[tuple[int, int]]) -> None:
        """Commit a staging file of appends at the end of the file, wherever that is now."""
        slices = await self._finish_upload(staging_file, ranges)
        request_id = staging_file.request_id(ranges)
        staged_at, _ = ranges[0]
        while not await self._commit(
            Append(self.ino, slices, staging_file.time, reserved=True, returned_by=self._returned_by(staging_file)),
            request_id,
        ):
            # The end has moved, so the data must be split at another place.
            end = self.content.known_inode().size
            read = partial(_read_moved, staging_file, end - staged_at)
            slices = await self._create_slices(_split_at_chunks(end, end + staging_file.written), read)

    async def _finish_upload(self, staging_file: StagingFile, ranges: list[tuple[int, int]]) -> list[Slice]:
        # `upload_if_full` may have started the upload of the first batch.
        if staging_file in self._uploads:
            return await self._wait_for_upload(staging_file)
        return await self._upload(staging_file, ranges)

    async def _commit_batch(self, staging_file: StagingFile, ranges: list[tuple[int, int]], *, is_last: bool) -> None:
        slices = await self._finish_upload(staging_file, ranges)
        # The quota for staged writes was reserved before they were acknowledged.
        returned_by = self._returned_by(staging_file) if is_last else 0
        command = Write(self.ino, slices, staging_file.time, reserved=True, returned_by=returned_by, delayed=True)
        await self._commit(command, staging_file.request_id(ranges), staging_file.read_unverified)
        # Record the progress, so that the next data process does not commit this batch again.
        if not is_last:
            _, committed_end = ranges[-1]
            staging_file.mark_committed(committed_end)

    def _try_journal(self, staging_file: StagingFile, ranges: list[tuple[int, int]]) -> bool:
        """Try to append a small staging file's data to the write-behind journal instead of uploading it now.

        Returns whether that worked. See `write_behind.small_files`.
        """
        if (
            staging_file.size > MAX_JOURNALED_DATA
            or not self.is_delegated
            or staging_file in self._uploads
            or not self._metadata.can_journal_data(self.ino, max([end - start for start, end in ranges]))
            or not self._budgets.take_inline(self.content.inode, ranges)
        ):
            return False
        parts = [(low, staging_file.read_verified(low, high - low)) for low, high in ranges]
        slices = [self._objects.inline_slice(low, data) for low, data in parts]
        before = self.content.inode
        command = Write(self.ino, slices, staging_file.time, returned_by=self._returned_by(staging_file), delayed=True)
        reply = self._metadata.journal_with_data(command, staging_file.request_id(ranges))
        if reply is None or reply.inode is None:
            return False
        self._record_change(reply.inode, is_in_page_cache=True)
        if self._cache is not None:
            self._cache.on_journaled(before, reply.inode, parts)
        return True

    async def _upload(self, staging_file: StagingFile, ranges: list[tuple[int, int]]) -> list[Slice]:
        """Upload these ranges and return their slices. Raises EIO if their data is corrupt."""
        return await self._create_slices(ranges, staging_file.read_verified, staging_file.read_into)

    async def _wait_for_upload(self, staging_file: StagingFile) -> list[Slice]:
        try:
            return await self._uploads[staging_file]
        finally:
            del self._uploads[staging_file]
            self._upload_finished.set()

    async def _delete_objects(self, slices: list[Slice]) -> None:
        await self._objects.delete((self.ino, file_slice) for file_slice in slices)

    async def _create_slices(
        self, ranges: list[tuple[int, int]], read: ReadRange, read_into: ReadInto | None = None
    ) -> list[Slice]:
        """Upload (start, end) ranges of the file and return their slices. Small ones stay inline if that is allowed."""
        inline = self._budgets.take_inline(self.content.inode, ranges)
        parts = [self._create_slice(start, end - start, read, read_into, inline) for start, end in ranges]
        if len(parts) == 1:
            return [await parts[0]]
        return await gather_or_undo(parts, self._delete_objects)

    async def _create_slice(
        self, offset: int, length: int, read: ReadRange, read_into: ReadInto | None, inline: bool
    ) -> Slice:
        """Return the slice for one range, whose data is either inline or uploaded.

        Data within the first INLINE_LIMIT bytes of a file stays inline permanently, if the write budget allows small
        files. Other short ranges are inline only with `inline`, until a compaction moves them to the object store.
        """
        is_small_file = offset + length <= INLINE_LIMIT and self._budgets.keeps_small_files(self.content.inode)
        if is_small_file or (inline and length <= INLINE_LIMIT):
            return self._objects.inline_slice(offset, read(offset, length))
        return await self._objects.write(self.ino, offset, length, read, read_into)

    async def _commit(self, command: Write | Append, request_id: int, read: ReadRange | None = None) -> bool:
        """Commit slices and update the disk cache with the data from `read`.

        Returns False if a slice of an append would cross a chunk boundary at the current end of the file (ERANGE). Its
        objects are not deleted then, because a delayed duplicate of the command might still succeed.
        """
        before = self.content.inode
        refusal: OSError | None = None
        try:
            reply = await self._metadata.execute(self.ino, command, request_id, expected=(errno.ERANGE,))
        except OSError as error:
            refusal = error
            if error.errno == CHANGED_SINCE_REVOCATION:
                refusal = OSError(errno.EIO, "this mount's delegation was revoked, and another mount changed the file")
        finally:
            # The objects no longer need to be protected from the collection of orphans.
            self._objects.release(command.slices)
        # An errno is the metaserver's definite refusal, so the objects can be deleted. A CurveError is not caught,
        # because the command may then have been applied.
        if refusal is not None:
            with suppress(CurveError):
                await self._delete_objects(command.slices)
            raise refusal
        # Only the expected ERANGE is returned instead of raised. Its inode tells the next attempt where the file ends.
        if reply.errno:
            self.content.update_inode(reply.inode)
            return False
        # The metaserver chooses the offset of an append, so the kernel's pages do not have that data.
        self._record_change(reply.inode, is_in_page_cache=isinstance(command, Write))
        if self._cache is not None and read is not None and reply.inode is not None:
            ranges = [(file_slice.offset, file_slice.end) for file_slice in command.slices]
            await self._cache.on_written(before, reply.inode, ranges, read)
        return True

    async def write_through(
        self, request_id: int, offset: int, data: memoryview, time: int, *, is_mapped: bool
    ) -> None:
        """Upload and commit a write before returning.

        This serves synchronous writes, and those that may not be staged, for example because quota is short. After a
        crash the kernel resends an unanswered write, which the metaserver recognizes as a duplicate by its FUSE
        `request_id`. Staging and flushing the write would commit it under another ID.

        `is_mapped` means that the kernel is writing back pages of a mapping.
        """
        delayed = is_mapped and self.delegation.deferred_unlocks > 0
        read = partial(_bytes_at, data, offset)
        await self.flush()
        try:
            slices = await self._create_slices(_split_at_chunks(offset, offset + len(data)), read)
            await self._commit(Write(self.ino, slices, time, delayed=delayed), request_id, read)
        except OSError as error:
            raise _application_error(error) from None

    async def append(self, request_id: int, data: bytes, time: int) -> None:
        """Append data at the end of the file as all mounts see it, and commit it before returning."""
        async with self.flushing:
            await self._flush()
            # Try again if another mount has moved the end of the file so that a slice would cross a chunk boundary.
            while True:
                end = (await self.content.get_inode()).size
                slices = await self._create_slices(
                    _split_at_chunks(end, end + len(data)), partial(_bytes_at, data, end)
                )
                if await self._commit(Append(self.ino, slices, time), request_id):
                    self.has_appended = True
                    return

    async def flush_and_execute(self, request_id: int, command: SetAttributes | Allocate) -> Inode:
        """Flush, then run a command that changes attributes or allocation, and return the new inode."""
        async with self.flushing:
            # fsync reports a failed flush. It must not fail this command, so that truncation works on a full object
            # store.
            with suppress(OSError, CurveError):
                await self._flush()
            inode = await self._execute_until_done(request_id, command)
            return self._record_change(inode, is_in_page_cache=changes_content(command))

    async def _execute_until_done(self, request_id: int, command: SetAttributes | Allocate) -> Inode | None:
        """Repeat a command while it replies with EINPROGRESS, as the truncation of a large file does."""
        while True:
            reply = await self._metadata.execute(self.ino, command, request_id, expected=(errno.EINPROGRESS,))
            if not reply.errno:
                return reply.inode

    def _record_change(self, inode: Inode | None, *, is_in_page_cache: bool) -> Inode:
        """Take note of the inode that a change by this mount has produced, and return it adjusted for staged writes.

        `is_in_page_cache` means that the change has created a new content version that the kernel's pages include.
        """
        assert inode is not None
        if is_in_page_cache:
            self.kernel_view.on_own_change(inode.version)
        self._on_changed(inode)
        return self.local_view(inode)

    def _discard(self) -> None:
        self._current = None
        while self.staging_files:
            self.staging_files.pop().remove()


def _application_error(error: Exception) -> Exception:
    """Translate ETIME, with which the writes of a mount that was out of contact for too long are rejected, to EIO."""
    is_overdue = isinstance(error, OSError) and error.errno == errno.ETIME
    return OSError(errno.EIO, os.strerror(errno.EIO)) if is_overdue else error


def errno_of(error: Exception) -> int:
    """Return the errno with which applications are told that their writes were dropped: ENOSPC or EIO."""
    full = isinstance(error, NoSpace) or (isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT))
    return errno.ENOSPC if full else errno.EIO


def _bytes_at(data: bytes | memoryview, start: int, offset: int, size: int) -> bytes:
    """Return `size` bytes at a file offset from `data`, which begins at the file offset `start`."""
    return bytes(data[offset - start : offset - start + size])


def _read_moved(staging_file: StagingFile, distance: int, offset: int, size: int) -> bytes:
    """Return staged data that is committed at an offset `distance` bytes after the one at which it was staged."""
    return staging_file.read_verified(offset - distance, size)


def _split_at_chunks(start: int, end: int) -> list[tuple[int, int]]:
    """Split a range of a file at the chunk boundaries, which no slice may cross."""
    return list(itertools.pairwise([start, *range((start // CHUNK_SIZE + 1) * CHUNK_SIZE, end, CHUNK_SIZE), end]))


def _batches_of(staging_file: StagingFile) -> Iterator[list[tuple[int, int]]]:
    """Split the ranges of a staging file into batches, each of which fits into one command."""
    batch: list[tuple[int, int]] = []
    size = 0
    for start, end in (part for run in staging_file.extents.runs() for part in _split_at_chunks(*run)):
        batch.append((start, end))
        size += end - start
        if len(batch) == MAX_SLICES_PER_COMMAND or size >= _MAX_CHUNKS_PER_COMMAND * CHUNK_SIZE:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
