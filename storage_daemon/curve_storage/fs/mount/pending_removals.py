"""Keep the kernel from counting the removal of a hard link twice.

When the kernel processes the reply to an unlink, or to a rename that replaces a name, it decrements its own link count
of the file. If it has already received the new count through another of the file's names, its count is then too low.
At 0, link(2) fails with ENOENT without asking the mount. A reply that shows the effect of a removal is corrected:

- While the removal is unanswered, the reply gets the former count. It must not wait for the removal, because the kernel
  then discards all its attributes, and would check permissions with old ones.
- After the answer, the kernel may already have decremented its count. The reply waits for the moment that this takes.

The effect is recognized by the file's ctime, which a removal sets to its own time. It is missed if the file has changed
again, or if the removal was resent to a new data process. The kernel's next lookup then corrects the count.
"""

from collections import OrderedDict
from typing import Final

from msgspec.structs import replace

from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.mount.kernel_cache import KernelCache
from curve_storage.fs.mount.pending_replies import KernelReply
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.directories import Remove, Rename
from curve_storage.fuse.request import Request

_MAX_REMOVALS: Final = 4096
"""The number of recent removals that are remembered. Nearly all of them have been processed."""


class _Removal:
    """An unlink or a rename that removes a name of the file `ino`.

    A rename also sets the ctime of the file that it moves. An unlink changes only one file, so its `ino` is None.
    """

    def __init__(self, ino: int | None, reply: KernelReply) -> None:
        self.ino = ino
        self.reply = reply
        self.is_answered = False


class PendingRemovals:
    """Runs the commands that can remove a name, and tracks them until the kernel has processed their replies."""

    def __init__(self, filesystem: Filesystem, cache: KernelCache) -> None:
        self._metadata = filesystem.metadata
        self._cache = cache
        self._by_time: OrderedDict[int, _Removal] = OrderedDict()

    async def execute(self, request: Request, command: Remove | Rename) -> list[int]:
        """Run a command, and return the inodes that have lost their last link.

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
        else:
            removal.is_answered = True
            # A reply is watched under an inode that it concerns, and only the directory is always known.
            self._cache.watch(removal.reply, command.parent)
        return reply.unlinked

    def _track(self, request: Request, command: Remove | Rename) -> _Removal | None:
        """Record a command, unless it is a rename that is not known to replace a name."""
        replaced: int | None = None
        if isinstance(command, Rename):
            replaced = self._cache.names.inode_of((command.new_parent, command.new_name))
            if not replaced or command.exchange:
                return None
        removal = _Removal(replaced, self._cache.begin(request))
        self._by_time[command.time] = removal
        if len(self._by_time) > _MAX_REMOVALS:
            self._by_time.popitem(last=False)
        return removal

    async def with_kernel_links(self, inode: Inode) -> Inode:
        """Return the inode to send to the kernel, with a link count that is right after the kernel's own decrement."""
        removal = self._by_time.get(inode.ctime)
        if removal is None or inode.is_directory or not inode.links or removal.ino not in (None, inode.ino):
            return inode
        if not removal.is_answered:
            return replace(inode, links=inode.links + 1)
        await self._cache.wait_until_processed(removal.reply)
        return inode
