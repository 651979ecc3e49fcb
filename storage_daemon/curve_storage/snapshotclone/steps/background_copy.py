"""Copy all the data of a backup into the volume of a restore, and give way to the reads that wait for data.

An *instant* restore makes its volume usable before the data is copied. When a client reads a block that is still
missing, the `Fetcher` downloads it at once, and the read waits. `fetcher.fetched_at` has the pieces that it has
restored, and `context.fetched_at` is when a read last waited for a fetch.

A block is *unrestored* until it is first written, by this copy or by an application. The chunkservers know which blocks
those are, and report them as a bitmap (*mask*) for each chunk. The copy keeps no record of its own, and in an instant
restore retries after every error. In a *staged* restore, whose volume is not in use yet, it raises the error instead.

A backup stores the volume as *pieces* of PIECE_BYTES, which are numbered by their offset and listed in *pages*. A piece
is *lost* if the backup has no intact copy of it. `run.waiting` is the error that holds the task up, and any progress
clears it.
"""

import asyncio
import itertools
from collections.abc import Iterator, Mapping, Sequence

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.tasks import TaskSet, ignore_exception
from curve_storage.errors import (
    Corruption,
    CurveError,
)
from curve_storage.snapshotclone.state.tasks import TaskError
from curve_storage.snapshotclone.steps.on_demand_fetch import Fetcher
from curve_storage.snapshotclone.steps.piece_restorer import PIECES_PER_CHUNK, PIECES_PER_PAGE, Losses, PieceRestorer
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store.format import PIECE_BYTES, VOLUME_PAGE_BYTES, Page
from curve_storage.telemetry import logs
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, SEGMENT_SIZE, MiB

DAMAGE_RETRY_SECONDS = 300.0
"""How often lost pieces are tried again, because their objects may have been repaired."""
_QUIET_SECONDS = 1.0
"""While any read waits and for this long afterwards, each background copy makes one download at a time, and pauses."""
_PAUSE_FACTOR = 3
"""Such a pause is this many times as long as the download before it, unless the reads stop earlier."""
_POLL_SECONDS = 0.25
_PIECES_PER_DOWNLOAD = 8 * MiB // PIECE_BYTES
_BLOCKS_PER_PIECE = PIECE_BYTES // BLOCK_SIZE
_PIECE_MASK = (1 << _BLOCKS_PER_PIECE) - 1

log = logs.get("snapshotclone")


