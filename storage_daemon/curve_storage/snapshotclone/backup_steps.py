"""The steps that upload, verify and delete backups. Each can be repeated after an interruption at any point.

Uploads and deletions of one volume's backups exclude each other with a lock. Against another cluster that uses the
same store, each side writes before it reads: a deletion writes its marker and then reads the indexes, while an upload
writes its index and then reads the markers. At least one of them therefore sees the other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from curve_storage.aio.pacing import cooperatively
from curve_storage.errors import Aborted, Corruption, CurveError, NewerVersion, NoSpace, NotFound
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone import format
from curve_storage.snapshotclone.context import TaskRun, data_bytes, read_chunk
from curve_storage.snapshotclone.format import Content, StoredChunk
from curve_storage.snapshotclone.repository import DAMAGED_SUFFIX
from curve_storage.telemetry import logs, metrics

MAX_LISTED_PROBLEMS = 100

_uploaded = metrics.counter("curve_snapshotclone_uploaded_bytes_total", "Compressed data written to the backup store")
_damaged = metrics.counter("curve_snapshotclone_damaged_objects_total", "Reads of missing or damaged backup objects")
log = logs.get("snapshotclone")


class SourceChunk(NamedTuple):
    """A chunk that a new backup must contain, and the function that reads it. See `StoredChunk` for the fields."""

    position: int
    version: tuple[int, int]
    data_bytes: int
    content: Content
    read: Callable[[], Awaitable[bytes]]


class Uploader:
    """Collects the chunks of a new backup in `stored`, by position, and uploads those that the store lacks."""

    def __init__(self, run: TaskRun) -> None:
        self._run = run
        self._own = format.uploader_of(run.task.id)
        self._shared: dict[tuple[int, ...], StoredChunk] = {}
        self._uploaded: dict[int, StoredChunk] = {}
        self.stored: dict[int, StoredChunk] = {}

    async def find_existing(self, objects: Mapping[str, int], parent: Sequence[StoredChunk]) -> None:
        """Determine which chunks need no upload. Call this before `add`.

        Args:
            objects: The sizes of the objects of the backup's series, by name.
            parent: The chunks of the backup with which to share objects.
        """
        async for chunk in cooperatively(parent):
            if _is_usable(self._run.task.id, chunk, objects):
                self._shared[_identity(chunk.index, chunk)] = chunk
        self._uploaded = await _find_uploaded(self._run, objects)

    async def add(self, chunks: Sequence[SourceChunk], *, earlier_bytes: int = 0, later_bytes: int = 0) -> None:
        """Add chunks that follow all earlier ones. The other arguments are for the progress across several calls."""
        missing: dict[int, SourceChunk] = {}
        total = earlier_bytes + later_bytes
        async for chunk in cooperatively(chunks):
            if shared := self._shared.get(_identity(chunk.position, chunk)):
                self.stored[chunk.position] = shared
                continue
            total += chunk.data_bytes
            if uploaded := self._uploaded.get(chunk.position):
                self.stored[chunk.position] = self._describe(chunk, uploaded.length, uploaded.digest)
            else:
                missing[chunk.position] = chunk
        remaining = {position: chunk.data_bytes async for position, chunk in cooperatively(missing.items())}
        await self._run.transfer(remaining, total, lambda position: self._upload(missing[position]), later_bytes)

    async def _upload(self, chunk: SourceChunk) -> None:
        encoded, digest = await asyncio.to_thread(format.encode_chunk, await chunk.read())
        self.stored[chunk.position] = stored = self._describe(chunk, len(encoded), digest)
        await self._run.context.repository.write_data(self._run.task.id, stored, encoded)
        _uploaded.inc(len(encoded))

    def _describe(self, chunk: SourceChunk, length: int, digest: bytes) -> StoredChunk:
        return StoredChunk(chunk.position, chunk.version, chunk.data_bytes, length, self._own, digest, chunk.content)


ChunkSource = Callable[[TaskRun, Uploader], Awaitable[None]]
"""Adds all chunks of a task's snapshot to an uploader. Every call must add the same chunks at the same positions."""


async def upload(source: ChunkSource, run: TaskRun) -> None:
    """Upload the chunks that the store lacks, and then the index, which makes the backup visible."""
    async with run.context.lock(format.series_of(run.task.id)):
        if not await is_complete(run):
            await _upload(source, run)
            if not await is_complete(run):
                raise Aborted("objects of the backup were deleted or damaged during its upload, which will be repeated")
        await run.save(source=await run.context.repository.read_header(run.task.id))


