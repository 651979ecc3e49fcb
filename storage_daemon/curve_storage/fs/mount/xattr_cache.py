"""Remember which inodes a recent directory listing has shown to have no extended attributes.

`ls -l`, `cp -a` and `rsync` request the ACL and security label of every entry. These requests are answered from the
listing for as long as the kernel caches the listing's other attributes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from curve_storage.clock import Clock
from curve_storage.fs.mount.replies import VALID
from curve_storage.fs.protocol.model import Inode


class Listed:
    """A short-lived negative cache for extended attributes."""

    def __init__(self, clock: Clock, timeout: float = float(VALID)) -> None:
        self._timeout = timeout
        self._now = clock.monotonic
        self._pages: deque[tuple[float, list[int]]] = deque()
        self._bare: dict[int, float] = {}
        """For each inode without extended attributes, the time at which its listing was requested."""
        self._changing = 0
        self._changed = float("-inf")

    def learn(self, inodes: Iterable[Inode], asked: float) -> None:
        """Record the inodes of a listing that was requested at the monotonic time `requested_at`."""
        while self._pages and self._pages[0][0] < asked - VALID:
            time, nodes = self._pages.popleft()
            for node in nodes:
                if self._bare.get(node) == time:
                    del self._bare[node]
        nodes, believed = [], not self._changing and asked > self._changed
        for inode in inodes:
            self.seen(inode)
            if believed and not inode.xattr_names:
                self._bare[inode.node] = asked
                nodes.append(inode.node)
        self._pages.append((asked, nodes))

    def seen(self, inode: Inode) -> None:
        """Invalidate the entry of an inode that has extended attributes, and distrust listings in flight.

        With an ACL, the group bits of the mode are the ACL's mask. If the kernel got that mode but no ACL, it would
        grant the owning group too much.
        """
        if inode.xattr_names:
            self.forget(inode.node)
            self._changed = self._now()

    def has_none(self, node: int) -> bool:
        return node in self._bare and self._now() - self._bare[node] < self._timeout

    def forget(self, node: int) -> None:
        self._bare.pop(node, None)

    def clear(self) -> None:
        self._bare.clear()

    @contextmanager
    def changing(self, node: int) -> Iterator[None]:
        """Suspend caching while this mount sets an attribute, because a concurrent listing may not include it."""
        self.forget(node)
        self._changing += 1
        try:
            yield
        finally:
            self._changing -= 1
            self._changed = self._now()
