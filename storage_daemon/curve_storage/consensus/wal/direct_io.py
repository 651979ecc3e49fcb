"""Write large parts of the write-ahead log (WAL) with O_DIRECT.

The WAL is rarely read. Passing large writes through the page cache would allocate pages for them, write those back, and
displace data that clients do read. O_DIRECT needs aligned offsets and memory, so the records are first copied into an
aligned buffer. `python -m bench.micro.direct_io` measures both ways.
"""

import errno
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from curve_storage.consensus.api import Buffer
from curve_storage.system.buffers import allocate_aligned
from curve_storage.units import KiB, MiB

MIN_DIRECT_BYTES: Final = 256 * KiB
"""The size from which a write bypasses the page cache."""
_ALIGNMENT: Final = 4 * KiB
_PIECE_BYTES: Final = 4 * MiB


class DirectIoWriter:
    """Writes to the segment files of one WAL, bypassing the page cache. Only one thread may use it at a time."""

    def __init__(self) -> None:
        self._is_supported = True
        self._piece: memoryview | None = None
        # The last page of the previous write, with which the next one usually begins. It is not in the page cache.
        self._last_page = b""
        self._last_page_place: tuple[Path, int] | None = None

    def forget_last_page(self) -> None:
        """Note that a segment file is being changed by other means."""
        self._last_page_place = None

    def write(self, path: Path, offset: int, buffers: Sequence[Buffer]) -> bool:
        """Write the buffers consecutively at `offset`. The caller must sync the file afterwards.

        Returns:
            False if the write does not end on a page boundary, or if the file system has refused all or a part of it.
            The caller must then write everything through the page cache.

        Raises:
            OSError: The disk failed.
        """
        end = offset + sum(len(buffer) for buffer in buffers)
        if not self._is_supported or end % _ALIGNMENT:
            return False
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_DIRECT | os.O_CLOEXEC)
        except OSError as error:
            self._is_supported = error.errno != errno.EINVAL
            return False
        try:
            return self._write_pages(descriptor, path, offset, buffers)
        except OSError as error:
            # EINVAL means that the disk needs a larger alignment.
            if error.errno != errno.EINVAL:
                raise
            self._is_supported = False
            return False
        finally:
            os.close(descriptor)

    def _write_pages(self, descriptor: int, path: Path, offset: int, buffers: Sequence[Buffer]) -> bool:
        if self._piece is None:
            self._piece = allocate_aligned(_PIECE_BYTES)
        piece = self._piece
        # The first page keeps the earlier records that precede `offset`.
        filled = offset % _ALIGNMENT
        position = offset - filled
        if self._last_page_place == (path, position):
            piece[:_ALIGNMENT] = self._last_page
        elif filled and os.preadv(descriptor, [piece[:_ALIGNMENT]], position) != _ALIGNMENT:
            return False
        self.forget_last_page()
        for buffer in buffers:
            rest = memoryview(buffer)
            while rest:
                if filled == _PIECE_BYTES:
                    if os.pwrite(descriptor, piece, position) != filled:
                        return False
                    position += filled
                    filled = 0
                count = min(len(rest), _PIECE_BYTES - filled)
                piece[filled : filled + count] = rest[:count]
                rest = rest[count:]
                filled += count
        if os.pwrite(descriptor, piece[:filled], position) != filled:
            return False
        self._last_page = bytes(piece[filled - _ALIGNMENT : filled])
        self._last_page_place = path, position + filled - _ALIGNMENT
        return True
