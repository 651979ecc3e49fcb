"""Remove the snapshots that a writer has caused by making up a snapshot number.

The MDS announces a snapshot to the copysets in a *cut*: a versioned message with the volume's new snapshot number `sn`
and its list of snapshots. Writes carry that number too, and can arrive before the cut. A writer can abuse this:

1. It writes with a number that the MDS never issued.
2. The copyset takes a provisional snapshot, and accepts no further number until a cut confirms this one.
3. No such cut comes. The copyset reports the number as `unannounced_sn`.

The remedy is to make that number the volume's `sn`, and to raise `cut_version`. The snapshot cleaner then sends a cut
with that number. Its list lacks the provisional snapshot, so the copyset drops it.
"""

from msgspec.structs import replace

from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import EntryRecord
from curve_storage.model import snapshot_space
from curve_storage.units import in_whole_chunks
from curve_storage.wire.snapshots import VolumeUsage


async def remove(context: MdsContext, volume: int, usage: VolumeUsage) -> None:
    """Have a volume's provisional snapshot removed, if its number was forged."""
    async with context.locks.hold(volume):
        entry = context.tables.entries.get(volume)
        # A number up to `entry.sn` is genuine, and its cut is merely late.
        if entry is None or usage.unannounced_sn <= entry.sn:
            return
        # The next measurement tries again after an unfinished clone, rollback or restore of the metadata.
        if entry.pending_clone or context.tables.restore:
            return
        # After the cut, the writer can forge another snapshot. Withholding it bounds the space that this can take.
        if usage.held > _max_allowed_snapshot_bytes(entry):
            return
        version = context.next_version(entry.cut_version)
        await context.state.commit(replace(entry, sn=usage.unannounced_sn, cut_version=version))
    context.on_event("snapshot_number_forged", {"volume": volume, "sn": usage.unannounced_sn})


def _max_allowed_snapshot_bytes(entry: EntryRecord) -> int:
    """Return the most that a volume can store for snapshots that the MDS has allowed.

    For a volume of 10 GiB whose snapshots are limited to 5 GiB, that is 25 GiB. A backup may exceed the limit by the
    volume's size, and so take a snapshot at 15 GiB. Overwriting the whole volume then adds 10 GiB.
    """
    size = in_whole_chunks(entry.size)
    return snapshot_space.limit_of(size, entry.labels) + 2 * size
