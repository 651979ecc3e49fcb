"""Handle the data-plane requests for snapshots and clones (`wire.snapshots`), and for the facts and keys of volumes.

Most requests come from the MDS and are simply proposed to Raft; `copyset.layer_commands` applies them. A *cut* takes or
deletes snapshots of a volume. The *facts* of a volume are a copy of its description, for a restore of the metadata.

Snapshots are identified by numbers. A volume's *sequence number* (`sn`) is greater than those of all its existing
(`live`) snapshots. The blocks of a chunk that are written after a snapshot go to a new file, a *layer*, whose *birth*
is the sequence number at that time. A chunk's layers form its *stack*, and the stack of a cloned chunk also names its
*origin*, from which it reads all other blocks. Sets of blocks are integers with one bit for each block.

A cut lists all snapshots that should exist, and takes effect only if its `version` is the volume's highest yet. It can
*hold* back the replies to the volume's writes, until RELEASE arrives or `hold_ms` have passed. This makes a group
snapshot consistent: an application cannot issue a write that depends on one which the snapshots lack.

RETIRE frees the current data of chunks after a rollback or a purge, and leaves that of snapshots and clones.
KEY_RECORDS stores copies of the wrapped data keys of volumes, also for a restore of the metadata.

A *read barrier* waits until this replica has confirmed that it leads and has applied all committed entries.
"""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import TypeVar

import msgspec

from curve_storage.block.chunkserver.copyset import layer_commands
from curve_storage.block.chunkserver.copyset.layer_stack import is_layer
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.copyset.volume_cuts import snapshot_gone_error
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS, to_bitmap
from curve_storage.block.chunkserver.integrity.layered_read import allocated_blocks, locate, prefetch_bases
from curve_storage.block.chunkserver.messages import decode
from curve_storage.block.chunkserver.service import ChunkService
from curve_storage.block.chunkserver.space import usage
from curve_storage.consensus.api import ConsensusHost
from curve_storage.errors import InvalidArgument
from curve_storage.units import CHUNK_SIZE
from curve_storage.wire.inventory import FactsRequest, KeyRecordsRequest
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Request, Server
from curve_storage.wire.snapshots import (
    ChangedBlocksRequest,
    ChunkChanges,
    CloneRequest,
    CutRequest,
    LayerStatus,
    ReleaseRequest,
    RetireRequest,
    VolumeRequest,
    VolumeUsage,
)
from curve_storage.wire.token import CLUSTER_SCOPE, SNAPSHOT

MetaT = TypeVar(
    "MetaT",
    bound=ChangedBlocksRequest
    | CloneRequest
    | CutRequest
    | ReleaseRequest
    | RetireRequest
    | VolumeRequest
    | FactsRequest
    | KeyRecordsRequest,
)


