"""The nodes that a listing has just shown to have no extended attribute.

`ls -l`, `cp -a` and `rsync` ask each entry for its ACL and its label. That answer is believed for as long as the kernel
believes the other attributes of the same listing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from curve_storage.clock import Clock
from curve_storage.fs.mount.replies import VALID
from curve_storage.fs.protocol.model import Inode


class Listed:
    def __init__(self, clock: Clock, timeout: float = float(VALID)) -> None:
        self._timeout = timeout
        self._now = clock.monotonic
        self._pages: deque[tuple[float, list[int]]] = deque()
        self._bare: dict[int, float] = {}
        """By node: when it was asked for."""
        self._changing = 0
        self._changed = float("-inf")

    def learn(self, inodes: Iterable[Inode], asked: float) -> None:
        """asked: monotonic seconds."""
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
        """A mode that comes with an ACL lets the whole group in without it. Listings on their way may be older."""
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
        """While this mount gives it one. A listing that was asked for before the end may lack that."""
        self.forget(node)
        self._changing += 1
        try:
            yield
        finally:
            self._changing -= 1
            self._changed = self._now()
