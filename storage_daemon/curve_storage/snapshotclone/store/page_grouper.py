"""Group the pieces of a directory's backup into pages, at places that hashes choose. This performs no I/O.

A *piece* is the unit that a backup stores, and a *page* is a group of pieces that the next backup can share as a whole.
If a page ended after every so many pieces, one new piece would shift all later pages. Each piece's own hash therefore
decides whether a page ends after it. The *identity* of a piece or page changes whenever its content may have changed.
A page's *key* lets the next backup find the corresponding page of this one.
"""

import hashlib
from collections.abc import Iterator
from typing import Final

from curve_storage.snapshotclone.store.file_parts import Part
from curve_storage.snapshotclone.store.format import Content
from curve_storage.snapshotclone.store.source_pages import SourcePage, SourcePiece
from curve_storage.units import KiB, MiB

_PAGE_WEIGHT: Final = 4 * MiB
"""The average weight of a page, which estimates the memory that its pieces take before they are read."""
_PIECE_WEIGHT: Final = 4 * KiB
"""What each piece adds to the weight of its page, besides its inline data and its parts."""

Origin = bytes | list[Part]
"""The content of a metadata piece, or the ranges of slices (*parts*) from which a data piece is read."""
Pages = Iterator[SourcePage[Origin]]
"""The pages that a call has completed, which are often none. The call takes effect only as they are consumed."""


def hash63(data: bytes) -> int:
    """Return a hash of 63 bits."""
    return int.from_bytes(hashlib.sha256(data).digest()[:8]) >> 1


def is_boundary(hashed: int, weight: int, average: int) -> bool:
    """Return whether a group ends after an element with this hash and weight.

    The probability is `weight / average`, so groups weigh `average` on average. The answer depends on no other element.
    """
    return hashed % average < weight


class PageGrouper:
    """Groups the pieces of one kind into pages."""

    def __init__(self, content: Content) -> None:
        self._content = content
        self._pieces: list[SourcePiece[Origin]] = []
        self._key = 0
        """The key of the open page, which is that of its first piece."""
        self._weight = 0

    def add(self, piece: SourcePiece[Origin], key: int, content_weight: int) -> Pages:
        """Add a piece to the open page. `key` is a hash that is the same for this piece in the next backup."""
        if not self._pieces:
            self._key = key
        weight = content_weight + _PIECE_WEIGHT
        self._pieces.append(piece)
        self._weight += weight
        is_too_heavy = self._weight >= 4 * _PAGE_WEIGHT
        # The limit ends a page for which no hash does. Such a cut depends on what came before it, but is rare. The high
        # bits of the key serve as the piece's hash.
        if is_too_heavy or is_boundary(key >> 32, weight, _PAGE_WEIGHT):
            yield from self.end_page()

    def end_page(self) -> Pages:
        pieces = self._pieces
        if not pieces:
            return
        self._pieces = []
        self._weight = 0

        async def list_pieces() -> list[SourcePiece[Origin]]:
            return pieces

        yield SourcePage(
            content=self._content,
            key=self._key,
            identity=hashlib.sha256(b"".join(piece.identity for piece in pieces)).digest(),
            # The progress of a backup counts only the data of files.
            progress_bytes=sum(piece.size for piece in pieces) if self._content is Content.FILE_DATA else 0,
            list_pieces=list_pieces,
        )
