"""Make the kernel drop its cached pages of a file when they are outdated, and keep them otherwise.

There is one rule: the pages are dropped when the mount learns of an `Inode.version` that the kernel has not written
itself. While a file is open, the version of its pages is in its `kernel_view`. Afterwards it is remembered for the next
open. The mount learns of a new version in two ways:

- The leader sends an invalidation for every change of an open file, and delays the change until `revalidate` has
  returned. This covers sendfile(2) and memory mappings, for which the kernel never asks the mount.
- Before a read(2), the kernel asks for the attributes if they have expired or were invalidated. `drop_if_stale` delays
  that reply. This covers read(2) even if the mount was frozen or cut off from the leader, or could not wait for the
  kernel in `revalidate`.

The kernel also drops all pages by itself when it sees a new mtime, even if its own write has caused that and the pages
are current. `postpone_drop` hides such an mtime from it for a while.

The kernel pads the last page of a file with zeros. If the file grows while that page is cached, readers get the padding
as content. The pages must therefore be dropped before the kernel learns of a larger size that it did not write itself.

A *handle* is the number by which the kernel refers to an open file. A *delegation* lets one mount acknowledge writes to
a file and *stage* them locally, before it commits them to the metaserver. To *recall* it is to make that mount commit
them and give it up. `file.local_view` returns the inode with the size and times that include the staged writes.

The fields of a file's `kernel_view` are:

    version          the version of the cached pages, once `drop` has finished
    size             the size that the kernel was last given
    is_size_exact    the kernel is known to have the present size
    is_initialized   the kernel has certainly dropped any outdated pages from before the open
    drop             the newest task that drops the pages, or None once it has finished
    is_drop_queued   that task has not begun to drop them, so it will cover a further change too
    postponements    how many more times `postpone_drop` may hide the mtime
    reads, writes    the kernel's requests that use the pages and have not been answered
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final, Protocol

from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import CurveError
from curve_storage.fs.client.handle_bits import uses_page_cache
from curve_storage.fs.client.handles import HandleTable
from curve_storage.fs.client.kernel_view import UNKNOWN_VERSION, UnansweredRead, UnansweredWrite
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.client.open_file import OpenFile
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.invalidations import MAX_WAIT_SECONDS, ChangedRange
from curve_storage.fuse.ops import Buffer
from curve_storage.units import KiB

MAX_REMEMBERED_FILES: Final = 16384
"""The maximum number of closed files about which a mount remembers something."""
MAX_CONTENDED_SECONDS: Final = 5.0
"""Seconds for which another mount's change waits for the pages of a file that this mount is changing too.

This ends a deadlock that the mount cannot see, for example if its changes fill the kernel's queue of requests.
"""
_MAX_THREADS: Final = 1024
_BYTES_PER_CHECK: Final = 128 * KiB
"""Fetching this much of a file again costs at least as much as one request of the kernel for the attributes."""
_CHECK_SECONDS: Final = 0.002
"""Seconds between two checks of whether a revalidation may be waiting for the change that waits for it."""


class KernelNotifier(Protocol):
    """The notifications that invalidate the kernel's caches. Implemented by the FUSE session."""

    def invalidate_attributes(self, inode: int) -> None: ...

    def invalidate_pages(self, inode: int) -> None: ...

    def invalidate_range(self, inode: int, start: int, end: int) -> None: ...

    def extend_size(self, inode: int, size: int) -> None: ...

    def expire_names(self, names: list[tuple[int, bytes]]) -> None: ...


def overlay(data: Buffer, offset: int, parts: list[tuple[int, bytes]]) -> Buffer:
    """Return `data`, which begins at a file offset, with the parts written over it. They may extend it."""
    result = bytearray(data)
    for start, part in parts:
        result += bytes(max(0, start - offset - len(result)))
        result[start - offset : start - offset + len(part)] = part
    return result


def _is_writing(file: OpenFile, ranges: list[ChangedRange]) -> bool:
    """Return whether an unanswered write may have locked a page of one of the ranges."""
    return any([write.shares_page_with(each.start, each.end) for write in file.kernel_view.writes for each in ranges])


