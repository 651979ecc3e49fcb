"""Record which data a replica lacks, and how current a peer must be to supply it.

A peer's copy is good only if the peer has applied the last change to that data. There are three cases:

    Case              Meaning                                        The peer must have applied
    missing chunk     The chunk exists, but has no file here.        the recorded log index
    missing block     Its contents were never stored in the file.    the recorded log index
    corrupted block   It was stored, and later failed its checksum.  as much as this replica

Data is usually missing because the disk was full, and the replica *dropped* it once its peers had it. If they had
reached entry 100 then, 100 is recorded, and a peer at that index will do even when this replica is at 500. If no index
was recorded, as for a lost file, the rule for corrupted blocks applies.

Missing and corrupted blocks are together called *bad*. An open `ChunkFile` has the sets `bad` and `corrupted`, so its
missing blocks are `bad - corrupted`. The file itself stores only `bad`, so `MissingData` remembers the difference while
the file is closed, and the replica's checkpoint does so across restarts.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.disk import block_bitmap
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile
from curve_storage.units import BLOCK_SIZE


class MissingData:
    """What one replica must fetch from its peers.

    Attributes:
        chunks: The missing chunks. Metrics call them "hollow".
        in_closed_files: For each closed file with bad blocks, a bitmap of the missing ones. It is empty if all are
            corrupted.
    """

    def __init__(self) -> None:
        self.chunks: set[int] = set()
        self.in_closed_files: dict[int, bytes] = {}
        # For each chunk with dropped data, the log index after which that data has not changed.
        self._unchanged_since: dict[int, int] = {}
        # For each file that came from an unfinished Raft snapshot, that snapshot's log index.
        self._snapshot_indexes: dict[int, int] = {}

    def load(self, meta: CopysetMeta, present: set[int]) -> None:
        """Reset the records to a checkpoint. `present` has the chunks of that checkpoint whose files were found."""
        self._snapshot_indexes = {}
        self.chunks = {*meta.chunks, *meta.missing_chunks} - present
        # `meta.since` has the recorded log index of each of `meta.missing_chunks`. The index 0 means unknown.
        self._unchanged_since = {
            chunk: since for chunk, since in zip(meta.missing_chunks, meta.since, strict=False) if since
        }
        self.in_closed_files = {}
        # These are the files with bad blocks, as `describe_files` has returned them.
        for chunk, since, blocks in meta.incomplete_chunks:
            if chunk in present:
                self.in_closed_files[chunk] = blocks
                if since:
                    self._unchanged_since[chunk] = since

    def describe_files(self, open_files: list[ChunkFile]) -> list[tuple[int, int, bytes]]:
        """Return (chunk ID, recorded index, bitmap of missing blocks) for each file with bad blocks, open or closed."""
        bitmaps = list(self.in_closed_files.items())
        bitmaps += [(chunk.id, _pack_missing_blocks(chunk)) for chunk in open_files if chunk.bad]
        return [(chunk_id, self.recorded_index(chunk_id), bitmap) for chunk_id, bitmap in bitmaps]

    def recorded_index(self, chunk: int) -> int:
        """Return the log index after which a chunk's dropped data has not changed, or 0 if there is none."""
        return self._unchanged_since.get(chunk, 0)

    def required_peer_index(
        self, chunk: int, open_file: ChunkFile | None, blocks: Collection[int], applied: int
    ) -> int:
        """Return the log index that a peer must have applied to supply `blocks`. `applied` is this replica's index."""
        # A file from a Raft snapshot can be newer than what this replica has applied.
        own_index = max(applied, self._snapshot_indexes.get(chunk, 0))
        if chunk in self.chunks or (open_file is not None and _are_all_missing(open_file, blocks)):
            return self._unchanged_since.get(chunk, own_index)
        return own_index

    def dropped_blocks(self, chunk: ChunkFile) -> list[int]:
        """Return the blocks that were dropped for lack of space and have not been fetched back yet."""
        if chunk.id in self._unchanged_since:
            blocks = chunk.bad - chunk.corrupted
            if blocks:
                return sorted(blocks)
            # All of them have been fetched or overwritten, so the index no longer describes any block.
            del self._unchanged_since[chunk.id]
        return []

    def on_dropped(self, chunk: int, peer_index: int) -> None:
        self._unchanged_since[chunk] = peer_index

    def on_opened(self, chunk: ChunkFile) -> bool:
        """Sort the bad blocks of a file that `open_file` has returned into missing and corrupted ones.

        Return whether the file has blocks that were fetched after the last checkpoint.
        """
        missing = block_bitmap.unpack(self.in_closed_files.pop(chunk.id, b""))
        chunk.corrupted = chunk.bad - missing
        return not missing <= chunk.bad

    def on_closed(self, chunk: ChunkFile) -> None:
        if chunk.bad:
            self.in_closed_files[chunk.id] = _pack_missing_blocks(chunk)
        else:
            self._unchanged_since.pop(chunk.id, None)

    def on_replaced(self, chunk: int, snapshot_index: int) -> None:
        """Note that a complete file from a Raft snapshot has replaced the chunk's file."""
        self._unchanged_since.pop(chunk, None)
        self.in_closed_files.pop(chunk, None)
        self._snapshot_indexes[chunk] = snapshot_index

    def on_deleted(self, chunk: int) -> None:
        self.chunks.discard(chunk)
        self._unchanged_since.pop(chunk, None)
        self.in_closed_files.pop(chunk, None)


def open_file(path: Path, group: int, chunk: int, missing: bytes) -> ChunkFile:
    """Open a chunk file, given its bitmap from `in_closed_files`. This waits for the disk, and is safe in a thread.

    May raise DiskFailed and the errors of `ChunkFile.open`.
    """
    file = ChunkFile.open(path, group, chunk)
    if missing and file.is_blank:
        # A file without checksums looks blank if the disk has zeroed its header page. Trust the checkpoint instead.
        file.mark_bad(sorted(block_bitmap.unpack(missing)))
    for block in block_bitmap.unpack(missing) - file.bad:
        # The block was fetched after the checkpoint, but a power failure may have preserved its checksum without its
        # data.
        if file.find_bad_blocks(block * BLOCK_SIZE, file.read_blocking(block * BLOCK_SIZE, BLOCK_SIZE)):
            file.mark_bad([block])
    return file


def _are_all_missing(chunk: ChunkFile, blocks: Collection[int]) -> bool:
    return chunk.bad.issuperset(blocks) and chunk.corrupted.isdisjoint(blocks)


def _pack_missing_blocks(chunk: ChunkFile) -> bytes:
    return block_bitmap.pack(chunk.bad - chunk.corrupted)
