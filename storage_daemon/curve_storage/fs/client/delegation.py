"""The state of one file's write delegation in the mount that writes to it.

A mount may *stage* writes, that is, acknowledge them while they are only on the node's disk, only while it has the
file's delegation. No other mount can then read the file without recalling it. Without the delegation, each write is
committed before it returns. See `fs.metadata.ops.delegations` for the metaserver's side.

The newest known inode says whether the mount has the delegation. That inode would not show a revocation, so the mount
relies on it only for LEASE_VALID_SECONDS after a command has confirmed it. Times are monotonic.
"""

from __future__ import annotations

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
    """

    def __init__(self) -> None:
        self.is_recalled = False
        self.returns_in_progress = 0
        self.paused_until = _NEVER
        self._valid_until = _NEVER

    def on_confirmed(self, requested_at: float) -> None:
        """Record that a command that was sent at this time has granted the delegation, or found it still held."""
        self._valid_until = max(self._valid_until, requested_at + LEASE_VALID_SECONDS)

    def is_valid(self, now: float) -> bool:
        """Return whether writes may be staged, provided that the newest known inode names this mount."""
        return now < self._valid_until and not self.returns_in_progress

    def may_request(self, now: float) -> bool:
        return now >= self.paused_until and not self.returns_in_progress
