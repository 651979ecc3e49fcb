"""Decide for how long the kernel may cache names and attributes, and invalidate them when other mounts change them.

The metaserver delays its reply to a change until each mount that may have cached the inode has run `invalidate`. The
kernel cannot be asked what it has cached, so `KernelCache` records what it has recently sent. Missing names and
listings are not cached by the kernel.

The kernel may cache a reply for CACHE_SECONDS (1 s), counted from the start of the request. However, it starts the
timeout only when the application's thread next runs and *processes* the reply. The metaserver and this module allow for
that delay by assuming HOLD_SECONDS (1.25 s). For example:

    0.0 s   The request starts.
    0.3 s   The reply is sent, with a timeout of 0.7 s.
    0.4 s   The thread processes it, so the kernel uses it until 1.1 s, which is within HOLD_SECONDS.

If the thread ran only at 0.9 s, the kernel would use the reply until 1.6 s. Such a reply is *late*. Its records here
are then extended, and the metaserver is asked to keep sending invalidations for its inodes.

The kernel also caches an inode's access control list (ACL), which is an extended attribute. That cache has no timeout
of its own: the kernel drops an ACL only when the inode's attributes have expired and it sends GETATTR. If other
replies, such as that to LOOKUP, kept renewing the attributes, an old ACL could stay forever. For an inode that may have
an ACL, only the reply to GETATTR is therefore cached.
"""

import asyncio
from collections import OrderedDict
from typing import Final

from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.mount.cached_names import CachedNames, NameKey
from curve_storage.fs.mount.pending_replies import KernelReply, PendingReplies
from curve_storage.fs.protocol.model import INO_BITS, Inode
from curve_storage.fs.protocol.requests.invalidations import CACHE_SECONDS, HOLD_SECONDS
from curve_storage.fuse.request import Request

UNCACHED_REPLIES: Final = 64
"""The number of GETATTR replies that are not cached after an inode was invalidated, unless it is an open file.

If another mount keeps changing the inode, its further changes then need not wait for this one.
"""
_MAX_ACL_INODES: Final = 65536
_NEVER: Final = float("-inf")


class _SentInode:
    """The last attributes that the kernel has received for an inode. Times are monotonic.

    Attributes:
        cached_until: When the kernel stops using the attributes or the ACL, at the latest.
        used_at: When the record was last touched. HOLD_SECONDS later, all that it describes has expired.
        no_xattrs_until: Until when the inode is known to have no extended attributes, unless `had_xattrs` is set.
        had_xattrs: It has been seen with extended attributes. This is never cleared, because replies can arrive out of
            order, and overlooking an ACL would make the kernel check only the mode and perhaps grant too much.
        uncached_replies: The number of GETATTR replies that are still not to be cached.
        ownership: The last `Inode.ownership`, or None if no attributes have been sent.
        uncached_names_until: Until when its names are not cached, because another mount has changed its ownership.
    """

    def __init__(self) -> None:
        self.size = 0
        self.used_at = self.cached_until = self.no_xattrs_until = _NEVER
        self.had_xattrs = False
        self.uncached_replies = 0
        self.ownership: tuple[int, int, int] | None = None
        self.uncached_names_until = _NEVER

    @property
    def was_cacheable(self) -> bool:
        """Whether the kernel has been allowed to cache anything since the inode's last invalidation began."""
        return self.cached_until != _NEVER

    def on_invalidation(self) -> None:
        self.cached_until = self.no_xattrs_until = _NEVER
        self.uncached_replies = UNCACHED_REPLIES


