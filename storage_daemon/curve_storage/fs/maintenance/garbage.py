"""Remove unlinked files and delete the objects of removed slices. The metaserver decides what is due.

Each batch takes three steps: ask the metaserver what is due, delete those objects from the store, and report which
deletions succeeded. The metaserver forgets a slice only after that report, so a crash merely repeats a deletion.

A *slice* is the record of one written range of a file, and names the objects with its data. Deleted files and removed
slices are normally *due* only after a retention period. The command that reports the deletions also removes the inodes
that are due, and their slices then become the garbage of a later batch.

A *quota directory* is a directory with a quota of its own, such as that of a shared PVC. A `partition_ino` is an inode
number that serves only to route a request to one partition of the metadata.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from curve_storage.aio.repeat import note_progress
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import CurveError, Unavailable
from curve_storage.fs.client.data.object_io import object_names
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.protocol.requests.gc import CollectGarbage, GarbageSlice, GetGcWork
from curve_storage.fs.protocol.requests.space import GetSpace, SpaceReply
from curve_storage.objectstore.api import MARKER_NAME

MAX_CONCURRENT_DELETIONS: Final = 8
PACED_DELETION_SIZE: Final = 2
"""The number of objects that one request deletes while deletion is slowed down in favor of application I/O."""
_PACED_BATCH_SLICES: Final = 64
_PAUSE_PER_DELETION: Final = 2
"""The length of the pause between two slowed-down delete requests, as a multiple of the first one's duration."""
_MAX_PAUSE_SECONDS: Final = 0.2
_MAX_WAITING: Final = 64
"""The most quota directories that `find_waiting` returns."""


def find_waiting(space: SpaceReply) -> list[int]:
    """Return the quota directories that urgently need the space of their deleted files, the most urgent first.

    Their writes may be held up until that space is freed. The result is meant for `CollectGarbage.waiting`.
    """
    # `throttled` means that the directory's writes are already waiting, and `urgent` that they soon would.
    found = [each for each in space.directories if each.urgent and each.usage.unlinked]
    found.sort(key=lambda each: (each.throttled, each.usage.unlinked), reverse=True)
    return [each.quota_dir for each in found[:_MAX_WAITING]]


async def collect(session: MaintenanceSession, *, early: bool = False) -> int:
    """Remove the deleted files and unused objects that are due in all partitions, and return the bytes deleted.

    Raises CurveError if the store or the metaservers are unavailable, or if the store refuses to delete some objects.
    """
    total = 0
    for partition_ino in session.metadata.partition_inos:
        # Without this limit, a writer that keeps producing garbage would keep the loop running.
        limit = total + (await session.metadata.query(partition_ino, GetSpace())).usage.total
        while total <= limit and (deleted := await collect_batch(session, partition_ino, early=early)) is not None:
            total += deleted
    return total


async def collect_batch(
    session: MaintenanceSession,
    partition_ino: int,
    *,
    early: bool,
    waiting: Sequence[int] = (),
    is_paced: Callable[[], bool] = lambda: False,
) -> int | None:
    """Collect one batch of a partition's garbage, and return the bytes deleted, or None if nothing was due.

    With `early`, it does not wait for the end of the retention period, and `waiting` lists the quota directories whose
    deleted files may be holding up writes. While `is_paced` returns True, objects are deleted a few at a time, so that
    the requests of applications do not queue behind them.

    Raises CurveError if the store or the metaservers are unavailable, or if the store refuses to delete some objects.
    Those are postponed, so they do not block the others.
    """
    due = await session.metadata.query(partition_ino, GetGcWork(early, list(waiting)))
    if not (due.garbage or due.inodes_due):
        return None
    if is_paced():
        # Inodes are removed only by the `CollectGarbage` at the end of a batch, and a quota directory gets ENOSPC if
        # too many inodes await removal. A paced batch is slow, so cut it to one slice while any inodes are due.
        batch_size = 1 if due.inodes_due else _PACED_BATCH_SLICES
        due.garbage = due.garbage[:batch_size]
    failures = await _delete_objects(session, due.garbage, is_paced)
    deleted = [entry.key for entry in due.garbage if entry.key not in failures]
    await session.metadata.execute(partition_ino, CollectGarbage(deleted, list(failures), early, list(waiting)))
    if (failure := next(iter(failures.values()), None)) is not None:
        raise Unavailable(
            f"some objects could not be deleted and were postponed: {failure.what}",
            where=failure.where,
            todo="Check that the store is available, and that its credentials and retention rules allow deletion",
        )
    return sum(entry.file_slice.length for entry in due.garbage)


async def _delete_objects(
    session: MaintenanceSession, batch: list[GarbageSlice], is_paced: Callable[[], bool]
) -> dict[bytes, CurveError]:
    """Delete the objects of removed slices, and return the error for each key whose deletion the store has refused."""
    by_store: dict[int, list[GarbageSlice]] = {}
    for entry in batch:
        if entry.file_slice.objects is not None:
            by_store.setdefault(entry.file_slice.objects.store, []).append(entry)
    failures: dict[bytes, CurveError] = {}
    for store_id, entries in by_store.items():
        try:
            failures |= await _delete_from_store(session, store_id, entries, is_paced)
        except CurveError as error:
            # The version of the store table is 0 if the file system has only ever had one store. No other work is
            # possible then, so the batch fails without postponing anything.
            if not session.stores.table.version:
                raise
            # The outage of one store must not keep the others from being cleaned up.
            failures |= {entry.key: error for entry in entries}
    return failures


async def _delete_from_store(
    session: MaintenanceSession, store_id: int, batch: list[GarbageSlice], is_paced: Callable[[], bool]
) -> dict[bytes, CurveError]:
    """Delete the objects of slices from one store, and return its refusals by key. Raises CurveError if it is down."""
    stores = session.stores
    await stores.check(stores.table.resolve(store_id))
    if names := object_names((entry.ino, entry.file_slice) for entry in batch)[store_id]:
        try:
            await _delete_names(session, store_id, names, is_paced)
        except CurveError:
            # Tell an outage from a refusal by reading the marker, an object that every store has. If that works, the
            # store refuses only some objects.
            await stores.get(store_id, MARKER_NAME, 0, 1)
            return await _delete_separately(session, store_id, batch)
    return {}


async def _delete_names(
    session: MaintenanceSession, store_id: int, names: list[str], is_paced: Callable[[], bool]
) -> None:
    """Delete objects a few at a time while `is_paced` returns True, and then all the rest at once."""
    now = session.metadata.clock.monotonic
    while len(names) > PACED_DELETION_SIZE and is_paced():
        started = now()
        await session.stores.delete(store_id, names[:PACED_DELETION_SIZE])
        note_progress()
        names = names[PACED_DELETION_SIZE:]
        await asyncio.sleep(min(_MAX_PAUSE_SECONDS, _PAUSE_PER_DELETION * (now() - started)))
    await session.stores.delete(store_id, names)


async def _delete_separately(
    session: MaintenanceSession, store_id: int, batch: list[GarbageSlice]
) -> dict[bytes, CurveError]:
    """Delete the objects of each slice with a request of its own, and return the errors by key."""
    failures: dict[bytes, CurveError] = {}
    # The tasks share one iterator, so each slice is deleted by whichever is free.
    remaining = iter(batch)

    async def delete_remaining() -> None:
        for entry in remaining:
            note_progress()
            try:
                await session.stores.delete(store_id, object_names([(entry.ino, entry.file_slice)])[store_id])
            except CurveError as error:
                failures[entry.key] = error

    await gather_or_cancel(delete_remaining() for _ in range(MAX_CONCURRENT_DELETIONS))
    return failures
