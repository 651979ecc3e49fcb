"""Keep the names and attributes in the kernel's cache current when other clients change them.

The leader of a partition tells the mount which inodes have changed, and delays its reply to the change until the mount
has acknowledged that. See `fs.metaserver.cache_holders`. Missing names and listings are not cached by the kernel.

Attributes are expired with a notification that never blocks. Names are expired with FUSE_EXPIRE_ONLY (Linux 6.2), which
needs the lock of their directory. The other ways to invalidate a name, a plain FUSE_NOTIFY_INVAL_ENTRY and
FUSE_NOTIFY_INC_EPOCH, also detach whatever is mounted on or below it. If the kernel is too old or the lock is held, the
mount waits until the names have timed out, and then avoids further waits by not caching such names for a while.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import Final

from curve_storage.aio.tasks import ignore_exception
from curve_storage.errors import CurveError
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.invalidations import CACHE_SECONDS, HOLD_SECONDS, WatchInvalidations
from curve_storage.fuse.request import Request
from curve_storage.telemetry import logs

SETTLE_SECONDS: Final = 0.02
"""Seconds that the kernel gets to process a reply before it is invalidated.

The calling thread does that when it next runs. An invalidation that overtakes the reply has no effect, or makes the
kernel discard the reply and go on with older attributes.
"""
UNCACHED_REPLIES: Final = 64
"""The number of GETATTR replies that are not cached after an invalidation. Further changes then need not wait."""
UNCACHED_NAMES_SECONDS: Final = 30.0
"""Seconds for which names are not cached where the mount has had to wait for their timeout."""
_MAX_PROCESSING_SECONDS: Final = HOLD_SECONDS - CACHE_SECONDS
_ALL_DIRECTORIES: Final = 0
_MAX_ACL_INODES: Final = 65536
_RETRY_SECONDS: Final = 0.25
_NEVER: Final = float("-inf")
UNCACHEABLE: Final = _NEVER
"""The value of `since` for a reply that the kernel may not cache."""

_log = logs.get("files")

NameKey = tuple[int, bytes]
"""The inode number of a directory, and a name in it."""


class _CachedName:
    """A name that the kernel may use until the monotonic time `until`."""

    def __init__(self, ino: int, sent_at: float, until: float) -> None:
        self.ino = ino
        self.sent_at = sent_at
        self.until = until


class _SentInode:
    """The last attributes that the kernel has received for an inode. Times are monotonic.

    Attributes:
        until: When the kernel stops using the attributes or the ACL.
        no_xattrs_until: Until when the inode is known to have no extended attributes, unless `had_xattrs` is set.
        settled_at: When the kernel has processed the last reply that an invalidation must not overtake.
        uncached_replies: The number of GETATTR replies that are still not to be cached.
    """

    def __init__(self) -> None:
        self.inode: Inode | None = None
        self.used_at = self.until = self.no_xattrs_until = self.settled_at = _NEVER
        self.had_xattrs = False
        self.uncached_replies = 0


class KernelCache:
    """Decides for how long the kernel may cache names and attributes, and invalidates them.

    A request calls `begin` before it asks for metadata, and passes the result in as `since`. `inherited` means that the
    kernel may still use the replies of an earlier data process.
    """

    def __init__(self, filesystem: Filesystem, *, inherited: bool) -> None:
        self.can_expire_names = True
        self._files = filesystem
        self._now = filesystem.clock.monotonic
        self._inherited_until = self._now() + HOLD_SECONDS if inherited else _NEVER
        self._invalidated_at = _NEVER
        self._names: OrderedDict[NameKey, _CachedName] = OrderedDict()
        self._names_of: dict[int, set[NameKey]] = {}
        self._inodes: OrderedDict[int, _SentInode] = OrderedDict()
        self._with_acl: OrderedDict[int, None] = OrderedDict()
        self._uncached_until: dict[int, float] = {}
        """For each directory, until when its names are not cached."""
        self._watch_until: dict[int, float] = {}

    # ---- Replies to the kernel

    def begin(self, request: Request) -> float:
        """Return the time from which the reply's timeouts count. A resent request may get an old, stored reply."""
        return UNCACHEABLE if request.resent else self._now()

    def _timeout(self, since: float, now: float) -> float:
        # A reply that was in flight during an invalidation may be older than it.
        return 0.0 if since <= self._invalidated_at else max(0.0, since + CACHE_SECONDS - now)

    def _track(self, ino: int, now: float) -> _SentInode:
        sent = self._inodes.pop(ino, None) or _SentInode()
        sent.used_at, self._inodes[ino] = now, sent
        while next(iter(self._inodes.values())).used_at < now - HOLD_SECONDS:
            self._inodes.popitem(last=False)
        return sent

    def cache_attributes(self, inode: Inode, since: float, *, is_getattr: bool = False) -> float:
        """Record that the kernel is sent an inode's attributes, and return the seconds for which it may cache them."""
        now = self._now()
        sent, timeout = self._track(inode.ino, now), self._timeout(since, now)
        # The kernel orders GETATTR replies and invalidations itself, and an unchanged reply may as well be discarded.
        if not is_getattr or sent.inode is None or _access_state(sent.inode) != _access_state(inode):
            sent.settled_at = now + SETTLE_SECONDS
        sent.inode = inode
        # With an ACL, the mode's group bits are its mask. An older reply must never pair them with a missing ACL.
        sent.had_xattrs = sent.had_xattrs or inode.xattr_list_size > 0
        if timeout:
            sent.until, sent.no_xattrs_until = now + HOLD_SECONDS, now + timeout
        # A lookup of a new name would extend the life of an old ACL, which the kernel drops before a GETATTR request.
        return timeout if is_getattr or not (sent.had_xattrs or inode.ino in self._with_acl) else 0.0

    def may_cache_getattr(self, ino: int) -> bool:
        """Return whether the next GETATTR reply for an inode may be cached. Call this once for each request."""
        sent = self._inodes.get(ino)
        if sent is None or not sent.uncached_replies:
            return True
        sent.uncached_replies -= 1
        return False

    def recent_size(self, ino: int) -> int:
        """Return the file size that the kernel has last received, or 0 if that is not known."""
        sent = self._inodes.get(ino)
        return 0 if sent is None or sent.inode is None else sent.inode.size

    def has_no_xattrs(self, ino: int) -> bool:
        """Return whether an inode is known to have no extended attributes. `ls -l` asks for those of every entry."""
        sent = self._inodes.get(ino)
        return sent is not None and not sent.had_xattrs and self._now() < sent.no_xattrs_until

    def on_xattr_set(self, ino: int) -> None:
        """Record that this mount has set an extended attribute, which replies in flight may not show yet."""
        self._track(ino, self._now()).had_xattrs = True

    def on_acl_requested(self, ino: int, *, exists: bool) -> None:
        """Record that the kernel caches an inode's ACL or its absence. Call this before and after the query."""
        now = self._now()
        self._track(ino, now).until = now + HOLD_SECONDS
        if exists:
            self._with_acl[ino] = None
            if len(self._with_acl) > _MAX_ACL_INODES:
                self._with_acl.popitem(last=False)

    def cache_name(self, parent: int, name: bytes, ino: int, since: float) -> float:
        """Record that the kernel is sent a directory entry, and return the seconds for which it may cache it."""
        now, uncached = self._now(), self._uncached_until
        if uncached and now < max(uncached.get(parent, _NEVER), uncached.get(_ALL_DIRECTORIES, _NEVER)):
            return 0.0
        timeout = self._timeout(since, now)
        if timeout:
            self._add((parent, name), _CachedName(ino, now, since + HOLD_SECONDS))
            while next(iter(self._names.values())).until < now:
                self.forget(next(iter(self._names)))
        return timeout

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

    def on_renamed(self, source: NameKey, target: NameKey, *, exchange: bool) -> None:
        """Record a rename in this mount. The kernel moves the cached name and keeps its timeout."""
        # A lookup in flight would renew the moved name, but be tracked under the old one.
        self._invalidated_at = self._now()
        moved, replaced = self.forget(source), self.forget(target)
        if moved is not None:
            self._add(target, moved)
        if exchange and replaced is not None:
            self._add(source, replaced)

    # ---- Invalidations

    def watch(self, metadata: MetadataClient, partition_ino: int) -> None:
        """Poll a partition for invalidations during the next HOLD_SECONDS. An idle mount therefore sends nothing."""
        is_watching = partition_ino in self._watch_until
        self._watch_until[partition_ino] = self._now() + HOLD_SECONDS
        if not is_watching:
            self._files.start(self._poll(metadata, partition_ino))

    async def _poll(self, metadata: MetadataClient, partition_ino: int) -> None:
        query = WatchInvalidations()
        while metadata.calls.fatal_error is None and (query.number or self._now() < self._watch_until[partition_ino]):
            try:
                reply = await metadata.query_partition(partition_ino, query)
                if reply.number:
                    await self.invalidate(reply.attributes, reply.names)
                query = WatchInvalidations(reply.term, reply.number)
                continue
            except (CurveError, OSError) as error:
                if metadata.calls.fatal_error is None:
                    _log.warning(
                        "failed to invalidate cached metadata; changes wait for its timeout", reason=str(error)
                    )
                query = WatchInvalidations()
            await asyncio.sleep(_RETRY_SECONDS)
        del self._watch_until[partition_ino]

    async def invalidate(self, attributes: list[int], names: list[int]) -> None:
        """Wait until the kernel has stopped using the attributes of some inodes and the names of others."""
        now = self._invalidated_at = self._now()
        cached: dict[int, float] = {}
        settled_at = self._inherited_until
        for ino in attributes:
            sent = self._inodes.get(ino)
            if sent is not None and now < sent.until:
                sent.until = sent.no_xattrs_until = _NEVER
                sent.uncached_replies = UNCACHED_REPLIES
                settled_at = max(settled_at, sent.settled_at)
                cached[ino] = sent.settled_at + _MAX_PROCESSING_SECONDS
        for name in self._names_sent_until(now, names).values():
            settled_at = max(settled_at, name.sent_at + SETTLE_SECONDS)
        if now < settled_at:
            await asyncio.sleep(settled_at - now)
        await self._invalidate_attributes(cached)
        # A rename in this mount can move a name while the kernel waits for the lock of its directory.
        while stale := self._names_sent_until(now, names):
            await self._expire(stale)
            for key, name in stale.items():
                if self._names.get(key) is name:
                    self.forget(key)

    async def _invalidate_attributes(self, deadlines: dict[int, float]) -> None:
        """Invalidate the attributes of inodes, each of which the kernel may get to know until its monotonic deadline.

        The kernel ignores the notification for an inode that it does not have. It has then either dropped the inode, or
        the thread that looked it up has not run since and is still going to cache the old attributes.
        """
        while deadlines:
            now, kernel = self._now(), self._files.kernel
            unknown = [ino for ino in deadlines if not kernel.invalidate_if_known(ino)]
            deadlines = {ino: deadlines[ino] for ino in unknown if now < deadlines[ino]}
            if deadlines:
                await asyncio.sleep(SETTLE_SECONDS)

    def _names_sent_until(self, time: float, inos: list[int]) -> dict[NameKey, _CachedName]:
        """Return the names of these inodes that the kernel has received up to `time` and may still use."""
        now = self._now()
        found = [(key, self._names[key]) for ino in inos for key in sorted(self._names_of.get(ino, ()))]
        return {key: name for key, name in found if name.sent_at <= time and now < name.until}

    async def _expire(self, names: dict[NameKey, _CachedName]) -> None:
        """Ask the kernel to expire names, or wait until they have timed out.

        A directory's lock may be held by a change that waits for another mount, which in turn waits for this one.
        """
        started = self._now()
        timeout = max([name.until for name in names.values()]) - started
        if not self.can_expire_names:
            self._stop_caching([_ALL_DIRECTORIES])
            await asyncio.sleep(timeout)
            return
        expiring = asyncio.create_task(self._files.expire_names(list(names)))
        expiring.add_done_callback(ignore_exception)
        await asyncio.wait([expiring], timeout=timeout)
        if self._now() - started > CACHE_SECONDS / 2:
            self._stop_caching([parent for parent, _ in names])
        if expiring.done():
            expiring.result()

    def _stop_caching(self, directories: list[int]) -> None:
        now = self._now()
        self._uncached_until = {ino: until for ino, until in self._uncached_until.items() if now < until}
        self._uncached_until.update(dict.fromkeys(directories, now + UNCACHED_NAMES_SECONDS))


def _access_state(inode: Inode) -> tuple[int, int, int, int]:
    """Return what the kernel needs for permission checks and reads. stat(2) takes its result from the reply."""
    return inode.mode, inode.uid, inode.gid, inode.version
