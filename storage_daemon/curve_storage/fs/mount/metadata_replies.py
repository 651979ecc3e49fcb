"""Encode the replies that give names or attributes to the kernel, and record what the kernel learns from them.

`caching` is the result of `KernelCache.begin` for the request. It determines how long the kernel may cache the reply.

`moved` tracks under which parent the kernel knows each directory, because another mount can move it. `statistics`
counts requests by quota directory. `with_mapped_data` counts the holes of a file as data if mmap(2) may have filled
them.
"""

from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.mount import replies
from curve_storage.fs.mount.directory_statistics import DirectoryStatistics
from curve_storage.fs.mount.kernel_cache import KernelCache
from curve_storage.fs.mount.moved_directories import MovedDirectories
from curve_storage.fs.mount.pending_replies import KernelReply
from curve_storage.fs.protocol.model import Inode


class MetadataReplies:
    """Encodes inodes for the kernel, and informs the objects that track what the kernel has received."""

    def __init__(
        self, files: Filesystem, cache: KernelCache, moved: MovedDirectories, statistics: DirectoryStatistics
    ) -> None:
        self._files = files
        self._cache = cache
        self._moved = moved
        self._statistics = statistics

    def entry(self, parent: int, name: bytes, inode: Inode, caching: KernelReply) -> bytes:
        """Encode a name in the directory `parent` together with its inode."""
        self._statistics.on_sent(inode)
        if inode.is_directory:
            self._moved.parents[inode.ino] = parent
        attributes_timeout = self._cache.cache_attributes(inode, caching)
        name_timeout = self._cache.cache_name(parent, name, inode.ino, caching)
        return replies.entry(self._files.with_mapped_data(inode), name_timeout, attributes_timeout)

    def attributes(self, inode: Inode, caching: KernelReply, *, is_getattr: bool) -> bytes:
        """Encode the reply to GETATTR or SETATTR."""
        self._statistics.on_sent(inode)
        # The kernel may have this directory under a former parent. Its next GETATTR is the chance to correct that.
        if inode.is_directory and self._moved.may_have_moved(inode):
            caching.is_cacheable = False
        if not is_getattr:
            self._cache.on_attributes_set(inode)
        timeout = self._cache.cache_attributes(inode, caching, is_getattr=is_getattr)
        return replies.attributes(self._files.with_mapped_data(inode), timeout)
