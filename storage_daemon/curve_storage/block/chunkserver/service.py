"""Register a chunkserver's data-plane handlers, and serve the requests of the MDS, of restores and of other replicas.

The reads and writes of clients are in `read_handlers` and `write_handlers`.

`request.identity` holds the claims of the caller's token, and is None if the server requires no tokens. A *read
barrier* waits until this replica has confirmed that it leads and has applied all committed entries. A *layer* is a file
with the blocks that were written to a chunk after a snapshot.

A volume's *epoch* rises when the volume passes to another writer. The MDS then sends a *fence*, after which the copyset
rejects older epochs. A *read lease* promises the writer that no other node writes to the volume for a short time.
"""

from functools import partial
from typing import Any, Final

import msgspec

from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.copyset.layer_stack import is_layer
from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.copyset.replicated_state import not_allocated_error
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.block_bitmap import to_bitmap
from curve_storage.block.chunkserver.disk.checked_read import read_checked
from curve_storage.block.chunkserver.disk.chunk_file import BLOCKS, TABLE_SIZE
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.block.chunkserver.handler_context import HandlerContext, check_extent, reply_to_mutation
from curve_storage.block.chunkserver.integrity.repair import FetchRequest, Repairer
from curve_storage.block.chunkserver.integrity.verified_read import (
    ensure_durable,
    read_deferred_for_peer,
)
from curve_storage.block.chunkserver.leader_client import LeaderClient
from curve_storage.block.chunkserver.messages import (
    AllocateMeta,
    ChunkOfGroup,
    DeleteVolumeMeta,
    FenceMeta,
    GroupMeta,
    decode,
)
from curve_storage.block.chunkserver.read_handlers import MAX_READ_LENGTH, ReadHandlers
from curve_storage.block.chunkserver.read_leases import ReadLeases
from curve_storage.block.chunkserver.replica_read_handlers import ReplicaReadHandlers
from curve_storage.block.chunkserver.space.peer_chunks import PeerChunkCache
from curve_storage.block.chunkserver.space.peer_space import OfflineMembers, SpaceNotices
from curve_storage.block.chunkserver.statistics import IoStatistics
from curve_storage.block.chunkserver.ticket_revocations import TicketRevocations
from curve_storage.block.chunkserver.write_handlers import WriteHandlers
from curve_storage.clock import Clock
from curve_storage.consensus.api import Buffer, ConsensusHost
from curve_storage.errors import (
    ChunkNotExist,
    Corruption,
    CurveError,
    PermissionDenied,
    Unavailable,
)
from curve_storage.units import BLOCK_SIZE
from curve_storage.wire.messages import (
    MessageType,
)
from curve_storage.wire.replica_reads import FenceReply
from curve_storage.wire.restores import UnrestoredRequest
from curve_storage.wire.server import Request, Server
from curve_storage.wire.token import RESTORE, VOLUME

_encode: Final = msgspec.msgpack.Encoder().encode


