"""Verify some of the stored data of one volume's backups (a *series*), and record which backups are damaged.

The collector calls this in its daily pass. Backups store their data in objects called *packs*, and a backup's *index*
lists those that it uses. Each pass reads another share of the packs, so that all are read in turn.
"""

import asyncio
import hashlib
from contextlib import suppress
from typing import NamedTuple

from curve_storage.aio.pacing import cooperatively
from curve_storage.errors import CurveError, NotFound
from curve_storage.snapshotclone.maintenance.series import Series
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store.format import Index
from curve_storage.snapshotclone.store.repository import DAMAGED, pack_name


class Arc(NamedTuple):
    """The packs that one pass verifies.

    A hash gives each pack a place on a circle from 0 to 1, and each pass takes the next arc of it. For example, an arc
    with the start 0.99 and the length 0.03 has the packs from 0.99 to 1 and from 0 to 0.02.
    """

    start: float
    length: float

    def has(self, pack: bytes) -> bool:
        place = int.from_bytes(hashlib.sha256(pack).digest()[:6]) / (1 << 48)
        return (place - self.start) % 1 < self.length


async def verify_series(context: TermContext, series: Series, due: Arc) -> None:
    """Read the packs that are due or seem to be damaged, and store the verdict on the backups of the series."""
    damaged_packs = await _find_damaged_packs(context, series, series.merged, due) if series.merged else set()
    damaged_backups = await _find_backups_using(context, series, damaged_packs) if damaged_packs else []
    now_ms = int(context.clock.wall() * 1000)
    await context.verifications.record_pass(series.id, now_ms, series.created_ms, damaged_backups)


async def _find_damaged_packs(context: TermContext, series: Series, index: Index, due: Arc) -> set[bytes]:
    repository = context.repository
    # These are missing, truncated or marked as damaged. Every pass reads them, and so reports the damage again.
    suspect = await repository.find_unusable(index, series.objects)
    damaged = set()
    async for pack, length in cooperatively(index.packs.items()):
        if not (due.has(pack) or pack in suspect):
            continue
        await asyncio.sleep(context.rate_limit.take(length, context.clock.monotonic()))
        # The existence of an object with this name is what marks the pack as damaged.
        damage_marker = DAMAGED + pack_name(pack)
        if not await repository.verify_pack(index, pack):
            damaged.add(pack)
        elif damage_marker in series.objects:
            # Somebody has recovered the pack, or the store was wrong about it for a while.
            with suppress(CurveError):
                await repository.delete_objects(series.id, [damage_marker])
    return damaged


async def _find_backups_using(context: TermContext, series: Series, packs: set[bytes]) -> list[str]:
    """Return the IDs of the backups that use any of these packs. That takes reading each one's own index again."""
    found = []
    # The keys of `created_ms` are the IDs of all complete and readable backups.
    for backup_id in series.created_ms:
        with suppress(NotFound):
            index = await context.repository.read_index(backup_id)
            if not packs.isdisjoint(index.packs):
                found.append(backup_id)
    return found
