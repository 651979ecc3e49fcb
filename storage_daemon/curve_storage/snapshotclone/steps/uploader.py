"""Turn the pages of a snapshot into a backup, and upload only the content that earlier backups lack.

A *piece* is a unit of content. A *page* is a group of pieces, and its *key* says where in the source it starts. The
list of its pieces, its *listing*, is stored like a piece. Stored copies (*blobs*) are concatenated into *packs*. The
*parent* is the earlier backup whose packs this one shares. A *checkpoint* records what has been uploaded so far, so
that a later attempt can continue.

The source gives each page and piece an *identity*, which changes whenever its content may have changed. The *digest* is
the SHA-256 of the content, which requires reading it. A backup stores a *hint* that an identity had a certain digest.
Hints are found by a short *lookup* value, which can be derived from the identity or from the hint.

Work is avoided at three levels:

1. A page whose identity matches a stored hint is shared whole.
2. In any other page, a piece whose identity matches a hint in a similar page is shared without being read.
3. A piece that was read is shared if its digest is known. Only the remaining ones are uploaded.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec.structs import replace

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.crypto.encryption import Cipher
from curve_storage.crypto.keyring import KEY_BYTES
from curve_storage.errors import Corruption
from curve_storage.snapshotclone.steps.packs import PackWriter
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import Content, Index, Page, Piece
from curve_storage.snapshotclone.store.source_pages import SourcePage, SourcePiece, lookup_in, lookup_of, make_hint

CHECKPOINT_SECONDS = 60.0
"""How often a backup records what it has uploaded, and lets a waiting backup take its turn."""
_NEIGHBOUR_PAGES = {Content.VOLUME: 0, Content.FILE_METADATA: 2, Content.FILE_DATA: 16}
"""In how many of the parent's pages on each side to look for the pieces of a changed page. Files can move."""

Read = Callable[[Sequence[SourcePiece[Any]]], Awaitable[list[bytes]]]
"""Returns the content of pieces of the source."""


class _Known(NamedTuple):
    """Stored pieces, by the lookup value of their hint and by their digest."""

    by_lookup: dict[bytes, Piece]
    by_digest: dict[bytes, Piece]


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


def _batches_with_positions(
    pieces: Sequence[SourcePiece[Any]], positions: list[int]
) -> Iterator[dict[int, SourcePiece[Any]]]:
    """Yield the pieces at these positions in batches that are transferred together, each piece by its position."""
    remaining = iter(positions)
    for batch in format.in_batches(pieces[position] for position in positions):
        yield {next(remaining): piece for piece in batch}


