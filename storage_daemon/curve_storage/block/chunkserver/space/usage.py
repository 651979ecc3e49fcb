"""Measure the space that each volume takes in a copyset. This reads only tables in memory.

A chunk with snapshots is stored as a *stack* of files, its *layers*, oldest first (see `copyset.layer_stack`). One
layer may be the *base*, the ordinary chunk file, which has the chunk's own ID. It is preallocated, so it always counts
as a whole chunk. The other layers are sparse files with the blocks that were written after a snapshot. A cloned chunk
reads the blocks that it has not written from its *origin*.

The figures of a volume (`wire.snapshots.VolumeUsage`) are:

- `stored`: the size of its own files.
- `allocated`: the part of `stored` that its present contents would take without its snapshots.
- `unshared`: the part of `stored` that no snapshot or clone includes.
- `shared`: what its present contents read from the files of each other volume.

The variable `cuts` is the copyset's record of a volume's snapshots, which `cuts.live` lists.
"""

from __future__ import annotations

from collections import defaultdict

from curve_storage.aio.pacing import pause
from curve_storage.block.chunkserver.copyset.layer_stack import PRESENT, LayerStack
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.snapshots import VolumeUsage

_WORK_PER_STEP = 4000
"""The work between two pauses, a few milliseconds. Its unit is the work for a chunk without layers."""


async def measure(copyset: Copyset, volume: int) -> dict[int, VolumeUsage]:
    """Return the disk space that a volume takes in a copyset, or that each volume takes if `volume` is 0.

    Requests are served in between.
    """
    owners = copyset.allocations.volumes
    layers = copyset.layers
    chunks = [chunk for chunk, owner in owners.items() if owner == volume] if volume else list(owners)
    found: defaultdict[int, VolumeUsage] = defaultdict(VolumeUsage)
    work = 0
    for chunk in chunks:
        owner = owners[chunk]
        if (stack := layers.stacks.get(chunk)) is not None:
            work += _add_layered_chunk(found[owner], copyset, stack)
        elif copyset.chunks.exists(chunk):
            usage = found[owner]
            cuts = layers.volumes.get(owner)
            usage.stored += CHUNK_SIZE
            usage.allocated += CHUNK_SIZE
            # The chunk has only its base, so every snapshot counts as including it. A clone may still read it through a
            # deleted snapshot. A volume without `cuts` has neither snapshots nor clones in this copyset.
            if cuts is None or (not cuts.live and not layers.has_clones(chunk)):
                usage.unshared += CHUNK_SIZE
        work += 1
        if work >= _WORK_PER_STEP:
            work = 0
            await pause()
    for owner, usage in found.items():
        # A writer that makes up a snapshot number causes a snapshot that takes space and that the MDS does not know.
        # The MDS finds and removes such snapshots by this field.
        if (cuts := layers.volumes.get(owner)) is not None and cuts.is_unannounced:
            usage.unannounced_sn = cuts.sn
    return found


def _add_layered_chunk(usage: VolumeUsage, copyset: Copyset, stack: LayerStack) -> int:
    """Add a chunk's files to the usage of its volume, and return how much work that was."""
    base = CHUNK_SIZE if copyset.chunks.exists(stack.chunk) else 0
    last_snapshot = copyset.layers.last_snapshot(stack)
    unshared = 0
    for layer in stack.layers:
        size = base if layer.file == stack.chunk else layer.size
        usage.stored += size
        # No snapshot can refer to a layer that was created after it.
        if layer.birth > last_snapshot:
            unshared += size
    usage.unshared += unshared
    # This estimate of the CPU time only decides when `measure` pauses.
    work = 4 + len(stack.layers) // 3
    # A shortcut for the common case, with the same result as the code below. Without an origin, nothing is shared.
    # `data` is the mask of a layer's blocks that are not zeros. Nothing hides those of the newest layer, so if it has
    # any, the chunk has present contents of its own and needs its base.
    if base and stack.origin is None and stack.layers and stack.layers[-1].data:
        usage.allocated += base
        return work
    # Otherwise, find out from which volume each block of the present contents is read.
    owners = _owners_of_source_files(copyset, stack)
    visible: defaultdict[int, int] = defaultdict(int)
    for file, blocks in copyset.layers.locate(stack.chunk, stack.volume, PRESENT, ALL_BLOCKS):
        if copyset.chunks.exists(file):
            visible[owners.get(file, stack.volume)] |= blocks
    own = visible.pop(stack.volume, 0).bit_count() * BLOCK_SIZE
    for owner, blocks in visible.items():
        usage.shared[owner] = usage.shared.get(owner, 0) + blocks.bit_count() * BLOCK_SIZE
    # Without snapshots, the chunk's own blocks would be merged into its base, if it has one, and take that whole file.
    # Otherwise only the blocks themselves count. But what is not `allocated` is blamed on snapshots, so the files that
    # no snapshot includes must count in full. They can exceed `own`: a layer with one block also has a header.
    usage.allocated += base if base and own else min(CHUNK_SIZE, max(own, unshared))
    return 4 * work + 2 * len(owners)


def _owners_of_source_files(copyset: Copyset, stack: LayerStack) -> dict[int, int]:
    """Return the volume of each file of the chunks from which this one was cloned, directly or indirectly."""
    owners = {}
    while stack.origin is not None:
        stack = copyset.layers.stack(stack.origin.chunk, stack.origin.volume)
        owners.update({layer.file: stack.volume for layer in stack.layers})
    return owners
