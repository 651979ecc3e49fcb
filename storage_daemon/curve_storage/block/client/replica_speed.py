"""Decide when a nearby chunkserver is so slow or unreliable that reads go to the leaders. This module performs no I/O.

A *nearby* chunkserver is on the client's node or in its zone, and may serve reads even as a follower.

A chunkserver is *avoided* after a failed read, or after a series of slow ones. The time doubles if that keeps
happening. Meanwhile the leaders are measured under the same load. If they are no faster, as when all disks are busy or
the network is the limit, such a latency no longer counts as slow.
"""

from typing import Final

from curve_storage.units import KiB

SLOW_SECONDS: Final = 0.01
"""The latency above which a small read is slow."""
_BYTES_PER_SMALL_READ: Final = 64 * KiB
"""A large read may take as long as one more small read for each of this many bytes."""
SLOW_READS_BEFORE_AVOIDING: Final = 8
"""By how many the slow reads must outnumber the others."""
MIN_AVOID_SECONDS: Final = 1.0
MAX_AVOID_SECONDS: Final = 32.0
_MEMORY_SECONDS: Final = 60.0
"""Seconds after the end of an avoidance for which its length and the leaders' latency are remembered."""


class ReplicaSpeed:
    """How well one nearby chunkserver serves a volume's reads. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._avoided_until = float("-inf")
        self._avoid_seconds = 0.0
        self._slow_reads = 0
        # The moving average of the leaders' latency during the last avoidance, scaled to a small read.
        self._leader_latency = 0.0

    def is_avoided(self, now: float) -> bool:
        return now < self._avoided_until

    def record_failure(self, now: float) -> None:
        # The reads that were in flight together count as one failure.
        if self.is_avoided(now):
            return
        is_repeated = now < self._avoided_until + _MEMORY_SECONDS
        self._avoid_seconds = min(2 * self._avoid_seconds, MAX_AVOID_SECONDS) if is_repeated else MIN_AVOID_SECONDS
        self._avoided_until = now + self._avoid_seconds
        self._slow_reads = 0
        self._leader_latency = 0.0

    def record_read(self, seconds: float, length: int, now: float) -> None:
        """Record that the chunkserver has answered a read of `length` bytes after `seconds`."""
        if self.is_avoided(now):
            return
        limit = SLOW_SECONDS
        if now < self._avoided_until + _MEMORY_SECONDS:
            limit = max(limit, 2 * self._leader_latency)
        if _scale_to_small_read(seconds, length) <= limit:
            self._slow_reads = max(0, self._slow_reads - 1)
        else:
            self.record_slow_read(now)

    def record_slow_read(self, now: float) -> None:
        self._slow_reads += 1
        if self._slow_reads >= SLOW_READS_BEFORE_AVOIDING:
            self.record_failure(now)

    def record_leader_read(self, seconds: float, length: int, now: float) -> None:
        """Record that a leader has answered a read which this chunkserver could have served."""
        if self.is_avoided(now):
            latency = _scale_to_small_read(seconds, length)
            average = self._leader_latency or latency
            self._leader_latency = average + (latency - average) / 8


def _scale_to_small_read(seconds: float, length: int) -> float:
    return seconds / (1 + length / _BYTES_PER_SMALL_READ)
