"""Remove unlinked files and delete the objects of removed slices. `fs.metadata.ops.gc` decides what is due."""

from __future__ import annotations

from typing import Final

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import CurveError, Unavailable
from curve_storage.fs.client.data.object_io import object_names
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.protocol.requests import CollectGarbage, GarbageSlice, GetGcWork, GetSpace
from curve_storage.objectstore.api import MARKER_NAME, ObjectStore

MAX_CONCURRENT_DELETIONS: Final = 8


async def collect(session: MaintenanceSession, *, early: bool = False) -> int:
    """Collect the garbage that is due, and return the bytes deleted. Raises as `collect_batch`."""
    total = 0
    for partition_ino in session.metadata.partition_inos:
        # Without this limit, a writer that keeps producing garbage would keep the loop running.
        limit = total + (await session.metadata.query(partition_ino, GetSpace())).usage.total
        while total <= limit and (deleted := await collect_batch(session, partition_ino, early=early)) is not None:
            total += deleted
    return total


async def collect_batch(session: MaintenanceSession, partition_ino: int, *, early: bool) -> int | None:
    """Collect one batch of a partition's garbage, and return the bytes deleted, or None if nothing was due.

    With `early`, the retention period is not awaited. Raises CurveError if the store or the metaservers are
    unavailable, or if the store refuses to delete some objects. Those are postponed, so they do not block the others.
    """
    due = await session.metadata.query(partition_ino, GetGcWork(early))
    if not (due.garbage or due.inodes_due):
        return None
    if due.garbage:
        await session.check_store()
    failures = await _delete_objects(session.store, due.garbage)
    deleted = [entry.key for entry in due.garbage if entry.key not in failures]
    await session.metadata.execute(partition_ino, CollectGarbage(deleted, list(failures), early))
    if (failure := next(iter(failures.values()), None)) is not None:
        raise Unavailable(
            f"some objects could not be deleted and were postponed: {failure.what}",
            where=failure.where,
            todo="Check that the store's credentials and retention rules allow deletion",
        )
    return sum(entry.file_slice.length for entry in due.garbage)


async def _delete_objects(store: ObjectStore, batch: list[GarbageSlice]) -> dict[bytes, CurveError]:
    """Delete the objects of removed slices, and return the error for each key whose deletion the store has refused."""
    failures: dict[bytes, CurveError] = {}
    remaining = iter(batch)

    async def delete_separately() -> None:
        for entry in remaining:
            try:
                await store.delete(object_names([(entry.ino, entry.file_slice)]))
            except CurveError as error:
                failures[entry.key] = error

    if names := object_names((entry.ino, entry.file_slice) for entry in batch):
        try:
            await store.delete(names)
        except CurveError:
            await store.get(MARKER_NAME, 0, 1)  # During an outage this raises, and nothing is postponed.
            await gather_or_cancel(delete_separately() for _ in range(MAX_CONCURRENT_DELETIONS))
    return failures
