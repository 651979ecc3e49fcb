"""Keep track of the volumes that are in use while their data is being copied from a backup.

Such a volume is created with `EntryRecord.pending_restore`. A segment in which the backup has data is allocated as soon
as anybody asks for it, with all blocks unrestored (see `wire.restores`), so no client ever takes it for zeros. The
record also lets the snapshotclone service resume a restore whose task was lost with etcd.

A restore that is not instant is tracked in the same way, although its volume is not used until it is complete.

A snapshot includes the unrestored blocks, and so do its clones. They all read the chunks that the volume had at first,
so the restore fills those even after a rollback has given the volume others.

An *unrestored* block cannot be read: the chunkserver returns an error, on which the client has the block fetched from
the backup and reads again. This is unrelated to a restore of the metadata.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from curve_storage.aio.pacing import cooperatively
from curve_storage.errors import Aborted, NotFound
from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import EntryRecord, SegmentRecord
from curve_storage.mds.volumes.attachment import check_repaired
from curve_storage.mds.volumes.segments import Segments
from curve_storage.units import SEGMENT_SIZE

SILENCE_SECONDS = 90.0
"""A restore counts as waiting if the service has not reported on it for this long, which is three missed reports."""


@dataclass(frozen=True, slots=True)
class RestoreProgress:
    """How far an instant restore has come.

    Attributes:
        problem: Why it is waiting, or "" if it is not.
        reported_at: The monotonic time at which the snapshotclone service has reported this.
    """

    percent: int
    problem: str
    reported_at: float


def find_first_segments(segments: Iterable[SegmentRecord]) -> dict[int, SegmentRecord]:
    """Return the segments that a restore fills, by index: the oldest of the given ones, which has the lowest chunk IDs.

    Pass a volume's present segments and its *held* ones, which a rollback has replaced.
    """
    first: dict[int, SegmentRecord] = {}
    for segment in segments:
        first[segment.index] = min(first.get(segment.index, segment), segment, key=lambda each: each.first_chunk)
    return first


class InstantRestores:
    """Tracks instant restores, in which a volume is usable while it is being filled from a backup.

    A restore continues while its volume is in the trash, so that the volume can still be recovered. After a purge, it
    continues for as long as snapshots or clones need the volume's data.
    """

    def __init__(self, context: MdsContext, segments: Segments) -> None:
        self._context = context
        self._tables = context.tables
        self._segments = segments
        self._progress: dict[int, RestoreProgress] = {}

    def get_progress(self, volume: int) -> RestoreProgress:
        """Return the progress of a volume's unfinished restore. Without a report, the silence counts from this call."""
        now = self._context.clock.monotonic()
        if volume not in self._progress:
            self._set_progress(volume, RestoreProgress(0, "", now))
        progress = self._progress[volume]
        if now - progress.reported_at > SILENCE_SECONDS:
            problem = "the snapshotclone service is not working on the restore. Check that it runs, and see its log"
            return RestoreProgress(progress.percent, problem, progress.reported_at)
        return progress

    def _set_progress(self, volume: int, progress: RestoreProgress) -> None:
        if volume not in self._progress:
            # Forget the volumes that were removed before their restore finished.
            self._progress = {key: each for key, each in self._progress.items() if key in self._tables.entries}
        self._progress[volume] = progress

    def select(self) -> list[EntryRecord]:
        """Return the volumes that are being restored."""
        tables = self._tables
        return [each for each in tables.entries.values() if each.pending_restore and not tables.is_removable(each)]

    def find_by_task(self, task: str) -> EntryRecord | None:
        """Return the volume that a task is restoring, or None."""
        return next(
            (each for each in self.select() if each.pending_restore and each.pending_restore.task == task), None
        )

    def find(self, volume: int) -> EntryRecord:
        """Return a volume, which may be deleted. Raise NotFound if nothing needs its data any more."""
        entry = self._tables.entries.get(volume)
        if entry is None or self._tables.is_removable(entry):
            raise NotFound("the volume was deleted before it was restored", where=f"volume {volume}")
        return entry

    def find_source(self, entry: EntryRecord) -> EntryRecord | None:
        """Return the volume if it is being restored, or else the one whose restore it needs as a clone, or None."""
        if entry.pending_restore is not None:
            return entry
        sources = (self._tables.entries.get(volume) for volume in {each for each, _sn in entry.sources} - {entry.id})
        return next((found for each in sources if each and (found := self.find_source(each))), None)

    async def allocate_all(self, volume: int, timeout: float) -> None:
        """Allocate the segments that a restore has yet to reach, because a snapshot includes only existing ones."""
        entry = self._tables.entries.get(volume)
        if entry is not None and entry.pending_restore is not None:
            # `segments` is a bitmap, with one bit for each segment.
            async for index in cooperatively(range(8 * len(entry.pending_restore.segments))):
                if entry.pending_restore.covers(index) and index not in self._tables.segments_of(volume):
                    await self.segment(volume, index * SEGMENT_SIZE, timeout)

    async def segment_to_fill(self, volume: int, offset: int, timeout: float) -> SegmentRecord:
        """Return the segment at `offset` that the restore must fill, which is the first that the volume had there.

        After a rollback, the volume's present segment is a clone that reads from that one.
        """
        present = await self.segment(volume, offset, timeout)
        check_repaired(self._tables, self.find(volume))
        replaced = (each for each in self._tables.held_segments(volume) if each.index == present.index)
        return find_first_segments([present, *replaced])[present.index]

    def covers(self, volume: int, offset: int) -> bool:
        """Return whether the volume is being restored from a backup that has data in the segment at `offset`."""
        restore = self.find(volume).pending_restore
        return restore is not None and restore.covers(offset // SEGMENT_SIZE)

    async def segment(self, volume: int, offset: int, timeout: float) -> SegmentRecord:
        """Return the segment at `offset` of a volume being restored, allocating it if the backup has data for it."""
        async with self._context.locks.hold(volume):
            entry = self.find(volume)
            if (present := self._segments.find(entry, offset)) is not None:
                return present
            if not self.covers(volume, offset):
                raise Aborted(
                    f"cannot allocate a segment to restore: no backup is being restored at offset {offset}",
                    where=self._tables.path(entry),
                )
            return await self._segments.add(entry, offset // SEGMENT_SIZE, timeout, unrestored=True)

    async def report(
        self, volume: int, percent: int, problem: str, *, finished: bool, rescued_epoch: int
    ) -> EntryRecord:
        """Record the progress or the end of a restore, and return the volume.

        `rescued_epoch` is the value that the volume had before the service began to copy. If it has changed, a rescue
        may have lost blocks that the service had already checked, so `finished` is ignored.
        """
        context = self._context
        if (entry := self.find(volume)).pending_restore is None:
            return entry
        self._set_progress(volume, RestoreProgress(percent, problem, context.clock.monotonic()))
        if finished:
            async with context.locks.hold(volume):
                if (entry := self.find(volume)).rescued_epoch != rescued_epoch:
                    return entry
                await context.state.commit(entry := replace(entry, pending_restore=None))
            self._progress.pop(volume, None)
            context.on_event("volume_restored", {"volume": volume, "path": self._tables.path(entry)})
        return entry