async def _upload(source: ChunkSource, run: TaskRun) -> None:
    repository, own = run.context.repository, format.uploader_of(run.task.id)
    uploader = Uploader(run)
    await uploader.find_existing(await repository.list_objects(run.task.id), await _read_parent(run))
    await source(run, uploader)
    chunks = [uploader.stored[position] async for position in cooperatively(sorted(uploader.stored))]
    distinct = {chunk async for chunk in cooperatively(chunks)}
    header = replace(
        run.task.source,
        stored_bytes=sum([chunk.length async for chunk in cooperatively(distinct)]),
        uploaded_bytes=sum([chunk.length async for chunk in cooperatively(chunks) if chunk.uploader == own]),
    )
    await run.save()  # A deposed instance stops here.
    await repository.write_index(header, chunks)


async def add_volume_chunks(run: TaskRun, uploader: Uploader) -> None:
    """Add the written chunks of the task's volume snapshot."""
    async with await run.open_snapshot() as reader:
        chunks = []
        async for chunk in reader.chunks():
            if chunk.bitmap:
                version, read = (chunk.chunk_id, chunk.version), partial(read_chunk, reader, chunk)
                chunks.append(SourceChunk(chunk.index, version, data_bytes(chunk), Content.VOLUME, read))
        await uploader.add(chunks)


def _identity(position: int, chunk: SourceChunk | StoredChunk) -> tuple[int, ...]:
    """Return what must be equal for two backups to share a chunk. The chunks of a directory may change position."""
    return chunk.content, position if chunk.content is Content.VOLUME else 0, *chunk.version


def _is_usable(backup_id: str, chunk: StoredChunk, objects: Mapping[str, int]) -> bool:
    name = format.object_name(backup_id, chunk)
    return objects.get(name) == chunk.length and name + DAMAGED_SUFFIX not in objects


async def _find_uploaded(run: TaskRun, objects: Mapping[str, int]) -> dict[int, StoredChunk]:
    """Return what the object names tell about the chunks that earlier attempts have certainly uploaded in full."""
    task, own = run.task, format.uploader_of(run.task.id)
    found: dict[int, list[StoredChunk]] = {}
    async for name, length in cooperatively(objects.items()):
        if parsed := format.parse_object_name(name):
            index, uploader, digest = parsed
            if uploader == own and index < task.cursor:
                chunk = StoredChunk(index, (0, 0), 0, length, own, digest)
                # The name includes the intended length, so it differs if the object is truncated.
                if name == format.object_name(task.id, chunk):
                    found.setdefault(index, []).append(chunk)
    # Another release may have compressed a chunk differently, and then one of its objects may be incomplete.
    return {index: chunks[0] async for index, chunks in cooperatively(found.items()) if len(chunks) == 1}


async def _list_siblings(run: TaskRun) -> set[str]:
    """Return the IDs of the same volume's other backups that have an index and are not being deleted."""
    repository, series = run.context.repository, format.series_of(run.task.id)
    discarded = {task.id for task in run.context.table.tasks.values() if task.kind == "delete" or task.error}
    discarded |= await repository.list_deleting()
    siblings = {each async for each in cooperatively(await repository.list_ids()) if format.series_of(each) == series}
    return siblings - discarded - {run.task.id}


def _list_unfinished(run: TaskRun) -> set[str]:
    tasks = run.context.table.tasks.values()
    return {task.id for task in tasks if task.kind == "backup" and task.step == "upload"}


async def _read_parent(run: TaskRun) -> list[StoredChunk]:
    """Return the chunks of the readable backup whose snapshot is closest to this one, if there is any."""
    if run.task.full:
        return []
    repository = run.context.repository
    distances: dict[str, int] = {}
    for sibling in await _list_siblings(run) - _list_unfinished(run):
        with suppress(NotFound, Corruption, NewerVersion):
            own, other = run.task.source, await repository.read_header(sibling)
            # The IDs of file system snapshots are random.
            distances[sibling] = abs(other.created_ms - own.created_ms if own.filesystem else other.sn - own.sn)
    for sibling in sorted(distances, key=lambda each: (distances[each], each)):
        with suppress(NotFound, Corruption, NewerVersion):
            return await repository.read_chunks(sibling)
    return []


async def is_complete(run: TaskRun) -> bool:
    """Return whether the backup has an index and all its objects, none of which a deletion may be about to remove."""
    repository, backup_id = run.context.repository, run.task.id
    try:
        chunks = await repository.read_chunks(backup_id)
    except (NotFound, Corruption):
        return False
    if any(format.series_of(each) == format.series_of(backup_id) for each in await repository.list_deleting()):
        protected = {chunk async for chunk in cooperatively(await _read_parent(run))}
        own = format.uploader_of(backup_id)
        async for chunk in cooperatively(chunks):
            if chunk.uploader != own and chunk not in protected:
                return False
    objects = await repository.list_objects(backup_id)
    async for chunk in cooperatively(chunks):
        if objects.get(format.object_name(backup_id, chunk)) != chunk.length:
            return False
    return True


