"""Remember which inodes a recent directory listing has shown to have no extended attributes.

`ls -l`, `cp -a` and `rsync` request the ACL and security label of every entry. These requests are answered from the
listing for as long as the kernel caches the listing's other attributes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from curve_storage.clock import Clock
from curve_storage.fs.mount.replies import MAX_CACHE_SECONDS
from curve_storage.fs.protocol.model import Inode


class NegativeXattrCache:
    """A short-lived negative cache for extended attributes."""

    def __init__(self, clock: Clock, timeout: float = float(MAX_CACHE_SECONDS)) -> None:
        self._timeout = timeout
        self._now = clock.monotonic
        self._pages: deque[tuple[float, list[int]]] = deque()
        self._without_xattrs: dict[int, float] = {}
        """For each inode without extended attributes, the time at which its listing was requested."""
        self._changing = 0
        self._changed = float("-inf")

    def on_listing(self, inodes: Iterable[Inode], requested_at: float) -> None:
        """Remember which inodes of a directory listing have no extended attributes.

        `requested_at` is the monotonic time at which the listing was requested from the metaserver.
        """
        while self._pages and self._pages[0][0] < requested_at - MAX_CACHE_SECONDS:
            time, inos = self._pages.popleft()
            for ino in inos:
                if self._without_xattrs.get(ino) == time:
                    del self._without_xattrs[ino]
        inos, is_current = [], not self._changing and requested_at > self._changed
        for inode in inodes:
            self.on_inode(inode)
            if is_current and not inode.xattr_list_size:
                self._without_xattrs[inode.ino] = requested_at
                inos.append(inode.ino)
        self._pages.append((requested_at, inos))

    def on_inode(self, inode: Inode) -> None:
        """If an inode has extended attributes, forget any earlier finding that it has none.

        Listings that are still in flight are then not cached either. With an ACL, the group bits of the mode are the
        ACL's mask. If the kernel got that mode but no ACL, it would grant the owning group too much.
        """
        if inode.xattr_list_size:
            self.forget(inode.ino)
            self._changed = self._now()

    def has_none(self, ino: int) -> bool:
        return ino in self._without_xattrs and self._now() - self._without_xattrs[ino] < self._timeout

    def forget(self, ino: int) -> None:
        self._without_xattrs.pop(ino, None)

    def clear(self) -> None:
        self._without_xattrs.clear()

    @contextmanager
    def changing(self, ino: int) -> Iterator[None]:
        """Suspend caching while this mount sets an extended attribute, which a concurrent listing may not show yet."""
        self.forget(ino)
        self._changing += 1
        try:
            yield
        finally:
            self._changing -= 1
            self._changed = self._now()
