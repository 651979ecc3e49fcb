"""Keep the last measured usage of each volume, and estimate it where no current measurement exists.

A measurement is *current* unless the volume has been deleted, or recovered from the trash, since it began. A new MDS
leader has no measurements at all. `entry.sources` lists the (volume, snapshot number) pairs whose data a volume reads,
as a clone or after a rollback.

A `VolumeUsage` is in bytes. `stored` is the size of the volume's own files: `allocated` for its present contents, plus
`held` for its snapshots alone. `unshared` is the part of `stored` that no snapshot or clone includes, and `shared` is
what it reads from each other volume. `tables.allocated`, in contrast, is the full size of its segments.
"""

from collections.abc import Iterable
from typing import NamedTuple

from curve_storage.mds.state.records import DELETING, EntryRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.units import in_whole_chunks
from curve_storage.wire.snapshots import VolumeUsage


class _Measurement(NamedTuple):
    """The usage of a volume, and the `deleted_ms` that the volume had when the measurement began."""

    usage: VolumeUsage
    deleted_ms: int


class Measurements:
    """The usage of all volumes, as the copysets have last reported it."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._measured: dict[int, _Measurement] = {}

    def record(self, entry: EntryRecord, usage: VolumeUsage) -> bool:
        """Store a volume's usage, and return whether it has changed. `entry` is from before the measurement began."""
        measurement = _Measurement(usage, entry.deleted_ms)
        # A clone that is not complete does not show yet what it shares.
        if entry.pending_clone is not None or self._measured.get(entry.id) == measurement:
            return False
        self._measured[entry.id] = measurement
        return True

    def forget(self, volume: int) -> None:
        self._measured.pop(volume, None)

    def last(self, volume: int) -> VolumeUsage | None:
        """Return the last measurement of a volume, even if it is not current."""
        measured = self._measured.get(volume)
        return measured.usage if measured else None

    def _is_current(self, entry: EntryRecord) -> bool:
        return entry.id in self._measured and self._measured[entry.id].deleted_ms == entry.deleted_ms

    def is_awaited(self, entry: EntryRecord) -> bool:
        """Return whether a volume lacks a current measurement, and will get one."""
        # A volume that is purged during a rollback stays incomplete, and is never measured.
        if entry.pending_clone and entry.status == DELETING:
            return False
        return not self._is_current(entry)

    def usage_or_estimate(self, entry: EntryRecord) -> VolumeUsage:
        """Return a volume's usage. Without a current measurement, all its segments count as completely written."""
        if self._is_current(entry):
            return self._measured[entry.id].usage
        last = self.last(entry.id) or VolumeUsage()
        allocated = min(self._tables.allocated(entry.id), in_whole_chunks(entry.size))
        stored = allocated + last.held
        # If the volume has snapshots, they are presumed to include everything.
        unshared = 0 if entry.id in self._tables.snapshots else stored
        return VolumeUsage(stored=stored, allocated=allocated, unshared=unshared, shared=last.shared)

    def shared(self, entry: EntryRecord) -> dict[int, int]:
        """Return the bytes that a volume reads from each of its sources, which are estimated until it is measured."""
        if entry.id in self._measured:
            return self._measured[entry.id].usage.shared
        return self.estimate_shared({source for source, _ in entry.sources} - {entry.id}, in_whole_chunks(entry.size))

    def estimate_shared(self, sources: Iterable[int], size: int) -> dict[int, int]:
        """Return the most that a clone of `size` bytes can read from each of these volumes and their own sources."""
        shared: dict[int, int] = {}
        waiting = list(sources)
        while waiting and size:
            entry = self._tables.entries.get(waiting.pop())
            if entry is not None and entry.id not in shared:
                usage = self.usage_or_estimate(entry)
                shared[entry.id] = min(size, usage.stored - usage.unshared)
                size -= shared[entry.id]
                waiting += (source for source, _ in entry.sources)
        return shared