class ChunkService:
    """The request handlers of a chunkserver."""

    def __init__(
        self,
        host: ConsensusHost,
        copysets: BlockCopysets,
        pool: ChunkPool,
        disk: DiskMonitor,
        repairer: Repairer,
        leaders: LeaderClient,
        statistics: IoStatistics,
        cluster_clock: Clock,
    ) -> None:
        self._host = host
        self.context = HandlerContext(host, copysets, disk)
        # The members of a copyset tell each other in *notices* when they are short of space.
        self._peer_chunks = PeerChunkCache(repairer.has_file)
        offline = OfflineMembers(host.last_notices, copysets.by_group)
        self.space = SpaceNotices(pool, host.notices, copysets.with_deferred_writes, self._peer_chunks, offline)
        # The Raft host gets this chunkserver's own notice from this function.
        host.notice = self.space.local_notice
        self.revocations = TicketRevocations()
        self.reads = ReadHandlers(self.context, repairer, statistics)
        self._leases = ReadLeases(host, cluster_clock)
        self._replica_reads = ReplicaReadHandlers(self.context, self.reads, self._leases, leaders, statistics)
        self.writes = WriteHandlers(
            self.context, copysets, pool, self.space, self.revocations, statistics, cluster_clock
        )

    def register(self, server: Server) -> None:
        """Register the handlers, each with the token scope that it requires."""
        kind = MessageType
        server.handle(kind.CHUNK_WRITE, self.writes.write, scope="volume")
        server.handle(kind.CHUNK_READ, self.reads.read, scope="any")
        server.handle(kind.CHUNK_WRITEV, self.writes.write_vector, scope="volume")
        server.handle(kind.CHUNK_READV, self.reads.read_vector, scope="any")
        server.handle(kind.READ_INDEX, self._replica_reads.read_index, scope="volume")
        server.handle(kind.REPLICA_READ, self._replica_reads.read, scope="volume")
        server.handle(kind.CHUNK_DISCARD, self.writes.discard, scope="volume")
        server.handle(kind.CHUNK_DELETE, self.writes.delete, scope="volume")
        server.handle(kind.CHUNK_FILL, self.writes.fill, scope=RESTORE)
        server.handle(kind.UNRESTORED, self.unrestored, scope=RESTORE)
        server.handle(kind.CHUNK_CHECKSUMS, self.checksums, scope="any")
        server.handle(kind.CHUNK_FETCH, self.fetch, scope="cluster")
        server.handle(kind.FENCE, self.fence, scope="cluster")
        server.handle(kind.ALLOCATE, self.allocate, scope="cluster")
        server.handle(kind.DELETE_VOLUME, self.delete_volume, scope="cluster")
        server.handle(kind.GET_LEADER, self.get_leader, scope="any")

    async def stop(self) -> None:
        await self._peer_chunks.stop()
        await self.context.tasks.cancel_and_wait()

    # ---- Requests of the MDS and of restores

    def fence(self, request: Request) -> None:
        """Propose a fence that rejects the volume's requests from older epochs."""
        meta = decode(FenceMeta, request.meta)
        # As in the other handlers that ignore its result, this call raises the error for an unknown copyset.
        self.context.copyset(meta.group)
        header = commands.fence(meta.volume, meta.epoch)
        self._host.submit(meta.group, header, b"", partial(self._on_fenced, request, meta))

    def _on_fenced(self, request: Request, meta: FenceMeta, refusal: Any, error: CurveError | None) -> None:
        """Answer a fence, with the seconds for which the MDS must wait until the old writer's read leases expire.

        `refusal` is why the state machine has rejected the command, if it has. `error` is why Raft could not commit it.
        """
        lease_seconds = self._leases.remaining_seconds(meta.group, meta.volume, meta.epoch)
        if refusal is None and error is None and lease_seconds:
            request.reply(b"", _encode(FenceReply(lease_seconds)), flush=True)
        else:
            reply_to_mutation(request, refusal, error)

    def allocate(self, request: Request) -> None:
        """Handle the MDS's request to record which volume each of a copyset's chunks is allocated to."""
        meta = decode(AllocateMeta, request.meta)
        self.context.copyset(meta.group)
        header, payload = commands.allocate(meta.chunks, meta.unrestored, meta.generation)
        self._host.submit(meta.group, header, payload, partial(reply_to_mutation, request))

    def unrestored(self, request: Request) -> None:
        """Report which blocks of some chunks have not been copied from the backup yet. This is a linearizable read."""
        self.context.spawn(request, self._unrestored(request, decode(UnrestoredRequest, request.meta)))

    async def _unrestored(self, request: Request, meta: UnrestoredRequest) -> None:
        if request.identity is not None:
            request.identity.check(RESTORE, meta.volume, write=False)
        copyset = self.context.leading_copyset(meta.group)
        await self._host.read_barrier(meta.group)
        allocations = copyset.allocations
        for chunk in meta.chunks:
            if not allocations.permits(chunk, meta.volume):
                raise not_allocated_error(chunk, meta.volume)
        request.reply(b"", _encode([to_bitmap(allocations.unrestored.get(chunk, 0)) for chunk in meta.chunks]))

    def delete_volume(self, request: Request) -> None:
        self.context.spawn(request, self._delete_volume(request, decode(DeleteVolumeMeta, request.meta)))

    async def _delete_volume(self, request: Request, meta: DeleteVolumeMeta) -> None:
        """Delete a volume's chunks from a copyset, skipping any listed chunk that belongs to another volume."""
        copyset = self.context.leading_copyset(meta.group)
        await self._host.read_barrier(meta.group)
        for chunk in meta.chunks:
            if copyset.chunks.exists(chunk):
                await copyset.open_chunk(chunk)
                # This remembers the owner, because the file may be closed again before the loop ends.
                copyset.owner(chunk)
        # `owner` returns 0 if it is unknown.
        own = [chunk for chunk in meta.chunks if copyset.owner(chunk) in (0, meta.volume)]
        self.context.copyset(meta.group)  # The replica may have been removed in the meantime.
        # A *tombstone* records a deleted volume, so that late requests for it are rejected. The command also lists the
        # oldest surplus tombstones, so that all replicas forget the same ones.
        header, payload = commands.delete_volume(meta.volume, own, copyset.writers.expired_tombstones())
        self._host.submit(meta.group, header, payload, partial(reply_to_mutation, request))

    # ---- Requests of other replicas and of diagnostic tools

    def checksums(self, request: Request) -> None:
        """Return the local replica's checksum table for a chunk, whether or not it leads, to compare replicas."""
        meta = decode(ChunkOfGroup, request.meta)
        copyset = self.context.copyset(meta.group)
        self._check_owner(request, copyset, meta.chunk)
        if meta.chunk in copyset.layers.stacks and request.identity is not None and not request.identity.cluster:
            raise PermissionDenied(
                f"the file of chunk {meta.chunk} may hold data of snapshots, so its checksums need a cluster token"
            )
        chunk = copyset.chunks.get(meta.chunk)
        if chunk is None:
            raise ChunkNotExist("there is no such chunk on this chunkserver", where=f"chunk {meta.chunk}")
        request.reserve_reply(TABLE_SIZE)
        request.reply(b"", chunk.entries(0, BLOCKS))

    def _check_owner(self, request: Request, copyset: Copyset, chunk: int) -> None:
        """Raise PermissionDenied unless the request's token may read the volume that the chunk belongs to."""
        identity = request.identity
        if identity is None or identity.cluster:
            return
        # Only a cluster token may name a layer file directly.
        if is_layer(chunk):
            raise not_allocated_error(chunk, identity.number)
        for volume in (copyset.allocations.volumes.get(chunk, 0), copyset.owner(chunk)):
            if volume:
                identity.check(VOLUME, volume, write=False)

    def fetch(self, request: Request) -> None:
        """Handle another replica's request for checksum-verified blocks, which it needs for a repair.

        The reply's header has a 4-byte checksum for each block, and its payload is the data. See `FetchRequest`.
        """
        self.context.spawn(request, self._fetch(request, decode(FetchRequest, request.meta)))

    async def _fetch(self, request: Request, meta: FetchRequest) -> None:
        check_extent(meta.offset, meta.length, MAX_READ_LENGTH)
        await self.context.copyset(meta.group).open_chunk(meta.chunk)
        # The replica may have been removed in the meantime.
        copyset = self.context.copyset(meta.group)
        # A peer that is about to drop its own copy asks for data that would survive a power failure here.
        await ensure_durable(copyset, meta)
        where = f"chunkserver {self._host.member_id} chunk {meta.chunk}"
        # `meta.applied` is the log index that a copy must have reached to be current for the peer.
        if copyset.applied < meta.applied:
            raise Unavailable(
                "cannot supply data for a repair: this replica is behind in applying the Raft log",
                where=where,
                todo="Retry in a moment",
            )
        first = meta.offset // BLOCK_SIZE
        count = meta.length // BLOCK_SIZE
        data: Buffer | None = None
        # `data` stays None if the file is closed or replaced during the read. A Raft snapshot may even leave the chunk
        # without a file, so each attempt checks its state again.
        while data is None:
            if copyset.has_deferred_writes and meta.chunk in copyset.deferred:
                # Committed writes to the chunk wait in memory for disk space, so its file alone is outdated.
                request.reply(*await read_deferred_for_peer(copyset, meta, where))
                return
            if meta.chunk in copyset.chunks.missing_chunks:
                # Unlike Unavailable, this error tells the peer that a retry here is pointless.
                raise Corruption(
                    "cannot serve the repair request: this replica also lacks the chunk's data", where=where
                )
            chunk = copyset.chunks.get(meta.chunk)
            if chunk is None:
                # The chunk was never written, so every block has the checksum 0 and there is no data.
                request.reply(bytes(4 * count))
                return
            data, bad = await read_checked(copyset.context.threads, chunk, meta.offset, meta.length)
            if data is not None and bad:
                raise Corruption(
                    f"cannot supply data for a repair: blocks {bad[:8]} are bad on this replica too", where=where
                )
            # An `unlogged` chunk has data that the Raft log cannot restore, such as repaired blocks. `ensure_durable`
            # has synced those, so the chunk is still listed only if it has been repaired again since.
            if meta.durable and meta.chunk in copyset.chunks.unlogged:
                raise Unavailable(
                    "cannot confirm that the blocks are durable: the chunk is being repaired on this replica",
                    where=where,
                    todo="Retry in a moment",
                )
            # Do not await from here on: a write in between would make the checksums differ from the data.
            if data is not None:
                request.reply(chunk.entries(first, count), data)

    def get_leader(self, request: Request) -> None:
        meta = decode(GroupMeta, request.meta)
        self.context.copyset(meta.group)
        status = self._host.status(meta.group)
        request.reply(_encode({"leader": status.leader, "term": status.term}))
