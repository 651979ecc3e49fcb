"""Measure the space that each volume takes in a copyset. This reads only tables in memory."""

from __future__ import annotations

from collections import defaultdict

from curve_storage.aio.pacing import cooperatively
from curve_storage.block.chunkserver.copyset.layer_stack import PRESENT, LayerStack
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.snapshots import VolumeUsage


async def measure(copyset: Copyset, volume: int) -> dict[int, VolumeUsage]:
    """Return the usage of one volume or, if that is 0, of all volumes. Requests are served in between."""
    owners, layers = copyset.allocations.volumes, copyset.layers
    chunks = [chunk for chunk, owner in owners.items() if owner == volume] if volume else list(owners)
    found: defaultdict[int, VolumeUsage] = defaultdict(VolumeUsage)
    async for chunk in cooperatively(chunks):
        owner = owners[chunk]
        if owner in layers.volumes:
            _add_layered_chunk(found[owner], copyset, layers.stack(chunk, owner))
        elif copyset.chunks.exists(chunk):
            usage = found[owner]
            usage.stored += CHUNK_SIZE
            usage.allocated += CHUNK_SIZE
            usage.unshared += CHUNK_SIZE
    for owner, usage in found.items():
        if (cuts := layers.volumes.get(owner)) is not None and cuts.is_unannounced:
            usage.unannounced_sn = cuts.sn
    return found


def _add_layered_chunk(usage: VolumeUsage, copyset: Copyset, stack: LayerStack) -> None:
    base = CHUNK_SIZE if copyset.chunks.exists(stack.chunk) else 0
    last_snapshot, unshared = copyset.layers.last_snapshot(stack), 0
    for layer in stack.layers:
        size = base if layer.file == stack.chunk else layer.size
        usage.stored += size
        if layer.birth > last_snapshot:
            unshared += size
    owners, own = _owners_of_source_files(copyset, stack), 0
    for file, blocks in copyset.layers.locate(stack.chunk, stack.volume, PRESENT, ALL_BLOCKS):
        if copyset.chunks.exists(file):
            owner, size = owners.get(file, stack.volume), blocks.bit_count() * BLOCK_SIZE
            if owner == stack.volume:
                own += size
            else:
                usage.shared[owner] = usage.shared.get(owner, 0) + size
    usage.unshared += unshared
    # Without snapshots, all layers would be merged into the base.
    usage.allocated += base if base and own else min(CHUNK_SIZE, max(own, unshared))


def _owners_of_source_files(copyset: Copyset, stack: LayerStack) -> dict[int, int]:
    """Return the volume of each file of the chunks from which this one was cloned, directly or indirectly."""
    owners = {}
    while stack.origin is not None:
        stack = copyset.layers.stack(stack.origin.chunk, stack.origin.volume)
        owners.update({layer.file: stack.volume for layer in stack.layers})
    return owners
