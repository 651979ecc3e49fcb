"""The rate limit that all outgoing Raft snapshots of a process share.

If clients write faster than the limit, a member would need one snapshot after another indefinitely. So its consecutive
snapshots may go 1, 1, 2, 4, 8, ... times as fast as the limit, until it has caught up.
"""

import asyncio

from curve_storage.consensus.host.context import RaftHostContext

_MAX_DOUBLINGS = 10
_MIN_WAIT_SECONDS = 0.005


class SnapshotRateLimit:
    """Paces the pieces of snapshots."""

    def __init__(self, host: RaftHostContext) -> None:
        self._host = host
        self._consecutive_snapshots: dict[tuple[int, int], int] = {}
        """For each (group, member), how many snapshots it has been sent without catching up."""
        self._free_at = 0.0
        """The monotonic time from which the next piece of any transfer may be sent."""

    def count_snapshot(self, group: int, member_id: int) -> None:
        """Count a snapshot after it has been sent, or has failed because it could not keep up with the writes."""
        self._consecutive_snapshots[group, member_id] = self._consecutive_snapshots.get((group, member_id), 0) + 1

    def reset(self, group: int, member_id: int) -> None:
        """Return to the ordinary limit for this member."""
        self._consecutive_snapshots.pop((group, member_id), None)

    def multiplier(self, group: int, member_id: int) -> int:
        """Return the factor by which the current snapshot for this member may exceed the limit."""
        doublings = max(self._consecutive_snapshots.get((group, member_id), 0) - 1, 0)
        return 1 << min(doublings, _MAX_DOUBLINGS)

    async def wait(self, group: int, member_id: int, size: int) -> None:
        """Wait until `size` bytes may be sent to this member."""
        now = self._host.clock.monotonic()
        start = max(self._free_at, now)
        self._free_at = start + size / self.multiplier(group, member_id) / self._host.config.snapshot_bytes_per_second
        # A very short wait is skipped. It stays in `_free_at`, so a later piece makes up for it.
        if start - now > _MIN_WAIT_SECONDS:
            await asyncio.sleep(start - now)