class PageCache:
    """Keeps the kernel's page cache of one mount consistent with the changes of other mounts.

    Set `kernel` before the first request.

    Args:
        files: The mount's open files by inode number, which the caller keeps up to date.
    """

    kernel: KernelNotifier

    def __init__(
        self, files: dict[int, OpenFile], handles: HandleTable, metadata: MetadataClient, tasks: TaskSet
    ) -> None:
        self._files = files
        self._handles = handles
        self._metadata = metadata
        self._tasks = tasks
        self._released_versions: OrderedDict[int, int] = OrderedDict()
        """For each file that was open and is now closed, the version of its cached pages. The oldest is first."""
        self._executor = ThreadPoolExecutor(_MAX_THREADS, thread_name_prefix="pages")
        """Threads for invalidating pages. One is started only if all others are busy.

        An invalidation waits for the requests that use the pages, which may wait for an object store or another mount.
        It must not keep other files waiting for a thread meanwhile, nor take one that such a request needs.
        """

    # ---- Opening and closing

    def is_cached(self, ino: int) -> bool:
        """Return whether the kernel probably has pages of a file."""
        return ino in self._released_versions or ino in self._handles.by_inode

    def before_open(self, file: OpenFile, inode: Inode, kernel_size: int) -> bool:
        """Return whether the kernel may keep its pages of a file that is being opened. If not, it will drop them.

        Call it before the handle is added to the handle table. `kernel_size` is the size that the kernel has last got.
        """
        view = file.kernel_view
        if inode.ino not in self._handles.by_inode:
            view.is_initialized = self._released_versions.pop(inode.ino, None) == inode.version
            view.version = inode.version
            view.size = inode.size
            view.is_size_exact = kernel_size == inode.size
        return view.has_pages_of(inode.version)

    def on_used(self, ino: int, handle: int) -> None:
        """Record a read or write through a handle, which shows that the kernel has finished opening it."""
        if uses_page_cache(handle) and (file := self._files.get(ino)) is not None:
            file.kernel_view.is_initialized = True

    def on_closed(self, file: OpenFile) -> None:
        """Remember the version of a file's pages for the next open, after its last handle has been released."""
        view = file.kernel_view
        if view.has_pages_of(view.version):
            self._released_versions[file.ino] = view.version
            if len(self._released_versions) > MAX_REMEMBERED_FILES:
                self._released_versions.popitem(last=False)

    def forget(self, ino: int) -> None:
        """Forget the version of a file's pages, so that the next open does not keep them."""
        self._released_versions.pop(ino, None)

    # ---- Changes by other mounts

    async def revalidate(self, file: OpenFile, changed: list[ChangedRange]) -> None:
        """Fetch a file's inode, and drop its pages if they are outdated. Another mount's change waits for this.

        Normally this returns when all pages have been dropped. That could deadlock if both mounts change the file at
        once: the kernel cannot drop a page while this mount's write uses it, and that write may be waiting for the
        other mount to drop its pages. So while this mount is changing the file, this returns earlier:

        - at once, if no `changed` range is known, or if an unanswered write uses a page of one;
        - otherwise when the pages of those ranges have been dropped, or after MAX_CONTENDED_SECONDS.

        The rest of the work continues in the background.
        """
        now = self._metadata.clock.monotonic
        started = now()
        fetch = self._tasks.spawn(self._fetch(file))
        tasks = [self._tasks.spawn(self._update_after(file, fetch))]
        while not any([task.done() for task in tasks]) and now() < started + MAX_WAIT_SECONDS:
            if file.changes_in_progress:
                if not changed or _is_writing(file, changed) or now() >= started + MAX_CONTENDED_SECONDS:
                    return
                # Start to drop the changed ranges, unless an earlier round has done so.
                if len(tasks) == 1:
                    tasks.append(self._tasks.spawn(self._drop_ranges_after(file, fetch, changed)))
            await asyncio.wait(tasks, timeout=_CHECK_SECONDS, return_when=asyncio.FIRST_COMPLETED)

    async def _fetch(self, file: OpenFile) -> Inode | None:
        """Fetch a file's committed inode. Return None if the file has been removed or the mount has ended."""
        try:
            # The holder of a lease or a delegation may be the very mount that is waiting for this one.
            return await file.content.refresh(no_recall=True)
        except OSError, CurveError:
            return None

    async def _update_after(self, file: OpenFile, fetch: asyncio.Task[Inode | None]) -> None:
        inode = await fetch
        if inode is not None:
            if inode.is_delegated_elsewhere(self._metadata.session):
                self._tasks.spawn(self._recall(file))
            with suppress(OSError):
                await self.update(file)

    async def _recall(self, file: OpenFile) -> None:
        """Recall a delegation that was granted while the leader did not know that this mount has the file open."""
        with suppress(OSError, CurveError):
            await file.content.refresh()
            await self.update(file)

    async def _drop_ranges_after(
        self, file: OpenFile, fetch: asyncio.Task[Inode | None], changed: list[ChangedRange]
    ) -> None:
        # Before the fetch has finished, a read would fill the pages with the old content again.
        inode = await fetch
        if inode is not None:
            await file.kernel_view.wait_until_size_can_be_raised()
            with suppress(OSError):
                await asyncio.get_running_loop().run_in_executor(self._executor, self._drop_ranges, inode, changed)

    def _drop_ranges(self, inode: Inode, changed: list[ChangedRange]) -> None:
        for each in changed:
            self.kernel.invalidate_range(inode.ino, each.start, each.end)
        # Raising the size locks the page of the last byte. Raise it only to the end of the changed ranges, because a
        # write of this mount may have locked any other page.
        self._extend(inode.ino, min(inode.size, max([each.end for each in changed])))

    async def update(self, file: OpenFile) -> None:
        """Wait until the kernel has no pages of an open file that are older than its newest known inode."""
        view = file.kernel_view
        if self._is_stale(file):
            view.version = file.content.known_inode().version
            view.is_size_exact = False
            if not view.is_drop_queued:
                view.is_drop_queued = True
                view.drop = self._tasks.spawn(self._drop_after(file, view.drop))
        if view.drop is not None:
            await asyncio.shield(view.drop)

    def _is_stale(self, file: OpenFile) -> bool:
        if file.ino not in self._handles.by_inode:
            return False
        inode = file.local_view(file.content.known_inode())
        view = file.kernel_view
        # A write that bypasses the page cache raises the size without creating a version until it is committed.
        return inode.version != view.version or (inode.size > view.size and self.has_caching_handle(file.ino))

    async def _drop_after(self, file: OpenFile, earlier: asyncio.Task[None] | None) -> None:
        """Drop a file's pages and raise its size in the kernel, after an earlier drop that may have missed a change."""
        view = file.kernel_view
        if earlier is not None:
            await asyncio.wait([earlier])
        # The kernel adopts the size in a SETATTR reply even if it has a newer one. Such replies must be processed
        # first, or they would undo the raising of the size.
        await view.wait_until_size_can_be_raised()
        view.is_drop_queued = False
        try:
            await self._drop_and_resize(file)
        except OSError:
            view.version = UNKNOWN_VERSION
            raise
        finally:
            if view.drop is asyncio.current_task():
                view.drop = None

    async def _drop_and_resize(self, file: OpenFile) -> None:
        view = file.kernel_view
        size = file.local_view(file.content.known_inode()).size
        has_shrunk = 0 < size < view.size
        view.size = max(view.size, size)
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(self._executor, self._drop_and_extend, file.ino, size, has_shrunk)

    def _drop_and_extend(self, ino: int, size: int, has_shrunk: bool) -> None:
        self.kernel.invalidate_pages(ino)
        # Dropping the pages makes the kernel discard a reply that carries the new size, so set the size directly.
        self._extend(ino, size)
        if has_shrunk:
            # Setting the size has left an empty last page in the cache. The kernel's read-ahead would skip that page,
            # and so take the page's end for the end of the file.
            self.kernel.invalidate_range(ino, size - 1, size)

    async def extend_size(self, ino: int, size: int) -> None:
        """Raise a file's size in the kernel. sendfile(2) and RWF_APPEND use that size even if it has expired."""
        await asyncio.get_running_loop().run_in_executor(self._executor, self._extend, ino, size)

    def _extend(self, ino: int, size: int) -> None:
        if size:
            self.kernel.extend_size(ino, size)
            # A local truncation may have overtaken this size, so the kernel must not cache it.
            self.kernel.invalidate_attributes(ino)

    async def drop_if_stale(self, inode: Inode) -> None:
        """Drop the outdated pages of an open file, before the kernel gets the attributes in `inode`.

        The kernel would drop them by itself if the size or mtime has changed. But it stores the attributes first, and a
        second reader in between would find nothing changed and use the old pages.
        """
        file = self._files.get(inode.ino)
        if file is None or file.content.inode is None:
            return
        view = file.kernel_view
        view.postponements = 0
        view.is_size_exact = self.is_current(inode.ino) and (view.is_size_exact or not file.changes_in_progress)
        if inode.size >= view.size:
            await self.update(file)
        else:
            # Only this reply can give the kernel a smaller size, and a drop would make it discard the reply.
            view.size = inode.size

    def is_current(self, ino: int) -> bool:
        """Return whether the kernel has no pages of an open file that are known to be outdated."""
        file = self._files.get(ino)
        return file is None or (file.kernel_view.drop is None and not self._is_stale(file))

    # ---- Requests of this mount

    def on_setattr(self, ino: int, wait_until_processed: Callable[[], Awaitable[None]]) -> None:
        """Record that the kernel is sent a reply to SETATTR, with the newest known size."""
        if (file := self._files.get(ino)) is not None:
            file.kernel_view.wait_for_setattr = wait_until_processed

    def reading(self, ino: int, handle: int, offset: int) -> UnansweredRead:
        """Return a context manager for the time until a read is answered."""
        file = self._files.get(ino)
        return UnansweredRead(file.kernel_view.reads if file is not None and uses_page_cache(handle) else [], offset)

    def writing(self, ino: int, offset: int, data: memoryview, *, is_cached: bool) -> UnansweredWrite:
        """Return a context manager that records a write as unanswered, if its data is in the pages (`is_cached`)."""
        file = self._files.get(ino)
        return UnansweredWrite(file.kernel_view.writes if is_cached and file is not None else [], offset, data)

    def unanswered_data(self, ino: int, handle: int, offset: int, size: int) -> list[tuple[int, bytes]]:
        """Return the offsets and the data that unanswered writes have within the range of a read, oldest first.

        If their pages have just been dropped, the read fills them again. Without this data, they would stay outdated.
        """
        file = self._files.get(ino)
        parts: list[tuple[int, bytes]] = []
        if file is not None and uses_page_cache(handle):
            for write in file.kernel_view.writes:
                start = max(offset, write.start)
                end = min(offset + size, write.end)
                if start < end:
                    parts.append((start, bytes(write.data[start - write.start : end - write.start])))
        return parts

    async def after_write(self, ino: int, handle: int, end: int) -> None:
        """Account for a write that ends at the file offset `end`. Call it before the reply, which raises the size."""
        file = self._files.get(ino)
        if file is None:
            return
        view = file.kernel_view
        if uses_page_cache(handle):
            # The pages include this write. It also keeps one of them locked, so dropping them would deadlock.
            view.is_initialized = True
            view.size = max(view.size, end)
            view.postponements = view.size // _BYTES_PER_CHECK
        elif self.has_caching_handle(ino):
            # The write has bypassed the pages that other handles have cached. An append may also have landed after
            # those of other mounts, and so beyond the size that the kernel derives from its own offset.
            await self._drop_and_resize(file)
        else:
            # There may be pages from an earlier open, which the next open must not keep.
            view.is_initialized = False

    def postpone_drop(self, ino: int) -> Inode | None:
        """Keep the kernel from dropping a file's pages because of the new mtime of its own writes.

        Call it when the kernel checks the attributes before a read. It makes the kernel discard the reply, so that the
        kernel keeps its pages, but checks again before the next read. After a write, this is done only as often as it
        is cheaper than fetching the file again: once for every _BYTES_PER_CHECK of the file's size.

        Returns an inode for the reply that will be discarded, or None if the kernel needs the real attributes.
        """
        file = self._files.get(ino)
        if file is None or not (file.kernel_view.postponements and file.kernel_view.is_size_exact):
            return None
        # `may_stage` means that this mount has a valid delegation. Nothing else shows, without a request, that no other
        # mount has changed the file.
        if not (file.may_stage and self.is_current(ino)):
            return None
        file.kernel_view.postponements -= 1
        # The kernel discards a reply if the inode was invalidated after the request began.
        self.kernel.invalidate_attributes(ino)
        return file.local_view(file.content.known_inode())

    async def write_back(self, ino: int) -> None:
        """Make the kernel send the pages that memory mappings have changed. It can only do that by dropping all."""
        await self._drop_pages(ino)

    def discard(self, ino: int) -> None:
        """Drop a file's pages, because they contain data of a write that failed.

        This happens in the background, because a write in progress has locked some of the pages.
        """
        self.forget(ino)
        if (file := self._files.get(ino)) is not None:
            file.kernel_view.version = UNKNOWN_VERSION
        self._tasks.spawn(self._drop_pages(ino))

    def has_caching_handle(self, ino: int) -> bool:
        """Return whether a file is open through a handle that uses the page cache."""
        return any(uses_page_cache(handle) for handle in self._handles.by_inode.get(ino, ()))

    async def _drop_pages(self, ino: int) -> None:
        await asyncio.get_running_loop().run_in_executor(self._executor, self.kernel.invalidate_pages, ino)
