"""Recognize sequential reads in a file, and decide how far to read ahead of them.

A *sequence* is a series of reads that each begin near the end of the previous ones. Its *window* is the number of bytes
after its end that are downloaded in advance. Whatever is in the window when the reader stops was downloaded in vain, so
the window is a third of what the sequence has read. For a short sequence, the kernel's own read-ahead is enough.

Most programs that start at the beginning of a file read all of it. Their window is four times what they have read, so
that many requests are soon in flight.
"""

from typing import Final

from curve_storage.fs.protocol.model import OBJECT_SIZE
from curve_storage.units import KiB

MAX_WINDOW: Final = 5 * OBJECT_SIZE
"""The largest window in bytes. It always includes at least four whole objects."""
_MIN_WINDOW: Final = 256 * KiB
"""The smallest read-ahead window in bytes, unless the program is expected to read the whole file."""
_BYTES_READ_PER_WINDOW_BYTE: Final = 3
_WHOLE_FILE_FACTOR: Final = 4
_SKIP_PENALTY: Final = 5
"""Each skipped byte cancels this many bytes of a sequence. A reader that skips a fifth therefore has no window."""
_MAX_SEQUENCES: Final = 8
"""The number of concurrent sequences that are recognized in one file."""


class ReadSequence:
    """A series of reads that have advanced from the file offset `start` to `end`.

    Attributes:
        last_active: The total size of all reads of the mount at the sequence's last read.
    """

    def __init__(self, offset: int, size: int) -> None:
        self.start = offset
        self.end = offset + size
        self.last_active = 0
        self._bytes_read = size
        self._has_advanced = False
        """Whether the last read has moved `end`. The first one does not count, so random reads have no window."""

    def is_continued_by(self, offset: int, size: int) -> bool:
        """Return whether a read belongs to this sequence. The kernel's requests may arrive slightly out of order."""
        return max(self.start, self.end - 2 * size) <= offset <= self.end + size

    def add(self, offset: int, size: int) -> None:
        """Record a read that continues the sequence."""
        self._has_advanced = offset + size > self.end
        self.end = max(self.end, offset + size)
        self._bytes_read = min(self._bytes_read + size, self.end - self.start)

    def restart(self) -> None:
        """Forget the reads so far, so that the window must grow again."""
        self.start = self.end
        self._bytes_read = 0

    def window(self, *, expect_whole_file: bool) -> int:
        """Return how many bytes to read ahead of the last read.

        `expect_whole_file` says whether a sequence from the beginning of the file is likely to reach its end.
        """
        length = self.end - self.start
        length -= _SKIP_PENALTY * (length - self._bytes_read)
        if not self._has_advanced or length <= 0:
            return 0
        if expect_whole_file and self.start == 0:
            return min(MAX_WINDOW, _WHOLE_FILE_FACTOR * length)
        window = min(MAX_WINDOW, length // _BYTES_READ_PER_WINDOW_BYTE)
        return window - window % _MIN_WINDOW


class FileSequences:
    """The most recent sequences in one file. Several programs or threads may each read a different part of it."""

    def __init__(self) -> None:
        self._sequences: list[ReadSequence] = []
        """Most recently continued first."""

    def add(self, offset: int, size: int) -> ReadSequence:
        """Record a read, and return the sequence that it continues or begins."""
        for index, sequence in enumerate(self._sequences):
            if sequence.is_continued_by(offset, size):
                sequence.add(offset, size)
                self._sequences.insert(0, self._sequences.pop(index))
                return sequence
        sequence = ReadSequence(offset, size)
        self._sequences.insert(0, sequence)
        del self._sequences[_MAX_SEQUENCES:]
        return sequence
