"""Divide the snapshot of a block volume into the pages and pieces of a backup, and read those pieces.

A *piece* is PIECE_BYTES of the volume, and a *page* groups the pieces of VOLUME_PAGE_BYTES. Both lie at fixed offsets.
Each has an *identity*, which changes whenever its content may have changed, and is known without reading it. The
uploader reads only what has another identity than in the previous backup.

The identity of a page consists of the versions of its chunks, which the chunkservers have in memory. Only for a changed
page do they open the chunks' files to list the written blocks, and report the *tag* that identifies each piece.
"""

import hashlib
import itertools
import secrets
import struct
from collections.abc import Iterator, Sequence
from functools import partial

from curve_storage.aio.pacing import cooperatively
from curve_storage.block.client.corruption import salvage
from curve_storage.block.client.snapshot_reader import ChunkChange, SnapshotReader
from curve_storage.errors import NotFound
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.steps.transfers import VolumePieces
from curve_storage.snapshotclone.steps.uploader import PieceReader, Uploader
from curve_storage.snapshotclone.steps.written_blocks import data_bytes, written_end, written_start
from curve_storage.snapshotclone.store.format import PIECE_BYTES, VOLUME_PAGE_BYTES, Content
from curve_storage.snapshotclone.store.source_pages import DamagedContent, SourcePage, SourcePiece
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.snapshots import PIECE_TAG_BYTES

_BLOCKS_PER_PIECE = PIECE_BYTES // BLOCK_SIZE
_PIECES_PER_CHUNK = CHUNK_SIZE // PIECE_BYTES
_PIECE_MASK = (1 << _BLOCKS_PER_PIECE) - 1
_IDENTITY = struct.Struct("<QQQ")

VolumePiece = SourcePiece[int]
"""A piece of a volume. Its `origin` is the bitmap of its written blocks, which is never empty."""


async def add_pages(run: TaskRun, uploader: Uploader) -> None:
    """Pass the written parts of the task's volume snapshot to the uploader, which adds them to the backup."""
    async with run.open_snapshot() as reader:
        chunks = [chunk async for chunk in reader.estimate_chunks()]
        sizes = [data_bytes(chunk) async for chunk in cooperatively(chunks)]
        await run.save(done_bytes=0, total_bytes=sum(sizes))
        # The chunks are in the order of their offsets, so those of a page are consecutive.
        groups = cooperatively(itertools.groupby(chunks, _page_key_of), 50)
        pages = (_describe_page(reader, key, list(page_chunks)) async for key, page_chunks in groups)
        describe = partial(VolumePieces, run.task.source.volume_id, run.task.source.sn)
        # The chunkservers list every block that has yet to be restored, because they do not know whether it has data.
        lists_holes = await _is_being_restored(run)
        await uploader.add_pages(pages, PieceReader(partial(read_pieces, reader), describe, lists_holes))


async def _is_being_restored(run: TaskRun) -> bool:
    try:
        volume = await run.context.get_volume(mds_pb2.VolumeRef(id=run.task.source.volume_id))
    except NotFound:
        # A snapshot can outlive its volume.
        return False
    return volume.HasField("restore")


def _page_key_of(chunk: ChunkChange) -> int:
    return chunk.index * CHUNK_SIZE // VOLUME_PAGE_BYTES


def _describe_page(reader: SnapshotReader, key: int, chunks: list[ChunkChange]) -> SourcePage[int]:
    return SourcePage(
        content=Content.VOLUME,
        key=key,
        identity=hashlib.sha256(b"".join(_identity_of(chunk) for chunk in chunks)).digest(),
        progress_bytes=sum(data_bytes(chunk) for chunk in chunks),
        list_pieces=partial(_list_pieces, reader, [chunk.index for chunk in chunks]),
    )


def _identity_of(chunk: ChunkChange) -> bytes:
    # Equal versions mean equal data, unless the cluster's disks were reverted in between. The random `stamp` tells
    # those cases apart. If it is unknown, a random identity makes the backup read the chunk.
    stamp = chunk.stamp or secrets.token_bytes(16)
    return _IDENTITY.pack(chunk.index, chunk.chunk_id, chunk.version) + stamp


async def _list_pieces(reader: SnapshotReader, indexes: list[int]) -> list[VolumePiece]:
    """Return the pieces of these chunks that have written blocks."""
    pieces = []
    for chunk in await reader.describe_chunks(indexes):
        prefix = _IDENTITY.pack(chunk.index, chunk.chunk_id, 0)
        for position in range(_PIECES_PER_CHUNK):
            written_blocks = (chunk.bitmap >> (position * _BLOCKS_PER_PIECE)) & _PIECE_MASK
            if written_blocks:
                number = chunk.index * _PIECES_PER_CHUNK + position
                tag = chunk.tags[position * PIECE_TAG_BYTES : (position + 1) * PIECE_TAG_BYTES]
                # A tag changes only with its own piece, so the identity leaves out the chunk's version (0 in `prefix`).
                # Without a tag, any change of the chunk changes the identities of all its pieces.
                identity = (prefix + tag if tag else _identity_of(chunk)) + bytes([position])
                pieces.append(SourcePiece(number=number, size=PIECE_BYTES, identity=identity, origin=written_blocks))
    return pieces


async def read_pieces(reader: SnapshotReader, pieces: Sequence[VolumePiece]) -> list[bytes | DamagedContent]:
    """Return the content of each piece, with one read for each group of adjacent ones."""
    contents: list[bytes | DamagedContent] = []
    for group in _group_adjacent(pieces):
        # The read leaves out the unwritten blocks at both ends, which are zeros. Offsets are relative to the group.
        start = written_start(group[0].origin)
        end = (len(group) - 1) * PIECE_BYTES + written_end(group[-1].origin)
        group_offset = group[0].number * PIECE_BYTES
        # `salvage` returns zeros for the blocks that cannot be read, and lists them in `lost`.
        salvaged = await salvage(reader.read, group_offset + start, end - start)
        data = bytes(start) + salvaged.data
        # Bit n is set if the group's block n is lost. Each piece gets its part of this bitmap.
        lost_in_group = sum(1 << (block.start - group_offset) // BLOCK_SIZE for block in salvaged.lost)
        for offset in range(0, end, PIECE_BYTES):
            content = data[offset : offset + PIECE_BYTES].ljust(PIECE_BYTES, b"\0")
            lost = (lost_in_group >> offset // BLOCK_SIZE) & _PIECE_MASK
            contents.append(
                DamagedContent(content, lost.to_bytes(_BLOCKS_PER_PIECE // 8, "little")) if lost else content
            )
    return contents


def _group_adjacent(pieces: Sequence[VolumePiece]) -> Iterator[list[VolumePiece]]:
    group: list[VolumePiece] = []
    for piece in pieces:
        if group and piece.number != group[-1].number + 1:
            yield group
            group = []
        group.append(piece)
    if group:
        yield group
