"""Decide which reads a copyset's read index is good for (see `wire.replica_reads`). This module performs no I/O.

A *read index* is a position in the Raft log, from the leader. Any replica that has applied it can answer a read. A
volume's only writer also gets a *read lease*, during which no other node writes. A replica's *stamp* is a random number
that changes whenever its files may be ahead of its applied entries, as after a restart or a repair.

A read must return data that is at least as new as that of every request to its blocks which ended before it began:

- Requests that ended before the index was requested are included in the index.
- The writes of other nodes cannot end during the read lease.
- Earlier reads from the same replica, with the same stamp, cannot have returned newer data.
- That leaves this client's own requests to the leader. They *touch* their blocks, and the index is not good for touched
  blocks. A write or a discard does so for as long as it is in flight, because another client can read its data before
  it is acknowledged. A read does so when it ends, because it can reveal a write that was never acknowledged, such as
  one that timed out or that a crashed process had sent. So does the lookup of a segment, which can allocate it.
"""

from typing import Final

from curve_storage.units import BLOCK_SIZE
from curve_storage.wire.replica_reads import READ_LEASE_SECONDS

_NEVER: Final = float("-inf")


class ReadIndex:
    """The latest read index for one replica with one stamp. Times are monotonic seconds.

    Another replica or another stamp needs a new instance, because an index counts only if it was requested after the
    stamp became known. A `stamp` of 0 means that it is not known yet.
    """

    def __init__(self, member_id: int, address: str, stamp: int) -> None:
        self.member_id = member_id
        self.address = address
        self.stamp = stamp
        self.index = 0
        self._requested_at = _NEVER
        self._lease_end = _NEVER
        # For each chunk, a bit mask of the blocks that were touched since `index` was requested.
        self._touched: dict[int, int] = {}
        # The same since the next index was requested, or None if no request is in flight.
        self._touched_during_renewal: dict[int, int] | None = None

    def covers(self, chunk: int, offset: int, length: int, began_at: float) -> bool:
        """Return whether a read that began at `began_at` may be sent to the replica with this index."""
        if began_at <= self._requested_at:
            return True
        if began_at >= self._lease_end:
            return False
        touched = self._touched.get(chunk, 0)
        return not touched or not touched & _mask_of(offset, length)

    def touch(self, chunk: int, offset: int, length: int, now: float) -> None:
        """Record that neither the index nor the one that is being requested is good for a range from now on."""
        # Without a lease, the index covers no read that begins from now on.
        if now < self._lease_end:
            self._touched[chunk] = self._touched.get(chunk, 0) | _mask_of(offset, length)
        during_renewal = self._touched_during_renewal
        if during_renewal is not None:
            during_renewal[chunk] = during_renewal.get(chunk, 0) | _mask_of(offset, length)

    def is_renewal_due(self, now: float) -> bool:
        """Return whether half of the time that a lease lasts has passed, and no new index has been requested."""
        return self._touched_during_renewal is None and now - self._requested_at > READ_LEASE_SECONDS / 2

    def begin_renewal(self) -> None:
        """Record that a new index is about to be requested. Only one request may be in flight."""
        self._touched_during_renewal = {}

    def finish_renewal(self, index: int, requested_at: float, *, has_lease: bool) -> None:
        assert self._touched_during_renewal is not None
        self.index = index
        self._requested_at = requested_at
        self._lease_end = requested_at + READ_LEASE_SECONDS if has_lease else _NEVER
        self._touched = self._touched_during_renewal
        self._touched_during_renewal = None

    def cancel_renewal(self) -> None:
        self._touched_during_renewal = None


def _mask_of(offset: int, length: int) -> int:
    return ((1 << (length // BLOCK_SIZE)) - 1) << (offset // BLOCK_SIZE)
