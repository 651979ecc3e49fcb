"""Report which blocks of a volume's chunks differ between two of its snapshots, for backups and replication.

Snapshots are identified by ascending numbers, and `base` is the older of the two. The blocks of a chunk that are
written after a snapshot go to a new file, a *layer*. A chunk's layers form its *stack*, which for a cloned chunk also
names its *origin*, the source of the clone. Sets of blocks are integers with one bit for each block.

A rollback gives a volume new chunks, which are clones of a snapshot's chunks. The base may therefore have another chunk
at the same position in the volume. That one is the `base_chunk`.

The stacks are in memory, and say which blocks may differ. A file is opened only to see which of those have data, so
an unchanged chunk costs no I/O.

A backup can also skip a chunk without a base, by the chunk's *version*: the volume's snapshot sequence number when the
chunk last changed. If the disks are reverted to an earlier state, a version can recur with other contents. It therefore
comes with a random *stamp*, which was chosen when the next snapshot was taken. A *tag* does the same for a *piece*,
which is 256 KiB of a chunk: equal tags mean equal contents.

`locate` returns the files that hold the given blocks in a snapshot. In `prefetch_bases`, "base" does not mean the older
snapshot, but the chunk's ordinary file below its layers.
"""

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
    """Describe the requested chunks. Without a base, all blocks with data count as changed.

    If the request has `base_chunks`, the chunks that cannot have changed are omitted.
    """
    if request.base is not None and request.base > request.snapshot:
        raise InvalidArgument(
            f"cannot list changed blocks: the base {request.base} is newer than the snapshot {request.snapshot}",
            where=f"volume {request.volume}",
            todo="Name the older snapshot as the base",
        )
    if request.base_chunks and (request.base is None or len(request.base_chunks) != len(request.chunks)):
        raise InvalidArgument(
            "cannot list changed blocks: the request needs a base, and one chunk of it for each chunk",
            where=f"volume {request.volume}",
        )
    # The barrier waits until this leader has applied all committed entries.
    await context.host.read_barrier(request.group)
    changes = []
    volume, base, snapshot = request.volume, request.base, request.snapshot
    for chunk, base_chunk in zip(request.chunks, request.base_chunks or request.chunks, strict=True):
        if request.estimate and base is None and copyset.allocations.permits(chunk, volume):
            changes.append(_estimate(copyset, chunk, volume, snapshot))
            continue
        blocks = _find_candidates(copyset, volume, chunk=chunk, snapshot=snapshot, base_chunk=base_chunk, base=base)
        # Skip an unchanged chunk before `check_chunk`, which may open its file. A chunk of another volume is not
        # skipped, so that `check_chunk` refuses the request.
        if request.base_chunks and not blocks and not copyset.allocations.is_foreign(chunk, volume):
            continue
        # Read the headers of the chunk files ahead, so that `chunk_changes` does not block the event loop on them.
        await prefetch_bases(copyset, locate(copyset, chunk, volume, snapshot, blocks))
        context.check_chunk(copyset, chunk, volume)
        if base is not None:
            # A block without data has changed only if the base had data there, so those files are needed too.
            may_be_discarded = blocks & ~_blocks_with_data(copyset, chunk, volume, snapshot, blocks)
            await prefetch_bases(copyset, locate(copyset, base_chunk, volume, base, may_be_discarded))
            context.check_chunk(copyset, base_chunk, volume)
        changes.append(chunk_changes(copyset, chunk, volume, base, snapshot, base_chunk))
    # Check last that both snapshots still exist. During the loop, a repair may have fetched blocks from a peer that had
    # already deleted one of them, which would make the result wrong. The barrier reveals such a deletion.
    await context.host.read_barrier(request.group)
    _check_snapshots(copyset, volume, base, snapshot)
    if request.with_tags:
        for each in changes:
            each.tags = copyset.layers.piece_tags(each.chunk, volume, snapshot)
    return changes


def _estimate(copyset: Copyset, chunk: int, volume: int, snapshot: int) -> ChunkChanges:
    """Describe a chunk in a snapshot without opening a file, by assuming that its ordinary file is full of data."""
    _check_snapshots(copyset, volume, None, snapshot)
    layers = copyset.layers
    blocks = to_bitmap(layers.blocks_in_files(chunk, volume, snapshot))
    version = layers.stack(chunk, volume).version(snapshot)
    return ChunkChanges(chunk, version, blocks, blocks, layers.volumes[volume].stamp_of(version))


def chunk_changes(
    copyset: Copyset, chunk: int, volume: int, base: int | None, snapshot: int, base_chunk: int = 0
) -> ChunkChanges:
    """Describe a chunk in a snapshot and how it differs from `base`. Raise SnapshotGone if either was deleted.

    `base_chunk` is the chunk that `base` has at the same position in the volume. 0 means `chunk` itself.
    """
    base_chunk = base_chunk or chunk
    blocks = _find_candidates(copyset, volume, chunk=chunk, snapshot=snapshot, base_chunk=base_chunk, base=base)
    changed = allocated = _blocks_with_data(copyset, chunk, volume, snapshot, blocks)
    if base is not None:
        # A block without data has changed only if it had some in the base.
        changed |= _blocks_with_data(copyset, base_chunk, volume, base, blocks & ~allocated)
    version = copyset.layers.stack(chunk, volume).version(snapshot)
    stamp = copyset.layers.volumes[volume].stamp_of(version)
    return ChunkChanges(chunk, version, to_bitmap(changed), to_bitmap(allocated), stamp, base_chunk)


def _find_candidates(
    copyset: Copyset, volume: int, *, chunk: int, snapshot: int, base_chunk: int, base: int | None
) -> int:
    """Return the blocks of a chunk that may differ from the base, without opening a file."""
    _check_snapshots(copyset, volume, base, snapshot)
    if base is None:
        return ALL_BLOCKS
    return copyset.layers.may_differ(volume, chunk=chunk, view=snapshot, base_chunk=base_chunk, base=base)


def _check_snapshots(copyset: Copyset, volume: int, base: int | None, snapshot: int) -> None:
    for each in (snapshot, base):
        if each is not None and not copyset.layers.has_view(volume, each):
            raise snapshot_gone_error(volume, each)


def _blocks_with_data(copyset: Copyset, chunk: int, volume: int, snapshot: int, blocks: int) -> int:
    return allocated_blocks(copyset, locate(copyset, chunk, volume, snapshot, blocks))
