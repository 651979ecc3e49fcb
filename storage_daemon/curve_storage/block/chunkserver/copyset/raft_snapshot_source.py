"""Send the Raft snapshot of a copyset: a copy of this replica for a member that cannot catch up from the log.

It is unrelated to the snapshots of a volume. These files are sent in order, in pieces of at most 1 MiB:

1. The checkpoint file, `meta`, which lists the chunks and holds all other replicated state at the snapshot's log index.
2. The *delta*, if the receiver has an older state. It lists the *unchanged* chunks, which are not sent, and the
   *partial* ones, of which only the changed blocks are sent.
3. Each chunk file: its *head*, a header page and a table with the checksum of each block, and its written blocks.

Writes continue meanwhile, so a chunk may be newer than `meta`. That is safe, because the receiver replays the log from
the snapshot's index, which repeats every later change.

This replica may itself lack data: a *bad* block is corrupt or absent here, and a *missing* chunk has no file here. The
sender fetches such data from its peers first, so that the snapshot does not replace a good copy with a bad one. If a
corrupt block cannot be fetched, the receiver keeps its own copy, provided that this matches the sender's checksum or
that the chunk has not changed since. Otherwise that copy may be outdated, so the block is bad on the receiver too until
a peer can supply it.

A full disk causes two more cases. A *deferred* write is committed but waits in memory for space, and is sent as a part
of `meta`. A *dropped* block is one whose deferred write this replica has given up, because its peers have the data.
Dropped blocks must be fetched before their chunk is sent.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from curve_storage.block.chunkserver.copyset import checkpoint, raft_snapshot_delta
from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.chunk_directory import (
    chunk_file_name,
)
from curve_storage.block.chunkserver.copyset.raft_snapshot_delta import ReceiverState, SnapshotDelta
from curve_storage.block.chunkserver.copyset.state_machine import Copyset, PeerReplicas
from curve_storage.block.chunkserver.disk.block_bitmap import extents
from curve_storage.block.chunkserver.disk.chunk_file import (
    BLOCKS,
    DATA_START,
    HEADER_SIZE,
    ChunkFile,
    head_from_checksums,
)
from curve_storage.consensus.api import SnapshotPiece
from curve_storage.errors import Aborted, Corruption, Unavailable
from curve_storage.units import BLOCK_SIZE, MiB

_MAX_RUN_BLOCKS = MiB // BLOCK_SIZE
"""The length of the longest *run*, a range of consecutive blocks that is sent as one piece."""
_BLANK_PAGE = bytes(HEADER_SIZE)
_REPAIR_TIMEOUT = 10.0
"""Seconds to spend on repairing the corrupt blocks of a chunk. The receiver times out if it is idle for long."""


class CopysetSource:
    """Streams a copyset's Raft snapshot to another replica. It implements `consensus.api.SnapshotSource`."""

    def __init__(self, copyset: Copyset, meta: CopysetMeta) -> None:
        self.index = meta.index
        self._copyset = copyset
        self._meta = meta
        # The log index of each chunk's last change, as of the snapshot. It tells which chunks to send.
        self._chunk_changes = copyset.changes.copy()
        copyset.changes.on_snapshot_started(copyset.applied)
        # The copyset's live record of recently changed blocks. It tells which blocks of a partial chunk to send.
        self._block_changes = copyset.changes.recent
        self._partial_chunks: frozenset[int] = frozenset()
        # The receiver's log index and the chunks that it lacks, or None for a full snapshot.
        self._receiver: ReceiverState | None = None
        self._closed = False
        # Set once a peer has failed to respond to a repair, so that later bad blocks do not wait for it again.
        self._peer_unavailable = False

    def exclude_existing(self, held: bytes) -> None:
        """Make the snapshot incremental, given the receiver's encoded `ReceiverState`."""
        self._receiver = raft_snapshot_delta.decode_receiver_state(held)

    async def pieces(self) -> AsyncIterator[SnapshotPiece]:
        meta = _meta_for_receiver(self._meta)
        for piece in _split(checkpoint.FILE, checkpoint.encode(meta)):
            yield piece
        unchanged: frozenset[int] = frozenset()
        if self._receiver is not None:
            delta = self._build_delta(meta, self._receiver)
            unchanged = delta.unchanged
            self._partial_chunks = delta.partial
            for piece in _split(raft_snapshot_delta.FILE, delta.encode()):
                yield piece
        for chunk_id in meta.chunks:
            if chunk_id not in unchanged:
                async for piece in self._chunk_pieces(chunk_id):
                    yield piece

    def close(self) -> None:
        if not self._closed and self._block_changes is not None:
            self._block_changes.on_snapshot_ended()
        self._closed = True

    def _build_delta(self, meta: CopysetMeta, receiver: ReceiverState) -> SnapshotDelta:
        """Decide what to omit. A chunk of which the receiver has no intact copy is always sent in full."""
        unchanged = frozenset(self._chunk_changes.unchanged(meta.chunks, receiver.index) - receiver.lacking)
        partial: frozenset[int] = frozenset()
        if self._block_changes is not None and self._block_changes.covers(receiver.index):
            partial = frozenset(meta.chunks) - unchanged - receiver.lacking
        # The receiver stores this record, to send incremental snapshots itself later.
        changes = self._chunk_changes.encode(meta.group, meta.index, meta.term)
        return SnapshotDelta(unchanged=unchanged, partial=partial, changes=changes)

    # ---- Chunks that have a file here

    async def _chunk_pieces(self, chunk_id: int) -> AsyncIterator[SnapshotPiece]:
        await self._copyset.open_chunk(chunk_id)
        chunks = self._copyset.chunks
        chunk = chunks.get(chunk_id)
        name = chunk_file_name(chunk_id)
        if chunk is None and chunk_id in chunks.missing_chunks:
            async for piece in self._pieces_from_peers(name, chunk_id):
                yield piece
            return
        if chunk is not None and chunk.bad:
            await self._repair_known_bad_blocks(chunk)
            # The chunk may have been deleted during the repairs.
            chunk = chunks.get(chunk_id)
        if chunk is None:
            # The chunk was deleted or emptied after the snapshot's index. Send a blank file, which the receiver's
            # replay of the log deletes in the same way.
            yield SnapshotPiece(name, 0, _BLANK_PAGE)
            return
        # Nothing is awaited between listing the runs and encoding the head, so the runs cover every block to which the
        # head gives a checksum, even if it is discarded in the meantime.
        runs = chunk.written_runs(_MAX_RUN_BLOCKS)
        yield SnapshotPiece(name, 0, chunk.encode_head())
        async for piece in self._data_pieces(name, chunk, runs):
            yield piece

    async def _data_pieces(
        self, name: str, chunk: ChunkFile, runs: list[tuple[int, int]]
    ) -> AsyncIterator[SnapshotPiece]:
        """Yield the data of a chunk's (first block, count) runs, trying to repair blocks that fail verification."""
        loop = asyncio.get_running_loop()
        for first, count in self._runs_to_send(chunk, runs):
            if self._closed:
                raise Aborted(
                    "cannot send the remaining chunks: the Raft snapshot was closed",
                    where=self._copyset.path.name,
                    todo="Start it again",
                )
            offset, length = first * BLOCK_SIZE, count * BLOCK_SIZE
            data = chunk.read_cached(offset, length)
            if data is None:
                data = await loop.run_in_executor(self._copyset.context.io, chunk.read_blocking, offset, length)
            if bad := chunk.find_bad_blocks(offset, data):
                await self._try_repair(chunk.id, bad)
                data = await loop.run_in_executor(self._copyset.context.io, chunk.read_blocking, offset, length)
            yield SnapshotPiece(name, DATA_START + offset, data)

    def _runs_to_send(self, chunk: ChunkFile, runs: list[tuple[int, int]]) -> Iterator[tuple[int, int]]:
        """Yield the (first block, count) runs that the receiver needs: all, or the changed parts of a partial chunk.

        Each run is evaluated just before it is sent, so that it includes the latest writes.
        """
        for first, count in runs:
            changed = self._changed_runs(chunk.id, first, count) if chunk.id in self._partial_chunks else None
            # Sending too much is always safe.
            yield from [(first, count)] if changed is None else changed

    def _changed_runs(self, chunk_id: int, first: int, count: int) -> list[tuple[int, int]] | None:
        """Return the parts of a run that changed after the receiver's log index, or None if that is no longer known."""
        changes = self._block_changes
        if changes is None or self._receiver is None:
            return None
        if changes is not self._copyset.changes.recent:
            # The replica has reloaded its state since the transfer began, and no longer updates this record.
            return None
        if not changes.covers(self._receiver.index):
            # The record reaches back only over the last few transfers, and others have started since this one.
            return None
        return changes.changed_runs(chunk_id, self._receiver.index, first, count)

    # ---- Data that this replica lacks

    async def _repair_known_bad_blocks(self, chunk: ChunkFile) -> None:
        """Fetch a chunk's bad blocks from peers.

        Raises:
            Unavailable: No peer answers for the blocks that this replica dropped when its disk was full. The receiver
                may have one of their few copies, which the snapshot must not replace.
        """
        # A block with a deferred write needs no repair, because the receiver gets that write from `meta` or from the
        # log. The same holds for a block that changes during the repair, which `peers.repair` skips.
        outdated = {block for change in self._copyset.deferred.changes_of(chunk.id) for block in change.blocks}
        dropped = self._copyset.chunks.missing.dropped_blocks(chunk) - outdated
        corrupt = chunk.bad - dropped - outdated
        # An unreachable peer fails the snapshot if blocks were dropped, but not if they are only corrupt.
        await self._repair_blocks(chunk.id, sorted(dropped))
        await self._try_repair(chunk.id, sorted(corrupt))

    async def _try_repair(self, chunk_id: int, blocks: list[int]) -> None:
        """Try to repair a chunk's corrupt blocks from peers before sending them in a Raft snapshot.

        The attempt has a short timeout, because the group's quorum may depend on the receiver.
        """
        if not self._peer_unavailable:
            try:
                await asyncio.wait_for(self._repair_blocks(chunk_id, blocks), _REPAIR_TIMEOUT)
            except Unavailable, TimeoutError:
                self._peer_unavailable = True

    async def _repair_blocks(self, chunk_id: int, blocks: list[int]) -> None:
        """Repair the given blocks from peers, skipping those that no peer has."""
        if not blocks:
            return
        peers = self._peers()
        try:
            await peers.repair(self._copyset, chunk_id, blocks, wait_for_peers=False)
        except Corruption:
            # At least one block has no good copy on any peer. Repair the others one by one.
            for block in blocks:
                with suppress(Corruption):
                    await peers.repair(self._copyset, chunk_id, [block], wait_for_peers=False)

    async def _pieces_from_peers(self, name: str, chunk_id: int) -> AsyncIterator[SnapshotPiece]:
        """Yield the pieces of a chunk that has no local file, fetching them from peers.

        Unresponsive peers are not waited for. Such a peer may be the failed replica that this snapshot replaces, or the
        receiver itself, which has no better data.

        Raises:
            Unavailable: No peer that has the data can be reached.
        """
        peers = self._peers()
        table = list[int]()
        lost = set[int]()
        for first in range(0, BLOCKS, _MAX_RUN_BLOCKS):
            checksums: Sequence[int]
            try:
                checksums, data = await peers.fetch(
                    self._copyset, chunk_id, first, _MAX_RUN_BLOCKS, wait_for_peers=False
                )
            except Corruption:
                checksums, data = await self._fetch_individually(chunk_id, first, lost)
            table += checksums
            # Send only written blocks, whose checksum is not 0, so that a sparse file stays sparse.
            for offset, length in extents(sum(1 << block for block, checksum in enumerate(checksums) if checksum)):
                yield SnapshotPiece(name, DATA_START + first * BLOCK_SIZE + offset, data[offset : offset + length])
        # The head comes last here, because the checksums are known only now.
        owner = self._copyset.owner(chunk_id)
        yield SnapshotPiece(name, 0, head_from_checksums(self._copyset.group, chunk_id, owner, table, lost))

    async def _fetch_individually(self, chunk_id: int, first: int, lost: set[int]) -> tuple[list[int], bytearray]:
        """Fetch 1 MiB of a chunk from peers one block at a time, starting at block `first`. Return checksums and data.

        Blocks that no peer has are added to `lost`.
        """
        peers = self._peers()
        checksums = [0] * _MAX_RUN_BLOCKS
        data = bytearray(_MAX_RUN_BLOCKS * BLOCK_SIZE)
        for block in range(_MAX_RUN_BLOCKS):
            try:
                (checksums[block],), found = await peers.fetch(
                    self._copyset, chunk_id, first + block, 1, wait_for_peers=False
                )
                data[block * BLOCK_SIZE : (block + 1) * BLOCK_SIZE] = found
            except Corruption:
                lost.add(first + block)
        return checksums, data

    def _peers(self) -> PeerReplicas:
        peers = self._copyset.context.peers
        if peers is None:
            raise Unavailable(
                "cannot send a Raft snapshot yet: this replica lacks data, and its connections to peers are not ready",
                where=self._copyset.path.name,
            )
        return peers


def _meta_for_receiver(meta: CopysetMeta) -> CopysetMeta:
    """Remove from the checkpoint what it says about the data that this replica lacks, which the transfer fetches."""
    return replace(
        meta,
        # A missing chunk arrives as an ordinary one. The next three lists have one item for each missing chunk.
        chunks=sorted({*meta.chunks, *meta.missing_chunks}),
        missing_chunks=[],
        since=[],
        owners=[],
        # A chunk with bad blocks may still arrive with some, so it stays listed, and the receiver repairs it. The log
        # index 0 and the empty bitmap say that nothing is known about those blocks.
        incomplete_chunks=[(chunk_id, 0, b"") for chunk_id, _since, _bitmap in meta.incomplete_chunks],
    )


def _split(name: str, contents: bytes) -> Iterator[SnapshotPiece]:
    for offset in range(0, len(contents), MiB):
        yield SnapshotPiece(name, offset, contents[offset : offset + MiB])
