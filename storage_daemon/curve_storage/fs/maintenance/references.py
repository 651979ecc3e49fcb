"""Read all slices that refer to a partition's objects, and notice if some are missing from the metadata.

Three kinds of key have such a slice:

    SLICE     A slice that a file has. A clone has keys of its own for the data that it shares with its source.
    GARBAGE   A removed slice that nothing needs any more. The maintenance worker will delete its objects.
    SHARED    A slice that snapshots or clones refer to. This key remains when the original file removes the slice.

The partition also counts its stored bytes, under the SPACE key. The slices must add up to that counter.
"""

import secrets
import struct
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from enum import Enum, auto
from typing import NamedTuple

import msgspec

from curve_storage.errors import CurveError
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.maintenance.view import View
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import sharing
from curve_storage.fs.metadata.ops.slices import decode_slice
from curve_storage.fs.metadata.partition import decode_space
from curve_storage.fs.protocol.model import Slice, SpaceUsage


class Origin(Enum):
    """The kind of key in which a slice was found."""

    FILE = auto()
    GARBAGE = auto()
    SHARED = auto()


class Reference(NamedTuple):
    """A slice of the file `ino`. `seq` is its sequence number if its origin is FILE, and otherwise 0."""

    origin: Origin
    ino: int
    seq: int
    file_slice: Slice

    def object_names(self) -> list[str]:
        objects = self.file_slice.objects
        return objects.names(self.ino, self.file_slice.length) if objects else []


@asynccontextmanager
async def open_view(metadata: MetadataClient, partition: int) -> AsyncIterator[View]:
    """Provide a *view*, which reads the metadata of the partition with this number as of one instant."""
    view = View(metadata, partition, secrets.randbits(63))
    try:
        yield view
    except CurveError, GeneratorExit:
        # The metaserver allows only a few views, and would keep this one for a minute.
        with suppress(CurveError):
            await view.close()
        raise
    await view.close()


async def read_references(
    metadata: MetadataClient, partition: int, on_problem: Callable[[str], None]
) -> AsyncGenerator[Reference]:
    """Yield the slices with data of the partition with this number, as of one instant.

    `on_problem` gets a description of each unreadable key, and of a sum that differs from the counter.
    """
    recorded_bytes = 0
    found_bytes = 0
    kinds = sorted((keys.SHARED, keys.GARBAGE, keys.SLICE))
    ranges = [*((kind, keys.prefix_end(kind)) for kind in kinds), (keys.SPACE, keys.SPACE + b"\0")]
    async with open_view(metadata, partition) as view:
        async for pairs in view.read(ranges):
            for key, value in pairs:
                try:
                    if key == keys.SPACE:
                        recorded_bytes = _expected_bytes(decode_space(value))
                    elif (reference := _decode(key, value)) and not reference.file_slice.is_hole:
                        found_bytes += reference.file_slice.length
                        yield reference
                except struct.error, msgspec.DecodeError:
                    on_problem(f"the key {key.hex()} of partition {partition} is unreadable")
    if found_bytes != recorded_bytes:
        on_problem(f"partition {partition} records {recorded_bytes} bytes in slices, but has {found_bytes}")


def _expected_bytes(usage: SpaceUsage) -> int:
    """Return the sum that the slices must have.

    `total` counts each stored byte once, whatever keeps it, and `borrowed` counts the slices of clones. For a file of
    10 MiB with one clone, both are 10 MiB, and the slices of the two files add up to 20 MiB.
    """
    return usage.total + usage.borrowed


def _decode(key: bytes, value: bytes) -> Reference | None:
    """Decode a SLICE, GARBAGE or SHARED key, or return None if another key has the same slice."""
    if key.startswith(keys.SLICE):
        return Reference(Origin.FILE, keys.first_number(key), keys.seq_of(key), decode_slice(value))
    if key.startswith(keys.GARBAGE):
        return Reference(Origin.GARBAGE, keys.queued_ino_of(key), 0, decode_slice(value))
    record = sharing.decode(value)
    # While the original file has the slice, its SLICE key is counted.
    return None if record.original else Reference(Origin.SHARED, keys.first_number(key), 0, record.file_slice)
