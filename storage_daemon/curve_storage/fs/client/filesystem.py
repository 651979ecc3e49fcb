"""The file operations of one mount, as served by one data process.

Names and attributes are requested from the metadata client every time; only the kernel and the leases cache them.
File content has close-to-open consistency. close returns once the metadata client has accepted the slices, with their
data either uploaded or journaled. open checks whether the kernel's cached pages belong to the current version. Methods
raise OSError for errors that an application should see, and CurveError for all others.

When acknowledged writes are dropped, the application must learn of it. The error is recorded for each open handle
(`handles.errors`). For handles that are opened later, it is also recorded for the inode, both here
(`handles.inode_errors`) and at the metaserver (`Inode.write_error`). The calls on a handle with an error do this:

    Call    Before fsync has reported the error             Afterwards (`handles.reported`)
    write   Fails once (`handles.failed_write`).            Clears the handle's error, and proceeds.
    close   Fails, and clears nothing.                      Succeeds.
    fsync   Fails, and clears the inode's two records.      Fails again, so a retry is not taken for success.

close leaves the inode's error in place because nobody receives its result when a process exits.

A write is normally *staged*: it is appended to a file on the node's disk, and later *flushed*, which uploads its data
and commits it at the metaserver (see `open_file`). A *handle* is the number by which the kernel refers to an open file.

A *slice* is a committed range of a file's data. A *lease* lets the mount change inodes locally and send the changes
later from a *journal* (see `write_behind.client`), so a write can also be lost when the metaserver rejects a journal.
`metadata.calls.fatal_error` is set once this process has been stopped or fenced. The next data process then serves the
unanswered requests, so this one must leave the staging files and the recorded errors as they are.

The kernel's page cache knows nothing of other mounts. `Inode.version` counts the changes of a file's content, and this
module tracks which version the cached pages have, in `OpenFile` while the file is open and in `_cached_versions`
afterwards. It compares versions when a file is opened, when the kernel fetches its attributes, and when it is locked.
An `OpenFile` has these fields for that purpose:

- `page_versions`: For each handle, the version that the cached pages are known to have. It decides whether the pages
  survive a lock, and whether the next open keeps them.
- `kernel_stamp`: The mtime and the version in the attributes that the kernel has last fetched. The mtime tells whether
  the kernel will notice a change by itself.
- `announced_version`: The last version that the kernel knows of. Unlike `kernel_stamp`, it advances with the kernel's
  own writes. If the kernel fetches version 4 and then writes, they are 4 and 5. Version 6 is then another mount's.
- `kernel_size`: The size up to which the cached pages hold content, and not the zero padding of the last page.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections import OrderedDict
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar

from msgspec.structs import replace

from curve_storage.aio import eager
from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, NoSpace
from curve_storage.fs.client.admission import StagingAdmission
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.data import staging
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.handles import HandleTable
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.client.open_file import OpenFile, errno_of
from curve_storage.fs.client.write_budget import WriteBudgets
from curve_storage.fs.protocol.model import MAX_INT64, MAX_JOURNALED_DATA, Inode, overlap
from curve_storage.fs.protocol.requests.attributes import GetInode, GetXattr, SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, InodeReply
from curve_storage.fs.protocol.requests.gc import CloseUnlinked, OpenUnlinked
from curve_storage.fs.protocol.requests.slices import Allocate, GetSlices, SlicesReply
from curve_storage.fuse.ops import Buffer
from curve_storage.telemetry import logs
from curve_storage.units import KiB

T = TypeVar("T")
_MAX_REMEMBERED_FILES: Final = 16384
"""The maximum number of closed files whose last inode and cached version are remembered."""
_MAX_PRELOADED_SIZE: Final = 256 * KiB
"""Opening an uncached file of up to this size for reading also fetches its slices, which saves a round trip."""
_SYNC_FLAGS: Final = os.O_DSYNC | os.O_DIRECT
"""The open flags that make a write synchronous."""
_UNCACHED: Final = 1 << 62
"""Set in a handle that bypasses the page cache. It keeps doing so if fcntl(2) changes the flags of the open file."""
_MAPPABLE: Final = 1 << 61
"""Set in a handle that was opened with O_RDWR, as a shared, writable mapping requires."""
_CAPABILITY: Final = b"security.capability"
_NO_XATTR: Final = (errno.ENODATA,)
_NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)

_log = logs.get("files")


class KernelNotifier(Protocol):
    """The notifications that invalidate the kernel's caches. Implemented by the FUSE session."""

    def invalidate_attributes(self, inode: int) -> None: ...

    def invalidate_pages(self, inode: int) -> None: ...

    def extend_size(self, inode: int, size: int) -> None: ...

    def expire_names(self, names: list[tuple[int, bytes]]) -> None: ...


