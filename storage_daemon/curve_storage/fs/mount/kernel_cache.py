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
_TRACKING_SECONDS: Final = 2.0 * MAX_CACHE_SECONDS
"""Seconds for which a name is tracked. An open may arrive some time after the kernel has resolved its path."""
_UNCACHED_AFTER_LOCK: Final = 30.0
"""Seconds after a lock during which a kernel without FUSE_EXPIRE_ONLY may not cache names."""


@dataclass(frozen=True)
class CacheTimeouts:
    """The seconds for which the kernel may cache names and attributes. Neither may exceed MAX_CACHE_SECONDS."""

    entry: float = float(MAX_CACHE_SECONDS)
    attributes: float = float(MAX_CACHE_SECONDS)


class _CachedName:
    """A name that was sent to the kernel, with the state of its inode at the time of the lookup."""

    def __init__(self, ino: int, change: int, ctime: int, sent_at: float) -> None:
        self.ino = ino
        self.change = change
        self.ctime = ctime
        self.sent_at = sent_at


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
        """The names that were sent to the kernel recently, even if they have expired since."""
        self._cached_until: dict[tuple[int, bytes], float] = {}
        """When each of those names times out, unless it was expired on request."""
        self._names_of: dict[int, set[tuple[int, bytes]]] = {}
        self._attributes: OrderedDict[int, float] = OrderedDict()
        self._wait_until = self._now() + MAX_CACHE_SECONDS + _MARGIN if inherited else float("-inf")
        self._inherited_until = self._wait_until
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
        timeout = 0.0 if since != self.epoch or now < self._uncached_until else self.timeouts.entry
        # No application can rename a quota directory. Expiring its name would need the lock of the root directory,
        # which a lookup in any unavailable partition can hold.
        if inode.quota_dir == inode.ino:
            return timeout
        key = parent, name
        until = now + timeout + _MARGIN if timeout else self._cached_until.get(key)
        self._add(key, _CachedName(inode.ino, inode.change, inode.ctime, now), until)
        while next(iter(self._names.values())).sent_at < now - _TRACKING_SECONDS:
            self.forget(next(iter(self._names)))
        return timeout

    def _add(self, key: tuple[int, bytes], name: _CachedName, cached_until: float | None) -> None:
        self.forget(key)
        self._names[key] = name
        if cached_until is not None:
            self._cached_until[key] = cached_until
        self._names_of.setdefault(name.ino, set()).add(key)

    def forget(self, key: tuple[int, bytes]) -> None:
        """Stop tracking a directory entry, given as (parent inode, name), because the kernel no longer caches it."""
        if (name := self._names.pop(key, None)) is not None:
            self._cached_until.pop(key, None)
            self._names_of[name.ino].remove(key)
            if not self._names_of[name.ino]:
                del self._names_of[name.ino]

    def on_rename_started(self, source: tuple[int, bytes], target: tuple[int, bytes]) -> None:
        """Track both names of a rename in progress as cached, so that a file lock granted meanwhile expires both."""
        for known, other in ((source, target), (target, source)):
            if known in self._cached_until and other not in self._cached_until:
                self._add(other, self._names[known], self._cached_until[known])

    def on_renamed(self, source: tuple[int, bytes], target: tuple[int, bytes], *, exchange: bool) -> None:
        """Record a rename in this mount. The kernel moves the cached name and keeps its timeout."""
        moved, replaced = self._names.get(source), self._names.get(target)
        moved_until, replaced_until = self._cached_until.get(source), self._cached_until.get(target)
        self.forget(source)
        self.forget(target)
        if moved is not None:
            self._add(target, moved, moved_until)
        if exchange and replaced is not None:
            self._add(source, replaced, replaced_until)

    def names_of(self, ino: int) -> list[tuple[int, bytes]]:
        """Return the (parent inode, name) entries through which the kernel's cache currently leads to an inode."""
        now = self._now()
        return [key for key in sorted(self._names_of.get(ino, ())) if self._cached_until.get(key, now) > now]

    def newest_name_of(self, ino: int) -> tuple[int, bytes] | None:
        """Return the last (parent inode, name) entry that the kernel received for an inode.

        Returns None if it received none within _TRACKING_SECONDS. The kernel keeps only this name for a directory.
        Expired names are included, because an open in progress may have used one.
        """
        oldest = self._now() - _TRACKING_SECONDS
        recent = [key for key in sorted(self._names_of.get(ino, ())) if self._names[key].sent_at >= oldest]
        return max(recent, key=lambda key: self._names[key].sent_at, default=None)

    def has_inherited_names(self) -> bool:
        """Return whether the kernel may still use names from the previous data process, which are not tracked."""
        return self._now() < self._inherited_until

    def doubtful_names(self, current: Inode) -> list[tuple[int, bytes]] | None:
        """Return the names by which an open may have reached an inode, and since whose lookup the inode has changed.

        Returns None if no name is known, for example because an earlier data process has answered the lookup.
        """
        if current.ino not in self._names_of:
            return None
        state = current.change, current.ctime
        keys = sorted(self._names_of[current.ino])
        return [key for key in keys if (self._names[key].change, self._names[key].ctime) != state]

    async def expire(self, *, can_expire_names: bool) -> None:
        """Invalidate all names and attributes that the kernel has cached, and wait until it has stopped using them.

        If the kernel cannot expire names on request (`can_expire_names` is false), this waits for their timeouts
        instead.
        """
        self.epoch += 1
        inos, self._attributes = self._attributes, OrderedDict()
        for ino in inos:
            self._files.kernel.invalidate_attributes(ino)
        if not can_expire_names:
            self._uncached_until = self._now() + _UNCACHED_AFTER_LOCK
        await self.expire_names(list(self._cached_until), can_expire_names=can_expire_names)

    async def expire_names(self, names: list[tuple[int, bytes]], *, can_expire_names: bool) -> None:
        """Like `expire`, but only for these (parent inode, name) entries."""
        cached = {key: self._cached_until.pop(key) for key in names if key in self._cached_until}
        if can_expire_names:
            await self._request_expiry(list(cached))
        else:
            self._wait_until = max([self._wait_until, *cached.values()])
        if (remaining := self._wait_until - self._now()) > 0:
            await asyncio.sleep(remaining)

    async def _request_expiry(self, names: list[tuple[int, bytes]]) -> None:
        """Ask the kernel to expire names, but wait no longer than until they time out.

        The kernel needs the lock of each directory, which a request to an unavailable partition can hold indefinitely.
        """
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
