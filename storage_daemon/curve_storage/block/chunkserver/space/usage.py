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

For example, a chunk is written, a snapshot is taken, and 1 MiB is overwritten. Then `stored` is about 17 MiB,
`allocated` is 16 MiB and `unshared` is about 1 MiB. The difference `stored - allocated` is the cost of the snapshots.
"""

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
            _add_plain_chunk(found[owner], copyset, chunk, owner)
        work += 1
        if work >= _WORK_PER_STEP:
            work = 0
            await pause()
    for owner, usage in found.items():
        # A writer that makes up a snapshot number causes a snapshot that takes space and that the MDS does not know.
        # The MDS finds and removes such snapshots by this field.
        if (snapshots := layers.volumes.get(owner)) is not None and snapshots.is_unannounced:
            usage.unannounced_sn = snapshots.sn
    return found


def _add_plain_chunk(usage: VolumeUsage, copyset: Copyset, chunk: int, volume: int) -> None:
    """Add a chunk that has only its base, because it has not changed since its volume's first snapshot, if any."""
    usage.stored += CHUNK_SIZE
    usage.allocated += CHUNK_SIZE
    snapshots = copyset.layers.volumes.get(volume)
    # Every existing snapshot counts as including the chunk, and a clone may still read it through a deleted one.
    is_shared = snapshots is not None and (bool(snapshots.live) or copyset.layers.has_clones(chunk))
    if not is_shared:
        usage.unshared += CHUNK_SIZE


def _add_layered_chunk(usage: VolumeUsage, copyset: Copyset, stack: LayerStack) -> int:
    """Add a chunk's files to the usage of its volume. Return an estimate of the work, which only paces `measure`."""
    has_base = copyset.chunks.exists(stack.chunk)
    base_size = CHUNK_SIZE if has_base else 0
    last_snapshot = copyset.layers.last_snapshot(stack)
    unshared = 0
    for layer in stack.layers:
        size = base_size if layer.file == stack.chunk else layer.size
        usage.stored += size
        # No snapshot can refer to a layer that was created after it.
        if layer.birth > last_snapshot:
            unshared += size
    usage.unshared += unshared
    # A shortcut for the common case, with the same result as the code below. A layer has no data only after discards.
    top_layer_has_data = bool(stack.layers and stack.layers[-1].data)
    if has_base and top_layer_has_data and stack.origin is None:
        usage.allocated += CHUNK_SIZE
        return _work_to_sum_layers(stack)
    owners = _owners_of_source_files(copyset, stack)
    bytes_by_volume = _present_bytes_by_volume(copyset, stack, owners)
    own_bytes = bytes_by_volume.pop(stack.volume, 0)
    for owner, size in bytes_by_volume.items():
        usage.shared[owner] = usage.shared.get(owner, 0) + size
    usage.allocated += _size_without_snapshots(has_base=has_base, own_bytes=own_bytes, unshared=unshared)
    return _work_to_locate_blocks(stack, source_files=len(owners))


def _work_to_sum_layers(stack: LayerStack) -> int:
    """Estimate the work of adding up a chunk's layers. The factors affect only how often `measure` pauses."""
    return 4 + len(stack.layers) // 3


def _work_to_locate_blocks(stack: LayerStack, *, source_files: int) -> int:
    """Estimate the work for a chunk whose blocks must also be traced through its layers and its sources' files."""
    return 4 * _work_to_sum_layers(stack) + 2 * source_files


def _present_bytes_by_volume(copyset: Copyset, stack: LayerStack, owners: dict[int, int]) -> dict[int, int]:
    """Return how much of a chunk's present contents is read from the files of each volume, including its own."""
    # Each value has one bit for each block.
    blocks_by_volume: defaultdict[int, int] = defaultdict(int)
    for file, blocks in copyset.layers.locate(stack.chunk, stack.volume, PRESENT, ALL_BLOCKS):
        if copyset.chunks.exists(file):
            blocks_by_volume[owners.get(file, stack.volume)] |= blocks
    return {volume: blocks.bit_count() * BLOCK_SIZE for volume, blocks in blocks_by_volume.items()}


def _size_without_snapshots(*, has_base: bool, own_bytes: int, unshared: int) -> int:
    """Return the `allocated` size of a chunk whose present contents read `own_bytes` from its volume's own files."""
    if has_base and own_bytes:
        # Those blocks would be merged into the base, which takes a whole chunk.
        return CHUNK_SIZE
    # A clone with one written block has 4 KiB of its own, but its layer file also has a header. No snapshot is to blame
    # for that, so the files that no snapshot includes count in full.
    return min(CHUNK_SIZE, max(own_bytes, unshared))


def _owners_of_source_files(copyset: Copyset, stack: LayerStack) -> dict[int, int]:
    """Return the volume of each file of the chunks from which this one was cloned, directly or indirectly."""
    owners = {}
    while stack.origin is not None:
        stack = copyset.layers.stack(stack.origin.chunk, stack.origin.volume)
        owners.update({layer.file: stack.volume for layer in stack.layers})
    return owners
