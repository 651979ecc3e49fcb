"""Record which content of one open file the kernel has, in order to tell when its cached pages are outdated.

The kernel knows nothing of other mounts. `Inode.version` counts the changes of a file's content, so a version that the
kernel has not written itself is another mount's change. For example:

    Event                                   Inode.version   KernelView.version
    The file is opened.                     4               4
    This mount commits a write.             5               5
    Another mount writes.                   6               5
    The pages are dropped.                  6               6
"""

import asyncio
import mmap
from collections.abc import Awaitable, Callable
from typing import Final

UNKNOWN_VERSION: Final = -1
_PAGE: Final = mmap.PAGESIZE
_POLL_SECONDS: Final = 0.002


class UnansweredRead:
    """A context manager that keeps a read into the kernel's pages in the list `reads` while it is in progress."""

    def __init__(self, reads: list[UnansweredRead], offset: int) -> None:
        self._reads = reads
        self.start = offset

    def __enter__(self) -> UnansweredRead:
        self._reads.append(self)
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._reads.remove(self)

    async def wait_for_lower_reads(self) -> None:
        """Wait for the reads in progress at lower offsets. Call it before the reply to a read beyond the file's end.

        After another mount has shortened a file, the kernel takes the end of the first short reply for the new size,
        and ignores the other replies in progress. The read that has the real end must therefore be answered first.
        """
        for read in [each for each in self._reads if each.start < self.start]:
            while read in self._reads:
                await asyncio.sleep(_POLL_SECONDS)


class UnansweredWrite:
    """A context manager that keeps a write in the list `writes` while it is in progress.

    The kernel has already put its data into the cached pages, and may keep these locked until it gets the reply.
    """

    def __init__(self, writes: list[UnansweredWrite], offset: int, data: memoryview) -> None:
        self._writes = writes
        self.start = offset
        self.end = offset + len(data)
        self.data = data

    def __enter__(self) -> None:
        self._writes.append(self)

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._writes.remove(self)

    def shares_page_with(self, start: int, end: int) -> bool:
        """Return whether any of its pages has bytes between two file offsets."""
        return self.start // _PAGE <= (end - 1) // _PAGE and start // _PAGE <= (self.end - 1) // _PAGE


class KernelView:
    """What the kernel has cached of one open file.

    Attributes:
        version: The version of the content in the cached pages, as soon as `drop` has finished.
        size: The file size that the kernel has last been given.
        is_size_exact: Whether the kernel is known to have the file's present size, and not merely to get it with the
            next attributes.
        postponements: How many more times `PageCache.postpone_drop` may keep the kernel from dropping the pages.
        is_initialized: Whether the kernel has certainly dropped any older pages from before the file was opened. It
            does that at some time after the reply to the open.
        drop: The most recently started task that drops the pages, or None once it has finished.
        is_drop_queued: Whether that task is still waiting to drop them. A further change then needs no new task.
        wait_for_setattr: Waits until the kernel has processed the last reply to SETATTR. None if it is known to have.
        reads: The reads into the kernel's pages that have not been answered.
        writes: The writes from the kernel's pages that have not been answered, oldest first.
    """

    def __init__(self) -> None:
        self.version: int = UNKNOWN_VERSION
        self.size = 0
        self.is_size_exact = False
        self.postponements = 0
        self.is_initialized = False
        self.drop: asyncio.Task[None] | None = None
        self.is_drop_queued = False
        self.wait_for_setattr: Callable[[], Awaitable[None]] | None = None
        self.reads: list[UnansweredRead] = []
        self.writes: list[UnansweredWrite] = []

    async def wait_until_size_can_be_raised(self) -> None:
        """Wait for the kernel to process the replies to SETATTR, whose size it adopts even if it has a newer one."""
        while (wait := self.wait_for_setattr) is not None:
            await wait()
            if self.wait_for_setattr is wait:
                self.wait_for_setattr = None

    def on_own_change(self, version: int) -> None:
        """Record that a change that the kernel's pages already include has created this version.

        The recorded version advances only from the one just before. If another mount has made a change in between, it
        stays behind, so that the pages are later found to be outdated.
        """
        if self.version != UNKNOWN_VERSION and self.version == version - 1:
            self.version = version

    def has_pages_of(self, version: int) -> bool:
        """Return whether all cached pages are known to have exactly this version."""
        return self.is_initialized and self.version == version and self.drop is None
