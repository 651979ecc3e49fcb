"""Add the content that a backup has read to its packs, unless equal content is stored already.

A backup divides its source into *pieces*. The *digest* of a piece is the SHA-256 of its content, so equal digests show
that content can be shared.

The content is compressed and stored as a *blob*. Many blobs are joined into a *pack*, one object in the backup target.

The source gives each piece an *identity*, which is known without reading it and changes whenever the content may have
changed. For a volume, it contains the piece's version. A stored piece has a *hint*, a hash of its identity and its
digest. The next backup computes the hint from the present identity and the stored digest. If the result is the same,
the piece is unchanged and need not be read.

A piece with bad blocks is stored with zeros in their place. It and its page get a random identity, so that every later
backup reads the piece again, and either records the loss too or finds the data.

A *page* is a group of consecutive pieces. Their list is stored like a piece, with a hint for the whole page.
"""

import asyncio
import hashlib
import secrets
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from msgspec.structs import replace

from curve_storage.snapshotclone.steps.earlier_pages import KnownPieces
from curve_storage.snapshotclone.steps.packs import PackWriter
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import Content, Page, Piece
from curve_storage.snapshotclone.store.source_pages import DamagedContent, SourcePage, SourcePiece, make_hint
from curve_storage.units import MiB

_VOLUME_READ_BYTES = 4 * MiB
"""How much of a volume a transfer reads at a time. Files are read a whole batch at once, as their store may be slow."""

Read = Callable[[Sequence[SourcePiece[Any]]], Awaitable[Sequence[bytes | DamagedContent]]]
"""Returns the content of pieces of the source."""


def _compress_unless_zeros(contents: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Compress each of these contents, by its digest, and leave out those that consist of zeros."""
    return {digest: format.compress(data) for digest, data in contents.items() if data != bytes(len(data))}


class NewPieces:
    """Stores pieces, and remembers them until `forget` is called, so that repeated content is stored once."""

    def __init__(self, packs: PackWriter) -> None:
        self._packs = packs
        self._recent: dict[bytes, Piece] = {}

    @property
    def has_stored_any(self) -> bool:
        """Whether anything has been stored since the last `forget`."""
        return bool(self._recent)

    def forget(self) -> None:
        """Free the memory of the stored pieces. A duplicate that is missed afterwards only costs space."""
        self._recent = {}

    def remember(self, pieces: Sequence[Piece]) -> None:
        """Note pieces that another instance has stored for this backup."""
        self._recent.update((piece.digest, piece) for piece in pieces)

    async def read_and_store(
        self, content: Content, batch: Sequence[SourcePiece[Any]], read: Read, known: KnownPieces
    ) -> list[Piece]:
        """Read pieces of the source and `store` them."""
        pieces = []
        for part in format.in_batches(batch, _VOLUME_READ_BYTES) if content is Content.VOLUME else [batch]:
            pieces += await self.store(content, part, await read(part), known)
        return pieces

    async def store(
        self,
        content: Content,
        batch: Sequence[SourcePiece[Any]],
        read: Sequence[bytes | DamagedContent],
        known: KnownPieces,
    ) -> list[Piece]:
        """Return the pieces for what was read, and add those to packs whose content is not stored yet.

        `read` has the data of each piece in `batch`, and `content` says what kind of data it is. `known` has pieces
        of the previous backup and of earlier attempts at this one.
        """

        # The loss of metadata would affect many files, so it is stored twice.
        copies = 2 if content is Content.FILE_METADATA else 1

        def find(digest: bytes) -> Piece | None:
            """Return a stored piece with this content that can be shared. One of zeros has no blobs."""
            old = self._recent.get(digest) or known.by_digest.get(digest)
            # Share only a piece with as many copies, so that metadata never relies on a single one.
            # A piece is unusable if one of its packs is damaged, missing or being retired.
            if old is not None and len(old.blobs) in (0, copies) and known.is_usable(old):
                return old
            return None

        contents = [each.data if isinstance(each, DamagedContent) else each for each in read]
        digests = await asyncio.to_thread(lambda: [hashlib.sha256(data).digest() for data in contents])
        new = {digest: data for digest, data in zip(digests, contents, strict=True) if not find(digest)}
        compressed = await asyncio.to_thread(_compress_unless_zeros, new)
        for digest, data in new.items():
            # Another worker may have stored the same content during the compression.
            if not find(digest):
                blobs = self._packs.add_blobs(compressed[digest], copies) if digest in compressed else ()
                self._recent[digest] = Piece(number=0, size=len(data), digest=digest, blobs=blobs, hint=b"")
        # Pieces with equal content share blobs, but each has its own `number` (its place in a volume) and hint.
        pieces = []
        for each, result, digest in zip(batch, read, digests, strict=True):
            stored = find(digest)
            assert stored is not None
            lost = result.lost if isinstance(result, DamagedContent) else b""
            hint = make_hint(secrets.token_bytes(16) if lost else each.identity, digest)
            pieces.append(replace(stored, number=each.number, hint=hint, lost=lost))
        return pieces

    def store_listing(self, source: SourcePage[Any], pieces: list[Piece], *, is_complete: bool) -> Page:
        """Store the list of a page's pieces twice, and return the page.

        A page is incomplete if an error has interrupted it. Its finished pieces are listed so that the next attempt can
        reuse them. It gets no hint, so that it is never taken for the whole page.
        """
        data = format.encode_pieces(pieces)
        digest = hashlib.sha256(data).digest()
        identity = secrets.token_bytes(16) if any(piece.lost for piece in pieces) else source.identity
        hint = make_hint(identity, digest) if is_complete else b""
        blobs = self._packs.add_blobs(format.compress(data), copies=2)
        listing = Piece(number=0, size=len(data), digest=digest, blobs=blobs, hint=hint)
        self._recent[digest] = listing
        # `uses_of` gives the bytes that the pieces occupy in each pack.
        return Page(source.content, source.key, sum(piece.size for piece in pieces), listing, format.uses_of(pieces))
