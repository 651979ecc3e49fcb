"""Read the records of one segment file of the write-ahead log (WAL) during recovery, when any of them may be bad.

A record's header begins with constant bytes, the *magic*, at a multiple of ALIGN. It has a checksum of its own and one
of the record's data. Files are reused, so valid records of an older segment may follow those of the current one.

Every write to a segment begins with a BATCH record, and is made only when everything before it is durable.
"""

from typing import NamedTuple

from crc32c import crc32c

from curve_storage.consensus.wal.disk import DiskFile
from curve_storage.consensus.wal.record import (
    ALIGN,
    BATCH,
    HEADER_SIZE,
    MAGIC_BYTES,
    RecordHeader,
    unpack_header,
)
from curve_storage.units import MiB

WINDOW = MiB
"""How many bytes are read from the file at a time."""


class SegmentIdentity(NamedTuple):
    """The fields that all records of one segment share. They tell them from older records in a reused file.

    `sequence` numbers the segments, and `salt` is random for each.
    """

    sequence: int
    salt: int


def belongs_to(record: RecordHeader, identity: SegmentIdentity) -> bool:
    return record.segment == identity.sequence and record.salt == identity.salt


class SegmentReader:
    """Reads a segment file, optionally only up to offset `end`, through a sliding buffer."""

    def __init__(self, file: DiskFile, end: int | None = None) -> None:
        self._file = file
        self.size = file.size if end is None else end
        self._start = 0
        self._data = memoryview(b"")

    def view(self, offset: int, length: int) -> memoryview:
        """Return `length` bytes at `offset`, or fewer at the end of the file."""
        at = self._at(offset, length)
        return self._data[at : at + length]

    def _at(self, offset: int, length: int) -> int:
        """Load `length` bytes at `offset` into the buffer, or all up to the end, and return where they start in it."""
        at = offset - self._start
        if at < 0 or at + length > len(self._data):
            # A range that only reaches beyond the end of the file needs no read, if the buffer has all that exists.
            end = min(offset + length, self.size)
            if at < 0 or end > self._start + len(self._data):
                read_ahead = min(WINDOW, self.size - offset)
                self._data = memoryview(self._file.read(offset, max(read_ahead, end - offset)))
                self._start = offset
                return 0
        return at

    def header(self, offset: int, identity: SegmentIdentity | None) -> RecordHeader | None:
        """Return the intact record header at `offset`, or None. With `identity`, it must belong to that segment."""
        # Read from the buffer directly instead of calling `view`, because this runs for every record in the WAL.
        at = self._at(offset, HEADER_SIZE)
        record = unpack_header(self._data, at)
        if record is None or (identity is not None and not belongs_to(record, identity)):
            return None
        return record if offset + record.length <= self.size else None

    def intact(self, offset: int, record: RecordHeader) -> bool:
        """Return whether the data of the record at `offset` matches the checksum in its header."""
        length = record.header_length + record.payload_length
        at = self._at(offset + HEADER_SIZE, length)
        return crc32c(self._data[at : at + length]) == record.data_crc

    def search(self, offset: int, identity: SegmentIdentity | None) -> tuple[int, RecordHeader] | None:
        """Return the offset and header of the first intact record header at or after `offset`."""
        while offset < self.size:
            chunk = bytes(self.view(offset, WINDOW))
            at = chunk.find(MAGIC_BYTES)
            while at >= 0:
                position = offset + at
                if position % ALIGN == 0:
                    record = self.header(position, identity)
                    if record is not None:
                        return position, record
                at = chunk.find(MAGIC_BYTES, at + 1)
            # The windows overlap, so that a magic that crosses the end of one is found in the next.
            offset += max(len(chunk) - len(MAGIC_BYTES) + 1, 1)
        return None


def was_synced(reader: SegmentReader, offset: int, record: RecordHeader | None, identity: SegmentIdentity) -> bool:
    """Return whether a later batch follows `offset`, which proves that the data there was durable.

    `record` is the header at `offset`, or None if that is damaged too, so that the record's length is unknown.
    """
    found = reader.search(offset + (record.length if record else ALIGN), identity)
    while found is not None:
        position, later = found
        if later.type == BATCH:
            return True
        found = reader.search(position + later.length, identity)
    return False
