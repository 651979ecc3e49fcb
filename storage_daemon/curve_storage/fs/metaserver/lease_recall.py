"""Notify lease holders that another client needs their lease.

Recalls are kept only in the leader's memory. That suffices, because a waiting client repeats its recall.
"""

import asyncio
from collections.abc import Callable
from typing import Final

POLL_TIMEOUT: Final = 0.25
"""Seconds for which a `WatchLease` query is held open. Short enough that clients do not consider it slow."""
LeaseKey = tuple[int, int, int]
"""The file system ID, the partition number and the lease ID."""
RecallCallback = Callable[[int | None], None]
"""Called with the inode number that another client needs, or with None if the poll ends without a recall."""


class LeaseRecalls:
    """Delivers requests to release a lease (recalls) to the mounts that hold the leases and long-poll for them."""

    def __init__(self) -> None:
        self._watching: dict[LeaseKey, tuple[RecallCallback, asyncio.TimerHandle]] = {}
        self._pending: dict[LeaseKey, int] = {}

    def recall(self, key: LeaseKey, ino: int) -> None:
        """Ask the mount that holds a lease to release it, because another client needs the inode `ino`.

        If the mount is not long-polling at the moment, the request is kept briefly for its next poll.
        """
        if key in self._watching:
            self._notify(key, ino)
        elif key not in self._pending:
            self._pending[key] = ino
            asyncio.get_running_loop().call_later(POLL_TIMEOUT, self._pending.pop, key, None)

    def watch(self, key: LeaseKey, notify: RecallCallback) -> None:
        """Register a mount's long poll for requests to release its lease, and end its previous poll.

        `notify` is called exactly once.
        """
        self._notify(key, None)
        if key in self._pending:
            notify(self._pending[key])
        else:
            self._watching[key] = notify, asyncio.get_running_loop().call_later(POLL_TIMEOUT, self._notify, key, None)

    def _notify(self, key: LeaseKey, ino: int | None) -> None:
        if (watching := self._watching.pop(key, None)) is not None:
            notify, timer = watching
            timer.cancel()
            notify(ino)
