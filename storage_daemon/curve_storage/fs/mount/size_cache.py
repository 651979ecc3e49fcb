"""Track the file sizes that the kernel has cached, so that an open can force it to refresh them.

sendfile, splice and copy_file_range stop at the cached size without checking it, and the reply to an open cannot update
it. If a file has grown on another mount, its open therefore fails with ESTALE, which makes the kernel look it up again
and retry. The kernel retries only once, so a thread is never refused twice in a row.

Threads outside the mount's PID namespace all appear with PID 0, so their retries cannot be recognized. After one of
them has been refused, none is refused for a while. Instead the kernel may not cache that file's attributes, and so
fetches them before each open.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from curve_storage.clock import Clock
from curve_storage.fs.mount.replies import MAX_CACHE_SECONDS
from curve_storage.fs.mount.retries import RetryTracker
from curve_storage.fs.protocol.model import Inode
from curve_storage.fuse.request import Request

_TRACKING_SECONDS: Final = 2 * MAX_CACHE_SECONDS
"""Seconds after which the kernel certainly refreshes a file's attributes before opening it."""
_RETRY_WINDOW_SECONDS: Final = 60.0
"""Seconds within which a refused open has certainly been retried."""
_ANY: Final = 0
_AMBIGUOUS: Final = -1


class KernelSizeCache:
    """Tracks the file sizes that the kernel has cached, and which threads were sent ESTALE to make it refresh them."""

    def __init__(self, clock: Clock, retries: RetryTracker) -> None:
        self._clock = clock
        self._sizes: OrderedDict[int, tuple[float, int, int]] = OrderedDict()
        """For each inode, when the kernel received its attributes, its size, and its `change` counter.

        The counter is _AMBIGUOUS if the kernel has received several states, because it may have kept any of them. The
        oldest entry comes first.
        """
        self._retries = retries
        self._uncached_until: dict[int, float] = {}
        """For each inode, until when the kernel may not cache its attributes."""

    def on_sent(self, inode: Inode) -> Inode:
        """Record that the kernel receives this inode's size, and return the inode."""
        if inode.is_file:
            self._expire()
            change = inode.change if inode.ino not in self._sizes or self.is_current(inode) else _AMBIGUOUS
            self._sizes[inode.ino] = self._clock.monotonic(), inode.size, change
            self._sizes.move_to_end(inode.ino)
        return inode

    def on_write(self, ino: int, end: int) -> None:
        if (cached := self._sizes.get(ino)) is not None:
            self._sizes[ino] = cached[0], max(cached[1], end), _AMBIGUOUS

    def is_current(self, inode: Inode) -> bool:
        """Return whether the kernel has recently received this state of a file, and no other."""
        cached = self._sizes.get(inode.ino)
        return cached is not None and cached[1] == inode.size and cached[2] == inode.change

    def cached_size(self, ino: int) -> int | None:
        """Return the size that the kernel may have cached for a file, or None."""
        self._expire()
        return self._sizes[ino][1] if ino in self._sizes else None

    def on_refused(self, request: Request, ino: int = _ANY) -> None:
        """Record that a thread's request is failed with ESTALE, so that the kernel's retry is recognized and accepted.

        Pass `ino` if the file is known.
        """
        if not request.pid:
            now = self._clock.monotonic()
            self._uncached_until = {each: end for each, end in self._uncached_until.items() if end > now} | {
                ino: now + _RETRY_WINDOW_SECONDS
            }
            return
        self._retries.on_refused(request)

    def attribute_timeout(self, inode: Inode) -> int:
        """Return the seconds for which the kernel may cache this inode's attributes."""
        return 0 if self._uncached_until and inode.is_file and self._is_uncached(inode.ino) else MAX_CACHE_SECONDS

    def _is_uncached(self, ino: int) -> bool:
        return max(self._uncached_until.get(ino, 0.0), self._uncached_until.get(_ANY, 0.0)) > self._clock.monotonic()

    def consume_retry(self, request: Request, ino: int) -> bool:
        """Return whether a thread's request may be the kernel's retry of one that was failed with ESTALE.

        The thread's next request no longer counts as a retry.
        """
        if not request.pid:
            return request.resent or self._is_uncached(ino)
        return self._retries.consume_retry(request)

    def _expire(self) -> None:
        oldest = self._clock.monotonic() - _TRACKING_SECONDS
        while self._sizes and next(iter(self._sizes.values()))[0] < oldest:
            self._sizes.popitem(last=False)