def _compress_unless_zeros(contents: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Compress each of these contents, by its digest, and leave out those that consist of zeros."""
    return {digest: format.compress(data) for digest, data in contents.items() if data != bytes(len(data))}


class _PageInProgress(NamedTuple):
    """The page that is being uploaded, and those of its pieces that are stored so far, by their position in it."""

    source: SourcePage[Any]
    pieces: dict[int, Piece]


class Uploader:
    """One attempt to upload a backup. Its methods repeat requests to the store with `TaskRun.with_retries`.

    Args:
        parent: The backup with which to share packs. It may have no pages.
        checkpoint: What earlier attempts have uploaded.
        unusable: The packs of those two that are damaged, missing or being retired. Their pieces are uploaded again.
        take_turn: Lets waiting backups upload, and returns when this one may go on. It follows periodic checkpoints.
        stores_checkpoints: False for a second pass over a finished upload, which moves pieces out of packs that are
            being retired. Its checkpoints would replace the complete one of the first pass.
    """

    def __init__(
        self,
        run: TaskRun,
        parent: Index,
        checkpoint: Index,
        unusable: set[bytes],
        take_turn: Callable[[], Awaitable[None]],
        *,
        stores_checkpoints: bool = True,
    ) -> None:
        self._stores_checkpoints = stores_checkpoints
        self._run = run
        self._repository = run.context.repository
        self._unusable = unusable
        self._take_turn = take_turn
        # Each attempt has an ID, which is part of the IDs of the packs that it writes.
        attempt = format.uploader_of(run.task.id) + secrets.token_bytes(4)
        # Each attempt also has its own key. The index needs those of earlier attempts too, to share their packs.
        keys = parent.keys | checkpoint.keys | {attempt: secrets.token_bytes(KEY_BYTES)}
        self._index = Index(checkpoint.header, keys, parent.packs | checkpoint.packs)
        is_encrypted = bool(checkpoint.header.key)
        self._packs = PackWriter(run, attempt, Cipher(keys[attempt], encrypts=is_encrypted), self._index.packs)
        self._earlier = {lookup_in(page.listing.hint): page for page in parent.pages + checkpoint.pages}
        """The pages that may be shared whole, by the lookup value of their hint."""
        self._interrupted = [page for page in checkpoint.pages if not page.listing.hint]
        """The page of which an earlier attempt has uploaded only some pieces, if there is one."""
        self._neighbourhoods = {content: _Neighbourhood(parent, content) for content in Content}
        self._loaded: dict[bytes, list[Piece]] = {}
        """The pieces of the stored pages that were read for the previous page, by the digest of their list."""
        self._recent: dict[bytes, Piece] = {}
        """The pieces that were added since the last checkpoint, by digest, so that repeated content is stored once.

        Each checkpoint empties it, which limits its memory. A duplicate that is missed only costs space.
        """
        self._current: _PageInProgress | None = None
        self._checkpoint_due = run.context.clock.monotonic() + CHECKPOINT_SECONDS

    async def add(self, source: SourcePage[Any], read: Read) -> None:
        """Add the next page (group of data pieces) of the snapshot to the backup, and upload what has changed in it."""
        neighbours = self._neighbourhoods[source.content].advance(source.key)
        page = self._earlier.get(lookup_of(source.identity))
        if page is None or not self._can_share_page(page, source):
            # A page that was found but cannot be shared whole, as when one of its packs is unusable, may still have
            # pieces that can.
            similar_pages = [*neighbours, *self._interrupted]
            if page is not None:
                similar_pages.append(page)
            page = await self._build(source, read, await self._load(similar_pages))
        self._index.pages.append(page)
        await self._run.advance(source.progress_bytes)
        if self._run.context.clock.monotonic() >= self._checkpoint_due:
            await self.write_checkpoint()
            # A backup that waits for its next turn should hold little memory.
            self._loaded = {}
            await self._take_turn()
            self._checkpoint_due = self._run.context.clock.monotonic() + CHECKPOINT_SECONDS

    async def write_checkpoint(self) -> None:
        """Upload everything that has been added, and record it so that a later attempt does not repeat it."""
        # Nothing has been stored since the last checkpoint. Pages that were shared whole cost nothing to repeat.
        if not self._recent:
            return
        pages = list(self._index.pages)
        # An error has interrupted a page. Keep its finished pieces for the next attempt.
        if (current := self._current) is not None:
            pieces = [current.pieces[position] for position in sorted(current.pieces)]
            pages.append(self._add_page(current.source, pieces, is_complete=False))
        index = await self._flush(pages)
        if self._stores_checkpoints:
            await self._run.with_retries(self._run.context.write_checkpoint, index)
        self._recent = {}

    async def finish(self) -> Index:
        """Upload what remains, and return the index of the backup without storing it."""
        return await self._flush(self._index.pages)

    def _can_share_page(self, page: Page, source: SourcePage[Any]) -> bool:
        """Return whether a stored page has exactly the content of `source`, and only in usable packs."""
        return (
            page.content == source.content
            and page.key == source.key
            # The lookup value by which the page was found is short. Only the whole hint proves that they are equal.
            and page.listing.hint == make_hint(source.identity, page.listing.digest)
            and self._unusable.isdisjoint(page.packs())
        )

    def _can_share(self, piece: Piece) -> bool:
        return self._unusable.isdisjoint(blob.pack for blob in piece.blobs)

    async def _load(self, pages: list[Page]) -> _Known:
        """Return the pieces of stored pages. A damaged page has none, so that its content is uploaded again."""

        async def read(page: Page) -> list[Piece]:
            with suppress(Corruption):
                return await self._repository.read_page(self._index, page)
            return []

        loaded = {}
        known = _Known({}, {})
        for page in pages:
            if (pieces := self._loaded.get(page.listing.digest)) is None:
                pieces = await self._run.with_retries(read, page)
            loaded[page.listing.digest] = pieces
            known.by_lookup.update((lookup_in(piece.hint), piece) for piece in pieces)
            known.by_digest.update((piece.digest, piece) for piece in pieces)
        self._loaded = loaded
        return known

    async def _build(self, source: SourcePage[Any], read: Read, known: _Known) -> Page:
        """Return the stored form of a changed page, reading only the pieces for which `known` has no hint."""
        wanted = source.list_pieces()
        pieces = dict[int, Piece]()
        changed: list[int] = []
        for position, each in enumerate(wanted):
            old = known.by_lookup.get(lookup_of(each.identity))
            if old and old.hint == make_hint(each.identity, old.digest) and self._can_share(old):
                # `number` is the piece's place in a volume, or 0 in a directory. It is not part of the content.
                pieces[position] = replace(old, number=each.number)
            else:
                changed.append(position)
        # All workers take their batches from this one iterator.
        batches = _batches_with_positions(wanted, changed)

        async def work() -> None:
            for batch in batches:
                sources = list(batch.values())
                async with self._run.within_limits(sum(each.size for each in sources)):
                    stored = await self._store(source.content, sources, await read(sources), known)
                    pieces.update(zip(batch, stored, strict=True))
                await self._packs.send_full()
                # Progress is counted by whole pages, but this shows that the task is no longer waiting after an error.
                await self._run.advance(0)

        # After an error, `_current` deliberately stays set, so that `write_checkpoint` can save the finished pieces.
        self._current = _PageInProgress(source, pieces)
        await gather_or_cancel(work() for _ in range(self._run.context.config.parallel_chunks))
        self._current = None
        page = self._add_page(source, [pieces[position] for position in range(len(wanted))], is_complete=True)
        await self._packs.send_full()
        return page

    async def _store(
        self, content: Content, batch: Sequence[SourcePiece[Any]], contents: list[bytes], known: _Known
    ) -> list[Piece]:
        """Return the pieces for what was read, and add those to packs whose content is not stored yet."""

        # The loss of metadata would affect many files, so it is stored twice.
        copies = 2 if content is Content.FILE_METADATA else 1

        def find(digest: bytes) -> Piece | None:
            """Return a stored piece with this content that can be shared. Zeros need no copy."""
            old = self._recent.get(digest) or known.by_digest.get(digest)
            # The number of copies also decides the kind of pack, so equal content is shared only
            # within one kind. In particular, metadata never relies on a single copy.
            if old is not None and len(old.blobs) in (0, copies) and self._can_share(old):
                return old
            return None

        digests = await asyncio.to_thread(lambda: [hashlib.sha256(data).digest() for data in contents])
        new = {digest: data for digest, data in zip(digests, contents, strict=True) if not find(digest)}
        compressed = await asyncio.to_thread(_compress_unless_zeros, new)
        for digest, data in new.items():
            # Another worker may have stored the same content during the compression.
            if not find(digest):
                blobs = self._packs.add_blobs(compressed[digest], copies) if digest in compressed else ()
                self._recent[digest] = Piece(number=0, size=len(data), digest=digest, blobs=blobs, hint=b"")
        pieces = []
        for each, digest in zip(batch, digests, strict=True):
            stored = find(digest)
            assert stored is not None
            pieces.append(replace(stored, number=each.number, hint=make_hint(each.identity, digest)))
        return pieces

    def _add_page(self, source: SourcePage[Any], pieces: list[Piece], *, is_complete: bool) -> Page:
        """Store the list of a page's pieces twice. An incomplete page gets no hint, so it is never shared whole."""
        data = format.encode_pieces(pieces)
        digest = hashlib.sha256(data).digest()
        hint = make_hint(source.identity, digest) if is_complete else b""
        blobs = self._packs.add_blobs(format.compress(data), copies=2)
        listing = Piece(number=0, size=len(data), digest=digest, blobs=blobs, hint=hint)
        self._recent[digest] = listing
        return Page(source.content, source.key, sum(piece.size for piece in pieces), listing, format.uses_of(pieces))

    async def _flush(self, pages: list[Page]) -> Index:
        """Upload all packs, even those that are not full, and return the index of these pages."""
        await self._packs.send_all()
        return await asyncio.to_thread(self._describe, pages)

    def _describe(self, pages: list[Page]) -> Index:
        """Return the index of these pages, with only the packs that they use."""
        sizes: dict[bytes, int] = {}
        for page in pages:
            for pack, size in page.uses.items():
                # Pages can share a piece, so their sum can exceed the size of the pack.
                sizes[pack] = min(sizes.get(pack, 0) + size, self._index.packs[pack])
        # The packs of all attempts of this backup count as uploaded, and those shared with earlier backups do not.
        own = format.uploader_of(self._run.task.id)
        header = replace(
            self._index.header,
            stored_bytes=sum(sizes.values()),
            uploaded_bytes=sum(size for pack, size in sizes.items() if format.attempt_of(pack).startswith(own)),
        )
        packs = {pack: self._index.packs[pack] for page in pages for pack in page.packs()}
        return Index(header, self._index.keys, packs, pages)
