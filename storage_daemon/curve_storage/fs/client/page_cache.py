"""Make the kernel drop its cached pages of a file when they are outdated.

The kernel does that by itself only when it fetches attributes with another size or mtime. This module covers the other
cases, by comparing `Inode.version`, which counts the changes of a file's content, with what the kernel has seen. While
a file is open, that is recorded in its `kernel_view`. Afterwards only the version of its pages is remembered.

The kernel pads the last page of a file with zeros. If the file grows while that page is cached, readers get the padding
as content. The pages must therefore be dropped before the kernel learns of a larger size that it did not write itself.

A *handle* is the number by which the kernel refers to an open file.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Protocol

from curve_storage.aio.tasks import TaskSet
from curve_storage.fs.client.handle_bits import uses_page_cache
from curve_storage.fs.client.handles import HandleTable
from curve_storage.fs.client.open_file import OpenFile
from curve_storage.fs.protocol.model import Inode

MAX_REMEMBERED_FILES: Final = 16384
"""The maximum number of closed files about which a mount remembers something."""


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

    def __init__(self, files: dict[int, OpenFile], handles: HandleTable, tasks: TaskSet) -> None:
        self._files = files
        self._handles = handles
        self._tasks = tasks
        self._released_versions: OrderedDict[int, int] = OrderedDict()
        """For each file of which a handle has been released, the version of its cached pages. The oldest is first."""
        self._executor = ThreadPoolExecutor(thread_name_prefix="pages")
        """Threads for invalidating pages.

        Invalidation waits for pending reads, and reads from a directory-backed object store need the event loop's
        default executor. Sharing that executor could deadlock.
        """

    # ---- Opening and closing

    def is_cached(self, ino: int) -> bool:
        """Return whether the kernel probably has pages of a file from an earlier open."""
        return ino in self._released_versions

    def keep_if_current(self, inode: Inode) -> bool:
        """Return whether the kernel may keep its pages of a file that is being opened. If not, it will drop them."""
        if self._released_versions.get(inode.ino) == inode.version:
            return True
        self.forget(inode.ino)
        return False

    def on_opened(self, file: OpenFile, inode: Inode, handle: int) -> None:
        """Record the version of the pages for a handle that has just been added to the handle table."""
        view = file.kernel_view
        view.page_versions[handle] = inode.version
        is_first_handle = len(self._handles.by_inode[inode.ino]) == 1
        if is_first_handle:
            view.on_fetched(inode)
            view.known_version = inode.version

    def on_released(self, ino: int, page_version: int) -> None:
        """Remember the version of a file's pages for the next open."""
        self.forget(ino)
        self._released_versions[ino] = page_version
        if len(self._released_versions) > MAX_REMEMBERED_FILES:
            self._released_versions.popitem(last=False)

    def forget(self, ino: int) -> None:
        """Forget the version of a file's pages, so that the next open does not keep them."""
        self._released_versions.pop(ino, None)

    # ---- Changes by other mounts

    async def drop_if_stale(self, inode: Inode) -> None:
        """Drop the pages of an open file if the kernel would do so too late or not at all.

        Call it before the kernel gets the attributes in `inode`.

            Too late:    The file has grown. The kernel raises the size first, and drops the padded page afterwards.
            Not at all:  The content has changed, but the size is the same and the writer has restored the mtime.
        """
        file = self._files.get(inode.ino)
        if file is None:
            return
        view = file.kernel_view
        if inode.size > view.size and self._has_caching_handle(inode.ino):
            await asyncio.get_running_loop().run_in_executor(self._executor, self._drop_and_extend, inode)
        elif view.would_miss_change(inode) and self._has_caching_handle(inode.ino):
            await self._drop_pages(inode.ino)
        view.on_fetched(inode)

    def _drop_and_extend(self, inode: Inode) -> None:
        self.kernel.invalidate_pages(inode.ino)
        # Dropping the pages makes the kernel discard the reply that carries the new size, so send the size separately.
        self.kernel.extend_size(inode.ino, inode.size)
        # A local truncation may have overtaken this size, so the kernel must not cache it.
        self.kernel.invalidate_attributes(inode.ino)

    def announce_version(self, inode: Inode) -> bool:
        """Record that the kernel is about to get `inode` in a reply to GETATTR or SETATTR.

        Returns whether the file is open here and the version is new to the kernel, so that another mount has made it.
        """
        file = self._files.get(inode.ino)
        if file is None or file.kernel_view.known_version == inode.version:
            return False
        file.kernel_view.known_version = inode.version
        return True

    async def refresh_after_lock(self, file: OpenFile, inode: Inode) -> None:
        """Update the kernel's pages and size after a lock was acquired, so that they show the last holder's writes."""
        view = file.kernel_view
        if view.has_pages_of(inode.version):
            return
        has_grown = inode.size > view.size
        await asyncio.get_running_loop().run_in_executor(self._executor, self._drop_for_lock, inode, has_grown)
        view.page_versions = dict.fromkeys(self._handles.by_inode.get(inode.ino, ()), inode.version)
        # A local truncation may have overtaken the size.
        self.kernel.invalidate_attributes(inode.ino)

    def _drop_for_lock(self, inode: Inode, has_grown: bool) -> None:
        self.kernel.invalidate_pages(inode.ino)
        # A write with RWF_APPEND starts at the size that the kernel has cached, even if that size has expired.
        if has_grown:
            self.kernel.extend_size(inode.ino, inode.size)

    # ---- Writes of this mount

    async def after_write(self, ino: int, handle: int, end: int) -> None:
        """Account for a write that ends at the file offset `end`. Call it before the reply, which raises the size."""
        if uses_page_cache(handle):
            # The pages include this write. It also keeps one of them locked, so dropping them would deadlock.
            if (file := self._files.get(ino)) is not None:
                file.kernel_view.size = max(file.kernel_view.size, end)
            return
        # The write has bypassed the pages that other handles have cached.
        self.forget(ino)
        if self._has_caching_handle(ino):
            await self._drop_pages(ino)

    def discard(self, ino: int) -> None:
        """Drop a file's pages, because they contain data of a write that failed.

        This happens in the background, because a write in progress has locked some of the pages.
        """
        self.forget(ino)
        if (file := self._files.get(ino)) is not None:
            file.kernel_view.page_versions.clear()
        self._tasks.spawn(self._drop_pages(ino))

    def _has_caching_handle(self, ino: int) -> bool:
        return any(uses_page_cache(handle) for handle in self._handles.by_inode.get(ino, ()))

    async def _drop_pages(self, ino: int) -> None:
        await asyncio.get_running_loop().run_in_executor(self._executor, self.kernel.invalidate_pages, ino)
