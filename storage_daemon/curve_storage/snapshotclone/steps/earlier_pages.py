"""Find what a new backup can share with its parent, the previous backup, and with its own earlier attempts.

A *piece* is a unit of content, and a *page* is a group of pieces whose *key* says where in the source it starts. The
list of a page's pieces, its *listing*, is stored like a piece. Stored copies (*blobs*) lie in *packs*.

The source gives each page and piece an *identity*, which changes whenever its content may have changed. The *digest* is
the SHA-256 of the content. A backup stores a *hint* that an identity had a certain digest. Hints are found by a short
*lookup* value, which can be derived from the identity or from the hint. Only the whole hint proves a match.
"""

from contextlib import suppress
from typing import Any

from curve_storage.errors import Corruption
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store.format import Content, Index, Page, Piece
from curve_storage.snapshotclone.store.source_pages import SourcePage, lookup_in, lookup_of, make_hint

_NEIGHBOUR_PAGES = {Content.VOLUME: 0, Content.FILE_METADATA: 2, Content.FILE_DATA: 16}
"""In how many of the parent's pages on each side to look for the pieces of a changed page. Files can move."""


class KnownPieces:
    """The pieces of some stored pages. `unusable` has the packs that must not be shared."""

    def __init__(self, unusable: set[bytes]) -> None:
        self.by_digest: dict[bytes, Piece] = {}
        self._by_lookup: dict[bytes, Piece] = {}
        self._unusable = unusable

    def add(self, pieces: list[Piece]) -> None:
        self._by_lookup.update((lookup_in(piece.hint), piece) for piece in pieces)
        self.by_digest.update((piece.digest, piece) for piece in pieces)

    def find_unchanged(self, identity: bytes) -> Piece | None:
        """Return a usable piece whose hint proves that it has the content with this identity."""
        piece = self._by_lookup.get(lookup_of(identity))
        if piece and piece.hint == make_hint(identity, piece.digest) and self.is_usable(piece):
            return piece
        return None

    def list_usable(self) -> list[Piece]:
        return [piece for piece in self.by_digest.values() if self.is_usable(piece)]

    def is_usable(self, piece: Piece) -> bool:
        return self._unusable.isdisjoint(blob.pack for blob in piece.blobs)


class _Neighbourhood:
    """Follows the new backup through the parent's pages of one kind, so that only a few of them are in memory."""

    def __init__(self, parent: Index, content: Content) -> None:
        self._pages = [page for page in parent.pages if page.content is content]
        self._positions = {page.key: position for position, page in enumerate(self._pages)}
        self._reach = _NEIGHBOUR_PAGES[content]
        self._position = -1

    def advance(self, key: int) -> list[Page]:
        """Move to the new backup's next page, and return the parent's pages near it."""
        # If the parent lacks this key, the page probably replaces the one after the previous match.
        self._position = self._positions.get(key, min(self._position + 1, len(self._pages) - 1))
        # The pages of a volume have fixed offsets, so only the page with the same key can have matching pieces.
        if not self._reach and key not in self._positions:
            return []
        return self._pages[max(0, self._position - self._reach) : self._position + self._reach + 1]


class EarlierPages:
    """The pages of the parent and of the `checkpoint`, which records what earlier attempts have uploaded.

    Args:
        index: The new backup's index, which has the keys for reading the packs of both.
        unusable: The packs that must not be shared.
    """

    def __init__(self, run: TaskRun, index: Index, parent: Index, checkpoint: Index, unusable: set[bytes]) -> None:
        self._run = run
        self._repository = run.context.repository
        self._index = index
        self._unusable = unusable
        self._by_lookup = {lookup_in(page.listing.hint): page for page in parent.pages + checkpoint.pages}
        self._interrupted = [page for page in checkpoint.pages if not page.listing.hint]
        """The pages of which an earlier attempt has uploaded only some pieces."""
        self._neighbourhoods = {content: _Neighbourhood(parent, content) for content in Content}
        self._cache: dict[bytes, list[Piece]] = {}
        """The listings that were read last, by digest. Consecutive pages have mostly the same neighbours."""

    async def match(self, source: SourcePage[Any]) -> Page | KnownPieces:
        """Return a stored page that equals the source's next page, or else the pieces of similar pages."""
        neighbours = self._neighbourhoods[source.content].advance(source.key)
        page = self._by_lookup.get(lookup_of(source.identity))
        if page is not None and self._can_share(page, source):
            return page
        interrupted = [
            each for each in self._interrupted if each.content is not Content.VOLUME or each.key == source.key
        ]
        similar = [*neighbours, *interrupted]
        # A page that cannot be shared whole, as when one of its packs is unusable, may still have pieces that can.
        if page is not None:
            similar.append(page)
        return await self._load(similar)

    def _can_share(self, page: Page, source: SourcePage[Any]) -> bool:
        return (
            page.content == source.content
            and page.key == source.key
            and page.listing.hint == make_hint(source.identity, page.listing.digest)
            and self._unusable.isdisjoint(page.packs())
        )

    async def _load(self, pages: list[Page]) -> KnownPieces:
        loaded = {}
        known = KnownPieces(self._unusable)
        for page in pages:
            if (pieces := self._cache.get(page.listing.digest)) is None:
                pieces = await self._run.with_retries(self._read_listing, page)
            loaded[page.listing.digest] = pieces
            known.add(pieces)
        self._cache = loaded
        return known

    async def _read_listing(self, page: Page) -> list[Piece]:
        """Return the pieces of a stored page. A damaged page has none, so that its content is uploaded again."""
        with suppress(Corruption):
            return await self._repository.read_page(self._index, page)
        return []
