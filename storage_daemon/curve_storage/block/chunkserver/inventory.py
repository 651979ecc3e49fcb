"""Report a copyset's chunks and writers to an MDS that has been restored from a backup."""

from __future__ import annotations

from array import array

from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.wire.inventory import Allocations, Inventory, InventoryRequest, VolumeWriter


async def build_inventory(copyset: Copyset, request: InventoryRequest) -> Inventory:
    """Return the copyset's inventory, or only the owners of chunks if the request lists any.

    Raises:
        DiskFailed: A chunk cannot be read.
        Unavailable: The replica was removed.
    """
    if request.owners:
        owners = []
        for chunk in request.owners:
            await copyset.chunks.prefetch(chunk, copyset.context.io)
            owners.append(copyset.owner(chunk))
        return Inventory(owners=owners)
    table = copyset.writers.dump()
    allocations = copyset.allocations.dump()
    return Inventory(
        allocations=Allocations(**allocations) if allocations else None,
        chunks=array("Q", {*copyset.chunks.ids(), *copyset.deferred.chunks()}).tobytes(),
        writers=[
            VolumeWriter(volume, fence, *table["writers"].get(volume, (0, 0))[:2])
            for volume, fence in table["fences"].items()
        ],
    )
