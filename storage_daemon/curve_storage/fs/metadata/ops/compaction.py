"""Commit compactions, and keep the list of chunks that may need one.

A compaction replaces slices of one chunk without changing the file's content, version or times, so caches and locks are
not affected. The new slices reuse sequence numbers of the replaced ones. Writes that were committed in the
meantime have higher numbers, and therefore stay on top. `fs.maintenance.policy` chooses the slices.

A *chunk* is 64 MiB of a file, and a *slice* is one written range in it. Where slices overlap, the one with the highest
sequence number wins. The worker reads the slices long before it commits, so the request carries two counters from that
time. If either has changed, the request is refused:

- The file's `truncations`. The compaction could bring truncated data back.
- The chunk's *layout*, a counter that each compaction of the chunk raises. The sequence numbers in the request could
  now belong to other slices.

A write that may leave a chunk in need of compaction adds it to the list of *changed chunks*, with the file's version.
The maintenance worker reads that list, and removes the chunks that it has dealt with.
"""

import errno
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import slices
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.model import CHUNK_SIZE, Inode
from curve_storage.fs.protocol.requests.base import Reply
from curve_storage.fs.protocol.requests.compaction import (
    ChangedChunk,
    ChangedChunksReply,
    Compact,
    ForgetChangedChunks,
    ListChangedChunks,
)

_CHUNKS_PER_PAGE: Final = 256


def compact(partition: Partition, request: Compact) -> Reply:
    """Replace slices of a chunk with their compacted form, and queue the objects of the old ones for deletion.

    Fails with ESTALE if the file was truncated or deleted or the chunk was compacted in the meantime, with EBUSY if the
    file is leased, and with EINVAL if the request is invalid.
    """
    # A mount with a *lease* on the file changes it locally, and sends a journal of the changes later. A live lease
    # prevents the compaction. An expired one does not, but its late journal must remain acceptable, so the inode must
    # keep the lease's ID. Hence `peek`, because `Partition.inode` would clear that ID.
    inode = partition.peek(request.ino) or fail(errno.ESTALE)
    if inode.lease in partition.state.leases:
        fail(errno.EBUSY)
    if inode.truncations != request.truncations or chunk_layout(partition, inode, request.chunk) != request.layout:
        fail(errno.ESTALE)
    if not _is_valid(partition, request, inode):
        fail(errno.EINVAL)
    before = inode.charged_bytes
    for seq in request.removed:
        key = keys.key(keys.SLICE, inode.ino, request.chunk, seq)
        # A newer write may have removed the slice already, because it covers it completely.
        if (found := partition.get(key)) is not None:
            slices.remove_slice(partition, inode, key, slices.decode_slice(found))
    # The new slices take the highest of the freed sequence numbers, in the same order: if two slices replace 5, 6 and
    # 7, they become 6 and 7. The worker has chosen them so that this hides no slice that stays.
    for seq, file_slice in zip(reversed(request.removed), reversed(request.added), strict=False):
        slices.store_slice(partition, inode, seq, file_slice)
    # `inode.layout` counts the compactions of the whole file. A chunk's layout is the value of that counter after the
    # chunk's last compaction. Only the chunk's is compared above, so compactions of different chunks do not conflict.
    inode.layout += 1
    partition.put(keys.key(keys.CHUNK_LAYOUT, inode.ino, request.chunk), inode.layout.to_bytes(8))
    partition.mark_changed(inode)
    # Overwritten data in a sparse file counts towards the quota until it is compacted, so the usage may fall.
    if inode.links or inode.open_unlinked:
        partition.charge_quota(inode, inode.charged_bytes - before, checked=False)
    return Reply()


def _is_valid(partition: Partition, request: Compact, inode: Inode) -> bool:
    """Return whether the new slices are valid, lie in the chunk, and can each take the number of a removed one."""
    return (
        request.removed == sorted(set(request.removed))
        and request.removed[-1] <= inode.last_slice_seq
        and len(request.added) <= len(request.removed)
        and all(
            slices.is_valid_slice(partition, each) and each.offset // CHUNK_SIZE == request.chunk
            for each in request.added
        )
    )


def chunk_layout(partition: Partition, inode: Inode, chunk: int) -> int:
    """Return a number that changes whenever this chunk is compacted."""
    found = partition.get(keys.key(keys.CHUNK_LAYOUT, inode.ino, chunk)) if inode.layout else None
    return int.from_bytes(found or b"")


def list_changed(partition: Partition, query: ListChangedChunks) -> ChangedChunksReply:
    """Return one page of the chunks that may need compaction. Their files may have been deleted since."""
    prefix = keys.CHANGED_CHUNK if query.quota_dir is None else keys.key(keys.CHANGED_CHUNK, query.quota_dir)
    found = partition.scan(max(prefix, query.after + b"\0"), keys.prefix_end(prefix), _CHUNKS_PER_PAGE)
    reply = ChangedChunksReply()
    if len(found) == _CHUNKS_PER_PAGE:
        reply.next_after, _ = found[-1]
    for key, value in found:
        quota_dir, ino, chunk = keys.unpack(key, 3)
        version, changed_at = slices.decode_chunk_change(value)
        reply.chunks.append(ChangedChunk(quota_dir, ino, chunk, version, partition.state.clock - changed_at))
    return reply


def forget_changed(partition: Partition, request: ForgetChangedChunks) -> Reply:
    """Remove chunks from the list of changed chunks, except those that have changed again."""
    for each in request.chunks:
        key = keys.key(keys.CHANGED_CHUNK, each.quota_dir, each.ino, each.chunk)
        if (found := partition.get(key)) is not None:
            version, _ = slices.decode_chunk_change(found)
            if version == each.version:
                partition.delete(key)
    return Reply()
