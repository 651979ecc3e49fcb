"""Choose the copysets of a new segment by weighted fair queueing.

Each copyset has a virtual time. The copyset with the lowest time is chosen next, and its time then advances in inverse
proportion to its weight, which is the room on its disks. Over many allocations each copyset receives a share
proportional to its weight. With equal weights this is round robin.
"""

import heapq
import random
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from curve_storage.mds.state.tables import CopysetKey

_DEFAULT_WIDTHS = (4, 2)
"""These divide the number of chunks in a segment, so that the list of their copysets repeats and packs well."""


def default_width(*, chunkservers: int, replicas: int) -> int:
    """Return over how many copysets to spread a segment, in a pool with these numbers of chunkservers and replicas.

    Only writes to the same copyset share log records, so a further copyset is used only if the pool has further
    chunkservers for it. With a single replica, spreading would also expose a small volume to the loss of more disks.
    """
    if replicas == 1:
        return 1
    return next((width for width in _DEFAULT_WIDTHS if width * replicas <= chunkservers), 1)


class SegmentAllocator:
    """Chooses the copysets for new segments by weighted fair queueing, so that those with more room get more data.

    It keeps the virtual time of each copyset between allocations.
    """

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
            heap.append((self._next_turn(key, now, period=mean / weight), key))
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

    def _next_turn(self, key: CopysetKey, now: float, *, period: float) -> float:
        """Return the virtual time at which a copyset is due. `period` is the time between two of its turns."""
        due = self._time.get(key)
        if due is None:
            # New copysets start at a random point, so that segments do not all begin on the same copyset.
            return now + self._rng.random() * period
        # A copyset that was unavailable for a while does not catch up on the allocations that it missed.
        due = max(due, now)
        # One whose weight has risen does not wait for the end of its earlier, longer period.
        return min(due, now + period)


class Room(NamedTuple):
    """The space for new segments on one disk.

    Attributes:
        unallocated: The bytes that are neither used nor allocated to a volume.
        unused: The bytes that are not used. With over-provisioning, they may all be allocated.
        copysets: The number of copysets that share this space.
    """

    unallocated: int
    unused: int
    copysets: int


def copyset_weights(disks: Mapping[CopysetKey, Sequence[Room]], size: int) -> dict[CopysetKey, float]:
    """Return the allocation weights of the copysets that should get `size` more bytes, given their members' disks.

    Each disk's unallocated space is divided among its copysets, and a copyset's weight is the smallest such part among
    its members. If no copyset has `size` unallocated bytes on every member, unused space counts instead, so that
    thin-provisioned volumes are still spread out.
    """
    weights = {
        key: min(room.unallocated / room.copysets for room in rooms)
        for key, rooms in disks.items()
        if all(room.unallocated >= size for room in rooms)
    }
    if weights:
        return weights
    return {key: max(1.0, min(room.unused / room.copysets for room in rooms)) for key, rooms in disks.items()}
