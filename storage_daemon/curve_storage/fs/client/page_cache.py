"""Make the kernel drop its cached pages of a file when they are outdated, and keep them otherwise.

There is one rule: the pages are dropped when the mount learns of an `Inode.version` that the kernel has not written
itself. While a file is open, the version of its pages is in its `kernel_view`. Afterwards it is remembered for the next
open. The mount learns of a new version in two ways:

- The leader sends an invalidation for every change of an open file, and delays the change until `revalidate` has
  returned. This covers sendfile(2) and memory mappings, for which the kernel never asks the mount.
- Before a read(2), the kernel asks for the attributes if they have expired or were invalidated. `drop_if_stale` delays
  that reply. This covers read(2) even if the mount was frozen or cut off from the leader, or could not wait for the
  kernel in `revalidate`.

The kernel also drops all pages when it sees a new mtime, even after its own write. `spare_pages` postpones that.

The kernel pads the last page of a file with zeros. If the file grows while that page is cached, readers get the padding
as content. The pages must therefore be dropped before the kernel learns of a larger size that it did not write itself.

A *handle* is the number by which the kernel refers to an open file.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final, Protocol

from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import CurveError
from curve_storage.fs.client.handle_bits import uses_page_cache
from curve_storage.fs.client.handles import HandleTable
from curve_storage.fs.client.kernel_view import UNKNOWN_VERSION
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.client.open_file import OpenFile
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.attributes import GetInode
from curve_storage.units import KiB

MAX_REMEMBERED_FILES: Final = 16384
"""The maximum number of closed files about which a mount remembers something."""
MAX_REVALIDATION_SECONDS: Final = 5.0
"""Seconds for which another mount's change waits for the kernel to drop a file's pages."""
_BYTES_PER_CHECK: Final = 128 * KiB
"""Fetching this much of a file again costs at least as much as one request of the kernel for the attributes."""
_CHECK_SECONDS: Final = 0.002
"""Seconds between two checks of whether a revalidation may be waiting for the change that waits for it."""


class KernelNotifier(Protocol):
    """The notifications that invalidate the kernel's caches. Implemented by the FUSE session."""

    def invalidate_attributes(self, inode: int) -> None: ...

    def invalidate_pages(self, inode: int) -> None: ...

    def extend_size(self, inode: int, size: int) -> None: ...

    def expire_names(self, names: list[tuple[int, bytes]]) -> None: ...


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
        self._executor = ThreadPoolExecutor(thread_name_prefix="pages")
        """Threads for invalidating pages.

        Invalidation waits for pending reads, and reads from a directory-backed object store need the event loop's
        default executor. Sharing that executor could deadlock.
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

    async def revalidate(self, file: OpenFile) -> None:
        """Fetch a file's inode, and drop its pages if they are outdated. Another mount's change may wait for this.

        The work continues in the background if waiting for it could deadlock. The kernel cannot drop a page while a
        request uses it, and that request may in turn be waiting for the other mount: a change for that mount's
        acknowledgement, and any request for its lease.
        """
        now = self._metadata.clock.monotonic
        deadline = now() + MAX_REVALIDATION_SECONDS
        task = self._tasks.spawn(self._fetch_and_update(file))
        while not (task.done() or file.changes_in_progress or self._metadata.is_waiting_for_lease(file.ino)):
            if now() >= deadline:
                return
            await asyncio.wait([task], timeout=_CHECK_SECONDS)

    async def _fetch_and_update(self, file: OpenFile) -> None:
        # Garbage collection may have removed the file, or the mount may have ended.
        with suppress(OSError, CurveError):
            file.content.update_inode((await self._metadata.query(file.ino, GetInode(file.ino))).inode)
            await self.update(file)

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
        view.is_drop_queued = False
        size = file.local_view(file.content.known_inode()).size
        view.size = max(view.size, size)
        try:
            await asyncio.get_running_loop().run_in_executor(self._executor, self._drop_and_extend, file.ino, size)
        except OSError:
            view.version = UNKNOWN_VERSION
            raise
        finally:
            if view.drop is asyncio.current_task():
                view.drop = None

    def _drop_and_extend(self, ino: int, size: int) -> None:
        self.kernel.invalidate_pages(ino)
        # Dropping the pages makes the kernel discard a reply that carries the new size. Also, sendfile(2) and
        # RWF_APPEND use the size that the kernel has cached, even if it has expired.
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
        view.spared_checks = 0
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

    # ---- Writes of this mount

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
            view.spared_checks = view.size // _BYTES_PER_CHECK
        elif self.has_caching_handle(ino):
            # The write has bypassed the pages that other handles have cached.
            await self._drop_pages(ino)
        else:
            # There may be pages from an earlier open, which the next open must not keep.
            view.is_initialized = False

    def spare_pages(self, ino: int) -> Inode | None:
        """Make the kernel ignore the reply to its check before a read, if only its own writes have changed the file.

        It then keeps its pages, but checks again before the next read. That ends when these checks have cost as much as
        fetching the file again would. Returns an inode for the reply, or None if the kernel needs the real attributes.
        """
        file = self._files.get(ino)
        if file is None or not (file.kernel_view.spared_checks and file.kernel_view.is_size_exact):
            return None
        # Only the delegation shows, without a request, that no other mount has changed the file.
        if not (file.may_stage and self.is_current(ino)):
            return None
        file.kernel_view.spared_checks -= 1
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
