"""Restore the parts of a volume that reads are waiting for, ahead of the rest of an instant restore.

An instant restore makes its volume usable before it has copied the data. A client that reads a block which is not
restored yet asks this service to *fetch* it, and then repeats the read. The backup stores the volume as *pieces* of
PIECE_BYTES, which are numbered by their offset. A piece is *lost* if the backup has no intact copy of it.
"""

import asyncio
from collections import deque

from curve_storage.aio.tasks import TaskSet, ignore_exception
from curve_storage.errors import (
    Corruption,
    CurveError,
)
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.steps.piece_restorer import PIECES_PER_CHUNK, Losses, PieceRestorer
from curve_storage.snapshotclone.steps.slots import TransferState
from curve_storage.snapshotclone.store.format import PIECE_BYTES
from curve_storage.telemetry import metrics
from curve_storage.units import MiB

FETCH_WAIT_SECONDS = 2.0
"""How long a request for blocks is kept waiting. The download continues, and the client repeats the request."""
_FETCHES_PER_VOLUME = 8
"""How many of the service's downloads for waiting reads one volume may occupy."""
_FRESH_SECONDS = 1.0
"""A request for a piece that was restored this recently is not served by another download.

The read behind that request has probably failed just before the piece arrived, and only needs to be repeated.
"""
_MAX_REMEMBERED_PIECES = 4096
_READ_AHEAD_PIECES = 2 * MiB // PIECE_BYTES

_fetched = metrics.counter("curve_snapshotclone_fetched_bytes_total", "Data restored early because a read needed it")


class Fetcher:
    """Serves the waiting reads of one volume. Reads of the same piece share one download.

    `context` is shared by all tasks of the service. Its `fetches` limits the urgent downloads of all volumes together.

    Attributes:
        fetched_at: When each recently fetched piece was restored, by its number. Forgetting one only costs a download.
    """

    def __init__(self, context: TermContext, restorer: PieceRestorer) -> None:
        self.fetched_at: dict[int, float] = {}
        self._context = context
        self._restorer = restorer
        self._downloads = TaskSet(ignore_exception)
        # The running download of each piece that a read has asked for, by the piece's number.
        self._download_of: dict[int, asyncio.Task[Losses]] = {}
        self._fetch_slots = asyncio.Semaphore(_FETCHES_PER_VOLUME)
        self._fetch_state = TransferState(is_urgent=True)
        # The pieces with which recent reads would continue if they are sequential.
        self._expected: deque[int] = deque(maxlen=16)

    async def close(self) -> None:
        await self._downloads.cancel_and_wait()

    async def fetch(self, offset: int, length: int) -> str:
        """Restore a range of one chunk ahead of the rest. Return "" if that is done, or else the cause of the delay.

        Raises:
            Corruption: Part of the range is lost.
        """
        context = self._context
        now = self._context.clock.monotonic()
        numbers = range(offset // PIECE_BYTES, _round_up(offset + length, PIECE_BYTES) // PIECE_BYTES)
        needed = [each for each in numbers if now - self.fetched_at.get(each, float("-inf")) > _FRESH_SECONDS]
        if not needed:
            return ""
        self._start_download(needed)
        # Some of the pieces may be part of downloads that earlier reads have started.
        downloads = list(dict.fromkeys(self._download_of[number] for number in needed))
        self._read_ahead(numbers)
        # The background copies of all volumes slow down while reads wait.
        context.waiting_reads += 1
        try:
            _, unfinished = await asyncio.wait(downloads, timeout=FETCH_WAIT_SECONDS)
        finally:
            context.waiting_reads -= 1
            context.fetched_at = context.clock.monotonic()
        if unfinished:
            return f"the download from {context.repository.where} has not finished"
        losses: Losses = {}
        for download in downloads:
            if download.cancelled():
                return "the restore is being restarted"
            if isinstance(error := download.exception(), CurveError) and not isinstance(error, Corruption):
                return str(error)
            losses |= download.result()
        for number in numbers:
            if number in losses:
                raise self._restorer.loss_error(losses[number])
        return ""

    def _read_ahead(self, numbers: range) -> None:
        """If a read continues an earlier one, download the pieces that follow it too, up to the end of the chunk."""
        end = numbers.stop
        if numbers.start in self._expected:
            end = min(end + _READ_AHEAD_PIECES, _round_up(end, PIECES_PER_CHUNK))
            self._start_download([each for each in range(numbers.stop, end) if each not in self.fetched_at])
        # Only a read that reaches the end of what has been downloaded ahead needs another fetch.
        self._expected.append(end)

    def _start_download(self, numbers: list[int]) -> None:
        """Start one download for those of the pieces that are not being downloaded yet."""
        missing = [number for number in numbers if number not in self._download_of]
        if missing:
            download = self._downloads.spawn(self._download(missing))
            for number in missing:
                self._download_of[number] = download

    async def _download(self, numbers: list[int]) -> Losses:
        try:
            # A read is waiting, so the rate limit adds no delay.
            async with self._fetch_slots, self._context.fetches.hold(self._fetch_state, get_delay=lambda: 0.0):
                losses = await self._restorer.restore(numbers)
        finally:
            for number in numbers:
                del self._download_of[number]
        if len(self.fetched_at) > _MAX_REMEMBERED_PIECES:
            self.fetched_at.clear()
        self.fetched_at |= dict.fromkeys(set(numbers) - losses.keys(), self._context.clock.monotonic())
        _fetched.inc(len(numbers) * PIECE_BYTES)
        return losses


def _round_up(value: int, unit: int) -> int:
    return (value + unit - 1) // unit * unit
