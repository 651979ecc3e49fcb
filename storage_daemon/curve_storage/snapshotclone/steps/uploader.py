"""Turn the pages of a snapshot into a backup, and upload only the content that earlier backups lack.

A *piece* is a unit of content, and a *page* is a group of pieces. Pieces are uploaded in *packs*. The *index* of a
backup lists its pages and packs, and the keys of those packs. The *parent* is the earlier backup whose packs this one
shares. A *checkpoint* is an index of what has been uploaded so far, from which a later attempt continues.

Work is avoided at three levels:

1. An unchanged page is shared whole. `EarlierPages` recognizes it without reading it.
2. In a changed page, an unchanged piece is recognized by its *identity*, and is shared without being read.
3. A piece that was read is shared if equal content is stored. `NewPieces` uploads only the remaining ones.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.crypto.encryption import Cipher
from curve_storage.crypto.keyring import KEY_BYTES
from curve_storage.model.lost_ranges import LostRanges
from curve_storage.snapshotclone.steps.earlier_pages import EarlierPages, KnownPieces
from curve_storage.snapshotclone.steps.new_pieces import NewPieces
from curve_storage.snapshotclone.steps.packs import PackWriter
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import Index, Page, Piece
from curve_storage.snapshotclone.store.source_pages import DamagedContent, SourcePage, SourcePiece

CHECKPOINT_SECONDS = 60.0
"""How often a backup records what it has uploaded, and checks whether it must give way to another."""

Read = Callable[[Sequence[SourcePiece[Any]]], Awaitable[Sequence[bytes | DamagedContent]]]
"""Returns the content of pieces of the source."""


def _batches_with_positions(
    pieces: Sequence[SourcePiece[Any]], positions: list[int]
) -> Iterator[dict[int, SourcePiece[Any]]]:
    """Yield the pieces at these positions in batches that are transferred together, each piece by its position."""
    remaining = iter(positions)
    for batch in format.in_batches(pieces[position] for position in positions):
        yield {next(remaining): piece for piece in batch}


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
        stores_checkpoints: False for a second pass over a finished upload, which moves pieces out of packs that are
            being retired. Its checkpoints would replace the complete one of the first pass.
    """

    def __init__(
        self,
        run: TaskRun,
        parent: Index,
        checkpoint: Index,
        unusable: set[bytes],
        *,
        stores_checkpoints: bool = True,
    ) -> None:
        self._stores_checkpoints = stores_checkpoints
        self._run = run
        # Each attempt has an ID, which is part of the IDs of the packs that it writes.
        attempt = format.uploader_of(run.task.id) + secrets.token_bytes(4)
        # Each attempt also has its own key. The index needs those of earlier attempts too, to share their packs.
        keys = parent.keys | checkpoint.keys | {attempt: secrets.token_bytes(KEY_BYTES)}
        self._index = Index(checkpoint.header, keys, parent.packs | checkpoint.packs)
        self._packs = PackWriter(run, attempt, Cipher(keys[attempt]), self._index.packs)
        self._earlier = EarlierPages(run, self._index, parent, checkpoint, unusable)
        self._new = NewPieces(self._packs)
        self._lost = LostRanges()
        self._current: _PageInProgress | None = None
        self._checkpoint_due = run.context.clock.monotonic() + CHECKPOINT_SECONDS

    async def add(self, source: SourcePage[Any], read: Read) -> None:
        """Add the next page (group of data pieces) of the snapshot to the backup, and upload what has changed in it.

        Raises:
            TurnEnded: The backup must give way to another, and has recorded its progress.
        """
        found = await self._earlier.match(source)
        page = await self._build(source, read, found) if isinstance(found, KnownPieces) else found
        self._index.pages.append(page)
        await self._run.advance(source.progress_bytes)
        if self._run.context.clock.monotonic() >= self._checkpoint_due:
            # A turn that ended without recorded progress would be repeated for ever.
            has_progress = self._stores_checkpoints and self._new.has_stored_any
            await self.write_checkpoint()
            if has_progress:
                self._run.count_checkpoint()
            self._checkpoint_due = self._run.context.clock.monotonic() + CHECKPOINT_SECONDS

    async def write_checkpoint(self) -> None:
        """Upload everything that has been added, and record it so that a later attempt does not repeat it."""
        # Nothing has been stored since the last checkpoint. Pages that were shared whole cost nothing to repeat.
        if not self._new.has_stored_any:
            return
        pages = list(self._index.pages)
        # An error has interrupted a page. Keep its finished pieces for the next attempt.
        if (current := self._current) is not None:
            pieces = [current.pieces[position] for position in sorted(current.pieces)]
            pages.append(self._new.store_listing(current.source, pieces, is_complete=False))
        index = await self._flush(pages)
        if self._stores_checkpoints:
            await self._run.with_retries(self._run.context.write_checkpoint, index)
        self._new.forget()

    async def finish(self) -> Index:
        """Upload what remains, and return the index of the backup without storing it."""
        return await self._flush(self._index.pages)

    async def _build(self, source: SourcePage[Any], read: Read, known: KnownPieces) -> Page:
        """Return the stored form of a changed page, reading only the pieces that are not `known`."""
        wanted = source.list_pieces()
        pieces = dict[int, Piece]()
        changed: list[int] = []
        for position, each in enumerate(wanted):
            if old := known.find_unchanged(each.identity):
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
                    stored = await self._new.store(source.content, sources, await read(sources), known)
                    pieces.update(zip(batch, stored, strict=True))
                await self._packs.send_full()
                # Progress is counted by whole pages, but this shows that the task is no longer waiting after an error.
                await self._run.advance(0)

        # After an error, `_current` deliberately stays set, so that `write_checkpoint` can save the finished pieces.
        self._current = _PageInProgress(source, pieces)
        await gather_or_cancel(work() for _ in range(self._run.context.config.parallel_chunks))
        self._current = None
        # A page with lost blocks is never shared whole, so every attempt finds all of them here.
        self._lost |= LostRanges.of(block for piece in pieces.values() if piece.lost for block in piece.list_lost())
        page = self._new.store_listing(source, [pieces[position] for position in range(len(wanted))], is_complete=True)
        await self._packs.send_full()
        return page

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
            lost_ranges=str(self._lost),
            uploaded_bytes=sum(size for pack, size in sizes.items() if format.attempt_of(pack).startswith(own)),
        )
        packs = {pack: self._index.packs[pack] for page in pages for pack in page.packs()}
        return Index(header, self._index.keys, packs, pages)
