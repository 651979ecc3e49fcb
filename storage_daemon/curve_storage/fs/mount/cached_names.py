"""Track the names (directory entries) that the kernel has cached, and expire them when other mounts change them.

The kernel cannot be asked what it has cached, so this module records each name that is sent to it with a timeout.

Names are expired with FUSE_EXPIRE_ONLY (Linux 6.2). The other ways, a plain FUSE_NOTIFY_INVAL_ENTRY and
FUSE_NOTIFY_INC_EPOCH, would also detach whatever is mounted on or below a name. Expiring needs the kernel's lock of the
directory. If the kernel is too old or the lock stays held, the mount instead waits until the names have timed out. It
then avoids further waits by not caching such names for a while.

All times are monotonic.
"""

import asyncio
from collections import OrderedDict
from typing import Final

from curve_storage.aio.tasks import ignore_exception
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.protocol.requests.invalidations import CACHE_SECONDS
from curve_storage.fs.protocol.requests.leases import EntryName

UNCACHED_NAMES_SECONDS: Final = 30.0
"""Seconds for which names are not cached where the mount has had to wait for their timeout."""
_MAX_UNCACHED_NAMES: Final = 256
"""The number of names that are remembered for `find` although the kernel may not cache them."""
_ALL_DIRECTORIES: Final = 0
_NEVER: Final = float("-inf")

NameKey = tuple[int, bytes]
"""The inode number of a directory, and a name in it."""


class _CachedName:
    """A name of the inode `ino` that was sent to the kernel at `sent_at`, and that it may use until `until`."""

    def __init__(self, ino: int, sent_at: float, until: float) -> None:
        self.ino = ino
        self.sent_at = sent_at
        self.until = until


class CachedNames:
    """The names that the kernel may be using without asking the mount.

    Attributes:
        can_expire: Whether the kernel supports FUSE_EXPIRE_ONLY.
    """

    def __init__(self, filesystem: Filesystem) -> None:
        self.can_expire = True
        self._files = filesystem
        self._now = filesystem.clock.monotonic
        self._names: OrderedDict[NameKey, _CachedName] = OrderedDict()
        """The records, oldest first."""
        self._names_of: dict[int, set[NameKey]] = {}
        """For each inode, its keys in `_names`."""
        self._last_uncached: OrderedDict[int, NameKey] = OrderedDict()
        """The names that were most recently sent without a timeout, by inode."""
        self._uncached_until: dict[int, float] = {}
        """For each directory, until when its names are not cached."""

    def may_cache(self, parent: int, name: bytes, ino: int, now: float) -> bool:
        """Return whether the kernel may cache that a name in the directory `parent` leads to `ino`."""
        uncached = self._uncached_until
        if uncached and now < max(uncached.get(parent, _NEVER), uncached.get(_ALL_DIRECTORIES, _NEVER)):
            return False
        # If the name led to another inode before, the kernel uses that until it has processed the new reply, so its
        # record must stay. There is only one record per name, so the new inode cannot be tracked.
        former = self._names.get((parent, name))
        return former is None or former.ino == ino or now >= former.until

    def on_sent(self, key: NameKey, ino: int, *, now: float, until: float) -> None:
        """Record that the kernel may use a name until `until`, and drop the records that have ended."""
        self._add(key, _CachedName(ino, now, until))
        while next(iter(self._names.values())).until < now:
            self.forget(next(iter(self._names)))

    def on_sent_uncached(self, key: NameKey, ino: int) -> None:
        """Record a name that the kernel may not cache. It then looks the name up just before each use of the inode."""
        self._last_uncached[ino] = key
        self._last_uncached.move_to_end(ino)
        if len(self._last_uncached) > _MAX_UNCACHED_NAMES:
            self._last_uncached.popitem(last=False)

    def extend(self, ino: int, until: float) -> None:
        """Record that the kernel may use all names of an inode until a later time."""
        for key in self._names_of.get(ino, ()):
            self._names[key].until = until
            self._names.move_to_end(key)

    def find(self, ino: int) -> EntryName | None:
        """Return a name of an inode that was recently sent to the kernel, or None. It may be outdated."""
        names = self._names_of.get(ino)
        if names is not None:
            _, (parent, name) = max([(self._names[key].sent_at, key) for key in names])
        elif ino in self._last_uncached:
            parent, name = self._last_uncached[ino]
        else:
            return None
        return EntryName(parent, name)

    def inode_of(self, key: NameKey) -> int:
        """Return the inode that the kernel has cached for a name, or 0."""
        name = self._names.get(key)
        return name.ino if name is not None and self._now() < name.until else 0

    def _add(self, key: NameKey, name: _CachedName) -> None:
        self.forget(key)
        self._names[key] = name
        self._names_of.setdefault(name.ino, set()).add(key)

    def forget(self, key: NameKey) -> _CachedName | None:
        """Stop tracking a name, because the kernel no longer caches it, and return its record."""
        name = self._names.pop(key, None)
        if name is not None:
            self._names_of[name.ino].remove(key)
            if not self._names_of[name.ino]:
                del self._names_of[name.ino]
        return name

    def on_renamed(self, source: NameKey, target: NameKey, *, exchange: bool) -> int:
        """Move a name's record, as the kernel moves the name. Return its inode, or 0 if the name is not cached."""
        moved = self.forget(source)
        replaced = self.forget(target)
        if moved is not None:
            self._add(target, moved)
        if exchange and replaced is not None:
            self._add(source, replaced)
        return 0 if moved is None else moved.ino

    async def invalidate(self, inos: list[int], changed_at: float) -> None:
        """Wait until the kernel has stopped using the names of these inodes that were sent up to `changed_at`."""
        # A rename in this mount can move a name while the kernel waits for the lock of its directory. The record then
        # has a new key, under which the next round finds it.
        while stale := self._find_stale(inos, changed_at):
            await self._expire(stale)
            for key, name in stale.items():
                if self._names.get(key) is name:
                    self.forget(key)

    def _find_stale(self, inos: list[int], changed_at: float) -> dict[NameKey, _CachedName]:
        now = self._now()
        found = [(key, self._names[key]) for ino in inos for key in sorted(self._names_of.get(ino, ()))]
        return {key: name for key, name in found if name.sent_at <= changed_at and now < name.until}

    async def _expire(self, names: dict[NameKey, _CachedName]) -> None:
        """Ask the kernel to expire names, or wait until they have timed out.

        A directory's lock may be held by a change that waits for another mount, which in turn waits for this one.
        """
        started = self._now()
        timeout = max([name.until for name in names.values()]) - started
        if not self.can_expire:
            self._stop_caching([_ALL_DIRECTORIES])
            await asyncio.sleep(timeout)
            return
        expiring = asyncio.create_task(self._files.expire_names(list(names)))
        expiring.add_done_callback(ignore_exception)
        await asyncio.wait([expiring], timeout=timeout)
        # Such a long wait suggests the deadlock above. Names that are not cached cannot cause it again.
        if self._now() - started > CACHE_SECONDS / 2:
            self._stop_caching([parent for parent, _ in names])
        if expiring.done():
            expiring.result()

    def _stop_caching(self, directories: list[int]) -> None:
        now = self._now()
        self._uncached_until = {ino: until for ino, until in self._uncached_until.items() if now < until}
        self._uncached_until.update(dict.fromkeys(directories, now + UNCACHED_NAMES_SECONDS))
