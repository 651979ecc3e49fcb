"""Tell from a segment's serial number which snapshots of its volume include it. This module performs no I/O.

Every allocation of a segment gets a higher *serial number* than all earlier ones. A snapshot records two of them:
`first_serial` is that of the volume's last clone or rollback, which has replaced all segments, and `end_serial` is one
that was reserved when the snapshot was taken. The snapshot includes the segments from the first up to the second.

For example, a volume gets two snapshots, is rolled back with serial number 130, and gets a third:

    Snapshot  first_serial  end_serial
    1         0             110
    2         0             120
    3         130           140

Segment 100 is in snapshots 1 and 2, segment 115 in snapshot 2, segment 125 in none, and segment 130 in snapshot 3.
"""

from bisect import bisect_right
from collections.abc import Sequence

from curve_storage.mds.state.records import (
    SnapshotRecord,
)


class SnapshotRanges:
    """The ranges of serial numbers of one volume's snapshots, which are given oldest first."""

    def __init__(self, snapshots: Sequence[SnapshotRecord]) -> None:
        # All three lists are sorted, so they can be searched by bisection.
        self.numbers = [each.sn for each in snapshots]
        self._first_serials = [each.first_serial for each in snapshots]
        self._end_serials = [each.end_serial for each in snapshots]

    def including(self, serial: int) -> list[int]:
        """Return the numbers of the snapshots with first_serial <= `serial` < end_serial, oldest first."""
        return self.numbers[bisect_right(self._end_serials, serial) : bisect_right(self._first_serials, serial)]

    def first_after(self, serial: int) -> int | None:
        """Return the number of the first snapshot that was taken after an allocation, if there is one."""
        position = bisect_right(self._end_serials, serial)
        return self.numbers[position] if position < len(self.numbers) else None

    def period_of(self, serial: int) -> int:
        """Return a value that is equal for two allocations, unless a snapshot shows a rollback between them.

        It is the number of snapshots whose ranges start at or before `serial`. In the module's example, that is 2 for
        all segments before the rollback, and 3 for all later ones.
        """
        return bisect_right(self._first_serials, serial)
