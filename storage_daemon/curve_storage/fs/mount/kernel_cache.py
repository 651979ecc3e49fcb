"""Keep the names and attributes in the kernel's cache current when other clients change them.

The leader of a partition tells the mount which inodes have changed, and delays its reply to the change until the mount
has acknowledged that. See `fs.metaserver.cache_holders`. Missing names and listings are not cached by the kernel.

An invalidation first waits until the kernel has processed the earlier replies about its inodes. See `pending_replies`.

Attributes are expired with a notification that never blocks. Names are expired with FUSE_EXPIRE_ONLY (Linux 6.2), which
needs the lock of their directory. The other ways to invalidate a name, a plain FUSE_NOTIFY_INVAL_ENTRY and
FUSE_NOTIFY_INC_EPOCH, also detach whatever is mounted on or below it. If the kernel is too old or the lock is held, the
mount waits until the names have timed out, and then avoids further waits by not caching such names for a while.

The mount chooses each reply's timeout so that it would end CACHE_SECONDS after the start of the request. The kernel,
however, starts the timeout only when the calling thread processes the reply. The leader and this module allow for that
delay by assuming the slightly longer HOLD_SECONDS. A reply is *late* if the delay exceeds this margin. The mount then
asks the leader to keep sending invalidations for its inodes.

The kernel cannot be asked what it has cached, so `KernelCache` keeps its own record of what it has recently sent.

A change by another mount thus proceeds as follows. The metadata client calls `watch` for each request whose reply the
kernel may cache, which keeps a long poll open at the leader. `_poll_once` receives the changed inodes and starts
`invalidate`. The next poll acknowledges them, except those that it lists as still unfinished. A partition is addressed
by an inode number, `partition_ino`, whose bits above INO_BITS are its number.

The kernel also caches an inode's access control list (ACL), which is an extended attribute. That cache has no timeout
of its own, so an inode that may have an ACL needs special care in `cache_attributes`.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from functools import partial
from typing import Final

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import StopRepeating, repeat
from curve_storage.aio.tasks import ignore_exception
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.mount.pending_replies import KernelReply, PendingReplies
from curve_storage.fs.protocol.model import INO_BITS, Inode
from curve_storage.fs.protocol.requests.invalidations import CACHE_SECONDS, HOLD_SECONDS, WatchInvalidations
from curve_storage.fuse.request import Request
from curve_storage.telemetry import logs

UNCACHED_REPLIES: Final = 64
"""The number of GETATTR replies for an inode that are not cached after it was invalidated.

