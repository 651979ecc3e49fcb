"""Remember until when the writer of each volume may hold a read lease (see `wire.replica_reads`).

Leases are kept only in the memory of the leader that granted them. A new leader assumes that its predecessor granted
one just before the election.
"""

from __future__ import annotations

from typing import Final

from curve_storage.clock import Clock
from curve_storage.consensus.api import ConsensusHost
from curve_storage.wire.replica_reads import LEASE_EXPIRY_SECONDS

_PRUNE_FROM: Final = 1024
"""The number of volumes from which expired leases are forgotten."""


class ReadLeases:
    """The read leases that this chunkserver has granted, in any of its copysets."""

    def __init__(self, host: ConsensusHost, clock: Clock) -> None:
        self._host = host
        self._clock = clock
        # The monotonic time at which the last lease of each volume expires.
        self._expiries: dict[int, float] = {}

    def grant(self, volume: int) -> None:
        now = self._clock.monotonic()
        if volume not in self._expiries and len(self._expiries) >= _PRUNE_FROM:
            self._expiries = {other: expiry for other, expiry in self._expiries.items() if expiry > now}
        self._expiries[volume] = now + LEASE_EXPIRY_SECONDS

    def remaining_seconds(self, group: int, volume: int) -> float:
        """Return for how long a lease on the volume may still be valid in a copyset that this chunkserver leads."""
        now = self._clock.monotonic()
        granted_here = self._expiries.get(volume, now) - now
        granted_by_predecessor = LEASE_EXPIRY_SECONDS - self._host.seconds_since_other_leader(group)
        return max(0.0, granted_here, granted_by_predecessor)
