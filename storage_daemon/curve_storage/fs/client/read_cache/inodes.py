"""The inodes, names, listings and slices that a mount has read under one read lease.

A read lease covers *ranges* of inode numbers in one quota directory. No mount can change an inode that it *protects*
without ending the lease first, so entries are never invalidated individually: the whole cache is dropped with the
lease. *Slices* say where the data of a file is.

The entries of a directory are ordered by their *position*. A listing is read in *pages*, each of which has up to
`limit` entries that follow the position `after`, and includes their inodes.
"""

import errno
from bisect import bisect_right
from operator import attrgetter
from typing import Final

from curve_storage.fs.protocol.model import MAX_NAME_LENGTH, ROOT_INO, Inode
from curve_storage.fs.protocol.requests.attributes import GetInode, GetXattr, XattrReply
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, InodeReply, Reply
from curve_storage.fs.protocol.requests.directories import ListDirectory, ListedEntry, ListingsReply, ListReply, Lookup
from curve_storage.fs.protocol.requests.read_leases import read_range_of
from curve_storage.fs.protocol.requests.slices import FILES_PER_GROUP, GetSlices, SlicesReply, SmallFilesReply

_BYTES_PER_INODE: Final = 600
"""The estimated bytes of memory for one inode."""
_BYTES_PER_NAME: Final = 150
"""The estimated bytes of memory for one name or one entry of a listing, in addition to the name's length."""
_MAX_PREFETCHED_FILES: Final = 8 * FILES_PER_GROUP
"""The number of small files whose slices are kept. The kernel caches their content after the first read."""
_NO_SUCH_NAME: Final = InodeReply(errno.ENOENT)
_POSITION: Final = attrgetter("position")


def is_leasable(inode: Inode) -> bool:
    """Return whether a read lease protects an inode, provided that it covers the inode's range and quota directory.

    The metaservers do not end read leases when the root directory or an unlinked inode changes. An inode under a
    *write lease* is changed locally by the mount that holds that lease, without asking them at all. So is a file
    with a *delegation*.
    """
    return inode.links > 0 and not inode.lease and not inode.delegated_to and inode.ino != ROOT_INO


def _size_of(reply: SlicesReply) -> int:
    return _BYTES_PER_INODE + sum([len(each.data) for _, each in reply.slices])