class SnapshotService:
    """The handlers for snapshots and clones."""

    def __init__(self, host: ConsensusHost, chunks: ChunkService) -> None:
        self._host = host
        self._chunks = chunks

    def register(self, server: Server) -> None:
        """Register the handlers, each with the token scope that it requires."""
        for kind, handler in (
            (MessageType.CUT, self._handler(CutRequest, self._cut)),
            (MessageType.RELEASE, self._handler(ReleaseRequest, self._propose)),
            (MessageType.CLONE, self._handler(CloneRequest, self._clone)),
            (MessageType.RETIRE, self._handler(RetireRequest, self._propose)),
            (MessageType.FACTS, self._handler(FactsRequest, self._propose)),
            (MessageType.KEY_RECORDS, self._handler(KeyRecordsRequest, self._propose)),
            (MessageType.FLATTEN, self._handler(VolumeRequest, self._flatten)),
            (MessageType.LAYER_STATUS, self._handler(VolumeRequest, self._status)),
            (MessageType.USAGE, self._handler(VolumeRequest, self._usage)),
        ):
            server.handle(kind, handler, scope=CLUSTER_SCOPE)
        server.handle(MessageType.CHANGED_BLOCKS, self._handler(ChangedBlocksRequest, self._changes), scope=SNAPSHOT)

    def _handler(
        self, kind: type[MetaT], work: Callable[[Copyset, MetaT], Awaitable[object]]
    ) -> Callable[[Request], None]:
        """Return a handler that runs `work` at the copyset's leader and replies with its result."""

        async def serve(request: Request, meta: MetaT) -> None:
            if isinstance(meta, ChangedBlocksRequest) and request.identity is not None:
                request.identity.check_snapshot(meta.volume, meta.snapshot)
            result = await work(self._chunks.leading_copyset(meta.group), meta)
            request.reply(b"", b"" if result is None else msgspec.msgpack.encode(result))

        return lambda request: self._chunks.spawn(request, serve(request, decode(kind, request.meta)))

    async def _propose(self, copyset: Copyset, command: layer_commands.Command) -> None:
        refusal = await self._host.propose(copyset.group, *layer_commands.encode(command))
        if refusal is not None:
            raise refusal

    async def _cut(self, copyset: Copyset, meta: CutRequest) -> None:
        """Propose a cut. After a volume's first one, also record which chunks were written before it."""
        if meta.version < 1 or meta.hold_ms < 0 or any(snapshot >= meta.sn for snapshot in meta.live):
            raise InvalidArgument(
                "invalid cut: its version must be positive, its hold must not be negative, and its sequence number "
                "must be greater than all its snapshots",
                where=f"volume {meta.volume}",
            )
        # Backups skip a chunk if the sequence number of its last change is the same as before. If the disks are
        # reverted to an earlier state, that number can recur with other contents, and a backup would miss the change.
        # Backups therefore also compare this random stamp. The leader chooses it, so that all replicas store the same
        # one.
        await self._propose(copyset, msgspec.structs.replace(meta, stamp=secrets.token_bytes(16)))
        # A chunk that was written before the first snapshot has data to preserve, so its next write needs a layer. A
        # chunk that was empty can take an ordinary file. The replicas must decide alike, but their files can differ, so
        # the leader lists the written chunks for all of them.
        cuts = copyset.layers.volumes.get(meta.volume)
        if cuts is not None and cuts.older_chunks is None:
            await self._propose(copyset, survey(copyset, meta.volume))

    async def _clone(self, copyset: Copyset, meta: CloneRequest) -> None:
        # A rollback clones a volume from one of its own snapshots.
        if meta.volume == meta.source_volume and meta.sn <= meta.snapshot:
            raise InvalidArgument(
                "invalid rollback: its sequence number must be greater than the snapshot", where=f"volume {meta.volume}"
            )
        await self._propose(copyset, meta)

    async def _flatten(self, copyset: Copyset, meta: VolumeRequest) -> LayerStatus:
        """Mark a clone's chunks for flattening unless they are marked already, and return the status before that.

        Flattening copies the blocks that a clone reads from its origins, which makes it independent. In the Raft log, a
        `VolumeRequest` is encoded as the command FLATTEN.
        """
        status = await self._status(copyset, meta)
        if any(stack.origin and not stack.origin.flatten for stack in copyset.layers.stacks_of(meta.volume)):
            await self._propose(copyset, meta)
        return status

    async def _status(self, copyset: Copyset, meta: VolumeRequest) -> LayerStatus:
        """Return how many chunks of a volume still depend on a source, and the bytes in its layers by their birth."""
        await self._host.read_barrier(meta.group)
        stacks = copyset.layers.stacks_of(meta.volume)
        sizes = Counter[int]()
        for stack in stacks:
            for layer in stack.layers:
                sizes[layer.birth] += layer.size
        # The unary plus drops the entries of a Counter that are 0.
        return LayerStatus(sum(stack.origin is not None for stack in stacks), dict(+sizes))

    async def _usage(self, copyset: Copyset, meta: VolumeRequest) -> dict[int, VolumeUsage]:
        # The periodic request for all volumes (volume 0) takes no barrier, because that would wake every idle copyset.
        # The exception is a new leader that has not applied an entry of its own term yet, and may be far behind.
        if meta.volume or copyset.applied_term != copyset.term:
            await self._host.read_barrier(meta.group)
        return await usage.measure(copyset, meta.volume)

    async def _changes(self, copyset: Copyset, meta: ChangedBlocksRequest) -> list[ChunkChanges]:
        """Return how the requested chunks differ between a snapshot and an older one, the `base`, if that is given."""
        if meta.base is not None and meta.base > meta.snapshot:
            raise InvalidArgument(
                f"cannot list changed blocks: the base {meta.base} is newer than the snapshot {meta.snapshot}",
                where=f"volume {meta.volume}",
                todo="Name the older snapshot as the base",
            )
        await self._host.read_barrier(meta.group)
        changes = []
        for chunk in meta.chunks:
            # Read the headers of the chunk files ahead, so that `chunk_changes` does not block the event loop on them.
            await prefetch_bases(copyset, locate(copyset, chunk, meta.volume, meta.snapshot, ALL_BLOCKS))
            self._chunks.check_chunk(copyset, chunk, meta.volume)
            # A chunk that is still being restored from a backup lacks blocks, which must not be reported as unwritten.
            copyset.allocations.check_restored(chunk, 0, CHUNK_SIZE)
            changes.append(chunk_changes(copyset, chunk, meta.volume, meta.base, meta.snapshot))
        # Check last that both snapshots still exist. During the loop, a repair may have fetched blocks from a peer that
        # had already deleted one of them, which would make the result wrong. The barrier reveals such a deletion.
        await self._host.read_barrier(meta.group)
        for snapshot in (meta.base, meta.snapshot):
            if snapshot is not None and not copyset.layers.has_view(meta.volume, snapshot):
                raise snapshot_gone_error(meta.volume, snapshot)
        return changes


