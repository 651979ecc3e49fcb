"""The steps that upload and delete backups. Each can be repeated after an interruption at any point.

A backup shares the packs (objects with data) of its *parent*, the closest other backup of the same volume. While it
runs, its *checkpoint* records what it has uploaded. It becomes visible when its *index* is written, which comes last.

Only a few backups upload at a time, so they take *turns*. When a backup must give way to another, it writes its
checkpoint and raises `TurnEnded`. A pack is *retired* if the new backup would use only a small part of it. That part is
uploaded again, because only whole packs can be deleted.

A *series* is the set of backups of one volume. The *collector* is the background task that deletes the packs that no
backup uses. A *deposed* instance of the service has lost its leadership, and stops when it next saves its task.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec.structs import replace

from curve_storage.errors import Aborted, Corruption, CurveError, NotFound, PermissionDenied
from curve_storage.snapshotclone.steps import parent_check
from curve_storage.snapshotclone.steps.packs import choose_packs_to_retire
from curve_storage.snapshotclone.steps.task_run import TaskRun, TurnEnded
from curve_storage.snapshotclone.steps.uploader import Uploader
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader, Index
from curve_storage.snapshotclone.store.repository import UNREADABLE

_MAX_LOST_UPLOADS = 3
"""A backup fails once it has found this many times that the store has lost what it had uploaded."""

Source = Callable[[TaskRun, Uploader], Awaitable[None]]
"""Adds the whole content of a task's snapshot to an uploader."""


# ---- Uploading


async def upload(source: Source, run: TaskRun) -> None:
    """Upload the data that the backup target lacks, and then the backup's index."""
    # A backup that waits for the previous one of its volume can share that one's data.
    async with run.context.lock(format.series_of(run.task.id)):
        index: Index | None = None
        while index is None:
            # Each turn is an attempt of its own, so a backup that waits for the next one keeps nothing in memory.
            with suppress(TurnEnded):
                async with run.upload_turn():
                    # An earlier attempt may have been interrupted after it had written the index.
                    index = await _read_own_index(run) or await _upload_new_backup(source, run)
        # Record the finished backup. An *excess* one was admitted although its namespace is over its limit.
        await run.context.records.add(index.header, is_excess=run.task.is_excess)
        await run.save(source=index.header)


async def _upload_new_backup(source: Source, run: TaskRun) -> Index:
    """Upload a backup that has no index yet, and return its index as it is read back from the store."""
    uploader = await _create_uploader(run)
    try:
        await source(run, uploader)
    except CurveError as error:
        if error.retryable:
            # The next attempt continues from here.
            await uploader.write_checkpoint()
        raise
    index = await uploader.finish()

    retired_packs = await asyncio.to_thread(choose_packs_to_retire, index)
    if retired_packs:
        # If the second pass is interrupted, the next attempt need not repeat the first.
        await uploader.write_checkpoint()
        repacked = await _repack(source, run, index, retired_packs)
        # A block may have gone bad since an earlier backup has read it. Its old pack then has the only intact copy.
        if repacked.header.lost_ranges == index.header.lost_ranges:
            index = repacked

    # A store can accept an object and then lose it. The index must not promise data that is missing.
    if await run.with_retries(_find_unusable_packs, run, index):
        # The next attempt then keeps the intact packs, and uploads only the lost content again.
        await uploader.write_checkpoint()
        raise _count_lost_upload(run)
    await run.with_retries(_write_index, run, index)
    stored_index = await run.with_retries(_read_own_index, run)
    if stored_index is None:
        raise _count_lost_upload(run)
    return stored_index


async def _repack(source: Source, run: TaskRun, index: Index, retired_packs: set[bytes]) -> Index:
    """Upload again what the backup has in packs that it hardly uses, so that those can be deleted eventually.

    This is a second pass over the source, which shares everything else with the result of the first pass. It stores no
    checkpoint, because that would replace the complete one of the first pass.
    """
    uploader = Uploader(
        run,
        parent=index,
        checkpoint=Index(index.header),
        unusable=retired_packs,
        stores_checkpoints=False,
    )
    await source(run, uploader)
    return await uploader.finish()


async def _write_index(run: TaskRun, index: Index) -> None:
    # The sealer encrypts the index. This raises if the MDS does not accept its key, which may have leaked.
    sealer = await run.context.get_shared_sealer()
    # Saving fails in a deposed instance, which therefore stops here in each attempt. Its late write would bring back a
    # backup that was deleted since.
    await run.save(has_index=True)
    await run.context.repository.write_index(index, sealer)


