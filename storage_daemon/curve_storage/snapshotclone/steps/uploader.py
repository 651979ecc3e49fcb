"""Turn the pages of a snapshot into a backup, and upload only the content that earlier backups lack.

A *piece* is a unit of content, and a *page* is a group of pieces. Pieces are uploaded in *packs*. The *index* of a
backup lists its pages and packs, and the keys of those packs. The *parent* is the earlier backup whose packs this one
shares. A *checkpoint* is an index of what has been uploaded so far, from which a later attempt continues.

Work is avoided at three levels:

1. An unchanged page is shared whole. `EarlierPages` recognizes it without reading it.
2. In a changed page, an unchanged piece is recognized by its *identity*, and is shared without being read.
3. A piece that was read is shared if equal content is stored. `NewPieces` uploads only the remaining ones.

The pieces that must be read are divided into *batches*. This instance collects its batches in full packs. It hands
others to its *peers*, the other instances, which write a pack for each. The *width* is the number of batches that this
backup may transfer at a time. Batches of earlier pages go first, because pages enter the index in order.

The list of a page's pieces (its *listing*) is stored in a pack too. Backups upload in *turns*: after each checkpoint, a
backup may have to give its upload slot to a waiting one, and later continues with a new `Uploader`.
"""

import asyncio
import math
import secrets
from collections import deque
from collections.abc import AsyncIterable, Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from msgspec.structs import replace

from curve_storage.aio.tasks import TaskSet, gather_or_cancel, ignore_exception
from curve_storage.crypto.encryption import Cipher
from curve_storage.crypto.keyring import KEY_BYTES
from curve_storage.model.lost_ranges import LostRanges
from curve_storage.snapshotclone.steps.earlier_pages import EarlierPages, KnownPieces
from curve_storage.snapshotclone.steps.new_pieces import NewPieces, Read
from curve_storage.snapshotclone.steps.packs import PackWriter
from curve_storage.snapshotclone.steps.peers import Peer
from curve_storage.snapshotclone.steps.slots import RankedSemaphore
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.steps.transfers import FilePieces, Upload, Uploaded, VolumePieces
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import Content, Index, Page, Piece
from curve_storage.snapshotclone.store.source_pages import SourcePage, SourcePiece
from curve_storage.units import MiB

CHECKPOINT_SECONDS = 60.0
"""How often a backup records what it has uploaded, and checks whether it must give way to another."""
MIN_SHARED_BYTES = 2 * MiB
"""A smaller batch stays on this instance, because it is not worth a pack of its own."""


class PieceReader(NamedTuple):
    """The access to the pieces of a snapshot. `describe` names them for another instance.

    `lists_holes` means that many pieces may turn out to have no data. The rate limit then counts only the others.
    """

    read: Read
    describe: Callable[[list[SourcePiece[Any]]], VolumePieces | FilePieces]
    lists_holes: bool = False


def _batches_with_positions(
    pieces: Sequence[SourcePiece[Any]], positions: list[int]
) -> Iterator[dict[int, SourcePiece[Any]]]:
    """Yield the pieces at these positions in batches that are transferred together, each piece by its position."""
    remaining = iter(positions)
    for batch in format.in_batches(pieces[position] for position in positions):
        yield {next(remaining): piece for piece in batch}


