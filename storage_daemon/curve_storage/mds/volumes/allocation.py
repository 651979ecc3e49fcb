"""Choose the copysets of a new segment by weighted fair queueing.

Each copyset has a virtual time. The copyset with the lowest time is chosen next, and its time then advances in inverse
proportion to its weight, which is its free space. Over many allocations each copyset receives a share proportional to
its weight. With equal weights this is round robin.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Mapping

from curve_storage.mds.state.tables import CopysetKey


class SegmentAllocator:
    """Keeps the virtual time of each copyset between allocations."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._time: dict[CopysetKey, float] = {}
        # The virtual time of the last choice, by pool ID.
        self._now: dict[int, float] = {}

    def choose(self, weights: Mapping[CopysetKey, float], count: int) -> list[CopysetKey]:
        """Return `count` copysets of one pool, each for an equal part of a segment.

        A copyset may be returned more than once. `weights` must not be empty, and every weight must be positive.
        """
        pool = next(iter(weights))[0]
        mean = sum(weights.values()) / len(weights)
        now = self._now.get(pool, 0.0)
        heap: list[tuple[float, CopysetKey]] = []
        for key, weight in weights.items():
            known = self._time.get(key)
            # New copysets start at a random point of their period, so that segments do not all begin on the same
            # copyset. A copyset that was unavailable for a while does not catch up on the allocations that it missed.
            heap.append((now + self._rng.random() * mean / weight if known is None else max(known, now), key))
        heapq.heapify(heap)
        chosen: list[CopysetKey] = []
        for _ in range(count):
            now, key = heap[0]
            chosen.append(key)
            heapq.heapreplace(heap, (now + mean / weights[key], key))
        self._now[pool] = now
        for at, key in heap:
            self._time[key] = at
        return chosen


def copyset_weight(free: Mapping[int, int], members: tuple[int, ...]) -> float:
    """Return a copyset's allocation weight: the free bytes of its fullest member.

    The weight is at least 1, so that thin-provisioned volumes are still spread out when all space is allocated.
    """
    return max(1.0, float(min((free.get(member, 0) for member in members), default=0)))
