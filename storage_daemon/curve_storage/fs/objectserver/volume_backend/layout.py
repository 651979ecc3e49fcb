"""Where things lie on the volume, and the superblock that says so. Addresses and lengths are in blocks of 4 KiB.

    stripe 0:     | superblock | journal | pages of the index | backup of the superblock | data |
    later ones:   | copy of the superblock | pages of the index | data |

Stripes are taken into use one after the other, so the volume stays thin and can grow. The backup is kept up to date,
and is used when the superblock is unreadable. The copies are not: they show that a volume which has lost its beginning
is not blank, and they keep the key for a rebuild of the index.
"""

from __future__ import annotations

import struct
from dataclasses import astuple, dataclass
from typing import Final

from crc32c import crc32c

from curve_storage.errors import Corruption, FailedPrecondition, NewerVersion
from curve_storage.fs.objectserver.volume_backend.extents import Extent
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, SEGMENT_SIZE, MiB

VERSION: Final = 2
REBUILD_HINT: Final = "See `curve status`. If the cluster is healthy, run `curve fs rebuild-store VOLUME`"
_MAGIC: Final = b"CURVEOBJ"
_SUPERBLOCK: Final = struct.Struct("<8sI5I16sQ16s?")


@dataclass(frozen=True)
class Layout:
    stripe: int = SEGMENT_SIZE // BLOCK_SIZE
    index: int = 32 * MiB // BLOCK_SIZE
    """Pages in each stripe."""
    head: int = 16 * MiB // BLOCK_SIZE
    """Superblock, its backup and the journal: room for the largest transaction."""
    lap: int = 2 * MiB // BLOCK_SIZE
    """The part of the journal that is used otherwise, and read at opening."""
    chunk: int = CHUNK_SIZE // BLOCK_SIZE
    """What a discard gives back."""

    @property
    def journal(self) -> int:
        """The length of the journal, which begins at address 1."""
        return self.head - 2

    @property
    def backup(self) -> int:
        """The address of the superblock's backup. It is in a different chunk than the superblock."""
        return self.data(0) - 1

    def home(self, page: int) -> int:
        """The address of a page of the index; they count from 0."""
        stripe, within = divmod(page, self.index)
        return stripe * self.stripe + (1 if stripe else 1 + self.journal) + within

    def data(self, stripe: int) -> int:
        """The address at which the data of a stripe begin."""
        return self.home(stripe * self.index) + self.index + (0 if stripe else 1)

    def next_data(self, end: int, size: int) -> Extent | None:
        """The first room for data from `end` on, in a volume of `size`; None: there is no more."""
        stripe = end // self.stripe
        start, stop = max(end, self.data(stripe)), min(size, (stripe + 1) * self.stripe)
        return (start, stop - start) if start < stop else None

    def capacity(self, size: int) -> int:
        """Blocks for data below the address `size`."""
        whole = size // self.stripe
        below = whole * (self.stripe - self.index - 1) - (self.head - 1) if whole else 0
        return below + max(0, size - self.data(whole))

    def pages(self, end: int) -> int:
        """Pages of the index in the stripes that are in use up to `end`."""
        return -(-end // self.stripe) * self.index


@dataclass(frozen=True)
class Superblock:
    """lap: 16 random bytes that the valid records of the journal bear; pages: the index's length without those.

    key: authenticates the footers of objects. rebuilding: the index is incomplete, and must not be used."""

    layout: Layout
    lap: bytes
    pages: int
    key: bytes
    rebuilding: bool = False

    def encode(self) -> bytes:
        body = _SUPERBLOCK.pack(_MAGIC, VERSION, *astuple(self.layout), self.lap, self.pages, self.key, self.rebuilding)
        body = body.ljust(BLOCK_SIZE - 4, b"\0")
        return body + crc32c(body).to_bytes(4, "little")

    @classmethod
    def decode(cls, block: bytes, where: str) -> Superblock:
        """Raises FailedPrecondition for what is not one, NewerVersion, Corruption."""
        magic, version, *layout, lap, pages, key, rebuilding = _SUPERBLOCK.unpack_from(block)
        if magic != _MAGIC:
            raise FailedPrecondition(
                "the volume is not blank, and does not begin like a store of objects; it is left as it is",
                where=where,
                todo="Check volume.path; a new store needs a new volume",
            )
        if version > VERSION:
            raise NewerVersion(
                f"the objects are kept in format {version}, this version knows {VERSION}",
                where=where,
                todo="Upgrade the object server",
            )
        if crc32c(block[:-4]) != int.from_bytes(block[-4:], "little"):
            raise Corruption("the superblock is damaged", where=where, todo=REBUILD_HINT)
        if version < VERSION:
            raise FailedPrecondition(
                f"cannot open the object store: a development build wrote it in format {version}",
                where=where,
                todo="Copy the files out with that build, and create the store on a new volume",
            )
        return cls(Layout(*layout), lap, pages, key, rebuilding)
