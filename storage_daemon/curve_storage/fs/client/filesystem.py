"""The file operations of one mount, as served by one data process.

A write is normally *staged*: it is appended to a staging file on the node's disk. A later *flush* uploads its data and
*commits* it, which adds the written ranges (*slices*) to the inode at the metaserver. If the mount holds a lease on the
inode, the commit first goes to a local *journal*, which is sent in the background.

Every later read on any mount sees a write that has returned. A write is staged only under the file's *delegation*,
which other mounts must recall before they use the file (see `delegation`). A commit returns only when the other mounts
that have the file open have dropped their pages (see `page_cache`).

The next holder of a file lock must also see writes through memory mappings, so releasing an exclusive lock makes the
kernel write back the changed pages. Under the delegation, that is left to the next recall. This is a *deferred unlock*.

A *handle* is the number by which the kernel refers to an open file. Methods raise OSError for errors that an
application should see, and CurveError for all others.

`metadata.calls.fatal_error` is set once this process has been stopped or fenced. The next data process then serves the
unanswered requests, so this one must leave the staging files and the recorded errors as they are.
"""

import asyncio
import errno
import os
from collections import OrderedDict
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, NoSpace
from curve_storage.fs.client.admission import StagingAdmission
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.data import staging
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.handle_bits import encode_handle, may_map_for_writing, may_write
from curve_storage.fs.client.handles import HandleTable
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.client.open_file import OpenFile, errno_of
from curve_storage.fs.client.page_cache import MAX_REMEMBERED_FILES, KernelNotifier, PageCache
from curve_storage.fs.client.unlinked_files import UnlinkedFiles
from curve_storage.fs.client.write_budget import WriteBudgets
from curve_storage.fs.client.write_errors import WriteErrors
from curve_storage.fs.protocol.model import MAX_INT64, MAX_JOURNALED_DATA, FileLock, Inode, overlap
from curve_storage.fs.protocol.requests.attributes import GetInode, GetXattr, SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, InodeReply
from curve_storage.fs.protocol.requests.invalidations import ChangedRange
from curve_storage.fs.protocol.requests.slices import Allocate, GetSlices, SlicesReply
from curve_storage.fuse.ops import Buffer
from curve_storage.telemetry import logs
from curve_storage.units import KiB

_MAX_PRELOADED_SIZE: Final = 256 * KiB
"""Opening an uncached file of up to this size for reading also fetches its slices, which saves a round trip."""
_SYNC_FLAGS: Final = os.O_DSYNC | os.O_DIRECT
"""The open flags that make a write synchronous."""
_CAPABILITY: Final = b"security.capability"
_NO_XATTR: Final = (errno.ENODATA,)
_NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)

_log = logs.get("files")


class OpenFileGuard:
    """A context manager that keeps an `OpenFile` in `Filesystem.files` while a request uses it.

    With `is_change`, the request also counts in the file's `changes_in_progress`.
    """

    def __init__(self, filesystem: Filesystem, file: OpenFile, is_change: bool) -> None:
        self._filesystem = filesystem
        self._file = file
        self._changes = 1 if is_change else 0

    def __enter__(self) -> OpenFile:
        self._file.users += 1
        self._file.changes_in_progress += self._changes
        return self._file

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        file = self._file
        file.users -= 1
        file.changes_in_progress -= self._changes
        is_needed = file.users or file.staging_files or file.delegation.locks is not None
        if not (is_needed or file.ino in self._filesystem.handles.by_inode):
            del self._filesystem.files[file.ino]
            self._filesystem.objects.downloads.cancel(file.ino)