If another mount keeps changing the inode, its further changes then need not wait for this one.
"""
UNCACHED_NAMES_SECONDS: Final = 30.0
"""Seconds for which names are not cached where the mount has had to wait for their timeout."""
_SLOW_INVALIDATION_SECONDS: Final = 0.05
"""Seconds after which an invalidation continues in the background, so that it does not delay later ones."""
_ALL_DIRECTORIES: Final = 0
_MAX_ACL_INODES: Final = 65536
_RETRY_SECONDS: Final = 0.25
_NEVER: Final = float("-inf")

_log = logs.get("files")

NameKey = tuple[int, bytes]
"""The inode number of a directory, and a name in it."""


class _CachedName:
    """A name that the kernel may use until the monotonic time `until`.

    An invalidation concerns it only if `sent_at` is no later than its own start. A newer name shows the change already.
    """

    def __init__(self, ino: int, sent_at: float, until: float) -> None:
        self.ino = ino
        self.sent_at = sent_at
        self.until = until


class _SentInode:
    """The last attributes that the kernel has received for an inode. Times are monotonic.

    Attributes:
        until: When the kernel stops using the attributes or the ACL. _NEVER means that there is nothing to invalidate.
        used_at: When the record was last touched. HOLD_SECONDS later, all that it describes has expired.
        no_xattrs_until: Until when the inode is known to have no extended attributes, unless `had_xattrs` is set.
        uncached_replies: The number of GETATTR replies that are still not to be cached.
    """

    def __init__(self) -> None:
        self.size = 0
        self.used_at = self.until = self.no_xattrs_until = _NEVER
        self.had_xattrs = False
        self.uncached_replies = 0


class _PollState:
    """How far a mount has followed the invalidations of one partition.

    Attributes:
        term: The Raft term of the leader that sent the latest invalidation.
        number: The number of that invalidation.
        tasks: The invalidations that the leader does not know to be finished, each with its remaining inodes.
    """

    def __init__(self) -> None:
        self.term = 0
        self.number = 0
        self.tasks: dict[asyncio.Task[None], set[int]] = {}


class KernelCache:
    """Decides for how long the kernel may cache names and attributes, and invalidates them.

    A request calls `begin` before it asks for metadata, and passes the result in as `reply`. `inherited` means that the
    kernel may still use the replies of an earlier data process.
    """

    def __init__(self, filesystem: Filesystem, *, inherited: bool) -> None:
        self.can_expire_names = True
        self._files = filesystem
        self._now = filesystem.clock.monotonic
        self._inherited_until = self._now() + HOLD_SECONDS if inherited else _NEVER
        self._invalidated_at = _NEVER
        """When the last invalidation of any inode, or the last rename, occurred. Older requests are not cached."""
        self._names: OrderedDict[NameKey, _CachedName] = OrderedDict()
        self._names_of: dict[int, set[NameKey]] = {}
        """For each inode, its keys in `_names`."""
        self._inodes: OrderedDict[int, _SentInode] = OrderedDict()
        self._with_acl: OrderedDict[int, None] = OrderedDict()
        """The inodes whose ACL the kernel has received. It keeps an ACL for longer than `_inodes` keeps a record."""
        self._uncached_until: dict[int, float] = {}
        """For each directory, until when its names are not cached."""
        self._watch_until: dict[int, float] = {}
        """For each partition that is being polled for invalidations, until when that must continue."""
        self._pending = PendingReplies(self._now, self._on_late)
        self._late_until: dict[int, float] = {}
        """The inodes of late replies, each with the time until which the polls ask the leader to hold it."""

    # ---- Replies to the kernel

    def begin(self, request: Request) -> KernelReply:
        """Return a record for the reply to a FUSE request, to be passed to `cache_name` and `cache_attributes`.

        The reply is not cacheable in two cases:

        - The kernel has resent the request after a restart of the data process. The metaserver answers a repeated
          command with its original reply, which may be outdated by now.
        - The thread is outside the mount's PID namespace, so its ID is 0. The mount cannot watch such a thread to find
          out when it has processed the reply.
        """
        self._pending.on_request(request.pid)
        return KernelReply(request.pid, self._now(), is_cacheable=request.pid != 0 and not request.resent)

    def is_current(self, since: float) -> bool:
        """Return whether cacheable metadata that was requested at the monotonic time `since` is still up to date.

        If so, no other mount has completed a change of its inodes since then. Changes by this mount are not detected.
        """
        return self._invalidated_at < since and self._now() < since + CACHE_SECONDS

    def _timeout(self, reply: KernelReply, now: float) -> float:
        """Return the seconds for which the kernel may cache a reply, which count from the start of its request."""
        # A reply that was in flight during an invalidation may be older than it.
        if not reply.is_cacheable or reply.since <= self._invalidated_at:
            return 0.0
        return max(0.0, reply.since + CACHE_SECONDS - now)

    def _on_late(self, inos: list[int]) -> None:
        """Assume that the kernel starts the timeouts of these inodes and their names now."""
        now = self._now()
        until = now + HOLD_SECONDS
        for ino in inos:
            self._late_until[ino] = until
            # _NEVER means that the attributes were not cacheable, or are being invalidated already.
            if (sent := self._track(ino, now)).until != _NEVER:
                sent.until = until
            for key in self._names_of.get(ino, ()):
                self._names[key].until = until
                self._names.move_to_end(key)

    def _track(self, ino: int, now: float) -> _SentInode:
        """Return an inode's record, creating it if necessary, and drop the records that have been unused for long."""
        sent = self._inodes.pop(ino, None) or _SentInode()
        sent.used_at = now
        self._inodes[ino] = sent
        while next(iter(self._inodes.values())).used_at < now - HOLD_SECONDS:
            self._inodes.popitem(last=False)
        return sent

    def cache_attributes(self, inode: Inode, reply: KernelReply, *, is_getattr: bool = False) -> float:
        """Record that the kernel is sent an inode's attributes, and return the seconds for which it may cache them."""
        now = self._now()
        sent = self._track(inode.ino, now)
        timeout = self._timeout(reply, now)
        self._pending.add(reply, inode.ino, now)
        sent.size = inode.size
        # `has_no_xattrs` must never hide an ACL, or the kernel would check only the mode and could grant too much. This
        # reply may be older than one that showed an ACL, so `had_xattrs` is never cleared.
        sent.had_xattrs = sent.had_xattrs or inode.xattr_list_size > 0
        if timeout:
            sent.until = now + HOLD_SECONDS
            sent.no_xattrs_until = now + timeout
        # The kernel drops a cached ACL when the attributes have expired and it sends GETATTR. Any other reply would
        # renew the attributes, and with them an old ACL. So only GETATTR replies are cached if there may be an ACL.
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
        return 0 if sent is None else sent.size

    def has_no_xattrs(self, ino: int) -> bool:
        """Return whether an inode is known to have no extended attributes. `ls -l` asks for those of every entry."""
        sent = self._inodes.get(ino)
        return sent is not None and not sent.had_xattrs and self._now() < sent.no_xattrs_until

    def on_xattr_set(self, ino: int) -> None:
        """Record that this mount has set an extended attribute, which replies in flight may not show yet."""
        self._track(ino, self._now()).had_xattrs = True

    def on_acl_requested(self, ino: int, *, exists: bool) -> None:
        """Record that the kernel caches an inode's ACL or its absence.

        Call this before the query for the ACL, so that an invalidation during it does not skip the inode, and again
        after it, when `exists` is known.
        """
        now = self._now()
        self._track(ino, now).until = now + HOLD_SECONDS
        if exists:
            self._with_acl[ino] = None
            if len(self._with_acl) > _MAX_ACL_INODES:
                self._with_acl.popitem(last=False)

    def cache_name(self, parent: int, name: bytes, ino: int, reply: KernelReply) -> float:
        """Record that the kernel is sent a directory entry, and return the seconds for which it may cache it."""
        now = self._now()
        uncached = self._uncached_until
        if uncached and now < max(uncached.get(parent, _NEVER), uncached.get(_ALL_DIRECTORIES, _NEVER)):
            return 0.0
        # The kernel uses the name's former inode until it has processed this reply, so that record must stay. There is
        # only one record per name, so the new inode cannot be tracked, and must not be cached.
        former = self._names.get((parent, name))
        if former is not None and former.ino != ino and now < former.until:
            return 0.0
        timeout = self._timeout(reply, now)
        if timeout:
            # `_expire` may have to wait until the name's record ends, so it ends as early as is safe. The record of
            # attributes can end later, because invalidating those does not wait for it.
            self._add((parent, name), _CachedName(ino, now, reply.since + HOLD_SECONDS))
            # Drop the expired records, which are at the front.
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

    def on_renamed(self, source: NameKey, target: NameKey, *, exchange: bool) -> int:
        """Record a rename in this mount, and return the moved inode, or 0 if its name is not cached.

        The kernel moves the cached name and keeps its timeout.
        """
        # A lookup in flight would renew the moved name, but be tracked under the old one.
        self._invalidated_at = self._now()
        moved = self.forget(source)
        replaced = self.forget(target)
        if moved is not None:
            self._add(target, moved)
        if exchange and replaced is not None:
            self._add(source, replaced)
        return 0 if moved is None else moved.ino

    # ---- Invalidations

    def watch(self, metadata: MetadataClient, partition_ino: int) -> None:
        """Poll a partition for invalidations during the next HOLD_SECONDS. An idle mount therefore sends nothing."""
        is_watching = partition_ino in self._watch_until
        self._watch_until[partition_ino] = self._now() + HOLD_SECONDS
        if not is_watching:
            self._files.start(self._poll(metadata, partition_ino))

    async def _poll(self, metadata: MetadataClient, partition_ino: int) -> None:
        poll = partial(self._poll_once, metadata, partition_ino, _PollState())
        await repeat(
            "kernel invalidations",
            poll,
            interval=0.0,
            retry=Backoff(_RETRY_SECONDS, _RETRY_SECONDS),
            log=_log,
            failure="failed to invalidate metadata in the kernel; changes by other mounts wait until it expires",
        )
        del self._watch_until[partition_ino]

    async def _poll_once(self, metadata: MetadataClient, partition_ino: int, state: _PollState) -> None:
        """Wait for the next invalidations of a partition, and start to apply them."""
        if metadata.calls.fatal_error is not None:
            raise StopRepeating
        tasks = state.tasks
        late = self._late_inodes(partition_ino)
        # Stop once all invalidations are acknowledged, and the kernel can no longer use any reply from this partition.
        if not (tasks or late or self._now() < self._watch_until[partition_ino]):
            raise StopRepeating
        try:
            for finished in [each for each in tasks if each.done()]:
                del tasks[finished]
                finished.result()
            query = WatchInvalidations(state.term, state.number, [ino for inos in tasks.values() for ino in inos], late)
            reply = await metadata.query_partition(partition_ino, query)
            # Each leader restarts the numbering of invalidations.
            if reply.term != state.term:
                state.term = reply.term
                state.number = 0
            # The number is 0 if the poll has ended without an invalidation.
            if reply.number:
                state.number = reply.number
                unfinished = {*reply.attributes, *reply.names}
                task = self._files.start(self.invalidate(reply.attributes, reply.names, unfinished))
                tasks[task] = unfinished
                await asyncio.wait([task], timeout=_SLOW_INVALIDATION_SECONDS)
        except (Exception, asyncio.CancelledError):
            # A failed invalidation must not be acknowledged. Term 0 is no leader's, so the next poll acknowledges
            # nothing, and the leader sends all unacknowledged ones again.
            state.term = 0
            state.number = 0
            if metadata.calls.fatal_error is not None:
                raise StopRepeating from None
            raise

    def _late_inodes(self, partition_ino: int) -> list[int]:
        now = self._now()
        self._late_until = {ino: until for ino, until in self._late_until.items() if now < until}
        return [ino for ino in self._late_until if ino >> INO_BITS == partition_ino >> INO_BITS]

    async def invalidate(self, attributes: list[int], names: list[int], unfinished: set[int]) -> None:
        """Wait until the kernel has stopped using the attributes of some inodes and the names of others.

        Each inode is finished separately. A thread that gets no CPU time to process its reply thus delays only the
        changes of the inodes in that reply.

        Args:
            attributes: The numbers of the inodes whose attributes are stale.
            names: The numbers of the inodes whose names are stale.
            unfinished: Initially all of these inodes. Each is removed when it is done, so that a poll acknowledges it.
        """
        now = self._invalidated_at = self._now()
        # This process does not know what an earlier one has sent to the kernel, so wait until all of that has expired.
        if now < self._inherited_until:
            await asyncio.sleep(self._inherited_until - now)
        cached = [ino for ino in attributes if ino in self._inodes and self._now() < self._inodes[ino].until]
        for ino in cached:
            sent = self._inodes[ino]
            sent.until = sent.no_xattrs_until = _NEVER
            sent.uncached_replies = UNCACHED_REPLIES
        # The other inodes are not in the kernel's cache, so they are done.
        unfinished.intersection_update(cached + names)
        # A reply that the kernel has yet to process would undo the invalidation. Each round therefore takes the inodes
        # that are `ready`: those that are in none of these `replies`, or only in ones that have been processed by now.
        replies = self._pending.about(unfinished)
        try:
            while unfinished:
                ready = await self._pending.wait_for_any(unfinished, replies)
                for ino in cached:
                    if ino in ready:
                        self._files.kernel.invalidate_attributes(ino)
                await self._invalidate_names(now, [each for each in names if each in ready])
                unfinished.difference_update(ready)
        except OSError:
            # The next attempt must not take these attributes for invalidated.
            for ino in cached:
                self._track(ino, self._now()).until = self._now() + HOLD_SECONDS
            raise

    async def _invalidate_names(self, time: float, inos: list[int]) -> None:
        # A rename in this mount can move a name while the kernel waits for the lock of its directory. The record then
        # has a new key, under which the next round finds it.
        while stale := self._names_sent_until(time, inos):
            await self._expire(stale)
            for key, name in stale.items():
                if self._names.get(key) is name:
                    self.forget(key)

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
        # Such a long wait suggests the deadlock above. Names that are not cached cannot cause it again.
        if self._now() - started > CACHE_SECONDS / 2:
            self._stop_caching([parent for parent, _ in names])
        if expiring.done():
            expiring.result()

    def _stop_caching(self, directories: list[int]) -> None:
        now = self._now()
        self._uncached_until = {ino: until for ino, until in self._uncached_until.items() if now < until}
        self._uncached_until.update(dict.fromkeys(directories, now + UNCACHED_NAMES_SECONDS))
