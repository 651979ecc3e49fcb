"""Track the names and attributes that the kernel has cached, so that locks can expire them and opens can check them.

Attributes are expired with a notification that never blocks. Names are expired with FUSE_EXPIRE_ONLY (Linux 6.2). The
other ways to invalidate a name, a plain FUSE_NOTIFY_INVAL_ENTRY and FUSE_NOTIFY_INC_EPOCH, also detach whatever is
mounted on or below it. On older kernels a lock therefore waits until the cached names have timed out, and names are not
cached while locks are in use. A new data process waits in the same way for what its predecessor has handed out.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.mount.replies import MAX_CACHE_SECONDS
from curve_storage.fs.protocol.model import Inode

_MARGIN: Final = 0.1
"""Seconds added to a timeout, because the kernel starts it only when it processes the reply."""
_UNCACHED_AFTER_LOCK: Final = 30.0
"""Seconds after a lock during which a kernel without FUSE_EXPIRE_ONLY may not cache names."""


@dataclass(frozen=True)
class CacheTimeouts:
    """The seconds for which the kernel may cache names and attributes. Neither may exceed MAX_CACHE_SECONDS."""

    entry: float = float(MAX_CACHE_SECONDS)
    attributes: float = float(MAX_CACHE_SECONDS)


class _CachedName:
    """A name that the kernel has cached, with the state of its inode at the time of the lookup."""

    def __init__(self, ino: int, change: int, ctime: int, expires: float) -> None:
        self.ino = ino
        self.change = change
        self.ctime = ctime
        self.expires = expires


class KernelCache:
    """Tracks the names and attributes that the kernel has cached, and decides for how long it may cache them.

    A request reads `epoch` before it queries the metaserver and passes it in as `since`. If a file lock was granted in
    between, the reply may be older than the lock, and the kernel may not cache it.
    """

    def __init__(self, filesystem: Filesystem, timeouts: CacheTimeouts, *, inherited: bool) -> None:
        self.epoch = 0
        self._files = filesystem
        self._now = filesystem.clock.monotonic
        self.timeouts = timeouts
        self._names: OrderedDict[tuple[int, bytes], _CachedName] = OrderedDict()
        self._names_of: dict[int, set[tuple[int, bytes]]] = {}
        self._attributes: OrderedDict[int, float] = OrderedDict()
        self._wait_until = self._now() + MAX_CACHE_SECONDS + _MARGIN if inherited else float("-inf")
        self._uncached_until = float("-inf")
        self._expiring: dict[asyncio.Task[None], float] = {}
        """The running requests to expire names, each with a time by which its names have timed out anyway."""

    def cache_attributes(self, ino: int, since: int) -> float:
        """Record that the kernel is sent an inode's attributes, and return the seconds for which it may cache them."""
        if since != self.epoch or not self.timeouts.attributes:
            return 0.0
        now = self._now()
        self._attributes[ino] = now + self.timeouts.attributes + _MARGIN
        self._attributes.move_to_end(ino)
        while next(iter(self._attributes.values())) < now:
            self._attributes.popitem(last=False)
        return self.timeouts.attributes

    def cache_name(self, parent: int, name: bytes, inode: Inode, since: int) -> float:
        """Record that the kernel is sent a directory entry, and return the seconds for which it may cache it."""
        now = self._now()
        if since != self.epoch or not self.timeouts.entry or now < self._uncached_until:
            return 0.0
        # No application can rename a quota directory. Expiring its name would need the lock of the root directory,
        # which a lookup in any unavailable partition can hold.
        if inode.quota_dir == inode.ino:
            return self.timeouts.entry
        self._add(
            (parent, name), _CachedName(inode.ino, inode.change, inode.ctime, now + self.timeouts.entry + _MARGIN)
        )
        while next(iter(self._names.values())).expires < now:
            self.forget(next(iter(self._names)))
        return self.timeouts.entry

    def _add(self, key: tuple[int, bytes], name: _CachedName) -> None:
        self.forget(key)
        self._names[key] = name
        self._names_of.setdefault(name.ino, set()).add(key)

    def forget(self, key: tuple[int, bytes]) -> None:
        """Stop tracking a directory entry, given as (parent inode, name), because the kernel no longer caches it."""
        if (name := self._names.pop(key, None)) is not None:
            self._names_of[name.ino].remove(key)
            if not self._names_of[name.ino]:
                del self._names_of[name.ino]

    def on_rename_started(self, source: tuple[int, bytes], target: tuple[int, bytes]) -> None:
        """Track both names of a rename in progress as cached, so that a file lock granted meanwhile expires both."""
        for known, other in ((source, target), (target, source)):
            if known in self._names and other not in self._names:
                self._add(other, self._names[known])

    def on_renamed(self, source: tuple[int, bytes], target: tuple[int, bytes], *, exchange: bool) -> None:
        """Record a rename in this mount. The kernel moves the cached name and keeps its timeout."""
        moved, replaced = self._names.get(source), self._names.get(target)
        self.forget(source)
        self.forget(target)
        if moved is not None:
            self._add(target, moved)
        if exchange and replaced is not None:
            self._add(source, replaced)

    def names_of(self, ino: int, current: Inode | None = None) -> list[tuple[int, bytes]]:
        """Return the (parent inode, name) entries through which the kernel's cache currently leads to an inode.

        If the up-to-date inode is passed as `current`, entries are left out if the inode has not changed since their
        lookup.
        """
        now, found = self._now(), []
        for key in sorted(self._names_of.get(ino, ())):
            name = self._names[key]
            if name.expires > now and (current is None or (name.change, name.ctime) != (current.change, current.ctime)):
                found.append(key)
        return found

    async def expire(self, *, can_expire_names: bool) -> None:
        """Invalidate all names and attributes that the kernel has cached, and wait until it has stopped using them.

        If the kernel cannot expire names on request (`can_expire_names` is false), this waits for their timeouts
        instead.
        """
        self.epoch += 1
        inos, self._attributes = self._attributes, OrderedDict()
        for ino in inos:
            self._files.kernel.invalidate_attributes(ino)
        if can_expire_names:
            await self._expire_names()
        else:
            self._uncached_until = self._now() + _UNCACHED_AFTER_LOCK
            self._wait_until = max([self._wait_until, *[name.expires for name in self._names.values()]])
        if (remaining := self._wait_until - self._now()) > 0:
            await asyncio.sleep(remaining)

    async def _expire_names(self) -> None:
        """Expire the cached names, but wait no longer than until they time out.

        The kernel needs the lock of each directory, which a request to an unavailable partition can hold indefinitely.
        """
        names = list(self._names)
        self._names.clear()
        self._names_of.clear()
        if names:
            started = asyncio.create_task(self._files.expire_names(names))
            self._expiring[started] = self._now() + self.timeouts.entry + _MARGIN
            started.add_done_callback(self._expiring.pop)
        # Earlier calls count too, because the names that they have taken may not have expired yet.
        for task, deadline in list(self._expiring.items()):
            if (remaining := deadline - self._now()) > 0:
                await asyncio.wait([task], timeout=remaining)
            if task.done():
                task.result()