async def clean_up(run: TaskRun) -> None:
    """Delete the temporary snapshot, and also the objects of a backup that has failed or is to be deleted."""
    await run.delete_temporary_snapshot()
    await delete_if_discarded(run)


async def delete_if_discarded(run: TaskRun) -> None:
    """Delete the objects of the task's backup if it has failed or is to be deleted."""
    if run.task.kind != "delete" and not run.task.error:
        return
    repository, backup_id = run.context.repository, run.task.id
    async with run.context.lock(format.series_of(backup_id)):
        if backup_id in await repository.list_ids():
            # Deleting backups is how a full store gets space again, so it must work without the marker.
            with suppress(NoSpace):
                await repository.mark_deleting(backup_id)
        garbage = await _find_garbage(run)
        # If a successor were active, the listings could include objects of its uploads, which look like garbage here.
        await run.context.table.confirm_leadership()
        await repository.delete(backup_id, garbage)


async def _find_garbage(run: TaskRun) -> list[str]:
    """Return the objects of the volume that no other backup uses."""
    repository, backup_id = run.context.repository, run.task.id
    objects, unfinished = await repository.list_objects(backup_id), _list_unfinished(run)
    uploaders = {
        name: parsed[1]
        async for name in cooperatively(each.removesuffix(DAMAGED_SUFFIX) for each in objects)
        if (parsed := format.parse_object_name(name))
    }
    if await _is_of_this_cluster(run):
        collectable = set(uploaders.values()) - set(map(format.uploader_of, unfinished))
    else:
        # The volume's own cluster may be uploading, so only the objects of backups known to be finished can go.
        collectable = {format.uploader_of(backup_id)}
        with suppress(NotFound, Corruption, NewerVersion):
            collectable |= {chunk.uploader for chunk in await repository.read_chunks(backup_id)}
    garbage = {name async for name, uploader in cooperatively(uploaders.items()) if uploader in collectable}
    for sibling in await _list_siblings(run):
        if not garbage:
            break
        try:
            async for chunk in cooperatively(await repository.read_chunks(sibling)):
                garbage.discard(format.object_name(sibling, chunk))
        except NotFound:
            continue
        except (Corruption, NewerVersion) as error:
            log.warning("keeping a deleted backup's data, which an unreadable backup may use", error=str(error))
            return []
    return [name async for name in cooperatively(objects) if name.removesuffix(DAMAGED_SUFFIX) in garbage]


async def _is_of_this_cluster(run: TaskRun) -> bool:
    """Return whether the backup's volume is known to belong to this cluster."""
    cluster_id = await run.context.get_cluster_id()
    if run.task.source.cluster_id:
        return run.task.source.cluster_id == cluster_id
    # The index is unreadable, but the backup's ID still identifies its volume.
    backup_id, uploader = run.task.id, format.uploader_of(run.task.id)
    request = mds_pb2.ListDirectoryRequest(path="/", recursive=True, limit=1000)
    while volumes := (await run.context.mds.namespace.ListDirectory(request)).entries:
        if any(format.make_id(uploader, cluster_id, each.id, each.created_ms) == backup_id for each in volumes):
            return True
        request.start_after = volumes[-1].path
    return False


async def download(run: TaskRun, chunk: StoredChunk) -> bytes:
    """Return a chunk of the task's backup. If its object is damaged, keep later backups from reusing it."""
    try:
        return await run.context.repository.read_data(run.task.source.id, chunk)
    except Corruption as error:
        _damaged.inc()
        log.error("found a missing or damaged backup object", error=str(error))
        # The credentials may allow only reading.
        with suppress(CurveError):
            await run.context.repository.mark_damaged(run.task.source.id, chunk)
        raise


async def verify(run: TaskRun) -> None:
    """Read every object of a backup, and fail at the end if any is missing or damaged."""
    chunks = dict(enumerate(await run.context.repository.read_chunks(run.task.source.id)))

    async def check(index: int) -> None:
        try:
            await download(run, chunks[index])
        except Corruption as error:
            if (problem := f"{error.where}: {error.what}") not in run.task.problems:
                problems = (*run.task.problems, problem)[:MAX_LISTED_PROBLEMS]
                run.task = replace(run.task, problems=problems, problem_count=run.task.problem_count + 1)

    remaining = {index: chunk.data_bytes for index, chunk in chunks.items() if index >= run.task.cursor}
    await run.transfer(remaining, sum(chunk.data_bytes for chunk in chunks.values()), check)
    if run.task.problems:
        raise Corruption(
            f"{run.task.problem_count} of its {len(chunks)} data objects cannot be used",
            where=f"backup {run.task.source.id}",
            todo="Make a new backup, which uploads those chunks again",
        )
