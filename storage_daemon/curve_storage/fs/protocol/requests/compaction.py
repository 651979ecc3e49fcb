"""Requests that find and replace fragmented slices.

A *chunk* here is a 64 MiB range of a file, which no slice crosses. The maintenance worker sends the commands, which
run even while a metaserver's disk is full (`WhenFull.RUN`). Any mount may send the query, whose reply is never cached.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from curve_storage.fs.protocol.model import Number, Slice
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, BaseCommand, BaseQuery, Reply
from curve_storage.fs.protocol.requests.traits import (
    QueryTraits,
    WhenFull,
    maintenance_traits,
)

MAX_COMPACTED_SLICES: Final = 16384
"""The maximum number of slices that one `Compact` command removes."""


class ChangedChunk(msgspec.Struct, array_like=True, frozen=True):
    """A chunk that has changed since the maintenance worker last found nothing to compact in it.

    Attributes:
        version: The file's content version at the chunk's last change.
        idle_ms: The milliseconds since that change, on the partition's clock.
    """

    quota_dir: Number
    ino: Number
    chunk: Number
    version: Number
    idle_ms: int = 0


class ChangedChunksReply(Reply):
    """One page of changed chunks, and the key after which the next page starts, which is empty at the end."""

    chunks: list[ChangedChunk] = []
    next_after: bytes = b""


class Compact(BaseCommand[Reply], tag=50):
    """Replace slices of one chunk with others that yield the same content. See `fs.metadata.ops.compaction`.

    Fails with ESTALE if the file was truncated or deleted or the chunk was compacted in the meantime, and with EBUSY if
    the file is leased.

    Attributes:
        truncations, layout: `Inode.truncations` and `SlicesReply.layout` at the time when the slices were read.
            They count truncations and compactions, and so reveal one that has happened since.
        removed: The sequence numbers of the replaced slices, in ascending order.
        added: The new slices, which take the highest of those numbers in the same order.
    """

    ino: Number
    chunk: Number
    truncations: Number
    layout: Number
    removed: Annotated[list[Number], Meta(min_length=1, max_length=MAX_COMPACTED_SLICES)]
    added: list[Slice]

    traits = maintenance_traits(when_full=WhenFull.RUN)


class ForgetChangedChunks(BaseCommand[Reply], tag=51):
    """Remove chunks that need no compaction from the list of changed chunks, unless they have changed again."""

    chunks: Annotated[list[ChangedChunk], Meta(max_length=MAX_PAGE_ITEMS)]

    traits = maintenance_traits(when_full=WhenFull.RUN)


class ListChangedChunks(BaseQuery[ChangedChunksReply], tag=81):
    """Return one page of the chunks that may need compaction, in one quota directory or, with None, in all files."""

    quota_dir: Number | None = None
    after: bytes = b""

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
