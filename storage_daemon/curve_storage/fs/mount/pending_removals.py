"""Correct the kernel's link count of a file whose attributes are read while one of its hard links is removed.

When the kernel processes the reply to an unlink, or to a rename that replaces a name, it decrements its own link count
of the file. If it has already received the new count through another name, its count is then too low. At 0, link(2)
fails with ENOENT without asking the mount. The remedy depends on when a reply shows the effect of the removal:

- Before the removal is answered. That answer then waits until the file's other names have been invalidated, so that the
  next use of one brings the right count. The reply itself must not wait for the removal: the kernel would discard it as
  outdated, and check permissions with older attributes.
- Afterwards. The reply waits for the moment in which the kernel processes the removal.

The effect is recognized by the file's ctime, which a removal sets to its own time. It is missed if the file has changed
again, if the removal was resent to a new data process, or if a rename replaces a name that is not cached. The count is
then too low until the cached name times out. A link(2) that overlaps the removal can also still fail.

The kernel locks the directory during a removal, so another name in the same directory cannot be invalidated. The answer
then waits until that name has timed out, for at most HOLD_SECONDS.
"""

from collections import OrderedDict
from contextlib import suppress
from typing import Final

from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.mount.cached_names import NameKey
from curve_storage.fs.mount.kernel_cache import KernelCache
from curve_storage.fs.mount.pending_replies import KernelReply
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.directories import Remove, Rename
from curve_storage.fuse.request import Request

_MAX_REMOVALS: Final = 4096
"""The maximum number of tracked removals. Beyond it, the oldest is forgotten."""


class _Removal:
    """The progress of an unlink, or of a rename that replaces a directory entry.

    Attributes:
        name: The directory entry that is removed or replaced.
        ino: The file that loses the name, or 0 if that is not known yet. A rename must know it from the start, because
            it also sets the ctime of the file that it moves.
        was_shown: Whether the kernel has been sent the new link count before the answer.
        processed_by: The monotonic time at which the kernel was first found to have processed the answer.
    """

    def __init__(self, name: NameKey, ino: int, reply: KernelReply) -> None:
        self.name = name
        self.ino = ino
        self.reply = reply
        self.was_shown = False
        self.is_answered = False
        self.processed_by = float("inf")


class PendingRemovals:
    """Runs the commands that can remove a name, and tracks them until the kernel has processed their replies."""

    def __init__(self, filesystem: Filesystem, cache: KernelCache) -> None:
        self._metadata = filesystem.metadata
        self._now = filesystem.clock.monotonic
        self._cache = cache
        self._by_time: OrderedDict[int, _Removal] = OrderedDict()

    async def execute(self, request: Request, command: Remove | Rename) -> list[int]:
        """Run an unlink or a rename, and return the inodes that have lost their last link.

        If there are none, the FUSE reply must be sent before the event loop runs anything else.
        """
        removal = self._track(request, command)
        try:
            reply = await self._metadata.execute(command.parent, command, request.fuse_request_id)
        except BaseException:
            self._by_time.pop(command.time, None)
            raise
        if removal is None or reply.unlinked:
            self._by_time.pop(command.time, None)
            return reply.unlinked
        if removal.was_shown:
            # The kernel drops this name by itself, and has locked its directory against an invalidation.
            self._cache.names.forget(removal.name)
            # The removal has succeeded even if this fails.
            with suppress(OSError):
                await self._cache.invalidate([], [removal.ino], {removal.ino})
        removal.is_answered = True
        # A reply is watched under an inode that it concerns, and only the directory is always known.
        self._cache.watch(removal.reply, command.parent)
        return []

    def _track(self, request: Request, command: Remove | Rename) -> _Removal | None:
        """Record a command, unless it is a rename that is not known to replace a name."""
        if isinstance(command, Rename):
            name = (command.new_parent, command.new_name)
            ino = self._cache.names.inode_of(name)
            if not ino or command.exchange:
                return None
        else:
            name = (command.parent, command.name)
            ino = 0
        removal = _Removal(name, ino, self._cache.begin(request))
        self._by_time[command.time] = removal
        if len(self._by_time) > _MAX_REMOVALS:
            self._by_time.popitem(last=False)
        return removal

    async def before_attributes(self, inode: Inode, caching: KernelReply) -> None:
        """Delay a reply with attributes, or make it uncacheable, if it shows the effect of a pending removal."""
        removal = self._by_time.get(inode.ctime)
        if removal is None or inode.is_directory or not inode.links or removal.ino not in (0, inode.ino):
            return
        if removal.is_answered:
            await self._cache.wait_until_processed(removal.reply)
            removal.processed_by = min(removal.processed_by, self._now())
        else:
            removal.ino = inode.ino
            removal.was_shown = True
        # Only a request that begins after the decrement corrects the count, so no earlier one may renew a name.
        if removal.was_shown and caching.since <= removal.processed_by:
            caching.is_cacheable = False
