"""Report a copyset's facts, keys, segments, fences and cuts to an MDS that has been restored from a backup.

The restored MDS does not know what happened after its backup, and reconstructs that from these reports.
`wire.inventory` describes their fields. *Facts* are the copy of a volume's description that the MDS keeps in copysets,
*fences* reject its former writers, and *cuts* are the commands that take or delete its snapshots. A chunk's
*generation* rises when a restore allocates it again, so that the older allocation can be recognized.
"""

from curve_storage.aio.pacing import batches
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.units import CHUNKS_PER_SEGMENT
from curve_storage.wire.inventory import Inventory, InventoryRequest, SegmentPart
from curve_storage.wire.messages import ALL_VOLUMES

_CHUNKS_PER_STEP = 5000


async def build_inventory(copyset: Copyset, request: InventoryRequest) -> Inventory:
    """List a copyset's volumes, keys, chunks and fences for an MDS restored from a backup, without disk I/O."""
    layers = copyset.layers
    fences = copyset.writers.dump()["fences"]
    inventory = Inventory(
        facts=dict(copyset.state.facts),
        key_records=dict(copyset.state.key_records),
        fences={volume: epoch for volume, epoch in fences.items() if volume != ALL_VOLUMES and epoch},
        cuts={volume: (cuts.version, cuts.confirmed_sn) for volume, cuts in layers.volumes.items()},
    )
    # A chunk has data if it has a file, writes that wait in memory for disk space (`deferred`), files written after a
    # snapshot (`layers`), or a source from which it was cloned (`origin`).
    written = {*copyset.chunks.ids(), *copyset.deferred.chunks()}
    written.update(chunk for chunk, stack in layers.stacks.items() if stack.layers or stack.origin)
    # The chunks of a segment have consecutive, aligned IDs. Group them by (volume, first chunk of the segment).
    parts: dict[tuple[int, int], SegmentPart] = {}
    generations = copyset.allocations.generations.copy()
    async for allocations in batches(copyset.allocations.volumes.copy().items(), _CHUNKS_PER_STEP):
        for chunk, volume in allocations:
            position = chunk % CHUNKS_PER_SEGMENT
            first_chunk = chunk - position
            part = parts.get((volume, first_chunk))
            if part is None:
                part = parts[volume, first_chunk] = SegmentPart(volume, first_chunk, 0, 0)
            part.allocated |= 1 << position
            if chunk in written:
                part.written |= 1 << position
            if generation := generations.get(chunk):
                part.generations += ((position, generation),)
    inventory.segments = list(parts.values())
    return inventory
