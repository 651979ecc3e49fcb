"""The steps that copy a snapshot into a new volume, and those that a restore has in common with such a copy.

The volume is filled at a staging path and renamed when it is complete. Every request that could harm it names the
staging path instead of the volume's ID, so a late request of a deposed instance finds nothing. The late writes of a
copy are fenced like those of any previous writer. A restore writes through `instant_restore`, which needs no fencing.

Each step can be repeated after an interruption at any point.

A *deposed* instance of the service has lost its leadership, but may still be running a step. To *publish* the volume is
to give it its final path. The *cursor* of a copy is the first chunk that remains to be written.

A *task* is the record of the job in etcd, and a *run* is its execution by this instance. A *term* is one instance's
period of leadership.

In a *rescue*, disks are declared lost, and a volume continues from replicas that may lack acknowledged writes. That
fences its writer and gives it a new `rescued_epoch`, which is 0 for a volume that was never rescued.

`clone` and `flatten` serve the *lazy* clones of the REST interface instead, which share their source's data until they
are *flattened* by copying it. The MDS makes those, so they are not staged.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.backups import STAGING_DIRECTORY
from curve_storage.errors import (
    Aborted,
    FailedPrecondition,
    Fenced,
    FullCopyRequired,
    NotFound,
    PoolFull,
    ResourceExhausted,
)
from curve_storage.model.holder import TaskHolder, TaskRole
from curve_storage.model.lost_ranges import LOST_LABEL, LostRanges
from curve_storage.proto import mds_pb2, metadata_pb2, snapshots_pb2
from curve_storage.rpc import holder_messages
from curve_storage.snapshotclone.state.tasks import Task
from curve_storage.snapshotclone.steps.context import IO_TIMEOUT_SECONDS, TermContext
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.steps.written_blocks import data_bytes, read_chunk
from curve_storage.units import CHUNK_SIZE, KiB

_ZEROS = bytes(64 * KiB)
_POLL_SECONDS = 0.5


def _staged(task: Task) -> mds_pb2.VolumeRef:
    return mds_pb2.VolumeRef(path=f"{STAGING_DIRECTORY}/{task.id}")


async def get_restore_time(context: TermContext) -> int:
    """Return when the cluster's metadata was last restored, in milliseconds since 1970, or 0."""
    return int((await context.mds.metadata.GetState(metadata_pb2.Empty())).restored_ms)


async def check_not_rolled_back(run: TaskRun) -> None:
    """Fail if the cluster's metadata has been restored from a backup since the task began.

    The task stored the time of the last such restore in `restored_ms` when it began, so any other time means a new one.

    The metadata backup may date from the middle of the task. A volume that has since been published and used is then
    back at its staging path, and continuing the task would overwrite its data.
    """
    # The result is not needed. The MDS answers only after any restore has finished, so the time below is then current.
    await run.context.get_volume(_staged(run.task))
    if await get_restore_time(run.context) != run.task.restored_ms:
        raise FailedPrecondition(
            "the cluster's metadata was restored after the task began, so this volume was left as it is",
            where=_staged(run.task).path,
            todo=f"If it was already in use, rename it to {run.task.target.path}. Otherwise delete it and start again",
        )


async def prepare_creation(run: TaskRun) -> mds_pb2.CreateVolumeRequest:
    """Create the target's parent directory, and return the request for an empty volume at the staging path."""
    task = run.task
    target = run.task.target
    if parent := target.path.rpartition("/")[0]:
        await run.context.mds.namespace.CreateDirectory(
            mds_pb2.CreateDirectoryRequest(path=parent, owner=target.owner, create_parents=True)
        )
    return mds_pb2.CreateVolumeRequest(
        path=_staged(task).path,
        size=max(target.size, task.source.size),
        owner=target.owner,
        pool=target.pool,
        encrypted=task.encrypts_target,
        properties=task.source.properties.to_parameters(),
        create_parents=True,
    )


async def create(run: TaskRun) -> None:
    """Create an empty volume at the staging path for a copy to fill."""
    request = await prepare_creation(run)
    try:
        volume = (await run.context.mds.namespace.CreateVolume(request)).volume
    # A task would wait for space after PoolFull. Fail it instead, so that the caller sees the error. There is no
    # progress to lose yet.
    except PoolFull as error:
        raise ResourceExhausted(error.what, where=error.where, todo=error.todo) from error
    await run.save(volume_id=volume.id)


