"""A segment of the write-ahead log (WAL): its state in memory while it is live, and how its file is marked as free.

The WAL is a sequence of numbered *segments*, which all Raft groups of a process share. Each is a preallocated file of
records, and the file is reused once no group needs it. Every record begins with a header that has a checksum, and whose
first four bytes are a constant, the *magic*. A file is *live* if it begins with a valid header, and otherwise *free*.
"""

from typing import Final

from curve_storage.consensus.wal.disk import DiskFile
from curve_storage.consensus.wal.record import HEADER_SIZE, MAGIC_BYTES

PAGE: Final = 4096
ZERO_PAGE: Final = bytes(PAGE)
_NO_MAGIC: Final = bytes(len(MAGIC_BYTES))


def erase(file: DiskFile) -> None:
    """Mark a segment file as free by making its first header invalid. The caller must sync it. Raises DiskFailed.

    A disk can also make a header invalid, by flipping a bit. Recovery therefore treats a file as a live but damaged
    segment if flipping one bit makes its first header valid. An erased file must never look like that, even if a crash
    lets only some bytes of a write reach the disk. So the magic is zeroed and the rest is inverted:

    - If the crash comes during this write, even one changed byte differs in several bits: each byte of the magic has at
      least three bits set, and inverting a byte changes all eight.
    - If it comes when the file is reused, perhaps only the magic of the new header is written. Had the rest of the old
      header been left as it was, that header would now be valid again.
    """
    rest = file.read(len(MAGIC_BYTES), HEADER_SIZE - len(MAGIC_BYTES))
    file.write(0, [_NO_MAGIC + bytes(byte ^ 0xFF for byte in rest)])


class WalSegment:
    """A live WAL segment.

    Attributes:
        sequence: The number of the segment, which is one more than that of the previous one unless that was lost.
        salt: A random number in all of its records, which tells them from older records in the same file.
        tail: The offset at which the next record is written.
        last_index_of: For each Raft group, the highest index of its entries in this segment, not counting those that
            have been truncated, or *relocated* (copied to the end of the WAL). The segment can be reclaimed once no
            group needs its entries up to that index.
    """

    __slots__ = ("file", "last_index_of", "salt", "sequence", "tail")

    def __init__(self, sequence: int, salt: int, file: DiskFile) -> None:
        self.sequence = sequence
        self.salt = salt
        self.file = file
        self.tail = 0
        self.last_index_of: dict[int, int] = {}


def release_copied(segments: list[WalSegment], group: int, first: int, last: int, sequence: int) -> None:
    """Record that a group's entries `first` to `last` have been relocated to the segments from number `sequence` on.

    For example, entries 11 to 30 are relocated. An older segment with the entries 1 to 20 is then needed only up to
    entry 10. One with the entries 21 to 40 is still needed up to entry 40, so it does not change.
    """
    for segment in segments:
        if segment.sequence < sequence and first <= segment.last_index_of.get(group, 0) <= last:
            segment.last_index_of[group] = first - 1
