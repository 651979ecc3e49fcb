"""The data-plane messages of an instant restore. Requests and replies are MessagePack.

An instant restore makes a volume usable at once, while its data is still being copied from a backup. A fill is one
write of that copy. Other restores use fills too. In each request, `group` is the Raft group that stores the chunks.

The chunks of such a volume are allocated with all blocks *unrestored*. Reading an unrestored block fails with
NotRestored. A write, a discard or a fill ends that state permanently, and a fill changes no other block. Requests can
therefore be repeated and delayed, and need no fencing.

A block that a snapshot includes stays unrestored for that snapshot and its clones, until the fill arrives.
"""

from typing import Annotated

import msgspec

from curve_storage.units import CHUNKS_PER_SEGMENT


class FillRequest(msgspec.Struct):
    """A request to write backup data to those blocks in a range of a chunk that have not been restored yet.

    The payload is the data. Without a payload, the blocks become zeros.
    """

    group: int
    volume: int
    chunk: int
    offset: int
    length: int


class UnrestoredRequest(msgspec.Struct):
    """A request for the blocks of some chunks that have not been copied from the backup yet.

    The reply's payload lists one bitmap for each chunk, in which block `b` is bit `b & 7` of byte `b >> 3`, as in
    `ChunkChanges`.
    """

    group: int
    volume: int
    chunks: Annotated[list[int], msgspec.Meta(max_length=CHUNKS_PER_SEGMENT)]