class Filesystem:
    """The state and operations of one mount.

    `directory` is the mount's state directory, which may contain the state of earlier data processes. Set `kernel`
    before the first request.

    Attributes:
        handles: The open handles, which are stored on the node's disk for the next data process.
        files: The files that have handles, staged writes or requests in progress, by inode number.
        pages: Drops the kernel's cached pages when they are outdated.
        unlinked: Keeps files that are unlinked but open *charged*, that is, counted in the usage of their quota.
        write_errors: Decides which calls fail because earlier writes were dropped.
        admission: Decides whether a write may be staged, given the quota and the space on the node's disk.
    """

    def __init__(
        self,
        metadata: MetadataClient,
        objects: SliceStore,
        directory: Path,
        clock: Clock,
        cache: DiskCache | None = None,
    ) -> None:
        self.cache = cache
        self.directory = directory
        self.metadata = metadata
        self.objects = objects
        self.clock = clock
        self.handles = HandleTable(directory / "handles")
        self.files: dict[int, OpenFile] = {}
        self._tasks = TaskSet()
        self.pages = PageCache(self.files, self.handles, metadata, self._tasks)
        self.unlinked = UnlinkedFiles(self.handles, metadata)
        self.write_errors = WriteErrors(self.handles, metadata)
        self.is_read_only = False
        """Whether the mount may not write, and so gets no delegations."""
        self.has_kernel = False
        """Whether `kernel` has been set."""
        self.delegated_lock_requests = 0
        """The number of changes of locks that needed no metaserver. See `local_locks`."""
        self.recalled_delegations = 0
        """The number of times that another mount has made this one commit its writes to a file."""
        self.undelegated_writes = 0
        """The number of writes that were committed at once, because another mount was using the file."""
        self.expects_writes = True
        """Whether new files will probably be written, because the last one closed by a writer had content.

        Only then is a new file delegated at once, because an empty one needs a command to return the delegation.
        """
        self._budgets = WriteBudgets(metadata)
        self.admission = StagingAdmission(metadata, self._budgets, self.files, self.start_flush, cache)
        self._staged = directory / "staged"
        self._staged.mkdir(mode=0o700, exist_ok=True)
        self._written: OrderedDict[int, Inode] = OrderedDict()
        """The inode after this mount's last change. It overrides older replies that were in flight during a close."""
        # These threads wait for directory locks, whose holders may be waiting for the threads of `pages`.
        self._name_executor = ThreadPoolExecutor(thread_name_prefix="names")
        # Take over what an earlier data process has left: first its staged writes, then its open files.
        for ino, staging_files in staging.load_all(self._staged, objects.stores.get_cipher()).items():
            self._get_open_file(ino).staging_files = staging_files
            for each in staging_files:
                if each.last_append_id:
                    self.handles.on_inherited_append(ino, each.last_append_id)
        for ino, handles in self.handles.by_inode.items():
            # Only the owners of its locks are recorded, so assume that each has an exclusive flock and fcntl lock.
            owners = {(owner, is_flock) for each in handles.values() for owner in each for is_flock in (False, True)}
            file = self._get_open_file(ino)
            file.exclusive_owners = owners
            file.delegation.deferred_unlocks = int(ino in self.handles.deferred_pages)
        self._inherited = [staging_file for file in self.files.values() for staging_file in file.staging_files]

    @property
    def kernel(self) -> KernelNotifier:
        return self.pages.kernel

    @kernel.setter
    def kernel(self, kernel: KernelNotifier) -> None:
        self.pages.kernel = kernel
        self.has_kernel = True

    @property
    def settled(self) -> bool:
        """Whether all staging files that an earlier data process left have now been committed or dropped.

        That process may already have sent their commits, so until then the metaservers must keep its cached replies.
        """
        while self._inherited and self._inherited[-1].resolved:
            self._inherited.pop()
        return not self._inherited

    def now(self) -> int:
        """Return the wall-clock time in nanoseconds since the Unix epoch."""
        return int(self.clock.wall() * 1e9)

    # ---- Names and attributes

    def local_view(self, inode: Inode | None) -> Inode:
        """Return an inode as applications on this mount should see it, including staged writes."""
        assert inode is not None
        # The metaserver charges this deleted file to the quota, so it must be told when this mount closes the file.
        if inode.open_unlinked:
            self.unlinked.charged.add(inode.ino)
        # `change` counts all changes of an inode, so the copy with the higher value is the newer one.
        if (written := self._written.get(inode.ino)) is not None and written.change > inode.change:
            inode = written
        file = self.files.get(inode.ino)
        return inode if file is None else file.local_view(inode)

    def may_be_mapped(self, ino: int) -> bool:
        """Return whether a mapping may have changed pages of a file that the kernel has not written back.

        The kernel reports neither mappings nor changed pages, but it keeps a mapping's handle open even after close(2).
        """
        handles = self.handles.by_inode.get(ino)
        return handles is not None and any(may_map_for_writing(handle) for handle in handles)

    def with_mapped_data(self, inode: Inode) -> Inode:
        """Return the inode to report to the kernel, with its holes counted as data if it may be mapped for writing.

        Writes through mmap(2) may have filled the holes without reaching this process yet, so `st_blocks` must include
        them.
        """
        if not self.may_be_mapped(inode.ino):
            return inode
        # Act as if the whole file had been written once more, except for the preallocated ranges, which count anyway.
        # For a file of 10 MiB with 3 MiB of data, that makes 13 MiB, which `st_blocks` caps at the file's 10 MiB.
        possibly_written = inode.size - overlap(inode.preallocated, 0, inode.size)
        return replace(inode, stored_bytes=inode.stored_bytes + possibly_written)

    async def query_inode(self, ino: int, query: BaseQuery[InodeReply]) -> Inode:
        """Send a query that returns an inode, and return the local view of that inode."""
        return self.local_view((await self.metadata.query(ino, query)).inode)

    async def change_inode(self, ino: int, command: BaseCommand[InodeReply], request_id: int) -> Inode:
        """Send a command that returns an inode, and return the local view of that inode."""
        return self.local_view((await self.metadata.execute(ino, command, request_id)).inode)

    async def flush_and_execute(self, request_id: int, command: SetAttributes | Allocate) -> Inode:
        """Commit a file's staged writes, then run a command that changes its attributes or allocates a range of it."""
        with self.using(command.ino, is_change=True) as file:
            inode = await file.flush_and_execute(request_id, command)
        if isinstance(command, SetAttributes) and command.size is not None:
            file.kernel_view.size = inode.size
            self.write_errors.on_truncated(inode.ino, command.size)
        return inode

    async def get_xattr(self, ino: int, name: bytes | None) -> bytes | None:
        """Return an extended attribute's value, or None if it is missing. If `name` is None, return all names."""
        file = self.files.get(ino)
        if name == _CAPABILITY and file and file.content.inode and not file.content.inode.xattr_list_size:
            # Answer from memory, because the kernel requests this attribute before every write.
            return None
        reply = await self.metadata.query(ino, GetXattr(ino, name), expected=_NO_XATTR)
        return None if reply.errno else reply.data

    # ---- Open files

    async def open(
        self, request_id: int, ino: int, flags: int, likely_size: int = 0, cached_size: int = MAX_INT64
    ) -> tuple[int, bool]:
        """Open a file, and return its handle and whether the kernel may keep its cached pages.

        As on a local file system, this succeeds even if the file has been unlinked since its lookup. `likely_size` is
        the size that the kernel has last received, or 0. It decides whether the slices are fetched at once.
        `cached_size` is a size that the kernel is known to have at least.
        """
        slices: SlicesReply | None = None
        is_small = 0 < likely_size <= _MAX_PRELOADED_SIZE
        # With the file in `files`, an invalidation that overtakes the reply updates what `local_view` returns.
        with self.using(ino) as file:
            # Either query makes the leader send invalidations of the file until a poll has reported it as open.
            if is_small and flags & os.O_ACCMODE == os.O_RDONLY and not self.pages.is_cached(ino):
                slices = await self.metadata.query(ino, GetSlices(ino, 0))
                inode = self.local_view(slices.inode)
            else:
                inode = await self.query_inode(ino, GetInode(ino))
            # A negative time means that garbage collection has begun to remove the file.
            if inode.last_open_time < 0 and ino not in self.handles.by_inode:
                raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
            if inode.size > cached_size and flags & os.O_ACCMODE != os.O_WRONLY:
                await self._raise_size_for_open(file, cached_size)
                inode = self.local_view(inode)
            handle, keep_pages = self.add_handle(request_id, inode, flags, likely_size)
            if slices is not None:
                file.content.preload(slices)
        return handle, keep_pages

    async def _raise_size_for_open(self, file: OpenFile, cached_size: int) -> None:
        """Give the kernel the size of a file that is being opened, if that may be more than it has cached.

        The reply to an open has no attributes, and another mount may have extended the file since the kernel got them.
        """
        while (inode := file.content.known_inode()).size > cached_size:
            written = self._written.get(file.ino)
            # The kernel knows the size that its own writes have produced.
            if file.staging_files or (written is not None and written.change == inode.change):
                return
            await self.pages.update(file)
            await self.pages.extend_size(file.ino, inode.size)
            cached_size = inode.size

    def prefetch(self, files: list[SlicesReply]) -> None:
        """Start to download the objects of small files into memory, except for files that this node has cached."""
        for file in files:
            ino = 0 if file.inode is None else file.inode.ino
            if ino and not self.pages.is_cached(ino) and (self.cache is None or ino not in self.cache):
                for _, each in file.slices:
                    # A file that was truncated can still refer to a large object.
                    if each.length <= MAX_JOURNALED_DATA:
                        self.objects.downloads.prefetch(ino, each)

    def add_handle(self, request_id: int, inode: Inode, flags: int, kernel_size: int) -> tuple[int, bool]:
        """Record an open file, and return its handle and whether the kernel may keep its cached pages.

        A resent request gets the same handle. `kernel_size` is the file size that the kernel has last received.
        """
        handle = encode_handle(request_id, flags)
        with self.using(inode.ino) as file:
            keep_pages = self.pages.before_open(file, inode, kernel_size)
            self.handles.on_open(inode.ino, handle)
        self._invalidate_blocks(inode, handle)
        # With staged writes, `inode` is the local view, which must not be mistaken for the committed state.
        if not file.staging_files:
            file.content.update_inode(inode)
        # Under a lease, no request has reached the leader, which must nevertheless learn that the file is open.
        self.metadata.watch_partition(inode.ino)
        return handle, keep_pages

    def _invalidate_blocks(self, inode: Inode, handle: int) -> None:
        """Invalidate a file's attributes in the kernel if opening or closing this handle changes `st_blocks`.

        A sparse file is reported as fully allocated while it may be mapped for writing; see `with_mapped_data`.
        """
        # With preallocated ranges, `stored_bytes` alone does not determine `st_blocks`, so it cannot rule out a change.
        may_be_sparse = inode.stored_bytes < inode.size or bool(inode.preallocated)
        if may_map_for_writing(handle) and inode.size and may_be_sparse:
            self.kernel.invalidate_attributes(inode.ino)

    async def read(self, ino: int, offset: int, size: int, flags: int) -> Buffer:
        with self.using(ino) as file:
            # These reads bypass the page cache, so the kernel does not refresh the attributes before them.
            if flags & (os.O_DIRECT | os.O_APPEND):
                await file.content.refresh()
            elif file.content.inode is None and ino in self.handles.by_inode:
                # An earlier data process has opened the file, so its inode is not known yet. The kernel has locked the
                # pages for this read, so it must not wait for the recall of another mount's delegation.
                await file.content.refresh(no_recall=True)
            return await file.read(offset, size)

    async def write(
        self, request_id: int, ino: int, offset: int, data: memoryview, flags: int, handle: int = 0
    ) -> None:
        """Append a write to a staging file on the node's disk, or upload and commit it before returning.

        A write is committed synchronously if another mount uses the file, or if its open flags (O_DSYNC, O_DIRECT) or
        `StagingAdmission` require that. See also `_may_stage_append`. `handle` is 0 for the writeback of a memory
        mapping, which does not fail because of earlier writes.
        """
        # The handle is writing again, so its next fsync need not repeat an error that it has already reported.
        self.handles.clear_reported(ino, handle)
        with self.using(ino, is_change=True) as file:
            # Wait if the quota directory produces garbage faster than it is freed. This may fail with ENOSPC, except
            # for a mapping, whose data the application has already written.
            await self._budgets.take(await file.content.get_inode(), len(data), may_refuse=handle != 0)
            # Each way of writing checks the handle's error only after its waits, in which a flush may drop writes.
            append_id = request_id if flags & os.O_APPEND else None
            is_synchronous = flags & _SYNC_FLAGS or (append_id is not None and not self._may_stage_append(file))
            if not is_synchronous and await self._try_stage(file, offset, data, handle, append_id):
                if (full := file.upload_if_full()) is not None:
                    self.start_flush(file, full)
                return
            # Commit the earlier writes first, because this one must not overtake them.
            await self._flush_quietly(file)
            await self._write_unstaged(request_id, file, offset, data, flags, handle)

    def _may_stage_append(self, file: OpenFile) -> bool:
        """Return whether staging an append is both worthwhile and safe.

        A single append, as by `echo >>`, costs less than the delegation would.

        If another handle uses the page cache, the reply has to wait until the kernel has dropped the pages. A flush
        could remove the staging file meanwhile, and after a crash the resent request would then not be recognized.
        """
        return (file.has_appended or file.may_stage) and not self.pages.has_caching_handle(file.ino)

    async def _try_stage(
        self, file: OpenFile, offset: int, data: memoryview, handle: int, append_id: int | None
    ) -> bool:
        """Stage a write if it gets the delegation and is admitted. `append_id` is the request ID of an append."""
        # A staging file is normally uploaded as soon as its fullness reaches 1. At twice that, the writer waits.
        if file.fullness >= 2:
            await file.flush()
        await file.wait_for_capacity()
        if not (file.may_stage or await file.acquire_delegation()):
            self.undelegated_writes += 1
            return False
        inode = await file.content.get_inode()
        # The kernel's offset for an append is the size that it has cached, which may be outdated.
        if append_id is not None:
            offset = file.local_view(inode).size
        if not await self.admission.admit(file, inode, offset, len(data)):
            return False
        self.write_errors.raise_for_write(handle)
        return await self._stage(file, offset, data, append_id)

    async def _write_unstaged(
        self, request_id: int, file: OpenFile, offset: int, data: memoryview, flags: int, handle: int
    ) -> None:
        """Upload and commit a write that cannot be staged, because of its flags or because it was not admitted."""
        if flags & os.O_DSYNC and handle in self.handles.errors:
            # An application that uses O_DSYNC calls no fsync that could report the error.
            await self.sync(file.ino, handle)
        self.write_errors.raise_for_write(handle)
        if flags & os.O_APPEND:
            await file.append(request_id, bytes(data), self.now())
        else:
            try:
                await file.write_through(request_id, offset, data, self.now(), is_mapped=handle == 0)
            except NoSpace:
                self.admission.on_out_of_space()
                raise
        # Under a lease, the commit may only have reached the journal, which is not durable yet.
        if flags & _SYNC_FLAGS:
            await self.write_errors.record_rejected_journal(file.ino, wait=True)
            self.write_errors.raise_for_write(handle)

    async def write_back(self, request_id: int, ino: int, offset: int, data: memoryview, flags: int) -> None:
        """Handle the kernel's write-back of mapped pages. A failure is recorded for fsync to report."""
        # The write has no handle, so do for all handles of the file what `write` does for one.
        self.write_errors.clear_reported(ino)
        try:
            await self.write(request_id, ino, offset, data, flags)
            return
        except (OSError, CurveError) as error:
            failure = error
        if self.metadata.calls.fatal_error is None:
            self.handles.record_error(ino, errno_of(failure))
            with self.using(ino, is_change=True) as file:
                await file.set_write_error(errno_of(failure))
        raise failure

    async def _stage(self, file: OpenFile, offset: int, data: memoryview, append_id: int | None) -> bool:
        """Add a write to a staging file. If the node's disk is full, free space and try once more.

        Returns False, without writing, if it may no longer be staged after a wait.
        """
        if self.metadata.calls.fatal_error is not None:
            raise self.metadata.calls.fatal_error
        if not file.staging_files:
            file.staged_since = self.clock.monotonic()
        try:
            return self._stage_now(file, offset, data, append_id)
        except OSError as error:
            if error.errno not in _NO_SPACE:
                raise
        if self.cache is not None:
            await self.cache.clear()
        await self.flush_all()
        return self._stage_now(file, offset, data, append_id)

    def _stage_now(self, file: OpenFile, offset: int, data: memoryview, append_id: int | None) -> bool:
        if append_id is not None:
            # The caller has chosen the offset before its waits, during which the file may have changed.
            is_at_end = offset == file.local_view(file.content.known_inode()).size
            if not (is_at_end and offset + len(data) <= MAX_INT64 and self._may_stage_append(file)):
                return False
        return file.try_write(offset, data, self.now(), append_id)

    async def drop_privileges(self, ino: int) -> None:
        """Clear setuid and setgid before a write by an unprivileged user. See `Inode.mode_without_setid`."""
        with self.using(ino, is_change=True) as file:
            inode = await file.content.get_inode()
            if inode.mode_without_setid != inode.mode:
                await file.flush_and_execute(0, SetAttributes(ino, self.now(), drop_setid=True))
                self.kernel.invalidate_attributes(ino)

    async def drop_capabilities(self, ino: int) -> None:
        """Remove the file's capabilities before its content changes.

        The kernel does this only for writes through its page cache, and does not notice capabilities that another mount
        has set.
        """
        with self.using(ino, is_change=True) as file:
            inode = await file.content.get_inode()
            if inode.xattr_list_size and file.capabilities_checked_at != inode.change:
                if await self.get_xattr(ino, _CAPABILITY) is not None:
                    command = SetXattr(ino, _CAPABILITY, None, self.now())
                    await self.metadata.execute(ino, command, expected=_NO_XATTR)
                file.capabilities_checked_at = inode.change

    async def flush(self, ino: int) -> None:
        if ino in self.files:
            with self.using(ino) as file:
                await file.flush()

    def may_have_unsent_writes(self) -> bool:
        """Return whether any file has staged writes, or may have changed pages in a mapping."""
        return any(file.staging_files or self.may_be_mapped(ino) for ino, file in self.files.items())

    async def flush_with_mappings(self, ino: int) -> None:
        """Commit all that was written to a file, also through mappings. If it may be mapped, its pages are dropped."""
        if ino in self.files:
            with self.using(ino) as file:
                await self._write_back_mappings(file)
                await file.flush()

    async def flush_for_new_name(self, ino: int) -> None:
        """Commit all that was written to a file before a rename or link publishes it.

        Raises an error if this mount has dropped writes, now or earlier, and no fsync has reported that.
        """
        await self.flush_with_mappings(ino)
        await self.write_errors.raise_for_new_name(ino)

    async def close(self, ino: int, handle: int) -> None:
        """Handle close(2) of a writable descriptor: flush, and raise any write error that is still unreported."""
        with self.using(ino) as file:
            # Keep the delegation if more writes are likely, and otherwise return it with the commit. They are likely:
            # - If nothing is staged. A shell closes the original descriptor of a redirection before the first write.
            # - After a deferred unlock, because a mapping outlives close(2).
            # - If another handle can write.
            if not file.staging_files or file.delegation.deferred_unlocks or self._has_other_writer(ino, handle):
                await file.flush()
            elif (failure := await file.return_delegation(is_contended=False)) is not None:
                raise failure
        await self.write_errors.record_rejected_journal(ino, wait=False)
        self.write_errors.raise_for_close(handle)

    def _has_other_writer(self, ino: int, handle: int) -> bool:
        """Return whether a file has a writable handle other than `handle`, or any at all if that is 0."""
        return any(may_write(other) and other != handle for other in self.handles.by_inode.get(ino, ()))

    async def sync(self, ino: int, handle: int = 0) -> None:
        """Handle fsync(2) of a file, or without a handle of a directory. Raises ENOSPC or EIO for dropped writes."""
        with self.using(ino) as file:
            has_staged_writes = bool(file.staging_files)
            await self._flush_quietly(file)
            # The current inode shows whether another mount has dropped writes. A commit has fetched it already.
            if not has_staged_writes:
                # The file may have been deleted.
                with suppress(OSError):
                    await file.content.refresh()
            if self.metadata.calls.fatal_error is not None:
                raise self.metadata.calls.fatal_error
            await self.write_errors.record_rejected_journal(ino, wait=True)
            await self.write_errors.raise_for_sync(file, handle)

    async def seek(self, ino: int, offset: int, *, data: bool) -> int:
        """Return the offset for lseek(2) with SEEK_DATA or, if `data` is false, SEEK_HOLE."""
        # Check this first, because the last pages of a mapping that ends during the flush could miss it.
        may_be_mapped = self.may_be_mapped(ino)
        with self.using(ino) as file:
            await self._flush_quietly(file)
            size = (await file.content.refresh()).size
            if not 0 <= offset < size:
                raise OSError(errno.ENXIO, os.strerror(errno.ENXIO))
            if may_be_mapped:
                # A mapping may have filled holes without this process knowing, so the whole file counts as data.
                return offset if data else size
            if not data:
                return min(size, await file.content.next_hole(offset))
            data_offset = await file.content.next_data(offset)
            if data_offset >= size:
                raise OSError(errno.ENXIO, os.strerror(errno.ENXIO))
            return data_offset

    async def release(self, ino: int, handle: int) -> None:
        """Close a handle. Flush first, because writes through a memory mapping may still be staged."""
        with self.using(ino) as file:
            is_last_handle = self.handles.by_inode.get(ino, {}).keys() <= {handle}
            # Closing a read-only handle does not wait for the writes of other handles that are still open.
            if may_write(handle) and not self._has_other_writer(ino, handle):
                await self._end_writing(file)
            elif is_last_handle or may_write(handle):
                await self._flush_quietly(file)
            self.handles.on_release(ino, handle)
            if file.content.inode is not None:
                self._invalidate_blocks(file.content.inode, handle)
            if ino not in self.handles.by_inode:
                self.pages.on_closed(file)
        await self.unlinked.uncharge_if_closed(ino)

    async def _end_writing(self, file: OpenFile) -> None:
        """Commit a file's writes and return its delegation, because its last writable handle is being released.

        The handle is removed only afterwards, so that the mount still polls for recalls, even after a crash.
        """
        # The inode shows whether an earlier data process had the delegation. The file may have been deleted.
        with suppress(OSError, CurveError):
            self.expects_writes = file.local_view(await file.content.get_inode()).size > 0
        # The last mapping has ended, and the kernel has written back its pages.
        self._set_deferred_unlocks(file, 0)
        await file.return_delegation(is_contended=False)

    def on_forgotten(self, ino: int) -> None:
        """Handle FUSE_FORGET: drop an inode's page cache version.

        If the inode has no links left, its last written attributes are dropped too.
        """
        self.pages.forget(ino)
        # Keep the last written attributes of a linked file, because a lookup in flight may still return older ones.
        if (written := self._written.get(ino)) is not None and not written.links:
            del self._written[ino]

    async def on_unlinked(self, unlinked: list[int]) -> None:
        """Record locally that these inodes have no links left, and charge those that are open to the quota."""
        for ino in unlinked:
            # Replies in flight still need the entry, so leave it to `on_forgotten`, which checks the links.
            if (written := self._written.get(ino)) is not None:
                self._written[ino] = replace(written, links=0)
        await self.unlinked.charge_if_open(unlinked)

    # ---- Delegations

    def on_recalled(self, ino: int) -> None:
        """Start to commit everything that was written to a file, and to return its delegation to the metaserver."""
        if ino not in self.files or not self.files[ino].delegation.is_recalled:
            self.start(self._return_recalled(ino))

    async def _return_recalled(self, ino: int) -> None:
        with self.using(ino) as file:
            if file.delegation.is_recalled:
                return
            file.delegation.is_recalled = True
            self.recalled_delegations += 1
            try:
                # Do this first, so that the pages are staged and not committed one by one.
                if file.delegation.deferred_unlocks:
                    await self._write_back_mappings(file)
                await file.return_delegation(is_contended=True)
            finally:
                file.delegation.is_recalled = False

    async def return_unless_writable(self, ino: int) -> None:
        """Return a delegation that was needed only for locks. That of a writable file is returned by `release`."""
        with self.using(ino) as file:
            # The inode shows whether an earlier data process had the delegation. The file may have been deleted.
            with suppress(OSError, CurveError):
                await file.content.get_inode()
            async with file.releasing:
                if not self._has_other_writer(ino, 0):
                    await file.return_delegation(is_contended=False)

    def on_locked(self, ino: int, lock: FileLock) -> None:
        """Record that a lock on an open file has been acquired."""
        if lock.exclusive and (file := self.files.get(ino)) is not None:
            file.exclusive_owners.add((lock.owner, lock.is_flock))

    def on_unlocked(self, ino: int, lock: FileLock) -> None:
        """Record that a range of a file has been unlocked. Only the whole range is sure to end all exclusive locks."""
        if not lock.start and lock.last >= MAX_INT64 and (file := self.files.get(ino)) is not None:
            file.exclusive_owners.discard((lock.owner, lock.is_flock))

    async def flush_for_unlock(self, ino: int) -> None:
        """Make all that was written to a file visible to the next holder of a lock, also through memory mappings.

        Writing back a mapping empties the file's page cache. It is therefore done only after an exclusive lock, and
        under a delegation it is left to the recall.
        """
        with self.using(ino) as file:
            # Each item is (owner, is_flock). Forget the owners that no longer have any lock on the file.
            owners = {each for each in file.exclusive_owners if self.handles.has_locked(ino, each[0])}
            file.exclusive_owners = owners
            if owners and self.may_be_mapped(ino):
                # `acquire_delegation` here confirms that the metaserver has not revoked the delegation.
                if file.is_delegated and await file.acquire_delegation() and not file.delegation.is_recalled:
                    self._set_deferred_unlocks(file, file.delegation.deferred_unlocks + 1)
                else:
                    await self._write_back_mappings(file)
            await file.flush()

    async def _write_back_mappings(self, file: OpenFile) -> None:
        """Make the kernel send the pages that mappings have changed, which completes the deferred unlocks."""
        inode = file.content.inode
        is_empty = inode is not None and not file.local_view(inode).size
        deferred_unlocks = file.delegation.deferred_unlocks
        if self.may_be_mapped(file.ino) and not is_empty:
            await self.pages.write_back(file.ino)
        # An unlock that was deferred meanwhile may have pages that this write-back has missed.
        if file.delegation.deferred_unlocks == deferred_unlocks:
            self._set_deferred_unlocks(file, 0)

    def _set_deferred_unlocks(self, file: OpenFile, count: int) -> None:
        file.delegation.deferred_unlocks = count
        if self.metadata.calls.fatal_error is None:
            self.handles.set_deferred_pages(file.ino, count > 0)

    # ---- The kernel's caches

    async def expire_names(self, names: list[tuple[int, bytes]]) -> None:
        """Make the kernel look up these (parent inode, name) entries again before it uses them."""
        await asyncio.get_running_loop().run_in_executor(self._name_executor, self.kernel.expire_names, names)

    async def refresh_after_lock(self, inode: Inode | None) -> None:
        """Update the kernel's pages and size after a lock was acquired, so that they show the last holder's writes."""
        assert inode is not None
        with self.using(inode.ino) as file:
            # This makes it the newest known inode, with which `update` compares the pages.
            self.local_view(inode)
            await self.pages.update(file)

    async def revalidate(self, ino: int, changed: list[ChangedRange]) -> None:
        """Drop the outdated pages of a file that another mount may have changed. See `PageCache.revalidate`."""
        if ino in self.files:
            with self.using(ino) as file:
                await self.pages.revalidate(file, changed)

    # ---- Background work

    def start_flush(self, file: OpenFile, up_to: staging.StagingFile | None = None) -> None:
        """Commit a file's staged writes in the background. See `OpenFile.flush` for `up_to`."""

        async def flush() -> None:
            with self.using(file.ino) as open_file:
                await self._flush_quietly(open_file, up_to)

        self.start(flush())

    async def flush_all(self) -> None:
        """Commit the staged writes of every file. A failure is not raised here, but reported by fsync or close."""
        for ino in [ino for ino, file in self.files.items() if file.staging_files]:
            with self.using(ino) as file:
                await self._flush_quietly(file)

    async def _flush_quietly(self, file: OpenFile, up_to: staging.StagingFile | None = None) -> None:
        """Commit a file's staged writes and ignore a failure.

        The failure has been recorded for fsync and close to report, unless the mount has ended.
        """
        with suppress(OSError, CurveError):
            await file.flush(up_to)

    def _on_writes_dropped(self, file: OpenFile, cause: Exception) -> None:
        _log.error(
            "discarding staged writes after a failed flush; the next fsync of the file reports the error",
            ino=file.ino, lost_bytes=sum([staging_file.written for staging_file in file.staging_files]),
            reason=str(cause),
        )  # fmt: skip
        self.handles.record_error(file.ino, errno_of(cause))
        # An exhausted quota raises OSError instead. It affects only one tenant, so it must not slow down the others.
        if isinstance(cause, NoSpace):
            self.admission.on_out_of_space()
        # A new data process drops the pages of all open files anyway, as soon as it can reach the kernel.
        if self.has_kernel:
            self.kernel.invalidate_attributes(file.ino)
            self.pages.discard(file.ino)

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in the background until it finishes or `stop` is called."""
        return self._tasks.spawn(work)

    def stop(self) -> None:
        """Stop the background work, so that this client no longer writes to the cluster or to its state directory."""
        self.metadata.stop()
        self.objects.stop()
        self._tasks.cancel()
        for file in self.files.values():
            file.stop()
        if self.cache is not None:
            self.cache.stop()

    def using(self, ino: int, *, is_change: bool = False) -> OpenFileGuard:
        """Return a context manager that provides the `OpenFile` of an inode, creating it if necessary."""
        return OpenFileGuard(self, self._get_open_file(ino), is_change)

    def _get_open_file(self, ino: int) -> OpenFile:
        file = self.files.get(ino)
        if file is None:
            file = self.files[ino] = OpenFile(
                ino,
                self._staged,
                self.metadata,
                self.objects,
                self._budgets,
                self._on_inode_changed,
                self._on_writes_dropped,
                self.cache,
            )
        return file

    def _on_inode_changed(self, inode: Inode) -> None:
        if inode.open_unlinked:
            self.unlinked.charged.add(inode.ino)
        self._written[inode.ino] = inode
        self._written.move_to_end(inode.ino)
        if len(self._written) > MAX_REMEMBERED_FILES:
            self._written.popitem(last=False)