def may_write(handle: int) -> bool:
    """Return whether a handle was opened for writing, which its lowest bit records."""
    return bool(handle & 1)


def bypasses_cache(flags: int) -> bool:
    """Return whether a file that is opened with these flags gets FOPEN_DIRECT_IO."""
    return bool(flags & (os.O_APPEND | os.O_DIRECT))


class OpenFileGuard:
    """A context manager that keeps an `OpenFile` in `Filesystem.files` while a request uses it."""

    def __init__(self, filesystem: Filesystem, file: OpenFile) -> None:
        self._filesystem = filesystem
        self._file = file

    def __enter__(self) -> OpenFile:
        self._file.users += 1
        return self._file

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        file = self._file
        file.users -= 1
        if not (file.users or file.staging_files or file.ino in self._filesystem.handles.by_inode):
            del self._filesystem.files[file.ino]
            self._filesystem.objects.cancel_read_ahead(file.ino)


class Filesystem:
    """The state and operations of one mount.

    `directory` is the mount's state directory, which may contain the state of earlier data processes. Set `kernel`
    before the first request.
    """

    kernel: KernelNotifier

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
        self.open_unlinked: set[int] = set()
        """Unlinked files that count towards a quota until this mount reports that it has closed them."""
        self.delegated_lock_requests = 0
        """The number of changes of locks that needed no metaserver. See `lock_delegations`."""
        self._budgets = WriteBudgets(metadata)
        self.admission = StagingAdmission(metadata, self._budgets, self.files, self.start_flush, cache)
        self._staged = directory / "staged"
        self._staged.mkdir(mode=0o700, exist_ok=True)
        self._written: OrderedDict[int, Inode] = OrderedDict()
        """The inode after this mount's last change. It overrides older replies that were in flight during a close."""
        self._cached_versions: OrderedDict[int, int] = OrderedDict()
        """For each released file, the content version of the pages that the kernel has cached."""
        self._tasks = TaskSet()
        self._invalidation_executor = ThreadPoolExecutor(thread_name_prefix="pages")
        """Threads for invalidating pages.

        Invalidation waits for pending reads, and reads from a directory-backed object store need the event loop's
        default executor. Sharing that executor could deadlock.
        """
        # These threads wait for directory locks. The holder of such a lock may be waiting for the threads above.
        self._name_executor = ThreadPoolExecutor(thread_name_prefix="names")
        for ino, staging_files in staging.load_all(self._staged, objects.stores.get_cipher()).items():
            self._get_open_file(ino).staging_files = staging_files
        self._inherited = [staging_file for file in self.files.values() for staging_file in file.staging_files]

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
        if inode.open_unlinked:
            self.open_unlinked.add(inode.ino)
        # `change` counts all changes of an inode, so the copy with the higher value is the newer one.
        if (written := self._written.get(inode.ino)) is not None and written.change > inode.change:
            inode = written
        file = self.files.get(inode.ino)
        return inode if file is None else file.local_view(inode)

    def _may_be_mapped(self, ino: int) -> bool:
        """Return whether a mapping may have changed pages of a file that the kernel has not written back.

        The kernel reports neither mappings nor changed pages, but it keeps a mapping's handle open even after close(2).
        """
        handles = self.handles.by_inode.get(ino)
        return handles is not None and any(handle & _MAPPABLE for handle in handles)

    def with_mapped_data(self, inode: Inode) -> Inode:
        """Return the inode to report to the kernel, with its holes counted as data if it may be mapped for writing.

        Writes through mmap(2) may have filled the holes without reaching this process yet, so `st_blocks` must include
        them.
        """
        if not self._may_be_mapped(inode.ino):
            return inode
        # Act as if the whole file had been written once more, except for the preallocated ranges, which count anyway.
        # Existing data is not counted twice, because `Inode.allocated_bytes` is capped at the end of the file.
        return replace(inode, stored_bytes=inode.stored_bytes + inode.size - overlap(inode.preallocated, 0, inode.size))

    async def query_inode(self, ino: int, query: BaseQuery[InodeReply]) -> Inode:
        """Send a query that returns an inode, and return the local view of that inode."""
        return self.local_view((await self.metadata.query(ino, query)).inode)

    async def change_inode(self, ino: int, command: BaseCommand[InodeReply], request_id: int) -> Inode:
        """Send a command that returns an inode, and return the local view of that inode."""
        return self.local_view((await self.metadata.execute(ino, command, request_id)).inode)

    async def flush_and_execute(self, request_id: int, command: SetAttributes | Allocate) -> Inode:
        """Commit a file's staged writes, then run a command that changes its attributes or allocates a range of it."""
        with self.using(command.ino) as file:
            inode = await file.flush_and_execute(request_id, command)
        if isinstance(command, SetAttributes) and command.size is not None:
            file.kernel_size = inode.size
            # Like a write, a truncation ends the repetition of an error that fsync has already reported.
            self._clear_reported(inode.ino)
            # Truncation would have removed the dropped writes anyway.
            if not command.size:
                self.handles.set_inode_error(inode.ino, 0)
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

    async def open(self, request_id: int, ino: int, flags: int, likely_size: int = 0) -> tuple[int, bool]:
        """Open a file, and return its handle and whether the kernel may keep its cached pages.

        As on a local file system, this succeeds even if the file has been unlinked since its lookup. `likely_size` only
        decides whether the slices are fetched at once.
        """
        slices: SlicesReply | None = None
        is_small = 0 < likely_size <= _MAX_PRELOADED_SIZE
        if is_small and flags & os.O_ACCMODE == os.O_RDONLY and ino not in self._cached_versions:
            slices = await self.metadata.query(ino, GetSlices(ino, 0))
            inode = self.local_view(slices.inode)
        else:
            # `uncached` says that the kernel will not cache these attributes, which the reply to an open lacks.
            inode = await self.query_inode(ino, GetInode(ino, uncached=True))
        # A negative time means that garbage collection has begun to remove the file.
        if inode.last_open_time < 0 and ino not in self.handles.by_inode:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        # Unless the kernel is told to keep its pages, it drops them when it gets the reply.
        keep = self._cached_versions.get(ino) == inode.version
        if not keep:
            self._cached_versions.pop(ino, None)
        handle = self.add_handle(request_id, inode, flags)
        if slices is not None:
            self.files[ino].content.preload(slices)
        return handle, keep

    def prefetch(self, files: list[SlicesReply]) -> None:
        """Start to download the objects of small files into memory, except for files that this node has cached."""
        for file in files:
            ino = 0 if file.inode is None else file.inode.ino
            if ino and ino not in self._cached_versions and (self.cache is None or ino not in self.cache):
                for _, each in file.slices:
                    # A file that was truncated can still refer to a large object.
                    if each.length <= MAX_JOURNALED_DATA:
                        self.objects.prefetch(ino, each)

    def add_handle(self, request_id: int, inode: Inode, flags: int) -> int:
        """Record an open file and return its handle. A resent request gets the same handle."""
        # The lowest bit says whether the file is open for writing (see `may_write`), and two high bits are flags.
        handle = request_id << 1 | (flags & os.O_ACCMODE != os.O_RDONLY) | (_UNCACHED if bypasses_cache(flags) else 0)
        if flags & os.O_ACCMODE == os.O_RDWR:
            handle |= _MAPPABLE
        self.handles.on_open(inode.ino, handle)
        self._invalidate_blocks(inode, handle)
        file = self._get_open_file(inode.ino)
        # With staged writes, `inode` is the local view, which must not be mistaken for the committed state.
        if not file.staging_files:
            file.content.update_inode(inode)
        file.page_versions[handle] = inode.version
        # This is the file's first handle, so start to track what the kernel knows about it.
        if len(self.handles.by_inode[inode.ino]) == 1:
            file.kernel_size = inode.size
            file.announced_version = inode.version
            file.kernel_stamp = inode.mtime, inode.version
        return handle

    def _invalidate_blocks(self, inode: Inode, handle: int) -> None:
        """Invalidate a file's attributes in the kernel if opening or closing this handle changes `st_blocks`.

        A sparse file is reported as fully allocated while it may be mapped for writing; see `with_mapped_data`.
        """
        if handle & _MAPPABLE and inode.size and (inode.stored_bytes < inode.size or inode.preallocated):
            self.kernel.invalidate_attributes(inode.ino)

    async def read(self, ino: int, offset: int, size: int, flags: int) -> Buffer:
        with self.using(ino) as file:
            # These reads bypass the page cache, so the kernel does not refresh the attributes before them.
            if flags & (os.O_DIRECT | os.O_APPEND):
                await file.content.refresh()
            return await file.read(offset, size)

    async def write(
        self, request_id: int, ino: int, offset: int, data: memoryview, flags: int, handle: int = 0
    ) -> None:
        """Append a write to a staging file on the node's disk, or upload and commit it before returning.

        A write is committed synchronously if its open flags (O_APPEND, O_DSYNC, O_DIRECT) or `StagingAdmission` require
        that. `handle` is 0 for the writeback of a memory mapping, which does not fail because of earlier writes.
        """
        # The handle is writing again, so its next fsync need not repeat an error that it has already reported.
        self.handles.clear_reported(ino, handle)
        with self.using(ino) as file:
            # Wait if the quota directory produces garbage faster than it is freed. This may fail with ENOSPC, except
            # for a mapping, whose data the application has already written.
            await self._budgets.take(await file.content.get_inode(), len(data), may_refuse=handle != 0)
            # Each way of writing checks the handle's error only after its waits, in which a flush may drop writes.
            if flags & (os.O_APPEND | _SYNC_FLAGS):
                # Commit the earlier writes first, because this one must not overtake them.
                await self._flush_quietly(file)
            else:
                # A staging file is normally uploaded as soon as it is full. At twice that size, the writer waits.
                if file.fullness >= 2:
                    await file.flush()
                await file.wait_for_capacity()
                if await self.admission.admit(file, await file.content.get_inode(), offset, len(data)):
                    self._fail_write_once(handle)
                    await self._stage(file, offset, data)
                    if (full := file.upload_if_full()) is not None:
                        self.start_flush(file, full)
                    return
            # The write is not staged, either because of its flags or because it was not admitted.
            if flags & os.O_DSYNC and handle in self.handles.errors:
                # An application that uses O_DSYNC calls no fsync that could report the error.
                await self.sync(ino, handle)
            self._fail_write_once(handle)
            if flags & os.O_APPEND:
                await file.append(request_id, bytes(data), self.now())
            else:
                try:
                    await file.write_through(request_id, offset, data, self.now())
                except NoSpace:
                    self.admission.on_out_of_space()
                    raise
            # Under a lease, the commit may only have reached the journal, which is not durable yet.
            if flags & _SYNC_FLAGS:
                await self._check_journal(ino, synced=True)
                self._fail_write_once(handle)

    async def write_back(self, request_id: int, ino: int, offset: int, data: memoryview, flags: int) -> None:
        """Write dirty pages of a mapping. No application receives the result, so a failure is recorded for fsync."""
        self._clear_reported(ino)
        try:
            await self.write(request_id, ino, offset, data, flags)
            return
        except (OSError, CurveError) as error:
            failure = error
        if self.metadata.calls.fatal_error is None:
            self.handles.record_error(ino, errno_of(failure))
            with self.using(ino) as file:
                await file.set_write_error(errno_of(failure))
        raise failure

    async def _stage(self, file: OpenFile, offset: int, data: memoryview) -> None:
        """Append a write to a staging file. If the node's disk is full, free space and try once more."""
        if self.metadata.calls.fatal_error is not None:
            raise self.metadata.calls.fatal_error
        if not file.staging_files:
            file.staged_since = self.clock.monotonic()
        try:
            file.write(offset, data, self.now())
            return
        except OSError as error:
            if error.errno not in _NO_SPACE:
                raise
        if self.cache is not None:
            await self.cache.clear()
        await self.flush_all()
        file.write(offset, data, self.now())

    async def drop_privileges(self, ino: int) -> None:
        """Clear setuid and setgid before a write by an unprivileged user. See `Inode.mode_without_setid`."""
        with self.using(ino) as file:
            inode = await file.content.get_inode()
            if inode.mode_without_setid != inode.mode:
                await file.flush_and_execute(0, SetAttributes(ino, self.now(), drop_setid=True))
                self.kernel.invalidate_attributes(ino)

    async def drop_capabilities(self, ino: int) -> None:
        """Remove the file's capabilities before its content changes.

        The kernel does this only for writes through its page cache, and does not notice capabilities that another mount
        has set.
        """
        with self.using(ino) as file:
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

    async def close(self, ino: int, handle: int) -> None:
        """Handle close(2) of a writable descriptor: flush, and raise any write error that is still unreported."""
        await self.flush(ino)
        await self._check_journal(ino, synced=False)
        if (error_number := self.handles.errors.get(handle)) and handle not in self.handles.reported:
            raise OSError(error_number, os.strerror(error_number))

    async def sync(self, ino: int, handle: int = 0) -> None:
        """Handle fsync(2) of a file, or without a handle of a directory. Raises ENOSPC or EIO for dropped writes."""
        with self.using(ino) as file:
            has_staged_writes = bool(file.staging_files)
            await self._flush_quietly(file)
            # If there was something to commit, its reply has already brought the current `write_error`.
            if not has_staged_writes:
                # The file may have been deleted.
                with suppress(OSError):
                    await file.content.refresh()
            if self.metadata.calls.fatal_error is not None:
                raise self.metadata.calls.fatal_error
            await self._check_journal(ino, synced=True)
            # Dropped writes are recorded in three places: for each handle that was open, for the inode on this node,
            # and in the inode at the metaserver, where other mounts record theirs too.
            stored_error = 0 if file.content.inode is None else file.content.inode.write_error
            error_number = self.handles.errors.get(handle) or self.handles.inode_errors.get(ino) or stored_error
            if not error_number:
                return
            self.handles.mark_reported(ino, handle)
            if stored_error:
                # Record the error on this node before the metaserver forgets it, so that a crash cannot lose it.
                self.handles.set_inode_error(ino, error_number)
                await file.set_write_error(0)

        def on_replied(cancelled: bool) -> None:
            # More writes may have been dropped while the reply was on its way to the kernel.
            unreported = self.handles.errors.get(handle) and handle not in self.handles.reported
            if self.metadata.calls.fatal_error is None and not (cancelled or unreported):
                self.handles.set_inode_error(ino, 0)

        # Clear the error only after the reply is sent. Until then the kernel may resend the request to the next
        # process.
        eager.add_done_callback(on_replied)
        raise OSError(error_number, os.strerror(error_number))

    async def _check_journal(self, ino: int, *, synced: bool) -> None:
        """If the metaserver has rejected journaled changes of a file, record EIO for its fsync and close to report.

        With `synced`, first wait until the write-behind journals of its partition have been sent.
        """
        try:
            if synced:
                await self.metadata.sync(ino)
            else:
                self.metadata.report_loss(ino)
        except OSError:
            self.handles.record_error(ino, errno.EIO)

    def _clear_reported(self, ino: int) -> None:
        for handle in list(self.handles.by_inode.get(ino, ())):
            self.handles.clear_reported(ino, handle)

    def _fail_write_once(self, handle: int) -> None:
        """Raise the error of a handle whose earlier writes were dropped, but only from its first write afterwards."""
        if (error_number := self.handles.errors.get(handle)) and handle not in self.handles.failed_write:
            self.handles.failed_write.add(handle)
            raise OSError(error_number, os.strerror(error_number))

    async def seek(self, ino: int, offset: int, *, data: bool) -> int:
        """Return the offset for lseek(2) with SEEK_DATA or, if `data` is false, SEEK_HOLE."""
        # Check this first, because the last pages of a mapping that ends during the flush could miss it.
        may_be_mapped = self._may_be_mapped(ino)
        with self.using(ino) as file:
            await self._flush_quietly(file)
            size = (await file.content.refresh()).size
            found = MAX_INT64
            if 0 <= offset < size and may_be_mapped:
                # A mapping may have filled holes without this process knowing, so the whole file counts as data.
                found = offset if data else size
            elif 0 <= offset < size:
                found = (
                    await file.content.next_data(offset) if data else min(size, await file.content.next_hole(offset))
                )
            if found > size or (data and found == size):
                raise OSError(errno.ENXIO, os.strerror(errno.ENXIO))
            return found

    async def release(self, ino: int, handle: int) -> None:
        """Close a handle. Flush first, because writes through a memory mapping may still be staged."""
        with self.using(ino) as file:
            last = self.handles.by_inode.get(ino, {}).keys() <= {handle}
            try:
                # Closing a read-only handle does not wait for the writes of other handles that are still open.
                if last or may_write(handle):
                    await self._flush_quietly(file)
            finally:
                version = file.page_versions.pop(handle, None)
            self.handles.on_release(ino, handle)
            if file.content.inode is not None:
                self._invalidate_blocks(file.content.inode, handle)
            if version is not None:
                _remember(self._cached_versions, ino, version)
        await self.uncharge_if_closed(ino)

    def on_forgotten(self, ino: int) -> None:
        """Handle FUSE_FORGET: drop an inode's page cache version.

        If the inode has no links left, its last written attributes are dropped too.
        """
        self._cached_versions.pop(ino, None)
        # Keep the last written attributes of a linked file, because a lookup in flight may still return older ones.
        if (written := self._written.get(ino)) is not None and not written.links:
            del self._written[ino]

    async def on_unlinked(self, unlinked: list[int]) -> None:
        """Record locally that these inodes have no links left, and charge those that are open to the quota."""
        for ino in unlinked:
            # Replies in flight still need the entry, so leave it to `on_forgotten`, which checks the links.
            if (written := self._written.get(ino)) is not None:
                self._written[ino] = replace(written, links=0)
        await self._charge_if_open(unlinked)

    async def _charge_if_open(self, unlinked: list[int]) -> None:
        """Charge unlinked files to the quota while this mount has them open."""
        for ino in unlinked:
            if ino in self.handles.by_inode:
                await self.metadata.execute(ino, OpenUnlinked(ino))
                self.open_unlinked.add(ino)
                # The last handle may have been released during the request, when there was nothing to uncharge yet.
                await self.uncharge_if_closed(ino)

    async def uncharge_if_closed(self, ino: int) -> None:
        """Free the quota of an unlinked file that is no longer open here. On failure, garbage collection does it."""
        if ino in self.open_unlinked and ino not in self.handles.by_inode:
            self.open_unlinked.remove(ino)
            try:
                await self.metadata.execute(ino, CloseUnlinked(ino))
            except (OSError, CurveError) as error:
                _log.warning(
                    "failed to free the quota of a closed, unlinked file; garbage collection will free it later",
                    ino=ino,
                    reason=str(error),
                )

    async def invalidate_stale_pages(self, inode: Inode) -> None:
        """Drop the kernel's cached pages of an open file that another mount has extended, or changed unnoticeably.

        Call it before the kernel gets the attributes in `inode`. The kernel raises the size first and drops its pages
        afterwards. In between, other readers would get the zero padding of the old last page as content. The kernel
        notices other changes only by the mtime, which the writer may have restored.
        """
        file = self.files.get(inode.ino)
        if file is None:
            return
        # Another mount has changed the content if the kernel has neither fetched this version nor written it.
        #
        #     The file has grown.                 The kernel would drop its pages too late, so drop them now.
        #     Size and mtime are as before.       The kernel would miss a change, so drop them if there is one.
        #     Size or mtime differs otherwise.    The kernel drops them by itself.
        kernel_mtime, kernel_version = file.kernel_stamp
        is_changed = inode.version not in (kernel_version, file.announced_version)
        looks_unchanged = inode.size == file.kernel_size and inode.mtime == kernel_mtime
        if inode.size > file.kernel_size and self._has_cached_handle(inode.ino):
            await asyncio.get_running_loop().run_in_executor(self._invalidation_executor, self._grow_in_kernel, inode)
        elif is_changed and looks_unchanged and self._has_cached_handle(inode.ino):
            await self._drop_pages(inode.ino)
        file.kernel_size = inode.size
        file.kernel_stamp = (inode.mtime, inode.version)

    def _grow_in_kernel(self, inode: Inode) -> None:
        """Make the kernel drop a file's cached pages, and then notify it of the file's larger size.

        The notification is needed because dropping the pages makes the kernel discard the reply that carries the new
        size.
        """
        self.kernel.invalidate_pages(inode.ino)
        self.kernel.extend_size(inode.ino, inode.size)
        # A local truncation may have overtaken this size, so the kernel must not cache it.
        self.kernel.invalidate_attributes(inode.ino)

    def announce_version(self, inode: Inode) -> bool:
        """Record the content version that the kernel is about to get in `inode`, and return whether it is new to it.

        The handlers of GETATTR and SETATTR call this. True means that another mount has changed a file that is open
        here, and they then forbid the kernel to cache their reply.
        """
        file = self.files.get(inode.ino)
        if file is None or file.announced_version == inode.version:
            return False
        file.announced_version = inode.version
        return True

    def _has_cached_handle(self, ino: int) -> bool:
        return any(not handle & _UNCACHED for handle in self.handles.by_inode.get(ino, ()))

    def discard_pages(self, ino: int) -> None:
        """Make the kernel drop a file's cached pages, because they contain data of a write that failed.

        This happens in the background, because a write in progress has locked some of the pages.
        """
        self._cached_versions.pop(ino, None)
        if (file := self.files.get(ino)) is not None:
            file.page_versions.clear()
        self.start(self._drop_pages(ino))

    async def invalidate_after_write(self, ino: int, handle: int, end: int) -> None:
        """Drop the kernel's cached pages of a file after a write through a handle that bypasses the page cache.

        Call it before replying to the write, which ends at the file offset `end`. The kernel pads the last page of a
        file with zeros. The reply raises the file size, so readers would get that padding as content. Writes through
        other handles keep a page locked, so invalidating there would deadlock.
        """
        if handle & _UNCACHED:
            self._cached_versions.pop(ino, None)
            if self._has_cached_handle(ino):
                await self._drop_pages(ino)
        elif (file := self.files.get(ino)) is not None:
            file.kernel_size = max(file.kernel_size, end)

    async def expire_names(self, names: list[tuple[int, bytes]]) -> None:
        """Make the kernel look up these (parent inode, name) entries again before it uses them."""
        await asyncio.get_running_loop().run_in_executor(self._name_executor, self.kernel.expire_names, names)

    async def refresh_after_lock(self, inode: Inode | None) -> None:
        """Update the kernel's pages and size after a lock was acquired, so that they show the last holder's writes."""
        inode = self.local_view(inode)
        with self.using(inode.ino) as file:
            # The kernel's pages can stay only if every handle has seen exactly this version.
            if inode.version not in file.page_versions.values() or len(set(file.page_versions.values())) > 1:
                loop = asyncio.get_running_loop()
                grown = inode.size > file.kernel_size
                await loop.run_in_executor(self._invalidation_executor, self._refresh_in_kernel, inode, grown)
                file.page_versions = dict.fromkeys(self.handles.by_inode.get(inode.ino, ()), inode.version)
                # A local truncation may have overtaken the size.
                self.kernel.invalidate_attributes(inode.ino)

    def _refresh_in_kernel(self, inode: Inode, grown: bool) -> None:
        """Make the kernel drop a file's cached pages, and notify it of the size if the file has grown.

        A write with RWF_APPEND starts at the size that the kernel has cached, even if that size has expired.
        """
        self.kernel.invalidate_pages(inode.ino)
        if grown:
            self.kernel.extend_size(inode.ino, inode.size)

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
        self.kernel.invalidate_attributes(file.ino)
        self.discard_pages(file.ino)

    async def _drop_pages(self, ino: int) -> None:
        await asyncio.get_running_loop().run_in_executor(self._invalidation_executor, self.kernel.invalidate_pages, ino)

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

    def using(self, ino: int) -> OpenFileGuard:
        """Return a context manager that provides the `OpenFile` of an inode, creating it if necessary."""
        return OpenFileGuard(self, self._get_open_file(ino))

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
            self.open_unlinked.add(inode.ino)
        _remember(self._written, inode.ino, inode)


def _remember(known: OrderedDict[int, T], ino: int, value: T) -> None:
    """Store a value as the newest entry, and drop the oldest one if there are more than _MAX_REMEMBERED_FILES."""
    known.pop(ino, None)
    known[ino] = value
    if len(known) > _MAX_REMEMBERED_FILES:
        known.popitem(last=False)
