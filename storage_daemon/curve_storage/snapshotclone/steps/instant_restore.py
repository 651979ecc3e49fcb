"""The steps of an instant restore, which creates a usable volume first and copies its data afterwards.

The copysets know which blocks are unrestored (see `wire.restores`), so the task keeps no record of them, and whatever
it repeats or sends late is harmless. The volume may be in use, so the copy retries after every error,
and ends only when it is complete or the volume is purged.

A backup stores a volume as *pieces* of PIECE_BYTES, which are numbered by their offset and grouped into *pages* (see
`store.format`). A background copy restores all of them. A read that needs a piece earlier has it *fetched* first.

A block is *unrestored* until it is first written, and a client that reads one asks this service to fetch it. A *fill*
is a write that changes only unrestored blocks, so it never overwrites the application's data. A piece is *lost* if the
backup has no intact copy of it. It stays unrestored, unless the user has requested a *partial* restore, which fills it
with zeros.

A *task* is the record of the restore in etcd, and a *run* is its execution by this instance of the service. The *index*
of a backup lists its pages. `run.waiting` is the error that holds the run up, and any progress clears it.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.tasks import TaskSet, gather_or_cancel, ignore_exception
from curve_storage.block.client.restore_writer import RestoreWriter
from curve_storage.errors import (
    Cancelled,
    Corruption,
    CurveError,
    NotFound,
    PoolFull,
    ResourceExhausted,
    Unavailable,
)
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.state.tasks import TaskError
from curve_storage.snapshotclone.steps.context import IO_TIMEOUT_SECONDS
from curve_storage.snapshotclone.steps.slots import TransferState
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.steps.volume_steps import nonzero_ranges
from curve_storage.snapshotclone.store.backup_reader import BackupReader
from curve_storage.snapshotclone.store.format import PIECE_BYTES, VOLUME_PAGE_BYTES, Page
from curve_storage.telemetry import logs, metrics
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, SEGMENT_SIZE, MiB
from curve_storage.untrusted import shell_word

FETCH_WAIT_SECONDS = 2.0
"""How long a request for blocks is kept waiting. The download continues, and the client repeats the request."""
REPORT_SECONDS = 5.0
_UNCHANGED_REPORT_SECONDS = 30.0
"""The interval between equal reports. Thousands of restores can be waiting for their turn."""
DAMAGE_RETRY_SECONDS = 300.0
"""How often lost pieces are tried again, because their objects may have been repaired."""
_QUIET_SECONDS = 1.0
"""While any read waits and for this long afterwards, each background copy makes one download at a time, and pauses."""
_PAUSE_FACTOR = 3
"""Such a pause is this many times as long as the download before it, unless the reads stop earlier."""
_POLL_SECONDS = 0.25
_FETCHES_PER_VOLUME = 8
"""How many of the service's downloads for waiting reads one volume may occupy."""
_FRESH_SECONDS = 1.0
"""A request for a piece that was restored this recently is not served by another download.

The read behind that request has probably failed just before the piece arrived, and only needs to be repeated.
"""
_MAX_REMEMBERED_PIECES = 4096
_PIECES_PER_CHUNK = CHUNK_SIZE // PIECE_BYTES
_PIECES_PER_PAGE = VOLUME_PAGE_BYTES // PIECE_BYTES
_PIECES_PER_DOWNLOAD = 4 * MiB // PIECE_BYTES
_READ_AHEAD_PIECES = 2 * MiB // PIECE_BYTES
_BLOCKS_PER_PIECE = PIECE_BYTES // BLOCK_SIZE
_PIECE_MASK = (1 << _BLOCKS_PER_PIECE) - 1

Losses = dict[int, Corruption]
"""The error for each piece that is lost, by its number."""

_fetched = metrics.counter("curve_snapshotclone_fetched_bytes_total", "Data restored early because a read needed it")
log = logs.get("snapshotclone")


