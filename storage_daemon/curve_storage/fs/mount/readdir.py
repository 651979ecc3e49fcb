"""Answer the kernel's READDIR and READDIRPLUS requests. The latter also returns the attributes of each entry.

Every entry of a directory has a *position*. The kernel reads a listing in pages, and asks for the entries after the
last position that it has received, starting with 0. "." and ".." have the positions 1 and 2. The other positions are
assigned downwards from a very large number, FIRST_POSITION. If that were 100, and the files a, b and c were created in
this order, the listing would be:

    Name      .   ..   c    b    a
    Position  1   2    98   99   100
"""

from typing import Final

from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.mount import replies
from curve_storage.fs.mount.kernel_cache import KernelCache
from curve_storage.fs.mount.metadata_replies import MetadataReplies
from curve_storage.fs.mount.pending_removals import PendingRemovals
from curve_storage.fs.mount.recent_listings import RecentListings
from curve_storage.fs.protocol.model import FIRST_POSITION
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS
from curve_storage.fs.protocol.requests.directories import (
    ListDirectory,
    ListReply,
)
from curve_storage.fuse import abi
from curve_storage.fuse.request import Request

_DOT: Final = 1
_DOT_DOT: Final = 2
_END_OF_LISTING: Final = FIRST_POSITION
"""The highest position, which no entry follows."""
_SHORT_ENTRY: Final = abi.DIRENT.size + 16
"""The bytes that an entry with a name of up to 16 bytes takes in a reply to READDIR."""


class DirectoryReader:
    """Lists directories, from `listings` if they were listed a moment ago, and otherwise from the metaserver."""

    def __init__(
        self,
        files: Filesystem,
        cache: KernelCache,
        listings: RecentListings,
        encoder: MetadataReplies,
        removals: PendingRemovals,
    ) -> None:
        self._files = files
        self._cache = cache
        self._listings = listings
        self._encoder = encoder
        self._removals = removals

    async def read(self, request: Request, ino: int, body: memoryview, plus: bool) -> bytes:
        """Return one page of a directory's listing, for READDIR or, with `plus`, for READDIRPLUS."""
        _, after, buffer_size = abi.IO_IN_START.unpack_from(body)
        if after >= _END_OF_LISTING:
            return b""
        # This records when the request began (`since`), and whether its reply may be cached.
        caching = self._cache.begin(request)
        recent_entries = self._listings.find(ino, after, limit=buffer_size // abi.DIRENT.size)
        if recent_entries is not None:
            # The kernel still has the attributes from the first listing, so none are encoded.
            page, _ = replies.listing(recent_entries, buffer_size, plus=plus, encode=None)
            return page
        reply = await self._files.metadata.query(ino, ListDirectory(ino, after, _entries_per_page(buffer_size, plus)))
        entries = self._entries_of(ino, after, reply)
        if plus:
            for _, _, _, inode in entries:
                if inode is None:
                    continue
                await self._removals.before_attributes(inode, caching)
                # The kernel adopts these attributes, which must not meet outdated pages of a file that is open here.
                if inode.ino in self._files.files:
                    await self._files.pages.drop_if_stale(inode)
        page, sent_count = replies.listing(
            entries, buffer_size, plus=plus, encode=lambda name, inode: self._encoder.entry(ino, name, inode, caching)
        )
        if caching.is_cacheable:
            is_last = reply.is_last and sent_count == len(entries)
            self._listings.add(ino, caching.since, after, entries[:sent_count], is_last=is_last)
        return page

    def _entries_of(self, ino: int, after: int, reply: ListReply) -> list[replies.ListingEntry]:
        """Return the (name, position, inode number, inode) of each entry that follows the position `after`."""
        assert reply.inode is not None
        entries: list[replies.ListingEntry] = []
        if after < _DOT:
            entries.append((b".", _DOT, ino, None))
        if after < _DOT_DOT:
            entries.append((b"..", _DOT_DOT, reply.inode.parent, None))
        for each in reply.entries:
            entries.append((each.name, each.position, each.inode.ino, self._files.local_view(each.inode)))
        if reply.is_last and reply.entries:
            # The kernel always asks for one more page. With this position, `read` can answer that without a query.
            last_name, _, last_ino, last_inode = entries[-1]
            entries[-1] = (last_name, _END_OF_LISTING, last_ino, last_inode)
        return entries


def _entries_per_page(buffer_size: int, plus: bool) -> int:
    """Return how many entries to request: as many as fit into the kernel's buffer if their names are short."""
    entry_size = _SHORT_ENTRY + (replies.ENTRY_SIZE if plus else 0)
    return max(1, min(buffer_size // entry_size, MAX_PAGE_ITEMS))
