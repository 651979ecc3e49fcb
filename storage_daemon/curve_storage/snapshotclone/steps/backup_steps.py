"""The steps that upload, verify and delete backups. Each can be repeated after an interruption at any point."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import secrets
import struct
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial

from msgspec.structs import replace

from curve_storage.aio.pacing import cooperatively
from curve_storage.block.client.snapshot_reader import ChunkChange, SnapshotReader
from curve_storage.errors import Aborted, Corruption, CurveError, FailedPrecondition, NotFound, PermissionDenied
from curve_storage.snapshotclone.steps.context import TaskRun, data_bytes
from curve_storage.snapshotclone.steps.uploader import Uploader, choose_packs_to_retire
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import (
    PIECE_BYTES,
    BackupHeader,
    Content,
    Index,
    Page,
    Piece,
    SourcePage,
    SourcePiece,
)
from curve_storage.snapshotclone.store.repository import UNREADABLE, Repository
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, MiB

SAMPLE_BYTES = 16 * MiB
"""Each backup verifies packs of its parent until it has read this much."""
_MAX_SAMPLED_PACKS = 16
_MAX_LOST_UPLOADS = 3
_BLOCKS_PER_PIECE = PIECE_BYTES // BLOCK_SIZE
_PIECES_PER_CHUNK = CHUNK_SIZE // PIECE_BYTES
_IDENTITY = struct.Struct("<QQQ")

Source = Callable[[TaskRun, Uploader], Awaitable[None]]
"""Adds all pages of a task's snapshot to an uploader."""


async def upload(source: Source, run: TaskRun) -> None:
    """Upload the data that the backup target lacks, and then the backup's index, which makes the backup visible.

    If the backup would depend on packs (objects shared with earlier backups) that it hardly uses, a second pass over
    the source uploads that data again, so that those packs can be deleted eventually.
    """
    context = run.context
    # A backup that waits for the previous one of its volume can share that one's data.
    async with context.lock(format.series_of(run.task.id)), AsyncExitStack() as turn:

        async def take_turn() -> None:
            await turn.aclose()
            await turn.enter_async_context(run.upload_turn())

        await take_turn()
        if (index := await _read_own_index(run)) is None:
            uploader = await _prepare(run, take_turn)
            try:
                await source(run, uploader)
            except CurveError as error:
                if error.retryable:
                    await uploader.write_checkpoint()
                raise
            index = await uploader.finish()
            if retired := await asyncio.to_thread(choose_packs_to_retire, index):
                await uploader.write_checkpoint()
                await source(
                    run,
                    second := Uploader(run, index, Index(index.header), retired, take_turn, stores_checkpoints=False),
                )
                index = await second.finish()
            if await run.with_retries(_find_unusable, run, index):
                await uploader.write_checkpoint()
                raise _lost_upload(run)
            await run.with_retries(_write_index, run, index)
            if (index := await run.with_retries(_read_own_index, run)) is None:
                raise _lost_upload(run)
        await run.save(source=index.header)


async def _write_index(run: TaskRun, index: Index) -> None:
    sealer = await run.context.get_accepted_sealer()
    # A deposed instance stops here in each attempt. Its late write would bring back a backup that was deleted since.
    await run.save(has_index=True)
    await run.context.repository.write_index(index, sealer)


def check_encrypted(source: BackupHeader, repository: Repository) -> None:
    """Raise FailedPrecondition if a backup would store the contents of an encrypted source as plaintext."""
    if source.source_encrypted and not repository.sealer.active_key:
        raise FailedPrecondition(
            "cannot back up encrypted data: the snapshotclone service has no keyring, so it cannot encrypt the backup",
            where=source.volume_path,
            todo="Set `encryption_keys` in the service's configuration, and restart it",
        )


def _lost_upload(run: TaskRun) -> CurveError:
    """Return the error for objects that the store has accepted but lost. It is retryable the first few times."""
    run.lost_uploads += 1
    return (Aborted if run.lost_uploads < _MAX_LOST_UPLOADS else Corruption)(
        "the store has lost or damaged objects of the backup during its upload",
        where=run.context.repository.where,
        todo="Check the store, its lifecycle rules, and who else can write to it; the service's log names the objects",
    )


async def _read_own_index(run: TaskRun) -> Index | None:
    with suppress(NotFound, *UNREADABLE):
        return await run.context.repository.read_index(run.task.id) if run.task.has_index else None
    return None


async def _find_unusable(run: TaskRun, *indexes: Index) -> set[bytes]:
    repository = run.context.repository
    objects = await repository.list_objects(format.series_of(run.task.id))
    return set().union(*[await repository.find_unusable(index, objects) for index in indexes])


async def _prepare(run: TaskRun, take_turn: Callable[[], Awaitable[None]]) -> Uploader:
    """Return an uploader that continues from the task's checkpoint and shares the intact packs of its parent."""
    repository = run.context.repository
    check_encrypted(run.task.source, repository)
    empty = Index(replace(run.task.source, key=repository.sealer.active_key))
    checkpoint = await repository.read_checkpoint(run.task.id)
    if checkpoint is None or bool(checkpoint.header.key) != bool(empty.header.key):
        # The collector learns of a backup from this object too, in case a listing leaves out its index.
        await run.context.write_checkpoint(checkpoint := empty)
    checkpoint.header = empty.header
    parent = await _read_parent(run, encrypted=bool(empty.header.key)) or empty
    if parent is not empty and parent.header.id not in run.task.parents:
        await run.save(parents=(*run.task.parents, parent.header.id))
    unusable = await _find_unusable(run, parent, checkpoint)
    unusable |= await _verify_sample(run, parent, unusable)
    return Uploader(run, parent, checkpoint, unusable, take_turn)


