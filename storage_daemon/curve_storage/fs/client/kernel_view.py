"""Record what the kernel knows of one open file, in order to tell when its cached pages are outdated.

The kernel knows nothing of other mounts. `Inode.version` counts the changes of a file's content, so a version that the
kernel has neither fetched nor written itself is another mount's change. For example:

    Event                                   Inode.version   fetched_version   known_version
    The kernel fetches the attributes.      4               4                 4
    It writes, and the write is committed.  5               4                 5
    Another mount writes.                   6               4                 5
"""

from __future__ import annotations

from curve_storage.fs.protocol.model import Inode


class KernelView:
    """What the kernel knows of one open file.

    Attributes:
        page_versions: For each open handle, the version that the cached pages are known to have. It decides whether
            the pages survive the taking of a lock, and whether the next open keeps them.
        size: The file size up to which the cached pages hold content, and not the zero padding of the last page.
        fetched_mtime: The mtime in the attributes that the kernel has last fetched.
        fetched_version: The version in those attributes.
        known_version: The last version that the kernel has learned of from an open, GETATTR, SETATTR or its own write.
    """

    def __init__(self) -> None:
        self.page_versions: dict[int, int] = {}
        self.size = 0
        self.fetched_mtime = 0
        self.fetched_version = 0
        self.known_version = -1

    def on_fetched(self, inode: Inode) -> None:
        """Record that the kernel gets these attributes."""
        self.size = inode.size
        self.fetched_mtime = inode.mtime
        self.fetched_version = inode.version

    def on_own_change(self, version: int) -> None:
        """Record that a change that the kernel's pages already include has created this version.

        The recorded versions advance only from the one just before. If another mount has made a change in between, they
        stay behind, so that the pages are later found to be outdated.
        """
        if self.known_version == version - 1:
            self.known_version = version
        for handle, page_version in self.page_versions.items():
            if page_version == version - 1:
                self.page_versions[handle] = version

    def would_miss_change(self, inode: Inode) -> bool:
        """Return whether another mount has changed the content, but neither the size nor the mtime shows that."""
        is_changed = inode.version not in (self.fetched_version, self.known_version)
        return is_changed and inode.size == self.size and inode.mtime == self.fetched_mtime

    def has_pages_of(self, version: int) -> bool:
        """Return whether the cached pages are known to have exactly this version, for every handle."""
        return set(self.page_versions.values()) == {version}
