"""Enforce a volume's limits on IOPS and bandwidth in the client."""

from curve_storage.client.token_bucket import TokenBucket


class VolumeThrottle:
    """Combines the IOPS limit and the bandwidth limit. A request waits until both allow it."""

    def __init__(self) -> None:
        self._iops = TokenBucket(0, 0.0)
        self._bytes = TokenBucket(0, 0.0)
        self.limits = (0, 0)
        self.active = False

    def configure(self, iops: int, bytes_per_second: int, now: float) -> None:
        """Set the limits, where 0 means unlimited. The buckets are reset only if a limit has changed."""
        if (iops, bytes_per_second) == self.limits:
            return
        self.limits = (iops, bytes_per_second)
        self._iops = TokenBucket(iops, now)
        self._bytes = TokenBucket(bytes_per_second, now)
        self.active = bool(iops or bytes_per_second)

    def take(self, length: int, now: float) -> float:
        """Account for a request of `length` bytes and return the seconds that it must wait."""
        return max(self._iops.take(1, now), self._bytes.take(length, now))
