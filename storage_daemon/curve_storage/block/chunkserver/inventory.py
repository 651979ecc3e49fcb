"""Report a copyset's chunks, writers, snapshots and clones to an MDS that has been restored from a backup."""

from __future__ import annotations

from array import array

from curve_storage.block.chunkserver.copyset.layer_stack import is_layer
from curve_storage.block.chunkserver.copyset.layer_table import LayerTable
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.wire.inventory import CloneRange, Inventory, InventoryRequest, VolumeCut, VolumeWriter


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
    allocated = copyset.allocations.volumes
    layers = copyset.layers
    chunks = {file for file in (*copyset.chunks.ids(), *copyset.deferred.chunks()) if not is_layer(file)}
    chunks.update(chunk for chunk, stack in layers.stacks.items() if stack.layers or stack.origin)
    return Inventory(
        allocated_chunks=array("Q", allocated).tobytes(),
        allocated_volumes=array("Q", allocated.values()).tobytes(),
        chunks=array("Q", sorted(chunks)).tobytes(),
        cuts=[VolumeCut(volume, cuts.version, cuts.sn, cuts.confirmed()) for volume, cuts in layers.volumes.items()],
        clones=_clone_ranges(layers),
        writers=[
            VolumeWriter(volume, fence, *table["writers"].get(volume, (0, 0))[:2])
            for volume, fence in table["fences"].items()
        ],
    )


def _clone_ranges(layers: LayerTable) -> list[CloneRange]:
    """Return the chunks that depend on a source, combining consecutive ones."""
    ranges: list[CloneRange] = []
    expected = None
    for chunk, stack in sorted(layers.stacks.items()):
        if (origin := stack.origin) is None:
            continue
        if (chunk, stack.volume, origin) == expected:
            ranges[-1].count += 1
        else:
            ranges.append(CloneRange(chunk, 1, stack.volume, origin.sn, origin.chunk, origin.volume, origin.snapshot))
        expected = (chunk + 1, stack.volume, origin._replace(chunk=origin.chunk + 1))
    return ranges
