"""Delete the objects that no file refers to any longer."""

from __future__ import annotations

from typing import Final

from curve_storage.aio import eager
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import CurveError
from curve_storage.fs.client.data.object_io import object_names
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.requests import CollectGarbage, GarbageSlice
from curve_storage.objectstore.api import MARKER_NAME, ObjectStore

MAX_CONCURRENT_DELETIONS: Final = 8


async def delete_batch(
    store: ObjectStore, metadata: MetadataClient, partition_ino: int, batch: list[GarbageSlice]
) -> CurveError | None:
    """Delete the objects of a batch of removed slices from the object store, and report that to the metaserver.

    `partition_ino` is any inode number of the batch's partition. Slices whose objects the store refuses to delete are
    postponed, so that they do not block the others. Returns the error of one such slice, or None. Raises CurveError if
    the store or the metaservers are unavailable.
    """
    failures: dict[bytes, CurveError] = {}
    remaining = iter(batch)

    async def delete_separately() -> None:
        for entry in remaining:
            try:
                await store.delete(object_names([(entry.ino, entry.file_slice)]))
            except CurveError as error:
                failures[entry.key] = error

    if names := object_names((entry.ino, entry.file_slice) for entry in batch):
        await eager.ensure_task()
        try:
            await store.delete(names)
        except CurveError:
            await store.get(MARKER_NAME, 0, 1)  # During an outage this raises, and nothing is postponed.
            await gather_or_cancel(delete_separately() for _ in range(MAX_CONCURRENT_DELETIONS))
    await metadata.execute(
        partition_ino, CollectGarbage([entry.key for entry in batch if entry.key not in failures], list(failures))
    )
    return next(iter(failures.values()), None)
