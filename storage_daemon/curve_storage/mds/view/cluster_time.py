"""The cluster's wall-clock time: that of the MDS, unless a majority of the servers agree on a different time.

A machine's clock can be wrong by hours or years, for example without NTP or with an empty clock battery. If the MDS
trusted such a clock, it could purge the trash prematurely, and token expiry times and epochs would jump at each
leader change.
"""

from collections.abc import Callable
from statistics import median, median_low
from typing import Final

from curve_storage.clock import Clock

TOLERANCE: Final = 30.0
"""Seconds by which clocks may differ and still agree. This includes the latency of a heartbeat."""
MAX_SKEW: Final = 2 * TOLERANCE
"""A clock that differs from the others by more than this many seconds is reported as wrong."""
_SAMPLE_TTL: Final = 600.0
"""Seconds for which a server's clock sample is used."""
_LARGE_CLUSTER_SERVERS: Final = 32
"""Above this number of servers, the correction is not recalculated for every heartbeat."""
_RECALCULATE_INTERVAL: Final = 1.0


class ClusterClock:
    """A `Clock` whose wall time is corrected by the times that servers report in their heartbeats."""

    def __init__(self, own: Clock) -> None:
        self._local = own
        # By server: the seconds by which its clock is ahead of the local one, and when that was measured.
        self._offsets: dict[str, tuple[float, float]] = {}
        self._calculated_at = float("-inf")
        self.correction = 0.0
        """Seconds by which the local clock is behind the majority."""
        self.disputed = False
        """Whether too few servers have reported to form a majority, and at least one of them disagrees."""

    def monotonic(self) -> float:
        return self._local.monotonic()

    def wall(self) -> float:
        return self._local.wall() + self.correction

    def record_sample(self, server: str, wall: float, count: Callable[[], int] = lambda: 1) -> None:
        """Record the current wall time of a server and update the correction.

        The correction changes only after more than half of the servers have reported. Every heartbeat calls this,
        so large clusters recalculate at most once per second.

        Args:
            server: The name of the server.
            wall: Its time, in seconds since 1970.
            count: Returns the number of servers in the cluster.
        """
        now = self._local.monotonic()
        self._offsets[server] = wall - self._local.wall(), now
        if len(self._offsets) > _LARGE_CLUSTER_SERVERS and now - self._calculated_at < _RECALCULATE_INTERVAL:
            return
        self._calculated_at = now
        servers = count()
        self._offsets = {name: sample for name, sample in self._offsets.items() if now - sample[1] < _SAMPLE_TTL}
        offsets = [offset for offset, _ in self._offsets.values()]
        enough = 2 * len(offsets) > servers
        if enough:
            self.correction = majority_offset(offsets, servers)
        self.disputed = not enough and any(abs(offset - self.correction) > TOLERANCE for offset in offsets)

    def offsets(self) -> dict[str, float]:
        """Return the seconds by which each server's clock is ahead of the cluster's time."""
        return {server: offset - self.correction for server, (offset, _) in self._offsets.items()}

    def skewed_servers(self) -> dict[str, float]:
        """Return the servers whose clock is wrong, with the seconds by which it is ahead. "" is the local machine."""
        result = self.offsets()
        result[""] = -self.correction
        return {server: ahead for server, ahead in result.items() if abs(ahead) > MAX_SKEW}


def majority_offset(offsets: list[float], servers: int = 1) -> float:
    """Return the clock offset on which more than half of all servers agree.

    The result is 0 if there is no such majority, or if it agrees with the local clock.
    """
    if not offsets:
        return 0.0
    # If a majority agrees on a time, the median is among them. `median_low` is an actual sample, not an average of two.
    middle = median_low(offsets)
    near = [offset for offset in offsets if abs(offset - middle) <= TOLERANCE]
    if abs(middle) <= TOLERANCE or 2 * len(near) <= max(servers, len(offsets)):
        return 0.0
    return median(near)
