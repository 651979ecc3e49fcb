"""Answer a repeated listing, and lookups of missing names, from a listing that the kernel has just received.

`git status` lists each directory and then looks for a `.gitignore` in it, and the kernel caches neither. A listing is
repeated without the attributes of its entries, which the kernel still has.

A listing needs no lease to stay correct. The kernel caches its directory's attributes for CACHE_SECONDS, and during
that time another mount's change completes only after this mount has received an invalidation (see `kernel_cache`). Any
invalidation makes `is_current` false for all earlier listings. For this mount's own changes, the caller uses `forget`.

A listing is read in *pages*. Each entry has a *position*, which rises through the listing, and 0 precedes them all.

The kernel's own cache for listings is not used, because it notices a change only by the directory's mtime, which
programs such as rsync restore.
"""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable
from operator import itemgetter
from typing import Final

from curve_storage.fs.mount.replies import ListingEntry
from curve_storage.fs.protocol.model import MAX_NAME_LENGTH, ROOT_INO
from curve_storage.fs.protocol.requests.invalidations import CACHE_SECONDS

REUSE_SECONDS: Final = CACHE_SECONDS / 2
"""Seconds for which a listing is used. The next one then renews the kernel's attributes before they expire."""
MAX_ENTRIES: Final = 16384
"""The maximum number of entries in all listings together."""
_POSITION: Final = itemgetter(1)


class _Listing:
    """The pages of one directory, the first of which was requested at the monotonic time `since`."""

    def __init__(self, since: float) -> None:
        self.since = since
        self.entries: list[ListingEntry] = []
        self.is_complete = False
        self.names: set[bytes] = set()
        """The names in `entries`, for fast lookups. The set is filled by the first lookup that needs it."""


class RecentListings:
    """The directory listings that a mount has sent to the kernel within REUSE_SECONDS, kept for reuse.

    They answer repeated listings and lookups of missing names. `is_current` returns whether metadata that was requested
    at a given time is still up to date.
    """

    def __init__(self, now: Callable[[], float], is_current: Callable[[float], bool]) -> None:
        self._now = now
        self._is_current = is_current
        self._by_ino: OrderedDict[int, _Listing] = OrderedDict()
        self._count = 0

    def add(self, ino: int, since: float, after: int, page: list[ListingEntry], *, is_last: bool) -> None:
        """Remember a page of a directory's listing, which has the entries that follow the position `after`.

        `since` is the monotonic time at which the page was requested.
        """
        # The first page starts a new listing. That of the root directory is never kept, because its entries come from
        # all partitions.
        if not after and ino != ROOT_INO:
            self.forget(ino)
            self._by_ino[ino] = _Listing(since)
        listing = self._by_ino.get(ino)
        # Several readers can list the directory at once. The listing counts as current from `listing.since`, so a page
        # that was requested earlier must not join it: it may lack a change that had completed by then.
        if listing is None or since < listing.since:
            return
        end = 0
        if listing.entries:
            _, end, _, _ = listing.entries[-1]
        # Add the page only if it leaves no gap, and without the entries that are known already.
        if after <= end:
            added = page[bisect_right(page, end, key=_POSITION) :]
            listing.entries += added
            listing.is_complete = is_last
            self._count += len(added)
        # Drop the oldest listings while they have expired or there are too many entries.
        while self._by_ino:
            oldest = next(iter(self._by_ino))
            if self._count <= MAX_ENTRIES and self._is_usable(self._by_ino[oldest]):
                break
            self.forget(oldest)

    def forget(self, ino: int) -> None:
        """Drop a directory's listing before this mount changes it. The kernel does not list it during the change."""
        if (listing := self._by_ino.pop(ino, None)) is not None:
            self._count -= len(listing.entries)

    def find(self, ino: int, after: int, limit: int) -> list[ListingEntry] | None:
        """Return up to `limit` entries of a directory that follow the position `after`, or None if they are unknown."""
        listing = self._find_complete(ino)
        if listing is None:
            return None
        start = bisect_right(listing.entries, after, key=_POSITION)
        return listing.entries[start : start + limit]

    def lacks(self, ino: int, name: bytes) -> bool:
        """Return whether a directory is known to have no entry with this name."""
        listing = self._find_complete(ino)
        # A name that is too long is left to the metaserver, which fails with ENAMETOOLONG.
        if listing is None or len(name) > MAX_NAME_LENGTH:
            return False
        if not listing.names:
            listing.names = {entry[0] for entry in listing.entries}
        return name not in listing.names

    def _find_complete(self, ino: int) -> _Listing | None:
        listing = self._by_ino.get(ino)
        return listing if listing is not None and listing.is_complete and self._is_usable(listing) else None

    def _is_usable(self, listing: _Listing) -> bool:
        return self._now() < listing.since + REUSE_SECONDS and self._is_current(listing.since)
