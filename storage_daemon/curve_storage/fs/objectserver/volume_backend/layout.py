"""The layout of the store on its volume, and the superblock that records it.

Addresses and lengths are in blocks of 4 KiB. The volume is divided into stripes:

    stripe 0:       | superblock | journal | index pages | backup of the superblock | data |
    later stripes:  | copy of the superblock | index pages | data |

Stripes are put into use one after another, so the volume stays thinly provisioned and can grow. The backup is kept up
to date, and is used when the superblock is unreadable. The copies are not updated. They show that a volume whose
beginning was lost is not blank, and they preserve the key that a rebuild of the index needs.

The *index* is an SQLite database that records where each object is. Its changed pages go to the *journal* first, and to
their *home* addresses among the index pages later. A *lap* is one pass through the journal.
Each object ends with a *footer* that describes it, from which a lost index can be rebuilt.

By default, a stripe has 1 GiB, of which 32 MiB are index pages.
"""

import struct
from dataclasses import astuple, dataclass
from typing import Final

from crc32c import crc32c

from curve_storage.errors import Corruption, FailedPrecondition, NewerVersion
from curve_storage.fs.objectserver.volume_backend.extents import Extent
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, SEGMENT_SIZE, MiB

VERSION: Final = 1
REBUILD_HINT: Final = "See `curve status`. If the cluster is healthy, run `curve fs rebuild-store VOLUME`"
_MAGIC: Final = b"CURVEOBJ"
_SUPERBLOCK: Final = struct.Struct("<8sI6I16sQ16s?Q")


@dataclass(frozen=True)
class Layout:
    """The sizes of the store's regions in blocks, and the address calculations that follow from them."""

    stripe: int = SEGMENT_SIZE // BLOCK_SIZE
    index: int = 32 * MiB // BLOCK_SIZE
    """The number of index pages in each stripe."""
    head: int = 16 * MiB // BLOCK_SIZE
    """The combined size of the superblock, its backup and the journal. The largest transaction must fit."""
    lap_blocks: int = 2 * MiB // BLOCK_SIZE
    """The journal blocks that are used before it starts over, and that are read when the store opens.

    Only a single larger transaction uses more.
    """
    chunk: int = CHUNK_SIZE // BLOCK_SIZE
    """The smallest unit that a discard returns to the cluster."""
    unit: int = 1
    """The allocation unit. Each object, together with its footer, occupies a multiple of it."""

    @property
    def journal(self) -> int:
        """The length of the journal, which begins at address 1."""
        return self.head - 2

    @property
    def backup(self) -> int:
        """The address of the superblock's backup. It is in a different chunk than the superblock."""
        return self.data(0) - 1

    def home(self, page: int) -> int:
        """Return the block address at which a page of the index is stored outside the journal. Pages count from 0."""
        stripe, within = divmod(page, self.index)
        # The index pages follow the stripe's superblock and, in stripe 0, the journal.
        first_page = 1 if stripe else 1 + self.journal
        return stripe * self.stripe + first_page + within

    def data(self, stripe: int) -> int:
        """Return the block address at which object data begins in a stripe, one of the volume's equal sections."""
        # In stripe 0, the backup of the superblock lies between the index pages and the data.
        return self.home(stripe * self.index) + self.index + (0 if stripe else 1)

    def next_data(self, end: int, size: int) -> Extent | None:
        """Return the next extent for object data at or after the block address `end`, or None if there is none.

        `size` is the size of the volume in blocks. The extent reaches to the end of its stripe or of the volume.
        """
        stripe = end // self.stripe
        start, stop = max(end, self.data(stripe)), min(size, (stripe + 1) * self.stripe)
        return (start, stop - start) if start < stop else None

    def data_regions(self, end: int) -> list[Extent]:
        """Return the extents for object data below the block address `end`."""
        return [found for start in range(0, end, self.stripe) if (found := self.next_data(start, end)) is not None]

    def capacity(self, size: int) -> int:
        """Return the number of data blocks below the address `size`."""
        whole_stripes = size // self.stripe
        in_partial_stripe = max(0, size - self.data(whole_stripes))
        if not whole_stripes:
            return in_partial_stripe
        # Each stripe loses its index pages and a superblock. Stripe 0 also loses the journal and the backup.
        per_stripe = self.stripe - self.index - 1
        return whole_stripes * per_stripe - (self.journal + 1) + in_partial_stripe

    def pages(self, end: int) -> int:
        """Return how many index pages the used part of the volume has room for, given the block where it ends."""
        return -(-end // self.stripe) * self.index


@dataclass(frozen=True)
class Superblock:
    """The first block of the volume.

    Attributes:
        lap_id: The 16 random bytes that identify the valid records of the journal.
        pages: The length of the index before those records are applied.
        key: The key that authenticates the footers of objects.
        rebuilding: Whether a rebuild is in progress, so that the index is incomplete and must not be used.
        checked_rescue: The last rescue after which the index was found intact, as the epoch that it gave the volume.
    """

    layout: Layout
    lap_id: bytes
    pages: int
    key: bytes
    rebuilding: bool = False
    checked_rescue: int = 0

    def encode(self) -> bytes:
        body = _SUPERBLOCK.pack(
            _MAGIC,
            VERSION,
            *astuple(self.layout),
            self.lap_id,
            self.pages,
            self.key,
            self.rebuilding,
            self.checked_rescue,
        )
        body = body.ljust(BLOCK_SIZE - 4, b"\0")
        return body + crc32c(body).to_bytes(4, "little")

    @classmethod
    def decode(cls, block: bytes, where: str) -> Superblock:
        """Parse and verify a superblock.

        Raises:
            FailedPrecondition: The block is not a superblock.
            NewerVersion: The format is newer than this version supports.
            Corruption: The checksum does not match.
        """
        magic, version, *regions, lap_id, pages, key, rebuilding, checked_rescue = _SUPERBLOCK.unpack_from(block)
        if magic != _MAGIC:
            raise FailedPrecondition(
                "the volume is not blank, and does not contain an object store; it was not modified",
                where=where,
                todo="Check volume.path; a new store needs a new volume",
            )
        if version > VERSION:
            raise NewerVersion(
                f"the object store has format {version}, but this version supports only format {VERSION}",
                where=where,
                todo="Upgrade the object server",
            )
        if crc32c(block[:-4]) != int.from_bytes(block[-4:], "little"):
            raise Corruption("the superblock is damaged", where=where, todo=REBUILD_HINT)
        return cls(Layout(*regions), lap_id, pages, key, rebuilding, checked_rescue)