async def fill_from_snapshot(run: TaskRun) -> None:
    """Write the data of the task's snapshot to the staged volume."""
    async with run.open_snapshot() as reader:
        chunks = {chunk.index: chunk async for chunk in reader.chunks() if chunk.bitmap}
        sizes = {index: data_bytes(chunk) for index, chunk in chunks.items()}
        async with _open_staged(run) as volume:

            async def copy_chunk(index: int) -> None:
                data, lost = await read_chunk(reader, chunks[index])
                run.report_lost(LostRanges.of(lost))
                await _write(volume, index * CHUNK_SIZE, data)

            remaining = {index: size for index, size in sizes.items() if index >= run.task.cursor}
            # A rescue makes this step start again. Fail now, because `publish` would reject the volume anyway.
            await _check_target_not_rescued(run)
            await run.transfer(remaining, sum(sizes.values()), copy_chunk)


async def _check_target_not_rescued(run: TaskRun) -> None:
    """Fail if the staged volume may have lost data that the task would never write again."""
    task = run.task
    # A restore checks all blocks again after a rescue, but a copy continues at its cursor.
    checked_epoch = task.rescued_epoch if task.kind == "restore" else 0
    if (await run.context.get_volume(_staged(task))).rescued_epoch != checked_epoch:
        raise FailedPrecondition(
            f"cannot finish the {task.kind}: the new volume may have lost writes in a rescue since the task began",
            where=task.target.path,
            todo=f"Start a new {task.kind}",
        )


async def _write(volume: BlockVolume, offset: int, data: bytes) -> None:
    await gather_or_cancel(
        volume.write(offset + start, memoryview(data)[start:end]) for start, end in nonzero_ranges(data)
    )


@asynccontextmanager
async def _open_staged(run: TaskRun) -> AsyncIterator[BlockVolume]:
    """Open the staged volume. Write to it only within `TaskRun.transfer`.

    That rule keeps a deposed instance from overwriting its successor's data. Each attachment fences the earlier ones,
    and `transfer` begins by saving the task, which only the leader can do. There are two cases:

    - The deposed instance attached first. The successor's attachment fences its writes.
    - It attached after the successor. It then cannot save the task, and writes nothing. The successor attaches again.
    """
    epoch = await _take_over(run, "writer")
    try:
        volume = await BlockVolume.open(
            run.context.cluster, path=_staged(run.task).path, epoch=epoch, timeout=IO_TIMEOUT_SECONDS
        )
        try:
            yield volume
        finally:
            await volume.close(grace=0)
    except Fenced as error:
        raise Aborted(f"the staged volume was taken over and will be attached again: {error.what}") from error


def nonzero_ranges(data: bytes) -> Iterator[tuple[int, int]]:
    """Yield the (start, end) of the parts of `data` that remain when aligned runs of 64 KiB of zeros are left out."""
    start = 0
    for offset in range(0, len(data), len(_ZEROS)):
        if data.startswith(_ZEROS, offset):
            if start < offset:
                yield start, offset
            start = offset + len(_ZEROS)
    if start < len(data):
        yield start, len(data)


async def _take_over(run: TaskRun, role: TaskRole) -> int:
    """Attach the staged volume to a holder of this term, which fences all other holders, and return the epoch."""
    await check_not_rolled_back(run)
    holder = holder_messages.encode(TaskHolder(run.context.term, role))
    request = mds_pb2.AttachVolumeRequest(volume=_staged(run.task), holder=holder, force=True)
    return int((await run.context.mds.namespace.AttachVolume(request)).epoch)


async def _fence_and_release(run: TaskRun) -> None:
    """Fence all writers of the staged volume, including this term's own, and leave it detached.

    The MDS fences only when the holder changes, which is why this attaches the volume in another role first.
    """
    await _take_over(run, "fence")
    await run.context.mds.namespace.ReleaseVolume(mds_pb2.ReleaseVolumeRequest(volume=_staged(run.task)))