class CachedInodes:
    """The replies to earlier queries in one quota directory.

    The methods that add a reply take the `ranges` that were already leased when its query was sent. Any other inode may
    have changed while the reply was on its way.

    Attributes:
        memory_estimate: The estimated bytes of memory in use.
    """

    def __init__(self, quota_dir: int) -> None:
        self.by_ino: dict[int, Inode] = {}
        self.memory_estimate = 0
        self._quota_dir = quota_dir
        self._names: dict[int, dict[bytes, int]] = {}
        """For each directory, the inode number of each known name, or 0 if the name does not exist."""
        self._pages: dict[tuple[int, int, int], ListReply] = {}
        """The pages of incomplete listings, by the directory, the position and the limit of their query."""
        self._complete_listings: dict[int, list[ListedEntry]] = {}
        """The entries of each directory that is cached completely, in the order of their positions."""
        self._slices: dict[int, SlicesReply] = {}

    def answer(self, inode: Inode, query: object) -> Reply | None:
        """Return the reply to a query about a cached inode, or None if only the metaserver knows it."""
        if isinstance(query, GetInode):
            return InodeReply(inode=inode)
        if isinstance(query, Lookup):
            ino = self._resolve(inode.ino, query.name)
            if ino == 0:
                return _NO_SUCH_NAME
            child = None if ino is None else self.by_ino.get(ino)
            return None if child is None else InodeReply(inode=child)
        if isinstance(query, ListDirectory):
            entries = self._complete_listings.get(inode.ino)
            if entries is None:
                return self._pages.get((inode.ino, query.after, query.limit))
            start = bisect_right(entries, query.after, key=_POSITION)
            page = entries[start : start + query.limit]
            return ListReply(inode=inode, entries=page, is_last=len(page) < query.limit)
        # Only small files have their slices cached, so the cached reply answers just the query for the start of the
        # first chunk. It does not say which slices are shared with snapshots or clones, which `find_shared` asks for.
        if isinstance(query, GetSlices) and not (query.chunk or query.after or query.find_shared):
            return self._slices.get(inode.ino)
        # Extended attributes are not cached, but the inode shows if there are none. A query without a name lists them.
        if isinstance(query, GetXattr) and not inode.xattr_list_size:
            return XattrReply(0 if query.name is None else errno.ENODATA)
        return None

    def _resolve(self, directory: int, name: bytes) -> int | None:
        """Return the inode number of a name, 0 if the name does not exist, or None if that is unknown."""
        names = self._names.get(directory)
        ino = None if names is None else names.get(name)
        # A name that is too long is left to the metaserver, which fails with ENAMETOOLONG.
        if ino is None and directory in self._complete_listings and len(name) <= MAX_NAME_LENGTH:
            return 0
        return ino

    def add_inode(self, inode: Inode, ranges: frozenset[int]) -> Inode | None:
        """Cache an inode if the lease protects it, and return the cached copy or None."""
        if inode.quota_dir != self._quota_dir or read_range_of(inode.ino) not in ranges or not is_leasable(inode):
            return None
        # A cached copy never needs replacing, because the inode cannot have changed under the lease.
        known = self.by_ino.get(inode.ino)
        if known is None:
            known = self.by_ino[inode.ino] = inode
            self.memory_estimate += _BYTES_PER_INODE + len(inode.target)
        return known

    def add_name(self, directory: int, name: bytes, ino: int) -> None:
        """Cache the inode number that a name in a directory refers to or, with `ino` 0, that the name is missing.

        The directory must already have been cached when the name was looked up. Any change of its names changes the
        directory too, so the lease then protects them.
        """
        names = self._names.setdefault(directory, {})
        if name not in names:
            names[name] = ino
            self.memory_estimate += _BYTES_PER_NAME + len(name)

    def add_page(self, query: ListDirectory, reply: ListReply, ranges: frozenset[int]) -> None:
        """Cache the inodes and names of a listing, and the page itself if the lease protects all of them.

        A page that holds the whole directory also answers requests for other pages, and lookups of missing names.
        """
        # The names are protected if the directory is. The page also needs the inode of every entry to be protected.
        is_directory_protected = reply.inode is not None and self.add_inode(reply.inode, ranges) is not None
        is_page_protected = is_directory_protected
        for entry in reply.entries:
            if is_directory_protected:
                self.add_name(query.ino, entry.name, entry.inode.ino)
            known = self.add_inode(entry.inode, ranges)
            if known is None:
                is_page_protected = False
            else:
                # Share the cached copy, so that the inode takes memory only once.
                entry.inode = known
        if not is_page_protected or query.ino in self._complete_listings:
            return
        if reply.is_last and not query.after:
            self._complete_listings[query.ino] = reply.entries
        else:
            self._pages[query.ino, query.after, query.limit] = reply
        self.memory_estimate += _BYTES_PER_INODE + sum([_BYTES_PER_NAME + len(each.name) for each in reply.entries])

    def add_listings(self, reply: ListingsReply, ranges: frozenset[int]) -> None:
        """Cache the inodes, names and pages of several complete directory listings, as far as the lease covers them."""
        for listing in reply.listings:
            assert listing.inode is not None
            self.add_page(ListDirectory(listing.inode.ino, 0, MAX_PAGE_ITEMS), listing, ranges)

    def add_files(self, reply: SmallFilesReply, ranges: frozenset[int]) -> None:
        """Cache the inodes and slices of small files, and drop the slices that were added longest ago."""
        for file in reply.files:
            inode = None if file.inode is None else self.add_inode(file.inode, ranges)
            if inode is not None and inode.ino not in self._slices:
                self._slices[inode.ino] = file
                self.memory_estimate += _size_of(file)
        while len(self._slices) > _MAX_PREFETCHED_FILES:
            self.memory_estimate -= _size_of(self._slices.pop(next(iter(self._slices))))
