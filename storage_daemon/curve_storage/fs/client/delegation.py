"""The state of one file's write delegation in the mount that writes to it.

A mount may *stage* writes, that is, acknowledge them while they are only on the node's disk, only while it has the
file's delegation. No other mount can then read the file without recalling it. Without the delegation, each write is
committed before it returns. See `fs.metadata.ops.delegations` for the metaserver's side.

The newest known inode says whether the mount has the delegation. That inode would not show a revocation, so the mount
relies on it only for LEASE_VALID_SECONDS after a command has confirmed it. Times are monotonic.
"""

from __future__ import annotations

import asyncio
from typing import Final

from curve_storage.fs.protocol.requests.leases import LEASE_VALID_SECONDS

PAUSE_SECONDS: Final = 0.25
"""Seconds after a recall or a refusal during which the mount does not ask again, so that others can use the file."""
_NEVER: Final = float("-inf")


class Delegation:
    """Whether a mount may use or request one file's delegation.

    Attributes:
        is_recalled: Whether a recall is being handled.
        returns_in_progress: The number of requests that are returning the delegation.
        paused_until: The time before which it is not requested.
        requesting: Held during a request for it. That request says whether the mount has delayed writes, so none may
            be added until it has been answered.
        deferred_unlocks: The number of exclusive locks that were released without writing back the pages of mappings,
            since those were last written back. Such pages are delayed writes, like staged ones.
    """

    def __init__(self) -> None:
        self.is_recalled = False
        self.returns_in_progress = 0
        self.paused_until = _NEVER
        self.requesting = asyncio.Lock()
        self.deferred_unlocks = 0
        self._valid_until = _NEVER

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
