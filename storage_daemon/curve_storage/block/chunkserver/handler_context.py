"""What all request handlers of a chunkserver share: finding the copyset, common checks, and tasks for slow requests.

A handler is a plain function that runs on the event loop. It refuses a request by raising a `CurveError`, and calls
`spawn` only if it has to wait.
"""

import asyncio
from collections.abc import Coroutine
from functools import partial
from typing import Any, Final

from curve_storage.aio.tasks import TaskSet
from curve_storage.block.chunkserver.copyset.holds import HeldResult
from curve_storage.block.chunkserver.copyset.layer_stack import NEW_LAYER, is_layer
from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.copyset.replicated_state import not_allocated_error
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.consensus.api import ConsensusHost
from curve_storage.errors import (
    Aborted,
    CurveError,
    DiskFailed,
    Internal,
    InvalidArgument,
    NotFound,
    NotLeader,
    PermissionDenied,
    Unavailable,
)
from curve_storage.telemetry import logs
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.messages import (
    ChunkMeta,
    VectorMeta,
    split_group,
)
from curve_storage.wire.server import Request

_BLOCK_MASK: Final = BLOCK_SIZE - 1

log: Final = logs.get("service")


class HandlerContext:
    """The resources and checks that the request handlers share.

    Attributes:
        loading: Whether the replicas are still being loaded, so that a request for an unknown one may be retried.
        tasks: The requests that are waiting for something.
    """

    def __init__(self, host: ConsensusHost, copysets: BlockCopysets, disk: DiskMonitor) -> None:
        self.host = host
        self.disk = disk
        self.tasks = TaskSet()
        self.loading = True
        self._groups = copysets.by_group

    def copyset(self, group: int) -> Copyset:
        """Return the local replica of a Raft group. Raise Unavailable during startup, or NotFound, if there is none."""
        copyset = self._groups.get(group)
        if copyset is None:
            pool, number = split_group(group)
            if self.loading:
                raise Unavailable("the chunkserver is starting", where=f"copyset {pool}/{number}", todo="Retry")
            raise NotFound(
                "this chunkserver holds no such copyset", where=f"copyset {pool}/{number}", todo="Ask the MDS again"
            )
        return copyset

    def leading_copyset(self, group: int) -> Copyset:
        """Return a copyset that this chunkserver leads, or raise the error that sends the client elsewhere."""
        copyset = self.copyset(group)
        if not copyset.leader:
            raise self.not_leader_error(group)
        return copyset

    def not_leader_error(self, group: int) -> NotLeader:
        leader = self.host.status(group).leader
        hint = str(leader) if leader and leader != self.host.member_id else ""
        return NotLeader("another chunkserver leads this copyset", leader=hint, where=f"copyset {group:#x}")

    def check_chunk(self, copyset: Copyset, chunk: int, volume: int, wait: bool = True) -> bool:
        """Raise PermissionDenied if the chunk is allocated to another volume, or another volume has written it.

        Return True if the check passed, or False if `wait` is false and the check would have to read the disk. Chunks
        that are allocated to no volume are refused when a command is applied, because this replica may not have applied
        the allocation yet.
        """
        # The files that hold writes after a snapshot (layers) have IDs from NEW_LAYER upwards, and no client may
        # address one as a chunk. The comparison only saves a call.
        if copyset.allocations.is_foreign(chunk, volume) or (chunk >= NEW_LAYER and is_layer(chunk)):
            raise not_allocated_error(chunk, volume)
        try:
            owner = copyset.owner(chunk, wait)
        except BlockingIOError:
            return False
        except DiskFailed as error:
            self.disk.failed(error)
            raise
        if owner and owner != volume:
            raise PermissionDenied(f"chunk {chunk} belongs to volume {owner}, but the request is for volume {volume}")
        return True

    def spawn(self, request: Request, work: Coroutine[Any, Any, None]) -> None:
        """Serve a request in a task, and answer it with the error if `work` fails."""
        self.tasks.spawn(self._guarded(request, work))

    async def _guarded(self, request: Request, work: Coroutine[Any, Any, None]) -> None:
        """Run `work`, and make sure that the request is answered if it fails or is cancelled."""
        try:
            await work
        except CurveError as error:
            if isinstance(error, DiskFailed):
                self.disk.failed(error)
            if not request.answered:
                request.fail(error)
        except asyncio.CancelledError:
            if not request.answered:
                request.fail(Aborted("this chunkserver is stopping", todo="Retry at the new leader"))
            raise
        except Exception as error:
            log.exception(
                "unexpected exception in a request handler; returning an internal error",
                type=request.type,
                peer=request.peer,
            )
            if not request.answered:
                request.fail(Internal(f"{type(error).__name__}: {error}", todo="See this chunkserver's log"))


def has_layers(copyset: Copyset, meta: ChunkMeta | VectorMeta) -> bool:
    """Return whether a request's volume has had snapshots or is a clone, so that a chunk may have several files.

    The request shows that by a snapshot sequence number, `sn`, even if this copyset has not heard of a snapshot yet.
    """
    return meta.sn != 0 or meta.volume in copyset.layers.volumes


def check_extent(offset: int, length: int, max_length: int) -> None:
    if offset < 0 or (offset | length) & _BLOCK_MASK or not 0 < length <= max_length or offset + length > CHUNK_SIZE:
        raise InvalidArgument(
            f"invalid offset {offset} or length {length}: both must be multiples of {BLOCK_SIZE} within a chunk of "
            f"{CHUNK_SIZE} bytes, and the length must be at most {max_length}",
            todo="Split the request",
        )


def reply_to_mutation(
    request: Request, refusal: HeldResult | CurveError | None, error: CurveError | None, receipt: bytes = b""
) -> None:
    """Answer a request that was proposed to Raft, without waiting for its data to be written to the chunk file.

    Args:
        refusal: The error with which the state machine has rejected the committed command, if any. It is wrapped in a
            `HeldResult` while a snapshot of a group of volumes is being taken, and the reply then waits for its end.
        error: Why Raft could not commit the command.
        receipt: The meta of the reply, if the command has succeeded.
    """
    if isinstance(refusal, HeldResult):
        refusal.after_hold(partial(reply_to_mutation, request, refusal.refusal, error, receipt))
        return
    error = error or refusal
    if error is None:
        request.reply(receipt, flush=True)
    else:
        request.fail(error)
        request.flush()
