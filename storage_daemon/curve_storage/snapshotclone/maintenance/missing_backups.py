"""Notice the backups of this cluster that have vanished from the store.

`backup_records` says which backups should exist. Another cluster that shares the store may delete one on purpose, so
every deletion leaves a *notice* there, which nobody can forge without the keyring. A recorded backup that has neither
an index nor a notice is *missing*. It counts as damage until its index is back, or until a user deletes it.

Other clusters lack this cluster's records, so two kinds of objects in the store tell them about a missing backup:

- A *warning*, which is written daily among the objects of the volume's backups (its *series*). It keeps the other
  clusters from deleting the backup's data as unused.
- A *report*, which has the backup's description. It keeps them from taking an older backup for the newest one.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from curve_storage.errors import Corruption, CurveError
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store.repository import MISSING, report_damage

CHECK_SECONDS = 900.0
_WARNING_SECONDS = 86400


def missing_error(where: str, backup_id: str) -> Corruption:
    return Corruption(
        "the backup has vanished from the backup target, although Curve has not deleted it",
        where=f"{where}/index/{backup_id}",
        todo="Find out what has changed the store. Put the object back, or accept the loss with `curve backup delete`",
    )


async def check_backups(context: TermContext) -> None:
    """Record which backups are missing, and report them. This costs one listing of the indexes if none is."""
    repository = context.repository
    async with context.lock("missing backups"):
        records = await context.records.read()
        listed = await repository.list_ids()
        known_missing = {key for record in records.values() for key in record.missing} - listed
        absent = {key for record in records.values() for key in record.ids} - listed - known_missing
        if absent := await _select_missing(context, absent):
            # The store's answers may be wrong for a while.
            await asyncio.sleep(repository.missing.seconds)
            absent = await _select_missing(context, absent - await repository.list_ids())
        missing = known_missing | absent
        for series, record in records.items():
            if (ids := missing & record.ids) != record.missing.keys():
                if ids:
                    await warn_other_clusters(context, series)
                await context.records.set_missing(series, ids, int(context.clock.wall() * 1000))
            if ids:
                report_damage(missing_error(repository.where, min(ids)))
        if missing:
            await _report_to_other_clusters(context)


async def _report_to_other_clusters(context: TermContext) -> None:
    """Store a report of each missing backup that has none. If the store refuses that, the next check tries again."""
    with suppress(CurveError):
        reported = await context.repository.list_vanished()
        for header, _ in await context.records.list_missing():
            if header.id not in reported:
                await context.repository.report_vanished(header)


async def warn_other_clusters(context: TermContext, series: str) -> None:
    """Keep the collectors of other clusters from deleting the data of a series, of which a backup has vanished."""
    # A store that refuses writes must not keep the loss from being reported. Each pass of the collector tries again.
    with suppress(CurveError):
        await context.repository.write_object(series, f"{MISSING}{int(context.clock.wall() // _WARNING_SECONDS)}", b"")


async def _select_missing(context: TermContext, backup_ids: Iterable[str]) -> set[str]:
    """Return the backups that have no index and were not deleted on purpose. The listing alone may be wrong."""
    return {
        each
        for each in sorted(backup_ids)
        if not await context.repository.has_index(each) and not await forget_if_deleted(context, each)
    }


async def forget_if_deleted(context: TermContext, backup_id: str) -> bool:
    """Forget a backup without an index if it was deleted on purpose, and return whether it was."""
    if was_deleted := await context.repository.has_deletion_notice(backup_id):
        await context.records.forget(backup_id)
    return was_deleted
