"""Report which blocks of a volume's chunks differ between two of its snapshots, for incremental backups.

Snapshots are identified by ascending numbers, and `base` is the older of the two. The blocks of a chunk that are
written after a snapshot go to a new file, a *layer*. A chunk's layers form its *stack*, which for a cloned chunk also
names its *origin*, the source of the clone. Sets of blocks are integers with one bit for each block.

A backup can also skip a chunk without a base, by the chunk's *version*: the volume's snapshot sequence number when the
chunk last changed. If the disks are reverted to an earlier state, a version can recur with other contents. It therefore
comes with a random *stamp*, which was chosen when the next snapshot was taken.
"""

from __future__ import annotations

from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.copyset.volume_cuts import snapshot_gone_error
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS, to_bitmap
from curve_storage.block.chunkserver.handler_context import HandlerContext
from curve_storage.block.chunkserver.integrity.layered_read import allocated_blocks, locate, prefetch_bases
from curve_storage.errors import InvalidArgument
from curve_storage.wire.snapshots import (
    ChangedBlocksRequest,
    ChunkChanges,
)


async def list_changes(context: HandlerContext, copyset: Copyset, request: ChangedBlocksRequest) -> list[ChunkChanges]:
    """Describe the requested chunks. Without a base, all blocks with data count as changed."""
    if request.base is not None and request.base > request.snapshot:
        raise InvalidArgument(
            f"cannot list changed blocks: the base {request.base} is newer than the snapshot {request.snapshot}",
            where=f"volume {request.volume}",
            todo="Name the older snapshot as the base",
        )
    # The barrier waits until this leader has applied all committed entries.
    await context.host.read_barrier(request.group)
    changes = []
    for chunk in request.chunks:
        # Read the headers of the chunk files ahead, so that `chunk_changes` does not block the event loop on them.
        await prefetch_bases(copyset, locate(copyset, chunk, request.volume, request.snapshot, ALL_BLOCKS))
        context.check_chunk(copyset, chunk, request.volume)
        changes.append(chunk_changes(copyset, chunk, request.volume, request.base, request.snapshot))
    # Check last that both snapshots still exist. During the loop, a repair may have fetched blocks from a peer that had
    # already deleted one of them, which would make the result wrong. The barrier reveals such a deletion.
    await context.host.read_barrier(request.group)
    for snapshot in (request.base, request.snapshot):
        if snapshot is not None and not copyset.layers.has_view(request.volume, snapshot):
            raise snapshot_gone_error(request.volume, snapshot)
    return changes


def chunk_changes(copyset: Copyset, chunk: int, volume: int, base: int | None, snapshot: int) -> ChunkChanges:
    """Describe a chunk in a snapshot and how it differs from `base`. Raise SnapshotGone if either was deleted."""
    allocated = _blocks_with_data(copyset, chunk, volume, snapshot)
    stack = copyset.layers.stack(chunk, volume)
    changed = allocated
    if base is not None:
        # Only a block with data in one of the two snapshots can differ.
        changed |= _blocks_with_data(copyset, chunk, volume, base)
        # It must also be in a layer that was created between them. The exception is cloning, as in a rollback, which
        # replaces a chunk's contents without any layer.
        was_cloned_after_base = stack.origin is not None and stack.origin.sn > base
        if not was_cloned_after_base:
            changed &= stack.owned_between(base, snapshot)
    version = stack.version(snapshot)
    stamp = copyset.layers.volumes[volume].stamp_of(version)
    return ChunkChanges(chunk, version, to_bitmap(changed), to_bitmap(allocated), stamp)


def _blocks_with_data(copyset: Copyset, chunk: int, volume: int, snapshot: int) -> int:
    return allocated_blocks(copyset, locate(copyset, chunk, volume, snapshot, ALL_BLOCKS))