class KernelCache:
    """Decides for how long the kernel may cache names and attributes, and invalidates them.

    A request calls `begin` before it asks for metadata, and passes the result in as `reply`. `inherited` means that the
    kernel may still use the replies of an earlier data process.
    """

    def __init__(self, filesystem: Filesystem, *, inherited: bool) -> None:
        self.names = CachedNames(filesystem)
        self._files = filesystem
        self._now = filesystem.clock.monotonic
        self._inherited_until = self._now() + HOLD_SECONDS if inherited else _NEVER
        self._invalidated_at = _NEVER
        """When the last invalidation of any inode, or the last rename, occurred. Older requests are not cached."""
        self._inodes: OrderedDict[int, _SentInode] = OrderedDict()
        self._with_acl: OrderedDict[int, None] = OrderedDict()
        """The inodes whose ACL the kernel has received. It keeps an ACL for longer than `_inodes` keeps a record."""
        self._pending = PendingReplies(self._now, self._on_late)
        """The replies that the kernel may not have processed yet."""
        self._late_until: dict[int, float] = {}
        """The inodes of late replies, each with the time until which it is reported to the metaserver."""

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
            sent = self._track(ino, now)
            # Nothing needs extending if the reply had a timeout of 0, or if an invalidation has begun. The latter
            # waits until the kernel has processed the reply, and then drops the attributes.
            if sent.was_cacheable:
                sent.cached_until = until
            self.names.extend(ino, until)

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
        # Another mount may have the file's *delegation*, the right to delay its writes, so the size may be outdated.
        # A directory listing returns such an inode without waiting for those writes. With a timeout of 0, the kernel
        # asks again before it uses the attributes.
        is_delegated = inode.delegated_to != 0 and inode.is_delegated_elsewhere(self._files.metadata.session)
        timeout = 0.0 if is_delegated else self._timeout(reply, now)
        self._pending.add(reply, inode.ino, now)
        sent.size = inode.size
        # The kernel discards the attributes of a reply that overlaps an invalidation or another reply. It would still
        # cache the name, and so keep the old owner. Let it look the inode up before each use for a while instead.
        ownership = inode.ownership
        if sent.ownership is not None and sent.ownership != ownership:
            sent.uncached_names_until = now + HOLD_SECONDS
        sent.ownership = ownership
        sent.had_xattrs = sent.had_xattrs or inode.xattr_list_size > 0
        if timeout:
            sent.cached_until = now + HOLD_SECONDS
            sent.no_xattrs_until = now + timeout
        # Only GETATTR makes the kernel drop an old ACL, so no other reply may renew the attributes.
        may_have_acl = sent.had_xattrs or inode.ino in self._with_acl
        return 0.0 if may_have_acl and not is_getattr else timeout

    def watch(self, reply: KernelReply, ino: int) -> None:
        """Track a reply without attributes until the kernel has processed it. Invalidations of `ino` wait for that."""
        self._pending.add(reply, ino, self._now())

    async def wait_until_processed(self, reply: KernelReply) -> None:
        """Wait until the kernel has processed a reply that was passed to `cache_attributes` or `watch`."""
        await self._pending.wait_for_any(set(reply.inos), [reply])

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

    def cached_size(self, ino: int) -> int:
        """Return the file size that the kernel has cached, or 0 if an invalidation may have made it discard that."""
        sent = self._inodes.get(ino)
        return sent.size if sent is not None and sent.was_cacheable else 0

    def has_no_xattrs(self, ino: int) -> bool:
        """Return whether an inode is known to have no extended attributes. `ls -l` asks for those of every entry."""
        sent = self._inodes.get(ino)
        return sent is not None and not sent.had_xattrs and self._now() < sent.no_xattrs_until

    def on_attributes_set(self, inode: Inode) -> None:
        """Record an inode's ownership after this mount's SETATTR, so that its names can still be cached.

        The kernel never discards the reply to SETATTR, so it needs no further lookup. Call this before
        `cache_attributes`, which would otherwise take a new owner for another mount's change.
        """
        self._track(inode.ino, self._now()).ownership = inode.ownership

    def on_xattr_set(self, ino: int) -> None:
        """Record that this mount has set an extended attribute, which replies in flight may not show yet."""
        self._track(ino, self._now()).had_xattrs = True

    def on_acl_requested(self, ino: int, *, exists: bool) -> None:
        """Record that the kernel caches an inode's ACL or its absence.

        Call this before the query for the ACL, so that an invalidation during it does not skip the inode, and again
        after it, when `exists` is known.
        """
        now = self._now()
        self._track(ino, now).cached_until = now + HOLD_SECONDS
        if exists:
            self._with_acl[ino] = None
            if len(self._with_acl) > _MAX_ACL_INODES:
                self._with_acl.popitem(last=False)

    def cache_name(self, parent: int, name: bytes, ino: int, reply: KernelReply) -> float:
        """Record that the kernel is sent a directory entry, and return the seconds for which it may cache it.

        Call `cache_attributes` first, because it detects a change of the inode's ownership.
        """
        now = self._now()
        sent = self._inodes.get(ino)
        has_new_ownership = sent is not None and now < sent.uncached_names_until
        may_cache = not has_new_ownership and self.names.may_cache(parent, name, ino, now)
        timeout = self._timeout(reply, now) if may_cache else 0.0
        if timeout:
            # Invalidating a name may have to wait until its record ends, so that ends as early as is safe. The record
            # of attributes simply ends HOLD_SECONDS from now, because nothing waits for it.
            self.names.on_sent((parent, name), ino, now=now, until=reply.since + HOLD_SECONDS)
        else:
            self.names.on_sent_uncached((parent, name), ino)
        return timeout

    def on_renamed(self, source: NameKey, target: NameKey, *, exchange: bool) -> int:
        """Record a rename in this mount, and return the moved inode, or 0 if its name is not cached."""
        # A lookup in flight would renew the moved name, but be tracked under the old one.
        self._invalidated_at = self._now()
        return self.names.on_renamed(source, target, exchange=exchange)

    # ---- Invalidations

    def late_inodes(self, partition_ino: int) -> list[int]:
        """Return the inodes of late replies that the kernel may still use, in the partition of `partition_ino`."""
        now = self._now()
        self._late_until = {ino: until for ino, until in self._late_until.items() if now < until}
        return [ino for ino in self._late_until if ino >> INO_BITS == partition_ino >> INO_BITS]

    async def invalidate(self, attribute_inos: list[int], name_inos: list[int], unfinished: set[int]) -> None:
        """Wait until the kernel has stopped using the attributes of some inodes and the names of others.

        Each inode is finished separately. A thread that gets no CPU time to process its reply thus delays only the
        changes of the inodes in that reply.

        Args:
            unfinished: Initially all of these inodes. Each is removed when it is done, so that the caller can
                acknowledge it to the metaserver.
        """
        started = self._invalidated_at = self._now()
        # This process does not know what an earlier one has sent to the kernel, so wait until all of that has expired.
        if started < self._inherited_until:
            await asyncio.sleep(self._inherited_until - started)
        cached_inos = self._take_cached_attributes(attribute_inos)
        # The other inodes are not in the kernel's cache, so they are done.
        unfinished.intersection_update(cached_inos + name_inos)
        try:
            await self._invalidate_after_replies(cached_inos, name_inos, unfinished, started)
        except OSError:
            # The next attempt must not take these attributes for invalidated.
            for ino in cached_inos:
                self._track(ino, self._now()).cached_until = self._now() + HOLD_SECONDS
            raise

    def _take_cached_attributes(self, inos: list[int]) -> list[int]:
        """Return those of the inodes whose attributes the kernel may be using, and record them as invalidated."""
        cached_inos = [ino for ino in inos if ino in self._inodes and self._now() < self._inodes[ino].cached_until]
        for ino in cached_inos:
            self._inodes[ino].on_invalidation()
        return cached_inos

    async def _invalidate_after_replies(
        self, attribute_inos: list[int], name_inos: list[int], unfinished: set[int], started: float
    ) -> None:
        """Invalidate each inode as soon as the kernel has processed the earlier replies about it.

        A reply that the kernel processed after the invalidation would put the old metadata back.
        """
        earlier_replies = self._pending.about(unfinished)
        while unfinished:
            ready = await self._pending.wait_for_any(unfinished, earlier_replies)
            for ino in attribute_inos:
                if ino in ready:
                    self._files.kernel.invalidate_attributes(ino)
            await self.names.invalidate([ino for ino in name_inos if ino in ready], changed_at=started)
            unfinished.difference_update(ready)
