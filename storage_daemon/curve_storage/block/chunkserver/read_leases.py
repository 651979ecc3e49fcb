"""Remember until when the writer of each volume may hold a read lease (see `wire.replica_reads`).

Leases are kept only in the memory of the leader that granted them. A new leader assumes that its predecessor granted
one just before the election.
"""

from typing import Final, NamedTuple

from curve_storage.clock import Clock
from curve_storage.consensus.api import ConsensusHost
from curve_storage.wire.replica_reads import LEASE_EXPIRY_SECONDS

_PRUNE_FROM: Final = 1024
"""The number of volumes from which expired leases are forgotten."""


class _Lease(NamedTuple):
    """The overlapping leases on one volume: the monotonic time at which the last expires, and their lowest epoch."""

    expiry: float
    epoch: int


class ReadLeases:
    """The read leases that this chunkserver has granted, in any of its copysets."""

    def __init__(self, host: ConsensusHost, clock: Clock) -> None:
        self._host = host
        self._clock = clock
        self._by_volume: dict[int, _Lease] = {}

    def grant(self, volume: int, epoch: int) -> None:
        now = self._clock.monotonic()
        earlier = self._by_volume.get(volume)
        if earlier is None and len(self._by_volume) >= _PRUNE_FROM:
            self._by_volume = {other: lease for other, lease in self._by_volume.items() if lease.expiry > now}
        if earlier is not None and earlier.expiry > now:
            epoch = min(epoch, earlier.epoch)
        self._by_volume[volume] = _Lease(now + LEASE_EXPIRY_SECONDS, epoch)

    def remaining_seconds(self, group: int, volume: int, epoch: int) -> float:
        """Return for how long a writer from before `epoch` may have a lease in a copyset that this member leads."""
        lease = self._by_volume.get(volume)
        granted_here = lease.expiry - self._clock.monotonic() if lease is not None and lease.epoch < epoch else 0.0
        granted_by_predecessor = LEASE_EXPIRY_SECONDS - self._host.seconds_since_other_leader(group)
        return max(0.0, granted_here, granted_by_predecessor)
