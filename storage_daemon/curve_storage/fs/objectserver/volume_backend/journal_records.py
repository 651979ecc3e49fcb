"""Encode the records of the index's journal, and read them back when the store is opened.

The *index* is the SQLite database that locates the objects on an object server's volume, and the *superblock* is the
header of that volume.

A record has the index pages that one commit has changed. Each of its three parts fills whole blocks:

    | header: checksum, lap ID, length of the index, page numbers | the pages | trailer: lap ID |

The checksum covers everything between itself and the trailer. The trailer distinguishes a record whose header is
unreadable from an unreadable block after the last record. Only one record is written at a time, so only the last can be
*torn*, that is, partly written.

Records are appended until the next one would end beyond `layout.lap_blocks`. A new *lap* then begins at the start of
the journal, and only the records with the superblock's random *lap ID* are valid. The journal's whole space,
`layout.journal`, is larger. Only a record that exceeds `lap_blocks` by itself uses that, as the only one of its lap.
"""

import struct
from typing import Final

from crc32c import crc32c

from curve_storage.errors import Corruption
from curve_storage.fs.objectserver.volume_backend.device import Device
from curve_storage.fs.objectserver.volume_backend.layout import REBUILD_HINT, Superblock
from curve_storage.units import BLOCK_SIZE

JOURNAL_START: Final = 1
"""The block address of the journal."""
_HEADER: Final = struct.Struct("<I16sQI")
_CHECKSUM_BYTES: Final = 4


def _header_blocks(page_count: int) -> int:
    return -(-(_HEADER.size + 4 * page_count) // BLOCK_SIZE)


def record_blocks(page_count: int) -> int:
    """Return the length in blocks of a record with this many pages."""
    return _header_blocks(page_count) + page_count + 1


def encode_record(lap_id: bytes, index_pages: int, pages: dict[int, bytes]) -> bytes:
    """Encode a record with these pages, by number. `index_pages` is the length of the whole index."""
    header = _HEADER.pack(0, lap_id, index_pages, len(pages)) + struct.pack(f"<{len(pages)}I", *pages)
    header = header.ljust(_header_blocks(len(pages)) * BLOCK_SIZE, b"\0")
    checked = b"".join([header[_CHECKSUM_BYTES:], *pages.values()])
    return crc32c(checked).to_bytes(_CHECKSUM_BYTES, "little") + checked + lap_id.ljust(BLOCK_SIZE, b"\0")


class JournalReplay:
    """Reads the valid records of a journal. The attributes have the result after `run`.

    Attributes:
        pages: The newest version of each page in the records, by number.
        index_pages: The length of the index after the last record.
        used_blocks: The length of the valid records, and so the place of the next header within the journal.
        is_torn: Whether a torn record follows them. It was never acknowledged.
    """

    def __init__(self, device: Device, superblock: Superblock) -> None:
        self.pages: dict[int, bytes] = {}
        self.index_pages = superblock.pages
        self.used_blocks = 0
        self.is_torn = False
        self._device = device
        self._layout = superblock.layout
        self._lap_id = superblock.lap_id

    async def run(self) -> None:
        """Read records up to the first invalid one. Raises Corruption if an unreadable block belongs to a record."""
        await self._load(self._layout.lap_blocks)
        while self.used_blocks * BLOCK_SIZE < len(self._data):
            if self.used_blocks in self._unreadable:
                await self._check_no_record_is_hidden()
                return
            if not await self._read_record():
                return

    async def _load(self, blocks: int) -> None:
        """Read the first blocks of the journal into `_data`, and the numbers of the bad ones into `_unreadable`."""
        self._data, self._unreadable = await self._device.read_around_damage(JOURNAL_START, blocks)

    async def _read_record(self) -> bool:
        """Apply the record at `used_blocks`, or return False if there is no valid one."""
        start = self.used_blocks * BLOCK_SIZE
        checksum, lap_id, index_pages, page_count = _HEADER.unpack_from(self._data, start)
        # The block is unwritten or is left over from an earlier lap.
        if lap_id != self._lap_id:
            return False
        trailer_block = self.used_blocks + record_blocks(page_count) - 1
        # Only `lap_blocks` have been loaded, and an oversized record continues beyond them.
        if trailer_block * BLOCK_SIZE > len(self._data):
            await self._load(min(trailer_block + 1, self._layout.journal))
        if crc32c(self._data[start + _CHECKSUM_BYTES : trailer_block * BLOCK_SIZE]) != checksum:
            if self._unreadable.intersection(range(self.used_blocks, trailer_block)):
                raise self._corruption()
            self.is_torn = True
            return False
        page_start = start + _header_blocks(page_count) * BLOCK_SIZE
        for number in struct.unpack_from(f"<{page_count}I", self._data, start + _HEADER.size):
            self.pages[number] = bytes(self._data[page_start : page_start + BLOCK_SIZE])
            page_start += BLOCK_SIZE
        self.index_pages = index_pages
        self.used_blocks = trailer_block + 1
        return True

    async def _check_no_record_is_hidden(self) -> None:
        """Raise Corruption unless the unreadable block at `used_blocks` lies after the last record.

        If it was a header, committed changes are lost, and the trailer of its record follows.
        """
        has_trailer = self._lap_id in bytes(self._data[self.used_blocks * BLOCK_SIZE :])
        # If the next block is unreadable too, the damage may extend to the trailer.
        may_hide_trailer = self.used_blocks + 1 in self._unreadable
        if has_trailer or may_hide_trailer:
            raise self._corruption()
        # The first record may be an oversized one, so look for its trailer in the whole journal.
        if not self.used_blocks:
            await self._load(self._layout.journal)
            if self._lap_id in bytes(self._data):
                raise self._corruption()

    def _corruption(self) -> Corruption:
        return Corruption("a record of the index's journal is unreadable", where=self._device.where, todo=REBUILD_HINT)
