"""Handle the requests of the MDS for snapshots and clones, at the copyset's leader.

Most are checked and then proposed to Raft unchanged:

- CUT takes and deletes the snapshots of a volume, by listing all that should exist. For a snapshot of several volumes
  at once, a cut also *holds* the volume's writes: they go unanswered until RELEASE arrives or `hold_ms` has passed.
- CLONE creates chunks that read from a snapshot, and FLATTEN gives them their own copy of the data.
- RETIRE frees the current data of chunks after a rollback or a purge.
- FACTS and KEY_RECORDS store a volume's description and its wrapped key, for a restore of the metadata.

LAYER_STATUS, USAGE and CHANGED_BLOCKS are queries. They begin with a *read barrier*, which waits until this replica has
confirmed that it leads and has applied all committed entries.

The blocks of a chunk that are written after a snapshot go to a new file, a *layer*. A chunk's layers form its *stack*,
which for a cloned chunk also names its *origin*.
"""

import secrets
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from curve_storage.block.chunkserver.changed_blocks import list_changes
from curve_storage.block.chunkserver.copyset import layer_commands
from curve_storage.block.chunkserver.copyset.layer_stack import is_layer
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.messages import decode
from curve_storage.block.chunkserver.service import ChunkService
from curve_storage.block.chunkserver.space import usage
from curve_storage.consensus.api import ConsensusHost
from curve_storage.errors import InvalidArgument
from curve_storage.wire.inventory import FactsRequest, KeyRecordsRequest
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Request, Server
from curve_storage.wire.snapshots import (
    ChangedBlocksRequest,
    CloneRequest,
    CutRequest,
    LayerStatus,
    ReleaseRequest,
    RetireRequest,
    VolumeRequest,
    VolumeUsage,
)
from curve_storage.wire.token import CLUSTER_SCOPE, SNAPSHOT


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
        changes = self._handler(ChangedBlocksRequest, partial(list_changes, self._chunks.context))
        server.handle(MessageType.CHANGED_BLOCKS, changes, scope=SNAPSHOT)

    def _handler[
        MetaT: ChangedBlocksRequest
        | CloneRequest
        | CutRequest
        | ReleaseRequest
        | RetireRequest
        | VolumeRequest
        | FactsRequest
        | KeyRecordsRequest
    ](self, kind: type[MetaT], work: Callable[[Copyset, MetaT], Awaitable[object]]) -> Callable[[Request], None]:
        """Return a handler that runs `work` at the copyset's leader and replies with its result."""

        async def serve(request: Request, meta: MetaT) -> None:
            if isinstance(meta, ChangedBlocksRequest) and request.identity is not None:
                request.identity.check_snapshot(meta.volume, meta.snapshot)
            result = await work(self._chunks.context.leading_copyset(meta.group), meta)
            request.reply(b"", b"" if result is None else msgspec.msgpack.encode(result))

        return lambda request: self._chunks.context.spawn(request, serve(request, decode(kind, request.meta)))

    async def _propose(self, copyset: Copyset, command: layer_commands.Command) -> None:
        refusal = await self._host.propose(copyset.group, *layer_commands.encode(command))
        if refusal is not None:
            raise refusal

    async def _cut(self, copyset: Copyset, meta: CutRequest) -> None:
        """Propose a cut. After a volume's first one, also record which chunks were written before it.

        `meta.version` orders the volume's cuts, `meta.live` lists the numbers of the snapshots that should exist, and
        `meta.sn` is the sequence number that writes must carry afterwards.
        """
        if meta.version < 1 or meta.hold_ms < 0 or any(snapshot >= meta.sn for snapshot in meta.live):
            raise InvalidArgument(
                "invalid cut: its version must be positive, its hold must not be negative, and its sequence number "
                "must be greater than all its snapshots",
                where=f"volume {meta.volume}",
            )
        # The random stamp lets backups tell this cut from one with the same numbers, after the disks were reverted to
        # an earlier state. The leader chooses it, so that all replicas store the same one.
        await self._propose(copyset, msgspec.structs.replace(meta, stamp=secrets.token_bytes(16)))
        snapshots = copyset.layers.volumes.get(meta.volume)
        # `older_chunks` is None until a survey has listed the chunks from before the volume's first snapshot.
        needs_survey = snapshots is not None and snapshots.older_chunks is None
        if needs_survey:
            await self._propose(copyset, survey(copyset, meta.volume))

    async def _clone(self, copyset: Copyset, meta: CloneRequest) -> None:
        # A rollback clones a volume from one of its own snapshots.
        if meta.volume == meta.source_volume and meta.sn <= meta.snapshot:
            raise InvalidArgument(
                "invalid rollback: its sequence number must be greater than the snapshot", where=f"volume {meta.volume}"
            )
        await self._propose(copyset, meta)

    async def _flatten(self, copyset: Copyset, meta: layer_commands.FlattenRequest) -> LayerStatus:
        """Mark a clone's chunks for flattening unless they are marked already, and return the status before that."""
        status = await self._status(copyset, meta)
        if any(stack.origin and not stack.origin.flatten for stack in copyset.layers.stacks_of(meta.volume)):
            await self._propose(copyset, meta)
        return status

    async def _status(self, copyset: Copyset, meta: VolumeRequest) -> LayerStatus:
        """Return how many chunks of a volume still depend on a source, and the bytes in its layers.

        The bytes are grouped by `birth`, the volume's sequence number when the layer was created.
        """
        await self._host.read_barrier(meta.group)
        stacks = copyset.layers.stacks_of(meta.volume)
        sizes = Counter[int]()
        for stack in stacks:
            for layer in stack.layers:
                sizes[layer.birth] += layer.size
        dependent_chunks = sum(stack.origin is not None for stack in stacks)
        return LayerStatus(dependent_chunks, {birth: size for birth, size in sizes.items() if size})

    async def _usage(self, copyset: Copyset, meta: VolumeRequest) -> dict[int, VolumeUsage]:
        # The periodic request for all volumes (volume 0) takes no barrier, because that would wake every idle copyset.
        # The exception is a new leader that has not applied an entry of its own term yet, and may be far behind.
        if meta.volume or copyset.applied_term != copyset.term:
            await self._host.read_barrier(meta.group)
        return await usage.measure(copyset, meta.volume)


def survey(copyset: Copyset, volume: int) -> layer_commands.Survey:
    """Build the Raft command that lists the chunks which a volume may have written before its first snapshot.

    Such a chunk has data to preserve, so its next write needs a layer, whereas an empty one can take an ordinary file.
    The replicas must decide alike, but their files can differ, so the leader's list counts for all of them.
    """
    # Include the chunks whose writes still wait in memory for disk space, those that a restore has yet to fill, and
    # those whose owner is unknown.
    owner_of = copyset.allocations.volumes.get
    candidates = (*copyset.chunks.ids(), *copyset.deferred.chunks(), *copyset.allocations.unrestored)
    files = {file for file in candidates if owner_of(file, volume) == volume}
    return layer_commands.Survey(volume, sorted(file for file in files if not is_layer(file)))
