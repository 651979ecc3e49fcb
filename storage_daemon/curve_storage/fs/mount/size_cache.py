"""The sizes that the kernel believes of files.

sendfile, splice and copy_file_range end at that size without asking, and the answer to an open cannot change it. So the
open of a file that has grown elsewhere is answered with ESTALE, on which the kernel looks it up anew and opens it
again. It does that once: a thread is never refused twice in a row.

Threads of pid namespaces that the mount's does not contain all have the number 0. After one of them was refused, none
is for a while; instead the kernel may not keep that file's attributes, and so asks for them before each open.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from curve_storage.clock import Clock
from curve_storage.fs.mount.replies import VALID
from curve_storage.fs.protocol.model import Inode

_BELIEVED: Final = 2 * VALID
"""Seconds after which the kernel surely asks before it opens."""
_MOST_THREADS: Final = 4096
_RESTLESS: Final = 60.0
"""Seconds in which a refused open has surely come again."""
_ANY: Final = 0


class Sizes:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._told: OrderedDict[int, tuple[float, int]] = OrderedDict()
        """By node: when, and the size. The oldest first."""
        self._refused: OrderedDict[int, None] = OrderedDict()
        self._restless: dict[int, float] = {}
        """By node: until when."""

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

    def refused(self, thread: int, node: int = _ANY) -> None:
        """Its open is answered with ESTALE. node: of the file, where that is known."""
        if not thread:
            now = self._clock.monotonic()
            self._restless = {each: end for each, end in self._restless.items() if end > now} | {node: now + _RESTLESS}
            return
        self._refused[thread] = None
        if len(self._refused) > _MOST_THREADS:
            self._refused.popitem(last=False)

    def valid(self, inode: Inode) -> int:
        """Seconds for which the kernel may keep its attributes."""
        return 0 if self._restless and inode.is_file and self._is_restless(inode.node) else VALID

    def _is_restless(self, node: int) -> bool:
        return max(self._restless.get(node, 0.0), self._restless.get(_ANY, 0.0)) > self._clock.monotonic()

    def tries_again(self, thread: int, node: int) -> bool:
        if not thread:
            return self._is_restless(node)
        again = thread in self._refused
        self._refused.pop(thread, None)
        return again

    def _forget_old(self) -> None:
        oldest = self._clock.monotonic() - _BELIEVED
        while self._told and next(iter(self._told.values()))[0] < oldest:
            self._told.popitem(last=False)
