"""Flatten volumes: copy into a clone the data that it shares with snapshots, so that it no longer depends on them.

`entry.sources` lists those snapshots, and `entry.flattening` marks a volume that is being flattened. The copysets do
the copying. The snapshot cleaner calls `Flattening.advance` periodically until they have finished.
"""

from dataclasses import dataclass

from msgspec.structs import replace

from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.snapshots.usage import query_layers
from curve_storage.mds.state.records import (
    EntryRecord,
)
from curve_storage.mds.volumes.attachment import require_repaired
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.wire.messages import MessageType


@dataclass(frozen=True, slots=True)
class _Progress:
    """The chunks of a volume that still share data, and the highest number of them that this MDS leader has seen."""

    chunks_left: int
    total_chunks: int


class Flattening:
    """Starts and advances the flattening of volumes, and tracks its progress."""

    def __init__(self, context: MdsContext, caller: CopysetCaller, namespace: Namespace) -> None:
        self._context = context
        self._tables = context.tables
        self._caller = caller
        self._namespace = namespace
        self._progress: dict[int, _Progress] = {}

    async def start(self, volume: int) -> EntryRecord:
        """Mark a volume to be made independent of the snapshots that it shares data with."""
        async with self._context.locks.hold(volume):
            entry = self._namespace.find_volume("", volume)
            if entry.sources and not entry.flattening:
                entry = replace(entry, flattening=True)
                await self._context.state.commit(entry)
            return entry

    async def advance(self, entry: EntryRecord, timeout: float) -> None:
        """Ask the copysets to copy the data that a clone still shares with its sources, and record their progress.

        Once all have finished, the clone is recorded as independent of its sources.
        """
        context = self._context
        segments = self._tables.segments_of(entry.id).copy()
        check = require_repaired(self._tables, entry.id)
        replies = await query_layers(self._tables, self._caller, entry.id, MessageType.FLATTEN, timeout, check)
        if left := sum(each.dependent_chunks for each in replies):
            self._record_progress(entry.id, left)
            return
        async with context.locks.hold(entry.id):
            current = self._tables.entries.get(entry.id)
            # The replies do not cover a rollback that began in the meantime.
            # Such a rollback is either unfinished (`pending_clone`), or has changed the segments.
            if current is None or current.pending_clone or self._tables.segments_of(entry.id) != segments:
                return
            await context.state.commit(replace(current, sources=(), flattening=False))
        self._progress.pop(entry.id, None)
        context.on_event("volume_flattened", {"volume": entry.id})

    def _record_progress(self, volume: int, chunks_left: int) -> None:
        previous = self._progress.get(volume)
        if previous is None:
            # Forget the volumes that were removed while they were being flattened.
            entries = self._tables.entries
            self._progress = {key: each for key, each in self._progress.items() if key in entries}
        total = max(chunks_left, previous.total_chunks if previous else 0)
        self._progress[volume] = _Progress(chunks_left, total)

    def get_percent(self, volume: int) -> int:
        """Return how much of its shared data a volume that is being flattened has copied, and 0 for any other."""
        progress = self._progress.get(volume)
        if progress is None:
            return 0
        return 100 * (progress.total_chunks - progress.chunks_left) // progress.total_chunks
