"""Copy pieces of a backup into the volume of a restore. In an instant restore, that volume is already in use.

A backup stores a volume as *pieces* of PIECE_BYTES, which are numbered by their offset. *Pages* list the pieces, and
the backup's *index* lists the pages.

A block of the volume is *unrestored* until it is first written. A *fill* is a write that changes only unrestored
blocks, so it never overwrites the application's data, and may be repeated or arrive late. A piece is *lost* if the
backup has no intact copy of it. It stays unrestored, unless the user has requested a *partial* restore, which fills it
with zeros. The same applies to the *bad blocks* of a piece, which could not be read when the backup was made.

Pieces are restored for the *background* copy of the whole volume, or for a read that waits for them. Only the former is
rate-limited, and can be handed to a *peer*, which is another instance of the service.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.block.client.restore_writer import RestoreWriter
from curve_storage.errors import (
    Corruption,
    NotFound,
    Unavailable,
)
from curve_storage.model.lost_ranges import LostRanges
from curve_storage.snapshotclone.state.tasks import TaskError
from curve_storage.snapshotclone.steps.context import IO_TIMEOUT_SECONDS
from curve_storage.snapshotclone.steps.peers import Peer
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.steps.transfers import Fill
from curve_storage.snapshotclone.steps.volume_steps import nonzero_ranges
from curve_storage.snapshotclone.store.backup_reader import BackupReader
from curve_storage.snapshotclone.store.format import PIECE_BYTES, VOLUME_PAGE_BYTES, Page, Piece, attempt_of
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.untrusted import shell_word

PIECES_PER_CHUNK = CHUNK_SIZE // PIECE_BYTES
PIECES_PER_PAGE = VOLUME_PAGE_BYTES // PIECE_BYTES

Losses = dict[int, Corruption]
"""The error for each piece that is lost, by its number."""


@dataclass(frozen=True)
class _OpenBackup:
    """The backup that is being restored.

    Attributes:
        reader: Reads it. If the user has accepted the loss of the whole backup, this is the error instead.
        pages: Its pages by key.
    """

    reader: BackupReader | Corruption
    pages: dict[int, Page]


class PieceRestorer:
    """Copies pieces of a backup into the unrestored blocks of a volume.

    Attributes:
        damage: The error for data that was found to be lost, while the restore continues with the rest.
    """

    def __init__(self, run: TaskRun) -> None:
        self.damage: TaskError | None = None
        self.writer = RestoreWriter(run.context.cluster, run.task.volume_id, IO_TIMEOUT_SECONDS)
        # The piece to which `damage` refers. Restoring it after all clears the error.
        self._damaged_piece = -1
        self._run = run
        self._context = run.context
        self._opened: _OpenBackup | None = None
        self._opening = asyncio.Lock()
        self._listing = asyncio.Lock()

    async def close(self) -> None:
        await self.writer.close()

    async def get_pages(self) -> Mapping[int, Page]:
        """Return the backup's pages by their *key*, which is their offset divided by VOLUME_PAGE_BYTES."""
        return (await self._open()).pages

    def forget_damage(self) -> None:
        """Open the backup again for the next piece. That also finds copies of lost pieces in backups made since."""
        self._opened = None
        self.damage = None

    async def _open(self) -> _OpenBackup:
        """Return the backup, whose index is read only once."""
        context = self._context
        task = self._run.task
        async with self._opening:
            if self._opened is None:
                try:
                    reader = await self._run.open_backup(context.pages)
                    self._opened = _OpenBackup(reader, {page.key: page for page in reader.index.pages})
                except (NotFound, Corruption) as error:
                    if not task.instant:
                        raise
                    where = f"{context.repository.where}/index/{task.source.id}"
                    # The user has accepted the loss of the whole backup, so all that is still unrestored becomes zeros.
                    if task.without_index:
                        self._opened = _OpenBackup(Corruption(error.what, where=where), pages={})
                    elif isinstance(error, Corruption):
                        raise self.loss_error(error) from error
                    else:
                        # Reads wait instead of failing, because the service may only have been given the wrong store.
                        raise Unavailable(
                            f"the backup is missing: {where}",
                            where=task.target.path,
                            todo=f"Check the backup target and put the backup back, or {self._advise_partial()}",
                        ) from error
            return self._opened

    async def restore(self, numbers: list[int], *, is_background: bool = False) -> Losses:
        """Restore pieces of one chunk, given in ascending order. In a partial restore, lost ones become zeros."""
        backup = await self._open()
        reader = backup.reader
        if isinstance(reader, Corruption):
            return await self._store(numbers, dict.fromkeys(numbers, reader))
        page = backup.pages.get(numbers[0] // PIECES_PER_PAGE)
        if page is None:
            # The backup has no data here, so the pieces are zeros.
            return await self._store(numbers, {})
        try:
            # The background copy begins many batches of a page at once, and only the first should download its list.
            async with self._listing if is_background else nullcontext():
                listed = await reader.list_pieces(page)
        except Corruption as error:
            return await self._store(numbers, dict.fromkeys(numbers, error))
        wanted = set(numbers)
        # `blobs` are the stored copies of a piece. One that has none consists of zeros, or is lost.
        pieces = [each for each in listed if (each.blobs or each.lost) and each.number in wanted]

        async def download() -> Losses:
            contents = await reader.read_pieces(page, pieces)
            for position, (piece, content) in enumerate(zip(pieces, contents, strict=True)):
                if piece.lost and isinstance(content, bytes):
                    contents[position] = await self._restore_around_bad_blocks(piece, content)
            return await self._store(numbers, dict(zip((each.number for each in pieces), contents, strict=True)))

        # The rate limit applies neither to a read that is waiting nor to zeros, which need no download.
        if not is_background or not pieces:
            return await download()
        size = sum(each.size for each in pieces)

        async def download_here() -> Losses:
            async with self._run.within_limits(size):
                return await download()

        async def download_on(peer: Peer) -> Losses:
            # Each attempt of an upload has encrypted its *packs*, the objects that hold the blobs, with its own key.
            attempts = {attempt_of(blob.pack) for each in pieces for blob in each.blobs}
            fill = Fill(
                volume_id=self._run.task.volume_id,
                backup=reader.index.header,
                numbers=numbers,
                pieces=pieces,
                keys={attempt: reader.index.keys[attempt] for attempt in attempts},
            )
            await peer.perform(fill, type(None), size, self._run.transfer_state)
            self._note_losses(numbers, {})
            return {}

        # A peer would restore the zeros that stand for bad blocks as if they were data.
        has_bad_blocks = any(each.lost for each in pieces)
        # This chooses the least busy instance, and falls back to `download_here` if a peer fails.
        return await self._run.share(size, here=download_here, on_peer=None if has_bad_blocks else download_on)

    async def _restore_around_bad_blocks(self, piece: Piece, content: bytes) -> bytes | Corruption:
        """Fill the intact blocks of a piece that has bad blocks, and return the error for those, which stay unrestored.

        A partial restore only records the loss, and returns the content, which has zeros in their place.
        """
        lost = piece.list_lost()
        if self._run.task.partial:
            self._run.report_lost(LostRanges.of(lost))
            await self._run.save()
            return content
        start = piece.number * PIECE_BYTES
        lost_blocks = {each.start // BLOCK_SIZE for each in lost}
        blocks = range(start // BLOCK_SIZE, (start + len(content)) // BLOCK_SIZE)
        for intact in _find_ranges([block for block in blocks if block not in lost_blocks]):
            offset = intact.start * BLOCK_SIZE
            length = len(intact) * BLOCK_SIZE
            await _fill_range(self.writer, offset, length, content[offset - start : offset - start + length])
        return Corruption("no replica in the original volume was intact", where=f"bytes {LostRanges.of(lost)}")

    async def _store(self, numbers: list[int], contents: dict[int, bytes | Corruption]) -> Losses:
        """Fill the pieces with their contents, or with zeros if they have none. Return those that stay unrestored."""
        losses = {number: each for number, each in contents.items() if isinstance(each, Corruption)}
        if losses and self._run.task.partial:
            await self._accept_losses(losses)
            losses = {}
        self._note_losses(numbers, losses)
        await fill_pieces(self.writer, [number for number in numbers if number not in losses], contents)
        return losses

    def _note_losses(self, numbers: list[int], losses: Losses) -> None:
        if losses:
            self._damaged_piece = min(losses)
            self.damage = TaskError.of(self.loss_error(losses[self._damaged_piece]))
        elif self._damaged_piece in numbers:
            self.damage = None

    async def _accept_losses(self, losses: Losses) -> None:
        """List lost pieces in the task. This comes first, because their zeros cannot be told from data afterwards."""
        numbers_by_object: dict[str, list[int]] = {}
        for number, error in losses.items():
            numbers_by_object.setdefault(error.where, []).append(number)
        for where, numbers in numbers_by_object.items():
            for lost in _find_ranges(numbers):
                self._run.report_problem(f"bytes {lost.start * PIECE_BYTES} to {lost.stop * PIECE_BYTES - 1}: {where}")
        await self._run.save()

    def loss_error(self, cause: Corruption) -> Corruption:
        return Corruption(
            f"part of the volume cannot be read, because its backup is damaged: {cause.where}: {cause.what}",
            where=self._run.task.target.path,
            todo=f"Repair the backup, overwrite that data, or {self._advise_partial()}",
        )

    def _advise_partial(self) -> str:
        task = self._run.task
        return (
            f"accept zeros for what is lost: curve backup restore {shell_word(task.source.id)} "
            f"{shell_word(task.target.path)} --partial"
        )


async def fill_pieces(writer: RestoreWriter, numbers: list[int], contents: Mapping[int, bytes | Corruption]) -> None:
    """Fill pieces of one chunk, given in ascending order. One that is lost or not in `contents` becomes zeros."""
    for adjacent in _find_ranges(numbers):
        parts = []
        for number in adjacent:
            content = contents.get(number)
            parts.append(content if isinstance(content, bytes) else b"")
        # Only the ranges with data are sent. If no piece has any, the buffer is not even built.
        data = b"".join(part.ljust(PIECE_BYTES, b"\0") for part in parts) if any(parts) else b""
        await _fill_range(writer, adjacent.start * PIECE_BYTES, len(adjacent) * PIECE_BYTES, data)


async def _fill_range(writer: RestoreWriter, offset: int, length: int, data: bytes) -> None:
    """Fill a range of one chunk with `data`, or with zeros if that is empty."""
    ranges = list(nonzero_ranges(data))
    await gather_or_cancel(writer.fill(offset + start, memoryview(data)[start:end]) for start, end in ranges)
    # A fill leaves restored blocks alone, so one request for the whole range zeroes just the gaps. It must come after
    # the data, which could no longer be written afterwards.
    if ranges != [(0, length)]:
        await writer.fill_zeros(offset, length)


def _find_ranges(numbers: Sequence[int]) -> list[range]:
    """Return the ranges of consecutive values in an ascending list."""
    ranges: list[range] = []
    for number in numbers:
        if ranges and ranges[-1].stop == number:
            ranges[-1] = range(ranges[-1].start, number + 1)
        else:
            ranges.append(range(number, number + 1))
    return ranges
