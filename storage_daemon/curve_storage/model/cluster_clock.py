"""The cluster's time, as the servers learn it from the MDS."""

from curve_storage.clock import Clock


class ClusterClock:
    """A clock whose wall time follows the leading MDS, so that the whole cluster agrees on when tokens expire.

    A wrong clock on one machine is then harmless, even on the MDS itself. If the MDS is unavailable, the wall time
    stops `max_extrapolation` seconds after the last update. Whatever was valid then stays valid until it can be
    renewed.
    """

    def __init__(self, local_clock: Clock, max_extrapolation: float = 30.0) -> None:
        """Use the wall time of `local_clock` until the MDS reports its time for the first time."""
        self._local_clock = local_clock
        self._max_extrapolation = max_extrapolation
        self._mds_time: float | None = None
        self._updated_at = 0.0

    def update(self, wall: float) -> None:
        """Record the wall time that the MDS reported, in seconds since the Unix epoch."""
        self._mds_time, self._updated_at = wall, self._local_clock.monotonic()

    def monotonic(self) -> float:
        return self._local_clock.monotonic()

    def local_wall(self) -> float:
        """Return this machine's own wall time, which may differ from the cluster's."""
        return self._local_clock.wall()

    def wall(self) -> float:
        if self._mds_time is None:
            return self._local_clock.wall()
        return self._mds_time + min(self._local_clock.monotonic() - self._updated_at, self._max_extrapolation)