class BackgroundCopy:
    """Restores every piece of one volume, except those that `fetcher` has restored for a read in the meantime."""

    def __init__(self, run: TaskRun, restorer: PieceRestorer, fetcher: Fetcher) -> None:
        self._run = run
        self._context = run.context
        self._restorer = restorer
        self._fetcher = fetcher
        # The page that the copy has reached, and the size of all pages before it.
        self._page_key = 0
        self._bytes_before_page = 0

    async def copy_all(self, segments: int) -> None:
        """Copy from the backup until no unrestored block is left in the segments whose bits are set in `segments`."""
        run = self._run
        backoff = Backoff(0.2, 30.0)
        # For example, 0b101 becomes [0, 2].
        indexes = [index for index, bit in enumerate(reversed(f"{segments:b}")) if bit == "1"]
        # A pass skips pieces that it believes to be restored, and only the copysets know for certain. So the restore is
        # complete only when a pass finds nothing to copy.
        while True:
            try:
                if not await self._copy_pass(indexes):
                    return
            except CurveError as error:
                # Nobody uses a staged volume, so its task can fail or repeat the step like any other.
                if not run.task.instant:
                    raise
                # The copy has made progress since the previous error, so the pauses start short again.
                if run.waiting is None:
                    backoff = Backoff(0.2, 30.0)
                run.waiting = TaskError.of(error)
                log.warning("an instant restore is waiting; will retry", task=run.task.id, error=str(error))
                if isinstance(error, Corruption):
                    await asyncio.sleep(DAMAGE_RETRY_SECONDS)
                    self._restorer.forget_damage()
                else:
                    await asyncio.sleep(backoff.next())

    async def _copy_pass(self, segments: Sequence[int]) -> bool:
        """Copy all unrestored pieces, and return whether there were any. At the end, raise Corruption for lost ones."""
        has_copied = False
        first_loss: Corruption | None = None
        for segment in segments:
            # The masks show all earlier fetches, so `_plan` needs to know only of those that follow.
            self._fetcher.fetched_at.clear()
            masks = await self._restorer.writer.list_unrestored(segment)
            if any(masks):
                has_copied = True
                loss = await self._copy_segment(segment, masks)
                first_loss = first_loss or loss
            # Reads and writes may have left nothing to copy. A restore with lost pieces must still reach its end.
            await self._advance_to((segment + 1) * SEGMENT_SIZE)
        if first_loss is not None:
            raise self._restorer.loss_error(first_loss)
        return has_copied

    async def _copy_segment(self, segment: int, masks: Sequence[int]) -> Corruption | None:
        """Copy the unrestored pieces of a segment. Return the error of the first one that is lost, if any."""
        first_loss: Corruption | None = None
        clock = self._context.clock
        batches = self._plan(segment, masks, await self._restorer.get_pages())
        tasks = TaskSet(ignore_exception)
        # The first piece of each batch that is being restored, in ascending order.
        running: dict[asyncio.Task[Losses], int] = {}
        next_piece = 0
        try:
            while True:
                started = clock.monotonic()
                # Top up the running batches: to as many as the service can run, or to just one while reads wait.
                width = self._context.peers.capacity if self._is_quiet() else 1
                for batch in itertools.islice(batches, max(0, width - len(running))):
                    running[tasks.spawn(self._restorer.restore(batch, is_background=True))] = batch[0]
                    next_piece = batch[-1] + 1
                if not running:
                    return first_loss
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                for task in [each for each in running if each.done()]:
                    del running[task]
                    losses = task.result()
                    first_loss = first_loss or next(iter(losses.values()), None)
                if first_loss is not None and not self._run.task.instant:
                    raise first_loss
                # Batches end in any order, so report progress only up to the first one that is still running.
                await self._advance_to(next(iter(running.values()), next_piece) * PIECE_BYTES)
                await self._give_way_to_reads(_PAUSE_FACTOR * (clock.monotonic() - started))
        finally:
            await tasks.cancel_and_wait()

    async def _give_way_to_reads(self, seconds: float) -> None:
        """Pause for `seconds`, or until no read waits any more."""
        while seconds > 0 and not self._is_quiet():
            await asyncio.sleep(min(seconds, _POLL_SECONDS))
            seconds -= _POLL_SECONDS

    def _is_quiet(self) -> bool:
        """Return whether no read of any volume waits for a download, or has done so recently."""
        context = self._context
        return not context.waiting_reads and context.clock.monotonic() - context.fetched_at > _QUIET_SECONDS

    def _plan(self, segment: int, masks: Sequence[int], pages: Mapping[int, Page]) -> Iterator[list[int]]:
        """Yield the numbers of a segment's pieces that are still unrestored, in batches that each lie in one chunk.

        `masks` has the bitmap of the unrestored blocks of each chunk of the segment.
        """
        for position, mask in enumerate(masks):
            if not mask:
                continue
            first = (segment * SEGMENT_SIZE + position * CHUNK_SIZE) // PIECE_BYTES
            numbers = [
                first + step for step in range(PIECES_PER_CHUNK) if (mask >> (step * _BLOCKS_PER_PIECE)) & _PIECE_MASK
            ]
            # Where the backup has no page, there is nothing to download, and one request fills the chunk with zeros.
            has_page = first // PIECES_PER_PAGE in pages
            batch_size = _PIECES_PER_DOWNLOAD if has_page else PIECES_PER_CHUNK
            for start in range(0, len(numbers), batch_size):
                # Reads may have restored some pieces since `masks` was read.
                batch = [each for each in numbers[start : start + batch_size] if each not in self._fetcher.fetched_at]
                if batch:
                    yield batch

    async def _advance_to(self, offset: int) -> None:
        """Count the backup's data before `offset` as done. Within a page, it is taken to be spread evenly."""
        run = self._run
        pages = await self._restorer.get_pages()
        # A task that was started again after a restore of the metadata does not know its size.
        if pages and not run.task.total_bytes:
            await run.save(total_bytes=sum(page.size for page in pages.values()))
        key, offset_in_page = divmod(offset, VOLUME_PAGE_BYTES)
        if key != self._page_key:
            self._page_key = key
            self._bytes_before_page = sum(page.size for page in pages.values() if page.key < key)
        done = self._bytes_before_page
        if key in pages:
            done += pages[key].size * offset_in_page // VOLUME_PAGE_BYTES
        if done > run.task.done_bytes:
            await run.advance(done - run.task.done_bytes)
