"""Decide when each volume is trimmed. This module performs no I/O.

Time is divided into periods of one interval, which begin at a different moment for each volume. A volume is due when
the period differs from that of its last trim. All nodes agree on the periods, so frequent restarts or moves do not
keep postponing a trim. A jump of the clock, in either direction, causes at most one extra trim.
"""

import hashlib

import msgspec

MAX_RECORDS = 1000
"""Records outlast the mount, so that the volume of a short, recurring job is trimmed when it returns to the node."""


class _Record(msgspec.Struct):
    """The period of a volume's last complete trim, and the byte offset that an unfinished one has reached."""

    period: int
    offset: int = 0


class TrimSchedule:
    """Decides when each volume of a node is due for fstrim, and remembers how far an unfinished trim has got.

    Times are in seconds of the wall clock, and volumes are given by their numeric ID.
    """

    def __init__(self, interval: float, saved: bytes = b"{}") -> None:
        """Continue from the result of `encode`. Raises msgspec.DecodeError if it is corrupt."""
        self._interval = interval
        self._records = msgspec.json.decode(saved, type=dict[int, _Record])

    def encode(self) -> bytes:
        return msgspec.json.encode(self._records)

    def observe(self, mounted: list[int], now: float) -> None:
        """Record which volumes are mounted. A new one is first trimmed when its next trim interval begins.

        If there are too many records, the volumes that have been unmounted for longest are forgotten.
        """
        # Inserting the mounted volumes again moves them to the end, so the dictionary is ordered by last use.
        for volume in sorted(mounted):
            self._records[volume] = self._records.pop(volume, _Record(self._period(volume, now)))
        for volume in list(self._records)[: -max(MAX_RECORDS, len(mounted))]:
            del self._records[volume]

    def due_offset(self, volume: int, now: float) -> int | None:
        """Return the byte offset from which an observed volume must be trimmed, or None if it is not due."""
        record = self._records[volume]
        return record.offset if record.period != self._period(volume, now) else None

    def record_progress(self, volume: int, offset: int) -> None:
        self._records[volume].offset = offset

    def record_completion(self, volume: int, now: float) -> None:
        self._records[volume] = _Record(self._period(volume, now))

    def _period(self, volume: int, now: float) -> int:
        """Return the number of the volume's current period. A hash of its ID spreads the volumes over the interval."""
        phase = int.from_bytes(hashlib.sha256(str(volume).encode()).digest()[:4]) / 2**32
        return int(now / self._interval + phase)
