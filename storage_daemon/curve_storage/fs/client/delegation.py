"""The state of one file's delegation in the mount that uses it.

A *delegation* is a right that the metaserver grants to one mount of a file at a time. The holder may *stage* writes,
that is, acknowledge them while they are only on the node's disk. Without the delegation, each write is committed at the
metaserver before it returns. Another mount that needs the file *recalls* the delegation, and the holder then commits
its writes and *returns* it. The metaserver *revokes* the delegation of a holder that is out of contact or does not
answer a recall. See `fs.metadata.ops.delegations` for the metaserver's side.

*Delayed writes* are the staged writes, and the changed pages of mappings after a *deferred unlock*: the release of an
exclusive lock that has left the write-back of those pages to the next recall.

The holder may also grant the file's locks by itself (see `local_locks`). It returns them before the delegation.

The newest known inode says whether the mount has the delegation. That inode would not show a revocation, so the mount
relies on it only for LEASE_VALID_SECONDS after a command has confirmed it. Times are monotonic.
"""

import asyncio
from typing import Final

from curve_storage.fs.protocol.model import FileLock
from curve_storage.fs.protocol.requests.leases import LEASE_VALID_SECONDS

PAUSE_SECONDS: Final = 0.25
"""Seconds after a recall or a refusal during which the mount does not ask again, so that others can use the file."""
_NEVER: Final = float("-inf")


class LocalLockTable:
    """The locks of a file, from the request to take them over until they have been returned.

    Attributes:
        held: The locks. They may be used and changed only before the monotonic time `valid_until`.
        descriptor: The file in which they are saved for the next data process, or -1.
        changed: Wakes up the lock requests that wait until the locks have been taken over or returned.
        ending: Set to return the locks early.
    """

    def __init__(self) -> None:
        self.held: list[FileLock] = []
        self.valid_until = _NEVER
        self.descriptor = -1
        self.changed = asyncio.Event()
        self.ending = asyncio.Event()

    def end(self) -> None:
        """Stop granting locks, and start to return them."""
        self.valid_until = _NEVER
        self.ending.set()


class Delegation:
    """Whether a mount may use or request one file's delegation.

    Attributes:
        is_recalled: Whether a recall is being handled.
        returns_in_progress: The number of requests that are returning the delegation.
        paused_until: The time before which it is not requested.
        requesting: Held while an `AcquireDelegation` request is in progress. The request states whether the mount has
            delayed writes, so the mount may add none until the reply has arrived.
        deferred_unlocks: The number of deferred unlocks since the pages of mappings were last written back.
        locks: The file's locks, or None if the metaserver manages them.
    """

    def __init__(self) -> None:
        self.is_recalled = False
        self.returns_in_progress = 0
        self.paused_until = _NEVER
        self.requesting = asyncio.Lock()
        self.deferred_unlocks = 0
        self.locks: LocalLockTable | None = None
        self._valid_until = _NEVER

    async def return_locks(self) -> None:
        """Wait until the metaserver manages the file's locks again."""
        while (table := self.locks) is not None:
            table.end()
            await table.changed.wait()

    def on_confirmed(self, requested_at: float) -> None:
        """Record that a command that was sent at this time has granted the delegation, or found it still held."""
        self._valid_until = max(self._valid_until, requested_at + LEASE_VALID_SECONDS)

    def is_confirmed(self, now: float) -> bool:
        """Return whether the delegation cannot have been revoked for silence since it was last confirmed."""
        return now < self._valid_until

    def is_valid(self, now: float) -> bool:
        """Return whether writes may be staged, provided that the newest known inode names this mount."""
        return now < self._valid_until and not (self.returns_in_progress or self.requesting.locked())

    def is_paused(self, now: float) -> bool:
        """Return whether the delegation must not be requested now."""
        return now < self.paused_until or self.returns_in_progress > 0