async def _read_parent(run: TaskRun, *, encrypted: bool) -> Index | None:
    """Return the readable backup of the same volume whose snapshot is closest to this one, if there is any."""
    if run.task.full:
        return None
    repository = run.context.repository
    own = run.task.source
    distances: dict[str, int] = {}
    for sibling in sorted(await repository.list_ids(format.series_of(own.id)) - {own.id}):
        with suppress(NotFound, *UNREADABLE):
            other = await repository.read_header(sibling)
            if bool(other.key) == encrypted:
                # The IDs of file system snapshots are random.
                distances[sibling] = abs(other.created_ms - own.created_ms if own.filesystem else other.sn - own.sn)
    for sibling in sorted(distances, key=distances.__getitem__):
        with suppress(NotFound, *UNREADABLE):
            if bool((index := await repository.read_index(sibling)).header.key) == encrypted:
                return index
    return None


async def _verify_sample(run: TaskRun, parent: Index, unusable: set[bytes]) -> set[bytes]:
    """Verify some random packs of the parent, and return the damaged ones, whose content this backup then uploads."""

    async def is_intact(pack: bytes) -> bool:
        async with run.within_limits(parent.packs[pack]):
            return await run.context.repository.verify_pack(parent, pack)

    packs = [pack for pack in parent.packs if pack not in unusable]
    damaged = set()
    left = SAMPLE_BYTES
    for _ in range(min(len(packs), _MAX_SAMPLED_PACKS)):
        if left > 0:
            pack = packs.pop(secrets.randbits(32) % len(packs))
            left -= parent.packs[pack]
            if not await run.with_retries(is_intact, pack):
                damaged.add(pack)
    return damaged


async def add_volume_pages(run: TaskRun, uploader: Uploader) -> None:
    """Pass the written parts of the task's volume snapshot to the uploader, which adds them to the backup."""
    async with await run.open_snapshot() as reader:
        chunks = [chunk async for chunk in reader.chunks() if chunk.bitmap]
        await run.save(done_bytes=0, total_bytes=sum([data_bytes(chunk) async for chunk in cooperatively(chunks)]))
        pages = itertools.groupby(chunks, lambda chunk: chunk.index * CHUNK_SIZE // format.VOLUME_PAGE_BYTES)
        async for key, group in cooperatively(pages, 50):
            members = list(group)
            identity = hashlib.sha256(b"".join(map(_identity_of, members))).digest()
            page = SourcePage(Content.VOLUME, key, identity, sum(map(data_bytes, members)), partial(_divide, members))
            await uploader.add(page, partial(_read_volume, reader))


def _identity_of(chunk: ChunkChange) -> bytes:
    # Without a stamp, equal versions may differ in content. A random identity makes the backup read the chunk.
    return _IDENTITY.pack(chunk.index, chunk.chunk_id, chunk.version) + (chunk.stamp or secrets.token_bytes(16))


def _divide(chunks: list[ChunkChange]) -> list[SourcePiece[int]]:
    """Return the pieces that have written blocks. The origin of each is the bitmap of those blocks."""
    return [
        SourcePiece(chunk.index * _PIECES_PER_CHUNK + number, PIECE_BYTES, identity + bytes([number]), blocks)
        for chunk, identity in zip(chunks, map(_identity_of, chunks), strict=True)
        for number in range(_PIECES_PER_CHUNK)
        if (blocks := chunk.bitmap >> number * _BLOCKS_PER_PIECE & (1 << _BLOCKS_PER_PIECE) - 1)
    ]


async def _read_volume(reader: SnapshotReader, pieces: Sequence[SourcePiece[int]]) -> list[bytes]:
    """Read each run of consecutive pieces from its first written block to its last."""
    contents = []
    for _, group in itertools.groupby(enumerate(pieces), lambda each: each[1].number - each[0]):
        run = [piece for _, piece in group]
        start = ((run[0].origin & -run[0].origin).bit_length() - 1) * BLOCK_SIZE
        end = (len(run) - 1) * PIECE_BYTES + run[-1].origin.bit_length() * BLOCK_SIZE
        data = bytes(start) + await reader.read(run[0].number * PIECE_BYTES + start, end - start)
        contents += [data[at : at + PIECE_BYTES].ljust(PIECE_BYTES, b"\0") for at in range(0, end, PIECE_BYTES)]
    return contents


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


async def verify(run: TaskRun) -> None:
    """Read everything that a backup uses, and fail at the end if any object is missing or damaged."""
    repository = run.context.repository
    index = await repository.read_index(run.task.source.id)

    def report(error: Corruption) -> None:
        run.report_problem(f"{error.where}: {error.what}")

    async def check(pieces: Sequence[Piece]) -> None:
        async with run.within_limits(sum(piece.size for piece in pieces)):
            results = await repository.read_blobs(index, [(piece, blob) for piece in pieces for blob in piece.blobs])
        for error in {each.where: each for each in results if isinstance(each, Corruption)}.values():
            report(error)

    async def check_page(page: Page) -> None:
        await run.with_retries(check, [page.listing])
        try:
            pieces = await run.with_retries(repository.read_page, index, page)
        except Corruption as error:
            return report(error)
        for batch in format.in_batches(pieces):
            await run.with_retries(check, batch)

    sizes = [page.size for page in index.pages]
    await run.save(done_bytes=sum(sizes[: run.task.cursor]), total_bytes=sum(sizes))
    for number, page in itertools.islice(enumerate(index.pages), run.task.cursor, None):
        await check_page(page)
        await run.advance(page.size, cursor=number + 1)
    if run.task.problems:
        raise Corruption(
            f"{run.task.problem_count} of its {len(index.packs)} objects are missing or damaged",
            where=f"backup {run.task.source.id}",
            todo="Make a new backup, which uploads their content again",
        )
