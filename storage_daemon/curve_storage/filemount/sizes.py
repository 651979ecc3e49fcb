"""The sizes that the kernel believes of files.

sendfile, splice and copy_file_range end at that size without asking, and the answer to an open cannot change it. So the
open of a file that has grown elsewhere is answered with ESTALE, on which the kernel looks it up anew and opens it
again. It does that once: a thread is never refused twice in a row.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from curve_storage.clock import Clock
from curve_storage.filemount.replies import VALID
from curve_storage.files.model import Inode

_BELIEVED: Final = 2 * VALID
"""Seconds after which the kernel surely asks before it opens."""
_MOST_THREADS: Final = 4096


class Sizes:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._told: OrderedDict[int, tuple[float, int]] = OrderedDict()
        """By node: when, and the size. The oldest first."""
        self._refused: OrderedDict[int, None] = OrderedDict()

    def told(self, inode: Inode) -> Inode:
        if inode.is_file:
            self._forget_old()
            self._told[inode.node] = self._clock.monotonic(), inode.size
            self._told.move_to_end(inode.node)
        return inode

    def written(self, node: int, end: int) -> None:
        if (told := self._told.get(node)) is not None:
            self._told[node] = told[0], max(told[1], end)

    def believed(self, node: int) -> int | None:
        self._forget_old()
        return self._told[node][1] if node in self._told else None

    def refused(self, thread: int) -> None:
        """Its open is answered with ESTALE."""
        self._refused[thread] = None
        if len(self._refused) > _MOST_THREADS:
            self._refused.popitem(last=False)

    def tries_again(self, thread: int) -> bool:
        again = thread in self._refused
        self._refused.pop(thread, None)
        return again

    def _forget_old(self) -> None:
        oldest = self._clock.monotonic() - _BELIEVED
        while self._told and next(iter(self._told.values()))[0] < oldest:
            self._told.popitem(last=False)
