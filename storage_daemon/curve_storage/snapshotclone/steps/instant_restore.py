"""The steps that restore a volume. An *instant* restore creates a usable volume first and copies its data afterwards.

A background copy restores all the data. A read that needs some of it earlier has that *fetched* first. The volume may
be in use, so the restore retries after every error, and ends only when it is complete or the volume is purged.

Any other restore is *staged*: its volume has a temporary path until it is complete, and an error can fail it. It uses
the same background copy, with which several instances can write to the volume without fencing each other.

A *task* is the record of the restore in etcd, and a *run* is its execution by this instance of the service.
`run.waiting` is the error that holds it up. A backup's *index* lists *pages*, each of which covers VOLUME_PAGE_BYTES of
the volume. A *partial* restore writes zeros for data that the backup has lost.
"""

import asyncio

from curve_storage.aio.tasks import TaskSet
from curve_storage.block.client.restore_writer import RestoreWriter
from curve_storage.block.client.split import split_range
from curve_storage.errors import (
    Aborted,
    Cancelled,
    Corruption,
    CurveError,
    NotFound,
    PoolFull,
    ResourceExhausted,
)
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.steps import volume_steps
from curve_storage.snapshotclone.steps.background_copy import BackgroundCopy
from curve_storage.snapshotclone.steps.context import IO_TIMEOUT_SECONDS
from curve_storage.snapshotclone.steps.on_demand_fetch import Fetcher
from curve_storage.snapshotclone.steps.piece_restorer import PieceRestorer
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store.backup_reader import BackupReader
from curve_storage.snapshotclone.store.format import VOLUME_PAGE_BYTES
from curve_storage.telemetry import logs
from curve_storage.units import CHUNK_SIZE, SEGMENT_SIZE

REPORT_SECONDS = 5.0
_UNCHANGED_REPORT_SECONDS = 30.0
"""The interval between equal reports. Thousands of restores can be waiting for their turn."""


log = logs.get("snapshotclone")


async def create(run: TaskRun) -> None:
    """Create the volume of an instant restore at its final path, unless the backup is known to be damaged."""
    task = run.task
    target = run.task.target
    reader = await run.open_backup()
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
    await _begin(run, volume, reader)


async def create_staged(run: TaskRun) -> None:
    """Create the volume of a staged restore at its staging path."""
    reader = await run.open_backup()
    await _begin(run, await volume_steps.prepare_creation(run), reader)


async def _begin(run: TaskRun, volume: mds_pb2.CreateVolumeRequest, reader: BackupReader) -> None:
    task = run.task
    # Only the segments in which the backup has data are allocated and must be filled.
    segments = {page.key * VOLUME_PAGE_BYTES // SEGMENT_SIZE for page in reader.index.pages}
    bitmap = _encode_segments(segments)
    try:
        request = pb.BeginRestoreRequest(volume=volume, task=task.id, backup=task.source.id, segments=bitmap)
        reply = await run.context.mds.restores.Begin(request)
    # A task would wait for space after PoolFull. Fail it instead, so that the caller sees the error.
    except PoolFull as error:
        raise ResourceExhausted(error.what, where=error.where, todo=error.todo) from error
    if reply.volume.size % SEGMENT_SIZE and reply.volume.size // SEGMENT_SIZE in segments:
        await _clear_rest_of_segment(run, reply.volume)
    await run.save(volume_id=reply.volume.id, total_bytes=sum(page.size for page in reader.index.pages))


async def _clear_rest_of_segment(run: TaskRun, volume: mds_pb2.Volume) -> None:
    """Restore the blocks beyond a volume's end as zeros. Its snapshots would list them as data that cannot be read."""
    writer = RestoreWriter(run.context.cluster, volume.id, IO_TIMEOUT_SECONDS)
    try:
        for offset, length in split_range(volume.size, -volume.size % SEGMENT_SIZE, CHUNK_SIZE):
            await writer.fill_zeros(offset, length)
    finally:
        await writer.close()


def _encode_segments(indexes: set[int]) -> bytes:
    """Return the shortest little-endian bitmap in which the bits of these segments are set."""
    bitmap = sum(1 << index for index in indexes)
    return bitmap.to_bytes((bitmap.bit_length() + 7) // 8, "little")


async def fill_staged(run: TaskRun) -> None:
    """Copy a backup into the volume at the staging path."""
    await volume_steps.check_not_rolled_back(run)
    if not run.task.partial:
        await _check_intact(run)
    await fill(run)


async def _check_intact(run: TaskRun) -> None:
    """Raise Corruption for known damage. A provisioner repeats a failed restore, which should not download it all."""
    reader = await run.open_backup()
    if lost := reader.index.header.lost_ranges:
        raise Corruption(
            f"the backup lacks data in bytes {lost}, which could not be read from its volume",
            where=f"backup {run.task.source.id}",
            todo="Restore an earlier backup, or accept zeros there with --partial. With --instant instead, reads of "
            "those blocks fail until they are overwritten",
        )
    await reader.check_known_damage()


async def fill(run: TaskRun) -> None:
    """Copy a backup into a volume that is already usable, and fetch on demand the ranges that its reads wait for.

    Returns when the MDS has recorded that the restore is complete.

    The copy runs in the background, while the loop below reports its progress to the MDS. Each reply has the volume's
    `rescued_epoch`, which changes if the volume has had to continue from a minority of its replicas. Blocks that were
    already copied may then be lost, so this raises Aborted, and the retry checks all blocks again.
    """
    restorer = PieceRestorer(run)
    fetcher = Fetcher(run.context, restorer)
    background = BackgroundCopy(run, restorer, fetcher)
    tasks = TaskSet()
    run.fetch = fetcher.fetch
    clock = run.context.clock
    copying: asyncio.Task[None] | None = None
    last_report: pb.RestoreReport | None = None
    repeat_at = 0.0
    try:
        while True:
            is_copied = False
            if copying is not None and copying.done():
                copying.result()  # This raises the error of a copy that has failed.
                is_copied = True
            report = _describe_progress(run, restorer, is_copied=is_copied)
            report.rescued_epoch = run.task.rescued_epoch
            is_due = report != last_report or clock.monotonic() >= repeat_at
            if is_due and (reply := await _send(run, report)) is not None:
                if reply.finished:
                    return
                last_report = report
                repeat_at = clock.monotonic() + _UNCHANGED_REPORT_SECONDS
                # Only the MDS knows which segments must be filled, so the copy starts with its first reply.
                if copying is None:
                    if reply.rescued_epoch != run.task.rescued_epoch:
                        await run.save(rescued_epoch=reply.rescued_epoch)
                    copying = tasks.spawn(background.copy_all(int.from_bytes(reply.segments, "little")))
                elif reply.rescued_epoch != run.task.rescued_epoch:
                    raise Aborted("the restore checks all blocks again after a rescue", where=run.task.target.path)
            if copying is None or is_copied:
                # Only the MDS is being waited for.
                await asyncio.sleep(1.0)
            else:
                await asyncio.wait([copying], timeout=REPORT_SECONDS)
    finally:
        run.fetch = None
        await tasks.cancel_and_wait()
        await fetcher.close()
        await restorer.close()


def _describe_progress(run: TaskRun, restorer: PieceRestorer, *, is_copied: bool) -> pb.RestoreReport:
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
