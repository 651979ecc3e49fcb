"""Recreate the lost marker object of a store. This implements `curve fs repair-marker`.

The *marker* names the file system to which a store belongs. Without it, mounts take the store for the wrong one. It is
recreated only if the store demonstrably has this file system's data, judging by a sample of its objects.
"""

from contextlib import suppress
from typing import Final

from curve_storage.client.cluster import Cluster
from curve_storage.errors import FailedPrecondition, NotFound
from curve_storage.fs.admin import fsck
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.metadata import traversal
from curve_storage.objectstore.api import MARKER_NAME

MAX_REPAIR_SAMPLES: Final = 16
"""The number of mismatching objects after which `repair_marker` concludes that it has the wrong store."""


async def repair_marker(cluster: Cluster, name: str) -> bool:
    """Recreate missing marker objects, which show to which file system an object store prefix belongs.

    It first verifies that the store has this file system's data. Returns False if all markers are intact. Raises
    FailedPrecondition if the store is a different one, or CurveError.
    """
    async with admin_access(cluster, name, with_key=True) as (grant, metadata):
        stores = grant.stores(cluster)
        repaired = False
        for store_id in stores.table.active:
            store = stores.client(store_id)
            # A marker that exists is verified and never overwritten. Only a missing one is repaired below.
            with suppress(NotFound):
                await store.get(MARKER_NAME, 0, 1)
                await stores.check(store_id)
                continue
            async with fsck.open_check(metadata, stores) as check:
                if not await has_matching_data(check, store_id):
                    raise FailedPrecondition(
                        f"cannot repair the marker of {name}: the store has no object that matches its checksums",
                        where=store.where,
                        todo="Check that this machine sees the right store",
                    )
            await store.put(MARKER_NAME, stores.marker(store_id))
            repaired = True
    return repaired


async def has_matching_data(check: fsck.FilesystemCheck, store_id: int) -> bool:
    """Return whether a store holds this file system's data, judging by the first object of each slice.

    One object that matches the checksums in the metadata is enough. The result is also True if no file has any object
    in that store.
    """
    expects_objects = False
    mismatches = 0
    for partition in check.partitions.values():
        for ino, _, file_slice in traversal.iter_needed_slices(partition):
            assert file_slice.objects is not None
            # If the slice's store has been drained, `resolve` returns the one that has its objects now.
            if check.table.resolve(file_slice.objects.store) != store_id:
                continue
            expects_objects = True
            fault = await check.diagnose(store_id, file_slice.objects.name(ino, 0), file_slice, block=0)
            if not fault:
                return True
            # A missing object does not count as a mismatch, because it may have been deleted since `open_check` copied
            # the metadata.
            if fault != fsck.MISSING:
                mismatches += 1
            if mismatches >= MAX_REPAIR_SAMPLES:
                return False
    return not expects_objects