def survey(copyset: Copyset, volume: int) -> layer_commands.Survey:
    """Build the Raft command that lists the chunks which a volume may have written before its first snapshot.

    The copyset's `LayerTable` must already track the volume's changes.
    """
    # Include the chunks whose writes still wait in memory for disk space, and those whose owner is unknown.
    owner_of = copyset.allocations.volumes.get
    files = {file for file in (*copyset.chunks.ids(), *copyset.deferred.chunks()) if owner_of(file, volume) == volume}
    return layer_commands.Survey(volume, sorted(file for file in files if not is_layer(file)))


def chunk_changes(copyset: Copyset, chunk: int, volume: int, base: int | None, snapshot: int) -> ChunkChanges:
    """Describe a chunk in a snapshot and how it differs from `base`. Raise SnapshotGone if either was deleted."""
    changed = allocated = allocated_blocks(copyset, locate(copyset, chunk, volume, snapshot, ALL_BLOCKS))
    stack = copyset.layers.stack(chunk, volume)
    if base is not None:
        # Only a block with data in one of the two snapshots can differ.
        changed |= allocated_blocks(copyset, locate(copyset, chunk, volume, base, ALL_BLOCKS))
        # Normally the block must also be in a layer that was born between them. The exception is a chunk that became a
        # clone after `base`, as in a rollback: that replaces its contents without any layer.
        if stack.origin is None or stack.origin.sn <= base:
            changed &= stack.owned_between(base, snapshot)
    # Backups identify the contents by these two values. If the chunk last changed at the sequence number 6, `version`
    # is 6 (it is unrelated to the version of a cut). `stamp` is from the first cut that raised the number above 6.
    version = stack.version(snapshot)
    stamp = copyset.layers.volumes[volume].stamp_of(version)
    return ChunkChanges(chunk, version, to_bitmap(changed), to_bitmap(allocated), stamp)