async def _read_own_index(run: TaskRun) -> Index | None:
    """Return the index that the task has written, or None if it must still be written, or written again."""
    if not run.task.has_index:
        return None
    try:
        return await run.context.repository.read_index(run.task.id)
    except (NotFound, *UNREADABLE):
        return None


async def _find_unusable_packs(run: TaskRun, *indexes: Index) -> set[bytes]:
    """Return the packs of these indexes on which a backup must not rely, judging by a listing of the store."""
    repository = run.context.repository
    objects = await repository.list_objects(format.series_of(run.task.id))
    unusable: set[bytes] = set()
    for index in indexes:
        unusable.update(await repository.find_unusable(index, objects))
    return unusable


def _count_lost_upload(run: TaskRun) -> CurveError:
    """Note that the store has lost objects that it had accepted. Return an error, which at first is retryable."""
    run.lost_uploads += 1
    error_type = Aborted if run.lost_uploads < _MAX_LOST_UPLOADS else Corruption
    return error_type(
        "the store has lost or damaged objects of the backup during its upload",
        where=run.context.repository.where,
        todo="Check the store, its lifecycle rules, and who else can write to it; the service's log names the objects",
    )


# ---- Finding what can be shared


async def _create_uploader(run: TaskRun) -> Uploader:
    """Return an uploader that continues from the task's checkpoint and shares the intact packs of its parent."""
    repository = run.context.repository
    header = replace(run.task.source, key=repository.sealer.active_key)
    checkpoint = await _resume_checkpoint(run, header)

    parent = None if run.task.full else await _read_parent(run, header)
    if parent is None:
        parent = Index(header)
    elif parent.header.id not in run.task.parents:
        # This precedes any use of the parent's packs. It keeps the collector from them if the parent is deleted.
        await run.save(parents=(*run.task.parents, parent.header.id))

    unusable = await _find_unusable_packs(run, parent, checkpoint)
    # The listing does not show damage within packs. This reads a sample of the parent's packs, and adds the bad ones.
    unusable = await parent_check.find_unusable(run, parent, unusable)
    return Uploader(run, parent, checkpoint, unusable)


async def _resume_checkpoint(run: TaskRun, header: BackupHeader) -> Index:
    """Return what earlier attempts have uploaded. If none of it is usable, store and return an empty checkpoint."""
    checkpoint = await run.context.repository.read_checkpoint(run.task.id)
    if checkpoint is not None:
        # The active key may have changed since.
        checkpoint.header = header
        return checkpoint
    # Store it although it is empty. The collector learns of a backup from this object too, and so keeps its packs even
    # if a listing leaves out its index.
    checkpoint = Index(header)
    await run.context.write_checkpoint(checkpoint)
    return checkpoint


async def _read_parent(run: TaskRun, own: BackupHeader) -> Index | None:
    """Return the readable backup of the same volume whose snapshot is closest to this one, if there is any."""
    repository = run.context.repository
    sibling_ids = await repository.list_ids(format.series_of(own.id)) - {own.id}
    candidates: list[BackupHeader] = []
    for sibling_id in sorted(sibling_ids):
        with suppress(NotFound, *UNREADABLE):
            candidates.append(await repository.read_header(sibling_id))
    for candidate in sorted(candidates, key=lambda each: _distance(own, each)):
        with suppress(NotFound, *UNREADABLE):
            return await repository.read_index(candidate.id)
    return None


def _distance(own: BackupHeader, other: BackupHeader) -> int:
    """Return how far apart the snapshots of two backups are. The closest ones are likely to share the most data."""
    if own.filesystem:
        # The IDs of file system snapshots are random.
        return abs(other.created_ms - own.created_ms)
    # A volume's snapshots have rising sequence numbers.
    return abs(other.sn - own.sn)


# ---- Deleting


async def clean_up(delete_snapshot: Callable[[TaskRun], Awaitable[None]], run: TaskRun) -> None:
    """Delete a backup task's temporary snapshot, and the backup's index if the task has failed.

    The collector deletes the uploaded data later.
    """
    await delete_snapshot(run)
    if run.task.error and run.task.has_index:
        # If the store refuses the deletion, the index that remains still describes a complete backup.
        with suppress(PermissionDenied):
            await delete(run)


async def delete(run: TaskRun) -> None:
    """Delete the index of the task's backup. Raise PermissionDenied if the store does not allow that."""
    await run.context.repository.delete_index(run.task.id)
    await run.context.records.forget(run.task.id)
