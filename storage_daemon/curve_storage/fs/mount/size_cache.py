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
from curve_storage.fs.mount.replies import VALID
from curve_storage.fs.protocol.model import Inode

_BELIEVED: Final = 2 * VALID
"""Seconds after which the kernel certainly refreshes a file's attributes before opening it."""
_MOST_THREADS: Final = 4096
_RESTLESS: Final = 60.0
"""Seconds within which a refused open has certainly been retried."""
_ANY: Final = 0


class Sizes:
    """The file sizes that the kernel has cached, and the threads whose request has failed with ESTALE."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._told: OrderedDict[int, tuple[float, int]] = OrderedDict()
        """For each inode, when the kernel received its size, and that size. The oldest entry comes first."""
        self._refused: OrderedDict[int, None] = OrderedDict()
        self._restless: dict[int, float] = {}
        """For each inode, until when the kernel may not cache its attributes."""

    def told(self, inode: Inode) -> Inode:
        """Record that the kernel receives this inode's size, and return the inode."""
        if inode.is_file:
            self._forget_old()
            self._told[inode.node] = self._clock.monotonic(), inode.size
            self._told.move_to_end(inode.node)
        return inode

    def written(self, node: int, end: int) -> None:
        if (told := self._told.get(node)) is not None:
            self._told[node] = told[0], max(told[1], end)

    def believed(self, node: int) -> int | None:
        """Return the size that the kernel may have cached for a file, or None."""
        self._forget_old()
        return self._told[node][1] if node in self._told else None

    def refused(self, thread: int, node: int = _ANY) -> None:
        """Record that a thread's request fails with ESTALE. Pass `ino` if the file is known."""
        if not thread:
            now = self._clock.monotonic()
            self._restless = {each: end for each, end in self._restless.items() if end > now} | {node: now + _RESTLESS}
            return
        self._refused[thread] = None
        if len(self._refused) > _MOST_THREADS:
            self._refused.popitem(last=False)

    def valid(self, inode: Inode) -> int:
        """Return the seconds for which the kernel may cache this inode's attributes."""
        return 0 if self._restless and inode.is_file and self._is_restless(inode.node) else VALID

    def _is_restless(self, node: int) -> bool:
        return max(self._restless.get(node, 0.0), self._restless.get(_ANY, 0.0)) > self._clock.monotonic()

    def tries_again(self, thread: int, node: int) -> bool:
        """Return whether a request may be the retry after an ESTALE, and forget that ESTALE for the thread."""
        if not thread:
            return self._is_restless(node)
        again = thread in self._refused
        self._refused.pop(thread, None)
        return again

    def _forget_old(self) -> None:
        oldest = self._clock.monotonic() - _BELIEVED
        while self._told and next(iter(self._told.values()))[0] < oldest:
            self._told.popitem(last=False)