async def create(run: TaskRun) -> None:
    """Create the volume of an instant restore at its final path, unless the backup is known to be damaged."""
    task = run.task
    target = run.task.target
    reader = await BackupReader.open(run.context.repository, task.source.id)
    if not task.partial:
        await reader.check_known_damage()
    volume = mds_pb2.CreateVolumeRequest(
        path=target.path,
        size=max(target.size, task.source.size),
        owner=target.owner,
        pool=target.pool,
        labels=target.labels,
        properties=task.source.properties.to_parameters(),
        encrypted=task.encrypts_target,
        throttle=mds_pb2.Throttle(iops=target.iops, bytes_per_second=target.bytes_per_second),
    )
    # Only the segments in which the backup has data are allocated and must be filled.
    bitmap = _encode_segments({page.key * VOLUME_PAGE_BYTES // SEGMENT_SIZE for page in reader.index.pages})
    try:
        request = pb.BeginRestoreRequest(volume=volume, task=task.id, backup=task.source.id, segments=bitmap)
        reply = await run.context.mds.restores.Begin(request)
    # A task would wait for space after PoolFull. Fail it instead, so that the caller sees the error.
    except PoolFull as error:
        raise ResourceExhausted(error.what, where=error.where, todo=error.todo) from error
    await run.save(volume_id=reply.volume.id, total_bytes=sum(page.size for page in reader.index.pages))


def _encode_segments(indexes: set[int]) -> bytes:
    """Return the shortest little-endian bitmap in which the bits of these segments are set."""
    bitmap = sum(1 << index for index in indexes)
    return bitmap.to_bytes((bitmap.bit_length() + 7) // 8, "little")


async def fill(run: TaskRun) -> None:
    """Copy a backup into a volume that is already usable, and fetch on demand the ranges that its reads wait for.

    Returns when the MDS has recorded that the restore is complete.
    """
    restorer = Restorer(run)
    tasks = TaskSet()
    run.fetch = restorer.fetch
    clock = run.context.clock
    copying: asyncio.Task[None] | None = None
    last_report: pb.RestoreReport | None = None
    repeat_at = 0.0
    try:
        while True:
            is_copied = False
            if copying is not None and copying.done():
                copying.result()  # This raises the error of a copy that has crashed.
                is_copied = True
            report = _describe_progress(run, restorer, is_copied=is_copied)
            is_due = report != last_report or clock.monotonic() >= repeat_at
            if is_due and (reply := await _send(run, report)) is not None:
                if reply.finished:
                    return
                last_report = report
                repeat_at = clock.monotonic() + _UNCHANGED_REPORT_SECONDS
                # Only the MDS knows which segments must be filled, so the copy starts with its first reply.
                if copying is None:
                    copying = tasks.spawn(restorer.copy_all(int.from_bytes(reply.segments, "little")))
            if copying is None or is_copied:
                # Only the MDS is being waited for.
                await asyncio.sleep(1.0)
            else:
                await asyncio.wait([copying], timeout=REPORT_SECONDS)
    finally:
        run.fetch = None
        await tasks.cancel_and_wait()
        await restorer.close()


def _describe_progress(run: TaskRun, restorer: Restorer, *, is_copied: bool) -> pb.RestoreReport:
    cause = run.waiting or restorer.damage
    problem = f"{cause.what}. {cause.todo}".strip() if cause else ""
    return pb.RestoreReport(volume_id=run.task.volume_id, percent=run.task.percent, problem=problem, finished=is_copied)


async def _send(run: TaskRun, report: pb.RestoreReport) -> pb.RestoreReportReply | None:
    """Report the progress to the MDS. Return None if it does not answer. Raise Cancelled if the volume is purged."""
    try:
        reply: pb.RestoreReportReply = await run.context.mds.restores.Report(report)
    except NotFound as error:
        raise Cancelled(error.what, where=run.task.target.path) from error
    except CurveError as error:
        log.warning("cannot report the progress of a restore; will retry", task=run.task.id, error=str(error))
        return None
    return reply


@dataclass(frozen=True)
class _OpenBackup:
    """The backup that is being restored.

    Attributes:
        reader: Reads it. If the user has accepted the loss of the whole backup, this is the error instead.
        pages: Its pages by key.
    """

    reader: BackupReader | Corruption
    pages: dict[int, Page]


class Restorer:
    """Copies pieces of a backup into the unrestored blocks of a volume.

    Attributes:
        damage: The error for data that was found to be lost, while the copy continues with the rest.
    """

    def __init__(self, run: TaskRun) -> None:
        self.damage: TaskError | None = None
        # The piece to which `damage` refers. Restoring it after all clears the error.
        self._damaged_piece = -1
        self._run = run
        self._context = run.context
        self._writer = RestoreWriter(run.context.cluster, run.task.volume_id, IO_TIMEOUT_SECONDS)
        self._opened: _OpenBackup | None = None
        self._opening = asyncio.Lock()
        self._downloads = TaskSet(ignore_exception)
        # The running download of each piece that a read has asked for, by the piece's number.
        self._download_of: dict[int, asyncio.Task[Losses]] = {}
        self._fetch_slots = asyncio.Semaphore(_FETCHES_PER_VOLUME)
        self._fetch_state = TransferState(is_urgent=True)
        # When each piece was restored for a read, since the copy last asked the copysets what is unrestored. The copy
        # skips these pieces. Forgetting an entry only costs a download.
        self._fetched_at: dict[int, float] = {}
        # The pieces with which recent reads would continue if they are sequential.
        self._expected: deque[int] = deque(maxlen=16)
        # The page that the background copy has reached, and the size of all pages before it.
        self._page_key = 0
        self._bytes_before_page = 0

    async def close(self) -> None:
        await self._downloads.cancel_and_wait()
        await self._writer.close()

    # ---- Reads that wait

    async def fetch(self, offset: int, length: int) -> str:
        """Restore a range of one chunk ahead of the rest. Return "" if that is done, or else the cause of the delay.

        Raises:
            Corruption: Part of the range is lost.
        """
        context = self._context
        now = self._context.clock.monotonic()
        numbers = range(offset // PIECE_BYTES, _round_up(offset + length, PIECE_BYTES) // PIECE_BYTES)
        needed = [each for each in numbers if now - self._fetched_at.get(each, float("-inf")) > _FRESH_SECONDS]
        if not needed:
            return ""
        self._start_download(needed)
        # Some of the pieces may be part of downloads that earlier reads have started.
        downloads = list(dict.fromkeys(self._download_of[number] for number in needed))
        self._read_ahead(numbers)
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
                raise self._loss_error(losses[number])
        return ""

    def _read_ahead(self, numbers: range) -> None:
        """If a read continues an earlier one, download the pieces that follow it too, up to the end of the chunk."""
        end = numbers.stop
        if numbers.start in self._expected:
            end = min(end + _READ_AHEAD_PIECES, _round_up(end, _PIECES_PER_CHUNK))
            self._start_download([each for each in range(numbers.stop, end) if each not in self._fetched_at])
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
            async with self._fetch_slots, self._context.fetches.hold(self._fetch_state, get_delay=lambda: 0.0):
                losses = await self._restore(numbers)
        finally:
            for number in numbers:
                del self._download_of[number]
        if len(self._fetched_at) > _MAX_REMEMBERED_PIECES:
            self._fetched_at.clear()
        self._fetched_at |= dict.fromkeys(set(numbers) - losses.keys(), self._context.clock.monotonic())
        _fetched.inc(len(numbers) * PIECE_BYTES)
        return losses

    # ---- The background copy

    async def copy_all(self, segments: int) -> None:
        """Copy from the backup until no unrestored block is left in the segments whose bits are set in `segments`."""
        run = self._run
        backoff = Backoff(0.2, 30.0)
        indexes = [index for index, bit in enumerate(reversed(f"{segments:b}")) if bit == "1"]
        # A pass skips pieces that it believes to be restored, and only the copysets know for certain. So the restore is
        # complete only when a pass finds nothing to copy.
        while True:
            try:
                if not await self._copy_pass(indexes):
                    return
            except CurveError as error:
                # The copy has made progress since the previous error, so the pauses start short again.
                if run.waiting is None:
                    backoff = Backoff(0.2, 30.0)
                run.waiting = TaskError.of(error)
                log.warning("an instant restore is waiting; will retry", task=run.task.id, error=str(error))
                if isinstance(error, Corruption):
                    await asyncio.sleep(DAMAGE_RETRY_SECONDS)
                    # A new reader also finds copies in backups that were made since.
                    self._opened = None
                    self.damage = None
                else:
                    await asyncio.sleep(backoff.next())

    async def _copy_pass(self, segments: Sequence[int]) -> bool:
        """Copy all unrestored pieces, and return whether there were any. At the end, raise Corruption for lost ones."""
        has_copied = False
        first_loss: Corruption | None = None
        for segment in segments:
            # The masks show all earlier fetches, so `_plan` needs to know only of those that follow.
            self._fetched_at.clear()
            masks = await self._writer.list_unrestored(segment)
            if any(masks):
                has_copied = True
                loss = await self._copy_segment(segment, masks)
                first_loss = first_loss or loss
        if first_loss is not None:
            raise self._loss_error(first_loss)
        return has_copied

    async def _copy_segment(self, segment: int, masks: Sequence[int]) -> Corruption | None:
        """Copy the unrestored pieces of a segment. Return the error of the first one that is lost, if any."""
        first_loss: Corruption | None = None
        clock = self._context.clock
        batches = self._plan(segment, masks, (await self._open()).pages)
        while True:
            started = clock.monotonic()
            width = self._context.config.parallel_chunks if self._is_quiet() else 1
            turn = list(itertools.islice(batches, width))
            if not turn:
                return first_loss
            for losses in await gather_or_cancel(self._restore(batch, is_background=True) for batch in turn):
                first_loss = first_loss or next(iter(losses.values()), None)
            last_piece = turn[-1][-1]
            await self._advance_to((last_piece + 1) * PIECE_BYTES)
            await self._give_way_to_reads(_PAUSE_FACTOR * (clock.monotonic() - started))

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
                first + step for step in range(_PIECES_PER_CHUNK) if (mask >> (step * _BLOCKS_PER_PIECE)) & _PIECE_MASK
            ]
            # Where the backup has no page, there is nothing to download, and one request fills the chunk with zeros.
            has_page = first // _PIECES_PER_PAGE in pages
            batch_size = _PIECES_PER_DOWNLOAD if has_page else _PIECES_PER_CHUNK
            for start in range(0, len(numbers), batch_size):
                # Reads may have restored some pieces since `masks` was read.
                batch = [each for each in numbers[start : start + batch_size] if each not in self._fetched_at]
                if batch:
                    yield batch

    async def _advance_to(self, offset: int) -> None:
        """Count the backup's data before `offset` as done. Within a page, it is taken to be spread evenly."""
        run = self._run
        pages = (await self._open()).pages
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

    # ---- Pieces

    async def _open(self) -> _OpenBackup:
        """Return the backup, whose index is read only once."""
        context = self._context
        task = self._run.task
        async with self._opening:
            if self._opened is None:
                try:
                    reader = await BackupReader.open(context.repository, task.source.id, context.pages)
                    self._opened = _OpenBackup(reader, {page.key: page for page in reader.index.pages})
                except (NotFound, Corruption) as error:
                    where = f"{context.repository.where}/index/{task.source.id}"
                    # The user has accepted the loss of the whole backup, so all that is still unrestored becomes zeros.
                    if task.without_index:
                        self._opened = _OpenBackup(Corruption(error.what, where=where), pages={})
                    elif isinstance(error, Corruption):
                        raise self._loss_error(error) from error
                    else:
                        # Reads wait instead of failing, because the service may only have been given the wrong store.
                        raise Unavailable(
                            f"the backup is missing: {where}",
                            where=task.target.path,
                            todo=f"Check the backup target and put the backup back, or {self._advise_partial()}",
                        ) from error
            return self._opened

    async def _restore(self, numbers: list[int], *, is_background: bool = False) -> Losses:
        """Restore pieces of one chunk, given in ascending order. In a partial restore, lost ones become zeros."""
        backup = await self._open()
        reader = backup.reader
        if isinstance(reader, Corruption):
            return await self._store(numbers, dict.fromkeys(numbers, reader))
        page = backup.pages.get(numbers[0] // _PIECES_PER_PAGE)
        if page is None:
            # The backup has no data here, so the pieces are zeros.
            return await self._store(numbers, {})
        try:
            # `blobs` are the stored copies of a piece. One that has none consists of zeros.
            pieces = [each for each in await reader.list_pieces(page) if each.blobs and each.number in numbers]
        except Corruption as error:
            return await self._store(numbers, dict.fromkeys(numbers, error))

        async def download() -> Losses:
            contents = await reader.read_pieces(page, pieces)
            return await self._store(numbers, dict(zip((each.number for each in pieces), contents, strict=True)))

        # The rate limit applies neither to a read that is waiting nor to zeros, which need no download.
        if not is_background or not pieces:
            return await download()
        async with self._run.within_limits(sum(each.size for each in pieces)):
            return await download()

    async def _store(self, numbers: list[int], contents: dict[int, bytes | Corruption]) -> Losses:
        """Fill the pieces with their contents, or with zeros if they have none. Return those that stay unrestored."""
        losses = {number: each for number, each in contents.items() if isinstance(each, Corruption)}
        if losses and self._run.task.partial:
            await self._accept_losses(losses)
            losses = {}
        if losses:
            self._damaged_piece = min(losses)
            self.damage = TaskError.of(self._loss_error(losses[self._damaged_piece]))
        elif self._damaged_piece in numbers:
            self.damage = None
        for adjacent in _find_ranges([number for number in numbers if number not in losses]):
            await self._fill(adjacent, contents)
        return losses

    async def _accept_losses(self, losses: Losses) -> None:
        """List lost pieces in the task. This comes first, because their zeros cannot be told from data afterwards."""
        numbers_by_object: dict[str, list[int]] = {}
        for number, error in losses.items():
            numbers_by_object.setdefault(error.where, []).append(number)
        for where, numbers in numbers_by_object.items():
            for lost in _find_ranges(numbers):
                self._run.report_problem(f"bytes {lost.start * PIECE_BYTES} to {lost.stop * PIECE_BYTES - 1}: {where}")
        await self._run.save()

    async def _fill(self, numbers: range, contents: Mapping[int, bytes | Corruption]) -> None:
        """Fill adjacent pieces of the volume. A piece that is lost or not in `contents` becomes zeros."""
        parts = []
        for number in numbers:
            content = contents.get(number)
            parts.append(content if isinstance(content, bytes) else b"")
        data = b"".join(part.ljust(PIECE_BYTES, b"\0") for part in parts) if any(parts) else b""
        offset = numbers.start * PIECE_BYTES
        length = len(numbers) * PIECE_BYTES
        ranges = list(nonzero_ranges(data))
        await gather_or_cancel(self._writer.fill(offset + start, memoryview(data)[start:end]) for start, end in ranges)
        # A fill leaves restored blocks alone, so one request for the whole range zeroes just the gaps. It must come
        # after the data, which could no longer be written afterwards.
        if ranges != [(0, length)]:
            await self._writer.fill_zeros(offset, length)

    def _loss_error(self, cause: Corruption) -> Corruption:
        return Corruption(
            f"part of the volume cannot be read, because its backup is damaged: {cause.where}: {cause.what}",
            where=self._run.task.target.path,
            todo=f"Repair that object, or {self._advise_partial()}",
        )

    def _advise_partial(self) -> str:
        task = self._run.task
        return (
            f"accept zeros for what is lost: curve backup restore {shell_word(task.source.id)} "
            f"{shell_word(task.target.path)} --partial"
        )


def _find_ranges(numbers: Sequence[int]) -> list[range]:
    """Return the ranges of consecutive values in an ascending list."""
    ranges: list[range] = []
    for number in numbers:
        if ranges and ranges[-1].stop == number:
            ranges[-1] = range(ranges[-1].start, number + 1)
        else:
            ranges.append(range(number, number + 1))
    return ranges


def _round_up(value: int, unit: int) -> int:
    return (value + unit - 1) // unit * unit