async def publish(run: TaskRun) -> None:
    """Fence the writers of the staged volume, give it its labels and limits, and move it to the target path."""
    target = run.task.target
    staged = _staged(run.task)
    namespace = run.context.mds.namespace
    by_id = mds_pb2.VolumeRef(id=run.task.volume_id)
    volume = await run.context.get_volume(by_id)
    # Skip this if an earlier attempt has renamed the volume already. A staged volume that somebody has moved to the
    # trash is not skipped: its `original_path` matches, and the requests below fail the task with NotFound.
    if staged.path in (volume.path, volume.original_path):
        await _fence_and_release(run)
        # The fence has waited for any running rescue. The report of a rescue cannot name the PVC of a staged volume, so
        # an administrator may have accepted the loss unknowingly. The task must therefore notice it.
        await _check_target_not_rescued(run)
        throttle = mds_pb2.Throttle(iops=target.iops, bytes_per_second=target.bytes_per_second)
        # A caller such as the CSI driver does not see the task's problems, so the volume itself must show the loss.
        labels = target.labels | ({LOST_LABEL: lost} if (lost := run.task.source.lost_ranges) else {})
        await namespace.UpdateVolume(mds_pb2.UpdateVolumeRequest(volume=staged, throttle=throttle, labels=labels))
        # A restore in place names the volume that occupies the target path, which goes to the trash.
        if target.replaces:
            # This deletion names a volume by its ID, so the staging path does not protect it from a deposed instance.
            await run.context.table.confirm_leadership()
            with suppress(NotFound):
                replaced = mds_pb2.VolumeRef(id=target.replaces)
                # Someone may have renamed the volume in order to keep it.
                if (await run.context.get_volume(replaced)).path == target.path:
                    await namespace.DeleteVolume(mds_pb2.DeleteVolumeRequest(volume=replaced))
        request = mds_pb2.RenameVolumeRequest(volume=staged, target_path=target.path)
        volume = (await namespace.RenameVolume(request)).volume
    # A deposed instance may have attached the volume just before it was renamed.
    if isinstance(holder_messages.decode(volume.holder), TaskHolder):
        await namespace.ReleaseVolume(mds_pb2.ReleaseVolumeRequest(volume=by_id, holder=volume.holder))


async def clean_up(run: TaskRun) -> None:
    """Delete the snapshot that a copy has taken of its source, and any volume that remains at the staging path."""
    await run.delete_temporary_snapshot()
    # The volume at the staging path may be in use. See `check_not_rolled_back`.
    if await get_restore_time(run.context) != run.task.restored_ms:
        return
    with suppress(NotFound):
        await _fence_and_release(run)
        # `force` bypasses the trash.
        await run.context.mds.namespace.DeleteVolume(mds_pb2.DeleteVolumeRequest(volume=_staged(run.task), force=True))


async def clone(run: TaskRun) -> None:
    """Have the MDS clone a volume within its pool, or turn the task into a full copy if the MDS asks for one."""
    task = run.task
    request = snapshots_pb2.CloneRequest(
        source=snapshots_pb2.SnapshotRef(volume=mds_pb2.VolumeRef(id=task.source.volume_id)),
        target=mds_pb2.CreateVolumeRequest(path=task.target.path, owner=task.target.owner, create_parents=True),
    )
    try:
        reply = await run.context.mds.snapshots.Clone(request)
    except FullCopyRequired as error:
        await run.save(kind="copy", step="snapshot", temporary_snapshot=True)
        # Aborted is retried, so the runner continues with the step that was just saved.
        raise Aborted(f"the task continues as a full copy, because {error.what}") from error
    await run.save(volume_id=reply.volume.id)


async def flatten(run: TaskRun) -> None:
    """If the clone is to become independent of its source, start that and wait for it."""
    if not run.task.flatten:
        return
    reference = mds_pb2.VolumeRef(id=run.task.volume_id)
    await run.context.mds.snapshots.Flatten(reference)
    while (volume := await run.context.get_volume(reference)).dependent:
        if (done := volume.size * volume.flatten_percent // 100) != run.task.done_bytes:
            await run.save(done_bytes=done, total_bytes=volume.size)
        await asyncio.sleep(_POLL_SECONDS)