@dataclass
class _PageInProgress:
    """A page that is being uploaded.

    Attributes:
        position: Its place in the index.
        pieces: Those of its pieces that are stored so far, by their position in it.
        page: Its stored form, once it is complete.
    """

    source: SourcePage[Any]
    position: int
    pieces: dict[int, Piece] = field(default_factory=dict)
    page: Page | None = None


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
        self._attempt = attempt = format.uploader_of(run.task.id) + secrets.token_bytes(4)
        # Each attempt also has its own key. The index needs those of earlier attempts too, to share their packs.
        keys = parent.keys | checkpoint.keys | {attempt: secrets.token_bytes(KEY_BYTES)}
        self._index = Index(checkpoint.header, keys, parent.packs | checkpoint.packs)
        self._series = format.series_of(run.task.id)
        self._packs = PackWriter(
            run.context.repository, self._series, attempt, Cipher(keys[attempt]), self._index.packs
        )
        self._earlier = EarlierPages(run, self._index, parent, checkpoint, unusable)
        self._new = NewPieces(self._packs)
        self._lost = LostRanges()
        # After an error, the pages deliberately stay here, so that `write_checkpoint` can save their finished pieces.
        self._started: deque[_PageInProgress] = deque()
        self._unfinished_batches = 0
        self._matching = asyncio.Lock()
        self._batches = RankedSemaphore(self._get_width)
        # This limits the packs that pile up in memory if the store fails, when all peers return their batches.
        self._own_batches = asyncio.Semaphore(run.context.config.parallel_chunks)
        self._checkpoint_due = run.context.clock.monotonic() + CHECKPOINT_SECONDS

    async def add_pages(self, sources: AsyncIterable[SourcePage[Any]], reader: PieceReader) -> None:
        """Add all pages (groups of data pieces) of the snapshot to the backup, and upload what has changed in them.

        Several pages are in progress at a time. One with few changes needs two requests to the store, one after the
        other, and alone would keep no instance busy.

        Raises:
            TurnEnded: The backup must give way to another, and has recorded its progress.
        """
        tasks = TaskSet(ignore_exception)
        window: deque[asyncio.Task[None]] = deque()

        async def finish_first_page() -> None:
            await window.popleft()
            await self._append_first_page()

        try:
            async for source in sources:
                window.append(tasks.spawn(self._store_page(self._start_page(source), reader)))
                # Let the page queue its batches, which count below.
                await asyncio.sleep(0)
                # A checkpoint needs all packs to be stored, so no page may be in progress.
                while window and (self._is_checkpoint_due() or self._has_enough_work()):
                    await finish_first_page()
                if not window:
                    await self._checkpoint_if_due()
            while window:
                await finish_first_page()
        finally:
            await tasks.cancel_and_wait()

    async def write_checkpoint(self) -> None:
        """Upload everything that has been added, and record it so that a later attempt does not repeat it."""
        # Nothing has been stored since the last checkpoint. Pages that were shared whole cost nothing to repeat.
        if not self._new.has_stored_any:
            return
        pages = list(self._index.pages)
        # An error has interrupted these pages. Keep their finished pieces for the next attempt.
        for started in self._started:
            if started.page is not None:
                pages.append(started.page)
            elif started.pieces:
                pieces = [started.pieces[position] for position in sorted(started.pieces)]
                pages.append(self._new.store_listing(started.source, pieces, is_complete=False))
        index = await self._flush(pages)
        if self._stores_checkpoints:
            await self._run.with_retries(self._run.context.write_checkpoint, index)
        self._new.forget()

    async def finish(self) -> Index:
        """Upload what remains, and return the index of the backup without storing it."""
        return await self._flush(self._index.pages)

    def _get_width(self) -> int:
        """Return how many batches this backup may transfer at a time, which is its share of all instances' slots."""
        context = self._run.context
        capacity = context.peers.capacity
        # A backup that is stuck or is retrying after an error holds another kind of slot, and gets no share here.
        backups = sum(slot.kind == "normal" for slot in context.uploads.held)
        # With a width of at least two, a backup reads one batch while it uploads another.
        return max(min(2, capacity), math.ceil(capacity / max(1, backups)))

    def _has_enough_work(self) -> bool:
        """Return whether so many pages are in progress that the first must finish before another starts."""
        limit = 2 * self._get_width()
        # Two pages are enough if they have many batches: the second keeps the transfers busy while the first finishes.
        # A backup of a directory is also limited to two, because each of its pages takes several MiB of memory.
        has_large_pages = self._unfinished_batches > limit or bool(self._index.header.filesystem)
        return len(self._started) >= (2 if has_large_pages else limit)

    def _is_checkpoint_due(self) -> bool:
        return self._run.context.clock.monotonic() >= self._checkpoint_due

    async def _checkpoint_if_due(self) -> None:
        if self._is_checkpoint_due():
            # `count_checkpoint` may raise TurnEnded. A turn that ended without recorded progress would be repeated
            # forever.
            has_progress = self._stores_checkpoints and self._new.has_stored_any
            await self.write_checkpoint()
            if has_progress:
                self._run.count_checkpoint()
            self._checkpoint_due = self._run.context.clock.monotonic() + CHECKPOINT_SECONDS

    def _start_page(self, source: SourcePage[Any]) -> _PageInProgress:
        self._started.append(_PageInProgress(source, position=len(self._index.pages) + len(self._started)))
        return self._started[-1]

    async def _append_first_page(self) -> None:
        finished = self._started.popleft()
        assert finished.page is not None
        self._index.pages.append(finished.page)
        await self._run.advance(finished.source.progress_bytes)

    async def _store_page(self, started: _PageInProgress, reader: PieceReader) -> None:
        # The pages of a directory have mostly the same neighbours in the parent, which should be read only once.
        async with self._matching if self._index.header.filesystem else nullcontext():
            found = await self._earlier.match(started.source)
        # `found` is the earlier page if this one is unchanged, and otherwise the pieces that it may share.
        started.page = await self._build(started, reader, found) if isinstance(found, KnownPieces) else found

    async def _build(self, started: _PageInProgress, reader: PieceReader, known: KnownPieces) -> Page:
        """Return the stored form of a changed page, reading only the pieces that are not `known`."""
        source = started.source
        wanted = await source.list_pieces()
        pieces = started.pieces
        changed: list[int] = []
        for position, each in enumerate(wanted):
            if old := known.find_unchanged(each.identity):
                # `number` is the piece's place in a volume, or 0 in a directory. It is not part of the content.
                pieces[position] = replace(old, number=each.number)
            else:
                changed.append(position)
        batches = list(_batches_with_positions(wanted, changed))
        self._unfinished_batches += len(batches)
        await gather_or_cancel(self._store_batch(started, batch, reader, known) for batch in batches)
        # A page with lost blocks is never shared whole, so every attempt finds all of them here.
        self._lost |= LostRanges.of(block for piece in pieces.values() if piece.lost for block in piece.list_lost())
        page = self._new.store_listing(source, [pieces[position] for position in range(len(wanted))], is_complete=True)
        await self._send_full_packs()
        return page

    async def _store_batch(
        self, started: _PageInProgress, batch: dict[int, SourcePiece[Any]], reader: PieceReader, known: KnownPieces
    ) -> None:
        """Read and store some pieces of a page, on this instance or on another."""
        run = self._run
        sources = list(batch.values())
        size = sum(each.size for each in sources)

        async def store_here() -> None:
            async with self._own_batches:
                # With holes, the rate limit is charged afterwards, and only for the pieces that had data (`blobs`).
                async with run.within_limits(0 if reader.lists_holes else size):
                    stored = await self._new.read_and_store(started.source.content, sources, reader.read, known)
                    started.pieces.update(zip(batch, stored, strict=True))
                    if reader.lists_holes:
                        run.charge(sum(piece.size for piece in stored if piece.blobs))
                await self._send_full_packs()

        async def store_on(peer: Peer) -> None:
            upload = Upload(
                source=reader.describe(sources),
                series=self._series,
                attempt=self._attempt,
                key=self._index.keys[self._attempt],
                first_pack=self._packs.reserve_numbers(len(sources)),
                known=known.list_usable(),
            )
            uploaded = await peer.perform(upload, Uploaded, size, run.transfer_state)
            self._index.packs.update(uploaded.packs)
            self._new.remember(uploaded.pieces)
            started.pieces.update(zip(batch, uploaded.pieces, strict=True))

        # The metadata of files is already in this instance's memory, so a peer would have nothing to read.
        is_readable_by_peer = started.source.content is not Content.FILE_METADATA
        # A peer's rate limit is charged in advance, so holes would count as data there.
        can_use_peer = is_readable_by_peer and size >= MIN_SHARED_BYTES and not reader.lists_holes
        async with self._batches.hold((started.position,)):
            # This chooses the least busy instance, and falls back to `store_here` if a peer fails.
            await run.share(size, here=store_here, on_peer=store_on if can_use_peer else None)
        self._unfinished_batches -= 1
        # Progress is counted by whole pages, but this shows that the task is no longer waiting after an error.
        await run.advance(0)

    async def _send_full_packs(self) -> None:
        await self._run.with_retries(self._packs.send_full)

    async def _flush(self, pages: list[Page]) -> Index:
        """Upload all packs, even those that are not full, and return the index of these pages."""
        await self._run.with_retries(self._packs.send_all)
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
