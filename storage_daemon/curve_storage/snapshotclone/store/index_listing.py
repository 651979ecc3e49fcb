"""Keep the cached list of the backups in a store up to date, at a bounded rate of requests.

Each complete backup has one *index* object. Listing them takes one request for each 1,000, so the result of a long
listing is reused. With 5,000 backups, for example:

    up to 10 s after a listing   The cache is used as it is.
    up to 20 s                   It is still used, while a new listing runs in the background.
    later                        Callers wait for the new listing.

With fewer than 1,000 backups both periods are zero, so every caller waits for a listing.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.tasks import ignore_exception
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.known_backups import KnownBackups

_LISTING_SECONDS_PER_PAGE: Final = 2.0
"""For how long the list of backups is reused, for each full 1,000 of them. This bounds the rate of requests."""


class IndexListing:
    """Adds the backups that the store lists to the cache `known`, and removes those that are gone.

    Args:
        list_names: Returns the names of all index objects.
        has_index: Asks the store whether one backup's index exists.

    Attributes:
        is_large: Whether the last listing has succeeded and had at least 1,000 backups. A caller that cannot wait
            for a long listing may then use the cache instead.
    """

    def __init__(
        self,
        known: KnownBackups,
        list_names: Callable[[], Awaitable[Iterable[str]]],
        has_index: Callable[[str], Awaitable[bool]],
    ) -> None:
        self.is_large = False
        self._known = known
        self._list_names = list_names
        self._has_index = has_index
        self._task: asyncio.Task[None] | None = None
        self._deleted_meanwhile: set[str] = set()
        self._due_at = 0.0
        self._expires_at = 0.0

    def renew(self) -> asyncio.Task[None] | None:
        """Start a listing if one is due, and return it if the caller must wait for it."""
        if (now := asyncio.get_running_loop().time()) < self._due_at:
            return None
        if self._task is None or self._task.done():
            # After `expire` or a failed listing, the cache must not stand in for the new listing.
            if self._task is None or self._task.cancelled() or self._task.exception():
                self.is_large = False
            # It is a task, because a long listing must be able to finish although each of its callers gives up earlier.
            self._task = asyncio.create_task(self._list())
            self._task.add_done_callback(ignore_exception)
        return self._task if now >= self._expires_at else None

    def expire(self) -> None:
        """Make the next caller wait for a new listing."""
        self._task = None
        self._due_at = 0.0
        self._expires_at = 0.0

    def note_deleted(self, backup_id: str) -> None:
        """Remove a backup that this process has deleted, even if a listing that is running still names it."""
        self._deleted_meanwhile.add(backup_id)
        self._known.remove(backup_id)

    async def _list(self) -> None:
        deleted: set[str] = set()
        self._deleted_meanwhile = deleted
        listed = {name async for name in cooperatively(await self._list_names()) if format.is_id(name)}
        # A listing can be wrong, so a known backup counts as deleted only when a request for it says so.
        for backup_id in self._known.select() - listed:
            if not await self._has_index(backup_id):
                self._known.remove(backup_id)
        async for backup_id in cooperatively(listed):
            if backup_id not in deleted:
                self._known.add(backup_id)
        now = asyncio.get_running_loop().time()
        seconds = len(listed) // 1000 * _LISTING_SECONDS_PER_PAGE
        self._due_at = now + seconds
        self._expires_at = now + 2 * seconds
        self.is_large = seconds > 0
