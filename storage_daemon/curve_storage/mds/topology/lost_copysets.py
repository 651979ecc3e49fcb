"""Give up the copysets that have no surviving replica.

Such a copyset is never created again under its ID, because an empty group would answer reads with zeros, and could be
confused with a lost disk that returns. It goes through these steps instead:

1. `give_up` replaces its record with a `LostCopysetRecord`. Clients then fail their requests to it with DataLost, and
   the MDS omits it from fencing, snapshots and deletions, so that nothing waits for it.
   `view.lost_data` finds the data that it had.
2. `pool_growth` adds an empty copyset with a new ID, its *successor*, as soon as the pool has the disks for that.
3. Each affected volume is either deleted, or `volumes.loss_acceptance` gives it empty chunks in the successor.
"""

from collections.abc import Iterable

from curve_storage.aio.pacing import batches
from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import LostCopysetRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.state.tables import CopysetKey


async def give_up(context: MdsContext, keys: Iterable[CopysetKey]) -> None:
    """Record that these copysets are permanently lost. The caller must hold the topology lock."""
    tables = context.tables
    has_recent_loss = any(not tables.chunkservers[each].is_loss_handled for each in tables.lost)

    def has_unknown_contents(key: CopysetKey) -> bool:
        # An unestablished copyset got no data before the backup. Later data would be on some disk, unless that is lost.
        return tables.restore is not None and (tables.copysets[key].established or has_recent_loss)

    async for batch in batches(sorted(keys), MAX_CHANGES // 2):
        lost = [
            LostCopysetRecord(pool=key[0], id=key[1], has_unknown_contents=has_unknown_contents(key)) for key in batch
        ]
        await context.state.commit(*lost, delete=[tables.copysets[key] for key in batch])
        context.operations.cancel(batch, "the copyset is lost", context.clock.monotonic())
        context.on_event("copysets_lost", {"copysets": [f"{pool}/{number}" for pool, number in batch]})
